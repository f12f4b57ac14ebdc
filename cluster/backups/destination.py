"""Replaces the backup in a place by a newer one, without renames, appends or locks. Rules:

1. A run first writes its *claim*, under a name that is higher than all that it sees. Only then does it read the valid manifest.
2. It adds pieces under its own name, and then its manifest. A run that is killed earlier has changed nothing that is in use.
3. Then it lists the place. Unless a higher run has begun, it removes the files of all runs that its manifest does not list.
   A run that begins after that listing builds on this manifest or on a later one (rule 1), so it needs none of those files.
4. So concurrent runs leave the highest manifest whole. Where there is a lock, the second run is refused instead, and a run can
   remove the files of interrupted runs before it needs their space.
"""

from __future__ import annotations

import contextlib
import re
import secrets
from collections.abc import Iterator
from itertools import count
from typing import Final

from trilogue.actors.protocol.errors import Corrupt, DirectoryInUse, TrilogueError, WrongCluster
from trilogue.cluster.backups import manifest as names
from trilogue.cluster.backups.manifest import APPS, RECORD, TOKEN, BackupManifest, ChainEnd, Piece, checksum, run_of
from trilogue.cluster.backups.places import BackupPlace, is_backup, read_file, read_manifest
from trilogue.cluster.backups.restoring import BUILDING, BUILT
from trilogue.cluster.files import PRIVATE_FILES, ClusterRecord, record_text

IGNORE_FILES: Final = ".gitignore", ".rayignore"
OF_A_FILE_SYSTEM: Final = frozenset({"lost+found", ".lock"})
_OWN: Final = frozenset({RECORD, TOKEN, APPS, *IGNORE_FILES})
_OF_A_REFUSED_START: Final = frozenset({BUILDING, "logs"})
_TEMPORARY: Final = re.compile(r"(.*/|)(?:\.(.+)\.[0-9a-f]{8}|_writing-(.+))")


class Destination:
    """One run's access to a place. All methods block, and raise `DataError`."""

    def __init__(self, place: BackupPlace, record: ClusterRecord, *, is_locked: bool) -> None:
        """Claim the place for a backup of the system with this record."""
        self.place = place
        self.bytes_written = 0
        self._cluster = record.cluster
        self._is_locked = is_locked
        self._numbers = count(1)
        self._unlisted: list[str] = []  # This run's files, until a manifest may list them.
        self.files = place.files()
        self._check_ownership()
        self._read_previous()  # A place that is refused gets no claim.
        self._run = names.next_run(self.files, secrets.token_hex(4))
        if RECORD not in self.files:  # This marks the place as the system's, even if the run is interrupted.
            self._write(RECORD, record_text(record, in_backup=True).encode())
        self._add(names.claim_path(self._run), b"")
        self.files = place.files()
        self.previous = self._read_previous()
        if is_locked:
            kept = {names.claim_path(self._run), names.valid_manifest(self.files)}
            self._remove_all_but(self.files, kept, self.previous)

    def _check_ownership(self) -> None:
        name = self.place.name
        present = [path for path in self.files if path not in OF_A_FILE_SYSTEM and not _is_temporary(path)]
        if present and (BUILT in present or not is_backup(self.place, self.files)):
            what = "a system's data, or a backup of an earlier release" if RECORD in present else min(present)
            raise DirectoryInUse(f"{name} is not empty: it holds {what}, and a backup needs a place of its own")
        if foreign := [path for path in present if not (run_of(path) or path in _OWN or path in _OF_A_REFUSED_START)]:
            raise DirectoryInUse(f"{name} holds {min(foreign)}, which is no part of a backup: move it, or use another place")
        if RECORD in present:
            self._check_cluster(names.backed_up_cluster(read_file(self.place, RECORD)) or self._cluster)

    def _check_cluster(self, cluster: str) -> None:
        if cluster != self._cluster:
            raise WrongCluster(f"{self.place.name} holds the backup of another system: use another place")

    def _read_previous(self) -> BackupManifest | None:
        if (path := names.valid_manifest(self.files)) is None:
            return None
        try:
            previous = read_manifest(self.place, self.files)
        except Corrupt as error:
            self.files = self.place.files()
            if names.valid_manifest(self.files) != path:  # A concurrent run has replaced it.
                return self._read_previous()
            raise Corrupt(f"the backup in {self.place.name} cannot be continued: {error}; use another place") from None
        self._check_cluster(previous.record.cluster)
        return previous

    def has(self, piece: Piece) -> bool:
        """Return whether the file of a previous piece is still there."""
        return self.files.get(piece.path) == piece.size

    def add_piece(self, content: bytes, end: ChainEnd, replaced: Piece | None = None) -> Piece:
        """Write a piece, unless it equals the one that it replaces."""
        digest = checksum(content)
        if replaced is not None and replaced.sha256 == digest and self.has(replaced):
            return replaced
        path = names.piece_path(self._run, next(self._numbers))
        self._add(path, content)
        return Piece(path, len(content), digest, end)

    def commit(self, manifest: BackupManifest) -> str:
        """Make `manifest` the valid one, and remove what it replaces. Return a warning, or ""."""
        copies = names.copies_of(manifest)
        found = {path: read_file(self.place, path) for path in copies}
        is_first = self._is_locked and self.previous is None
        for path in [path for path in copies if is_first or found[path] is None]:
            self._write(path, copies[path])
            found[path] = copies[path]
        if self._is_locked:  # Otherwise a concurrent run may replace the copies. A restore never uses them.
            checksums = {path: sorted({checksum(copies[path]), checksum(found[path] or b"")}) for path in copies}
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
        self._remove_all_but(files, {names.manifest_path(self._run)}, manifest)
        return ""

    def _remove_all_but(self, files: dict[str, int], kept: set[str | None], manifest: BackupManifest | None) -> None:
        kept = kept | {piece.path for piece in (manifest.pieces if manifest is not None else ())}
        for path in sorted(files, reverse=True):  # Manifests go before their pieces.
            if path not in kept and (run_of(path) or (self._is_locked and _is_temporary(path))):
                self.place.remove(path)

    @contextlib.contextmanager
    def cleaning_up(self) -> Iterator[None]:
        """Remove this run's files if the block fails before its manifest."""
        try:
            yield
        except BaseException:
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
    """Return whether this is one of a backup's files while it is being written."""
    found = _TEMPORARY.fullmatch(path)
    final = found[1] + (found[2] or found[3]) if found else ""
    return final in _OWN or bool(run_of(final))
