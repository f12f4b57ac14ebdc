"""Starts the system to measure, or connects to a running one. Rules:

1. A system that the benchmark started is stopped when the `with` block exits, and so is a Ray cluster that was started for it.
2. On an existing Ray cluster, the system has a name and a directory of its own (``cluster_machines``).
3. Signals are sent only to processes of the Ray cluster that was started for the system.
4. The loads keep to a `DiskBudget` of disk space. On a system that was running before, their sessions are deleted on exit.
"""

import contextlib
import io
import itertools
import logging
import math
import os
import secrets
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, cast

import psutil

from trilogue.actors.journal.media.redis_address import parse_redis_url
from trilogue.actors.protocol.errors import LaunchError, Unavailable
from trilogue.actors.runtime.platforms import check_platform
from trilogue.bench import limits
from trilogue.bench.harness.agent import SYSTEM_VARIABLES
from trilogue.bench.harness.cleanup import temporary_sessions
from trilogue.bench.harness.clients import Clients, LocalClients
from trilogue.bench.harness.cluster_machines import ClusterClients, ClusterMachines, cluster_machines
from trilogue.bench.harness.scratch import temporary_directory
from trilogue.bench.load.budget import DiskBudget
from trilogue.bench.load.driver import LoadTarget
from trilogue.bench.load.machine import cpu_s_of, largest_memory_mib
from trilogue.bench.output.report import Progress
from trilogue.client.connection.discovery import RAY_NAMESPACE
from trilogue.client.paths import absolute_data_path
from trilogue.cluster.config.placement import machine_of
from trilogue.cluster.config.settings import ANY_HOST, open_data, redis_credentials, settings_of
from trilogue.cluster.files import data_home, data_run_file, read_record, read_run_file, store_name, store_names, write_record
from trilogue.cluster.on_ray.head import (
    OBJECT_STORE_BYTES,
    ensure_ray_token,
    environment_of,
    head_environment,
    members,
    short_temp_dir,
)
from trilogue.cluster.on_ray.ray_start import with_chosen_agent_ports, without_unused_processes
from trilogue.cluster.running.locate import LocatedSystem, locate
from trilogue.cluster.running.status import gather, healthy
from trilogue.cluster.status_types import AnyActorStatus, SystemStatus
from trilogue.cluster.terminal import run

LOOPBACK: Final = ("127.", "localhost", "[::1]")
ROLES: Final = ("session", "store")
RAY_VARIABLES: Final = ("RAY_ADDRESS", "RAY_JOB_CONFIG_JSON_ENV_VAR")  # Ray sets both in a job


@dataclass(frozen=True, slots=True)
class SystemOptions:
    """The system to measure: the running one at `address`, or a new one under `data`.

    `stores` are Redis store URLs. A new system runs on the Ray cluster at `ray_address`, or else on a Ray of its own. With
    `machines`, it uses only that many of the cluster's machines, and has a store for each, or more if the copies need them.
    """

    address: str | None = None
    data: Path | None = None
    partitions: int = 1
    nodes: int = 1
    stores: Sequence[str] = ()
    ray_address: str | None = None
    machines: int | None = None
    name: str | None = None  # lets several new systems share a Ray of their own


