"""`read_sessions`: session histories as a Ray dataset, read in parallel on the stores' nodes.

1. One task reads each partition, so a session's messages arrive in order, each once. The task runs on a node with a store of
   the partition if one is available, and partitions are balanced over those nodes.
2. The dataset has every message acked before it was created, and no later one. A block ends after `part_rows_max` messages, or
   with the message that brings its bodies to `part_bytes`. A retried task therefore returns the same blocks, and Ray may keep
   those of the first attempt.
3. Messages trimmed in the meantime are skipped. A retried task cannot know which blocks Ray has kept, so it fails if any
   message of its part is gone.
4. A task reads in an event loop on its own thread, so that connections stay open while Ray processes a block. Meanwhile one
   finished block is buffered and the next is being read.

This module does not import Ray; ``datasource`` does.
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
from trilogue.actors.protocol.format.records import Run, part_of
from trilogue.actors.protocol.ids import check_session, partition_of
from trilogue.actors.protocol.limits import DEFAULT_LIMITS, Limits
from trilogue.client import Client
from trilogue.client.client import tables_of
from trilogue.client.connection.discovery import find
from trilogue.client.extras import install_advice
from trilogue.client.reading.bulk import SeqRange, SessionBounds
from trilogue.client.reading.tables import SCHEMA, Columns
from trilogue.cluster.config.placement import machine_name, machine_of
from trilogue.cluster.export.manifest import RANGES, rows_of
from trilogue.cluster.terminal import run

if TYPE_CHECKING:
    import ray.data

PLAIN: Final = pa.schema([f.with_type(pa.string()) if pa.types.is_dictionary(f.type) else f for f in SCHEMA])
"""`SCHEMA` with plain strings instead of dictionaries, because Ray joins, sorts and groups blocks from different tasks."""
HEADS_AT_ONCE: Final = 64
"""The maximum number of concurrent requests for a session's first seq."""


class DatasetPart(NamedTuple):
    """The input of one read task: seq ranges of one partition's sessions, read from a store on `host` if possible."""

    address: str
    token: str
    partition: int
    ranges: pa.Table
    host: str = ""
    tls: str = ""


# ---------------------------------------------------------------------- the plan


def read_sessions(sessions: Iterable[str] | None = None, columns: Iterable[str] | None = None) -> ray.data.Dataset:
    """Return the given sessions, or all sessions, as a Ray dataset with each message once, in order within its session.

    The columns are those of `Client.table`, with names as plain strings; `columns` selects a subset. The system is located in
    the same way as by a client. The dataset holds the messages acked before this call, no matter when it is executed. One task
    reads each partition, preferably on a node with one of its stores. Ray keeps each task's rows in order, and its
    `preserve_order` execution option also orders the tasks.

    Raises `UsageError`, `InvalidSession`, or `Unavailable` if the system is not found.
    """
    if isinstance(sessions, str) or isinstance(columns, str):
        raise UsageError("read_sessions takes lists: write read_sessions(sessions=[…], columns=[…])")
    named = list(dict.fromkeys(columns)) if columns is not None else PLAIN.names
    if not named or not set(named) <= set(PLAIN.names):
        raise UsageError(f"columns={named}: name some of {', '.join(PLAIN.names)}")
    wanted = None if sessions is None else list(dict.fromkeys(check_session(session) for session in sessions))
    try:
        import ray
        import ray.data  # This fails without pandas.
    except ImportError as error:
        raise UsageError(f"Ray Data is not installed here ({error}): {install_advice('data')}") from None
    from trilogue.cluster.export.datasource import dataset

    parts, hosts = run(plan(wanted))
    nodes = nodes_of(ray.nodes()) if ray.is_initialized() else {}  # type: ignore[no-untyped-call]
    return dataset([(nodes.get(host, ""), mine) for host, mine in assign(parts, hosts, nodes).items()], named)


