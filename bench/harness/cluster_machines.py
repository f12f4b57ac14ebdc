"""Uses the machines of an existing Ray cluster, through one ``agent`` on each.

The clocks of two machines are not comparable. Every duration is therefore measured on one machine. Only the clients' common
start time is translated from one clock to another.
"""

import contextlib
import itertools
import math
import time
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from trilogue.actors.protocol.errors import DirectoryUnusable, TrilogueError, Unavailable
from trilogue.actors.runtime.platforms import check_platform
from trilogue.bench import limits
from trilogue.bench.harness.agent import Agent, Lifeline, Polled
from trilogue.bench.harness.clients import ClientProcess, ClientWork, StopMeter
from trilogue.bench.load.machine import add_cpu_s
from trilogue.cluster.config.placement import SPOT
from trilogue.cluster.machines import living_nodes
from trilogue.cluster.on_ray.head import is_connected, join
from trilogue.cluster.terminal import one_line, write_lines


def machine_count(ray_address: str | None) -> int:
    """Join the Ray cluster, and return the number of its machines, or 1 without a cluster. Raises `LaunchError`."""
    check_platform()
    if ray_address is None:
        return 1
    if not is_connected():
        join(ray_address)
    return len({node.host for node in living_nodes()})


@contextlib.contextmanager
def cluster_machines(ray_address: str, directory: Path, count: int | None = None) -> Iterator[ClusterMachines]:
    """Join the Ray cluster, and create `directory` on each of its machines, or on `count` of them.

    On exit, the system called `system_name` is stopped, and the directory is removed everywhere. Raises `LaunchError`,
    `DirectoryUnusable` or `Unavailable`.
    """
    import ray

    if not ray.is_initialized():
        join(ray_address)
    machines = ClusterMachines(directory, count)
    try:
        machines.prepare()
        yield machines
    finally:
        machines.close()


class ClusterMachines:
    """The agents of one measured system. `hosts` are the machines' addresses, beginning with this machine's."""

    def __init__(self, directory: Path, count: int | None = None) -> None:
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
        """Whether the cluster has more than one machine."""
        return len(self._nodes) > 1

    def usage(self, actor_hosts: Collection[str]) -> dict[str, Any]:
        """Return the settings that say which nodes were used, given the machines of the system's actors."""
        used = [host for host in self.hosts if host in actor_hosts or host in self.client_hosts]
        return {
            "nodes": sum(self._node_counts[host] for host in used),
            "machines": used,
            "client_machines": [host for host in used if host in self.client_hosts],
        }

    def prepare(self) -> None:
        """Start the agents, and wait until each has created the directory."""
        self._lifeline = actor_on(self._here, Lifeline).remote()
        for host in self.hosts:
            agent = actor_on(self._nodes[host], Agent, lifetime="detached")
            self._agents[host] = agent.remote(self._directory, self.system_name, self._lifeline)
        for host in self.hosts:
            self.call(host, "prepare")

    def close(self) -> None:
        """Have all agents clean up. Print a warning for each machine on which the directory may remain."""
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

    def ask(self, method: str, arguments: Mapping[str, object]) -> dict[str, Any]:
        """Call a method on several machines at once, each with its own argument. Return the results by machine."""
        if unknown := arguments.keys() - self._agents.keys():
            raise Unavailable(f"an actor runs on {min(unknown)}, which was not in the Ray cluster when the benchmark began")
        calls = {host: self.submit(host, method, argument) for host, argument in arguments.items()}
        return {host: _result(host, call) for host, call in calls.items()}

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


def _result(host: str, call: Any) -> Any:
    import ray

    try:
        return ray.get(call, timeout=limits.AGENT_TIMEOUT_S)
    except ray.exceptions.GetTimeoutError:
        raise Unavailable(f"{host} has not responded within {limits.AGENT_TIMEOUT_S:.0f} s") from None
    except ray.exceptions.RayError as error:
        cause = getattr(error, "cause", None)
        if isinstance(cause, TrilogueError):
            kind = DirectoryUnusable if isinstance(cause, DirectoryUnusable) else Unavailable
            raise kind(f"on {host}: {cause}".replace("see above", "see Ray's worker logs there")) from None
        advice = "each machine must stay up, and have this version of trilogue"
        raise Unavailable(f"the benchmark cannot use {host} ({advice}): {one_line(error)}") from None


class RemoteProcess:
    """A `ClientProcess` that an agent runs."""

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
    """`Clients` that go to the machines in turn. `pids` are those of the measured system, by machine and role."""

    def __init__(self, machines: ClusterMachines, pids: Mapping[str, Mapping[str, Sequence[int]]]) -> None:
        self.machines = len(machines.hosts)
        self._machines = machines
        self._pids = pids
        self._processes: list[RemoteProcess] = []

    def start(self, stack: contextlib.ExitStack, work: ClientWork, *arguments: object) -> ClientProcess:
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
        self._machines.ask("start_meter", self._pids)
        return self._stop_meter

    def _stop_meter(self) -> dict[str, float | None]:
        total: dict[str, float | None] = {}
        for used in self._machines.ask("stop_meter", self._pids).values():
            add_cpu_s(total, used)
        return total
