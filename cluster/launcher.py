"""`launch` starts a system on Ray, or finds the one that runs, and returns a `Cluster`.

`Cluster` ends a Ray only if `launch` has started it. Leaving its `with` block does not end a system that was running before;
and a forked child process ends no system of its parent.
"""

from __future__ import annotations

import atexit
import contextlib
import os
import sys
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from types import TracebackType
from typing import Any

from trilogue.actors.platforms import check_platform
from trilogue.actors.protocol.deprecation import warn_deprecated
from trilogue.actors.protocol.errors import LaunchError, SettingsDiffer, TrilogueError
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.actors.trust import Trust
from trilogue.actors.wire import join_address
from trilogue.client import process
from trilogue.client.discovery import SUPERVISORS, Found, forget, namespace_of, remember
from trilogue.cluster.asking import Known, locate, wait_for
from trilogue.cluster.files import (
    Desired,
    RayRun,
    RunFile,
    find_run_file,
    make_directory,
    read_record,
    remove_run_files,
    store_name,
)
from trilogue.cluster.machines import adopt, living_nodes
from trilogue.cluster.ray_head import head_environment, join, keep_logs, start_private
from trilogue.cluster.settings import (
    KeepBytes,
    KeepFor,
    Settings,
    changes,
    check_running,
    option_text,
    settings_of,
    system_name,
)
from trilogue.cluster.spread import spread_advice
from trilogue.cluster.starting import answers_of, check_free, end_actors, sized_for_cluster, start_lock, start_system
from trilogue.cluster.terminal import run, to_paste


class Cluster:
    """A running system. As a context manager it ends the system on exit if `launch` has started it, and otherwise lets it
    run.
    """

    def __init__(self, desired: Desired, known: RunFile, *, created: bool, owns_ray: bool) -> None:
        self._desired, self._known = desired, known
        self._created, self._owns_ray, self._ended = created, owns_ray, False
        self._pid = process.pid
        remember(Found(self.addresses, self.token, "launch()", known.tls), desired.record.namespace)

    @property
    def address(self) -> str:
        """The "host:port" of one actor: any of them leads a client to all."""
        return self.addresses[0]

    @property
    def addresses(self) -> list[str]:
        """The addresses of all actors, as they were at the start."""
        return self._known.addresses

    @property
    def run_file(self) -> RunFile:
        """The system's run file, which commands need to find it."""
        return self._known

    @property
    def token(self) -> str:
        """The shared secret of this system: `Client(address=…, token=…)`."""
        return Trust(self._desired.token, self._known.token_file).tokens()[0]

    @property
    def data(self) -> Path:
        """The data directory."""
        return Path(self._desired.data)

    def status(self) -> dict[str, Any]:
        """How the system is now, as `trilogue status --json` shows it. Raises `Unavailable` when nothing answers."""
        from trilogue.cluster.commands.status import gather

        known = _run_file_of(self._desired) or self._known
        return run(gather(Known(known.addresses, self.token, known, tls=known.tls)))

    def shutdown(self) -> None:
        """End the system's actors, and the Ray that `launch` started for them. The data stays. A second call does nothing.

        Does nothing in a child process that was forked from this one: the system is the parent's.
        """
        if self._ended or self._pid != process.pid:
            return
        self._ended = True
        forget(self._desired.record.namespace)
        atexit.unregister(self.shutdown)
        import ray

        if ray.is_initialized():
            end_actors(self._desired)
            if self._owns_ray:
                ray.shutdown()
        if self._owns_ray:
            keep_logs(self._known.ray.temp_dir, self.data)
        remove_run_files(self._known)

    def __enter__(self) -> Cluster:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        if self._created:
            self.shutdown()

    def __repr__(self) -> str:
        record = self._desired.record
        return f"<Cluster {record.cluster[:8]} at {self.address}, {record.partitions} partitions, data {self._desired.data}>"


