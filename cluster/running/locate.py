"""Locates the running system and sends requests to its actors, for commands and `launch`. Works even when Ray is down.

The location comes from the first of these that exists: `--address`, `--data`, a test that has started this process,
`TRILOGUE_ADDRESS`, the run file of `dev` or `up` (``connection.projects``), the run file in the default data directory, the Ray
cluster at `RAY_ADDRESS`, the data directory or the Ray cluster of this user's `trilogue node`.
"""

import asyncio
import contextlib
import os
import time
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any, Final, NamedTuple

from trilogue import wire
from trilogue.actors.net.addresses import split_addresses
from trilogue.actors.net.connection import NO_HANDSHAKE, Connection, Refused
from trilogue.actors.net.dialling import connect
from trilogue.actors.net.tokens import Trust, read_token
from trilogue.actors.protocol.errors import DataError, NotAuthorized, TrilogueError, Unavailable
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.client import Client
from trilogue.client.connection import discovery, projects
from trilogue.client.connection.discovery import DiscoveredSystem, ask_supervisors
from trilogue.client.paths import absolute_data_path
from trilogue.cluster.files import RunFile, data_run_file, default_data, find_run_file, read_run_file
from trilogue.cluster.running.local_nodes import node_data, own_nodes, running_heads
from trilogue.cluster.status_types import RunFacts
from trilogue.cluster.terminal import shell_command_line

BATCH_ADDRESSES: Final = 16
"""`ask_all` connects in batches. Hundreds of TLS handshakes at once would take so long that all of them timed out."""
BATCH_WAIT_S: Final = 0.25
"""How long a silent actor delays the next batch."""
_LIMITS = replace(DEFAULT_LIMITS, handshake_timeout_ms=DEFAULT_LIMITS.ask_timeout_ms)


class LocatedSystem(NamedTuple):
    """A located system: its actors' addresses, its token and its run file. `run` is None if only an address is known."""

    addresses: list[str]
    token: str
    run: RunFile | None
    token_file: str = ""
    tls: str = ""

    @classmethod
    def of(cls, run: RunFile) -> LocatedSystem:
        """Build from a run file, with the system's own token and certificates. Raises `NotAuthorized`."""
        return cls(run.addresses, run.token(), run, run.token_file, run.tls)

    @property
    def trust(self) -> Trust:
        return Trust(self.token, self.token_file, self.tls)

    @property
    def data(self) -> Path | None:
        return Path(self.run.data) if self.run is not None else None

    def client(self, **options: Any) -> Client:
        token = Path(self.token_file) if self.token_file else self.token
        return Client(address=",".join(self.addresses), token=token, tls=self.tls, **options)

    def no_response_error(self, responses: Mapping[str, Any]) -> TrilogueError:
        """Return the error for a system of which no actor has responded, with the likely cause."""
        why = _first_error(responses)
        if isinstance(why, NotAuthorized):
            return why
        if self.run is not None and any(NO_HANDSHAKE in str(one) for one in responses.values()):
            return Unavailable(
                "nothing answers in time, but the system's ports are open: it is overloaded or frozen, so try again"
            )
        if self.run is not None:
            has_own_ray = self.run.ray.temp_dir or not self.run.ray.address
            what = "the system is down" if has_own_ray else "the system is down, or this machine is cut off"
            how = f"with `{restart_command(self.run.facts)}`"
            if not self.run.ray.address and self.run.started_by == "launch":
                how += ", or run `trilogue dev` or its program again"
            return Unavailable(f"nothing answers: {what}; start it {how}")
        return Unavailable(f"no trilogue answers at {', '.join(self.addresses)}: {why}")


def restart_command(facts: RunFacts) -> str:
    data, ray = facts["data"], facts["ray"]
    options = []
    if ray is not None and not ray["temp_dir"]:
        options += ["--ray-address", ray["address"]]
    if data:
        options += ["--data", data]
    return shell_command_line("up", *options)


def locate(address: str | None, data: Path | None) -> LocatedSystem:
    """Locate the system without contacting it. Raises `Unavailable` if no location is known, `NotAuthorized` if there is no
    token, and `UsageError` for a malformed address or if several systems could be meant."""
    source, named = "--address", address
    if address is None and data is None:
        if (test := discovery.ancestors_test_system()) is not None:
            return LocatedSystem(test.addresses, test.token, None)
        source, named = "TRILOGUE_ADDRESS", os.environ.get("TRILOGUE_ADDRESS") or None
    if named is not None:
        addresses = split_addresses(named, source)
        run = _run_file_with(addresses, data)
        # Also try the run file's addresses, because the actor at the given address may be down.
        others = run.addresses if run is not None else []
        return _with_credentials(list(dict.fromkeys([*addresses, *others])), run)
    run = local_run_file(data)
    if run is None and data is None and (found := discovery.through_ray_address() or _through_own_node()) is not None:
        token_file = os.environ.get("TRILOGUE_TOKEN_FILE", "")
        token = read_token(token_file) if token_file else found.token
        return LocatedSystem(found.addresses, token, None, token_file, os.environ.get("TRILOGUE_TLS_DIR") or found.tls)
    if run is None:
        raise Unavailable(_not_found_in_words(data))
    return _with_credentials(run.addresses, run)


