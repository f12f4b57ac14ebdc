"""Gives each project of `trilogue dev` its own data, and writes the records that ``client.connection.projects`` reads.

The default data directory belongs to the first project that uses it, with any data that it already has.
Each later project gets a directory in `trilogue.projects` beside it. The file `project` in a data directory names its owner.
"""

import contextlib
import fcntl
import json
import os
import secrets
from collections.abc import Callable, Iterator
from hashlib import blake2b
from pathlib import Path
from typing import Final

from trilogue.actors.protocol.errors import DataError, TrilogueError, UsageError
from trilogue.actors.runtime.private_files import private
from trilogue.client.connection.projects import all_projects, enclosing, records_directory, systems_directory, systems_of_up
from trilogue.cluster.file_owners import refuse_root
from trilogue.cluster.files import data_home, make_directory, read_record, write_whole
from trilogue.cluster.terminal import shell_command_line, shell_word

OWNER_FILE: Final = "project"
NAME_CHARACTERS_MAX: Final = 40


@contextlib.contextmanager
def claiming_data(project: Path, say: Callable[[str], object]) -> Iterator[Path]:
    """Yield the data directory for a project that names none. If the block fails, the project gains no directory."""
    shared, own = data_home(), _own_data(project)
    data = own if _owner_of(own) or _owner_of(shared) not in (None, project) else shared
    had_data = read_record(data) is not None
    is_new = _claim(data, project)
    if _owner_of(data) != project and data == shared:  # Another project was faster.
        data, is_new = own, _claim(own, project)
    try:
        yield data
    except BaseException:
        if is_new:
            (data / OWNER_FILE).unlink(missing_ok=True)
        raise
    if data == shared and is_new and had_data:
        say(f"this project continues with the data that was in {shared}; `--data DIR` selects other data")
    elif data == own and (owner := _owner_of(shared)) is not None:
        say(f"this project has its own data, because {owner} uses the default; `--data {shell_word(shared)}` opens that")
    for other in sorted(own.parent.glob("*")) if is_new else ():
        if (owner := _owner_of(other)) is not None and not os.path.exists(owner):
            say(f"if this project was moved from {owner}, `--data {shell_word(other)}` opens its data")


def data_of_this_project() -> Path | None:
    """Return the directory that `trilogue dev` has used here instead of the default data directory, or None."""
    with contextlib.suppress(OSError, TrilogueError):
        here, first = Path.cwd(), _owner_of(data_home())
        for directory in (here, *here.parents):
            if _owner_of(_own_data(directory)) is not None:
                return _own_data(directory)
            if directory == first:
                break
    return None


def default_data_of_up() -> Path:
    """Return the data directory of an `up` that names none. Raises `UsageError` if a forgotten `--data` is more likely.

    That is so if the directory holds no system yet, and this user has run an unnamed one elsewhere.
    """
    data = data_of_this_project() or data_home()
    if read_record(data) is None:
        for other in (*(project.data for project in enclosing(all_projects())), *systems_of_up()):
            record = None
            with contextlib.suppress(DataError):
                record = read_record(other)
            if record is not None and not record.name:
                again, new = (shell_command_line("up", "--data", one) for one in (other, data))
                raise UsageError(f"your system is in {other}: start it with `{again}`, or a second, empty one with `{new}`")
    return data


def _own_data(project: Path) -> Path:
    return data_home().with_name("trilogue.projects") / f"{project.name[:NAME_CHARACTERS_MAX]}-{_digest(project)}"


def _digest(*paths: Path) -> str:
    return blake2b(b"\0".join(map(os.fsencode, paths)), digest_size=6).hexdigest()


def _owner_of(data: Path) -> Path | None:
    try:
        return Path(os.fsdecode((data / OWNER_FILE).read_bytes()))
    except OSError:
        return None


def _claim(data: Path, project: Path) -> bool:
    """Make `project` the owner, unless the directory has one. Return whether it had none."""
    refuse_root(data)
    make_directory(data)
    try:
        with open(data / OWNER_FILE, "xb", opener=private) as file:
            file.write(os.fsencode(project))
    except FileExistsError:
        return False
    return True


@contextlib.contextmanager
def recorded(project: Path, data: Path) -> Iterator[bool]:
    """Record that `trilogue dev` runs during the block. Yield false if the user has no writable home."""
    with contextlib.ExitStack() as stack:
        is_recorded = False
        with contextlib.suppress(OSError, TrilogueError):
            if (records := records_directory()) is not None:
                _write_locked(records, project, data.resolve(), stack)
                is_recorded = True
        yield is_recorded


def _write_locked(records: Path, project: Path, data: Path, stack: contextlib.ExitStack) -> None:
    refuse_root(records, "*.json")
    make_directory(records)
    for old in all_projects():
        if not old.is_running and (old.directory == project or not os.path.exists(old.directory)):
            old.record.unlink(missing_ok=True)
    temporary = records / secrets.token_hex(8)
    file = stack.enter_context(open(temporary, "x", opener=private))  # noqa: SIM115
    fcntl.flock(file, fcntl.LOCK_EX)
    json.dump({"directory": str(project), "data": str(data)}, file)
    file.flush()
    temporary.rename(records / f"{_digest(project, data)}.json")


def record_up(data: Path) -> None:
    """Record that `up` runs a system on `data`, and forget the directories that are gone. Raises `DirectoryUnusable`."""
    if (records := systems_directory()) is None:
        return
    make_directory(records)
    for old in records.glob("*.json"):
        with contextlib.suppress(OSError, ValueError, KeyError, TypeError):
            if not os.path.exists(json.loads(old.read_bytes())["data"]):
                old.unlink()
    data = data.resolve()
    write_whole(records / f"{_digest(data)}.json", json.dumps({"data": str(data)}).encode())


def yield_to_up(data: Path) -> str:
    """Let commands in the working directory reach the system on `data`, which `up` has started here.

    Return a warning if a running `trilogue dev` prevents that, and otherwise "".
    """
    for project in enclosing(all_projects()):
        if project.data == data.resolve():
            break
        if project.is_running:
            return f"in {project.directory}, commands without --data reach `trilogue dev` as long as it runs"
        with contextlib.suppress(OSError):
            project.record.unlink()
    return ""
