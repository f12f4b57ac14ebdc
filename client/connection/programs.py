"""Lets a program's other processes find its system. A pool's worker, a subprocess or a Ray task shares no memory with it.

While a process tests with a system, runs one, or knows one through Ray, it has a locked record of it, beside the run file of
the last `up`. Its descendants on this machine use the records of their nearest ancestor that has any. An environment variable
would not do, because a fork server keeps the environment that it was started with.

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
from collections.abc import Hashable
from enum import IntEnum
from pathlib import Path
from typing import IO, Final, NamedTuple

from trilogue.actors.runtime.private_files import create_folder, private
from trilogue.actors.text_files import read_text
from trilogue.client import ownership
from trilogue.client.connection.projects import is_locked, run_file

FOLDER_NAME: Final = "programs"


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
