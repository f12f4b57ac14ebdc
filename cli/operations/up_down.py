"""`trilogue up` and `trilogue down`: start and stop a system that outlives the command.

On a running system, `up` changes only the settings that are passed. If a dead system has left processes behind, `up` stops them
before it starts a new system on the same data. Data is never removed, and only processes that `up` started are stopped.
"""

import contextlib
import os
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

from trilogue import wire
from trilogue.actors.protocol.errors import LaunchError, NotAuthorized, SettingsDiffer, TrilogueError, Unavailable
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.actors.runtime.system_calls import check_platform
from trilogue.cli.operations.project_records import record_up, yield_to_up
from trilogue.client.connection.projects import systems_of_up
from trilogue.cluster import file_owners, files
from trilogue.cluster.config import keep_rules, placement
from trilogue.cluster.config.addresses import is_same_address
from trilogue.cluster.config.settings import Settings, changes, check_running, option_text, rules_after, settings_of
from trilogue.cluster.machines import adopt, living_nodes, note, on_each
from trilogue.cluster.on_ray import head, launcher, moving, startup
from trilogue.cluster.on_ray.head import end_head, is_connected, join, start_head
from trilogue.cluster.on_ray.startup import NeedsRescue, is_responding, start_system
from trilogue.cluster.ray_support.former_ray import move_advice
from trilogue.cluster.running.changes import add_copies, grow, request_supervisor
from trilogue.cluster.running.local_nodes import forget_peers, head_of, node_data
from trilogue.cluster.running.locate import LocatedSystem, local_run_file, locate, run_file_behind, wait_for
from trilogue.cluster.running.status import gather_running, is_change_complete, record_in
from trilogue.cluster.status_types import SystemStatus
from trilogue.cluster.terminal import Progress, run, shell_command_line, warn


class UpResult(NamedTuple):
    run: files.RunFile
    was_running: bool
    overshadowed: str  # the data directory of another running system of `up`, or ""
    changed: dict[str, tuple[Any, Any]]  # the settings that changed on a running system: {name: (before, now)}
    http: str = ""  # the URL of the gateway that `up` started, if any
    warning: str = ""  # about a `trilogue dev` that hides this system
    other_rules: str = ""  # the retention rules that stay although `--keep` has not named them

    @property
    def report(self) -> dict[str, Any]:
        """The object that `trilogue up --json` prints."""
        return {
            "was_running": self.was_running,
            "cluster": self.run.cluster,
            **self.run.facts,
            "addresses": self.run.addresses,
            "token_file": self.run.token_file,
            "http": self.http or None,
            "changed": {name: {"before": was, "now": now} for name, (was, now) in self.changed.items()},
            **({"warning": self.warning} if self.warning else {}),
        }


def up(settings: Settings, ray_address: str | None, timeout_s: float, progress: Progress) -> UpResult:
    """Start the system in `settings.data`, or apply the settings if it is already running. Return when all partitions are open.

    Raises `DataError`, `LaunchError` or `UsageError`.
    """
    result = _up(settings, ray_address, timeout_s, progress)
    if result.run.started_by == "up":
        result = result._replace(warning=yield_to_up(settings.data))
    with reporting_applied_changes(result):
        return _add_copies_and_partitions(result, settings, timeout_s, progress)


@contextlib.contextmanager
def reporting_applied_changes(result: UpResult) -> Iterator[None]:
    """If a later step of the command fails, warn that the changes in `result` are in force all the same."""
    try:
        yield
    except BaseException:
        if applied := ", ".join(option_text(name, now) for name, (_, now) in result.changed.items()):
            warn(f"the command did not finish, but these settings were applied: {applied}")
        if result.warning:
            warn(result.warning)
        raise


def _add_copies_and_partitions(result: UpResult, settings: Settings, timeout_s: float, progress: Progress) -> UpResult:
    # Do not hold the lock meanwhile: another `up` may abandon the division, and `down` may stop the system.
    if settings.copies is not None and _is_adding_copies(result.run):
        add_copies(LocatedSystem.of(result.run), settings, timeout_s, progress)
    if settings.partitions is None:
        return result
    if (grown := grow(LocatedSystem.of(result.run), settings.partitions, timeout_s, progress)) is None:
        return result
    now = _current_addresses(result.run)
    run_file = replace(result.run, actors={name: now[name] for name in (*result.run.actors, *now) if name in now})
    return result._replace(run=run_file, changed={**result.changed, "partitions": grown})


def _is_adding_copies(run_file: files.RunFile) -> bool:
    """Ask the system, because a machine without stores does not get the changes of the record."""
    status = wait_for(lambda: _with_supervisor(run(gather_running(LocatedSystem.of(run_file)))), DEFAULT_LIMITS.come_back_ms)
    records = files.read_record(Path(run_file.data)), record_in(status) if status else None
    return any(record is not None and record.is_adding_copies for record in records)


