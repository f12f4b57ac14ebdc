"""Uses the machines of an existing Ray cluster.

Each machine has one `Agent`, a Ray actor that holds the benchmark's directory, runs client processes, and measures local
processes. Clients are its subprocesses, so that they run without Ray, exactly as on one machine.

Agents outlive the benchmark's process, as the measured system does. If that process is killed, they stop the system, remove its
data, and exit. `ray job stop` kills a job that takes more than three seconds to exit.

The clocks of two machines are not comparable. Every duration is therefore measured on one machine. Only the clients' common
start time is translated from one clock to another.
"""

import contextlib
import itertools
import math
import os
import shutil
import threading
import time
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

import psutil

from trilogue.actors.protocol.errors import DirectoryUnusable, TrilogueError, Unavailable
from trilogue.actors.runtime.system_calls import check_platform
from trilogue.bench import limits
from trilogue.bench.harness.scratch import temporary_directory
from trilogue.bench.load.driver import BenchSubprocess, ClientWork
from trilogue.bench.load.machine import Pids, StopMeter, add_cpu_s, start_meter
from trilogue.client.connection.discovery import SUPERVISORS, namespace_of
from trilogue.cluster.config.placement import SPOT
from trilogue.cluster.machines import living_nodes
from trilogue.cluster.on_ray.head import is_connected, join
from trilogue.cluster.running.locate import wait_for
from trilogue.cluster.terminal import one_line, write_lines

SYSTEM_VARIABLES: Final = ("TRILOGUE_ADDRESS", "TRILOGUE_NAME", "TRILOGUE_TLS_DIR", "TRILOGUE_TOKEN_FILE")


class Polled(NamedTuple):
    """A client's next report, if it has one. `result` is valid once the client has `ended`."""

    reports: list[Any]
    ended: bool
    result: Any


class Lifeline:
    """An actor that Ray stops when the benchmark's process exits."""

    def hold(self) -> None:
        """Never return. The call fails when this actor stops."""
        threading.Event().wait()


class Agent:
    """Acts on one machine for the benchmark whose system is called `system_name`."""

    def __init__(self, directory: Path, system_name: str, lifeline: Any) -> None:
        import ray

        for name in SYSTEM_VARIABLES:
            os.environ.pop(name, None)
        self._directory = directory
        self._namespace = namespace_of(system_name)
        self._held = contextlib.ExitStack()
        self._clients: dict[int, BenchSubprocess] = {}
        self._stop_meter = start_meter({})
        self._lock = threading.Lock()  # `close` may run in the thread that watches the lifeline
        threading.Thread(target=self._outlive, args=(lifeline, ray.get_runtime_context().current_actor), daemon=True).start()

    def _outlive(self, lifeline: Any, own_handle: Any) -> None:
        import ray

        with contextlib.suppress(ray.exceptions.RayError):
            ray.get(lifeline.hold.remote())
        try:
            self.close()
        finally:
            ray.kill(own_handle)

    def prepare(self) -> None:
        """Create the directory. Raises `DirectoryUnusable`."""
        with self._lock:
            self._held.enter_context(temporary_directory(self._directory))

    def close(self) -> bool:
        """Stop the clients and the system, and remove the directory. Return whether it is gone."""
        with self._lock:
            while self._clients:
                self._clients.popitem()[1].kill()
            timeout_ms = int(limits.KILL_TIMEOUT_S * 1000)
            wait_for(lambda: not _kill_actors(self._namespace), timeout_ms)
            # Ray kills asynchronously, and an actor that still runs could create files again.
            wait_for(lambda: not _is_in_use(self._directory / "data"), timeout_ms)
            self._held.close()
            shutil.rmtree(self._directory, ignore_errors=True)  # Its creator may be the benchmark's process, which was killed.
            return not self._directory.exists()

    # ------------------------------------------------------------------ clients

    def start_client(self, number: int, work: ClientWork, arguments: Sequence[object]) -> None:
        with self._lock:
            self._clients[number] = BenchSubprocess(work, *arguments)

    def send(self, number: int, request: object) -> None:
        with self._lock:
            self._clients[number].send(request)

    def poll(self, number: int) -> Polled:
        """Wait up to `AGENT_POLL_S` for a client's next report. Raises the client's error."""
        with self._lock:
            client = self._clients[number]
            for report in client.reports(limits.AGENT_POLL_S):
                return Polled([report], False, None)
            return Polled([], client.ended, client.result)

    def stop_client(self, number: int) -> None:
        with self._lock, self._clients.pop(number, contextlib.nullcontext()):
            pass

    # ------------------------------------------------------------------ measuring

    def now_ns(self) -> int:
        return time.monotonic_ns()

    def start_meter(self, pids: Pids) -> None:
        self._stop_meter = start_meter(pids)

    def stop_meter(self) -> dict[str, float | None]:
        return self._stop_meter()


