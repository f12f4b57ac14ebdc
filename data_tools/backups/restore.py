"""`trilogue restore`: check a backup, and build a data directory from it. The backup is only read.

To repeat later erasures (``repeating``), it reads the *later snapshots*: those in the backup itself, in the data directory from
which it was made, and in the places that the operator names. A log never loses an erasure, so the newest whole snapshot of each
copy of the system stands for its others. A snapshot that cannot be read is passed over with a warning, because its damage may
be the reason for the restore. A data directory is read without a lock, because its system may be running.

The token that was changed most often is the present one. A drill has a token of its own, which does not count.
"""

import contextlib
import json
import socket
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final, NamedTuple

from trilogue.actors.protocol import errors, globs
from trilogue.actors.protocol.layout import Layout
from trilogue.cluster.config.settings import FILE
from trilogue.cluster.file_owners import other_owner, refuse_root, user_word
from trilogue.cluster.files import APPS, RECORD, TOKEN, ClusterRecord, read_record, store_name, store_names, time_of
from trilogue.cluster.machines import system_in
from trilogue.cluster.restoring import FOLDER, finish_move, retention_danger
from trilogue.cluster.terminal import Bars, shell_word
from trilogue.cluster.verify.stopped_system import ScannedStore, chain_of, copies_of, scan_store
from trilogue.data_tools.backups import checking, old_backups
from trilogue.data_tools.backups import manifest as manifests
from trilogue.data_tools.backups.manifest import BackupManifest, bad_copies
from trilogue.data_tools.backups.places import BackupPlace, Directory, read_file
from trilogue.data_tools.backups.repeating import Forgetting, LaterRemovals, Repetition, forgotten_since
from trilogue.data_tools.backups.unpacking import OF_A_REFUSED_START, building, not_whole, unpack

_UNREADABLE = errors.DataError, errors.Unavailable, errors.ProtocolError, OSError


class RotatedToken(NamedTuple):
    """The text of a later snapshot's token file, the number of changes to that file, and the name of the snapshot."""

    text: str
    changes: int
    snapshot: str