@dataclass(frozen=True, slots=True)
class MeasuredSystem:
    """A running system. `scratch` is a directory on the stores' file system, if known. `status` fetches the current status.

    `prefix` is prepended to every session name. For a new system it is empty, so that the seed alone determines the session
    names and their partitions. For a shared system it is unique, to avoid other users' sessions.
    """

    target: LoadTarget
    partitions: int
    nodes: int
    scratch: Path
    status: Callable[[], SystemStatus]
    prefix: str = ""
    on_redis: tuple[str, ...] = ()  # the stores on Redis, which must remain replicas of every partition
    machines: ClusterMachines | None = None  # set if the system was started on an existing Ray cluster
    hosts: frozenset[str] = frozenset()  # the machines of the actors

    @property
    def settings(self) -> dict[str, Any]:
        """The settings of this system that a benchmark result records."""
        on_redis = {"stores_on_redis": len(self.on_redis)} if self.on_redis else {}
        where = {"nodes": self.nodes} if self.machines is None else self.machines.usage(self.hosts)
        return {"partitions": self.partitions, "copies": self.target.copies, **where, **on_redis}

    def clients(self, workers: Sequence[int] = ()) -> Clients:
        """Return the place for client processes: all machines of the Ray cluster if it has several, or else this machine.

        `workers` are the PIDs of workers that another such place has started, in order. Their CPU time is measured too.
        """
        if self.machines is None or not self.machines.are_several:
            return LocalClients({"worker": workers, **self.target.pids} if workers else self.target.pids)
        pids = self._pids_by_machine()
        for host, pid in zip(itertools.cycle(self.machines.hosts), workers):
            pids.setdefault(host, {}).setdefault("worker", []).append(pid)
        return ClusterClients(self.machines, pids)

    def largest_memory_mib(self) -> dict[str, float]:
        """Return the memory use of each role's largest process. Raises `Unavailable`."""
        if self.machines is None or not self.machines.are_several:
            status = self.status()
            return {role: largest_memory_mib(pids_of(status, role)) for role in ROLES}
        found = self.machines.ask("largest_memory_mib", self._pids_by_machine()).values()
        return {role: max((one.get(role, 0) for one in found), default=0) for role in ROLES}

    def cpu_counter(self) -> tuple[int, Callable[[], float | None]]:
        """Return the number of SessionActors and stores, and a function that gives their CPU time, or None once one exits."""
        by_machine, machines = self._pids_by_machine(), self.machines
        pids = [pid for by_role in by_machine.values() for group in by_role.values() for pid in group]

        def read() -> float | None:
            if machines is None or not machines.are_several:
                return cpu_s_of(pids)
            used = machines.ask("cpu_s", by_machine).values()
            return None if None in used else sum(used)

        return len(pids), read

    def _pids_by_machine(self) -> dict[str, dict[str, list[int]]]:
        found: dict[str, dict[str, list[int]]] = {}
        for one in self.status()["actors"].values():
            if one.get("role") in ROLES:
                found.setdefault(machine_of(one["address"]), {}).setdefault(one["role"], []).append(one["pid"])
        return found

    def check_replicas(self) -> None:
        """Raise `Unavailable` if a store on Redis is no longer a replica, which invalidates the measurement."""
        for partition in self.status()["partitions"] if self.on_redis else ():
            if gone := set(self.on_redis) - set(partition["stores"]):
                names = ", ".join(sorted(gone))
                raise Unavailable(f"{names} was replaced by a spare store during the run, so the result is invalid")


def is_local(actor: AnyActorStatus) -> bool:
    """Return whether the actor appears to run on this machine."""
    pid, address = actor.get("pid"), str(actor.get("address", ""))
    return isinstance(pid, int) and address.startswith(LOOPBACK) and psutil.pid_exists(pid)


def pids_of(status: SystemStatus, role: str) -> list[int]:
    """Return the PIDs of all actors with this role. The caller must know that they run on this machine."""
    return [one["pid"] for one in status["actors"].values() if one.get("role") == role]


def pids_by_role(status: SystemStatus) -> dict[str, list[int]]:
    """Return the PIDs of the local SessionActors and stores, by role."""
    actors = status["actors"].values()
    return {role: [one["pid"] for one in actors if one.get("role") == role and is_local(one)] for role in ROLES}


@contextlib.contextmanager
def own_environment(options: SystemOptions) -> Iterator[None]:
    """Unset the environment variables that would lead the benchmark's processes to another system, or to another Ray."""
    names = [*(SYSTEM_VARIABLES if options.address is None else ()), *(RAY_VARIABLES if options.ray_address is None else ())]
    removed = {name: os.environ.pop(name) for name in names if name in os.environ}
    try:
        yield
    finally:
        os.environ.update(removed)


@contextlib.contextmanager
def running_system(options: SystemOptions, progress: Progress) -> Iterator[MeasuredSystem]:
    """Yield the system to measure. On exit, it is stopped and removed if it was started here, or else cleaned."""
    with scratch_directory(options) as directory, contextlib.ExitStack() as stack:
        if options.address is not None:
            system = _existing_system(options.address, directory)
            with temporary_sessions(system.target, system.prefix, progress):
                yield system
            return
        from trilogue.cluster import launch

        stack.enter_context(contextlib.redirect_stdout(io.StringIO()))  # Ray prints a long notice for each worker that dies
        machines = None
        if options.ray_address is not None:
            progress.phase("joining the Ray cluster")
            machines = stack.enter_context(cluster_machines(options.ray_address, directory, options.machines))
        is_spread = machines is not None and machines.are_several
        progress.phase("starting the system")
        data = directory / "data"
        stack.enter_context(_removed_from_redis(options.stores, data))
        settings: dict[str, Any] = {
            "partitions": options.partitions,
            "copies": limits.COPIES,
            "stores": _store_urls(options.stores, data) or _store_count(options.machines),
            "data": data,
            "name": options.name if machines is None else machines.system_name,
            "listen": f"{ANY_HOST[0]}:0" if is_spread else None,
        }
        if machines is not None and machines.unused_hosts:
            # A system spreads over all machines that are not drained, so drain the others before its first start.
            record, _ = open_data(settings_of(**settings))
            write_record(data, record._replace(drained=machines.unused_hosts))
        cluster = launch(**settings, timeout_s=limits.UP_TIMEOUT_S)
        stack.enter_context(cluster)
        hosts = frozenset(machine_of(address) for address in cluster.addresses)
        if is_spread and options.machines not in (None, len(hosts)):
            raise Unavailable(
                f"the system uses {len(hosts)} machines, not {options.machines}: it avoids spot nodes, so lower --machines"
            )
        fetch_status = cast(Callable[[], SystemStatus], cluster.status)
        status = fetch_status()
        # A client can measure only the processes of its own machine. It reports no CPU time instead of a partial one.
        pids = {role: [] if is_spread else pids_of(status, role) for role in ROLES}
        yield MeasuredSystem(
            target=LoadTarget(cluster.address, cluster.token, limits.COPIES, pids, budget=DiskBudget.of(status)),
            partitions=options.partitions,
            nodes=options.nodes,
            scratch=directory,
            status=fetch_status,
            on_redis=tuple(one["name"] for one in status["stores"] if one["url"]),
            machines=machines,
            hosts=hosts,
        )
        progress.phase("stopping the system")