def launch(
    *,
    partitions: int | None = None,
    copies: int | None = None,
    stores: int | Sequence[str] | None = None,
    spare_sessions: int | None = None,
    min_copies: int | None = None,
    keep_for: KeepFor | None = None,
    keep_bytes: KeepBytes | None = None,
    data: str | os.PathLike[str] | None = None,
    listen: str | None = None,
    ray_address: str | None = None,
    spread: bool | None = None,
    allow_tmpfs: bool = False,
    name: str | None = None,
    on: str | Sequence[str] | None = None,
    cpus: float | None = None,
    memory: str | int | None = None,
    tls: str | os.PathLike[str] | None = None,
    mutual: bool | None = None,
    timeout_s: float = 60,
) -> Cluster:
    """Start a system on Ray and wait until every partition accepts messages.

    Uses the Ray that this process is connected to; else joins the one at `ray_address` or, as in a Ray job, at `RAY_ADDRESS`
    ("auto": the one that runs on this machine); else starts a private one that ends with the system. By default new data gets 3
    copies and 4 partitions, or up to 64 on a cluster: two for each machine. Existing data keeps its own.
    `data` is by default `$XDG_DATA_HOME/trilogue`, on each machine.
    `stores` is how many stores there are in all: by default one more than the copies, or as many on each node of a cluster that
    any node may be lost; more may be added at any later launch. In place of a number it takes the URL of each store
    (`file://DIR`, `redis://HOST:PORT/DB`, `rediss://…`), as `trilogue up --store` does; credentials come from the environment
    (`TRILOGUE_REDIS_PASSWORD` or `TRILOGUE_REDIS_PASSWORD_FILE`, `TRILOGUE_REDIS_USERNAME`). `spare_sessions` (1) actors wait
    to take a partition over. While stores are missing and no spare one is left, a partition waits, or goes on with `min_copies`
    (as many as `copies`). Where the same system runs on this Ray already, it is returned as it is. With a `name` a second one
    may run there; programs that did not launch it find it by TRILOGUE_NAME. Only Ray nodes are used that have what `on` names:
    a label ("KEY=VALUE"), a resource ("NAME"), or all of several; "any" takes all nodes again. Ray reserves
    `cpus` (0) and `memory` (a number of bytes, or a text; 1 MiB) for each store and SessionActor. `tls` is a directory of
    certificates on each machine (`trilogue certs`), or "off"; with `mutual`, clients need one, too. Both stay in force.

    Everything is kept, unless it is said otherwise: messages older than `keep_for` (a `timedelta`, a number of seconds, or a
    text such as "30d", "12h", "90m", "45s") are let go, and the oldest of more than `keep_bytes` in a partition (a number, or
    a text such as "50GiB", "500MB"). With both, whichever lets go first. What was said stays in force at later launches
    that do not say it; "forever" and "all" end it. Who reads what is gone gets `HistoryTrimmed`.

    `spread` is deprecated. True refuses to start on fewer Ray nodes than copies; False keeps the stores on one machine.

    Raises `InvalidSettings`; `SettingsDiffer` when the data, or the system that runs, has other settings; another
    `DataError` for an unusable directory or server; `LaunchError` on an unsupported platform, or when Ray or a partition does
    not come up within `timeout_s`.
    """
    settings = settings_of(
        partitions=partitions, copies=copies, stores=stores, spare_sessions=spare_sessions, min_copies=min_copies,
        keep_for=keep_for, keep_bytes=keep_bytes, data=data, listen=listen, allow_tmpfs=allow_tmpfs, name=name, on=on,
        cpus=cpus, memory=memory, tls=tls, mutual=mutual, spread=spread,
    )  # fmt: skip
    if spread is not None:
        warn_deprecated(f"launch(spread={spread})", spread_advice(spread))
    check_platform()
    given = data is not None
    connected = _is_connected()
    if connected:
        _check_same_ray(ray_address)
    elif (address := ray_address or os.environ.get("RAY_ADDRESS")) is not None:
        join(address)
        connected = True
    if connected and (found := find_running(settings, data_is_given=given)) is not None:
        return found
    make_directory(settings.data)
    with start_lock(settings.data):
        if connected:
            if (found := find_running(settings, data_is_given=given)) is not None:
                return found  # somebody else was starting it
            adopt(settings.data, living_nodes())
            settings = sized_for_cluster(settings)
        return _start(settings, timeout_s, owns_ray=not connected)


def start_isolated(settings: Settings, timeout_s: float) -> Cluster:
    """Start the system of existing data on a private Ray, whatever `RAY_ADDRESS` names. Raises as `launch` does."""
    with start_lock(settings.data):
        return _start(settings, timeout_s, owns_ray=True)


def _start(settings: Settings, timeout_s: float, *, owns_ray: bool) -> Cluster:
    check_free(settings)
    ray_run = start_private() if owns_ray else RayRun("")
    try:
        desired, known = start_system(settings, ray_run, "launch", timeout_s=timeout_s)
    except BaseException:
        if owns_ray:
            import ray

            ray.shutdown()
            keep_logs(ray_run.temp_dir, settings.data)
        raise
    cluster = Cluster(desired, known, created=True, owns_ray=owns_ray)
    if owns_ray:
        atexit.register(cluster.shutdown)
    return cluster


