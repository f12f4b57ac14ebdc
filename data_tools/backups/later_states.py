"""Finds and reads the states of a system that are later than the one that is restored (``later_removals``). Rules:

1. They are in the backup itself, in the data directory from which it was made, and in the places that the operator names.
2. A log never loses an erasure, so the newest whole state of each copy of the system (``succession``) stands for its others.
3. A state that cannot be read is passed over with a warning, because its damage may be the reason for the restore.
4. A data directory is read without a lock, because its system may be running.
5. The token that was changed most often is the present one. A drill has a token of its own, which does not count.
"""

import socket
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

from trilogue.actors.protocol.errors import Corrupt, DataError, ProtocolError, Unavailable, UsageError
from trilogue.cluster.files import ClusterRecord, read_record, store_names
from trilogue.cluster.machines import system_in
from trilogue.cluster.restoring.manifest import TOKEN, BackupManifest, manifests_in, time_of
from trilogue.cluster.restoring.pieces import read_piece
from trilogue.cluster.restoring.places import BackupPlace, Directory, is_backup, read_manifest
from trilogue.cluster.terminal import Bars
from trilogue.cluster.verify.stopped_system import ScannedStore, chain_of, copies_of, scan_store
from trilogue.data_tools.backups.later_removals import Forgetting, LaterRemovals, forgotten_since

_UNREADABLE = DataError, Unavailable, ProtocolError, OSError


class RotatedToken(NamedTuple):
    """The text of a later state's token file, the number of changes to that file, and the name of the state."""

    text: str
    changes: int
    state: str


class LaterStates:
    """Reads the later states for one restore.

    `warnings` says what could not be read. `token` is the present token, if it was rotated after the restored state.
    """

    def __init__(self, restored: BackupManifest, bars: Bars) -> None:
        self.warnings: list[str] = []
        self.token: RotatedToken | None = None
        self._restored = restored
        self._cluster = restored.record.cluster
        self._bars = bars

    def read(self, own: BackupPlace, named: Sequence[BackupPlace], data: Path) -> list[LaterRemovals]:
        """Return what they know, the newest first. Raises `UsageError` if a named place has no later state."""
        found = [*self._in_backup(own)]
        for place in named:
            is_data = isinstance(place, Directory) and not is_backup(place, place.files())
            states = [*(self._in_directory(place.path) if is_data and isinstance(place, Directory) else self._in_backup(place))]
            if not states:
                why = f" ({self.warnings[-1]})" if self.warnings else ""
                raise UsageError(f"{place.name} has no later snapshot of this system{why}: nothing was restored")
            found += states
        host, _, home = self._restored.home.partition(":")
        known = {data.resolve(), *(place.path.resolve() for place in named if isinstance(place, Directory))}
        if host == socket.gethostname() and home and Path(home).resolve() not in known:
            found += self._in_directory(Path(home))
        return [state for _, state in sorted(found, key=lambda one: -one[0])]

    def forgotten(self, own: BackupPlace, states: Sequence[LaterRemovals]) -> dict[str, Forgetting]:
        """Return the sessions that were forgotten after the restored state. The result of `read` says which ever were."""
        restored = LaterRemovals("the restored snapshot")
        if not forgotten_since(restored, states):
            return {}
        self._read_pieces(own, self._restored, restored)  # If it is damaged, the restore fails later.
        return forgotten_since(restored, states)

    def _in_backup(self, place: BackupPlace) -> Iterator[tuple[int, LaterRemovals]]:
        copies: set[str] = set()
        for path in manifests_in(place.files()):
            try:
                manifest = read_manifest(place, path)
            except Corrupt as error:
                self.warnings.append(f"a later snapshot was passed over: {error}")
                continue
            record = manifest.record
            if record.cluster != self._cluster or manifest.made_ms <= self._restored.made_ms:
                return
            name = f"the snapshot of {time_of(manifest.made_ms)} in {place.name}"
            self._note_token(record, manifest.files.get(TOKEN, ""), name)
            if record.restore_id not in copies:
                state = LaterRemovals(name)
                if self._read_pieces(place, manifest, state):
                    copies.add(record.restore_id)
                else:
                    state.grants.clear()  # A part of a member's changes proves nothing.
                yield manifest.made_ms, state

    def _note_token(self, record: ClusterRecord, text: str, state: str) -> None:
        restored = self._restored.record
        known_changes = restored.token_changes if self.token is None else self.token.changes
        if text.strip() and record.token_changes > known_changes and record.drill_id == restored.drill_id:
            self.token = RotatedToken(text.strip() + "\n", record.token_changes, state)

    def _read_pieces(self, place: BackupPlace, manifest: BackupManifest, state: LaterRemovals) -> bool:
        """Return whether all pieces are intact."""
        problem = None
        for done, piece in enumerate(reversed(manifest.pieces), 1):
            try:
                for frame in reversed(read_piece(place, piece)):
                    state.take(frame)
            except (Corrupt, ProtocolError) as error:
                problem = problem or error
            self._bars.advance("reading later erasures", done, len(manifest.pieces))
        if problem is not None:
            self.warnings.append(
                f"{state.name} was read only in part, so its erasures and revocations may be missing: {problem}"
            )
        return problem is None

    def _in_directory(self, data: Path) -> Iterator[tuple[int, LaterRemovals]]:
        state = LaterRemovals(f"the data directory {data}")
        with ExitStack() as opened:
            try:
                if (record := read_record(data)) is None or record.cluster != self._cluster:
                    return
            except _UNREADABLE as error:
                self.warnings.append(f"{state.name} was passed over: {error}")
                return
            try:
                if (system := system_in(str(data))) is not None:
                    self._note_token(record, system.token, state.name)
            except _UNREADABLE as error:
                self.warnings.append(f"the token of {state.name} was passed over: {error}")
            if not (stores := [*self._stores_in(data, record, opened)]):
                return
            held = {log for store in stores for log in store.held.partitions()}
            is_whole = True
            for log in record.layouts.serving.logs:
                is_whole &= log in held and self._read_log(log, stores, state)
        if not is_whole:
            self.warnings.append(f"{state.name} lacks some of the data, so its erasures and revocations may be missing")
        yield int(1000 * time.time()), state

    def _stores_in(self, data: Path, record: ClusterRecord, opened: ExitStack) -> Iterator[ScannedStore]:
        for name in store_names(record):
            try:
                if (store := scan_store(data, record, name, opened, locks=False)) is not None:
                    yield store
            except _UNREADABLE as error:
                self.warnings.append(f"{name} of {data} was passed over: {error}")

    def _read_log(self, log: int, stores: list[ScannedStore], state: LaterRemovals) -> bool:
        """Return whether all frames are readable."""
        chain, members, is_whole = chain_of(log, stores), {*state.grants}, True
        for done, (index, crc) in enumerate(reversed(chain), 1):
            try:
                if crc is None or (frame := next(copies_of(log, index, crc, stores), None)) is None:
                    is_whole = False
                else:
                    state.take(frame)
            except _UNREADABLE:
                is_whole = False
            self._bars.advance("reading later erasures", done, len(chain))
        for name in () if is_whole else state.grants.keys() - members:
            del state.grants[name]
        return is_whole
