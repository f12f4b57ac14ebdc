"""`launch` starts a system on Ray or in this process, or finds the running one, and returns a `Cluster`."""

import atexit
import contextlib
import os
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Any

from trilogue.actors.net.addresses import join_address
from trilogue.actors.net.tokens import Trust
from trilogue.actors.protocol.errors import InvalidSettings, LaunchError, SettingsDiffer, TrilogueError
from trilogue.actors.protocol.ids import plain_text
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.actors.protocol.plain_numbers import plain_number
from trilogue.actors.runtime.green_threads import require_real_threads
from trilogue.actors.runtime.system_calls import check_platform
from trilogue.client import ownership
from trilogue.client.connection import discovery
from trilogue.client.connection.projects import ray_job
from trilogue.cluster import files
from trilogue.cluster.config.addresses import is_same_address
from trilogue.cluster.config.keep_rules import Keep
from trilogue.cluster.config.quantities import KeepBytes, KeepFor
from trilogue.cluster.config.settings import (
    OF_RULES,
    REDUNDANCY,
    Settings,
    changes,
    check_running,
    leaves_one_copy,
    option_text,
    rules_after,
    settings_among,
    system_name,
)
from trilogue.cluster.files import LAUNCHER, PROGRAM, Desired, RayRun, RunFile
from trilogue.cluster.machines import adopt, living_nodes, survey
from trilogue.cluster.on_ray import startup
from trilogue.cluster.on_ray.head import AUTO, boot_mark, is_connected, join, keep_logs, start_private
from trilogue.cluster.on_ray.startup import call_actor, end_workers, start_system
from trilogue.cluster.ray_support.node_tasks import setup_s
from trilogue.cluster.running.changes import add_copies, grow
from trilogue.cluster.running.locate import LocatedSystem, wait_for
from trilogue.cluster.running.status import gather, record_in
from trilogue.cluster.status_types import SystemStatus
from trilogue.cluster.terminal import run, shell_command_line

if TYPE_CHECKING:
    from trilogue.cluster.on_ray.holds import Hold


class Cluster:
    """A running system. As a context manager, it shuts the system down on exit, but only if `launch` started it.

    If another Ray job is inside such a block for the same system, the last job to leave shuts it down.
    """

    def __init__(
        self, desired: Desired, known: RunFile, *, created: bool, owns_ray: bool, in_process: contextlib.ExitStack | None = None
    ) -> None:
        self._in_process = in_process  # Closing it stops a system that runs in this process.
        self._holds: list[Hold] = []
        self._desired, self._known = desired, known
        self._created = created
        self._owns_ray = owns_ray
        self._ended = False
        self._pid = ownership.pid
        if in_process is None:
            found = discovery.DiscoveredSystem(self.addresses, self.token, "launch()", known.tls)
            discovery.remember(found, desired.record.namespace, known.token_file)

    @property
    def address(self) -> str:
        """The "host:port" of one actor. A client discovers all the other actors through it."""
        return self.addresses[0]

    @property
    def addresses(self) -> list[str]:
        """The addresses that all actors had at startup."""
        return self._known.addresses

    @property
    def run_file(self) -> RunFile:
        """The system's run file, through which commands locate it."""
        return self._known

    @property
    def token(self) -> str:
        """The system's shared secret, for `Client(address=…, token=…)`."""
        return Trust(self._desired.token, self._known.token_file).tokens()[0]

    @property
    def data(self) -> Path:
        """The data directory."""
        return Path(self._desired.data)

    def status(self) -> dict[str, Any]:
        """Return the current status, in the format of `trilogue status --json`. Raises `Unavailable` if no actor responds."""
        return dict(self._status())

    def _status(self) -> SystemStatus:
        known = _run_file_of(self._desired) or self._known
        return run(gather(LocatedSystem(known.addresses, self.token, known, tls=known.tls)))

    def _grow(self, settings: Settings, timeout_s: float) -> None:
        record = self._desired.record
        adds_copies = leaves_one_copy(settings, record) or (record.is_adding_copies and settings.copies is not None)
        # A program that starts again with its old number does not abandon an operator's division.
        partitions = max(settings.partitions or 0, record.partitions)
        if not adds_copies and partitions == record.partitions:
            return
        system = LocatedSystem(self.addresses, self.token, self._known, tls=self._known.tls)
        if adds_copies:
            add_copies(system, settings, timeout_s, lambda _: None)
        if partitions > record.partitions:
            grow(system, partitions, timeout_s, lambda _: None)
        self._desired = replace(self._desired, record=record_in(self._status()) or self._desired.record)
        self._known = _run_file_of(self._desired) or self._known

    def shutdown(self) -> None:
        """Stop the system's actors, and Ray if `launch` started it. The data is kept.

        A second call does nothing. A call in a forked child process also does nothing, because the system belongs to the
        parent.
        """
        if self._ended or self._pid != ownership.pid:
            return
        self._ended = True
        atexit.unregister(self.shutdown)
        if self._in_process is not None:
            self._in_process.close()
            return
        discovery.forget(self._desired.record.namespace)
        import ray

        if ray.is_initialized():
            startup.end_actors(self._desired)
            if self._owns_ray:
                ray.shutdown()
        if self._owns_ray:
            keep_logs(self._known.ray.temp_dir, self.data)
        files.remove_run_files(self._known)

    def __enter__(self) -> Cluster:
        is_shared = self._in_process is None and not self._owns_ray
        if is_shared and self._pid == ownership.pid and not self._ended and is_connected():
            from trilogue.cluster.on_ray.holds import SYSTEM, Hold

            self._holds.append(Hold(self._desired.record.namespace, SYSTEM))
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        own = ["all"] if self._created else []
        if self._pid == ownership.pid and (self._holds.pop().release(own) if self._holds else own):
            self.shutdown()

    def __repr__(self) -> str:
        record = self._desired.record
        return f"<Cluster {record.cluster[:8]} at {self.address}, {record.partitions} partitions, data {self._desired.data}>"


