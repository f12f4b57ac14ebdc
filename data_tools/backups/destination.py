"""Adds a snapshot to a place, and removes what no kept snapshot needs, without renames, appends or locks.

**Claims.** Run 7 first writes its *claim*, under a name that is higher than all that it sees. Only then does it read the newest
manifest. It adds pieces under its own name, and then its manifest, so a kill before that changes nothing that is in use. Then
it lists the place. Unless run 8 has begun, it removes the files of all runs that its manifest does not list. If run 8 begins
later, it builds on manifest 7 or a later one, and needs none of those files. So concurrent runs leave the highest manifest
whole.

Where there is a lock, the second run is refused instead, and a run can remove leftovers and expired snapshots before it needs
their space. Without a lock, the next run uses the intact pieces of an unfinished one. It takes only those of runs above the
newest manifest, because nobody is removing these.

**Expiry.** A snapshot serves every moment until the next one, so it is kept for `keep_s` from then on: with a period of a day,
Monday's snapshot goes a day after Tuesday's was made. The newest one never expires, and a snapshot can also be *held* until a
fixed time (``writing``). The period belongs to the place. A place without one keeps every snapshot, because any of them may be
the last copy of something. A period of 0 applies to its own run only.

The snapshots that share a piece are consecutive. The newest manifest lists the piece with the last of them, so a run reads no
other manifest.
"""

import contextlib
import math
import re
import secrets
from collections.abc import Collection, Iterator, Sequence
from typing import Final

from trilogue.actors.protocol.errors import Corrupt, DirectoryInUse, DirectoryUnusable, TrilogueError, WrongCluster
from trilogue.cluster.files import APPS, PRIVATE_FILES, RECORD, TOKEN, ClusterRecord, record_text
from trilogue.cluster.restoring import BUILT, backed_up_cluster
from trilogue.cluster.terminal import size
from trilogue.data_tools.backups import manifest as names
from trilogue.data_tools.backups.manifest import BackupManifest, ChainEnd, KeptSnapshot, Piece, run_of
from trilogue.data_tools.backups.places import BackupPlace, read_file
from trilogue.data_tools.backups.unpacking import OF_A_REFUSED_START

SNAPSHOTS_MAX: Final = 2_500
"""Every manifest lists the earlier snapshots. This bound allows a run every five minutes for a week."""


def period_s(asked_s: int | None, previous: BackupManifest | None) -> int:
    if asked_s is not None:
        return asked_s
    return previous.keep_s if previous is not None and previous.keep_s else names.FOREVER_S


def as_earlier(path: str, manifest: BackupManifest, shared: Collection[str], held_until_ms: int = 0) -> list[KeptSnapshot]:
    """Return all snapshots of a place whose newest manifest is `manifest`, once a snapshot with the pieces `shared` follows.

    If the newest snapshot is held, the others are held for as long as they would have been kept.
    """
    earlier = list(manifest.earlier)
    if held_until_ms:
        ends = period_ends(earlier, manifest.keep_s, manifest.made_ms)
        earlier = [one._replace(held_until_ms=max(one.held_until_ms, ends[one.manifest])) for one in earlier]
    own = tuple(piece.path for piece in manifest.pieces if piece.path not in shared)
    return [*earlier, KeptSnapshot(path, manifest.made_ms, held_until_ms, own)]


def period_ends(snapshots: Sequence[KeptSnapshot], keep_s: int, newest_ms: int) -> dict[str, int]:
    """Return when each snapshot's period ends, in Unix ms, by its manifest. A snapshot of `newest_ms` follows them."""
    _, *next_ms = *(snapshot.made_ms for snapshot in snapshots), newest_ms
    return {one.manifest: ms + 1000 * keep_s if keep_s else 0 for one, ms in zip(snapshots, next_ms, strict=True)}


def unexpired(snapshots: Sequence[KeptSnapshot], keep_s: int, newest_ms: int, now_ms: int) -> list[KeptSnapshot]:
    ends = period_ends(snapshots, keep_s, newest_ms)
    return [snapshot for snapshot in snapshots if now_ms < max(ends[snapshot.manifest], snapshot.held_until_ms)]


def _thinned(snapshots: Sequence[KeptSnapshot], now_ms: int, snapshots_max: int) -> list[KeptSnapshot]:
    """Drop the snapshots that leave the smallest gaps, so that the rest still cover the whole period.

    A snapshot stays if it is the first to cover the period, or is held for longer than the next one.
    """
    left = list(snapshots)

    def gap_ms(index: int) -> float:
        snapshot, following = left[index], left[index + 1]
        if snapshot.held_until_ms > max(now_ms, following.held_until_ms):
            return math.inf
        if index == 0:
            return math.inf if snapshot.made_ms < following.made_ms else 0
        return following.made_ms - left[index - 1].made_ms

    while len(left) > snapshots_max:
        del left[min(range(len(left) - 1), key=gap_ms)]
    return left


