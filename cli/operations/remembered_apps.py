"""`trilogue up --app`: remembers apps in DATA/apps.json, and has each `up` start those that have no workers.

A deploy replaces the remembered app with the same name, or with the same MODULE:APP in the same directory. The others stay
until `--forget-app` or `--app none`. A deploy to a running system starts no other app, because an operator may have stopped it.
"""

import contextlib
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
from trilogue.cluster.files import APPS, RunFile, find_run_file, read_record, write_whole
from trilogue.cluster.machines import living_nodes, on_each, others
from trilogue.cluster.on_ray.startup import is_responding
from trilogue.cluster.on_ray.worker_homes import join_system
from trilogue.cluster.running.locate import LocatedSystem
from trilogue.cluster.running.status import gather_running
from trilogue.cluster.terminal import Progress, shell_command_line, warn

NONE: Final = "none"


class RememberedApp(NamedTuple):
    target: str
    directory: str
    workers: int  # 0 if `--workers` was omitted
    group: str = ""  # empty until the app has started

    def is_named(self, name: str) -> bool:
        return name in (self.target, self.group or self.target)

    def is_replaced_by(self, new: RememberedApp) -> bool:
        if self.group and self.group == new.group:
            return True
        return self.target == new.target and (self.directory == new.directory or not self.group)


class AppRequest(NamedTuple):
    deployed: Sequence[RememberedApp] = ()
    forgotten: Sequence[str] = ()
    forgets_all: bool = False

    def forgets(self, app: RememberedApp) -> bool:
        return self.forgets_all or any(map(app.is_named, self.forgotten))


class AppChanges(NamedTuple):
    """What one `up` has done with each app. `kept` are the remembered apps that it has left alone."""

    started: list[RememberedApp]
    kept: list[RememberedApp]
    forgotten: list[RememberedApp]

    @property
    def report(self) -> dict[str, list[str]]:
        """The keys of `trilogue up --json`. Empty lists are left out."""
        lists = {"apps": self.started, "kept_apps": self.kept, "forgotten_apps": self.forgotten}
        return {key: [app.target for app in apps] for key, apps in lists.items() if apps}


def parse_apps(targets: Sequence[str] | None, workers: int | None, forgotten: Sequence[str] | None = None) -> AppRequest:
    """Validate `--app`, `--workers` and `--forget-app`. Raises `UsageError`."""
    targets = targets or ()
    if workers is not None and (not targets or NONE in targets):
        raise UsageError("--workers is the number of workers of each app: also pass --app MODULE:APP")
    if NONE in targets and len(targets) > 1:
        raise UsageError(f"--app {NONE} forgets all apps: give it alone")
    apps = [RememberedApp(target, os.getcwd(), workers or 0) for target in dict.fromkeys(targets) if target != NONE]
    for app in apps:
        check_module(app.target)
    return AppRequest(apps, forgotten or (), NONE in targets)


def check_deployable(data: Path) -> None:
    """Raise `LaunchError` if the system on `data` cannot get workers. Call this before `up` changes that system."""
    if (run := find_run_file(data)) is not None and run.started_by == "launch" and is_responding(run):
        _check_ray(run)


def check_directories(data: Path, request: AppRequest) -> None:
    """Raise `LaunchError` if this machine lacks the directory of a remembered app that the request does not name."""
    apps, _ = _read_for(data, request)
    for app in apps:
        is_named = request.forgets(app) or any(new.target == app.target for new in request.deployed)
        if not is_named and not os.access(app.directory, os.R_OK | os.X_OK):
            raise LaunchError(
                f"{app.target} was started in {app.directory}, which cannot be read here: use another machine, or pass --app"
            )


def _check_ray(run: RunFile) -> None:
    if not (run.ray.address and (run.ray.session_id or not run.ray.temp_dir)):
        raise LaunchError(
            f"a program runs the system of {run.data}: stop it first (`trilogue dev` with Ctrl-C), or let it start the app"
        )


