"""Starts a system on the Ray that this process is connected to, ends one, and cleans up after one that died.

1. Before an actor is created, the settings, the data directory, the addresses and the Redis servers are checked.
2. A system is alive if one of its actors answers. Actors that Ray is restarting, and processes that are ending, get some time.
3. A start that fails ends the actors that it has created. Only if `up` started them, and `trilogue rescue` is needed, they go
   on running for it. Only processes that were started for the system are ended, and data is never removed.
"""

from __future__ import annotations

import contextlib
import shutil
import sys
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

from trilogue.actors.config import NOBODY
from trilogue.actors.journal import try_lock
from trilogue.actors.journal.media.redis_place import WITNESS, parse_place
from trilogue.actors.locks import DirectoryLock
from trilogue.actors.platforms import check_platform
from trilogue.actors.protocol.errors import (
    DirectoryInUse,
    DirectoryUnusable,
    LaunchError,
    NotAuthorized,
    SettingsDiffer,
    TrilogueError,
    counted,
)
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.cluster.asking import Known, first_that_answers, stop_workers, wait_for
from trilogue.cluster.files import (
    PROGRAM,
    STANDBY,
    SUPERVISOR,
    ClusterRecord,
    Desired,
    Places,
    RayRun,
    RunFile,
    actor_names,
    data_run_file,
    find_run_file,
    read_record,
    remove_run_files,
    session_names,
    store_names,
    write_record,
)
from trilogue.cluster.machines import System, check_tls, find_stores, keep, living_nodes, note, on_each, others
from trilogue.cluster.placement import check_host, check_on, choose_ports, fitting, listening, own_directory, plan
from trilogue.cluster.ray_head import AUTO, alive, boot_mark, end_head, keep_logs, members, name_of, wait_for_actors
from trilogue.cluster.settings import Settings, open_data, partitions_for, redis_credentials, split_listen
from trilogue.cluster.terminal import Progress, one_line, run, to_paste


class NeedsRescue(LaunchError):
    """The stores run, but too many of those that keep the register have lost their data: no partition can open."""


# ---------------------------------------------------------------------- before a start


@contextlib.contextmanager
def start_lock(data: Path) -> Iterator[None]:
    """Lets one start at a time use a data directory: a second one waits, and then finds the system that runs.

    Raises `DirectoryInUse` if that takes too long, `DirectoryUnusable` for a directory that takes no files, and `LaunchError`
    on an unsupported platform.
    """
    check_platform()
    lock = _lock_when_free(data, True, DEFAULT_LIMITS.start_lock_wait_ms)
    try:
        yield
    finally:
        lock.release()


def _lock_when_free(directory: Path, allow_tmpfs: bool, wait_ms: int) -> DirectoryLock:
    """Lock the directory; wait up to `wait_ms` for another process to free it, then raise `DirectoryInUse`."""

    def lock() -> DirectoryLock | None:
        with contextlib.suppress(DirectoryInUse):
            return try_lock(directory, allow_tmpfs=allow_tmpfs)
        return None

    return wait_for(lock, wait_ms) or try_lock(directory, allow_tmpfs=allow_tmpfs)


def find_alive(data: Path, progress: Progress = lambda _: None) -> RunFile | None:
    """The run file of the system that runs on this data; None when none does. Cleans up after one that died."""
    known = find_run_file(data)
    if known is None:
        return None
    if (record := read_record(data)) is not None and record.unmigrated:
        from trilogue.cluster.migration import check_stopped

        check_stopped(record, data)  # An earlier release does not respond to this one, and must not be taken for dead.
    is_alive = _comes_back(known, progress) if known.ray.session_id else _stays(known, progress)
    if is_alive:
        return find_run_file(data) or known
    progress("cleaning up after a system that died")
    clean(known)
    return None


def _comes_back(known: RunFile, progress: Progress) -> bool:
    """Whether a system on a Ray head that `up` started answers now, or after some time. If its run file has no actors, the `up`
    that was starting it was killed."""

    def look() -> str:
        if not known.actors or not _head_is_alive(known.ray):
            return "dead"
        now = find_run_file(Path(known.data)) or known
        if answers(now):
            return "alive"
        progress("waiting for actors that are being restarted")
        return ""

    return wait_for(look, DEFAULT_LIMITS.come_back_ms) == "alive"


def _stays(known: RunFile, progress: Progress) -> bool:
    """Whether a system on any other Ray answers, and will go on: a private Ray ends soon after its program, so if that was
    killed, this waits for the end."""
    program = known.ray.pids.get(PROGRAM, 0)
    is_dying = program > 0 and known.ray.boot == boot_mark() and not alive(program)

    def is_over() -> bool:
        if not answers(known):
            return True
        if is_dying:
            progress("waiting for the end of a program that was killed")
        return False

    return not wait_for(is_over, DEFAULT_LIMITS.ray_restart_ms if is_dying else 0)