_in_this_process: dict[tuple[int, Path], Cluster] = {}  # By process id, because of forks, and by data directory.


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
    allow_tmpfs: bool = False,
    name: str | None = None,
    on: str | Sequence[str] | None = None,
    cpus: float | None = None,
    memory: str | None = None,
    tls: str | os.PathLike[str] | None = None,
    mutual: bool | None = None,
    timeout_s: float = 60,
    keep: Keep | None = None,
    expire_restored: bool = False,
    in_process: bool = False,
    data_moved: bool = False,
) -> Cluster:
    """Start a system on Ray and wait until every partition accepts messages.

    If this process is connected to a Ray cluster, the system runs there. If not, `launch` joins the Ray at `ray_address`, or
    starts a private Ray that stops with the system. If the same system is already running on that Ray, `launch` returns the
    system unchanged, except that it adds partitions, and copies if there is only one.

    The numbers of partitions and copies, and the retention and TLS settings, persist across launches that omit them.
    By default all messages are kept. If both `keep_for` and `keep_bytes` are set, a message is deleted as soon as either limit
    applies. Reading a deleted message raises `HistoryTrimmed`.

    Args:
        partitions: The number of partitions. If the system has fewer, it grows to this number, which must be a multiple, also
            while it runs. Default for new data: one for each machine or each four cores, up to 64.
        copies: The number of copies of each message. Data with one copy grows to this number, also while it runs, and
            `launch` returns when all messages have their copies. Default for new data: 3.
        stores: The total number of stores, which any later launch may raise. Default: `copies + 1`, or on a cluster enough
            per node to survive the loss of any node. Instead of a number, you can pass one URL per store (`file://DIR`,
            `redis://HOST:PORT/DB`, `rediss://…`), as for `trilogue up --store`. Redis credentials come from
            `TRILOGUE_REDIS_USERNAME`, and `TRILOGUE_REDIS_PASSWORD` or `TRILOGUE_REDIS_PASSWORD_FILE`.
        spare_sessions: The number of idle SessionActors that wait to take over a partition. Default: 1, or on a cluster
            enough to take over the partitions of any node.
        min_copies: The fewest copies that a partition needs to continue when stores are missing and no spare store is left.
            With fewer copies, the partition waits. Default: `copies`.
        keep_for: Delete messages older than this: a `timedelta`, or a string such as "30d", "12h", "90m" or "45s".
            "forever" removes the limit.
        keep_bytes: Delete a partition's oldest messages when the partition exceeds this size: a string such as
            "50GiB" or "500MB". "all" removes the limit.
        data: The data directory on each machine. Default: `$XDG_DATA_HOME/trilogue`.
        listen: The "HOST:PORT" where the actors listen, on consecutive ports from PORT (0 picks free ports). Default:
            each machine's address on Ray, which is loopback for a private Ray.
        ray_address: The Ray to join, or "auto" for the one on this machine. Default: `RAY_ADDRESS`, as set in a Ray job.
        allow_tmpfs: Accept a data directory on a file system in memory, where a reboot loses all messages.
        name: A name that lets several systems share one Ray. Other programs select the system with `TRILOGUE_NAME`.
        on: Use only Ray nodes with this label ("KEY=VALUE") or resource ("NAME"). If you pass several, a node must have all of
            them. "any" removes the restriction. Nodes that an autoscaler may release get stores only if they match.
        cpus: The CPUs that Ray reserves for each store and SessionActor. Default: 0.
        memory: The memory that Ray reserves for each store and SessionActor, such as "1GiB". Default: 1 MiB.
        tls: "on", "off", or a directory of certificates on each machine (see `trilogue certs`). With "on", the default for
            new data, connections beyond loopback are encrypted, and a client needs only its token.
        mutual: Whether clients must present a certificate too.
        timeout_s: Seconds to wait for startup, and for any progress while copies or partitions are added. The time in which
            nodes install the job's `runtime_env` does not count.
        keep: Retention rules by session name, such as `{"tokens-*": "1h", "order-*": "forever", "log-*": "last:100"}`. The
            first matching rule overrides `keep_for` and `keep_bytes`. Earlier rules with other patterns stay, and the value
            "none" removes a pattern's rule.
        expire_restored: Let retention delete the restored messages that have become too old. Without it, the first start of
            restored data raises `InvalidSettings` if there may be such messages.
        in_process: Run the system in threads of this process, without Ray. New data then gets one partition and one synced
            copy. The system stops with this process, and its data can later start on Ray.
        data_moved: Whether `data` replaces the directory from which it was copied. Without this, a copy refuses to start if it
            has stores on Redis or in other directories. Pass it only once.

    Raises:
        InvalidSettings: An argument is invalid.
        SettingsDiffer: The existing data or the running system has different settings.
        DataError: A directory or Redis server is unusable.
        UsageError: gevent has patched this process.
        LaunchError: The platform is unsupported, a node cannot run tasks, or Ray or a partition does not start in time.
    """
    settings = settings_among(locals(), name=plain_text(name))
    timeout_s = plain_number(timeout_s)
    require_real_threads("launch()")
    check_platform(on_ray=not in_process)
    if in_process and ray_address is not None:
        raise InvalidSettings("ray_address= applies to Ray, which in_process=True does not use: leave one of them out")
    if in_process:
        cluster = _find_or_start_in_process(settings, timeout_s)
    else:
        cluster = _find_or_start(settings, ray_address, timeout_s, data_is_given=data is not None)
    with contextlib.ExitStack() as stack:
        stack.push(cluster)
        cluster._grow(settings, timeout_s)
        stack.pop_all()
    return cluster


