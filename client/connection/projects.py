"""Chooses among the systems of one user. A *project* is a directory in which `trilogue dev` has run. Rules:

1. Each `trilogue dev` writes a record beside the run file of the last `up`, and locks it while it runs. It changes no other
   file that names the default system, so systems may stop or be killed in any order.
2. Inside a project, the default is the system on that project's data. If there is none, it is the system of the last `up`,
   unless that system has another project's data.
3. Elsewhere, the default is the newest of the running `trilogue dev` systems and the last `up`.
"""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple

from trilogue.actors.text_files import read_text
from trilogue.client.paths import users_directory

RUN_FILE: Final = "run.json"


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
    """Return the readable records: first those that are running, and then the newest."""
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


def default_run_file() -> Path | None:
    """Return the run file of the default system (rules 2 and 3). The file may be missing or stale."""
    projects, of_up = all_projects(), run_file()
    if of_up is None or not projects:
        return of_up
    up_data, up_started_ns = None, 0
    with contextlib.suppress(OSError, ValueError, KeyError, TypeError):
        up_started_ns = of_up.stat().st_mtime_ns
        up_data = Path(os.path.realpath(json.loads(read_text(of_up))["data"]))
    if own := next(iter(enclosing(projects)), None):
        is_foreign = any(one.data == up_data and one.directory != own.directory for one in projects)
        return own.data / RUN_FILE if is_foreign or os.path.exists(own.data / RUN_FILE) else of_up
    newest = projects[0]
    return newest.data / RUN_FILE if newest.is_running and newest.started_ns >= up_started_ns else of_up


def all_run_files() -> list[Path]:
    """Return the run files of all known systems, the default first. Each may be missing or stale."""
    paths = default_run_file(), run_file(), *(one.data / RUN_FILE for one in all_projects())
    return [*dict.fromkeys(filter(None, paths))]
