"""The public names of ``gateway``."""

from trilogue.gateway import Draft, Gateway, owner_token

__all__ = ["Draft", "Gateway", "owner_token"]
