"""Finds the two situations in which a running head would stop the Ray nodes of healthy machines.

1. A head that is cut off declares the other nodes dead. They abort when they hear of that, after the network has recovered.
2. A head without its tables is a new cluster. The nodes of the former one abort when it refuses them.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from trilogue.actors.net.addresses import split_address
from trilogue.actors.protocol.errors import TrilogueError
from trilogue.cluster.config.placement import machine_of
from trilogue.cluster.config.ports import is_own_host
from trilogue.cluster.files import RunFile, find_run_file, read_record
from trilogue.cluster.locate import LocatedSystem
from trilogue.cluster.status import gather
from trilogue.cluster.terminal import run, shell_command_line

CONNECT_S_MAX: Final = 1.5
LISTEN_S: Final = 10.0
"""A running `trilogue node` connects to its head's address every few seconds."""
NOT_A_HEAD: Final = b"trilogue node is waiting\n"
HAS_RAY: Final = b"Ray is running here\n"
GREETING_S_MAX: Final = 0.5


def isolation(data: Path) -> str:
    """Return a description if this machine is cut off from the system that runs on `data`, and an empty string otherwise.

    With only one other machine, or with the metadata quorum on this one, this side may be the one that still serves.
    """
    try:
        run_file, record = find_run_file(data), read_record(data)
    except TrilogueError:
        return ""
    if run_file is None or record is None or record.places is None:
        return ""
    others = {machine_of(address): split_address(address)[1] for address in run_file.addresses}
    others = {host: port for host, port in others.items() if not is_own_host(host)}
    if len(others) < 2:
        return ""
    # The run file may lack machines that have joined since the system was started.
    homes = {host: record.places.ports.get(store, 0) for store, host in record.places.hosts.items() if not is_own_host(host)}
    if run(_is_connected(run_file, (others | homes).items())):
        return ""
    return (
        f"this machine reaches none of {', '.join(sorted(others))}, and Ray's head would declare them dead. If they are "
        f"permanently lost or have new addresses, run `{shell_command_line('down', '--data', data)}`"
    )


async def _is_connected(run_file: RunFile, others: Iterable[tuple[str, int]]) -> bool:
    probes = [asyncio.create_task(_is_reachable(host, port)) for host, port in others]
    for probe in asyncio.as_completed(probes):
        if await probe:
            return True
    own = [address for address in run_file.addresses if is_own_host(machine_of(address))]
    with contextlib.suppress(TrilogueError):
        may_lose = (await gather(LocatedSystem.of(run_file)._replace(addresses=own)))["register"]["may_lose"]
        return may_lose is not None and may_lose >= 0
    return False


async def _is_reachable(host: str, port: int) -> bool:
    """A refused connection counts too: after a power failure, the other machines run nothing until the head is back."""
    try:
        async with asyncio.timeout(CONNECT_S_MAX):
            _, writer = await asyncio.open_connection(host, port)
    except ConnectionRefusedError:
        return True
    except OSError:  # includes `TimeoutError`
        return False
    writer.close()
    return True


def earlier_nodes(host: str, port: int) -> str:
    """Listen at the head's address for a while. Return a description if Ray's processes try to connect, or an empty string."""
    if not (callers := run(_callers_at(host, port))):
        return ""
    return (
        f"Ray still runs on {', '.join(sorted(callers))}, and this head does not have that cluster's tables, so it would stop "
        "the actors there. Start a new Ray on another port, and move the system with `trilogue up --move`. Or accept a "
        "downtime: restart the nodes on those machines, and then run `trilogue up`"
    )


async def _callers_at(host: str, port: int) -> set[str]:
    callers: set[str] = set()

    async def greet(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError):
            writer.write(NOT_A_HEAD)
            async with asyncio.timeout(CONNECT_S_MAX):
                if await reader.read(1):  # This is gRPC or `HAS_RAY`. A mere check of the port sends nothing.
                    callers.add(writer.get_extra_info("peername")[0])

    with contextlib.closing(await asyncio.start_server(greet, host, port)):
        await asyncio.sleep(LISTEN_S)
    return callers


def probe_head(host: str, port: int, *, has_ray: bool) -> bool:
    """Return whether a head accepts connections. If `earlier_nodes` listens instead, tell it whether Ray runs here.

    A raylet cannot be relied on for that: it takes minutes to give up its connection to a head that has lost power.
    """
    try:
        with socket.create_connection((host, port), CONNECT_S_MAX) as connection:
            connection.settimeout(GREETING_S_MAX)
            with contextlib.suppress(TimeoutError):  # With TLS, a head waits for its client.
                if NOT_A_HEAD.startswith(connection.recv(len(NOT_A_HEAD))):
                    connection.sendall(HAS_RAY if has_ray else b"")
                    return False
    except OSError:
        return False
    return True
