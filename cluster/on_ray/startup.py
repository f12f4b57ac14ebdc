"""Starts and stops a system on the Ray that this process is connected to, and cleans up after a system that died.

The settings, the data directory, the addresses and the Redis servers are checked before any actor is created. A system is alive
if one of its actors responds, after a brief wait for restarting or exiting processes.

A failed start stops the actors that it created, unless `trilogue rescue` needs them after `up`. Only processes that were
started for the system are stopped, and data is never removed.
"""

import contextlib
import os
import shutil
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

from trilogue.actors.config import NOBODY, Credentials
from trilogue.actors.journal.identity import try_lock
from trilogue.actors.journal.media.redis_address import parse_redis_url
from trilogue.actors.protocol.errors import (
    DirectoryInUse,
    DirectoryUnusable,
    InvalidSettings,
    LaunchError,
    NotAuthorized,
    ServerUnusable,
    SettingsDiffer,
    TrilogueError,
    counted,
)
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.actors.runtime.locks import DirectoryLock
from trilogue.actors.runtime.system_calls import check_platform
from trilogue.actors.status import StoreStatus
from trilogue.cluster import files, machines, restoring, starting
from trilogue.cluster.autoscaling import marked, marked_for_start, scaling_of, warn_of_autoscaler
from trilogue.cluster.config.addresses import check_host, check_node_addresses, choose_ports, listening
from trilogue.cluster.config.partitions import partitions_for
from trilogue.cluster.config.placement import RayNode, check_on, homes_for, own_directory, plan, spot_warning
from trilogue.cluster.config.settings import Settings, open_data, redis_credentials, split_listen
from trilogue.cluster.control.register_keeper import SILENT
from trilogue.cluster.directory_owners import owners_in
from trilogue.cluster.file_owners import RECORD_MARKER, refuse_root
from trilogue.cluster.files import STANDBY, SUPERVISOR, ClusterRecord, Desired, RayRun, RunFile, store_names
from trilogue.cluster.machines import System, living_nodes, on_all, on_each, others
from trilogue.cluster.on_ray.head import AUTO, alive, boot_mark, end_head, keep_logs, members, name_of, wait_for_actors
from trilogue.cluster.ray_support.node_tasks import wait_until_installed
from trilogue.cluster.running.locate import LocatedSystem, first_responding_address, stop_workers, wait_for
from trilogue.cluster.running.outside_stores import check_new_servers, former_directory, refuse_copy, retire
from trilogue.cluster.status_types import STILL_STARTING, RegisterStatus, SupervisorStatus
from trilogue.cluster.terminal import Progress, one_line, run, shell_command_line, warn, write_lines


class NeedsRescue(LaunchError):
    """The stores are running, but no partition can open because too many voters of the metadata quorum lost their data."""


# ---------------------------------------------------------------------- checks before startup


@contextlib.contextmanager
def start_lock(data: Path) -> Iterator[None]:
    """Serialize starts on one data directory: a second start waits, and then finds the running system. Raises `DirectoryInUse`
    on timeout, `DirectoryUnusable` if the directory is not writable, and `LaunchError` on an unsupported platform."""
    check_platform(on_ray=False)
    if os.path.exists(data / RECORD_MARKER):  # A program may begin a system of its own anywhere.
        refuse_root(data)
    lock = _lock_when_free(data, True, DEFAULT_LIMITS.start_lock_wait_ms)
    try:
        yield
    finally:
        lock.release()


def _lock_when_free(directory: Path, allow_tmpfs: bool, wait_ms: int) -> DirectoryLock:
    """Lock the directory, waiting up to `wait_ms` for another process to release it. Raises `DirectoryInUse`."""

    def lock() -> DirectoryLock | None:
        with contextlib.suppress(DirectoryInUse):
            return try_lock(directory, allow_tmpfs=allow_tmpfs)
        return None

    return wait_for(lock, wait_ms) or try_lock(directory, allow_tmpfs=allow_tmpfs)


