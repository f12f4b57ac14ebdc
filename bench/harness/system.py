"""Starts the system to measure, or connects to a running one.

A system that the benchmark has started is stopped when the `with` block exits, and so is a Ray that was started for it. On an
existing Ray cluster, the system has a name and a directory of its own (``cluster_machines``), and gets no signals.

The loads keep to a `DiskBudget`. On a system that was running before, their sessions are deleted on exit.
"""

import asyncio
import contextlib
import io
import itertools
import math
import os
import secrets
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, cast

import psutil

from trilogue.actors.protocol.errors import Forbidden, TrilogueError, Unavailable
from trilogue.actors.runtime.system_calls import check_platform
from trilogue.actors.runtime.tasks import for_each
from trilogue.bench import limits
from trilogue.bench.harness.cluster_machines import SYSTEM_VARIABLES, ClusterClients, ClusterMachines
from trilogue.bench.harness.scratch import temporary_directory
from trilogue.bench.load.driver import BenchSubprocess, ClientWork, DiskBudget, LoadTarget
from trilogue.bench.load.machine import Pids, StopMeter, cpu_s_of, start_meter
from trilogue.bench.output.report import Progress
from trilogue.client import Client
from trilogue.client.paths import absolute_data_path
from trilogue.cluster.config.placement import machine_of
from trilogue.cluster.config.settings import ANY_HOST, open_data, settings_of
from trilogue.cluster.files import data_home, write_record
from trilogue.cluster.running.locate import locate
from trilogue.cluster.running.status import gather
from trilogue.cluster.status_types import AnyActorStatus, SystemStatus
from trilogue.cluster.terminal import run, shell_command_line, write_lines

LOOPBACK: Final = ("127.", "localhost", "[::1]")
ROLES: Final = ("session", "store")
RAY_VARIABLES: Final = ("RAY_ADDRESS", "RAY_JOB_CONFIG_JSON_ENV_VAR")  # Ray sets both in a job


@dataclass(frozen=True, slots=True)
class SystemOptions:
    """The system to measure: the running one at `address`, or a new one under `data`.

    A new system runs on the Ray cluster at `ray_address`, or else on a Ray of its own. With `machines`, it uses only that many
    of the cluster's machines, and has a store for each, or more if the copies need them.
    """

    address: str | None = None
    data: Path | None = None
    partitions: int = 1
    ray_address: str | None = None
    machines: int | None = None
    timeout_s: float = limits.START_TIMEOUT_S  # for each start of a system, a server or a client
    name: str | None = None  # lets several new systems share a Ray of their own


class LocalClients:
    """Client processes on this machine. `pids` are the measured system's, by role. `launcher` is their command prefix."""

    machines = 1

    def __init__(self, pids: Pids, launcher: Sequence[str] = ()) -> None:
        self._pids = pids
        self._launcher = launcher
        self.started: list[int] = []  # the PIDs of the client processes

    def start(self, stack: contextlib.ExitStack, work: ClientWork, *arguments: object) -> BenchSubprocess:
        process = stack.enter_context(BenchSubprocess(work, *arguments, launcher=self._launcher))
        self.started.append(process.pid)
        return process

    def common_start_ns(self) -> list[int]:
        """Return a moment in the near future, for each process on its own monotonic clock."""
        return [time.monotonic_ns() + limits.START_NOTICE_NS] * len(self.started)

    def start_meter(self) -> StopMeter:
        return start_meter(self._pids)


type Clients = LocalClients | ClusterClients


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
    machines: ClusterMachines | None = None  # set if the system was started on an existing Ray cluster
    hosts: frozenset[str] = frozenset()  # the machines of the actors

    @property
    def settings(self) -> dict[str, Any]:
        where = {"nodes": self.nodes} if self.machines is None else self.machines.usage(self.hosts)
        return {"partitions": self.partitions, "copies": self.target.copies, **where}

    def clients(self, workers: Sequence[int] = ()) -> Clients:
        """Return the place for client processes: all machines of the Ray cluster if it has several, or else this machine.

        `workers` are the PIDs of workers that another such place has started, in order. Their CPU time is measured too.
        """
        if self.machines is None or not self.machines.are_several:
            return LocalClients({"worker": workers, **self.target.pids} if workers else self.target.pids)
        pids: dict[str, dict[str, list[int]]] = {}
        for one in self.status()["actors"].values():
            if one.get("role") in ROLES:
                pids.setdefault(machine_of(one["address"]), {}).setdefault(one["role"], []).append(one["pid"])
        for host, pid in zip(itertools.cycle(self.machines.hosts), workers):
            pids.setdefault(host, {}).setdefault("worker", []).append(pid)
        return ClusterClients(self.machines, pids)