def find_running(settings: Settings, *, data_is_given: bool) -> Cluster | None:
    """The system that runs on this process's Ray, or None. Raises `SettingsDiffer` when it is not the one asked for, or would
    have to be changed: a program that uses a system does not change it for others."""
    import ray

    namespace = namespace_of(system_name(settings))

    def ask() -> list[Any]:
        """[desired, where], as a Supervisor answers; [None]: there is none; []: none answers yet."""
        actors = []
        for name in SUPERVISORS:
            with contextlib.suppress(ValueError):
                actors.append(ray.get_actor(name, namespace=namespace))
        for actor in actors:
            with contextlib.suppress(ray.exceptions.RayError):
                if found := answers_of(actor, "desired", "where"):
                    return found
        return [] if actors else [None]

    answers = wait_for(ask, DEFAULT_LIMITS.ray_notice_ms)
    if not answers:
        raise LaunchError("this Ray has a trilogue Supervisor that does not answer: try again in a while")
    if answers == [None]:
        return None
    desired, where = answers
    if data_is_given and Path(desired.data) != settings.data:
        raise SettingsDiffer(
            f"this Ray already runs the system of {desired.data}: use that, end it first, "
            f"or launch {settings.data} on another Ray"
        )
    address = join_address(desired.host, desired.places.ports.get(store_name(1), 0))
    check_running(settings, desired.record, address)
    if differ := {name: value for name, value in changes(settings).items() if value != getattr(desired.record, name)}:
        options = " ".join(option_text(name, value) for name, value in differ.items())
        raise SettingsDiffer(
            f"the system runs with other settings: `{to_paste('up', '--data', desired.data)} {options}` changes them"
        )
    known = _run_file_of(desired)
    if known is None:
        ray_run, token_file = RayRun(str(ray.get_runtime_context().gcs_address)), str(Path(desired.data) / "token")
        record, actors = desired.record, dict(where["actors"])
        known = RunFile(record.cluster, desired.data, token_file, desired.started_by, ray_run, actors=actors, tls=record.tls)
    return Cluster(desired, replace(known, actors=known.actors | where["actors"]), created=False, owns_ray=False)


def join_system(known: Known | None) -> None:
    """Connect this process to the Ray of this system, or of the last `up`, unless it has a Ray. Raises `LaunchError`."""
    if _is_connected():
        return
    known = known or locate(None, None)
    record = read_record(Path(known.run.data)) if known.run is not None else None
    if known.run is None or record is None:
        raise LaunchError("workers on Ray are started from a machine of the system: run this there, or give workers=0")
    ray_run = known.run.ray
    if ray_run.temp_dir and not ray_run.session_id:
        raise LaunchError("the Ray of this system belongs to the program that has launched it: give workers=0")
    if ray_run.session_id and "ray" in sys.modules:  # Ray reads how to connect when it is imported
        raise LaunchError(
            "this program has imported Ray, and cannot join that of `trilogue up` any more: import it inside the handlers, or "
            "start them with `trilogue handlers run MODULE:APP --workers N`"
        )
    join(ray_run.address, head_environment(Path(ray_run.token_file)) if ray_run.session_id else None)
    remember(Found(known.addresses, known.token, "the run file", known.tls), record.namespace)


def _run_file_of(desired: Desired) -> RunFile | None:
    """The system's run file as it is now, if it can be read here: actors may have moved since the start."""
    with contextlib.suppress(TrilogueError):
        known = find_run_file(Path(desired.data))
        return known if known is not None and known.cluster == desired.record.cluster and known.actors else None
    return None


def _is_connected() -> bool:
    """Whether this process is connected to a Ray; found without importing Ray. Raises `LaunchError` in a child process that was
    forked from a connected one."""
    if process.ray_is_inherited:
        raise LaunchError(
            "this process was forked from one that uses Ray, which does not work after a fork: call launch() in the parent, "
            'and open clients here; or start this process with multiprocessing.get_context("spawn")'
        )
    ray = sys.modules.get("ray")
    return bool(ray is not None and ray.is_initialized())


def _check_same_ray(ray_address: str | None) -> None:
    import ray

    if ray_address is None:
        return
    have = str(ray.get_runtime_context().gcs_address)
    if have.rpartition(":")[2] != ray_address.rpartition(":")[2]:
        raise LaunchError(
            f"this process is connected to the Ray at {have} already, not to {ray_address}: leave ray_address out"
        )