def find_alive(data: Path, progress: Progress = lambda _: None) -> RunFile | None:
    """Return the run file of the system running on `data`, or None if there is none. Cleans up after a dead system."""
    known = files.find_run_file(data)
    if known is None:
        return None
    if (record := files.read_record(data)) is not None and record.unmigrated:
        from trilogue.cluster.on_ray.migration import check_stopped

        # Check this first: such a system does not respond to this program, so it would look dead even if it runs.
        check_stopped(record, data)
    is_alive = _recovers_on_own_head(known, progress) if known.ray.session_id else _is_alive_on_other_ray(known, progress)
    if is_alive:
        return files.find_run_file(data) or known
    progress("cleaning up after a system that died")
    clean(known)
    return None


def _recovers_on_own_head(known: RunFile, progress: Progress) -> bool:
    """For a system on a Ray head that `up` started, return whether it responds within `come_back_ms`.

    If the run file lists no actors, `up` was killed during startup, and the system counts as dead.
    """

    def poll() -> str:
        if not known.actors or not _head_is_alive(known.ray):
            return "dead"
        now = files.find_run_file(Path(known.data)) or known
        if is_responding(now):
            return "alive"
        progress("waiting for actors that are being restarted")
        return ""

    return wait_for(poll, DEFAULT_LIMITS.come_back_ms) == "alive"


def _is_alive_on_other_ray(known: RunFile, progress: Progress) -> bool:
    """For a system on a Ray cluster that `up` did not start, return whether it responds and will keep running.

    This includes a system without Ray. A cluster that `launch` started exits soon after the launching program is killed. In
    that case, wait for the system to stop.
    """
    program = known.ray.pids.get(files.PROGRAM, 0)
    is_dying = program > 0 and known.ray.boot == boot_mark() and not alive(program)

    def has_stopped() -> bool:
        if not is_responding(known):
            return True
        if is_dying:
            progress("waiting for the Ray of a killed program to exit")
        return False

    return not wait_for(has_stopped, DEFAULT_LIMITS.ray_restart_ms if is_dying else 0)


def _head_is_alive(ray_run: RayRun) -> bool:
    """Return whether the head's raylet and GCS are running. If either has died, the actors exit within a minute."""
    return {"raylet", "gcs_server"} <= {name_of(process) for process in members(ray_run)}


def is_responding(known: RunFile) -> bool:
    try:
        return bool(run(first_responding_address(known.addresses, LocatedSystem.of(known).trust)))
    except TrilogueError as error:
        # An expired certificate must not make a live system look dead, because that system would then be cleaned up.
        return bool(known.tls) and isinstance(error, NotAuthorized) and known.tls in str(error)


def clean(known: RunFile) -> None:
    if known.ray.session_id:
        end_head(known.ray, Path(known.data))
    elif known.ray.pids.get(files.PROGRAM):
        keep_logs(known.ray.temp_dir, Path(known.data))
    files.remove_run_files(known)


def sized_for_cluster(settings: Settings) -> Settings:
    if settings.partitions is not None or files.read_record(settings.data) is not None:
        return settings
    nodes = living_nodes()
    nodes = nodes if settings.on else marked(nodes, scaling_of(nodes))
    nodes = [node for node in nodes if node.has.issuperset(settings.on or ()) and not node.is_releasable]
    hosts, cores = len({node.host for node in nodes}), int(sum(node.cpus for node in nodes))
    return replace(settings, partitions=partitions_for(hosts, cores or hosts))  # Nodes may offer Ray no CPU.


def _advice_for(running: RunFile) -> str:
    if running.started_by != "launch":
        return f"use it as it is, or end it first (`{shell_command_line('down', '--data', running.data)}`)"
    return (
        "use it as it is, or end the program that launched it. If this is a web server with several workers or a reloader, "
        'each of its processes calls launch(): see "In a web server" in docs/guides/messages/launching.md'
    )