def _find_or_start(settings: Settings, ray_address: str | None, timeout_s: float, *, data_is_given: bool) -> Cluster:
    connected = is_connected()
    if connected:
        _check_same_ray(ray_address)
    elif (address := ray_address or os.environ.get("RAY_ADDRESS")) is not None:
        join(address)
        connected = True
    if connected and (found := find_running(settings, data_is_given=data_is_given)) is not None:
        return found
    files.make_directory(settings.data)
    if connected and setup_s():
        # Wait for slow nodes without the lock, for which another launch on this machine would not wait as long.
        survey(settings.data, living_nodes())
    with startup.start_lock(settings.data):
        if connected:
            if (found := find_running(settings, data_is_given=data_is_given)) is not None:
                return found  # Another process started the system while we waited for the lock.
            adopt(settings.data, living_nodes())
            settings = startup.sized_for_cluster(settings)
        return _start(settings, timeout_s, owns_ray=not connected)


def _find_or_start_in_process(settings: Settings, timeout_s: float) -> Cluster:
    from trilogue.cluster.in_process import sized_for_process, start

    files.make_directory(settings.data)
    with startup.start_lock(settings.data), contextlib.ExitStack() as stack:
        if (running := _in_this_process.get((ownership.pid, settings.data))) is not None and running._in_process is not None:
            desired = replace(running._desired, record=files.read_record(settings.data) or running._desired.record)
            _check_settings(settings, desired)
            return Cluster(desired, running._known, created=False, owns_ray=False, in_process=running._in_process)
        settings = sized_for_process(settings)
        startup.check_free(settings)
        desired, known = start(settings, RayRun("", boot=boot_mark(), pids={PROGRAM: os.getpid()}), timeout_s, stack)
        stack.callback(end_workers, known)
        discovery.add_own(own := discovery.OwnSystem(known.addresses, desired.token, known.token_file, known.tls), ray_job())
        stack.callback(discovery.remove_own, own)
        stack.callback(_in_this_process.pop, (ownership.pid, settings.data))
        cluster = Cluster(desired, known, created=True, owns_ray=False, in_process=stack.pop_all())
        _in_this_process[ownership.pid, settings.data] = cluster
    atexit.register(cluster.shutdown)
    return cluster


