"""Serves sessions over HTTP with the Durable Streams protocol (docs/guides/web/gateway.md), a chat page and the console.

Needs the `http` extra.
"""

from trilogue.gateway.auth.owner import owner_token
from trilogue.gateway.routing import Gateway
from trilogue.gateway.sessions.checks import Draft

__all__ = ["Draft", "Gateway", "owner_token"]