def check_free(settings: Settings) -> None:
    """Raise if a running system uses the data, or if an address, a directory or a Redis server is unusable.

    Also cleans up after a dead system, refuses a backup, and applies ``migration`` if it is needed. Only this machine
    is checked: stores on other machines check their own directories when they start.
    """
    if (known := find_alive(settings.data)) is not None:
        raise DirectoryInUse(f"{settings.data} is in use by the running system at {known.addresses[0]}: {_advice_for(known)}")
    restoring.check_no_backup(settings.data)
    recorded, stores = owners_in(str(settings.data))
    if recorded and (error := files.overwritten_error(str(settings.data), recorded, stores)):
        raise error
    _check_copy(settings)
    record, _ = open_data(settings)
    if record.unmigrated:
        from trilogue.cluster.on_ray.migration import migrate_data

        migrate_data(settings.data)
    _check_start(settings, record)
    for directory in (Path(own_directory(record, name, settings.data)) for name in store_names(record)):
        if directory.is_dir():
            _lock_when_free(directory, settings.allow_tmpfs, DEFAULT_LIMITS.directory_lock_wait_ms).release()


def _check_copy(settings: Settings) -> None:
    """Raise `DirectoryInUse` if the directory is a copy that would use its original's stores, unless it has moved."""
    if (record := files.read_record(settings.data)) is None:
        return
    if not settings.data_moved:
        refuse_copy(record, settings.data)
    elif (former := former_directory(record, settings.data)) is not None:
        if (known := files.find_run_file(former)) is not None and is_responding(known):
            raise DirectoryInUse(f"{settings.data} has not moved: its original {former} is running, and uses the same stores")
        retire(former, settings.data)


def _check_start(settings: Settings, record: ClusterRecord) -> None:
    if settings.listen is not None:
        host, first = split_listen(settings.listen)
        check_host(host)
        if first:
            choose_ports(files.actor_names(record), host, first, {})
    check_new_servers(record, settings.data)
    machines.check_tls(record)
    if record.places is None:
        _check_disk(settings)
    if record.is_from_backup:
        if not settings.expire_restored and (danger := restoring.retention_danger(record)):
            raise InvalidSettings(danger)
        restoring.check_directories(str(settings.data), record)
        if (settings.data / restoring.FOLDER).exists() and any(map(record.server_of, store_names(record))):
            restoring.check_servers(settings.data, record, redis_credentials())
        if (settings.data / restoring.FOLDER).exists():  # The first store stays on this machine.
            _check_disk(replace(settings, data=Path(own_directory(record, restoring.FOLDER, settings.data))))


def credentials_for_running(settings: Settings, record: ClusterRecord) -> Credentials:
    """Return the stores' Redis credentials. Raises a `DataError` if the stores could not restart with these settings."""
    _check_disk(settings)
    if not (servers := {name: server for name in store_names(record) if (server := record.server_of(name))}):
        return NOBODY
    from trilogue.actors.journal.media.redis import check_server

    credentials, refusals = redis_credentials(), []
    for name, server in servers.items():
        try:
            check_server(parse_redis_url(server), credentials, record.cluster, name)
        except ServerUnusable as error:
            refusals.append(error)
    if len(refusals) == len(servers):  # A single server may be down.
        raise refusals[0]
    return credentials


def _check_disk(settings: Settings) -> None:
    """Raise `DirectoryUnusable` if the data directory cannot hold stores, for example because it is on tmpfs."""
    probe = settings.data / "probe"
    try:
        try_lock(probe, allow_tmpfs=settings.allow_tmpfs).release()
    except DirectoryUnusable as error:
        raise DirectoryUnusable(str(error).replace(str(probe), str(settings.data))) from None
    finally:
        shutil.rmtree(probe, ignore_errors=True)


# ---------------------------------------------------------------------- startup


