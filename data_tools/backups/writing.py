"""`trilogue backup`: add the snapshot of a running system to a place.

A run that meets the switch of a division begins again. One that has no room to replace all stale pieces proceeds in *passes*:
each writes a whole snapshot, and so frees the pieces that it has replaced. If the place keeps them for earlier snapshots, later
runs replace the rest as space becomes free. A *doubtful* run stores its snapshot, because the system may need that most, but
fails, displaces no other snapshot, and is not recorded as a backup.

**Succession.** A restored system is a new *copy*, which its restore id identifies. It may be the original's successor, or a
drill, which must never replace a real backup. So copy B may continue the place of copy A only if A no longer responds, B was
first started with A's token, and B has all the frames there. Unless B has taken over A's *home*, its machine and data
directory, A's last snapshot is held for `HOLD_S`. A may take the place back: it starts from nothing, and B's last snapshot is
held in turn. A copy that was set back to an earlier snapshot in the same home does the same, if the place keeps snapshots.
"""

import asyncio
import contextlib
import socket
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

from trilogue import wire
from trilogue.actors.net.connection import Refused
from trilogue.actors.protocol.errors import DirectoryInUse, TrilogueError, Unavailable
from trilogue.actors.protocol.layout import partition_number
from trilogue.cluster.file_owners import refuse_root
from trilogue.cluster.files import APPS, MEMORY_DEFAULT, RECORD, TOKEN, ClusterRecord, record_text, time_of
from trilogue.cluster.running.changes import request_supervisor
from trilogue.cluster.running.locate import LocatedSystem, connection_to
from trilogue.cluster.running.status import leading
from trilogue.cluster.terminal import Bars, duration, size
from trilogue.data_tools.backups.copying import SPARED_SHARE, Cut, LogCopier, LogDivided, read_cut
from trilogue.data_tools.backups.destination import (
    SNAPSHOTS_MAX,
    Destination,
    as_earlier,
    kept_snapshots,
    period_ends,
    period_s,
)
from trilogue.data_tools.backups.manifest import FOREVER_S, BackupManifest, KeptSnapshot, LogCopy, Piece
from trilogue.data_tools.backups.places import BackupPlace, Directory, read_file
from trilogue.data_tools.external_files.destinations import check_destination

HOLD_S: Final = 7 * 86_400
PROBE_WAIT_S: Final = 5.0


class Succession(NamedTuple):
    """How a run follows the newest snapshot. `taken_from` is the restore id of the copy that may take the place back."""

    shares_pieces: bool = True
    holds_previous: bool = False
    taken_from: str | None = None


def home_of(cut: Cut) -> str:
    return f"{socket.gethostname()}:{cut.status.get('data', '')}"


async def succession_of(previous: BackupManifest | None, system: LocatedSystem, cut: Cut, place: str) -> Succession:
    """Decide how this system follows the newest snapshot of the place with this name. Raises `DirectoryInUse`."""
    if previous is None:
        return Succession()
    other, own = previous.record, cut.record
    if other.restore_id == own.restore_id:
        return Succession(taken_from=previous.taken_from)
    if any(await asyncio.gather(*(_is_served_at(address, previous, system) for address in previous.addresses))):
        raise DirectoryInUse(
            f"{place} holds the backup of another copy of this system, which is still running ({previous.home}): "
            "use another place, or stop that copy if this one replaces it"
        )
    if previous.taken_from == own.restore_id:
        return Succession(shares_pieces=False, holds_previous=True)
    if own.drill_id != other.drill_id:
        raise DirectoryInUse(f"{place} holds the backup of another copy of this system, with another token: use another place")
    is_at_home = previous.home == home_of(cut)
    is_set_back = is_at_home and previous.keep_s > 0 and own.backed_up_ms < previous.made_ms
    return Succession(not is_set_back, is_set_back or not is_at_home, other.restore_id)


async def _is_served_at(address: str, previous: BackupManifest, system: LocatedSystem) -> bool:
    try:
        async with asyncio.timeout(PROBE_WAIT_S), connection_to(address, system.trust) as actor:
            found = actor.peer_info.get("cluster"), actor.peer_info.get("restore")
    except TimeoutError, TrilogueError:
        return False
    return found == (previous.record.cluster, previous.record.restore_id)


NOTE_WAIT_S: Final = 30.0
_NOT_NOTED: Final = "the backup is complete, but `trilogue status` will not show it"


