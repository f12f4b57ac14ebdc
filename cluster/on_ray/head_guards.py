"""Finds the two situations in which a running head would stop the Ray nodes of healthy machines.

- A head that is cut off declares the other nodes dead. They abort when they hear of that, after the network has recovered.
- A head without its tables is a new cluster. The nodes of the former one abort when it refuses them.

A head is cut off if it reaches none of its *peers*: the other machines with stores. A thread of its ``node_process`` reads
them from Ray's tables into a file, so the guard also has them before Ray starts. Ray's public calls would need a driver, so
this uses the GCS client of `ray start`. A report in Ray's key-value store tells `doctor` that the guard is in force.
"""

import asyncio
import contextlib
import json
import socket
import time
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any, Final

from trilogue.actors.net.addresses import split_address
from trilogue.actors.protocol.errors import TrilogueError
from trilogue.cluster.config.addresses import is_own_host
from trilogue.cluster.config.placement import machine_name, machine_of
from trilogue.cluster.config.ray_settings import GUARD_REPORT_S, PEERS_MIN
from trilogue.cluster.files import find_run_file, write_whole
from trilogue.cluster.health.guard_reports import GUARD_KEY, gcs_client
from trilogue.cluster.running.locate import LocatedSystem
from trilogue.cluster.running.status import gather
from trilogue.cluster.terminal import one_line, run, shell_command_line, write_lines

PEERS_MAX: Final = 32
CONNECT_S_MAX: Final = 1.5
LISTEN_S: Final = 10.0
"""A running `trilogue node` connects to its head's address every few seconds."""
NOT_A_HEAD: Final = b"trilogue node is waiting\n"
HAS_RAY: Final = b"Ray is running here\n"
GREETING_S_MAX: Final = 0.5


def choose_peers(machines: Mapping[str, int], with_stores: Collection[str]) -> dict[str, int]:
    """Choose the peers among the other `machines` ({host: port}). There are none if no store runs elsewhere."""
    if not with_stores or len(machines) < PEERS_MIN:
        return {}
    hosts = with_stores if len(with_stores) >= PEERS_MIN else machines
    ordered = sorted(hosts, key=lambda host: (host not in with_stores, host))
    return {host: machines[host] for host in ordered[:PEERS_MAX]}


def recorded_machines(data: Path) -> dict[str, int]:
    """Return {host: port} for the other machines in the run file, if there is one. Ray may have given some of them up."""
    with contextlib.suppress(TrilogueError):
        if (run_file := find_run_file(data)) is not None:
            ports = {machine_of(address): split_address(address)[1] for address in run_file.addresses}
            return {host: port for host, port in ports.items() if not is_own_host(host)}
    return {}


def _read_peers(path: Path) -> dict[str, int] | None:
    with contextlib.suppress(OSError, ValueError, TypeError, AttributeError):
        return {host: int(port) for host, port in json.loads(path.read_bytes()).items()}
    return None


async def keep_peers(path: Path, peers: dict[str, int]) -> None:
    """Store the peers. Those that `down` has removed return only if one responds: Ray lists lost machines for a while."""
    known = _read_peers(path)
    if known != peers and (known is not None or await _reaches_any(peers)):
        write_whole(path, json.dumps(peers).encode())


def isolation(peer_file: Path, data: Path) -> str:
    """Return a description if this machine is cut off, and an empty string otherwise.

    If the metadata quorum of the system in `data` is on this machine, this side is the one that still serves.
    """
    peers = _read_peers(peer_file)
    if not peers or run(_reaches_any(peers)) or run(_has_quorum(data)):
        return ""
    return (
        f"this machine reaches none of {', '.join(sorted(peers))}, and Ray's head would declare them dead. If they are "
        f"permanently lost or have new addresses, run `{shell_command_line('down', '--data', data)}` here, as this node's user"
    )


async def _reaches_any(machines: Mapping[str, int]) -> bool:
    probes = [asyncio.create_task(_is_reachable(host, port)) for host, port in machines.items()]
    for probe in asyncio.as_completed(probes):
        if await probe:
            return True
    return False


async def _has_quorum(data: Path) -> bool:
    with contextlib.suppress(TrilogueError):
        run_file = find_run_file(data)
        if run_file is not None and (own := [address for address in run_file.addresses if is_own_host(machine_of(address))]):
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


LOOK_S: Final = 2.0
ANSWER_S_MAX: Final = 10
STORE_CLASS: Final = "StoreActor"


async def watch_tables(peer_file: Path, data: Path) -> None:
    """Keep the file and the report up to date for ever. Ray must have been imported."""
    reported, said = b"", ""
    while True:
        await asyncio.sleep(LOOK_S)
        if (gcs := gcs_client()) is None:
            continue
        try:
            nodes, with_stores = await _other_machines(gcs)
            machines = recorded_machines(data) | nodes
            await keep_peers(peer_file, choose_peers(machines, with_stores))
            # The time is rounded, because each new report is a write to the head's disk.
            report = json.dumps({"at_s": time.time() // GUARD_REPORT_S * GUARD_REPORT_S, "others": len(machines)}).encode()
            if report != reported:
                gcs.internal_kv_put(GUARD_KEY, report, True, None, timeout=ANSWER_S_MAX)
            reported, said = report, ""
        except Exception as error:  # The guard continues with its last peers, and the report expires.
            if said != one_line(error):
                said = one_line(error)
                write_lines(f"trilogue: the head cannot record which machines have stores: {said}", stderr=True)


async def _other_machines(gcs: Any) -> tuple[dict[str, int], set[str]]:
    """Return {host: its raylet's port} for the other machines that Ray takes for alive, and those of them with stores."""
    actors = await gcs.async_get_all_actor_info(actor_state_name="ALIVE", timeout=ANSWER_S_MAX)
    homes = {actor.address.node_id for actor in actors.values() if actor.class_name == STORE_CLASS}
    nodes = gcs.get_all_node_info(timeout=ANSWER_S_MAX).values()
    others = [node for node in nodes if node.state == node.ALIVE and not is_own_host(node.node_manager_address)]
    ports = {machine_name(node.node_manager_address): node.node_manager_port for node in others}
    return ports, {machine_name(node.node_manager_address) for node in others if node.node_id in homes}
