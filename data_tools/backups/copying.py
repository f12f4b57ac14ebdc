"""Copies the logs of a running system into pieces, or adds what is new to those of the previous snapshot.

The logs are copied in *rounds*, each up to a fresh *cut* (``protocol.replication.cuts``). Each frame must continue the CRC
chain. A compacted frame may lack what a frame after the cut has superseded, such as an actor's state, so a round that has read
one, in any log, is followed by another round. The logs that a division creates are copied from their start.

The previous snapshot is continued only if the system still has its last frames. Otherwise the system was set back, and the
backup has messages that exist nowhere else.

Suppose that a message was erased since the last run. The store first removes its body, and reports that it has rewritten that
frame. The piece with the frame is copied again, so the backup holds nothing that the store has freed. New frames come first,
though. If the place has no room, the piece is marked as *stale*: it is still correct, and only holds more than the store does.
"""

import asyncio
import contextlib
import time
from bisect import bisect_left
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

from trilogue import wire
from trilogue.actors.net.connection import Connection, Refused
from trilogue.actors.net.request_strategies import retry_until
from trilogue.actors.protocol.errors import Corrupt, DirectoryInUse, ProtocolError, Unavailable, WrongCluster
from trilogue.actors.protocol.format.compacted_frame import is_compacted
from trilogue.actors.protocol.format.inherited_frames import marker_in
from trilogue.actors.protocol.format.records import Inherited
from trilogue.actors.protocol.layout import Layout, partition_number
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.actors.protocol.replication.cuts import HOLD_MS_MAX, HoldEnd, overrun_logs, unconfirmed_logs
from trilogue.cluster.files import ClusterRecord
from trilogue.cluster.running.locate import LocatedSystem, ask, check_system_responds, connection_to
from trilogue.cluster.running.status import StatusPoller, layout_in, record_in
from trilogue.cluster.status_types import SystemStatus
from trilogue.cluster.terminal import Bars
from trilogue.data_tools.backups.destination import Destination
from trilogue.data_tools.backups.manifest import BackupManifest, ChainEnd, LogCopy, Piece, follow

CUT_WAIT_S: Final = 60.0
FIRST_LEASE_MS: Final = 125
_MAY_BE_TORN: Final = "so the partitions may be copied as of different moments"


class Cut(NamedTuple):
    """The last frame of each serving log, and the system to which those logs belong. The keys are the logs' numbers."""

    record: ClusterRecord
    status: SystemStatus
    ends: dict[int, int]
    holders: dict[int, list[str]]  # The addresses of the stores that had the whole log.
    doubt: str = ""  # Why an effect may be included without its cause, or "" if that is impossible.
    read_at_s: float = 0.0  # By `time.monotonic`.

    @property
    def layout(self) -> Layout:
        return self.record.layouts.serving


async def read_cut(system: LocatedSystem, wait_s: float = CUT_WAIT_S) -> Cut:
    """Return ends that include every frame that was committed before the call, and no effect without its cause.

    The cut has a `doubt` if no writer can be confirmed because the metadata quorum is lost: such
    a system needs its backup most. Raises `Forbidden` for a restricted token, and `Unavailable` if the system is down or a
    partition is not served for `wait_s` seconds.
    """
    system.trust.need_all_rights("make a backup")
    await check_system_responds(system)
    return await retry_until(asyncio.get_running_loop().time() + wait_s, _CutReader(system).attempt)