async def note_backup(system: LocatedSystem, cut: Cut) -> str:
    """Record that a complete backup reaches up to `cut`. Return "", or a warning if the system could not record that.

    The Supervisor is told an age, so that only its own clock is involved.
    """
    supervisor = leading(cut.status["actors"])
    if supervisor is None:
        return f"{_NOT_NOTED}: no Supervisor responds"
    system = system._replace(addresses=[*dict.fromkeys([*cut.status["addresses"], *system.addresses])])
    try:
        async with asyncio.timeout(NOTE_WAIT_S):
            await request_supervisor(system, wire.BackedUp(int((time.monotonic() - cut.read_at_s) * 1000)))
    except TimeoutError:
        return f"{_NOT_NOTED}: no Supervisor has recorded it within {NOTE_WAIT_S:.0f} s"
    except TrilogueError as error:
        return f"{_NOT_NOTED}: {error}"
    return ""


async def write_backup(
    system: LocatedSystem, place: BackupPlace, bars: Bars, keep_s: int | None = None, snapshots_max: int = SNAPSHOTS_MAX
) -> dict[str, Any]:
    """Write a backup to `place`. Return the `--json` report. Raises `Unavailable` or `DataError`.

    The place keeps the snapshots that cover the last `keep_s` seconds. With None, its period stays as it is, or it keeps all.
    The report's `problems` say why the run is doubtful.
    """
    if isinstance(place, Directory):
        refuse_root(place.path, source=system.data)
    run = _BackupRun(system, await read_cut(system), bars, keep_s, snapshots_max)
    if isinstance(place, Directory):
        run.warnings += check_destination(place.path, run.cut.record.cluster, run.cut.record)
    with place.lock() as is_locked:
        manifest = await run.make_pass(place, None, is_locked=is_locked)
        owed = {piece.path for piece in _stale_pieces(manifest)}
        while owed and not manifest.keep_s and not manifest.doubt:
            manifest = await run.make_pass(place, owed, is_locked=is_locked)
            left = owed & {piece.path for piece in _stale_pieces(manifest)}
            if left == owed:
                break
            owed = left
    keeps_all = manifest.keep_s == FOREVER_S
    if owed:  # In a place that keeps every snapshot, the rewriting would remove nothing.
        (run.warnings if keeps_all else run.problems).append(_shortage(manifest, place))
    ends = period_ends(manifest.earlier, manifest.keep_s, manifest.made_ms)
    if held := [one for one in manifest.earlier if ends[one.manifest] <= manifest.made_ms < one.held_until_ms]:
        until = time_of(max(one.held_until_ms for one in held))
        run.warnings.append(f"the snapshots of a former copy of this system stay until {until}, with any text erased since")
    if len(manifest.earlier) >= snapshots_max:
        limit = f"a place is meant for {snapshots_max:,} earlier snapshots"
        if keeps_all:
            run.problems.append(f"{limit}, and this one keeps all: give it a period with --keep-for, or use another place")
        else:
            run.warnings.append(f"{limit}, so it drops the closest ones")
    if not (problems := [*dict.fromkeys(filter(None, (manifest.doubt, *run.problems)))]):
        run.warnings.append(await note_backup(system, run.cut))
    return {
        "ok": not problems,
        "to": place.name,
        "partitions": {partition_number(log.log): log.end.frame for log in manifest.logs},
        "bytes": run.bytes_written,
        "bytes_in_all": manifest.size,
        "keep_s": manifest.keep_s,
        "states": [*(time_of(snapshot.made_ms) for snapshot in manifest.earlier), manifest.made_at],
        "problems": problems,
        "warnings": [*dict.fromkeys(filter(None, run.warnings))],
    }


def _stale_pieces(manifest: BackupManifest) -> list[Piece]:
    stale = {path for log in manifest.logs for path in log.stale}
    return [piece for piece in manifest.pieces if piece.path in stale]


def _shortage(manifest: BackupManifest, place: BackupPlace) -> str:
    sizes = [piece.size for piece in _stale_pieces(manifest)]
    needed_bytes = sum(sizes) + manifest.size // SPARED_SHARE if manifest.keep_s else 3 * max(sizes)
    return (
        f"{place.name} has the new messages, but no room to rewrite {size(sum(sizes))} that may hold erased or expired ones: "
        f"free another {size(max(max(sizes), needed_bytes - (place.free_bytes() or 0)))} there"
    )


