"""`trilogue restore`: check a backup, and build a data directory from it. The backup is only read."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

from trilogue.actors.protocol.errors import Corrupt, DirectoryInUse, DirectoryUnusable, UsageError
from trilogue.cluster.backups.checking import verify_backup
from trilogue.cluster.backups.destination import OF_A_FILE_SYSTEM
from trilogue.cluster.backups.manifest import APPS, FOLDER, RECORD, TOKEN, valid_manifest
from trilogue.cluster.backups.places import BackupPlace, Directory, is_backup
from trilogue.cluster.backups.restoring import BUILDING, building, unpack, whole_manifest
from trilogue.cluster.files import make_directory, read_record, sync
from trilogue.cluster.terminal import Bars, shell_command_line
from trilogue.cluster.verify.stopped_system import verify_down


def restore_backup(place: BackupPlace, data: Path, bars: Bars) -> dict[str, Any]:
    """Restore the backup into the new or empty directory `data`. Return the `--json` report. Raises `DataError`."""
    files = place.files()
    has_manifest = _has_manifest(place, files)
    if isinstance(place, Directory) and data.resolve().is_relative_to(place.path.resolve()):
        raise UsageError(f"{data} is in the backup itself: name another directory with --data")
    manifest = whole_manifest(place, files) if has_manifest else None
    target = Directory(data)
    with target.lock():
        if present := sorted(target.files().keys() - OF_A_FILE_SYSTEM - {BUILDING}):
            raise DirectoryInUse(f"{data} is not empty (it holds {present[0]}): move it away, or name another with --data")
        with building(data) as directory:
            if manifest is None:
                size = _copy_earlier(place, files, directory, bars)
            else:
                size = manifest.size
                try:
                    unpack(place, manifest, directory, lambda done, total: bars.advance("restoring", done, total))
                except Corrupt:
                    if valid_manifest(place.files()) != valid_manifest(files):
                        raise DirectoryInUse(f"a newer backup has replaced the one in {place.name}: restore again") from None
                    raise
    return {
        "from": place.name,
        "data": str(data),
        "made_at": manifest.made_at if manifest is not None else None,
        "bytes": size,
        "warnings": [manifest.doubt] if manifest is not None and manifest.doubt else [],
    }


def verify_place(place: BackupPlace, bars: Bars) -> dict[str, Any]:
    """Return the report of `trilogue verify --backup`. Raises `DataError`."""
    if _has_manifest(place, place.files()):
        return verify_backup(place, bars)
    if not isinstance(place, Directory):
        raise DirectoryUnusable(f"the backup in {place.name} is from an earlier release: `trilogue restore` checks it")
    return verify_down(place.path, bars)


def _has_manifest(place: BackupPlace, files: dict[str, int]) -> bool:
    """Return False for the backup of an earlier release. Raises `DirectoryUnusable` if there is no backup at all."""
    if is_backup(place, files):
        return True
    if RECORD not in files:
        raise DirectoryUnusable(f"there is no backup in {place.name}" + (f": {RECORD} is missing" if files else ""))
    return False


def _copy_earlier(place: BackupPlace, files: dict[str, int], data: Path, bars: Bars) -> int:
    """Copy and check the backup of a release that wrote no manifest, which is a plain data directory. Return its size."""
    _copy_file(place, RECORD, data)
    record = read_record(data)
    if record is None or record.places is not None:
        up = shell_command_line("up", "--data", place.name)
        raise DirectoryUnusable(f"{place.name} is a system's data directory, not a backup: `{up}` starts it")
    if missing := [path for path in (TOKEN, f"{FOLDER}/store.json", f"{FOLDER}/register.db") if path not in files]:
        raise Corrupt(f"the backup in {place.name} is not whole: {missing[0]} is missing")
    make_directory(data / FOLDER)
    paths = [path for path in files if path in (TOKEN, APPS) or path.startswith(f"{FOLDER}/")]
    done, total = 0, sum(files[path] for path in paths)
    for path in paths:
        _copy_file(place, path, data)
        done += files[path]
        bars.advance("restoring", done, total)
    sync(data / FOLDER)
    sync(data)
    if not record.unmigrated:  # Otherwise the migration checks the frames.
        report = verify_down(data, bars)
        problems = [f"{one['where']}: {one['text']}" for one in report["problems"] if one["kind"] != "lost"]
        if problems or not report["stores"] or not any(path.endswith(".trl") for path in paths):
            raise Corrupt(f"the backup in {place.name} is not whole: {problems[0] if problems else 'its journal is missing'}")
    return total


def _copy_file(place: BackupPlace, path: str, data: Path) -> None:
    with open(os.open(data / path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
        file.writelines(place.blocks(path))
        file.flush()
        os.fsync(file.fileno())