class _CutReader:
    """An attempt holds no writer until all of them respond, so a failover does not pause the other partitions."""

    def __init__(self, system: LocatedSystem) -> None:
        self._poller = StatusPoller(system)
        self._lease_ms = FIRST_LEASE_MS

    async def attempt(self) -> Cut:
        status = await self._poller.status()
        record = record_in(status)
        if record is None:
            raise Unavailable("no Supervisor responds, and a backup needs its record of the system: try again shortly")
        if record.layouts.serving != layout_in(status):
            raise Unavailable("partitions are being added: try again shortly")
        partitions = dict(zip(record.layouts.serving.logs, status["partitions"], strict=True))
        async with contextlib.AsyncExitStack() as stack:  # Closing a connection ends its hold.

            async def connect(log: int) -> Connection:
                if not (address := partitions[log]["address"]):
                    raise Unavailable(partitions[log]["state"])
                writer = await stack.enter_async_context(connection_to(address, self._poller.system.trust))
                await writer.request(wire.Holders(log))  # Refused until the partition is open.
                return writer

            writers = await _of_each(partitions, connect)
            return await self._with_holds(record, status, writers)

    async def _with_holds(self, record: ClusterRecord, status: SystemStatus, writers: Mapping[int, Connection]) -> Cut:
        lease_ms = self._lease_ms
        proposed = await _of_each(writers, lambda log: writers[log].request(wire.Hold(log, lease_ms)))
        timeout_ms = DEFAULT_LIMITS.request_timeout_ms
        reports = await _of_each(writers, lambda log: writers[log].request(wire.EndHold(), timeout_ms=timeout_ms))
        ends = {log: HoldEnd(*end) for log, (end, _) in reports.items()}
        if overrun := overrun_logs(proposed, ends):
            self._lease_ms = min(2 * lease_ms, HOLD_MS_MAX)
            raise Unavailable(f"the hold on {_named(overrun)} expired after {lease_ms} ms: try again under less load")
        doubt = ""
        if unconfirmed := unconfirmed_logs(ends):
            problem = f"the stores do not confirm the writer of {_named(unconfirmed)}"
            if not _has_lost_quorum(status) or not _has_lost_quorum(await self._poller.status()):
                raise Unavailable(problem)
            doubt = f"the metadata quorum is lost, and {problem}, {_MAY_BE_TORN}" if len(ends) > 1 else ""
        holders = {log: addresses for log, (_, addresses) in reports.items()}
        return Cut(record, status, {log: end.committed for log, end in ends.items()}, holders, doubt, time.monotonic())


async def _of_each(logs: Iterable[int], ask: Callable[[int], Awaitable[Any]]) -> dict[int, Any]:
    """Return {log: response} once all have responded. Raises `Unavailable`, with the partition's number, if one fails."""
    asked = list(logs)
    responses = dict(zip(asked, await asyncio.gather(*map(ask, asked), return_exceptions=True), strict=True))
    for log, response in responses.items():
        if isinstance(response, Unavailable | Refused):
            raise Unavailable(f"{_named([log])} cannot be backed up now: {response}")
        if isinstance(response, BaseException):
            raise response
    return responses


def _has_lost_quorum(status: SystemStatus) -> bool:
    return status["may_lose"]["register"]["at_once"] is None


def _named(logs: list[int]) -> str:
    numbers = ", ".join(str(partition_number(log)) for log in logs)
    return f"partitions {numbers}" if len(logs) > 1 else f"partition {numbers}"


ERASE_WAIT_S: Final = 60.0
FULL_ERASE_WAIT_S: Final = 5.0
POLL_S: Final = 0.2
ERASE_PAUSE_S: Final = 0.02
"""A busy store erases mostly within the requests, which take 50 ms each. A longer pause would leave that work undone."""


class LogDivided(Exception):
    """Partitions have been added, so the log no longer serves."""