def start_apps(run: RunFile, request: AppRequest, progress: Progress, *, was_running: bool, timeout_s: float) -> AppChanges:
    """Forget and deploy the requested apps, and start the other remembered ones. Each has `timeout_s`.

    Raises `UsageError` for an unknown app, and `LaunchError` after trying all apps. Those that have started are remembered.
    """
    earlier, is_damaged = _read_for(Path(run.data), request)
    for name in request.forgotten:
        if not any(app.is_named(name) for app in earlier):
            known = ", ".join(app.target for app in earlier) or "none"
            raise UsageError(f"the system is up, but --forget-app {name} names none of its apps, which are: {known}")
    forgotten = [app for app in earlier if request.forgets(app)]
    apps = [app for app in earlier if app not in forgotten]
    deploys = [app._replace(workers=app.workers or _workers_before(app, earlier)) for app in request.deployed]
    idle = [] if request.deployed and was_running else apps
    if idle and was_running:
        served = _groups_with_workers(run)
        idle = [app for app in idle if app.group not in served]
    idle = [app for app in idle if not any(app.is_replaced_by(new) for new in deploys)]
    if deploys or idle:
        _check_ray(run)
    started = []
    problems = []
    for app in (*deploys, *idle):
        if app not in deploys and app not in apps:  # A deploy has replaced it.
            continue
        progress(f"starting the workers of {app.target}")
        try:
            new = app._replace(group=deploy_in_child(run.data, app.target, app.directory, app.workers, timeout_s))
        except LaunchError as error:
            forget = shell_command_line("up", "--data", run.data, "--forget-app", app.group or app.target)
            problems.append(f"{app.target} does not start: {error}" + ("" if app in deploys else f" (`{forget}` forgets it)"))
            continue
        started.append(new)
        apps = [*(one for one in apps if not one.is_replaced_by(new)), new]
    if started or forgotten or (is_damaged and not problems):
        _remember(run, apps)
    if problems:
        raise LaunchError(f"the system is up, but {'; '.join(problems)}")
    return AppChanges(started, [app for app in apps if app not in started], forgotten)


def remembered_as(data: Path | None, group: str) -> RememberedApp | None:
    with contextlib.suppress(DirectoryUnusable):
        return next((app for app in (_read(data) if data is not None else ()) if app.group == group), None)
    return None


def _workers_before(app: RememberedApp, earlier: list[RememberedApp]) -> int:
    alike = [one for one in earlier if one.target == app.target]
    return next((one.workers for one in alike if one.directory == app.directory), alike[-1].workers if alike else 0) or 1


def _read_for(data: Path, request: AppRequest) -> tuple[list[RememberedApp], bool]:
    """Return the remembered apps, and whether their file is damaged. Only a request with `--app` may replace such a file."""
    try:
        return _read(data), False
    except DirectoryUnusable:
        if not (request.deployed or request.forgets_all):
            raise
        warn(f"{data / APPS} was damaged, so only the apps of this command are remembered")
        return [], True


def _groups_with_workers(run: RunFile) -> set[str]:
    actors = terminal.run(gather_running(LocatedSystem.of(run)))["actors"].values()
    return {group for one in actors if one["role"] == "session" for group, workers in one["workers"].items() if workers}


def _read(data: Path) -> list[RememberedApp]:
    try:
        apps = json.loads(read_text(data / APPS))["apps"]
        return [
            RememberedApp(str(one["target"]), str(one["directory"]), int(one["workers"]), str(one.get("group", "")))
            for one in apps
        ]
    except FileNotFoundError:
        return []
    except OSError, ValueError, TypeError, KeyError:
        raise DirectoryUnusable(f"the system is up, but {data / APPS} is damaged: give --app again") from None


def _remember(run: RunFile, apps: list[RememberedApp]) -> None:
    """Write the apps on each machine that has stores, because the next `up` may run on any of them."""
    path, content = Path(run.data, APPS), json.dumps({"apps": [app._asdict() for app in apps]}, indent=1).encode() + b"\n"
    write_whole(path, content)
    record = read_record(Path(run.data))
    if record is not None and record.places is not None and record.places.machines > 1 and join_system(LocatedSystem.of(run)):
        on_each(others(record, living_nodes()), write_whole, path, content)