def note_start(settings: Settings, ray_run: RayRun, started_by: str, users: Path | None = None) -> RunFile:
    """Write a run file without actors before startup, so that `down` can clean up if this process is killed. `users` is the
    path of the user's own run file, which `down` reads when run without --data."""
    record, _ = open_data(settings)
    known = RunFile(record.cluster, str(settings.data), str(settings.data / "token"), started_by, ray_run, tls=record.tls)
    for path in filter(None, (files.data_run_file(settings.data), users)):
        known.write(path)
    return known


def start_system(
    settings: Settings,
    ray_run: RayRun,
    started_by: str,
    *,
    timeout_s: float,
    users: Path | None = None,
    progress: Progress = lambda _: None,
) -> tuple[Desired, RunFile]:
    """Create all actors on the connected Ray, and wait until all partitions are open.

    Raises `SettingsDiffer` if another system was started on this Ray concurrently. That system keeps running. If a store cannot
    serve, its `DataError` is raised. Raises `LaunchError` if startup exceeds `timeout_s`. After a failure, this function stops
    the actors, unless `up` started the head. In that case `up` itself stops the whole Ray, and then removes the run files.
    """
    import ray

    from trilogue.cluster.actor_classes import deployment_of
    from trilogue.cluster.on_ray.holds import forget_unfinished_stops

    paths = [path for path in (files.data_run_file(settings.data), users) if path is not None]
    context = ray.get_runtime_context()
    here = context.get_node_id()
    # This node may be the only one, which nothing has waited for yet, and the placement asks it about the autoscaler.
    wait_until_installed([node for node in living_nodes() if node.node_id == here])
    desired = _desired(settings, tuple(map(str, paths)), started_by)
    homes = {*desired.places.hosts.values()} - {*desired.record.drained}
    wait_until_installed([node for node in living_nodes() if node.host in homes])
    deadline = time.monotonic() + timeout_s  # Waits for slow nodes do not count.
    ray_run = ray_run if ray_run.address not in ("", AUTO) else replace(ray_run, address=str(context.gcs_address))
    forget_unfinished_stops(desired.record.namespace)
    known = note_start(settings, ray_run, started_by)
    try:
        stores, sessions = len(store_names(desired.record)), len(files.session_names(desired.record))
        progress(f"creating {counted(stores, 'store')} and {counted(sessions, 'SessionActor')}")
        deployment = deployment_of(desired, here)
        # Wait for free resources: a system that has just stopped may still hold them.
        wait_for(lambda: not deployment.lacking(), DEFAULT_LIMITS.ray_restart_ms)
        if lacks := deployment.lacking():
            raise LaunchError(lacks)
        # Create the Supervisor first, because `down` uses it to find the system and the names of all other actors.
        supervisor = deployment.create(SUPERVISOR)
        names = files.actor_names(desired.record)
        handles = {name: supervisor if name == SUPERVISOR else deployment.create(name) for name in names}
        if absent := [name for name, handle in handles.items() if handle is None]:
            progress(f"continuing without {', '.join(absent)}: their machines are not in this Ray cluster, or drained")
        places = _wait_for_places({name: handle for name, handle in handles.items() if handle is not None}, deadline, progress)
        known = replace(
            known,
            logs=places[SUPERVISOR].logs,
            actors={name: place.address for name, place in places.items()},
            processes={name: place.pid for name, place in places.items()},
        )
        running: Desired = ray.get(supervisor.desired.remote())
        # Concurrent starts use the same actor names, so this Supervisor may belong to another start.
        if running.data != desired.data:
            raise SettingsDiffer(f"this Ray cluster has just started to run the system in {running.data}: use another cluster")
        on_servers = {name: handles[name] for name in store_names(desired.record) if desired.record.server_of(name)}
        _wait_for_partitions(desired, supervisor, deadline, progress, _report_unopened(on_servers))
    except BaseException as error:
        if isinstance(error, NeedsRescue) and started_by == "up":
            for path in paths:
                known.write(path)
        elif not ray_run.session_id:
            if not isinstance(error, SettingsDiffer):
                end_actors(desired)
            files.remove_run_files(known)
        if isinstance(error, ray.exceptions.RayError):
            raise LaunchError(f"the actors did not start: {one_line(error)}") from None
        raise
    for path in paths:
        known.write(path)
    on_each(others(desired.record, living_nodes()), machines.note, known)
    return desired, known


