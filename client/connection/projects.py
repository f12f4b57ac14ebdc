"""The records by which a process finds a system on its machine, and the choice among them.

A *project* is a directory in which `trilogue dev` has run.

- Each `trilogue dev` writes a record, and locks it while it runs. Each `trilogue up` records its data directory, and writes the
  user's run file unless that names another running system. So systems may stop or be killed in any order.
- Inside a project, the default is the system on that project's data. If there is none, the candidates are the systems of `up`
  that do not have another project's data. Elsewhere, they are all running `trilogue dev` and all systems of `up`.
- Of several candidates, the default is the one with the id that the client already knows, or else the only one that runs.
  Otherwise there is no default, and the error lists them.

A *program's* other processes, such as a pool's workers, subprocesses and Ray tasks, share no memory with it. So while a process
tests with a system, runs one, or knows one through Ray, it has a locked record of it, beside the run file of the last `up`. Its
descendants on this machine use the records of their nearest ancestor that has any. An environment variable would not do,
because a fork server keeps the environment that it was started with.

A Ray task also uses the system that runs in the process of its job, if that had joined Ray before the launch.
"""

import atexit
import contextlib
import fcntl
import json
import os
import secrets
import socket
import sys
import time
from collections.abc import Hashable, Sequence
from enum import IntEnum
from pathlib import Path
from typing import IO, Any, Final, NamedTuple

from trilogue.actors.protocol.errors import UsageError
from trilogue.actors.runtime.private_files import create_folder, private
from trilogue.actors.text_files import read_text
from trilogue.client import ownership
from trilogue.client.paths import users_directory

RUN_FILE: Final = "run.json"
PROBE_S: Final = 0.5
FOLDER_NAME: Final = "programs"


class Project(NamedTuple):
    """The record of one `trilogue dev`. `directory` and `data` contain no symbolic links."""

    is_running: bool
    started_ns: int
    directory: Path
    data: Path
    record: Path


def run_file() -> Path | None:
    """Return the file in which `trilogue up` records the system's addresses, or None if the user has no home."""
    state = users_directory("XDG_STATE_HOME", ".local/state")
    return state / RUN_FILE if state is not None else None


def records_directory() -> Path | None:
    """Return the directory of the projects' records, or None if the user has no home."""
    path = run_file()
    return path.with_name("projects") if path is not None else None


def all_projects() -> list[Project]:
    found, records = [], records_directory()
    with contextlib.suppress(OSError):
        for path in records.glob("*.json") if records is not None else ():
            with contextlib.suppress(OSError, ValueError, KeyError, TypeError):
                fields = json.loads(read_text(path))
                places = Path(fields["directory"]), Path(fields["data"])
                found.append(Project(is_locked(path), path.stat().st_mtime_ns, *places, path))
    return sorted(found, reverse=True)


def is_locked(path: Path) -> bool:
    """Return whether the process that has written this record still runs."""
    with path.open("rb") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
    return False


def enclosing(projects: Sequence[Project]) -> list[Project]:
    """Return the projects that contain the working directory, the innermost first."""
    try:
        here = Path.cwd()
    except OSError:
        return []
    return sorted((one for one in projects if here.is_relative_to(one.directory)), key=lambda one: -len(one.directory.parts))


def systems_directory() -> Path | None:
    """Return the directory in which each `up` records its data directory, or None if the user has no home."""
    path = run_file()
    return path.with_name("systems") if path is not None else None


def systems_of_up() -> dict[Path, Path]:
    """Return the run file of each system that `up` has started, by its data directory. Each may be missing or stale."""
    if (of_up := run_file()) is None or (records := systems_directory()) is None:
        return {}
    found: dict[Path, Path] = {}
    with contextlib.suppress(OSError):
        for record in sorted(records.glob("*.json")):
            if isinstance(data := _fields_of(record).get("data"), str) and os.path.exists(data):
                found[Path(data)] = Path(data) / RUN_FILE
    if os.path.exists(of_up):
        found[Path(os.path.realpath(str(_fields_of(of_up).get("data", of_up))))] = of_up
    return found


def default_run_file(system: str | None = None) -> Path | None:
    """Return the default system's run file, which may be stale. Prefer the id `system`. Raises `UsageError` if ambiguous."""
    projects, paths = all_projects(), systems_of_up()
    if own := next(iter(enclosing(projects)), None):
        if os.path.exists(own.data / RUN_FILE):
            return own.data / RUN_FILE
        foreign = {one.data for one in projects if one.directory != own.directory}
        paths = {data: path for data, path in paths.items() if data not in foreign}
    else:
        paths |= {one.data: one.data / RUN_FILE for one in projects if one.is_running}
    runs = {data: _fields_of(path) for data, path in paths.items() if os.path.exists(path)}
    runs = {data: run for data, run in runs.items() if system is not None and run.get("cluster") == system} or runs
    if len(runs) > 1:
        of_dev = {one.data for one in projects if one.is_running}
        runs = {data: run for data, run in runs.items() if data in of_dev or _is_running(run, runs)} or runs
    if len(runs) > 1:
        raise several_systems({str(data): _addresses_in(run) for data, run in runs.items()})
    return next((paths[data] for data in runs), None)


def several_systems(addresses: dict[str, list[str]]) -> UsageError:
    listed = ", ".join(f"{data} (at {its[0]})" if its else data for data, its in sorted(addresses.items()))
    return UsageError(
        f"several systems could be meant: {listed}; name one with --data DIR in a command, address= in a program, "
        "or TRILOGUE_ADDRESS"
    )