class LaterSnapshots:
    """Reads the later snapshots for one restore.

    `warnings` says what could not be read. `token` is the present token, if it was rotated after the restored snapshot.
    """

    def __init__(self, restored: BackupManifest, bars: Bars) -> None:
        self.warnings: list[str] = []
        self.token: RotatedToken | None = None
        self._restored = restored
        self._cluster = restored.record.cluster
        self._bars = bars

    def read(self, own: BackupPlace, named: Sequence[BackupPlace], data: Path) -> list[LaterRemovals]:
        """Return what they know, the newest first. Raises `UsageError` if a named place has no later snapshot."""
        found = [*self._in_backup(own)]
        for place in named:
            if isinstance(place, Directory) and not manifests.is_backup(place, place.files()):
                snapshots = [*self._in_directory(place.path)]
            else:
                snapshots = [*self._in_backup(place)]
            if not snapshots:
                why = f" ({self.warnings[-1]})" if self.warnings else ""
                raise errors.UsageError(f"{place.name} has no later snapshot of this system{why}: nothing was restored")
            found += snapshots
        host, _, home = self._restored.home.partition(":")
        known = {data.resolve(), *(place.path.resolve() for place in named if isinstance(place, Directory))}
        if host == socket.gethostname() and home and Path(home).resolve() not in known:
            found += self._in_directory(Path(home))
        return [snapshot for _, snapshot in sorted(found, key=lambda one: -one[0])]

    def forgotten(self, own: BackupPlace, snapshots: Sequence[LaterRemovals]) -> dict[str, Forgetting]:
        """Return the sessions that were forgotten after the restored snapshot. `snapshots` is the result of `read`."""
        restored = LaterRemovals("the restored snapshot")
        if not forgotten_since(restored, snapshots):
            return {}
        self._read_pieces(own, self._restored, restored)  # If it is damaged, the restore fails later.
        return forgotten_since(restored, snapshots)

    def _in_backup(self, place: BackupPlace) -> Iterator[tuple[int, LaterRemovals]]:
        copies: set[str] = set()
        for path in manifests.manifests_in(place.files()):
            try:
                manifest = manifests.read_manifest(place, path)
            except errors.Corrupt as error:
                self.warnings.append(f"a later snapshot was passed over: {error}")
                continue
            record = manifest.record
            if record.cluster != self._cluster or manifest.made_ms <= self._restored.made_ms:
                return
            name = f"the snapshot of {time_of(manifest.made_ms)} in {place.name}"
            self._note_token(record, manifest.files.get(TOKEN, ""), name)
            if record.restore_id not in copies:
                snapshot = LaterRemovals(name)
                if self._read_pieces(place, manifest, snapshot):
                    copies.add(record.restore_id)
                else:
                    snapshot.grants.clear()  # A part of a member's changes proves nothing.
                yield manifest.made_ms, snapshot

    def _note_token(self, record: ClusterRecord, text: str, snapshot: str) -> None:
        restored = self._restored.record
        known_changes = restored.token_changes if self.token is None else self.token.changes
        if text.strip() and record.token_changes > known_changes and record.drill_id == restored.drill_id:
            self.token = RotatedToken(text.strip() + "\n", record.token_changes, snapshot)

    def _read_pieces(self, place: BackupPlace, manifest: BackupManifest, snapshot: LaterRemovals) -> bool:
        """Return whether all pieces are intact."""
        problem = None
        for done, piece in enumerate(reversed(manifest.pieces), 1):
            try:
                for frame in reversed(manifests.read_piece(place, piece)):
                    snapshot.take(frame)
            except (errors.Corrupt, errors.ProtocolError) as error:
                problem = problem or error
            self._bars.advance("reading later erasures", done, len(manifest.pieces))
        if problem is not None:
            self.warnings.append(
                f"{snapshot.name} was read only in part, so its erasures and revocations may be missing: {problem}"
            )
        return problem is None

    def _in_directory(self, data: Path) -> Iterator[tuple[int, LaterRemovals]]:
        snapshot = LaterRemovals(f"the data directory {data}")
        with ExitStack() as opened:
            try:
                if (record := read_record(data)) is None or record.cluster != self._cluster:
                    return
            except _UNREADABLE as error:
                self.warnings.append(f"{snapshot.name} was passed over: {error}")
                return
            try:
                if (system := system_in(str(data))) is not None:
                    self._note_token(record, system.token, snapshot.name)
            except _UNREADABLE as error:
                self.warnings.append(f"the token of {snapshot.name} was passed over: {error}")
            if not (stores := [*self._stores_in(data, record, opened)]):
                return
            held = {log for store in stores for log in store.held.partitions()}
            is_whole = True
            for log in record.layouts.serving.logs:
                is_whole &= log in held and self._read_log(log, stores, snapshot)
        if not is_whole:
            self.warnings.append(f"{snapshot.name} lacks some of the data, so its erasures and revocations may be missing")
        yield int(1000 * time.time()), snapshot

    def _stores_in(self, data: Path, record: ClusterRecord, opened: ExitStack) -> Iterator[ScannedStore]:
        for name in store_names(record):
            try:
                if (store := scan_store(data, record, name, opened, locks=False)) is not None:
                    yield store
            except _UNREADABLE as error:
                self.warnings.append(f"{name} of {data} was passed over: {error}")

    def _read_log(self, log: int, stores: list[ScannedStore], snapshot: LaterRemovals) -> bool:
        """Return whether all frames are readable."""
        chain, members, is_whole = chain_of(log, stores), {*snapshot.grants}, True
        for done, (index, crc) in enumerate(reversed(chain), 1):
            try:
                if crc is None or (frame := next(copies_of(log, index, crc, stores), None)) is None:
                    is_whole = False
                else:
                    snapshot.take(frame)
            except _UNREADABLE:
                is_whole = False
            self._bars.advance("reading later erasures", done, len(chain))
        for name in () if is_whole else snapshot.grants.keys() - members:
            del snapshot.grants[name]
        return is_whole


ITEMS_NAMED_MAX: Final = 20
MAY_RUN_TWICE: Final = (
    "the backup's unfinished calls, its schedules and their children keep their keys, so other systems can recognize them",
    "a message that they send again, or a call that a client makes again, has a new key: its effect may happen twice",
)


