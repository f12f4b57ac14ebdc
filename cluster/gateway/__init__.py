"""The gateway: sessions over HTTP, by the protocol Durable Streams (docs/http.md). It needs the extra `http`.

answers   requests, answers and refusals
streams   the protocol: from a request to a relay, from messages to bytes. Pure
members   tokens, and the queues for each member's limits
live      one subscription for all readers of a session
app       the ASGI callable: routes
server    uvicorn, and what it must not wait for
page/     the chat
"""

from trilogue.cluster.gateway.app import Gateway

__all__ = ["Gateway"]