def local_run_file(data: Path | None) -> RunFile | None:
    """Return the run file in `data`, or without `data` that of this machine's default system. None if there is none."""
    if data is not None:
        return find_run_file(data)
    run = find_run_file(None) or find_run_file(default_data())
    if run is None and not os.environ.get("RAY_ADDRESS") and (directory := node_data()) is not None:
        return find_run_file(directory)
    return run


def _through_own_node() -> DiscoveredSystem | None:
    """Ask the Ray of this machine's node, because a machine without stores has no run file."""
    for head in own_nodes() if node_data() is not None else ():
        with contextlib.suppress(Unavailable):
            where = ask_supervisors(head, discovery.own_namespace(), discovery.SUPERVISORS)
            return DiscoveredSystem(where["addresses"], where["token"], "trilogue node", where.get("tls", ""))
    return None


def _not_found_in_words(data: Path | None) -> str:
    where = f" on {absolute_data_path(data)}" if data is not None else ""
    elsewhere = "pass --address for a system that runs elsewhere"
    wanted = absolute_data_path(data) if data is not None else node_data()
    for head, directory in own_nodes().items():
        if directory == wanted:
            up = shell_command_line("up", "--ray-address", head, "--data", directory)
            return f"nothing is running{where} that this machine knows of: `{up}` finds the system or starts it; {elsewhere}"
    if data is None and (heads := running_heads()):
        return (
            f"this machine is a node of the Ray at {heads[0]}: run the command as the user of `trilogue node`, such as with "
            "`sudo -u trilogue`, or pass that node's --data DIR"
        )
    up = shell_command_line("up", *(("--data", data) if data is not None else ()))
    return f"nothing is running{where}: start it with `{up}` or `trilogue dev`; {elsewhere}"


def _with_credentials(addresses: list[str], run: RunFile | None) -> LocatedSystem:
    """Build a `LocatedSystem`. A token file or certificates named in the environment override the system's own."""
    token_file = os.environ.get("TRILOGUE_TOKEN_FILE") or (run.token_file if run is not None else "")
    if not token_file:
        raise NotAuthorized(f"no token for {addresses[0]}: set TRILOGUE_TOKEN_FILE to the token file that `trilogue up` wrote")
    tls = os.environ.get("TRILOGUE_TLS_DIR") or (run.tls if run is not None else "")
    return LocatedSystem(addresses, read_token(token_file), run, token_file, tls)


async def data_unless_running(address: str | None, data: Path | None) -> Path | None:
    """Return the system's data directory if the system is down, or None if it responds.

    Commands that also work offline use this. Raises `NotAuthorized`, or `Unavailable` if the system was given by address and
    does not respond.
    """
    try:
        await check_system_responds(locate(address, data))
    except Unavailable:
        if address is not None or (data is None and os.environ.get("TRILOGUE_ADDRESS")):
            raise
        if data is not None:
            return absolute_data_path(data)
        if (run := find_run_file(None)) is not None:
            return Path(run.data)
        return default_data() if os.path.exists(default_data()) else node_data() or default_data()
    return None


def _run_file_with(addresses: list[str], data: Path | None) -> RunFile | None:
    for path in projects.all_run_files() if data is None else [data_run_file(absolute_data_path(data))]:
        with contextlib.suppress(DataError, Unavailable):
            if (run := read_run_file(path)) is not None and set(addresses) & set(run.addresses):
                return run
    return None


async def run_file_behind(system: LocatedSystem) -> RunFile | None:
    """Return the system's run file, even if only an address is known, or None if its data is not on this machine."""
    if system.run is not None:
        return system.run
    where = await ask(await first_responding_address(system.addresses, system.trust), system.trust, wire.Where())
    for status in (await ask_all(where["addresses"], system.trust, wire.Status())).values():
        if is_response(status) and status.get("directory"):
            run = find_run_file(Path(status["directory"]).parent)
            if run is not None and run.cluster == where["cluster"]:
                return run
    return None


@contextlib.asynccontextmanager
async def connection_to(address: str, trust: Trust | str) -> AsyncIterator[Connection]:
    """Open a connection for the duration of the block. Raises `Unavailable`, `NotAuthorized` or `ProtocolError`."""
    connection = await connect(address, trust, limits=_LIMITS)
    try:
        yield connection
    finally:
        connection.close()