def _head_is_alive(ray_run: RayRun) -> bool:
    """Whether the head has its raylet and its GCS. Without one of them its actors end within a minute."""
    return {"raylet", "gcs_server"} <= {name_of(process) for process in members(ray_run)}


def answers(known: RunFile) -> bool:
    """Whether one of the system's actors answers now."""
    try:
        return bool(run(first_that_answers(known.addresses, Known.of(known).trust)))
    except TrilogueError as error:
        # It must not be taken for dead, and cleaned up, because a certificate has expired.
        return bool(known.tls) and isinstance(error, NotAuthorized) and known.tls in str(error)


def clean(known: RunFile) -> None:
    """Remove what is left of a dead system: its processes, its Ray's temporary directory, its run files."""
    if known.ray.session_id:
        end_head(known.ray, Path(known.data))
    elif known.ray.pids.get(PROGRAM):
        keep_logs(known.ray.temp_dir, Path(known.data))
    remove_run_files(known)


def sized_for_cluster(settings: Settings) -> Settings:
    """Return the settings with the default partitions for the Ray that this process has joined, if the data is new."""
    if settings.partitions is not None or settings.spread is False or read_record(settings.data) is not None:
        return settings
    nodes = [node for node in living_nodes() if node.has.issuperset(settings.on or ())]
    machines, cores = len({node.host for node in nodes}), int(sum(node.cpus for node in nodes))
    return replace(settings, partitions=partitions_for(machines, cores))


def check_free(settings: Settings) -> None:
    """Raise if a running system uses the data, or if an address, a directory or a Redis server cannot be used.

    Cleans up after a system that died, and migrates the data of an earlier release. It can check this machine alone: on
    others each store checks its own directory when it starts.
    """
    if (known := find_alive(settings.data)) is not None:
        raise DirectoryInUse(
            f"{settings.data} is in use by the running system at {known.addresses[0]}: use it as it is, or end it first "
            f"(`{to_paste('down', '--data', settings.data)}` if `up` started it)"
        )
    record, _ = open_data(settings)
    if record.unmigrated:
        from trilogue.cluster.migration import migrate_data

        migrate_data(settings.data)
    if settings.listen is not None:
        host, first = split_listen(settings.listen)
        check_host(host)
        if first:
            choose_ports(actor_names(record), host, first, {})
    _check_servers(settings, record)
    check_tls(record)
    if record.places is None:
        _check_disk(settings)
    for directory in (Path(own_directory(record, name, settings.data)) for name in store_names(record)):
        if directory.is_dir():
            _lock_when_free(directory, settings.allow_tmpfs, DEFAULT_LIMITS.directory_lock_wait_ms).release()


def _check_servers(settings: Settings, record: ClusterRecord) -> None:
    """Raise `ServerUnusable` if a new store's Redis server does not answer, or does not keep data as a store must.

    A store that has data is not checked: it waits for its server by itself, and the system starts without it.
    """
    places, new = record.places, dict[str, str]()
    for name, server in ((name, record.server_of(name)) for name in store_names(record)):
        here = places is None or places.machines == 1
        is_empty = here and not (Path(own_directory(record, name, settings.data)) / WITNESS).exists()
        if server and (places is None or name not in places.hosts or is_empty):
            new[name] = server
    if new:
        from trilogue.actors.journal.media.redis import check_server

        credentials = redis_credentials()
        for name, server in new.items():
            check_server(parse_place(server), credentials, record.cluster, name)


def _check_disk(settings: Settings) -> None:
    """Raise `DirectoryUnusable` if the data directory cannot hold stores: it is on tmpfs, for example."""
    probe = settings.data / "probe"
    try:
        try_lock(probe, allow_tmpfs=settings.allow_tmpfs).release()
    except DirectoryUnusable as error:
        raise DirectoryUnusable(str(error).replace(str(probe), str(settings.data))) from None
    finally:
        shutil.rmtree(probe, ignore_errors=True)


# ---------------------------------------------------------------------- a start