async def plan(
    sessions: list[str] | None, address: str | None = None, token: str | None = None
) -> tuple[list[DatasetPart], dict[int, list[str]]]:
    """Return the part for each read task, and {partition: hosts of its stores}."""
    found = await find(address, token)
    address = ",".join(found.addresses)
    async with Client(address=address, token=found.token, tls=found.tls) as client:
        tables = tables_of(client)
        partitions = await tables.partitions()

        async def planned(partition: int) -> tuple[DatasetPart, list[str]]:
            stores = tables.stores_of(partition)
            if sessions is None:
                ranges = [one async for one in tables.sessions(stores)]
            else:
                ranges = await _ranges_of(client, [s for s in sessions if partition_of(s, partitions) == partition])
            table = pa.Table.from_arrays(
                [pa.array(column) for column in zip(*ranges, strict=True)] or [[], [], []], schema=RANGES
            )
            hosts = [machine_of(one) for one in await stores.addresses()]
            return DatasetPart(address, found.token, partition, table, tls=found.tls), hosts

        named = None if sessions is None else {partition_of(session, partitions) for session in sessions}
        plans = await asyncio.gather(*(planned(p) for p in range(partitions) if named is None or p in named))
        return [part for part, _ in plans], {part.partition: hosts for part, hosts in plans}


async def _ranges_of(client: Client, sessions: list[str]) -> list[SessionBounds]:
    """Return the current first and last seq of each non-empty session, sorted by name."""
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
    return [SessionBounds(name, at, heads[name]) for name, at in zip(names, firsts, strict=True) if at <= heads[name]]


def assign(parts: list[DatasetPart], hosts: Mapping[int, list[str]], nodes: Mapping[str, str]) -> dict[str, list[DatasetPart]]:
    """Return {host: parts}, giving each part to the least loaded Ray host with one of its stores, or to "" (any host)."""
    burden: Counter[str] = Counter()
    assigned: dict[str, list[DatasetPart]] = {}
    for part in parts:
        possible = [host for host in dict.fromkeys(hosts.get(part.partition, ())) if host in nodes]
        host = min(possible, key=lambda one: burden[one]) if possible else ""
        burden[host] += 1
        assigned.setdefault(host, []).append(part._replace(host=host))
    return assigned


def nodes_of(nodes: list[dict[str, Any]]) -> dict[str, str]:
    """Return {host: node id}. Hosts with several nodes (a simulated cluster) are omitted, because their node is ambiguous."""
    alive = [(machine_name(node["NodeManagerAddress"]), node["NodeID"]) for node in nodes if node["Alive"]]
    count = Counter(host for host, _ in alive)
    return {host: node for host, node in alive if count[host] == 1}


# ---------------------------------------------------------------------- a task


def read(part: DatasetPart, columns: list[str], *, is_again: bool, limits: Limits = DEFAULT_LIMITS) -> Iterator[pa.Table]:
    """Yield a part's blocks. `is_again` is true if the task may be a retry."""
    for block in _ahead(lambda: _blocks(part, is_again, limits)):
        yield block.select(columns)


async def _blocks(part: DatasetPart, is_again: bool, limits: Limits) -> AsyncGenerator[pa.Table, None]:
    async def spans() -> AsyncIterator[SeqRange]:
        for session, first_seq, last_seq in rows_of(part.ranges):
            yield SeqRange(session, first_seq - 1, last_seq)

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
                f"a task of this dataset was run again because its output was lost, and session {trimmed.session!r} begins "
                f"with seq {trimmed.first_available} by now, so the same rows cannot be read: create the dataset again"
            ) from None
    if (rest := cutter.rest()) is not None:
        yield rest


class Cutter:
    """Cuts runs into blocks (rule 2), independently of the boundaries of runs and pages."""

    def __init__(self, limits: Limits) -> None:
        self._rows_max, self._bytes = limits.part_rows_max, limits.part_bytes
        self._columns, self._blocks = Columns(), 0

    def take(self, run: Run) -> Iterator[pa.Table]:
        """Add a run, and yield the blocks that it completes."""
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
        """Return the final block, or None if no rows remain. If no block was cut so far, return it even when empty."""
        return self._cut() if self._columns.count or not self._blocks else None

    def _cut(self) -> pa.Table:
        columns, self._columns = self._columns, Columns()
        self._blocks += 1
        return pa.Table.from_batches([columns.batch(columns.cut())]).cast(PLAIN)


def _ahead(source: Callable[[], AsyncGenerator[pa.Table, None]]) -> Iterator[pa.Table]:
    """Yield the blocks of an async generator that runs on its own thread, one block ahead (rule 4)."""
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
    with suppress(RuntimeError):  # The loop is already closed.
        loop.call_soon_threadsafe(what)