def is_local(actor: AnyActorStatus) -> bool:
    pid, address = actor.get("pid"), str(actor.get("address", ""))
    return isinstance(pid, int) and address.startswith(LOOPBACK) and psutil.pid_exists(pid)


def pids_of(status: SystemStatus, role: str) -> list[int]:
    """Return the PIDs of all actors with this role. The caller must know that they run on this machine."""
    return [one["pid"] for one in status["actors"].values() if one.get("role") == role]


def pids_by_role(status: SystemStatus) -> dict[str, list[int]]:
    actors = status["actors"].values()
    return {role: [one["pid"] for one in actors if one.get("role") == role and is_local(one)] for role in ROLES}


@contextlib.contextmanager
def own_environment(options: SystemOptions) -> Iterator[None]:
    """Unset the environment variables that would lead the benchmark's processes to another system, or to another Ray."""
    is_other_ray = options.ray_address != os.environ.get("RAY_ADDRESS") or options.ray_address is None
    names = [*(SYSTEM_VARIABLES if options.address is None else ()), *(RAY_VARIABLES if is_other_ray else ())]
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
            with _temporary_sessions(system.target, system.prefix, progress):
                yield system
            return
        from trilogue.cluster import launch

        stack.enter_context(contextlib.redirect_stdout(io.StringIO()))  # Ray prints a long notice for each worker that dies
        machines = None
        if options.ray_address is not None:
            progress.phase("joining the Ray cluster")
            machines = ClusterMachines(directory, options.machines, options.ray_address)
            stack.callback(machines.close)
            machines.prepare(options.timeout_s)
        is_spread = machines is not None and machines.are_several
        progress.phase("starting the system")
        data = directory / "data"
        settings: dict[str, Any] = {
            "partitions": options.partitions,
            "copies": limits.COPIES,
            # The fewest stores that hold all copies, and give each machine the same number.
            "stores": options.machines and options.machines * math.ceil(limits.COPIES / options.machines),
            "data": data,
            "name": options.name if machines is None else machines.system_name,
            "listen": f"{ANY_HOST[0]}:0" if is_spread else None,
        }
        if machines is not None and machines.unused_hosts:
            # A system spreads over all machines that are not drained, so drain the others before its first start.
            record, _ = open_data(settings_of(**settings))
            write_record(data, record._replace(drained=machines.unused_hosts))
        cluster = stack.enter_context(launch(**settings, timeout_s=options.timeout_s))
        hosts = frozenset(machine_of(address) for address in cluster.addresses)
        if is_spread and options.machines not in (None, len(hosts)):
            raise Unavailable(
                f"the system uses {len(hosts)} machines, not {options.machines}: it avoids spot nodes, so lower --machines"
            )
        fetch_status = cast(Callable[[], SystemStatus], cluster.status)
        status = fetch_status()
        # `LocalClients` can measure only this machine's processes, so they report no CPU time instead of a partial one.
        pids = {role: [] if is_spread else pids_of(status, role) for role in ROLES}
        yield MeasuredSystem(
            target=LoadTarget(cluster.address, cluster.token, limits.COPIES, pids, budget=DiskBudget.of(status)),
            partitions=options.partitions,
            nodes=1,
            scratch=directory,
            status=fetch_status,
            machines=machines,
            hosts=hosts,
        )
        progress.phase("stopping the system")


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


# ------------------------------------------------------------------ cleaning a running system


@contextlib.contextmanager
def _temporary_sessions(target: LoadTarget, prefix: str, progress: Progress) -> Iterator[None]:
    """Delete the sessions with this prefix when the block ends in any way. Raises `Forbidden` first if the token may not.

    The prefix is printed beforehand, for the case that this process is killed.
    """
    run(_check_rights(target, prefix))
    write_lines(f"trilogue: writing to the sessions {prefix}*, which are deleted at the end", stderr=True)
    try:
        yield
    finally:
        stopped_in = progress.now
        try:
            _delete_or_report(target, prefix, progress)
        except KeyboardInterrupt:  # The first signal has come during the deletion. Further ones are ignored for a while.
            _delete_or_report(target, prefix, progress)
            raise
        progress.now = stopped_in  # An interruption is reported with its phase.


