"""The public names of ``gateway``."""

from trilogue.gateway import Gateway, owner_token

__all__ = ["Gateway", "owner_token"]