def _desired(settings: Settings, run_files: tuple[str, ...], started_by: str) -> Desired:
    """Place the system's actors on this Ray, and write the ClusterRecord to each machine that has stores."""
    import ray

    nodes = marked_for_start(settings, living_nodes())
    here_id = ray.get_runtime_context().get_node_id()
    here = next((node for node in nodes if node.node_id == here_id), nodes[0])
    record, _ = open_data(settings)
    check_node_addresses((node.host for node in homes_for(record, nodes)), (node.host for node in nodes))
    record, token = open_data(settings, len(homes_for(record, nodes)))
    credentials = starting.credentials_for(record)
    with machines.placing_restored_store(record, settings, credentials, nodes):
        hosts = plan(record, nodes, here, machines.find_stores(record, settings.data, nodes))
        check_on(record, hosts, nodes)
        _warn_of_shared_fates(record, settings.data, hosts, nodes)
        warn_of_autoscaler(record, hosts, nodes)
        host, first = listening(settings.listen, len({here.host, *hosts.values()}), here.host)
        if record.tls:
            on_all(others(record._replace(places=files.Places(hosts, {})), nodes), machines.check_tls, record)
        record = starting.record_start(settings, record, hosts, host, first)
        machines.keep_on_all(others(record, nodes), settings.data, System(record, token))
    return Desired(record, str(settings.data), token, host, run_files, started_by, settings.allow_tmpfs, credentials)


def _warn_of_shared_fates(record: ClusterRecord, data: Path, hosts: dict[str, str], nodes: list[RayNode]) -> None:
    """Warn if copies on different machines would still be lost together."""
    if warning := spot_warning(record, hosts, nodes):
        warn(warning)
    homes = [node for node in nodes if node.host in hosts.values()]
    if len(set(hosts.values())) > 1 and not record.urls and len(shared := machines.sharing(data, homes)) > 1:
        advice = "for independent copies, give --data a directory on each machine's own disk"
        warn(f"{', '.join(sorted(shared))} share {data}, so their copies are on one file system: {advice}")


def _wait_for_places(handles: dict[str, Any], deadline: float, progress: Progress) -> dict[str, Any]:
    """Wait until every actor is listening, and return {name: `Place`}. Raises the error of the first actor that fails."""
    import ray

    calls = {handle.place.remote(): name for name, handle in handles.items()}
    places: dict[str, Any] = {}
    while calls:
        done, _ = ray.wait(list(calls), timeout=max(0.0, deadline - time.monotonic()))
        if not done:
            raise LaunchError(f"not started in time: {', '.join(sorted(calls.values()))}; try again, or check the logs")
        for call in done:
            name = calls.pop(call)
            try:
                places[name] = ray.get(call)
            except ray.exceptions.RayTaskError as error:
                if isinstance(error.cause, TrilogueError):
                    raise error.cause from None
                raise
            except ray.exceptions.ActorUnavailableError:
                # Ray is restarting the actor, so retry.
                time.sleep(DEFAULT_LIMITS.wait_look_ms / 1000)
                calls[handles[name].place.remote()] = name
        progress(f"{len(places)} of {len(handles)} actors are up")
    return {name: places[name] for name in handles}


def _report_unopened(stores: dict[str, Any]) -> list[str]:
    """For each store that is waiting for its Redis server, print a line with the remedy. Return these lines.

    Startup continues: a spare may replace the store, and the store opens as soon as its server is fixed.
    """
    lines = []
    for name, handle in stores.items():
        if handle is None or not (results := call_actor(handle, "status")):
            continue
        status: StoreStatus = results[0]
        if status["journal"] is None:
            lines.append(f"{name}: {status['state']}")
            write_lines(f"trilogue: {lines[-1]}", stderr=True)
    return lines