def _is_running(run: dict[str, Any], runs: dict[Path, dict[str, Any]]) -> bool:
    """Return whether a port of the system is open. A system that has crashed may have lost some of them to another."""
    addresses = _addresses_in(run)
    shared = {address for other in runs.values() if other is not run for address in _addresses_in(other)}
    for address in [one for one in addresses if one not in shared] or addresses:
        host, _, port = address.rpartition(":")
        try:
            socket.create_connection((host.strip("[]"), int(port)), PROBE_S).close()
        except TimeoutError:
            return True  # It may only be overloaded.
        except OSError, ValueError, OverflowError:
            continue
        return True
    return False


def _addresses_in(run: dict[str, Any]) -> list[str]:
    addresses = run.get("addresses")
    return [*map(str, addresses)] if isinstance(addresses, list) else []


def _fields_of(path: Path) -> dict[str, Any]:
    with contextlib.suppress(OSError, ValueError, TypeError):
        return {**json.loads(read_text(path))}
    return {}


def has_several_systems() -> bool:
    """Return whether the user has used several systems, running or not, and the working directory selects none."""
    projects = all_projects()
    return not enclosing(projects) and len({*systems_of_up(), *(one.data for one in projects if os.path.exists(one.data))}) > 1


def all_run_files() -> list[Path]:
    """Return the run files of all known systems, those that run under `trilogue dev` first. Each may be missing or stale."""
    projects = all_projects()
    running = [one.data / RUN_FILE for one in projects if one.is_running]
    return [*dict.fromkeys([*running, *systems_of_up().values(), *(one.data / RUN_FILE for one in projects)])]


class Use(IntEnum):
    """How a process uses a system. The highest one takes precedence."""

    THROUGH_RAY = 1
    OWN = 2
    TEST = 3


class SystemRecord(NamedTuple):
    """One system of one process. `token` is empty if there is a `token_file`."""

    use: Use
    addresses: list[str]
    token: str
    token_file: str
    tls: str
    job: str
    host: str  # Machines may share a home directory.
    pid: int
    made_ns: int


_records: dict[Hashable, tuple[SystemRecord, IO[str] | None]] = {}
_inherited: list[SystemRecord] = []  # A forked child needs no files, so it may outlive its parent, or have no home.
_is_detached = False


def ray_job() -> str:
    ray = sys.modules.get("ray")
    if ray is None or ownership.ray_is_inherited or not ray.is_initialized():
        return ""
    with contextlib.suppress(Exception):  # Ray Client has no such context.
        context = ray.get_runtime_context()
        return f"{context.gcs_address}/{context.get_job_id()}"
    return ""


def record(key: Hashable, use: Use, addresses: list[str], token: str, token_file: str, tls: str, job: str = "") -> None:
    """Keep a record until `withdraw` gets its key, or the process ends. Without a writable home, only forks get it."""
    token, token_file = ("", token_file) if os.path.exists(token_file) else (token, "")
    new = SystemRecord(use, addresses, token, token_file, tls, job, socket.gethostname(), os.getpid(), time.time_ns())
    file = None
    with contextlib.suppress(OSError):
        file = _locked_file(new)
    withdraw(key)
    _records[key] = new, file


def _locked_file(new: SystemRecord) -> IO[str] | None:
    folder = _folder()
    if folder is None or next(filter(Path.exists, (folder, *folder.parents))).stat().st_uid != os.geteuid():
        return None  # `sudo -E` gives root another user's home.
    create_folder(folder)
    for old in folder.glob("*.json"):
        with contextlib.suppress(OSError):
            if not is_locked(old):
                old.unlink()
    with contextlib.ExitStack() as stack:
        file = stack.enter_context(open(folder / secrets.token_hex(8), "x", opener=private))
        fcntl.flock(file, fcntl.LOCK_EX)
        json.dump(new._asdict(), file)
        file.flush()
        os.rename(file.name, f"{file.name}.json")
        stack.pop_all()
    return file


def withdraw(key: Hashable) -> None:
    _, file = _records.pop(key, (None, None))
    if file is not None:
        with file, contextlib.suppress(OSError):
            os.unlink(f"{file.name}.json")


@atexit.register
def _withdraw_all() -> None:
    for key in [*_records]:
        withdraw(key)


def _begin_child() -> None:
    global _is_detached
    _inherited[:] = [one for one, _ in _records.values()] or _inherited
    _is_detached = False
    for _, file in _records.values():
        if file is not None:
            file.close()  # The lock must end with the parent.
    _records.clear()


os.register_at_fork(after_in_child=_begin_child)


def detach() -> None:
    """Ignore the ancestors' systems from now on. A worker serves its own, whatever the program that started Ray does next."""
    global _is_detached
    _is_detached = True


def programs_records() -> list[SystemRecord]:
    """Return the records of this process's program that take precedence, oldest first. None count if it has its own."""
    if _records or _is_detached:
        return []
    live, job = _live_records(), ray_job()
    by_pid = {one.pid for one in live}
    nearest = next((pid for pid in (_ancestors() if live else ()) if pid in by_pid), None)
    found = [one for one in live if one.pid == nearest or (job and one.job == job)] or _inherited
    highest = max((one.use for one in found), default=None)
    return sorted((one for one in found if one.use == highest), key=lambda one: one.made_ns)


def _live_records() -> list[SystemRecord]:
    found = []
    for path in folder.glob("*.json") if (folder := _folder()) is not None else ():
        with contextlib.suppress(OSError, ValueError, TypeError):
            if (one := SystemRecord(**json.loads(read_text(path)))).host == socket.gethostname() and is_locked(path):
                found.append(one)
    return found


def _folder() -> Path | None:
    return of_up.with_name(FOLDER_NAME) if (of_up := run_file()) is not None else None


def _ancestors() -> list[int]:
    import psutil  # Few clients get here.

    with contextlib.suppress(psutil.Error):
        return [parent.pid for parent in psutil.Process().parents()]
    return []
