"""Copies the logs of a running system into pieces, or adds what is new to those of the previous state. Rules:

1. The logs are copied in *rounds*, each up to a fresh cut (``cut``). Each frame must continue the CRC chain.
2. A compacted frame may lack what a frame after the cut has superseded or restated, such as an actor's state. So a round that
   has read one, in any log, is followed by another round.
3. The previous state is continued only if the system still has its last frames. Otherwise the system was set back, and the
   backup has messages that exist nowhere else.
4. The logs that a division creates are copied from their start.
5. New frames come first. Earlier pieces are then replaced as far as the place has room, and the others are marked as stale.
   A stale piece is still correct: it only holds more than the store does.
"""

import asyncio
import contextlib
from collections.abc import Collection, Sequence
from typing import Final

from trilogue.actors.protocol.errors import DirectoryInUse, Unavailable, WrongCluster
from trilogue.actors.protocol.format.compacted_frame import is_compacted
from trilogue.actors.protocol.layout import partition_number
from trilogue.cluster.restoring.manifest import BackupManifest, ChainEnd, LogCopy, Piece
from trilogue.cluster.running.locate import LocatedSystem
from trilogue.cluster.terminal import Bars
from trilogue.data_tools.backups.cut import Cut, read_cut
from trilogue.data_tools.backups.destination import Destination
from trilogue.data_tools.backups.log_source import LogDivided, LogSource
from trilogue.data_tools.backups.planning import PIECE_BYTES_MAX, merges, piece_bytes, touched

ROUNDS_MAX: Final = 32
SPARED_SHARE: Final = 4
"""Replacing pieces leaves this share of the room for new frames, or of the backup's size if the replaced pieces stay."""


class LogCopier:
    """Copies the logs of one layout, as an async context manager. `logs` then ends at `cut`. Methods raise `LogDivided`."""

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

    async def __aenter__(self) -> LogCopier:
        return self

    async def __aexit__(self, *_: object) -> None:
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
        """The stores that still had erased bodies when they were read."""
        return sorted({source.store for source in self._sources.values() if source.may_have_erased})

    async def compare(self) -> None:
        """Find the pieces that the stores have changed. Raises `DirectoryInUse` if the system was set back (rule 3)."""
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