def start_isolated(settings: Settings, timeout_s: float) -> Cluster:
    """Start a system from existing data on a private Ray, ignoring `RAY_ADDRESS`. Raises the same errors as `launch`."""
    with startup.start_lock(settings.data):
        return _start(settings, timeout_s, owns_ray=True)


def _start(settings: Settings, timeout_s: float, *, owns_ray: bool) -> Cluster:
    startup.check_free(settings)
    ray_run = start_private() if owns_ray else RayRun("", boot=boot_mark(), pids={LAUNCHER: os.getpid()})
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


def find_desired(settings: Settings, *, data_is_given: bool) -> tuple[Desired, dict[str, Any]] | None:
    """Return the desired state and the discovery record of the Supervisor on this process's Ray, or None if there is none.

    Raises `SettingsDiffer` if that system has another data directory.
    """
    import ray

    namespace = discovery.namespace_of(system_name(settings))

    def query_supervisors() -> list[Any]:
        """Call a Supervisor's `desired` and `where`, and return the results.

        Return [None] if no Supervisor exists, and [] if no Supervisor responds yet.
        """
        actors = []
        for name in discovery.SUPERVISORS:
            with contextlib.suppress(ValueError):
                actors.append(ray.get_actor(name, namespace=namespace))
        for actor in actors:
            with contextlib.suppress(ray.exceptions.RayError):
                if found := call_actor(actor, "desired", "where"):
                    return found
        return [] if actors else [None]

    results = wait_for(query_supervisors, DEFAULT_LIMITS.ray_notice_ms)
    if not results:
        raise LaunchError("this Ray has a trilogue Supervisor that does not answer: try again in a while")
    if results == [None]:
        return None
    desired, where = results
    if data_is_given and Path(desired.data) != settings.data:
        raise SettingsDiffer(
            f"this Ray already runs the system of {desired.data}: use that, end it first, "
            f"or launch {settings.data} on another Ray"
        )
    return desired, where


def find_running(settings: Settings, *, data_is_given: bool) -> Cluster | None:
    """Return the system that runs on this process's Ray, or None.

    Raises `SettingsDiffer` if that system has another data directory or other settings. A program must not reconfigure a system
    that others may be using.
    """
    import ray

    if (found := find_desired(settings, data_is_given=data_is_given)) is None:
        return None
    desired, where = found
    _check_settings(settings, desired)
    known = _run_file_of(desired)
    if known is None:
        ray_run, token_file = RayRun(str(ray.get_runtime_context().gcs_address)), str(Path(desired.data) / "token")
        record, actors = desired.record, dict(where["actors"])
        known = RunFile(record.cluster, desired.data, token_file, desired.started_by, ray_run, actors=actors, tls=record.tls)
    return Cluster(desired, replace(known, actors=known.actors | where["actors"]), created=False, owns_ray=False)


def _check_settings(settings: Settings, desired: Desired) -> None:
    address = join_address(desired.host, desired.places.ports.get(files.store_name(1), 0))
    check_running(settings, desired.record, address)
    record = desired.record
    growing = REDUNDANCY if leaves_one_copy(settings, record) else ()
    has_other_rules = rules_after(settings, record) != record.keep_rules

    def differs(name: str, value: object) -> bool:
        return has_other_rules if name in OF_RULES else name not in growing and value != getattr(record, name)

    if differ := {name: value for name, value in changes(settings).items() if differs(name, value)}:
        options = " ".join(option_text(name, value) for name, value in differ.items())
        raise SettingsDiffer(
            f"the system runs with other settings: `{shell_command_line('up', '--data', desired.data)} {options}` changes them"
        )


def _run_file_of(desired: Desired) -> RunFile | None:
    """Reread the run file, because actors may have moved since startup. Return None if it is not readable here."""
    with contextlib.suppress(TrilogueError):
        known = files.find_run_file(Path(desired.data))
        return known if known is not None and known.cluster == desired.record.cluster and known.actors else None
    return None


def _check_same_ray(ray_address: str | None) -> None:
    import ray

    current = str(ray.get_runtime_context().gcs_address)
    if ray_address is not None and ray_address != AUTO and not is_same_address(current, ray_address):
        raise LaunchError(
            f"this process is connected to the Ray at {current} already, not to {ray_address}: leave ray_address out"
        )
