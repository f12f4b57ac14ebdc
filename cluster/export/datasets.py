"""`read_sessions`: histories as a Ray dataset, read in parallel where the stores are.

1. A partition is read by one task, so a session's messages come in their order, each once. It runs on a node that has a store
   of the partition, if there is such a node and it is free; partitions are spread over those that could read them.
2. The dataset has every message that was acked before it was made, and no later one. A block ends after `part_rows_max`
   messages, or after the message with which the bodies reach `part_bytes`. So a task that Ray runs again returns the same
   blocks, and Ray may keep those of the first run.
3. Messages that are trimmed meanwhile are left out. But a task that is run again cannot know which blocks Ray has kept, so it
   fails if any message of its part is gone.
4. A task reads in an event loop in a thread of its own: so connections stay open while Ray works on a block. One finished block
   waits meanwhile, and the next one is being read.

This file does not import Ray: ``datasource`` does.
"""

from __future__ import annotations

import asyncio
import threading
from collections import Counter
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterable, Iterator, Mapping
from contextlib import aclosing, suppress
from itertools import accumulate
from queue import SimpleQueue
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import pyarrow as pa

from trilogue.actors.protocol.errors import HistoryTrimmed, TrilogueError, UsageError
from trilogue.actors.protocol.ids import check_session, partition_of
from trilogue.actors.protocol.limits import DEFAULT_LIMITS, Limits
from trilogue.actors.protocol.messages import Run, part_of
from trilogue.client import Client
from trilogue.client.bulk import Span, Stretch
from trilogue.client.discovery import find
from trilogue.client.extras import install_advice
from trilogue.client.tables import SCHEMA, Columns, tables_of
from trilogue.cluster.export.manifest import RANGES, rows_of
from trilogue.cluster.placement import machine_name, machine_of
from trilogue.cluster.terminal import run

if TYPE_CHECKING:
    import ray.data

PLAIN: Final = pa.schema([f.with_type(pa.string()) if pa.types.is_dictionary(f.type) else f for f in SCHEMA])
"""`SCHEMA` with names as plain strings, without dictionaries: Ray joins, sorts and groups blocks of different tasks."""
HEADS_AT_ONCE: Final = 64
"""For how many sessions at the same time the first seq is asked."""


class Part(NamedTuple):
    """What one task reads: these ranges of a partition's sessions, from a store on `host` if there is one."""

    address: str
    token: str
    partition: int
    ranges: pa.Table
    host: str = ""
    tls: str = ""


# ---------------------------------------------------------------------- the plan


def read_sessions(sessions: Iterable[str] | None = None, columns: Iterable[str] | None = None) -> ray.data.Dataset:
    """These sessions, or all of them, as a dataset: each message once, in order within its session.

    Columns: as `Client.table` has them, names as plain strings; `columns` names those that are wanted. The system is found as a
    client finds it. What was acked before the call is read, whenever the dataset is executed: a partition by one task, on a
    node that has a store of it if there is one. Ray shows rows of one task in their order; `preserve_order` of its execution
    options orders the tasks, too. Raises `UsageError`, `InvalidSession`, and `Unavailable` when the system is not found.
    """
    if isinstance(sessions, str) or isinstance(columns, str):
        raise UsageError("read_sessions takes lists: write read_sessions(sessions=[…], columns=[…])")
    named = list(dict.fromkeys(columns)) if columns is not None else PLAIN.names
    if not named or not set(named) <= set(PLAIN.names):
        raise UsageError(f"columns={named}: name some of {', '.join(PLAIN.names)}")
    wanted = None if sessions is None else list(dict.fromkeys(check_session(session) for session in sessions))
    try:
        import ray
        import ray.data  # it needs pandas
    except ImportError as error:
        raise UsageError(f"Ray Data is not installed here ({error}): {install_advice('data')}") from None
    from trilogue.cluster.export.datasource import dataset

    parts, hosts = run(plan(wanted))
    nodes = nodes_of(ray.nodes()) if ray.is_initialized() else {}  # type: ignore[no-untyped-call]
    return dataset([(nodes.get(host, ""), mine) for host, mine in assign(parts, hosts, nodes).items()], named)


async def plan(
    sessions: list[str] | None, address: str | None = None, token: str | None = None
) -> tuple[list[Part], dict[int, list[str]]]:
    """What each task reads, and {partition: the hosts of its stores}."""
    found = await find(address, token)
    address = ",".join(found.addresses)
    async with Client(address=address, token=found.token, tls=found.tls) as client:
        tables = tables_of(client)
        partitions = await tables.partitions()

        async def planned(partition: int) -> tuple[Part, list[str]]:
            stores = tables.stores_of(partition)
            if sessions is None:
                ranges = [one async for one in tables.sessions(stores)]
            else:
                ranges = await _ranges_of(client, [s for s in sessions if partition_of(s, partitions) == partition])
            table = pa.Table.from_arrays(
                [pa.array(column) for column in zip(*ranges, strict=True)] or [[], [], []], schema=RANGES
            )
            hosts = [machine_of(one) for one in await stores.addresses()]
            return Part(address, found.token, partition, table, tls=found.tls), hosts

        named = None if sessions is None else {partition_of(session, partitions) for session in sessions}
        plans = await asyncio.gather(*(planned(p) for p in range(partitions) if named is None or p in named))
        return [part for part, _ in plans], {part.partition: hosts for part, hosts in plans}