def note_start(settings: Settings, ray_run: RayRun, started_by: str, users: Path | None = None) -> RunFile:
    """Write a run file without actors before the start, so that `down` finds what runs if this process is killed.

    `users` is the path of the user's own run file: with it a `down` without --data finds it, too.
    """
    record, _ = open_data(settings)
    known = RunFile(record.cluster, str(settings.data), str(settings.data / "token"), started_by, ray_run, tls=record.tls)
    for path in filter(None, (data_run_file(settings.data), users)):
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
    """Create every actor on the Ray that this process is connected to, and wait until all partitions are open.

    Raises `SettingsDiffer` if another system was started on this Ray meanwhile (which goes on running), the `DataError` of a
    store that cannot serve, or `LaunchError` when something is not up within `timeout_s`. Before it raises, it ends the actors;
    but not on a Ray head that `up` has started: `up` ends that Ray as a whole, and then removes the run files.
    """
    import ray

    from trilogue.cluster.actor_classes import Deployment

    deadline = time.monotonic() + timeout_s
    paths = [path for path in (data_run_file(settings.data), users) if path is not None]
    desired = _desired(settings, tuple(map(str, paths)), started_by)
    context = ray.get_runtime_context()
    here = context.get_node_id()
    ray_run = ray_run if ray_run.address not in ("", AUTO) else RayRun(str(context.gcs_address))
    known = note_start(settings, ray_run, started_by)
    try:
        stores, sessions = len(store_names(desired.record)), len(session_names(desired.record))
        progress(f"creating {counted(stores, 'store')} and {counted(sessions, 'SessionActor')}")
        deployment = Deployment(desired, here)
        wait_for(lambda: not deployment.lacking(), DEFAULT_LIMITS.ray_restart_ms)  # another system may just have ended
        if lacks := deployment.lacking():
            raise LaunchError(lacks)
        # The Supervisor first: `down` needs it to find the system, and it knows the names of all others.
        create = deployment.create
        supervisor = create(SUPERVISOR)
        names = actor_names(desired.record)
        handles = {name: supervisor if name == SUPERVISOR else create(name) for name in names}
        if away := [name for name, handle in handles.items() if handle is None]:
            progress(f"going on without {', '.join(away)}: their machines are not in this Ray cluster, or drained")
        places = _wait_for_places({name: handle for name, handle in handles.items() if handle is not None}, deadline, progress)
        known = replace(
            known,
            logs=places[SUPERVISOR].logs,
            actors={name: place.address for name, place in places.items()},
            processes={name: place.pid for name, place in places.items()},
        )
        running: Desired = ray.get(supervisor.desired.remote())
        if running.data != desired.data:  # two starts at the same time share the actors' names
            raise SettingsDiffer(f"somebody has just started the system of {running.data} on this Ray: use another Ray")
        on_servers = {name: handles[name] for name in store_names(desired.record) if desired.record.server_of(name)}
        unopened = _report_unopened(on_servers)
        _wait_for_partitions(desired, supervisor, deadline, progress, unopened)
    except BaseException as error:
        if isinstance(error, NeedsRescue) and started_by == "up":
            for path in paths:
                known.write(path)
        elif not ray_run.session_id:
            if not isinstance(error, SettingsDiffer):
                end_actors(desired)
            remove_run_files(known)
        if isinstance(error, ray.exceptions.RayError):
            raise LaunchError(f"the actors did not start: {one_line(error)}") from None
        raise
    for path in paths:
        known.write(path)
    on_each(others(desired.record, living_nodes()), note, known)
    return desired, known


def _desired(settings: Settings, run_files: tuple[str, ...], started_by: str) -> Desired:
    """Decide where the system's actors run on this Ray, and write the ClusterRecord on each machine that has stores."""
    import ray

    nodes = living_nodes()
    here_id = ray.get_runtime_context().get_node_id()
    here = next((node for node in nodes if node.node_id == here_id), nodes[0])
    record, _ = open_data(settings)
    record, token = open_data(settings, len(fitting(record, nodes)))
    hosts = plan(record, nodes, here, find_stores(record, settings.data, nodes))
    check_on(record, hosts, nodes)
    host, first = listening(settings.listen, len({here.host, *hosts.values()}))
    before = record.places.ports if record.places is not None else {}
    record = record._replace(places=Places(hosts, before), changes=record.changes + 1)
    record = record._replace(places=Places(hosts, choose_ports(actor_names(record), host, first, before)))
    if record.tls:
        on_each(others(record, nodes), check_tls, record)
    write_record(settings.data, record)
    on_each(others(record, nodes), keep, str(settings.data), System(record, token))
    on_servers = any(map(record.server_of, store_names(record)))
    credentials = redis_credentials() if on_servers else NOBODY
    return Desired(record, str(settings.data), token, host, run_files, started_by, settings.allow_tmpfs, credentials)


def _wait_for_places(handles: dict[str, Any], deadline: float, progress: Progress) -> dict[str, Any]:
    """Wait until every actor listens; {name: its `Place`}. Raises the error of the first actor that cannot serve."""
    import ray

    calls = {handle.place.remote(): name for name, handle in handles.items()}
    places: dict[str, Any] = {}
    while calls:
        done, _ = ray.wait(list(calls), timeout=max(0.0, deadline - time.monotonic()))
        if not done:
            raise LaunchError(f"not started in time: {', '.join(sorted(calls.values()))}; try again, or look into the logs")
        for call in done:
            name = calls.pop(call)
            try:
                places[name] = ray.get(call)
            except ray.exceptions.RayTaskError as error:
                if isinstance(error.cause, TrilogueError):
                    raise error.cause from None
                raise
            except ray.exceptions.ActorUnavailableError:
                # Ray is restarting it: ask again.
                time.sleep(DEFAULT_LIMITS.wait_look_ms / 1000)
                calls[handles[name].place.remote()] = name
        progress(f"{len(places)} of {len(handles)} actors are up")
    return {name: places[name] for name in handles}