def _up(settings: Settings, ray_address: str | None, timeout_s: float, progress: Progress) -> UpResult:
    check_platform()
    files.make_directory(settings.data)
    with startup.start_lock(settings.data):
        run_file = startup.find_alive(settings.data, progress)
        if run_file is None and ray_address is None:
            ray_address = head_of(settings.data)  # A private Ray would put all copies on this one of the cluster's machines.
        joins = run_file is None or _has_other_head(run_file, ray_address)
        if joins:
            run_file = _join(settings, ray_address, progress)
        if run_file is None:
            return _start(settings, ray_address, timeout_s, progress)
        check_same(settings, run_file, None if joins else ray_address)
        changed, other_rules = _change(settings, run_file, timeout_s, progress)
        if joins:
            run_file = _record_addresses_on_machines(run_file)
        else:  # Fetch the current addresses: the run file lacks a new actor until the Supervisor has connected to it.
            run_file = files.find_run_file(settings.data) or run_file
            record = files.read_record(settings.data)  # The run file may still list SessionActors that were removed.
            known = {name: at for name, at in run_file.actors.items() if record is None or name in files.actor_names(record)}
            run_file = replace(run_file, actors=known | _current_addresses(run_file))
        overshadowed = _other_system(settings.data)
        if run_file.started_by == "up" and (users := _register(settings.data)) is not None and not overshadowed:
            run_file.write(users)
        return UpResult(run_file, True, overshadowed, changed, other_rules=other_rules)


def _has_other_head(run_file: files.RunFile, ray_address: str | None) -> bool:
    """Return true if the Ray head has moved to `ray_address`.

    After such a move, the new head restarts the system automatically, provided that Ray keeps its own state in Redis.
    """
    if ray_address in (None, run_file.ray.address) or run_file.ray.temp_dir or not run_file.ray.address:
        return False
    try:
        head.check_reachable(run_file.ray.address)
    except LaunchError:
        return True
    return False


def _join(settings: Settings, ray_address: str | None, progress: Progress) -> files.RunFile | None:
    """Join the Ray cluster at `ray_address`. Return the run file if this data's system already runs there, else None."""
    if ray_address is None:
        return None
    progress(f"joining Ray at {ray_address}")
    if not is_connected():
        join(ray_address)
    adopt(settings.data, living_nodes())
    running = launcher.find_running(settings_of(data=settings.data, name=settings.name), data_is_given=True)
    if running is None:
        if moving.responding_system(settings.data) is not None:
            raise SettingsDiffer(f"the system is already running on another Ray: {move_advice(settings.data, ray_address)}")
        return None
    import ray

    run_file = running.run_file
    if not run_file.ray.temp_dir:
        address = ray_address if ray_address != head.AUTO else str(ray.get_runtime_context().gcs_address)
        run_file = replace(run_file, ray=files.RayRun(address))
    note(run_file)
    return run_file


def _current_addresses(run_file: files.RunFile) -> dict[str, str]:
    return {name: one["address"] for name, one in run(gather_running(LocatedSystem.of(run_file)))["actors"].items()}


def _record_addresses_on_machines(run_file: files.RunFile) -> files.RunFile:
    run_file = replace(run_file, actors=_current_addresses(run_file))
    hosts = set(map(placement.machine_of, run_file.actors.values()))
    note(run_file)
    on_each([node for node in living_nodes() if node.host in hosts], note, run_file)
    return run_file


def _request_for(settings: Settings, system: LocatedSystem) -> dict[str, Any]:
    """Return the settings for a CHANGE request. Raises `InvalidSettings` if the rules cannot change like that."""
    requested = changes(settings)
    if settings.keep_rules is None and settings.removed_rules is None:
        return requested
    status = wait_for(lambda: _with_supervisor(run(gather_running(system))), DEFAULT_LIMITS.come_back_ms)
    if not status or (record := record_in(status)) is None:
        raise LaunchError("no Supervisor responds, so the retention rules were not changed: see `trilogue status`")
    keep_rules.check_removed(record.keep_rules, settings.removed_rules or ())
    rules_after(settings, record)  # The Supervisor would refuse too, but not as a mistake in the options.
    return requested


def _other_rules(settings: Settings, record: files.ClusterRecord | None) -> str:
    """Return the rules that stay although `--keep` has not named them, as options, or ""."""
    if record is None or not (settings.keep_rules or settings.removed_rules):
        return ""
    others = [rule for rule in record.keep_rules if rule not in (settings.keep_rules or ())]
    return keep_rules.options_text(others) if others else ""