async def _ranges_of(client: Client, sessions: list[str]) -> list[Stretch]:
    """The first and last seq of each of these sessions now, in the order of their names."""
    turn = asyncio.Semaphore(HEADS_AT_ONCE)

    async def first(session: str) -> int:
        async with turn:
            try:
                await client.history(session, limit=1)
            except HistoryTrimmed as trimmed:
                return trimmed.first_available
            return 1

    names = sorted(sessions)
    heads, firsts = await client.heads(names), await asyncio.gather(*map(first, names))
    return [Stretch(name, at, heads[name]) for name, at in zip(names, firsts, strict=True) if at <= heads[name]]


def assign(parts: list[Part], hosts: Mapping[int, list[str]], nodes: Mapping[str, str]) -> dict[str, list[Part]]:
    """{host: the parts to read there}: of the hosts with a store and a node the one with the fewest parts; "": any host."""
    burden: Counter[str] = Counter()
    assigned: dict[str, list[Part]] = {}
    for part in parts:
        possible = [host for host in dict.fromkeys(hosts.get(part.partition, ())) if host in nodes]
        host = min(possible, key=lambda one: burden[one]) if possible else ""
        burden[host] += 1
        assigned.setdefault(host, []).append(part._replace(host=host))
    return assigned


def nodes_of(nodes: list[dict[str, Any]]) -> dict[str, str]:
    """{host: its node's id}. Hosts with several nodes (a simulated cluster) are left out: a store's address names no node."""
    alive = [(machine_name(node["NodeManagerAddress"]), node["NodeID"]) for node in nodes if node["Alive"]]
    count = Counter(host for host, _ in alive)
    return {host: node for host, node in alive if count[host] == 1}


# ---------------------------------------------------------------------- a task


def read(part: Part, columns: list[str], *, is_again: bool, limits: Limits = DEFAULT_LIMITS) -> Iterator[pa.Table]:
    """Read a part, block by block. `is_again`: the task may have run before."""
    for block in _ahead(lambda: _blocks(part, is_again, limits)):
        yield block.select(columns)


async def _blocks(part: Part, is_again: bool, limits: Limits) -> AsyncGenerator[pa.Table, None]:
    async def spans() -> AsyncIterator[Span]:
        for session, first_seq, last_seq in rows_of(part.ranges):
            yield Span(session, first_seq - 1, last_seq)

    cutter = Cutter(limits)
    async with Client(address=part.address, token=part.token, tls=part.tls) as client:
        tables = tables_of(client)
        stores = tables.stores_of(part.partition, part.host or None)
        try:
            async for runs in tables.runs(stores, spans(), passes_over_gone=not is_again):
                for one in runs:
                    for block in cutter.take(one):
                        yield block
        except HistoryTrimmed as trimmed:
            raise TrilogueError(
                f"a task of this dataset was run again, for what it had read was lost, and session {trimmed.session!r} begins "
                f"with seq {trimmed.first_available} by now: the same cannot be read again; read the dataset anew"
            ) from None
    if (rest := cutter.rest()) is not None:
        yield rest


class Cutter:
    """Cuts runs into blocks (rule 2). Where runs and pages end makes no difference."""

    def __init__(self, limits: Limits) -> None:
        self._rows_max, self._bytes = limits.part_rows_max, limits.part_bytes
        self._columns, self._blocks = Columns(), 0

    def take(self, run: Run) -> Iterator[pa.Table]:
        """Add a run; return the blocks that are full now."""
        while True:
            columns, count = self._columns, len(run.bodies)
            if columns.count + count < self._rows_max and columns.size_bytes + sum(map(len, run.bodies)) < self._bytes:
                columns.take(run)
                return
            ends = enumerate(accumulate(map(len, run.bodies), initial=columns.size_bytes))
            behind = min(next((k for k, size in ends if k and size >= self._bytes), count), self._rows_max - columns.count)
            columns.take(part_of(run, run.first_seq, behind))
            yield self._cut()
            if behind == count:
                return
            run = part_of(run, run.first_seq + behind, count - behind)

    def rest(self) -> pa.Table | None:
        """The last block, which may be empty if it is the only one."""
        return self._cut() if self._columns.count or not self._blocks else None

    def _cut(self) -> pa.Table:
        columns, self._columns = self._columns, Columns()
        self._blocks += 1
        return pa.Table.from_batches([columns.batch(columns.cut())]).cast(PLAIN)


def _ahead(source: Callable[[], AsyncGenerator[pa.Table, None]]) -> Iterator[pa.Table]:
    """The blocks of an async generator, which runs in a thread of its own, one block ahead (rule 4)."""
    given: SimpleQueue[pa.Table | BaseException | None] = SimpleQueue()
    taken = asyncio.Semaphore(1)
    runner = asyncio.Runner(loop_factory=asyncio.new_event_loop)
    loop = runner.get_loop()

    async def fill() -> None:
        async with aclosing(source()) as blocks:
            async for block in blocks:
                await taken.acquire()
                given.put(block)

    def work() -> None:
        try:
            with runner:
                loop.run_until_complete(filling)
            given.put(None)
        except BaseException as error:
            given.put(error)

    filling = loop.create_task(fill(), name="trilogue-blocks")
    thread = threading.Thread(target=work, name="trilogue-blocks", daemon=True)
    thread.start()
    try:
        while (block := given.get()) is not None:
            if isinstance(block, BaseException):
                raise block
            _tell(loop, taken.release)
            yield block
    finally:
        _tell(loop, filling.cancel)
        thread.join()


def _tell(loop: asyncio.AbstractEventLoop, what: Callable[[], object]) -> None:
    with suppress(RuntimeError):  # it has ended by itself
        loop.call_soon_threadsafe(what)
