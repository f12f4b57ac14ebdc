"""`trilogue up --app`: remembers apps in DATA/apps.json, and has each `up` start those that have no workers."""

from __future__ import annotations

import json
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple

from trilogue.actors.protocol.errors import DirectoryUnusable, LaunchError, UsageError
from trilogue.actors.text_files import read_text
from trilogue.cli.operations.app_deployer import deploy_in_child
from trilogue.cli.operations.handler_groups import check_module
from trilogue.cluster import terminal
from trilogue.cluster.files import RunFile, find_run_file, read_record, write_whole
from trilogue.cluster.locate import LocatedSystem
from trilogue.cluster.machines import living_nodes, on_each, others
from trilogue.cluster.on_ray.startup import is_responding
from trilogue.cluster.on_ray.worker_homes import join_system
from trilogue.cluster.status import gather_running
from trilogue.cluster.terminal import Progress, shell_command_line

FILE: Final = "apps.json"
NONE: Final = "none"


class RememberedApp(NamedTuple):
    """An app's MODULE:APP, the directory in which that module is imported, its number of workers, and its name."""

    target: str
    directory: str
    workers: int  # 0 if `--workers` was omitted
    group: str = ""  # empty until the app has started, and in the files of release 0.3.0


def parse_apps(targets: Sequence[str] | None, workers: int | None) -> list[RememberedApp] | None:
    """Validate `--app` and `--workers`. Return None if no app is given. Raises `UsageError`."""
    if workers is not None and (not targets or NONE in targets):
        raise UsageError("--workers is the number of workers of each app: also pass --app MODULE:APP")
    if not targets:
        return None
    if NONE in targets and len(targets) > 1:
        raise UsageError(f"--app {NONE} forgets all apps: give it alone")
    apps = [RememberedApp(target, os.getcwd(), workers or 0) for target in dict.fromkeys(targets) if target != NONE]
    for app in apps:
        check_module(app.target)
    return apps


def check_deployable(data: Path) -> None:
    """Raise `LaunchError` if the system on `data` cannot get workers. Call this before `up` changes that system."""
    if (run := find_run_file(data)) is not None and run.started_by == "launch" and is_responding(run):
        _check_ray(run)


def check_directories(data: Path) -> None:
    """Raise `LaunchError` if this machine lacks the directory of a remembered app."""
    for app in _read(data):
        if not os.access(app.directory, os.R_OK | os.X_OK):
            raise LaunchError(
                f"{app.target} was started in {app.directory}, which cannot be read here: use another machine, or pass --app"
            )


def _check_ray(run: RunFile) -> None:
    if not (run.ray.address and (run.ray.session_id or not run.ray.temp_dir)):
        raise LaunchError(
            f"a program runs the system of {run.data}: stop it first (`trilogue dev` with Ctrl-C), or let it start the app"
        )


def start_apps(
    run: RunFile, given: list[RememberedApp] | None, progress: Progress, *, was_running: bool, timeout_s: float
) -> list[str]:
    """Deploy the `given` apps and remember them instead of the earlier ones. Without any, start the remembered apps that have
    no worker. Return the apps that were started. Each has `timeout_s`.

    Raises `LaunchError` after trying all of them. The earlier apps then stay remembered, beside those that have started.
    """
    try:
        earlier = {app.target: app for app in _read(Path(run.data))}
    except DirectoryUnusable:
        if given is None:
            raise
        earlier = {}
    if given is None:
        served = _groups_with_workers(run) if earlier and was_running else set()
        apps = [app for app in earlier.values() if app.group not in served]
    else:
        apps = [app._replace(workers=app.workers or earlier.get(app.target, app).workers or 1) for app in given]
    if apps:
        _check_ray(run)
    started: dict[str, RememberedApp] = {}
    problems = []
    for app in apps:
        progress(f"starting the workers of {app.target}")
        try:
            started[app.target] = app._replace(
                group=deploy_in_child(run.data, app.target, app.directory, app.workers, timeout_s)
            )
        except LaunchError as error:
            problems.append(f"{app.target} does not start: {error}")
    replaces = given is not None and not problems
    if started or replaces:
        _remember(run, [*(started if replaces else earlier | started).values()])
    if problems:
        forget = shell_command_line("up", "--data", run.data, "--app", NONE)
        raise LaunchError(f"the system is up, but {'; '.join(problems)}" + ("" if given else f"; `{forget}` forgets the apps"))
    return [*started]


def _groups_with_workers(run: RunFile) -> set[str]:
    actors = terminal.run(gather_running(LocatedSystem.of(run)))["actors"].values()
    return {group for one in actors if one["role"] == "session" for group, workers in one.get("workers", {}).items() if workers}


def _read(data: Path) -> list[RememberedApp]:
    try:
        apps = json.loads(read_text(data / FILE))["apps"]
        return [
            RememberedApp(str(one["target"]), str(one["directory"]), int(one["workers"]), str(one.get("group", "")))
            for one in apps
        ]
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