def kept_snapshots(
    snapshots: Sequence[KeptSnapshot], keep_s: int, now_ms: int, files: Collection[str], snapshots_max: int = SNAPSHOTS_MAX
) -> tuple[KeptSnapshot, ...]:
    """Return the snapshots that stay, with the pieces that they need. A snapshot whose manifest is not in `files` is gone."""
    present = [snapshot for snapshot in snapshots if snapshot.manifest in files]
    if keep_s < names.FOREVER_S:
        present = _thinned(unexpired(present, keep_s, now_ms, now_ms), now_ms, snapshots_max)
    staying = {snapshot.manifest for snapshot in present}
    kept: list[KeptSnapshot] = []
    for snapshot in snapshots:
        if snapshot.manifest in staying:
            kept.append(snapshot)
        elif kept:
            last = kept[-1]
            older = (path for path in snapshot.pieces if run_of(path) <= run_of(last.manifest))
            kept[-1] = last._replace(pieces=(*last.pieces, *older))
    return tuple(kept)


def files_of(snapshots: Sequence[KeptSnapshot]) -> set[str]:
    """Return the files that these snapshots need beyond those of the newest snapshot."""
    return {path for snapshot in snapshots for path in (snapshot.manifest, *snapshot.pieces)}


IGNORE_FILES: Final = ".gitignore", ".rayignore"
SMALL_FILES_BYTES: Final = 256 << 10
"""The space that a run needs besides its pieces and the growth of its manifest."""
_OWN: Final = frozenset({RECORD, TOKEN, APPS, *IGNORE_FILES})
_TEMPORARY: Final = re.compile(r"(.*/|)(?:\.(.+)\.[0-9a-f]{8}|_writing-(.+))")