def _with_supervisor(status: SystemStatus) -> SystemStatus | None:
    return status if record_in(status) is not None else None


def _change(
    settings: Settings, run_file: files.RunFile, timeout_s: float, progress: Progress
) -> tuple[dict[str, tuple[Any, Any]], str]:
    """Send any new settings to the Supervisor, and wait until all partitions are open.

    Return {setting: (before, now)}, and the result of `_other_rules`.
    """
    system = LocatedSystem.of(run_file)
    requested = _request_for(settings, system)
    changed = run(request_supervisor(system, wire.Change(requested))) if requested else {}
    was, now = changed.get("stores", (0, 0))
    new = [files.store_name(number) for number in range(was + 1, now + 1)]
    _, copies = changed.get("copies", (0, 0))
    spares = changed.get("spare_sessions", (0, 0))
    progress("changing the system" if changed else "waiting until every partition accepts messages")

    def complete() -> SystemStatus | None:
        status = run(gather_running(system))
        return status if is_change_complete(status, new, copies, spares) else None

    if not (status := wait_for(complete, int(1000 * timeout_s))):
        subject = "the settings are applied, but a new actor or a partition" if changed else "the system is up, but a partition"
        raise LaunchError(f"{subject} is not open yet: see `{shell_command_line('status', '--data', run_file.data)}`")
    shown = {name: (was, now) for name, (was, now) in changed.items() if name in requested or name == "keep_rules"}
    return shown, _other_rules(settings, record_in(status))


def _start(settings: Settings, ray_address: str | None, timeout_s: float, progress: Progress) -> UpResult:
    overshadowed = _other_system(settings.data)
    users = None if overshadowed else files.writable_user_run_file()
    if ray_address is not None:
        settings = startup.sized_for_cluster(settings)
    if settings.removed_rules:
        stored = files.read_record(settings.data)
        keep_rules.check_removed(stored.keep_rules if stored is not None else (), settings.removed_rules)
    startup.check_free(settings)

    def on_ray_started(ray_run: files.RayRun) -> None:
        startup.note_start(settings, ray_run, "up", users)
        _register(settings.data)

    try:
        if ray_address is not None:
            ray_run = files.RayRun(ray_address)
            on_ray_started(ray_run)
        else:
            progress("starting Ray")
            ray_run = start_head(settings.data, on_ray_started, timeout_s, head.prepare_join)
            join(ray_run.address, head.head_environment(Path(ray_run.token_file)))
        desired, _ = start_system(settings, ray_run, "up", timeout_s=timeout_s, users=users, progress=progress)
    except NeedsRescue:
        raise  # Leave the system running, because a rescue needs its stores.
    except BaseException:
        # Remove the run files last: if this process is killed meanwhile, `down` can still find the leftovers.
        if (run_file := files.find_run_file(settings.data)) is not None:
            end_head(run_file.ray, settings.data)
            files.remove_run_files(run_file)
        raise
    written = files.find_run_file(settings.data)
    if written is None:
        raise LaunchError(f"the system of {settings.data} was stopped while it was starting: start it again")
    return UpResult(written, False, overshadowed, {}, other_rules=_other_rules(settings, desired.record))


def check_same(settings: Settings, run_file: files.RunFile, ray_address: str | None) -> None:
    """Raise `SettingsDiffer` if the settings differ from the running system's in a way that needs a restart."""
    stop_first = f"`{shell_command_line('down', '--data', settings.data)}` first"
    if ray_address is not None and ray_address != head.AUTO and not is_same_address(ray_address, run_file.ray.address):
        where = f"on the Ray at {run_file.ray.address}" if run_file.ray.address else "inside a program"
        can_move = run_file.ray.address and not run_file.ray.temp_dir and run_file.started_by == "up"
        remedy = "add --move to move it" if can_move else stop_first
        raise SettingsDiffer(f"the system is already running {where}: omit --ray-address, or {remedy}")
    record = files.read_record(settings.data)
    if record is not None:
        address = next(iter(run_file.addresses), "")
        if record.places is not None:  # Take the first store's port from the record, because that store may be down.
            address = f"{address.rpartition(':')[0]}:{record.places.ports.get(files.store_name(1), 0)}"
        check_running(settings, record, address, stop_first)


def _other_system(data: Path) -> str:
    """Return the data directory of another system that `up` has started and that runs, or ""."""
    for directory, path in systems_of_up().items():
        with contextlib.suppress(TrilogueError):
            if directory != data.resolve() and (other := files.read_run_file(path)) is not None and is_responding(other):
                return other.data
    return ""


