"""`trilogue up --app`: remembers apps in DATA/apps.json, and starts their workers whenever `up` starts the system.

Each app is deployed by a child process, which runs this module in the app's directory. So `up` never imports a user's code.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple

from trilogue.actors.protocol.errors import DirectoryUnusable, LaunchError, TrilogueError, UsageError
from trilogue.actors.text_files import read_text
from trilogue.cluster.admin.handler_groups import check_module, load_group
from trilogue.cluster.app import start_workers
from trilogue.cluster.files import RunFile, find_run_file, read_record, write_whole
from trilogue.cluster.locate import LocatedSystem, locate
from trilogue.cluster.machines import living_nodes, on_each, others
from trilogue.cluster.on_ray.startup import is_responding
from trilogue.cluster.on_ray.worker_homes import join_system
from trilogue.cluster.terminal import Progress, shell_command_line

FILE: Final = "apps.json"
NONE: Final = "none"


class RememberedApp(NamedTuple):
    """An app's MODULE:APP, the directory in which that module is imported, and its number of workers."""

    target: str
    directory: str
    workers: int


def parse_apps(targets: Sequence[str] | None, workers: int | None) -> list[RememberedApp] | None:
    """Validate `--app` and `--workers`. Return None if no app is given. Raises `UsageError`."""
    if workers is not None and (not targets or NONE in targets):
        raise UsageError("--workers is the number of workers of each app: also pass --app MODULE:APP")
    if not targets:
        return None
    if NONE in targets and len(targets) > 1:
        raise UsageError(f"--app {NONE} forgets all apps: give it alone")
    apps = [RememberedApp(target, os.getcwd(), workers or 1) for target in dict.fromkeys(targets) if target != NONE]
    for app in apps:
        check_module(app.target)
    return apps


def check_deployable(data: Path) -> None:
    """Raise `LaunchError` if the system on `data` cannot get workers. Call this before `up` changes that system."""
    if (run := find_run_file(data)) is not None and run.started_by == "launch" and is_responding(run):
        _check_ray(run)


def _check_ray(run: RunFile) -> None:
    if not (run.ray.address and (run.ray.session_id or not run.ray.temp_dir)):
        raise LaunchError(
            f"a program runs the system of {run.data}: stop it first (`trilogue dev` with Ctrl-C), or let it start the app"
        )


def start_apps(run: RunFile, given: list[RememberedApp] | None, progress: Progress, *, was_running: bool) -> list[str]:
    """Deploy the `given` apps and remember them instead of the earlier ones. Without any, start the remembered apps if the
    system has just started. Return the apps that were started. Raises `LaunchError` after trying all of them."""
    if given:
        _check_ray(run)
    apps = given if given is not None else [] if was_running else _read(Path(run.data))
    problems = []
    for app in apps:
        progress(f"starting the workers of {app.target}")
        if problem := _deploy_in_child(run.data, app):
            problems.append(f"{app.target} does not start: {problem}")
    if problems:
        forget = shell_command_line("up", "--data", run.data, "--app", NONE)
        raise LaunchError(f"the system is up, but {'; '.join(problems)}" + ("" if given else f"; `{forget}` forgets the apps"))
    if apps or given is not None:
        _remember(run, apps)
    return [app.target for app in apps]


def _read(data: Path) -> list[RememberedApp]:
    try:
        apps = json.loads(read_text(data / FILE))["apps"]
        return [RememberedApp(str(one["target"]), str(one["directory"]), int(one["workers"])) for one in apps]
    except FileNotFoundError:
        return []
    except (OSError, ValueError, TypeError, KeyError):
        raise DirectoryUnusable(f"the system is up, but {data / FILE} is damaged: give --app again") from None


def _remember(run: RunFile, apps: list[RememberedApp]) -> None:
    """Write the apps on each machine that has stores, because the next `up` may run on any of them."""
    path, content = Path(run.data, FILE), json.dumps({"apps": [app._asdict() for app in apps]}, indent=1).encode() + b"\n"
    write_whole(path, content)
    record = read_record(Path(run.data))
    if record is not None and record.places is not None and record.places.machines > 1 and join_system(LocatedSystem.of(run)):
        on_each(others(record, living_nodes()), write_whole, path, content)


def _deploy_in_child(data: str, app: RememberedApp) -> str:
    """Return why the app has not started, or an empty string if it has."""
    command = [sys.executable, "-m", __name__, data, app.target, str(app.workers)]
    try:
        done = subprocess.run(command, cwd=app.directory, stdin=subprocess.DEVNULL, capture_output=True, check=False)
    except OSError as error:
        return f"{app.directory}: {error.strerror}"
    last_line = done.stderr.decode(errors="replace").strip().rpartition("\n")[2]
    return (last_line or f"exit code {done.returncode}") if done.returncode else ""


def _deploy(data: str, target: str, workers: str) -> None:
    try:
        system = locate(None, Path(data))
        join_system(system)  # Connect before the user's module can start another Ray.
        start_workers(load_group(target), system, int(workers), {})
    except TrilogueError as error:
        sys.exit(" ".join(str(error).split()))


if __name__ == "__main__":
    _deploy(*sys.argv[1:])