def _store_count(machines: int | None) -> int | None:
    """Return the fewest stores that hold all copies and give each machine the same number."""
    return None if machines is None else machines * math.ceil(limits.COPIES / machines)


def _store_urls(on_redis: Sequence[str], data: Path) -> list[str] | None:
    """Return the store URLs for three replicas and one spare: the Redis URLs in `on_redis`, and file URLs for the rest."""
    if not on_redis:
        return None
    urls = [*[""] * (limits.COPIES - len(on_redis)), *on_redis, ""]
    return [url or f"file://{data / store_name(number)}" for number, url in enumerate(urls, 1)]


@contextlib.contextmanager
def _removed_from_redis(stores: Sequence[str], data: Path) -> Iterator[None]:
    """On exit, delete everything that the system in `data` has written to these Redis servers."""
    try:
        yield
    finally:
        record = read_record(data) if stores else None
        if record is not None:
            from trilogue.actors.journal.media.redis import remove_store

            for name in store_names(record):
                if url := record.server_of(name):
                    remove_store(parse_redis_url(url), redis_credentials(), record.cluster, name)


def _existing_system(address: str, scratch: Path) -> MeasuredSystem:
    """Connect to the running system at `address`. Raises `Unavailable` or `NotAuthorized`."""
    known = locate(address, None)
    status = run(gather(known))
    copies = min(partition["copies"] for partition in status["partitions"])
    pids = pids_by_role(status)
    is_one_process = not {*pids["session"]}.isdisjoint(pids["store"])
    for role, expected in (("session", len(status["partitions"])), ("store", copies)):
        if len(pids[role]) < expected or is_one_process:
            pids[role] = []  # report no CPU time, instead of one that lacks remote processes or includes another role
    return MeasuredSystem(
        target=LoadTarget(address, known.token, copies, pids, known.tls, DiskBudget.of(status)),
        partitions=len(status["partitions"]),
        nodes=len({store["address"].rpartition(":")[0] for store in status["stores"]}),
        scratch=scratch,
        status=lambda: run(gather(known)),
        prefix=f"bench-{secrets.token_hex(4)}/",
    )


@contextlib.contextmanager
def scratch_directory(options: SystemOptions) -> Iterator[Path]:
    """Yield a temporary directory under `options.data`, or next to the default data directory.

    Raises `DirectoryUnusable` if it cannot be created or is on an in-memory file system.
    """
    check_platform()
    base = absolute_data_path(options.data) if options.data is not None else data_home()
    directory = base / f"bench-{secrets.token_hex(4)}"
    with temporary_directory(directory):
        yield directory


@contextlib.contextmanager
def ray_nodes(options: SystemOptions, progress: Progress) -> Iterator[None]:
    """If `options.nodes` is more than 1, run simulated Ray nodes that all systems in the `with` block share.

    The systems must share the nodes because a process can join only one Ray cluster: it keeps the first cluster's token.
    """
    if options.nodes == 1:
        yield
        return
    with scratch_directory(options) as directory:
        progress.phase(f"starting {options.nodes} Ray nodes")
        with simulated_nodes(options.nodes, directory):
            yield