def restore_backup(
    place: BackupPlace,
    data: Path,
    bars: Bars,
    at: datetime | None = None,
    later: Sequence[BackupPlace] = (),
    revive: Sequence[str] = (),
) -> dict[str, Any]:
    """Restore the newest snapshot up to `at` into the new or empty directory `data`. Return the `--json` report.

    Later erasures, revocations, forgettings and rotations are repeated. `later` has further places that know
    them. `revive` has patterns of the sessions whose forgetting is undone.
    If `data` has just that snapshot, from an attempt that was killed at its end, this succeeds too. Raises `DataError`.
    """
    files = place.files()
    if isinstance(place, Directory) and data.resolve().is_relative_to(place.path.resolve()):
        raise errors.UsageError(f"{data} is in the backup itself: name another directory with --data")
    if not (has_manifest := manifests.is_backup(place, files)):
        old_backups.check_restore(place, files, "--at" if at is not None else "--later" if later else "")
    warnings = [_check_user(place, data)]
    path, manifest = _chosen_snapshot(place, files, at, warnings) if has_manifest else ("", None)
    size = manifest.size if manifest is not None else old_backups.size_of(files)
    target = Directory(data)
    snapshots: list[LaterRemovals] = []
    forgotten: dict[str, Forgetting] = {}
    token: RotatedToken | None = None
    with target.lock():
        finish_move(data)
        stored_record = manifest.files[RECORD].encode() if manifest is not None else read_file(place, RECORD)
        if not (is_restored := _is_restored(target, stored_record)):
            _check_empty(target)
        if manifest is not None:
            reader = LaterSnapshots(manifest, bars)
            snapshots = reader.read(place, later, data)
            forgotten = reader.forgotten(place, snapshots)
            warnings += (warning for warning in reader.warnings if warning not in warnings)
            if (token := reader.token) is not None:
                manifest = _with_token(manifest, token)
        layout = manifest.record.layouts.serving if manifest is not None else Layout(1)
        repetition = Repetition(snapshots, _without_revived(forgotten, revive), layout)
        if snapshots or token or not is_restored:  # They may know more than at the earlier attempt.
            with building(data) as directory:
                if manifest is None:
                    old_backups.copy(place, files, directory, bars)
                else:
                    _unpack(place, path, manifest, directory, bars, repetition)
    if (record := read_record(data)) is not None:
        warnings.append(retention_danger(record))
    if manifest is not None:
        warnings += [manifest.doubt, _stores_warning(manifest, data)]
    return {
        "from": place.name,
        "data": str(data),
        "made_at": manifest.made_at if manifest is not None else None,
        "bytes": size,
        "has_apps": (data / APPS).exists(),
        "later_states": [snapshot.name for snapshot in snapshots],
        "erased": repetition.erased,
        "revoked": repetition.revoked,
        "forgotten": sorted(repetition.forgotten),
        "token_from": token.snapshot if token is not None else None,
        "undeleted": sorted(repetition.undeleted),
        "may_run_twice": [*MAY_RUN_TWICE],
        "warnings": [*filter(None, warnings)],
    }


def _without_revived(forgotten: dict[str, Forgetting], revive: Sequence[str]) -> dict[str, Forgetting]:
    """Raises `UsageError` for a pattern that matches nothing."""
    revived: set[str] = set()
    for pattern in revive:
        if not (sessions := {session for session in forgotten if session == pattern or globs.matches(session, pattern)}):
            raise errors.UsageError(f"--revive {pattern!r} matches no session that was forgotten since: nothing was restored")
        revived |= sessions
    return {session: one for session, one in forgotten.items() if session not in revived}


def repetition_lines(report: dict[str, Any]) -> list[str]:
    again = "erase, revoke, delete and forget that again"
    source = report["token_from"]
    rotated = [f"the token was rotated since that backup, so it is taken from {source}"] if source else []
    if not report["later_states"]:
        return [
            *rotated,
            f"no later snapshot was found, so whatever was removed since that backup is back: {again}",
            "  if the former data directory or a newer backup has survived, repeat this command with `--later PLACE` instead",
        ]
    erased = [f"{session!r} seq {seq}" for session, seqs in report["erased"].items() for seq in seqs]
    revoked = [
        f"{member!r} {'for writing to' if level == 'read' else 'for a part of' if level else 'for'} {session!r}"
        for member, changes in report["revoked"].items()
        for session, level in changes.items()
    ]
    deleted = [*map(repr, report["undeleted"])]
    return [
        *rotated,
        f"it was compared with {' and '.join(report['later_states'])}:",
        f"  repeated {_listed(erased, 'erasure')}",
        f"  repeated {_listed(revoked, 'revocation')}",
        f"  repeated the forgetting of {_listed([*map(repr, report['forgotten'])], 'session')}",
        *([f"  undid the deletion of {_listed(deleted, 'session')}; repeat those that were meant"] if deleted else []),
        f"  whatever was removed after that is unknown, and is back: {again}",
    ]


def _listed(items: list[str], noun: str) -> str:
    more = ["… (--json lists all)"] if len(items) > ITEMS_NAMED_MAX else []
    return errors.counted(len(items), noun) + (f": {', '.join([*items[:ITEMS_NAMED_MAX], *more])}" if items else "")


def _check_user(place: BackupPlace, data: Path) -> str:
    """Let root restore another user's backup only into an existing directory of its own. Return a warning, or ""."""
    source = place.path if isinstance(place, Directory) else None
    refuse_root(data, source=source)
    if source is None or (uid := other_owner(source)) is None:
        return ""
    user = user_word(uid)
    if not data.exists():
        raise errors.DirectoryUnusable(
            f"the backup belongs to {user}, who could not use what root restores: create {data} for that user, and run the "
            f"command with `sudo -u {user}`; if root is to run the system, create the directory for root"
        )
    return f"{data} belongs to root, and the backup to {user}: before that user starts it, change its owner with `chown -RH`"