def _wait_for_partitions(desired: Desired, supervisor: Any, deadline: float, progress: Progress, unopened: list[str]) -> None:
    """On timeout, the `LaunchError` also names the first store that waits for Redis (`unopened`)."""
    silence_counts_s = time.monotonic() + DEFAULT_LIMITS.register_gone_ms / 1000

    def is_certain(register: RegisterStatus) -> bool:
        # The stores have just started, and the Supervisor may have counted their silence from its own start.
        return SILENT not in register["gone"].values() or time.monotonic() >= silence_counts_s

    def status() -> SupervisorStatus | None:
        return results[0] if (results := call_actor(supervisor, "status")) else None

    problem, lost = starting.wait_for_partitions(status, deadline, DEFAULT_LIMITS.wait_look_ms / 1000, is_certain, progress)
    if problem:
        raise _needs_rescue(desired.data, lost) if lost else LaunchError("; ".join([problem, *unopened[:1]]))


def _needs_rescue(data: str, register: RegisterStatus) -> NeedsRescue:
    gone = {name: why for name, why in register["gone"].items() if why != STILL_STARTING}
    what = ", ".join(f"{name} ({why})" for name, why in gone.items())
    lost = (word for name in gone for word in ("--lost", name))
    return NeedsRescue(
        f"no partition can open: too few stores of the metadata quorum ({', '.join(register['stores'])}) still have their "
        f"data: {what}; `{shell_command_line('down', '--data', data)}` and put their directories back, or, if they are "
        f"permanently lost, `{shell_command_line('rescue', '--data', data, *lost)}`"
    )


def call_actor(actor: Any, *methods: str) -> list[Any] | None:
    """Call the actor's `methods` through Ray and return their results. Return None if Ray is restarting the actor."""
    import ray

    try:
        calls = [getattr(actor, method).remote() for method in methods]
        found: list[Any] = ray.get(calls, timeout=DEFAULT_LIMITS.ray_answer_ms / 1000)
        return found
    except ray.exceptions.GetTimeoutError, ray.exceptions.ActorUnavailableError:
        return None


# ---------------------------------------------------------------------- shutdown


def end_workers(known: RunFile) -> None:
    """Try to stop all handler workers, letting them finish their pending commits first."""
    with contextlib.suppress(TrilogueError):
        run(stop_workers(LocatedSystem.of(known)))


def end_actors(desired: Desired) -> None:
    """Kill every actor of the system and wait for them to exit. That is safe, because every acked message is on disk."""
    import ray

    from trilogue.cluster.on_ray.workers import actors_of

    known = files.find_run_file(Path(desired.data))
    if known is not None:
        end_workers(known)
    with contextlib.suppress(ray.exceptions.RayError):
        for worker in actors_of(desired.record.namespace):
            worker.kill()
    actors: dict[str, Any] = {}
    for name in dict.fromkeys([*reversed(files.actor_names(desired.record)), *(known.actors if known is not None else ())]):
        with contextlib.suppress(ValueError, ray.exceptions.RayError):
            actors[name] = ray.get_actor(name, namespace=desired.record.namespace)
    for name in {SUPERVISOR, STANDBY} & actors.keys():
        with contextlib.suppress(ray.exceptions.RayError):
            call_actor(actors[name], "rest")  # Stop supervision first, or the Supervisor would recreate the killed actors.
    for actor in actors.values():
        with contextlib.suppress(ray.exceptions.RayError):
            ray.kill(actor, no_restart=True)
    if known is not None:
        wait_for_actors(known.processes.values(), DEFAULT_LIMITS.ray_restart_ms)
        on_each(others(desired.record, living_nodes()), files.remove_run_files, known, timeout_ms=DEFAULT_LIMITS.ray_answer_ms)
