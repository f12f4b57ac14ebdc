"""The backups of releases up to 0.3.0, which have no manifest. Each is a plain data directory with one store."""

from pathlib import Path
from typing import Any

from trilogue.actors.protocol.errors import Corrupt, DirectoryUnusable, UsageError
from trilogue.actors.runtime import system_calls
from trilogue.actors.runtime.private_files import private
from trilogue.cluster.files import APPS, RECORD, TOKEN, make_directory, read_record
from trilogue.cluster.restoring import FOLDER
from trilogue.cluster.terminal import Bars, shell_command_line
from trilogue.cluster.verify.stopped_system import verify_down
from trilogue.data_tools.backups.places import BackupPlace, Directory


def check_restore(place: BackupPlace, files: dict[str, int], option: str = "") -> None:
    """Raise `DirectoryUnusable` if there is no backup at all, and `UsageError` for an `option` that needs the backup's time."""
    if RECORD not in files:
        raise DirectoryUnusable(f"there is no backup in {place.name}" + (f": {RECORD} is missing" if files else ""))
    if option:
        raise UsageError(f"the backup in {place.name} is from an earlier release, and records no time: leave out {option}")


def verify(place: BackupPlace, files: dict[str, int], bars: Bars) -> dict[str, Any]:
    """Return the report of `trilogue verify --backup`. Raises `DataError`."""
    check_restore(place, files)
    if not isinstance(place, Directory):
        raise DirectoryUnusable(f"the backup in {place.name} is from an earlier release: `trilogue restore` checks it")
    return verify_down(place.path, bars)


def size_of(files: dict[str, int]) -> int:
    return sum(files[path] for path in _own_files(files))


def _own_files(files: dict[str, int]) -> list[str]:
    return [path for path in files if path in (TOKEN, APPS) or path.startswith(f"{FOLDER}/")]


def copy(place: BackupPlace, files: dict[str, int], data: Path, bars: Bars) -> None:
    """Copy the backup into the empty directory `data`, and check it. Raises `DataError`."""
    _copy_file(place, RECORD, data)
    record = read_record(data)
    if record is None or record.places is not None:
        up = shell_command_line("up", "--data", place.name)
        raise DirectoryUnusable(f"{place.name} is a system's data directory, not a backup: `{up}` starts it")
    if missing := [path for path in (TOKEN, f"{FOLDER}/store.json", f"{FOLDER}/register.db") if path not in files]:
        raise Corrupt(f"the backup in {place.name} is not whole: {missing[0]} is missing")
    make_directory(data / FOLDER)
    paths = _own_files(files)
    done, total = 0, size_of(files)
    for path in paths:
        _copy_file(place, path, data)
        done += files[path]
        bars.advance("restoring", done, total)
    system_calls.sync_path(data / FOLDER)
    system_calls.sync_path(data)
    if not record.unmigrated:  # Otherwise the migration checks the frames.
        report = verify_down(data, bars)
        problems = [f"{one['where']}: {one['text']}" for one in report["problems"] if one["kind"] != "lost"]
        if problems or not report["stores"] or not any(path.endswith(".trl") for path in paths):
            raise Corrupt(f"the backup in {place.name} is not whole: {problems[0] if problems else 'its journal is missing'}")


def _copy_file(place: BackupPlace, path: str, data: Path) -> None:
    with open(data / path, "xb", opener=private) as file:
        file.writelines(place.blocks(path))
        file.flush()
        system_calls.sync_file(file.fileno())