class LogSource:
    """One log's committed frames. The async methods raise `LogDivided`, or `Unavailable` if no store serves it for long.

    It stays with one store, if possible that of the previous backup, because stores compact their frames differently.
    """

    def __init__(self, system: LocatedSystem, cut: Cut, previous: LogCopy) -> None:
        self.log = previous.log
        self.store = previous.store
        self.rewrites = ""
        """The state of `store` that everything read so far includes, or "" if it came from several stores."""
        self.may_have_erased = False
        """True if a store still had erased bodies when it was read."""
        self._previous = previous
        self._cut = cut
        self._poller = StatusPoller(system)
        self._names = {one["address"]: name for name, one in cut.status["actors"].items()}
        self._holders = sorted(cut.holders[self.log], key=lambda address: self._names.get(address) != previous.store)
        self._stack = contextlib.AsyncExitStack()
        self._connection: Connection | None = None
        self._reported = ""  # The connected store's response to REWRITTEN, with `_rewritten`.
        self._rewritten: list[list[int]] | None = None

    async def close(self) -> None:
        self._connection = None
        await self._stack.aclose()

    async def rewritten(self) -> list[list[int]] | None:
        """Return the inclusive ranges of the frames that may have changed since the previous backup, or None for all."""

        async def report(_: Connection) -> None:
            self.rewrites = self._reported

        await self._with_store(report)
        return self._rewritten

    async def has(self, end: ChainEnd) -> bool:
        """Return whether the log has this frame, as opposed to another one with its index."""

        async def compare(store: Connection) -> bool:
            crc, epoch = await store.request(wire.FrameCrc(end.frame).at(self.log))
            return bool(epoch == end.epoch and crc in (end.crc, None))  # A frame inside a span has no CRC.

        return end.frame <= self._cut.ends[self.log] and (not end.frame or await self._with_store(compare))

    async def has_inherited(self, end: ChainEnd) -> bool:
        """Return whether the log has the frame of an ancestor, as far as compaction lets it tell."""
        if not 0 < end.frame <= self._cut.ends[self.log]:
            return not end.frame
        frames = await self._with_store(lambda store: store.request(wire.Frames(end.frame, end.frame).at(self.log)))
        markers = [marker for marker in map(marker_in, frames) if isinstance(marker, Inherited)]
        return all(end.crc in marker.crcs or 0 in marker.crcs for marker in markers)

    async def frames(self, end: ChainEnd, upto: int, stop: ChainEnd | None) -> AsyncIterator[tuple[ChainEnd, bytes]]:
        """Yield the results of `follow` for the frames after `end`, at least up to the index `upto`."""

        async def page(store: Connection) -> list[tuple[ChainEnd, bytes]]:
            reached, taken = end, []
            for frame in await store.request(wire.Frames(end.frame + 1, upto).at(self.log)):
                reached, stored = follow(reached, frame, stop)
                taken.append((reached, stored))
            if not taken:
                raise Unavailable(f"{self.store} lacks frame {end.frame + 1}")
            return taken

        while end.frame < upto:
            for one in await self._with_store(page):
                end, _ = one
                yield one

    async def _with_store[Result](self, use: Callable[[Connection], Awaitable[Result]]) -> Result:
        clock = asyncio.get_running_loop().time
        deadline = None
        while True:
            try:
                return await use(self._connection or await self._connect())
            except (Unavailable, Refused, Corrupt, ProtocolError) as error:
                await self.close()
                self.rewrites = ""
                deadline = deadline or clock() + CUT_WAIT_S
                if clock() > deadline:
                    raise Unavailable(f"partition {partition_number(self.log)} cannot be copied: {error}") from None
                if not self._holders:
                    await asyncio.sleep(POLL_S)
                    await self._find_holders()

    async def _find_holders(self) -> None:
        with contextlib.suppress(Unavailable):
            status = await self._poller.status()
            if layout_in(status).generation > self._cut.layout.generation:
                raise LogDivided
            self._names = {one["address"]: name for name, one in status["actors"].items()}
            if writer := status["partitions"][partition_number(self.log)]["address"]:
                _, self._holders = await ask(writer, self._poller.system.trust, wire.Holders(self.log))

    async def _connect(self) -> Connection:
        if not self._holders:
            raise Unavailable("no store that responds has all its frames")
        address = self._holders.pop(0)
        store = await self._stack.enter_async_context(connection_to(address, self._poller.system.trust))
        self.store = self._names.get(address, address)
        self._reported, self._rewritten = "", None
        await self._wait_for_erasures(store)
        self._reported, self._rewritten = await store.request(wire.Rewritten(self._previous.rewrites).at(self.log))
        self._connection = store
        return store

    async def _wait_for_erasures(self, store: Connection) -> None:
        clock = asyncio.get_running_loop().time
        began = clock()
        segments: Any = None
        while True:
            segments, is_full = await store.request(wire.EraseNow(segments).at(self.log, self._cut.ends[self.log]))
            if segments == []:
                return
            if clock() - began > (FULL_ERASE_WAIT_S if is_full else ERASE_WAIT_S):
                self.may_have_erased = True
                return
            await asyncio.sleep(ERASE_PAUSE_S)


PIECE_BYTES_MIN: Final = 1 << 20
PIECE_BYTES_MAX: Final = 8 << 20
"""A piece must fit into one request to an object store (``file_trees``)."""
PIECE_SHARE: Final = 256
MERGED_PIECES_MIN: Final = 4
MERGE_SHARE: Final = 64
MERGE_BYTES_MIN: Final = 256 << 10


class Merge(NamedTuple):
    """Neighbouring pieces of a log, by their positions, and their total size in bytes."""

    log: int
    positions: range
    size: int


