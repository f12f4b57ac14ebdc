"""`trilogue backup`: copy the logs while the system runs, or add what is new to the previous backup. Rules:

1. The logs are copied in *rounds*, each up to a fresh cut (``cut``). Each frame must continue the CRC chain.
2. A compacted frame may lack what a frame after the cut has superseded or restated, such as an actor's state. So a round that
   has read one, in any log, is followed by another round.
3. The previous backup is continued only if the system still has its last frames. Otherwise the system was set back, and the
   backup has messages that exist nowhere else.
4. The logs that a division creates are copied from their start. A run that meets the switch begins again.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from trilogue.actors.net.connection import Refused
from trilogue.actors.protocol.errors import DirectoryInUse, Unavailable, WrongCluster
from trilogue.actors.protocol.format.compacted_frame import is_compacted
from trilogue.actors.protocol.format.wire_messages import SINCE, MessageType
from trilogue.actors.protocol.layout import partition_number
from trilogue.cluster.backups.cut import Cut, read_cut
from trilogue.cluster.backups.destination import Destination
from trilogue.cluster.backups.last_backup import note_backup
from trilogue.cluster.backups.log_source import LogDivided, LogSource
from trilogue.cluster.backups.manifest import APPS, RECORD, TOKEN, BackupManifest, ChainEnd, LogCopy, Piece
from trilogue.cluster.backups.places import BackupPlace, Directory, read_file
from trilogue.cluster.backups.planning import PIECE_BYTES_MAX, merges, piece_bytes, touched
from trilogue.cluster.files import MEMORY_DEFAULT, ClusterRecord, record_text
from trilogue.cluster.locate import LocatedSystem, connection_to
from trilogue.cluster.terminal import Bars

ROUNDS_MAX: Final = 32


def open_place(where: str) -> BackupPlace:
    """Return the place that a directory's name or a URL names. Raises `UsageError`."""
    if "://" not in where:
        return Directory(Path(where).absolute())
    from trilogue.cluster.backups.remote_place import place_at

    return place_at(where)


async def write_backup(system: LocatedSystem, place: BackupPlace, bars: Bars) -> dict[str, Any]:
    """Write a backup to `place`. Return the `--json` report. Raises `Unavailable` or `DataError`."""
    cut = await read_cut(system)
    with place.lock() as is_locked:
        # Only pieces are written in a thread. Any other step would continue there after a cancellation, beside the cleanup.
        destination = Destination(place, _record_of(cut), is_locked=is_locked)
        with destination.cleaning_up():
            while True:
                # This cut is later than the previous manifest, even if a concurrent run has just written that.
                copy = _Copy(system, await read_cut(system), destination, bars)
                with contextlib.suppress(LogDivided):
                    await copy.run()
                    break
            manifest = await _manifest_of(copy, system)
            copy.warnings.append(destination.commit(manifest))
    copy.warnings.append(await note_backup(system, copy.cut))
    return {
        "to": place.name,
        "partitions": {partition_number(log.log): log.end.frame for log in manifest.logs},
        "bytes": destination.bytes_written,
        "bytes_in_all": manifest.size,
        "warnings": [*filter(None, (manifest.doubt, *copy.warnings))],
    }