def _kill_actors(namespace: str) -> bool:
    """Kill all actors in the namespace, and return whether there were any. Supervisors go first: they recreate the others."""
    import ray

    listed: Any = ray.util.list_named_actors(all_namespaces=True)
    names = [one["name"] for one in listed if one["namespace"] == namespace]
    for name in sorted(names, key=lambda name: name not in SUPERVISORS):
        with contextlib.suppress(ValueError, ray.exceptions.RayError):
            ray.kill(ray.get_actor(name, namespace=namespace), no_restart=True)
    return bool(names)


def _is_in_use(directory: Path) -> bool:
    real = directory.resolve()
    for process in psutil.process_iter():
        with contextlib.suppress(psutil.Error):
            is_actor = "".join(process.cmdline()[:1]).startswith("ray::")
            if is_actor and any(Path(file.path).is_relative_to(real) for file in process.open_files()):
                return True
    return False


# ------------------------------------------------------------------ in the benchmark's process


def machine_count(ray_address: str | None) -> int:
    """Join the Ray cluster, and return the number of its machines, or 1 without a cluster. Raises `LaunchError`."""
    check_platform()
    if ray_address is None:
        return 1
    if not is_connected():
        join(ray_address)
    return len({node.host for node in living_nodes()})


class ClusterMachines:
    """The agents of one measured system, on `count` machines or on all. `hosts` are their addresses, this machine's first."""

    def __init__(self, directory: Path, count: int | None, ray_address: str) -> None:
        if not is_connected():
            join(ray_address)
        import ray

        nodes = living_nodes()
        self.system_name = directory.name
        self._directory = directory
        self._node_counts = Counter(node.host for node in nodes)
        self._here = str(ray.get_runtime_context().get_node_id())
        self._nodes: dict[str, str] = {}  # host -> the id of its agent's node
        for node in sorted(nodes, key=lambda node: (node.node_id != self._here, SPOT in node.has, node.host)):
            self._nodes.setdefault(node.host, node.node_id)
        self.hosts = [*self._nodes][:count]
        self.unused_hosts = tuple(host for host in self._nodes if host not in self.hosts)
        self.process_numbers = itertools.count()
        self.client_hosts = {self.hosts[0]}
        self._agents: dict[str, Any] = {}
        self._lifeline: Any = None

    @property
    def are_several(self) -> bool:
        return len(self._nodes) > 1

    def usage(self, actor_hosts: Collection[str]) -> dict[str, Any]:
        """Return the settings that say which nodes were used, given the machines of the system's actors."""
        used = [host for host in self.hosts if host in actor_hosts or host in self.client_hosts]
        return {
            "nodes": sum(self._node_counts[host] for host in used),
            "machines": used,
            "client_machines": [host for host in used if host in self.client_hosts],
        }

    def prepare(self, timeout_s: float) -> None:
        """Start the agents, and wait until each has created the directory. Raises `DirectoryUnusable` or `Unavailable`."""
        self._lifeline = actor_on(self._here, Lifeline).remote()
        for host in self.hosts:
            agent = actor_on(self._nodes[host], Agent, lifetime="detached")
            self._agents[host] = agent.remote(self._directory, self.system_name, self._lifeline)
        for host in self.hosts:
            _result(host, self.submit(host, "prepare"), timeout_s)

    def close(self) -> None:
        """Have the agents stop the system and remove the directory. Print a warning for each machine where it may remain."""
        import ray

        calls = {host: agent.close.remote() for host, agent in self._agents.items()}
        deadline = time.monotonic() + limits.AGENT_TIMEOUT_S
        for host, call in calls.items():
            is_removed = False
            with contextlib.suppress(ray.exceptions.RayError):
                is_removed = ray.get(call, timeout=max(0.0, deadline - time.monotonic()))
                ray.kill(self._agents[host])
            if not is_removed:
                advice = "the next benchmark with the same --data removes it"
                write_lines(f"trilogue: {self._directory} may remain on {host}: {advice}", stderr=True)
        if self._lifeline is not None:
            ray.kill(self._lifeline)  # An agent that has not responded yet then cleans up by itself.

    def submit(self, host: str, method: str, *arguments: object) -> Any:
        """Call a method of the machine's agent without waiting. An agent runs its calls in order."""
        return getattr(self._agents[host], method).remote(*arguments)

    def call(self, host: str, method: str, *arguments: object) -> Any:
        """Call a method of the machine's agent, and return its result. Raises `DirectoryUnusable` or `Unavailable`."""
        return _result(host, self.submit(host, method, *arguments))

    def ask(self, method: str, arguments: Mapping[str, Sequence[object]]) -> list[Any]:
        """Call a method on several machines at once, each with its own arguments, and return the results."""
        if unknown := arguments.keys() - self._agents.keys():
            raise Unavailable(f"an actor runs on {min(unknown)}, which was not in the Ray cluster when the benchmark began")
        calls = {host: self.submit(host, method, *own) for host, own in arguments.items()}
        return [_result(host, call) for host, call in calls.items()]

    def clock_offset_ns(self, host: str) -> int:
        """Return how far the machine's monotonic clock is ahead of this one's, to within half a round trip."""
        probes = []
        for _ in range(limits.CLOCK_PROBES):
            before_ns = time.monotonic_ns()
            there_ns: int = self.call(host, "now_ns")
            round_trip_ns = time.monotonic_ns() - before_ns
            probes.append((round_trip_ns, there_ns - before_ns - round_trip_ns // 2))
        _, offset_ns = min(probes)
        return offset_ns


def actor_on(node_id: str, cls: type, **options: Any) -> Any:
    """Return the class as a Ray actor class that runs on this node, and reserves no CPU."""
    import ray
    from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

    remote: Any = ray.remote(num_cpus=0)(cls)
    return remote.options(scheduling_strategy=NodeAffinitySchedulingStrategy(node_id=node_id, soft=False), **options)


def _result(host: str, call: Any, timeout_s: float = limits.AGENT_TIMEOUT_S) -> Any:
    import ray

    try:
        return ray.get(call, timeout=timeout_s)
    except ray.exceptions.GetTimeoutError:
        raise Unavailable(f"{host} has not responded within {timeout_s:.0f} s") from None
    except ray.exceptions.RayError as error:
        cause = getattr(error, "cause", None)
        if isinstance(cause, TrilogueError):
            kind = DirectoryUnusable if isinstance(cause, DirectoryUnusable) else Unavailable
            raise kind(f"on {host}: {cause}".replace("see above", "see Ray's worker logs there")) from None
        advice = "each machine must stay up, and have this version of trilogue"
        raise Unavailable(f"the benchmark cannot use {host} ({advice}): {one_line(error)}") from None


class RemoteProcess:
    """Stands for a `BenchSubprocess` that an agent runs."""

    def __init__(self, machines: ClusterMachines, host: str, number: int, started: Any) -> None:
        self.result: Any = None
        self.ended = False
        self.host = host
        self._machines = machines
        self._number = number
        self._unconfirmed = [started]  # calls whose errors `reports` raises

    def send(self, request: object) -> None:
        self._unconfirmed.append(self._machines.submit(self.host, "send", self._number, request))

    def reports(self, wait_s: float | None = None) -> Iterator[Any]:
        while self._unconfirmed:
            _result(self.host, self._unconfirmed.pop(0))
        since = time.monotonic()
        while time.monotonic() - since <= (math.inf if wait_s is None else wait_s):
            polled: Polled = self._machines.call(self.host, "poll", self._number)
            if polled.ended:
                self.ended, self.result = True, polled.result
                return
            for report in polled.reports:
                yield report
                since = time.monotonic()


class ClusterClients:
    """Like `LocalClients`, but they go to the machines in turn. `pids` are those of the measured system, by machine."""

    def __init__(self, machines: ClusterMachines, pids: Mapping[str, Pids]) -> None:
        self.machines = len(machines.hosts)
        self._machines = machines
        self._pids = pids
        self._processes: list[RemoteProcess] = []

    def start(self, stack: contextlib.ExitStack, work: ClientWork, *arguments: object) -> RemoteProcess:
        machines, number = self._machines, next(self._machines.process_numbers)
        host = machines.hosts[len(self._processes) % self.machines]
        machines.client_hosts.add(host)
        stack.callback(machines.submit, host, "stop_client", number)
        started = machines.submit(host, "start_client", number, work, arguments)
        self._processes.append(RemoteProcess(machines, host, number, started))
        return self._processes[-1]

    def common_start_ns(self) -> list[int]:
        # The offsets are measured for each start, because clocks drift.
        offsets_ns = {host: self._machines.clock_offset_ns(host) for host in {one.host for one in self._processes}}
        start_ns = time.monotonic_ns() + limits.CLUSTER_START_NOTICE_NS
        return [start_ns + offsets_ns[one.host] for one in self._processes]

    def start_meter(self) -> StopMeter:
        self._machines.ask("start_meter", {host: [pids] for host, pids in self._pids.items()})
        return self._stop_meter

    def _stop_meter(self) -> dict[str, float | None]:
        total: dict[str, float | None] = {}
        for used in self._machines.ask("stop_meter", dict.fromkeys(self._pids, ())):
            add_cpu_s(total, used)
        return total