def piece_bytes(backup_bytes: int) -> int:
    """Return the size at which a piece ends: a share of the backup, so an erasure rewrites little, and files are few."""
    return min(max(backup_bytes // PIECE_SHARE, PIECE_BYTES_MIN), PIECE_BYTES_MAX)


def touched(pieces: Sequence[Piece], ranges: Sequence[Sequence[int]] | None) -> set[int]:
    """Return the positions of the pieces with a frame in one of the inclusive `ranges`. None stands for all frames."""
    if ranges is None:
        return set(range(len(pieces)))
    ends = [piece.end.frame for piece in pieces]
    return {at for first, last in ranges for at in range(bisect_left(ends, first), min(bisect_left(ends, last) + 1, len(ends)))}


def merges(logs: Mapping[int, Sequence[Piece]]) -> list[Merge]:
    """Return the merges of one run, which spends a small share of the backup's size on those that remove a file most cheaply.

    A merge at least doubles the largest of its pieces, so each byte is rewritten only a few times.
    """
    sizes = {log: [piece.size for piece in pieces] for log, pieces in logs.items()}
    total = sum(map(sum, sizes.values()))
    possible = [merge for log in logs for merge in _possible(log, sizes[log], piece_bytes(total))]
    left = max(total // MERGE_SHARE, MERGE_BYTES_MIN)
    chosen: list[Merge] = []
    for merge in sorted(possible, key=lambda merge: merge.size / (len(merge.positions) - 1)):
        if merge.size <= left or not chosen:
            chosen.append(merge)
            left -= merge.size
    return chosen


def _possible(log: int, sizes: list[int], bytes_max: int) -> Iterator[Merge]:
    """Yield the longest merges that do not overlap."""
    start = 0
    while start < len(sizes):
        longest = None
        total = largest = 0
        for at in range(start, len(sizes)):
            total += sizes[at]
            largest = max(largest, sizes[at])
            if total > bytes_max:
                break
            if at + 1 - start >= MERGED_PIECES_MIN and 2 * largest <= total:
                longest = Merge(log, range(start, at + 1), total)
        if longest is not None:
            yield longest
        start = longest.positions.stop if longest is not None else start + 1


ROUNDS_MAX: Final = 32
SPARED_SHARE: Final = 4
"""Replacing pieces leaves this share of the room for new frames, or of the backup's size if the replaced pieces stay."""


class LogCopier:
    """Copies the logs of one layout. `logs` then ends at `cut`. Methods raise `LogDivided`."""

    def __init__(
        self, system: LocatedSystem, cut: Cut, destination: Destination, previous: BackupManifest | None, bars: Bars
    ) -> None:
        self.cut = cut
        earlier = {log.log: log for log in previous.logs} if previous is not None else {}
        self._earlier = {log: earlier.get(log, LogCopy(log)) for log in cut.layout.logs}
        self._pieces = {log: list(copy.pieces) for log, copy in self._earlier.items()}
        self._sources = {log: LogSource(system, cut, copy) for log, copy in self._earlier.items()}
        self._stale: dict[int, set[str]] = {}
        self._system = system
        self._destination = destination
        self._previous = previous
        self._previous_bytes = previous.size if previous is not None else 0
        self._bars = bars
        self._has_read_compacted = False

    async def aclose(self) -> None:
        for source in self._sources.values():
            await source.close()

    @property
    def logs(self) -> tuple[LogCopy, ...]:
        copies = []
        for (log, source), partition in zip(self._sources.items(), self.cut.status["partitions"], strict=True):
            pieces = tuple(self._pieces[log])
            stale = tuple(piece.path for piece in pieces if piece.path in self._stale[log])
            copies.append(LogCopy(log, pieces, partition["epoch"], source.store, source.rewrites, stale))
        return tuple(copies)

    @property
    def late_stores(self) -> list[str]:
        return sorted({source.store for source in self._sources.values() if source.may_have_erased})

    async def compare(self) -> None:
        """Find the pieces that the stores have changed. Raises `DirectoryInUse` if the system was set back."""
        with contextlib.ExitStack() as stack:
            # Ask all stores at once, so that their waits for erasures overlap.
            asking = {log: asyncio.create_task(source.rewritten()) for log, source in self._sources.items()}
            for task in asking.values():
                stack.callback(task.cancel)
            rewritten = dict(zip(asking, await asyncio.gather(*asking.values()), strict=True))
        for log, pieces in self._pieces.items():
            self._stale[log] = {*self._earlier[log].stale, *(pieces[at].path for at in touched(pieces, rewritten[log]))}
            if self._previous is not None and not await self._continues(log, self._previous):
                raise self._set_back(log)

    async def copy(self, *, keeps_replaced: bool, only: Collection[str] | None) -> None:
        """Copy the new frames, and replace the stale pieces, or `only` some of them. Call `compare` first."""
        merged = merges(self._pieces) if only is None else []
        await self._copy_round()
        room_bytes = self._destination.room_bytes()
        spared_bytes = max(0, self._previous_bytes if keeps_replaced else room_bytes or 0) // SPARED_SHARE
        for log, earlier in self._earlier.items():
            wanted = self._stale[log] if only is None else self._stale[log].intersection(only)
            missing = {at for at, piece in enumerate(earlier.pieces) if not self._destination.has(piece)}
            groups = [merge.positions for merge in merged if merge.log == log and missing.isdisjoint(merge.positions)]
            changed = missing.union(at for at, piece in enumerate(earlier.pieces) if piece.path in wanted).difference(*groups)
            await self._copy_again(log, [*groups, *(range(at, at + 1) for at in changed)], missing, spared_bytes)
        for _ in range(ROUNDS_MAX):
            if not self._has_read_compacted:
                return
            self._has_read_compacted = False
            await self._advance_cut()
            await self._copy_round()
        raise Unavailable("the logs are compacted faster than they can be copied: try again under less load")

    async def _continues(self, log: int, previous: BackupManifest) -> bool:
        earlier, now = previous.record.layouts.serving, self.cut.layout
        if earlier == now:
            return await self._sources[log].has(previous.logs[partition_number(log)].end)
        if earlier.generation < now.generation and earlier < now:
            ancestor = now.ancestor(partition_number(log), earlier.partitions)
            return await self._sources[log].has_inherited(previous.logs[ancestor].end)
        return False

    def _set_back(self, log: int) -> DirectoryInUse:
        return DirectoryInUse(
            f"the backup in {self._destination.place.name} has messages that partition {partition_number(log)} lacks, "
            "as after a restore from an older backup or a rescue: keep that backup, and use another place"
        )

    async def _copy_again(self, log: int, groups: list[range], missing: set[int], spared_bytes: int) -> None:
        """Replace the pieces at each group of positions by one piece, if that leaves `spared_bytes` or one is `missing`."""
        old = self._pieces[log]
        new: list[Piece] = []
        kept_from = 0
        for group in sorted(groups, key=lambda group: group.start):
            room_bytes = self._destination.room_bytes()
            is_tight = room_bytes is not None and room_bytes - sum(old[at].size for at in group) < spared_bytes
            if is_tight and group.start not in missing:
                continue
            new += old[kept_from : group.start]
            last = old[group.stop - 1]
            new += await self._copy(log, new, last)
            if _end_of(new) != last.end:
                raise self._set_back(log)
            self._stale[log].discard(last.path)
            kept_from = group.stop
        self._pieces[log] = new + old[kept_from:]

    async def _copy_round(self) -> None:
        for log, pieces in self._pieces.items():
            pieces += await self._copy(log, pieces)

    async def _advance_cut(self) -> None:
        before, self.cut = self.cut, await read_cut(self._system)
        if self.cut.record.cluster != before.record.cluster:
            raise WrongCluster("another system has replaced the one that was being backed up")
        if self.cut.layout != before.layout:
            raise LogDivided
        if any(self.cut.ends[log] < _end_of(pieces).frame for log, pieces in self._pieces.items()):
            raise Unavailable("the system was set back during the backup: make it again")

    async def _copy(self, log: int, before: Sequence[Piece], replaced: Piece | None = None) -> list[Piece]:
        """Return new pieces with the frames after those of `before`, up to the end of `replaced`, or else up to the cut."""
        end = _end_of(before)
        stop = replaced.end if replaced is not None else None
        upto = stop.frame if stop is not None else self.cut.ends[log]
        # An unchanged piece must keep its ends, and so must one that an unfinished run has left.
        bytes_max = max(replaced.size if replaced is not None else 0, PIECE_BYTES_MAX)
        left_ends = {frame for of_log, frame in self._destination.leftovers if of_log == log and stop is None}
        last_left = max(left_ends, default=0)
        pieces: list[Piece] = []
        content = bytearray()
        copied_bytes = 0

        async def end_piece() -> None:
            pieces.append(await asyncio.to_thread(self._destination.add_piece, log, bytes(content), end, replaced))
            content.clear()
            self._bars.advance(f"partition {partition_number(log)}", end.frame, self.cut.ends[log])

        async for reached, frame in self._sources[log].frames(end, upto, stop):
            if content and len(content) + len(frame) > bytes_max:
                await end_piece()
            self._has_read_compacted |= is_compacted(frame)
            end = reached
            content += frame
            copied_bytes += len(frame)
            is_large = len(content) >= piece_bytes(max(self._previous_bytes, copied_bytes * len(self._pieces)))
            if end.frame >= upto or end.frame in left_ends or (is_large and stop is None and end.frame > last_left):
                await end_piece()
        return pieces


def _end_of(pieces: Sequence[Piece]) -> ChainEnd:
    return pieces[-1].end if pieces else ChainEnd()