async def _check_rights(target: LoadTarget, prefix: str) -> None:
    async with target.client() as client:
        try:
            await client.delete(f"{prefix}none")
        except Forbidden as error:
            raise Forbidden(f"the benchmark could not delete its sessions afterwards, so it sends nothing: {error}") from None


def _delete_or_report(target: LoadTarget, prefix: str, progress: Progress) -> None:
    try:
        run(_delete_all(target, prefix, progress))
    except TrilogueError as error:
        listing = shell_command_line("sessions", "--address", target.address, names=[f"{prefix}*"])
        write_lines(
            f"warning: the sessions {prefix}* could not be deleted ({error}): "
            f"list them with `{listing}`, and remove them with `trilogue delete`",
            stderr=True,
        )


async def _delete_all(target: LoadTarget, prefix: str, progress: Progress) -> None:
    """Delete until nothing is left after a pause, because the last messages of a killed client may still be in flight."""
    deleted = 0

    def show(done: int) -> None:
        with contextlib.suppress(OSError):  # The terminal may be gone.
            progress.phase("deleting its sessions", done)

    async def delete_listed(client: Client) -> bool:
        nonlocal deleted
        before, after = deleted, ""
        while page := await client.sessions(prefix=prefix, after=after, limit=limits.PAGE_MESSAGES):
            await for_each([one.session for one in page], client.delete, limits.DELETE_AT_ONCE_SESSIONS)
            deleted, after = deleted + len(page), page[-1].session
            show(deleted)
        return deleted > before

    show(0)
    async with target.client() as client:
        await delete_listed(client)
        await asyncio.sleep(limits.LATE_MESSAGES_S)
        while await delete_listed(client):  # noqa: ASYNC110
            await asyncio.sleep(limits.LATE_MESSAGES_S)


# ------------------------------------------------------------------ an idle system on this machine


class EmptyActor:
    """An actor that does nothing. It still uses CPU, because Ray wakes its process about 100 times per second."""

    async def pid(self) -> int:
        return os.getpid()


@contextlib.contextmanager
def empty_actors(count: int) -> Iterator[list[int]]:
    import ray

    remote: Any = ray.remote(num_cpus=0)(EmptyActor)
    empty = [remote.remote() for _ in range(count)]
    yield ray.get([actor.pid.remote() for actor in empty])


def cpu_percents(progress: Progress, seconds: int, groups: Sequence[Sequence[int]]) -> list[float]:
    """Return the CPU use of each group of PIDs over `seconds`, in % of a core. Raises `Unavailable` if a process exits."""
    began, before = time.monotonic(), [cpu_s_of(pids) for pids in groups]
    wait(progress, seconds, "measuring the idle system")
    passed_s, used = time.monotonic() - began, [cpu_s_of(pids) for pids in groups]
    if None in (*before, *used):
        raise Unavailable("an actor was replaced during the measurement, so the system was not idle: measure again")
    return [round(100 * ((now or 0.0) - (then or 0.0)) / passed_s, 2) for then, now in zip(before, used, strict=True)]


def wait(progress: Progress, seconds: int, what: str) -> None:
    for second in range(seconds):
        progress.phase(what, second, seconds)
        time.sleep(1.0)


def actor_pids(system: MeasuredSystem) -> dict[str, int]:
    """Return the current PIDs of the SessionActors and stores, by name. A PID changes when its actor is replaced."""
    actors = system.status()["actors"]
    return {name: int(one["pid"]) for name, one in actors.items() if one.get("role") in ROLES and one.get("pid")}


def until_idle(system: MeasuredSystem, progress: Progress) -> None:
    pids = actor_pids(system).values()
    quiet_since = began = time.monotonic()
    used_s = cpu_s_of(pids)
    while (now := time.monotonic()) - began < limits.IDLE_TIMEOUT_S and now - quiet_since < limits.QUIET_S:
        progress.phase("waiting until all are idle", int(now - began))
        time.sleep(1.0)
        before_s, used_s = used_s, cpu_s_of(pids)
        if used_s is None or before_s is None:  # an actor was replaced
            pids = actor_pids(system).values()
        if used_s is None or before_s is None or used_s - before_s > limits.QUIET_CORES * len(pids):
            quiet_since = time.monotonic()