def _register(data: Path) -> Path | None:
    """Make the system known to this user's clients and commands, and return the user's run file, if that is writable."""
    if (users := files.writable_user_run_file()) is not None:
        record_up(data)
    return users


def down(address: str | None, data: Path | None, progress: Progress) -> files.RunFile | None:
    """Stop a system that `up` started or a program left behind. Return its run file, or None if it was not running.

    Raises `LaunchError` if the program that launched the system still runs, or if the system was started on another machine.
    """
    run_file = _find_run_file_to_stop(address, data)
    stopped = _stop(run_file, progress) if run_file is not None else None
    if directory := (Path(run_file.data) if run_file is not None else data):
        forget_peers(directory)
    return stopped


def _stop(run_file: files.RunFile, progress: Progress) -> files.RunFile | None:
    file_owners.refuse_root(Path(run_file.data), "run.json")
    if run_file.started_by == "launch":
        if not _is_only_silent(run_file) and startup.find_alive(Path(run_file.data)) is None:
            return None
        if _has_program(run_file):
            raise LaunchError(
                f"a program launched the system of {run_file.data}: stop that program (`trilogue dev` with Ctrl-C), "
                "or call its cluster.shutdown()"
            )
    if run_file.ray.session_id:
        progress("stopping the actors and Ray")
        startup.end_workers(run_file)
        ended = end_head(run_file.ray, Path(run_file.data)) > 0
    else:
        progress(f"stopping the actors on Ray at {run_file.ray.address}")
        ended = _stop_on_joined_ray(run_file)
    files.remove_run_files(run_file)
    return run_file if ended else None


def _is_only_silent(run_file: files.RunFile) -> bool:
    """Return whether a shared Ray still has the system although no actor responds, as when its nodes install packages.

    Raises `LaunchError` if its Supervisor stays silent.
    """
    if run_file.ray.temp_dir or not run_file.ray.address or is_responding(run_file):
        return False
    try:
        if not is_connected():
            join(run_file.ray.address)
    except LaunchError:
        return False
    with contextlib.suppress(SettingsDiffer):  # That Ray now runs another system.
        return launcher.find_running(settings_of(data=run_file.data), data_is_given=True) is not None
    return False


def _has_program(run_file: files.RunFile) -> bool:
    """Return whether the program that launched this system still runs, or any job is inside its `with launch()` block."""
    ray_run, record = run_file.ray, files.read_record(Path(run_file.data))
    if ray_run.temp_dir or not ray_run.address or record is None:
        return True  # Such a system would have ended with its program.
    if files.LAUNCHER in ray_run.pids and ray_run.boot == head.boot_mark() and head.alive(ray_run.pids[files.LAUNCHER]):
        return True
    if not is_connected():
        join(ray_run.address)
    from trilogue.cluster.on_ray.holds import is_held

    return not wait_for(lambda: not is_held(record.namespace), DEFAULT_LIMITS.ray_restart_ms)


def _find_run_file_to_stop(address: str | None, data: Path | None) -> files.RunFile | None:
    if address is None and not os.environ.get("TRILOGUE_ADDRESS"):
        run_file = local_run_file(data)
        if run_file is None and data is None and node_data() is not None:
            with contextlib.suppress(Unavailable):
                host = placement.machine_of(locate(None, None).addresses[0])
                raise LaunchError(f"this node has none of the system's stores: run `trilogue down` on {host}")
        if run_file is None or not os.environ.get("TRILOGUE_TOKEN_FILE"):
            return run_file
    found = locate(address, data)
    found.trust.need_all_rights("stop the system")
    run_file = run(run_file_behind(found))
    if run_file is None:
        raise LaunchError(f"the system at {found.addresses[0]} was not started on this machine: run `trilogue down` there")
    if not {*found.trust.tokens()} & {*LocatedSystem.of(run_file).trust.tokens()}:
        # Check the token here: the run file was found by its address, so no actor has checked the token yet.
        raise NotAuthorized(
            f"TRILOGUE_TOKEN_FILE does not hold the token of the system at {found.addresses[0]}: nothing was stopped; "
            "unset TRILOGUE_TOKEN_FILE, or set it to that system's token file"
        )
    return run_file


def _stop_on_joined_ray(run_file: files.RunFile) -> bool:
    """Stop the actors of a system that joined an existing Ray cluster. Return false if it had no actors there."""
    try:
        if not is_connected():
            join(run_file.ray.address)
    except LaunchError as error:
        if is_responding(run_file):
            raise LaunchError(
                f"the system is running, and only Ray can stop it: {error} Or run `ray stop` on each machine"
            ) from None
        return False
    cluster = launcher.find_running(settings_of(data=run_file.data), data_is_given=True)
    if cluster is None:
        return False
    cluster.shutdown()
    return True