class _BackupRun:
    """One execution of `trilogue backup`. `cut` is that of the last pass."""

    def __init__(self, system: LocatedSystem, cut: Cut, bars: Bars, keep_s: int | None, snapshots_max: int) -> None:
        self.cut = cut
        self.bytes_written = 0
        self.warnings: list[str] = []
        self.problems: list[str] = []
        self._system = system
        self._bars = bars
        self._keep_s, self._snapshots_max = keep_s, snapshots_max

    async def make_pass(self, place: BackupPlace, only: set[str] | None, *, is_locked: bool) -> BackupManifest:
        """Add one snapshot, and return its manifest. A later pass replaces `only` these pieces."""
        # Only pieces are written in a thread. Any other step would continue there after a cancellation, beside the cleanup.
        destination = Destination(place, _record_of(self.cut), is_locked=is_locked)
        with destination.cleaning_up():
            succession = await succession_of(destination.previous, self._system, self.cut, place.name)
            while True:
                with contextlib.suppress(LogDivided):
                    manifest = await self._copy(destination, succession, only)
                    break
            self.warnings.append(destination.commit(manifest))
        if succession.holds_previous:
            self.warnings.append(
                f"this system takes over {place.name} from a former copy of itself, whose last snapshot is kept for at least "
                f"{duration(HOLD_S)}: that is right after a recovery, but a test needs its own place"
            )
        self.bytes_written += destination.bytes_written
        return manifest

    async def _copy(self, destination: Destination, succession: Succession, only: set[str] | None) -> BackupManifest:
        previous = destination.previous
        keep_s = period_s(self._keep_s, previous)
        # This cut is later than the previous manifest, even if a concurrent run has just written that.
        cut = await read_cut(self._system)
        one = LogCopier(self._system, cut, destination, previous if succession.shares_pieces else None, self._bars)
        async with contextlib.aclosing(one):
            await one.compare()
            destination.make_room(_earlier_snapshots(destination, succession, cut, keep_s, self._snapshots_max))
            await one.copy(keeps_replaced=keep_s > 0, only=only)
        if late := " and ".join(one.late_stores):
            self.problems.append(
                f"the backup may still hold erased messages, which {late} did not remove in time: repeat it later"
            )
        self.cut = cut = one.cut
        record = _record_of(cut)
        files = {RECORD: record_text(record), TOKEN: "\n".join(self._system.trust.tokens()) + "\n"}
        if apps := await _read_apps(self._system, cut, self.problems):
            files[APPS] = apps
        return BackupManifest(
            made_at=time_of(record.backed_up_ms),
            files=files,
            copies={},
            voter_set=cut.status["register"]["charter"],
            doubt=cut.doubt,
            logs=one.logs,
            keep_s=keep_s,
            earlier=_earlier_snapshots(destination, succession, cut, keep_s, self._snapshots_max, one.logs),
            store_urls=cut.record.urls,
            addresses=tuple(cut.status["addresses"]),
            home=home_of(cut),
            taken_from=succession.taken_from,
        )


def _earlier_snapshots(
    destination: Destination, succession: Succession, cut: Cut, keep_s: int, snapshots_max: int, logs: Sequence[LogCopy] = ()
) -> tuple[KeptSnapshot, ...]:
    if destination.previous is None:
        return ()
    now_ms = _record_of(cut).backed_up_ms
    shared = {piece.path for log in logs for piece in log.pieces}
    held_until_ms = now_ms + 1000 * HOLD_S if succession.holds_previous else 0
    snapshots = as_earlier(destination.previous_path, destination.previous, shared, held_until_ms)
    return kept_snapshots(snapshots, FOREVER_S if cut.doubt else keep_s, now_ms, destination.files, snapshots_max)


def _record_of(cut: Cut) -> ClusterRecord:
    """Return the record of a system that is restored from this cut. It has no machines yet."""
    cut_at_s = time.time() - (time.monotonic() - cut.read_at_s)
    record = cut.record._replace(places=None, urls=(), drained=(), gone=(), on=(), cpus=0, memory=MEMORY_DEFAULT)
    record = record._replace(backed_up_ms=int(cut_at_s * 1000))
    if record.layouts.beside is not None:  # The backup has only the logs that serve.
        record = record.with_layouts(record.layouts.ended())
    return record


async def _read_apps(system: LocatedSystem, cut: Cut, problems: list[str]) -> str:
    """Return the text of the remembered apps, or "". Ask a Supervisor, because the data may be on other machines."""
    for actor in cut.status["actors"].values():
        if actor["role"] == "supervisor":
            with contextlib.suppress(Unavailable, Refused):
                async with connection_to(actor["address"], system.trust) as supervisor:
                    return await supervisor.request(wire.Apps())
    if system.run is not None:
        return (read_file(Directory(Path(system.run.data)), APPS) or b"").decode(errors="replace")
    problems.append("no Supervisor reports the remembered apps, so the backup has none: repeat it")
    return ""