@contextlib.contextmanager
def simulated_nodes(count: int, directory: Path) -> Iterator[None]:
    """Run a local Ray cluster of `count` nodes during the `with` block, and connect this process to it. Raises `LaunchError`.

    The cluster's ports accept only local connections and require a token.
    """
    temp_dir = short_temp_dir()
    environment = head_environment(ensure_ray_token(directory))
    # Ray writes the newest cluster's address under RAY_TMPDIR. Use a private directory, so that other programs do not find this
    # cluster through `address="auto"`.
    (temp_dir / "ray").mkdir()
    environment["RAY_TMPDIR"] = str(temp_dir)
    with contextlib.ExitStack() as ends:
        ends.callback(shutil.rmtree, temp_dir, ignore_errors=True)
        ends.enter_context(environment_of(environment))
        import ray
        from ray.cluster_utils import Cluster

        if ray.is_initialized():
            raise LaunchError("this process is already connected to Ray: start the simulated cluster from another process")
        nodes = Cluster()
        ends.callback(nodes.shutdown)
        try:
            with without_unused_processes(), with_chosen_agent_ports():
                for _ in range(count):
                    nodes.add_node(
                        wait=True,
                        node_ip_address="127.0.0.1",
                        num_cpus=1,
                        object_store_memory=OBJECT_STORE_BYTES,
                        include_dashboard=False,
                        include_log_monitor=False,
                        temp_dir=str(temp_dir),
                    )
            ray.init(address=nodes.address, namespace=RAY_NAMESPACE, log_to_driver=False, logging_level=logging.ERROR)
        except Exception as error:
            raise LaunchError(f"{count} Ray nodes did not start: {' '.join(str(error).split())[:300]}") from None
        ends.callback(ray.shutdown)
        yield


class RestartableSystem:
    """A system run by `trilogue up` in a directory. All its processes can be killed at once, as in a power failure."""

    def __init__(self, directory: Path, partitions: int) -> None:
        self._directory = directory
        self._data = directory / "data"
        self._partitions = partitions
        kept = {name: value for name, value in os.environ.items() if not name.startswith(("TRILOGUE_", "RAY_"))}
        self._environment = kept | {"XDG_STATE_HOME": str(directory / "state"), "XDG_DATA_HOME": str(directory / "share")}

    def begin(self) -> subprocess.Popen[str]:
        """Start `trilogue up` without waiting. Return its process, which the caller passes to the method `up`."""
        return self._trilogue("up", "--partitions", str(self._partitions), "--copies", str(limits.COPIES))

    def up(self, starting: subprocess.Popen[str] | None = None) -> MeasuredSystem:
        """Start the system and return it once it is healthy. Raises `Unavailable` if it cannot be started."""
        _until_done("up", starting or self.begin())
        deadline = time.monotonic() + limits.HEALTHY_TIMEOUT_S
        while time.monotonic() < deadline:
            with contextlib.suppress(Unavailable):
                status = self._status()
                if healthy(status):
                    known = self._known()
                    target = LoadTarget(known.addresses[0], known.token, limits.COPIES, pids_by_role(status))
                    return MeasuredSystem(target, self._partitions, 1, self._directory, self._status)
            time.sleep(limits.POLL_S)
        raise Unavailable(f"the system in {self._data} did not become healthy within {limits.HEALTHY_TIMEOUT_S:.0f} s")

    def kill(self) -> None:
        """Send SIGKILL to all actors, the raylet, the GCS and all other processes of the system's Ray cluster."""
        known = read_run_file(data_run_file(self._data))
        deadline = time.monotonic() + limits.KILL_TIMEOUT_S
        while known is not None and (found := members(known.ray)) and time.monotonic() < deadline:
            for process in found:
                with contextlib.suppress(psutil.Error):
                    process.kill()
            psutil.wait_procs(found, 1.0)

    def down(self) -> None:
        """Stop the system if it was started."""
        if self._data.exists():
            with contextlib.suppress(Unavailable):
                _until_done("down", self._trilogue("down"))
            self.kill()

    def _trilogue(self, *arguments: str) -> subprocess.Popen[str]:
        return subprocess.Popen(
            [sys.executable, "-m", "trilogue.cluster", *arguments, "--data", str(self._data)],
            env=self._environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )

    def _known(self) -> LocatedSystem:
        return locate(None, self._data)

    def _status(self) -> SystemStatus:
        return run(gather(self._known()))


@contextlib.contextmanager
def restartable_system(options: SystemOptions, progress: Progress) -> Iterator[RestartableSystem]:
    """Yield a system that is not started yet, and stop it on exit."""
    with scratch_directory(options) as directory:
        system = RestartableSystem(directory, options.partitions)
        try:
            yield system
        finally:
            progress.phase("stopping the system")
            system.down()


def _until_done(command: str, process: subprocess.Popen[str]) -> None:
    try:
        output, _ = process.communicate(timeout=limits.UP_TIMEOUT_S)
    except subprocess.TimeoutExpired:
        process.kill()
        process.communicate()
        raise Unavailable(f"`trilogue {command}` did not finish within {limits.UP_TIMEOUT_S:.0f} s") from None
    if process.returncode != 0:
        raise Unavailable(f"`trilogue {command}` failed: {output.strip()}")