class Destination:
    """One run's access to a place. All methods block, and raise `DataError`. `previous` is the newest manifest."""

    def __init__(self, place: BackupPlace, record: ClusterRecord, *, is_locked: bool) -> None:
        """Claim the place for a backup of the system with this record."""
        self.place = place
        self.bytes_written = 0
        self._cluster = record.cluster
        self._is_locked = is_locked
        self._unlisted: list[str] = []  # This run's files, until a manifest may list them.
        self._unwritten_bytes = 0
        self.files = place.files()
        self._check_ownership()
        self._read_previous()  # A place that is refused gets no claim.
        self._run = names.next_run(self.files, secrets.token_hex(4))
        if RECORD not in self.files:  # This marks the place as the system's, even if the run is interrupted.
            self._write(RECORD, record_text(record, in_backup=True).encode())
        self._add(names.claim_path(self._run), b"")
        self.files = place.files()
        self.previous = self._read_previous()
        self.previous_path = names.newest_manifest(self.files)
        unfinished = [] if is_locked else sorted(path for path in self.files if run_of(path) > run_of(self.previous_path))
        self.leftovers = {end: path for path in unfinished if (end := names.piece_end(path)) is not None}
        """The pieces of unfinished runs, by their log and last frame."""

    def _check_ownership(self) -> None:
        name = self.place.name
        present = [path for path in self.files if not _is_temporary(path)]
        if present and (BUILT in present or not names.is_backup(self.place, self.files)):
            what = "a system's data, or a backup without a manifest" if RECORD in present else min(present)
            raise DirectoryInUse(f"{name} is not empty: it holds {what}, and a backup needs a place of its own")
        if foreign := [path for path in present if not (run_of(path) or path in _OWN or path in OF_A_REFUSED_START)]:
            raise DirectoryInUse(f"{name} holds {min(foreign)}, which is no part of a backup: move it, or use another place")
        if RECORD in present:
            self._check_cluster(backed_up_cluster(read_file(self.place, RECORD)) or self._cluster)

    def _check_cluster(self, cluster: str) -> None:
        if cluster != self._cluster:
            raise WrongCluster(f"{self.place.name} holds the backup of another system: use another place")

    def _read_previous(self) -> BackupManifest | None:
        if not (path := names.newest_manifest(self.files)):
            return None
        try:
            previous = names.read_manifest(self.place, path)
        except Corrupt as error:
            self.files = self.place.files()
            if names.newest_manifest(self.files) != path:  # A concurrent run has replaced it.
                return self._read_previous()
            advice = "remove that file, or use another place" if names.manifests_in(self.files)[1:] else "use another place"
            raise Corrupt(f"the backup in {self.place.name} cannot be continued: {error}; {advice}") from None
        self._check_cluster(previous.record.cluster)
        return previous

    def make_room(self, earlier: Sequence[KeptSnapshot]) -> None:
        """Remove all but the newest snapshot and `earlier`, if that is safe before the new manifest."""
        if self._is_locked:
            pieces = {piece.path for piece in self.previous.pieces} if self.previous is not None else set()
            self._remove_all_but(self.files, {names.claim_path(self._run), self.previous_path} | pieces | files_of(earlier))

    def room_bytes(self) -> int | None:
        """Return the space for more pieces, or None if it is unknown. It is negative if some did not fit."""
        if (free_bytes := self.place.free_bytes()) is None:
            return None
        return free_bytes - self._unwritten_bytes - SMALL_FILES_BYTES - 2 * self.files.get(self.previous_path, 0)

    def has(self, piece: Piece) -> bool:
        return self.files.get(piece.path) == piece.size

    def add_piece(self, log: int, content: bytes, end: ChainEnd, replaced: Piece | None = None) -> Piece:
        """Write a piece, unless it equals the one that it replaces, or one that an unfinished run has left."""
        digest = names.checksum(content)
        if replaced is not None and replaced.sha256 == digest:
            if not self.has(replaced) and self._fits(content):
                self._write(replaced.path, content)  # With the same name, it repairs the earlier snapshots too.
            return replaced
        leftover_run = run_of(self.leftovers.get((log, end.frame), ""))
        piece = Piece(names.piece_path(leftover_run, log, end.frame, digest), len(content), digest, end)
        if not self.has(piece):
            piece = piece._replace(path=names.piece_path(self._run, log, end.frame, digest))
            if self._fits(content):
                self._add(piece.path, content)
        return piece

    def _fits(self, content: bytes) -> bool:
        """Once a piece does not fit, the run continues without writing, so that its error can say how much space is missing."""
        room_bytes = self.room_bytes()
        if room_bytes is not None and (self._unwritten_bytes or room_bytes < len(content)):
            self._unwritten_bytes += len(content)
        return not self._unwritten_bytes

    def commit(self, manifest: BackupManifest) -> str:
        """Make `manifest` the newest one, and remove what it does not list. Return a warning, or ""."""
        if self._unwritten_bytes:
            missing = size(max(SMALL_FILES_BYTES, -(self.room_bytes() or 0)))
            advice = ", or remove earlier snapshots with --keep-for" if manifest.earlier else ""
            raise DirectoryUnusable(f"{self.place.name} has no space for this backup: free another {missing} there{advice}")
        copies = names.copies_of(manifest)
        found = {path: read_file(self.place, path) for path in copies}
        is_first = self._is_locked and self.previous is None
        for path in [path for path in copies if is_first or found[path] is None]:
            self._write(path, copies[path])
            found[path] = copies[path]
        if self._is_locked:  # Otherwise a concurrent run may replace the copies. A restore never uses them.
            checksums = {path: sorted({names.checksum(copies[path]), names.checksum(found[path] or b"")}) for path in copies}
            manifest = manifest._replace(copies=checksums)
            for path in IGNORE_FILES:
                if path not in self.files:
                    self._write(path, "\n".join([*PRIVATE_FILES, ""]).encode())
        self._unlisted.clear()
        self._write(names.manifest_path(self._run), names.encode_manifest(manifest))
        files = self.place.files()
        if max(map(run_of, files)) > self._run:
            return f"a later backup to {self.place.name} has begun meanwhile, and will replace this one"
        for path in [path for path in copies if found[path] != copies[path]]:
            self._write(path, copies[path])
        if APPS in files and APPS not in copies:
            self.place.remove(APPS)
        pieces = {piece.path for piece in manifest.pieces}
        self._remove_all_but(files, {names.manifest_path(self._run)} | pieces | files_of(manifest.earlier))
        return ""

    def _remove_all_but(self, files: dict[str, int], kept: set[str]) -> None:
        for path in sorted(files, reverse=True):  # Manifests go before their pieces.
            if path not in kept and (run_of(path) or (self._is_locked and _is_temporary(path))):
                self.place.remove(path)
                del files[path]

    @contextlib.contextmanager
    def cleaning_up(self) -> Iterator[None]:
        """Remove this run's files if the block fails before its manifest. Without a lock, only a refused run's claim goes."""
        try:
            yield
        except BaseException as error:
            if self._is_locked or (isinstance(error, DirectoryInUse) and len(self._unlisted) == 1):
                with contextlib.suppress(TrilogueError):
                    for path in reversed(self._unlisted.copy()):
                        self.place.remove(path)
            raise

    def _add(self, path: str, content: bytes) -> None:
        self._unlisted.append(path)
        self._write(path, content)

    def _write(self, path: str, content: bytes) -> None:
        self.place.write(path, content)
        self.bytes_written += len(content)


def _is_temporary(path: str) -> bool:
    found = _TEMPORARY.fullmatch(path)
    final = found[1] + (found[2] or found[3]) if found else ""
    return final in _OWN or bool(run_of(final))
