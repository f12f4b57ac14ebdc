"""Opens an authenticated connection to an actor."""

import asyncio
import socket
from collections.abc import Callable
from functools import partial
from typing import Final

from trilogue.actors.net import in_memory
from trilogue.actors.net.addresses import split_address
from trilogue.actors.net.connection import Connection, OnClosed, OnMessage
from trilogue.actors.net.request_strategies import first_response
from trilogue.actors.net.tokens import Trust
from trilogue.actors.protocol.errors import NotAuthorized, Unavailable, VersionMismatch
from trilogue.actors.protocol.limits import DEFAULT_LIMITS, Limits
from trilogue.actors.runtime.forks import dialling

NEXT_ADDRESS_S: Final = 0.25
"""How long one address of a name may stay silent before the next one is tried too, as in RFC 8305."""


def _ignore(*_: object) -> None:
    """Ignore unsolicited messages and the closing of the connection."""


async def connect(
    address: str,
    trust: Trust | str,
    *,
    on_message: OnMessage = _ignore,
    on_closed: OnClosed = _ignore,
    limits: Limits = DEFAULT_LIMITS,
) -> Connection:
    """Connect and authenticate. Raises `Unavailable`, `NotAuthorized` or `ProtocolError`, and then never calls `on_closed`."""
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
    established: Connection | None = None

    def closed(connection: Connection, reason: str) -> None:
        if connection is established:
            on_closed(connection, reason)

    def new_connection() -> Connection:
        return Connection(trust, on_message, closed, limits, token=token)

    try:
        if host == in_memory.HOST:
            connection = in_memory.connect_in_memory(new_connection, port)
        else:
            async with asyncio.timeout(limits.handshake_timeout_ms / 1000):
                connection = await _dial_any(host, port, new_connection)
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
    established = connection
    if connection.closed:
        raise Unavailable(f"the connection to {address} was closed immediately: try again")
    return connection


async def _dial_any(host: str, port: int, new_connection: Callable[[], Connection]) -> Connection:
    """Try all addresses of a name, without waiting for a silent one. uvloop lacks asyncio's `happy_eyeballs_delay`."""
    if _is_ip_address(host):
        return await _dial(host, port, new_connection)
    found = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)
    ip_addresses = [*dict.fromkeys(str(address[0]) for *_, address in found)]
    if len(ip_addresses) == 1:
        return await _dial(ip_addresses[0], port, new_connection)
    opened: list[Connection] = []

    async def attempt(ip_address: str) -> Connection:
        try:
            opened.append(await _dial(ip_address, port, new_connection))
        except OSError as error:
            raise Unavailable(str(error)) from error
        return opened[-1]

    chosen = None
    try:
        chosen = await first_response((partial(attempt, one) for one in ip_addresses), NEXT_ADDRESS_S)
    except Unavailable as error:
        raise error.__cause__ or error from None
    finally:
        for connection in opened:
            if connection is not chosen:
                connection.close()
    return chosen


def _is_ip_address(host: str) -> bool:
    return ":" in host or host.replace(".", "").isdecimal()


async def _dial(host: str, port: int, new_connection: Callable[[], Connection]) -> Connection:
    created: list[Connection] = []

    def create() -> Connection:
        created.append(new_connection())
        return created[-1]

    try:
        with dialling(host, port):
            _, connection = await asyncio.get_running_loop().create_connection(create, host, port)
    except BaseException:
        for one in created:  # uvloop closes the socket of a cancelled attempt, but does not notify its protocol.
            one.connection_lost(None)
        raise
    return connection