class _Copy:
    """Copies the logs of one layout. `pieces` then ends at `cut`."""

    def __init__(self, system: LocatedSystem, cut: Cut, destination: Destination, bars: Bars) -> None:
        self.cut = cut
        self.warnings: list[str] = []
        previous = {log.log: log for log in destination.previous.logs} if destination.previous is not None else {}
        logs = [previous.get(log, LogCopy(log)) for log in cut.layout.logs]
        self.pieces = {log.log: list(log.pieces) for log in logs}
        self.sources = {log.log: LogSource(system, cut, log) for log in logs}
        self._system = system
        self._destination = destination
        self._bars = bars
        self._previous_bytes = destination.previous.size if destination.previous is not None else 0
        self._has_read_compacted = False

    async def run(self) -> None:
        """Raises `LogDivided`."""
        async with contextlib.AsyncExitStack() as stack:
            for source in self.sources.values():
                stack.push_async_callback(source.close)
            # Ask all stores at once, so that their waits for erasures overlap.
            asking = {log: asyncio.create_task(source.rewritten()) for log, source in self.sources.items()}
            for task in asking.values():
                stack.callback(task.cancel)
            rewritten = dict(zip(asking, await asyncio.gather(*asking.values()), strict=True))
            await self._check_previous()
            merged = merges(self.pieces)
            for log, pieces in self.pieces.items():
                missing = {at for at, piece in enumerate(pieces) if not self._destination.has(piece)}
                groups = [merge.positions for merge in merged if merge.log == log]
                await self._copy_again(log, touched(pieces, rewritten[log]) | missing, groups)
            await self._copy_rounds()
        if late := sorted({source.store for source in self.sources.values() if source.may_have_erased}):
            self.warnings.append(
                f"the backup may still hold erased messages, which {' and '.join(late)} did not remove in time: repeat it later"
            )

    async def _check_previous(self) -> None:
        """Raise `DirectoryInUse` if the system was set back (rule 3)."""
        if (previous := self._destination.previous) is None:
            return
        earlier, now = previous.record.layouts.serving, self.cut.layout
        for log, source in self.sources.items():
            if earlier == now:
                is_continued = await source.has(previous.logs[partition_number(log)].end)
            elif earlier.generation < now.generation and earlier < now:
                ancestor = now.ancestor(partition_number(log), earlier.partitions)
                is_continued = await source.has_inherited(previous.logs[ancestor].end)
            else:
                is_continued = False
            if not is_continued:
                raise self._set_back(log)

    def _set_back(self, log: int) -> DirectoryInUse:
        return DirectoryInUse(
            f"the backup in {self._destination.place.name} has messages that partition {partition_number(log)} lacks, "
            "as after a restore from an older backup or a rescue: keep that backup, and use another place"
        )

    async def _copy_again(self, log: int, changed: set[int], groups: list[range]) -> None:
        """Replace the pieces at the positions `changed`, and merge each of `groups` into one piece."""
        old = self.pieces[log]
        changed = changed.difference(*groups)
        new: list[Piece] = []
        kept_from = 0
        for group in sorted([*groups, *(range(at, at + 1) for at in changed)], key=lambda group: group.start):
            new += old[kept_from : group.start]
            last = old[group.stop - 1]
            new += await self._copy(log, _end_of(new), last)
            if _end_of(new) != last.end:
                raise self._set_back(log)
            kept_from = group.stop
        self.pieces[log] = new + old[kept_from:]

    async def _copy_rounds(self) -> None:
        for _ in range(ROUNDS_MAX):
            for log, pieces in self.pieces.items():
                pieces += await self._copy(log, _end_of(pieces))
            if not self._has_read_compacted:
                return
            self._has_read_compacted = False
            before, self.cut = self.cut, await read_cut(self._system)
            if self.cut.record.cluster != before.record.cluster:
                raise WrongCluster("another system has replaced the one that was being backed up")
            if self.cut.layout != before.layout:
                raise LogDivided
            if any(self.cut.ends[log] < _end_of(pieces).frame for log, pieces in self.pieces.items()):
                raise Unavailable("the system was set back during the backup: make it again")
        raise Unavailable("the logs are compacted faster than they can be copied: try again under less load")

    async def _copy(self, log: int, after: ChainEnd, replaced: Piece | None = None) -> list[Piece]:
        """Return new pieces with the frames after `after`, up to the end of `replaced`, or else up to the cut."""
        stop = replaced.end if replaced is not None else None
        upto = stop.frame if stop is not None else self.cut.ends[log]
        pieces: list[Piece] = []
        content = bytearray()
        async for end, frame in self.sources[log].frames(after, upto, stop):
            self._has_read_compacted |= is_compacted(frame)
            content += frame
            if end.frame >= upto or len(content) >= self._piece_bytes(replaced):
                pieces.append(await asyncio.to_thread(self._destination.add_piece, bytes(content), end, replaced))
                content.clear()
                self._bars.advance(f"partition {partition_number(log)}", end.frame, self.cut.ends[log])
        return pieces

    def _piece_bytes(self, replaced: Piece | None) -> int:
        if replaced is not None:  # An unchanged piece must keep its ends.
            return max(replaced.size, PIECE_BYTES_MAX)
        return piece_bytes(max(self._previous_bytes, self._destination.bytes_written))


def _end_of(pieces: Sequence[Piece]) -> ChainEnd:
    return pieces[-1].end if pieces else ChainEnd()


def _record_of(cut: Cut) -> ClusterRecord:
    """Return the record of a system that is restored from this cut. It has no machines yet."""
    cut_at_s = time.time() - (time.monotonic() - cut.read_at_s)
    record = cut.record._replace(places=None, urls=(), drained=(), gone=(), on=(), cpus=0, memory=MEMORY_DEFAULT)
    record = record._replace(backed_up_ms=int(cut_at_s * 1000))
    if record.layouts.beside is not None:  # The backup has only the logs that serve.
        record = record.with_layouts(record.layouts.ended())
    return record


async def _manifest_of(copy: _Copy, system: LocatedSystem) -> BackupManifest:
    cut, record = copy.cut, _record_of(copy.cut)
    files = {RECORD: record_text(record), TOKEN: "\n".join(system.trust.tokens()) + "\n"}
    if apps := await _read_apps(system, cut, copy.warnings):
        files[APPS] = apps
    logs = tuple(
        LogCopy(log, tuple(copy.pieces[log]), partition["epoch"], source.store, source.rewrites)
        for (log, source), partition in zip(copy.sources.items(), cut.status["partitions"], strict=True)
    )
    made_at = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(record.backed_up_ms / 1000))
    return BackupManifest(made_at, files, {}, cut.status["register"]["charter"], cut.doubt, logs)


async def _read_apps(system: LocatedSystem, cut: Cut, warnings: list[str]) -> str:
    """Return the text of the remembered apps, or "". Ask a Supervisor, because the data may be on other machines."""
    for actor in cut.status["actors"].values():
        if actor["role"] == "supervisor":
            with contextlib.suppress(Unavailable, Refused):
                async with connection_to(actor["address"], system.trust) as supervisor:
                    if supervisor.version >= SINCE[MessageType.APPS]:
                        return str(await supervisor.request(MessageType.APPS))
    if system.run is not None:
        return (read_file(Directory(Path(system.run.data)), APPS) or b"").decode(errors="replace")
    warnings.append("no Supervisor reports the remembered apps, so the backup has none: pass --app when you start it")
    return ""
