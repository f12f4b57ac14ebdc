"""`trilogue verify` for a running system: read every frame of every store over the network, and pass it to `judge`.

A store that does not respond is reported as a problem. Only frames that all stores have are compared, so a system under load
can be verified; later frames are scanned only for trims. A store that is still being backfilled is read from its first frame,
with a note in the report. At most one page per store is held in memory.
"""

from __future__ import annotations

import asyncio
import time
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any, NamedTuple

from trilogue.actors.net.connection import Connection, Refused
from trilogue.actors.protocol.errors import TrilogueError, Unavailable
from trilogue.actors.protocol.format.wire_messages import Code, MessageType
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.cluster.admin.verify.log_checker import Findings, PartitionChecker
from trilogue.cluster.locate import LocatedSystem, connection_to
from trilogue.cluster.status import gather
from trilogue.cluster.terminal import Bars


class StoreCopy(NamedTuple):
    """One store's replica of a partition, with the indexes of its first and last frames."""

    store: str
    connection: Connection
    first_index: int
    last_index: int


async def verify(known: LocatedSystem, bars: Bars) -> dict[str, Any]:
    """Return the report that `--json` prints. Its `ok` is true if every replica was read completely and has no problem.

    Raises `Unavailable` if the system is not running.
    """
    started = time.monotonic()
    status = await gather(known)
    findings, notes = Findings(), list[str]()
    log_id = _log_id(known)
    async with AsyncExitStack() as stack:
        connections: dict[str, Connection] = {}
        holders: dict[int, list[str]] = {}
        for store in _expected_stores(status):
            one = status["actors"].get(store)
            try:
                if one is None:
                    raise Unavailable("it does not respond")
                connections[store] = await stack.enter_async_context(connection_to(one["address"], known.trust))
                held = await connections[store].request(MessageType.PARTITIONS)
            except (TrilogueError, Refused) as error:
                connections.pop(store, None)
                findings.add("unreachable", store, f"{error}: its copies were not read")
                continue
            for partition in held:
                holders.setdefault(partition, []).append(store)
            beyond = [partition for partition in held if partition >= len(status["partitions"])]
            if beyond:
                findings.add("misplaced", store, f"it holds frames of partitions {beyond}, which do not exist")
        for partition in range(len(status["partitions"])):
            about = status["partitions"][partition]
            stores = [name for name in about["stores"] or holders.get(partition, ()) if name in connections]
            firsts = {name: _first_index(status["actors"][name], partition) for name in stores}
            judge = PartitionChecker(
                partition, len(status["partitions"]), firsts, log_id, DEFAULT_LIMITS.frame_bytes_max, findings
            )
            try:
                await _read_partition(
                    judge, partition, firsts, connections, int(about["committed"] or 0), findings, notes, bars
                )
            except (TrilogueError, Refused) as error:
                findings.add("unreachable", f"partition {partition}", f"{error}: it was not read completely")
    return {
        "ok": findings.problem_count == 0,
        "cluster": status["cluster"],
        "partitions": len(status["partitions"]),
        "stores": sorted(connections),
        "counts": {
            name: getattr(findings, name) for name in ("frames", "bytes", "messages", "skips", "aliases", "sessions", "senders")
        },
        "problem_count": findings.problem_count,
        "problems": [problem._asdict() for problem in findings.problems],
        "notes": notes,
        "seconds": round(time.monotonic() - started, 3),
    }