async def ask[Value](
    address: str, trust: Trust | str, request: wire.Request[Value], timeout_ms: int = DEFAULT_LIMITS.ask_timeout_ms
) -> Value:
    """Send one request and return the response. Raises `NotAuthorized`, `ProtocolError`, or `Unavailable` (also on refusal)."""
    async with connection_to(address, trust) as connection:
        try:
            return await connection.request(request, timeout_ms=timeout_ms)
        except Refused as refusal:
            raise Unavailable(refusal.text) from None


async def ask_all(
    addresses: Iterable[str], trust: Trust | str, request: wire.Request[Any], timeout_ms: int = DEFAULT_LIMITS.ask_timeout_ms
) -> dict[str, Any]:
    """Send the same request to all addresses concurrently, and return {address: response or `TrilogueError`}."""

    async def one(address: str) -> Any:
        try:
            return await ask(address, trust, request, timeout_ms=timeout_ms)
        except TrilogueError as error:
            return error

    unique = list(dict.fromkeys(addresses))
    tasks: list[asyncio.Task[Any]] = []
    try:
        for first in range(0, len(unique), BATCH_ADDRESSES):
            if tasks:
                await asyncio.wait(tasks[-BATCH_ADDRESSES:], timeout=BATCH_WAIT_S)
            tasks += map(asyncio.create_task, map(one, unique[first : first + BATCH_ADDRESSES]))
        return dict(zip(unique, await asyncio.gather(*tasks), strict=True))
    finally:
        for task in tasks:
            task.cancel()


def is_response(response: Any) -> bool:
    return not isinstance(response, TrilogueError)


def _first_error(responses: Mapping[str, Any]) -> TrilogueError:
    wrong_token = (response for response in responses.values() if isinstance(response, NotAuthorized))
    return next(wrong_token, None) or Unavailable(str(next(iter(responses.values()), "no address is known")))


async def first_responding_address(addresses: Iterable[str], trust: Trust | str) -> str:
    """Return the first address at which an actor responds. Raises `Unavailable` if none does, or `NotAuthorized`."""
    responses = await ask_all(addresses, trust, wire.Ping())
    for address, response in responses.items():
        if is_response(response):
            return address
    raise _first_error(responses)


async def check_system_responds(system: LocatedSystem) -> None:
    """Raise `Unavailable` or `NotAuthorized`, with advice, unless one of the system's actors responds."""
    responses = await ask_all(system.addresses, system.trust, wire.Ping())
    if not any(map(is_response, responses.values())):
        raise system.no_response_error(responses)


@contextlib.asynccontextmanager
async def client_of(system: LocatedSystem) -> AsyncIterator[Client]:
    """Yield an open client for the system. Raises the same errors as `check_system_responds`."""
    await check_system_responds(system)
    async with system.client() as client:
        yield client


async def stop_workers(system: LocatedSystem, group: str | None = None) -> list[str]:
    """Stop the workers of one group, or of all groups, and return their names. Each worker first finishes its pending commits.
    Raises `Unavailable` if some workers do not exit in time."""
    limits = DEFAULT_LIMITS
    clock = asyncio.get_running_loop().time
    stopped = set[str]()
    routes = filter(is_response, (await ask_all(system.addresses, system.trust, wire.Where())).values())
    by_epoch = sorted((*writer, number) for route in routes for number, writer in route.get("writers", {}).items())
    writers = {number: address for _, address, number in by_epoch}.values()
    deadline = clock() + (limits.worker_end_ms + limits.feed_silent_ms) / 1000
    while True:
        left: set[str] = set()
        for address, status in (await ask_all(writers, system.trust, wire.Status(), limits.request_timeout_ms)).items():
            if not is_response(status):
                raise Unavailable(f"cannot list the workers of a SessionActor: {status}")
            for name, workers in status.get("workers", {}).items():
                if group in (None, name):
                    left.update(workers)
                    await ask(address, system.trust, wire.Dismiss(name, False), timeout_ms=limits.request_timeout_ms)
        if not left:
            return sorted(stopped)
        if clock() > deadline:
            raise Unavailable(f"these workers do not exit: {', '.join(sorted(left))}; a handler may hang: kill their processes")
        stopped |= left
        await asyncio.sleep(limits.wait_look_ms / 1000)


def wait_for[Found](check: Callable[[], Found], timeout_ms: int) -> Found:
    """Poll `check` until it returns a true value or the timeout expires, and return the last result. Blocks the thread."""
    deadline = time.monotonic() + timeout_ms / 1000
    while not (found := check()) and time.monotonic() < deadline:
        time.sleep(DEFAULT_LIMITS.wait_look_ms / 1000)
    return found