def _chosen_snapshot(
    place: BackupPlace, files: dict[str, int], at: datetime | None, warnings: list[str]
) -> tuple[str, BackupManifest]:
    """Return the path and the manifest of the newest snapshot up to `at`, if all its pieces exist. Raises `DataError`."""
    paths = manifests.manifests_in(files)
    made_ms: dict[str, int] = {}
    # Snapshots are listed in whole seconds, and a listed time must select its snapshot.
    until_ms = None if at is None else int(1000 * at.timestamp()) + (0 if at.microsecond else 999)
    for path in paths or [""]:
        if until_ms is not None and path in made_ms and made_ms[path] > until_ms:
            continue
        try:
            manifest = manifests.read_manifest(place, path)
        except errors.Corrupt as error:
            if until_ms is None or path in made_ms or not path:
                advice = ["--at selects an earlier snapshot"] if len(paths) > 1 else []
                raise not_whole(place, [str(error), *advice]) from None
            warnings.append(f"a later snapshot was passed over: {error}")
            continue
        made_ms |= {snapshot.manifest: snapshot.made_ms for snapshot in manifest.earlier} | {path: manifest.made_ms}
        if until_ms is None or manifest.made_ms <= until_ms:
            if problems := [f"{one} {problem}" for one, problem in manifests.bad_pieces(manifest, files)]:
                raise not_whole(place, problems)
            if path == paths[0]:
                _check_past(at, manifest)
                warnings += [f"{one} {problem}, but the manifest has it too" for one, problem in bad_copies(place, manifest)]
            return path, manifest
    times = [made_ms[path] for path in paths if path in made_ms]
    oldest = f"its oldest is of {time_of(min(times))}" if times else "its manifests are damaged"
    raise errors.DirectoryUnusable(f"{place.name} has no snapshot up to {time_of(until_ms or 0)}: {oldest}")


def _check_past(at: datetime | None, newest: BackupManifest) -> None:
    """Refuse a future time, which a wrong time zone may cause. A snapshot's own time is valid even if its clock was ahead."""
    if at is not None and at > datetime.now(UTC) and int(at.timestamp()) > newest.made_ms // 1000:
        raise errors.UsageError(
            f"--at {at.isoformat()} is in the future: check its time zone, or leave it out for the newest snapshot"
        )


def _with_token(manifest: BackupManifest, token: RotatedToken) -> BackupManifest:
    """Return the snapshot with the present token, because a retired one must not become valid again."""
    record = json.dumps(json.loads(manifest.files[RECORD]) | {"token_changes": token.changes})
    return manifest._replace(files=manifest.files | {RECORD: record, TOKEN: token.text})


def _without_rotations(record: bytes | None) -> object:
    with contextlib.suppress(ValueError, TypeError):
        return json.loads(record or b"") | {"token_changes": 0}
    return record


def _is_restored(target: Directory, record: bytes | None) -> bool:
    """Return whether the directory has the restored data with this record, which moves in last, and changes at a start."""
    files = target.files()
    if f"{FOLDER}/store.json" not in files or _without_rotations(read_file(target, RECORD)) != _without_rotations(record):
        return False
    found = read_record(target.path)
    return found is not None and found.places is None


def _check_empty(target: Directory) -> None:
    if present := sorted(target.files().keys() - OF_A_REFUSED_START):
        what = present[0]
        with contextlib.suppress(errors.DataError):
            if (record := read_record(target.path)) is not None and record.is_from_backup and record.backed_up_ms:
                what = f"the snapshot of {time_of(record.backed_up_ms)}"
        raise errors.DirectoryInUse(f"{target.name} is not empty (it holds {what}): move it away, or name another with --data")


def _unpack(
    place: BackupPlace, path: str, manifest: BackupManifest, directory: Path, bars: Bars, repetition: Repetition
) -> None:
    try:
        unpack(place, manifest, directory, bars, repetition)
    except errors.Corrupt:
        if path not in place.files():
            raise errors.DirectoryInUse(f"a newer backup has replaced the one in {place.name}: restore again") from None
        raise


def _stores_warning(manifest: BackupManifest, data: Path) -> str:
    if not manifest.store_urls:
        return ""
    urls = (url or f"{FILE}{data / store_name(number)}" for number, url in enumerate(manifest.store_urls, 1))
    options = " ".join(f"--store {shell_word(url)}" for url in urls)
    return f"the original system ran with `{options}`: give the first start empty stores, or all copies go into {data}"


def verify_place(place: BackupPlace, bars: Bars) -> dict[str, Any]:
    """Return the report of `trilogue verify --backup`. Raises `DataError`."""
    files = place.files()
    return checking.verify_backup(place, bars) if manifests.is_backup(place, files) else old_backups.verify(place, files, bars)