def _report_unopened(stores: dict[str, Any]) -> list[str]:
    """Print and return one line for each of these stores that waits for its Redis server, with the remedy.

    The start continues: a spare may replace the store, and the store opens as soon as its server is fixed.
    """
    lines = []
    for name, handle in stores.items():
        if handle is not None and (found := answers_of(handle, "status")) and found[0]["journal"] is None:
            lines.append(f"{name}: {found[0]['state']}")
            print(f"trilogue: {lines[-1]}", file=sys.stderr, flush=True)
    return lines


def _wait_for_partitions(desired: Desired, supervisor: Any, deadline: float, progress: Progress, unopened: list[str]) -> None:
    """Wait until every partition accepts messages.

    Raises `LaunchError`, which says what one of them waits for, and repeats the first line of `unopened`.
    """
    waiting = {0: "the Supervisor does not answer; the logs say why"}

    def look() -> bool:
        nonlocal waiting
        answer = answers_of(supervisor, "status")
        if answer is None:
            return False
        partitions, register = answer[0]["partitions"], answer[0]["register"]
        waiting = {int(number): str(one["state"]) for number, one in partitions.items() if one["state"] != "open"}
        progress(f"{len(partitions) - len(waiting)} of {len(partitions)} partitions are open")
        if waiting and register["lost"]:
            raise _needs_rescue(desired.data, register)
        return not waiting

    if not wait_for(look, int(1000 * (deadline - time.monotonic()))):
        number, state = next(iter(waiting.items()))
        raise LaunchError("; ".join([f"partition {number} does not open: {state}", *unopened[:1]]))


def _needs_rescue(data: str, register: dict[str, Any]) -> NeedsRescue:
    gone = register["gone"]
    what = ", ".join(f"{name} ({why})" for name, why in gone.items())
    lost = (word for name in gone for word in ("--lost", name))
    return NeedsRescue(
        f"no partition can open: too few of the stores that keep the register ({', '.join(register['stores'])}) have their "
        f"memory: {what}; `{to_paste('down', '--data', data)}` and put their directories back, or, if they are gone for good, "
        f"`{to_paste('rescue', '--data', data, *lost)}`"
    )


def answers_of(actor: Any, *methods: str) -> list[Any] | None:
    """Call these methods of an actor through Ray, and return the results; None while Ray is restarting it."""
    import ray

    try:
        calls = [getattr(actor, method).remote() for method in methods]
        found: list[Any] = ray.get(calls, timeout=DEFAULT_LIMITS.ray_answer_ms / 1000)
        return found
    except (ray.exceptions.GetTimeoutError, ray.exceptions.ActorUnavailableError):
        return None


# ---------------------------------------------------------------------- an end


def end_workers(known: RunFile) -> None:
    """Let the workers of all handlers end after their commits, as far as they do."""
    with contextlib.suppress(TrilogueError):
        run(stop_workers(Known.of(known)))


def end_actors(desired: Desired) -> None:
    """End every actor of the system, and wait until they are gone.

    They are killed: every acked message is on disk, and a start after this is the same as one after a crash.
    """
    import ray

    from trilogue.cluster.worker_actors import actors_of

    known = find_run_file(Path(desired.data))
    if known is not None:
        end_workers(known)
    with contextlib.suppress(ray.exceptions.RayError):
        for worker in actors_of(desired.record.namespace):
            worker.kill()
    actors: dict[str, Any] = {}
    for name in dict.fromkeys([*reversed(actor_names(desired.record)), *(known.actors if known is not None else ())]):
        with contextlib.suppress(ValueError, ray.exceptions.RayError):
            actors[name] = ray.get_actor(name, namespace=desired.record.namespace)
    for name in {SUPERVISOR, STANDBY} & actors.keys():
        with contextlib.suppress(ray.exceptions.RayError):
            answers_of(actors[name], "rest")  # or it would create the others again
    for actor in actors.values():
        with contextlib.suppress(ray.exceptions.RayError):
            ray.kill(actor, no_restart=True)
    if known is not None:
        wait_for_actors(known.processes.values(), DEFAULT_LIMITS.ray_restart_ms)
        on_each(others(desired.record, living_nodes()), remove_run_files, known, timeout_ms=DEFAULT_LIMITS.ray_answer_ms)
