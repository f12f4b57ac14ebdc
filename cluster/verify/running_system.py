"""`trilogue verify` for a running system: read every frame of every store over the network, and pass it to `log_checker`.

A store that does not respond is reported as a problem. The comparison ends at the last frame that all stores have, so a system
under load can be verified. Later frames are scanned only for trims. If a store is still being backfilled, reading starts at the
first frame that it has, and the report notes this. At most one page per store is held in memory.
"""

import asyncio
import time
from contextlib import AsyncExitStack
from copy import deepcopy
from pathlib import Path
from typing import Any, Final, NamedTuple

from trilogue import wire
from trilogue.actors.net.connection import Connection, Refused
from trilogue.actors.protocol.errors import TrilogueError, Unavailable
from trilogue.actors.protocol.format.folds import last_index_in
from trilogue.actors.protocol.format.refusals import Code
from trilogue.actors.protocol.layout import generation_of, partition_number
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.actors.status import StoreStatus
from trilogue.cluster.files import read_record
from trilogue.cluster.running.locate import LocatedSystem, connection_to
from trilogue.cluster.running.status import gather, layout_in, stores_in
from trilogue.cluster.status_types import SystemStatus
from trilogue.cluster.terminal import Bars
from trilogue.cluster.verify.log_checker import Findings, PartitionChecker

LOOKS_MAX: Final = 4
READS_MAX: Final = 4
"""A partition is read again if a replica moves meanwhile, because its former store deletes the frames."""


class StoreCopy(NamedTuple):
    """One store's replica of a partition, with the indexes of its first and last frames."""

    store: str
    connection: Connection
    first_index: int
    last_index: int


async def verify(system: LocatedSystem, bars: Bars) -> dict[str, Any]:
    """Return the report that `--json` prints. Its `ok` is true if every replica was read completely and has no problem.

    Raises `Unavailable` if the system is not running.
    """
    started = time.monotonic()
    status = await gather(system)
    responding = stores_in(status["actors"])
    findings = Findings()
    layout = layout_in(status)
    partitions = layout.partitions
    log_id = _log_id(system)
    async with AsyncExitStack() as stack:
        connections: dict[str, Connection] = {}
        holders: dict[int, list[str]] = {}
        for store in _expected_stores(status):
            one = responding.get(store)
            try:
                if one is None:
                    raise Unavailable("it does not respond")
                connections[store] = await stack.enter_async_context(connection_to(one["address"], system.trust))
                held = await connections[store].request(wire.Partitions())
            except (TrilogueError, Refused) as error:
                connections.pop(store, None)
                findings.add("unreachable", store, f"{error}: its copies were not read")
                continue
            for partition in held:
                holders.setdefault(partition, []).append(store)
            if beyond := [log for log in held if generation_of(log) == layout.generation and log not in layout.logs]:
                findings.add("misplaced", store, f"it holds frames of partitions {beyond}, which do not exist")
        for number, partition in enumerate(layout.logs):
            before = findings
            for _ in range(READS_MAX):
                about, findings = status["partitions"][number], deepcopy(before)
                stores = [name for name in about["stores"] or holders.get(partition, []) if name in connections]
                firsts = {name: _first_index(responding[name], partition) for name in stores}
                checker = PartitionChecker(partition, partitions, firsts, log_id, DEFAULT_LIMITS.frame_bytes_max, findings)
                try:
                    await _read_partition(checker, firsts, connections, int(about["committed"] or 0), bars)
                except (TrilogueError, Refused) as error:
                    findings.add("unreachable", f"partition {number}", f"{error}: it was not read completely")
                if findings.problem_count == before.problem_count or not (now := await _after_move(system, status, number)):
                    break
                status = now
                responding |= stores_in(status["actors"])
    counts = {key: getattr(findings, key) for key in ("frames", "bytes", "messages", "skips", "aliases", "sessions", "senders")}
    seconds = time.monotonic() - started
    return findings.report(seconds, cluster=status["cluster"], partitions=partitions, stores=sorted(connections), counts=counts)


async def _after_move(system: LocatedSystem, before: SystemStatus, number: int) -> SystemStatus | None:
    """Return the current status if one of the partition's replicas has moved off a store that still responds."""
    try:
        now = await gather(system)
    except Unavailable:
        return None
    if layout_in(now) != layout_in(before) or not (replicas := now["partitions"][number]["stores"]):
        return None
    former = {*before["partitions"][number]["stores"]} - {*replicas}
    return now if former & now["actors"].keys() else None


