"""The gateway serves sessions over HTTP with the Durable Streams protocol (docs/http.md). It needs the `http` extra.

answers   HTTP request, response and error types
streams   the protocol as pure functions: requests to mutations, messages to bytes
members   token verification and per-member admission queues
live      one shared subscription for all live readers of a session
app       the ASGI application and its routes
server    uvicorn, with connection limits and timeouts
page/     the chat page
"""

from trilogue.cluster.gateway.routing import Gateway

__all__ = ["Gateway"]