async def _read_partition(
    judge: PartitionChecker,
    partition: int,
    firsts: dict[str, int],
    connections: dict[str, Connection],
    committed: int,
    findings: Findings,
    notes: list[str],
    bars: Bars,
) -> None:
    """Read the partition from all its stores, up to the last frame that all have. Each must have `committed` frames or more."""
    members = [
        StoreCopy(store, connections[store], first, (await connections[store].request(MessageType.INSPECT, partition))[1])
        for store, first in firsts.items()
    ]
    if not members:
        if committed:
            findings.add("unreachable", f"partition {partition}", "none of its stores responds")
        return
    begin = min(member.first_index for member in members)
    if begin > 1:
        text = f"the frames before {begin} have not been backfilled to its stores yet: try again later"
        findings.add("unreachable", f"partition {partition}", text)
        return
    for member in members:
        if member.first_index > 1:
            text = f"{member.store} is still being backfilled: it has partition {partition} from frame {member.first_index} on"
            notes.append(text)
    end = min(member.last_index for member in members)
    for member in members:
        if member.last_index < committed:
            text = f"it holds {member.last_index} frames, but {committed} are committed"
            findings.add("missing", f"{member.store} partition {partition}", text)
        elif member.last_index > end:
            more = member.last_index - end
            notes.append(f"{member.store} holds {more} frames of partition {partition} that are not on all stores (yet)")
    while any(judge.next_index(member.store) <= end for member in members):
        await asyncio.gather(*(_read_page(judge, member, partition, end) for member in members))
        done = min(judge.next_index(member.store) for member in members) - 1
        bars.advance(f"partition {partition}", done, end)
    for member in members:
        await _scan_for_trims(judge, member, partition, end)
    judge.finish(end)


async def _scan_for_trims(judge: PartitionChecker, member: StoreCopy, partition: int, end: int) -> None:
    """Scan the frames after `end` until all missing trims are found: the system may have trimmed during the check."""
    first, last = end + 1, end
    if judge.misses_trims:
        last = (await member.connection.request(MessageType.INSPECT, partition))[1]
    while judge.misses_trims and first <= last:
        try:
            frames = await member.connection.request(MessageType.FRAMES, partition, first, last)
        except Refused as refusal:
            if refusal.code != Code.CORRUPT:
                raise
            return  # The frame will be read from another store.
        if not frames:
            return
        judge.take_trims(member.store, frames)
        first += len(frames)


async def _read_page(judge: PartitionChecker, member: StoreCopy, partition: int, end: int) -> None:
    """Read one page from a store. If the page has a damaged frame, read frames singly so that the others are still checked."""
    first = judge.next_index(member.store)
    if first > end:
        return
    try:
        frames = await member.connection.request(MessageType.FRAMES, partition, first, end)
    except Refused as refusal:
        if refusal.code != Code.CORRUPT:
            raise
        frames = await _frame_by_frame(judge, member, partition, first)
        if not frames:
            return
    if not frames:
        raise Unavailable(f"{member.store} returns no frame {first} of partition {partition}, but has {member.last_index}")
    judge.take(member.store, frames)


async def _frame_by_frame(judge: PartitionChecker, member: StoreCopy, partition: int, index: int) -> list[bytes]:
    """Read only the frame at `index`. If it is damaged, report that to the checker and return an empty list."""
    try:
        frames: list[bytes] = await member.connection.request(MessageType.FRAMES, partition, index, index)
    except Refused as refusal:
        if refusal.code != Code.CORRUPT:
            raise
        judge.unreadable(member.store, refusal.text)
        return []
    return frames


def _first_index(store: dict[str, Any], partition: int) -> int:
    """Return the index of the store's first frame of the partition: 1, unless it is still being backfilled."""
    return int(store["partitions"].get(partition, {}).get("base", 1))


def _expected_stores(status: dict[str, Any]) -> list[str]:
    """Return all stores that a partition names, that respond, or that are listed as missing."""
    names = {name for one in status["partitions"] for name in one["stores"]}
    names |= {one["name"] for one in status["stores"]}
    names |= {name for name in status["missing"] if name.startswith("store-")}
    return sorted(names)


def _log_id(known: LocatedSystem) -> int | None:
    """Return the log's id, or None if the data directory is not readable on this machine."""
    if known.run is None:
        return None
    from trilogue.cluster.files import read_record

    try:
        record = read_record(Path(known.run.data))
    except TrilogueError:
        return None
    return record.log_id if record is not None else None