async def _read_partition(
    checker: PartitionChecker, firsts: dict[str, int], connections: dict[str, Connection], committed: int, bars: Bars
) -> None:
    """Read the partition from all its stores, up to the last frame they all have.

    Each store's log must reach frame `committed`.
    """
    partition, number, findings = checker.partition, partition_number(checker.partition), checker.findings
    copies = [
        StoreCopy(store, connections[store], first, await _last_index(connections[store], partition))
        for store, first in firsts.items()
    ]
    if not copies:
        if committed:
            findings.add("unreachable", f"partition {number}", "none of its stores responds")
        return
    begin = min(copy.first_index for copy in copies)
    if begin > 1:
        text = f"the frames before {begin} have not been backfilled to its stores yet: try again later"
        findings.add("unreachable", f"partition {number}", text)
        return
    for copy in copies:
        if copy.first_index > 1:
            text = f"{copy.store} is still being backfilled: it has partition {number} from frame {copy.first_index} on"
            findings.notes.append(text)
    end = min(copy.last_index for copy in copies)
    for copy in copies:
        if copy.last_index < committed:
            text = f"it holds {copy.last_index} frames, but {committed} are committed"
            findings.add("missing", f"{copy.store} partition {number}", text)
        elif copy.last_index > end:
            more = copy.last_index - end
            findings.notes.append(f"{copy.store} holds {more} frames of partition {number} that are not on all stores (yet)")
    while any(checker.next_index(copy.store) <= end for copy in copies):
        await asyncio.gather(*(_read_page(checker, copy, end) for copy in copies))
        done = min(checker.next_index(copy.store) for copy in copies) - 1
        bars.advance(f"partition {number}", done, end)
    for copy in copies:
        await _scan_for_trims(checker, copy, end)
    checker.finish(end)


async def _scan_for_trims(checker: PartitionChecker, copy: StoreCopy, end: int) -> None:
    """Scan the frames after `end` until all missing trim records are found. The system may have trimmed during the check."""
    first = last = end + 1
    looks = 0
    while checker.misses_trims:
        if first >= last and looks < LOOKS_MAX:  # A fold may be superseded while it is being read.
            last = await _last_index(copy.connection, checker.partition)
            looks += 1
        if first > last:
            return
        frames = await _read_frames(copy, checker.partition, first, last)
        if isinstance(frames, Refused) or not frames:
            return  # A damaged frame will be read from another store.
        checker.take_trims(copy.store, frames)
        first = last_index_in(frames, first - 1) + 1


async def _read_page(checker: PartitionChecker, copy: StoreCopy, end: int) -> None:
    """Read one page from a store. If the page has a damaged frame, read its frames one by one to check the intact ones."""
    first = checker.next_index(copy.store)
    if first > end:
        return
    frames = await _read_frames(copy, checker.partition, first, end)
    if isinstance(frames, Refused):
        frames = await _read_frames(copy, checker.partition, first, first)
    if isinstance(frames, Refused):
        checker.unreadable(copy.store, frames.text)
    elif frames:
        checker.take(copy.store, frames)
    else:
        number = partition_number(checker.partition)
        raise Unavailable(f"{copy.store} returns no frame {first} of partition {number}, but has {copy.last_index}")


async def _read_frames(copy: StoreCopy, partition: int, first: int, last: int) -> list[bytes] | Refused:
    """Return a page of frames from index `first` on. If one of the frames is damaged, return the store's refusal instead."""
    try:
        return await copy.connection.request(wire.Frames(first, last).at(partition))
    except Refused as refusal:
        if refusal.code != Code.CORRUPT:
            raise
        return refusal


async def _last_index(store: Connection, partition: int) -> int:
    return (await store.request(wire.Inspect(partition))).last_index


def _first_index(store: StoreStatus, partition: int) -> int:
    """Return the index of the store's first frame of the partition: 1, unless it is still being backfilled."""
    held = store["partitions"].get(partition)
    return held["base"] if held is not None else 1


def _expected_stores(status: SystemStatus) -> list[str]:
    names = {name for one in status["partitions"] for name in one["stores"]}
    names |= {one["name"] for one in status["stores"]}
    names |= {name for name in status["missing"] if name.startswith("store-")}
    return sorted(names)


def _log_id(system: LocatedSystem) -> int | None:
    """Return the log's id, or None if the data directory is not readable on this machine."""
    if system.run is None:
        return None
    try:
        record = read_record(Path(system.run.data))
    except TrilogueError:
        return None
    return record.log_id if record is not None else None
