"""Opens an authenticated connection to an actor."""

from __future__ import annotations

import asyncio

from trilogue.actors.net import in_memory
from trilogue.actors.net.addresses import split_address
from trilogue.actors.net.connection import Connection, OnClosed, OnMessage
from trilogue.actors.net.tokens import Trust
from trilogue.actors.protocol.errors import NotAuthorized, Unavailable, VersionMismatch
from trilogue.actors.protocol.limits import DEFAULT_LIMITS, Limits
from trilogue.actors.runtime.forks import dialling


async def connect(
    address: str, trust: Trust | str, *, on_message: OnMessage, on_closed: OnClosed, limits: Limits = DEFAULT_LIMITS
) -> Connection:
    """Connect to `address` and complete the handshake. Raises `Unavailable`, `NotAuthorized` or `ProtocolError`.

    `on_closed` is called once for each connection that this function returns, and never for a failed attempt.
    """
    trust = Trust.of(trust)
    *newer, oldest = trust.tokens() or [""]
    for token in newer:
        try:
            return await _connect(address, trust, token, on_message, on_closed, limits)
        except VersionMismatch:
            raise
        except NotAuthorized:
            continue  # the peer may not have received this token yet, so try the next token
    return await _connect(address, trust, oldest, on_message, on_closed, limits)


async def _connect(
    address: str, trust: Trust, token: str, on_message: OnMessage, on_closed: OnClosed, limits: Limits
) -> Connection:
    host, port = split_address(address)
    is_established = False
    created: list[Connection] = []

    def closed(connection: Connection, reason: str) -> None:
        if is_established:
            on_closed(connection, reason)

    def new_connection() -> Connection:
        created.append(Connection(trust, on_message, closed, limits, token=token))
        return created[-1]

    try:
        if host == in_memory.HOST:
            connection = in_memory.connect_in_memory(new_connection, port)
        else:
            async with asyncio.timeout(limits.handshake_timeout_ms / 1000):
                try:
                    with dialling(host, port):
                        _, connection = await asyncio.get_running_loop().create_connection(new_connection, host, port)
                except BaseException:
                    for one in created:  # uvloop closes the socket of a cancelled attempt, but does not notify its protocol.
                        one.connection_lost(None)
                    raise
    except TimeoutError:
        raise Unavailable(f"{address} does not answer: is the system up? Check with `trilogue status`") from None
    except OSError as error:
        raise Unavailable(f"cannot reach {address}: {error.strerror or error}; is the system up?") from None
    connection.peer = address
    try:
        await connection.authenticated
    except BaseException:
        connection.close()
        raise
    is_established = True
    if connection.closed:
        raise Unavailable(f"the connection to {address} was closed immediately: try again")
    return connection
