"""Gateways with a key in front of an in-process system, and the requests of their members."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from functools import partial
from typing import Any

from asgi import AsgiRequest
from local_system.gateway import KEY_FILE, token_of
from trilogue.client import Client
from trilogue.cluster.gateway import Gateway

Http = Callable[..., AsgiRequest]
BOUND_S = 5
"""The documented time within which a revocation takes effect."""


@contextlib.asynccontextmanager
async def keyed_gateway(client: Callable[..., Client], **options: Any) -> AsyncIterator[Gateway]:
    gateway = Gateway(client=client, keys=[KEY_FILE], **options)
    await gateway.open()
    try:
        yield gateway
    finally:
        await gateway.close()


def holder(gateway: Gateway, name: str, **claims: Any) -> Http:
    """Return a function that sends requests with a token that has only these claims."""
    return partial(AsgiRequest, gateway, authorization=f"Bearer {token_of(name, **{'read': [], 'write': [], **claims})}")


def member(gateway: Gateway, name: str, **claims: Any) -> Http:
    """Like `holder`, for a token that uses grants."""
    return holder(gateway, name, grants=True, **claims)


async def begun(request: AsgiRequest) -> AsgiRequest:
    """Wait until the response has a status, and some of its body if it has one."""
    while not (request.body or request.task.done()):  # noqa: ASYNC110
        await asyncio.sleep(0.005)
    return request
