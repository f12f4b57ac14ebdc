"""`trilogue bench scale` by number of machines: the rates of waiting sends, calls and pipelined sends.

The load grows with the system. Each machine has one partition, one store, one client, and for calls one worker.

Simulated machines slow each other down, because they share a host. The control measures by how much: separate systems of the
smallest size run at the same time, on as many machines as the largest system has. Their total is what perfect scaling gives.
For the same reason, the systems that wait for their turn are frozen, together with their clients and workers.
"""

from collections.abc import Collection, Iterable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import partial
from typing import Final, NamedTuple

from trilogue.actors.protocol.errors import counted
from trilogue.bench import limits
from trilogue.bench.harness.clients import ClientWork, LocalClients, start_workers
from trilogue.bench.harness.cluster_machines import machine_count
from trilogue.bench.harness.fleet import Fleet, SystemProcesses, real_fleet, simulated_fleet
from trilogue.bench.harness.freezer import Freezer
from trilogue.bench.harness.measure import Bench
from trilogue.bench.harness.rounds import Rounds
from trilogue.bench.harness.system import MeasuredSystem, pids_of, running_system
from trilogue.bench.harness.trial import Measurement, Trial, combined, shares_of
from trilogue.bench.load import callers, counters
from trilogue.bench.load.checker import Anomalies
from trilogue.bench.load.driver import Shape
from trilogue.bench.load.endpoint import trilogue_endpoint
from trilogue.bench.output.report import BenchOutcome
from trilogue.bench.scenarios.loads import calls as counter
from trilogue.bench.scenarios.scale_results import ScalePoint, outcome
from trilogue.cluster.status_types import SystemStatus
from trilogue.cluster.terminal import write_lines

THAWING_S: Final = 0.5  # for the timers that became due while a system was frozen
# These are the loads of one machine. Pipelining runs last, because the stores continue indexing after it.
SHAPES: Final = (
    Shape("sends", "waiting sends", "send", 64, 64),
    Shape("calls", "actor calls", "call", 64, 64, reuses_actors=True),
    Shape("pipelined", "pipelined sends (post)", "pipelined", 1, 64),
    Shape("bulk", "bulk posts (post_many)", "bulk", 1, 64),
)


class _Entrant(NamedTuple):
    """One system, or the control's separate systems, with `size` machines each."""

    systems: Sequence[MeasuredSystem]
    size: int
    freezer: Freezer

    @property
    def machines(self) -> int:
        return self.size * len(self.systems)

    @property
    def name(self) -> str:
        machines = counted(self.size, "machine")
        return f"{len(self.systems)} systems of {machines}" if self.systems[1:] else machines

    def statuses(self) -> list[SystemStatus]:
        return [system.status() for system in self.systems]

    def freeze_later(self, statuses: Sequence[SystemStatus], others: Iterable[int] = ()) -> None:
        """Add all actors and the `others` to the freezer, except on an existing Ray cluster, which gets no signals."""
        if self.systems[0].machines is None:
            self.freezer.add([*others, *(actor["pid"] for status in statuses for actor in status["actors"].values())])


class _Connected(NamedTuple):
    """An entrant's clients. `failovers` is the count so far."""

    trial: Trial
    stack: ExitStack
    shape: Shape
    processes: Sequence[SystemProcesses]
    failovers: int | None


@dataclass(frozen=True, slots=True)
class _Plan:
    bench: Bench
    fleet: Fleet
    entrants: Sequence[_Entrant]
    rounds: Rounds
    seconds: int

    def measure(self, each: Shape) -> list[ScalePoint]:
        """Run a workload on all entrants in rounds, and return their points in the same order."""
        with ExitStack() as stack:
            connected = {}
            for entrant in self.entrants:
                with entrant.freezer.thawed():
                    connected[entrant.name] = self._connect(stack.enter_context(ExitStack()), entrant, each)
            turns = {one.name: partial(self._turn, one, connected[one.name]) for one in self.entrants}
            with self.fleet.capped(*(system for one in connected.values() for system in one.processes)):
                runs = self.rounds.run({each: turns})[each]
            points = []
            for entrant in self.entrants:
                own = connected[entrant.name]
                with entrant.freezer.thawed(), own.stack:
                    verdict, last = own.trial.verify(), _failovers(entrant.statuses())
                failovers = None if own.failovers is None or last is None else last - own.failovers
                points.append(ScalePoint(entrant.machines, runs[entrant.name], verdict, failovers))
            return points

    def _turn(self, entrant: _Entrant, connected: _Connected) -> Measurement:
        with entrant.freezer.thawed():
            connected.trial.settle(THAWING_S, entrant.machines)
            return connected.trial.turn(connected.shape, self.seconds, limits.OWN_DEFERRAL_S, entrant.machines)

    def _connect(self, stack: ExitStack, entrant: _Entrant, each: Shape) -> _Connected:
        progress, systems, count = self.bench.progress, entrant.systems, entrant.size
        shape = replace(each, callers=each.callers * count, sessions=each.sessions * count)
        progress.about = f"{entrant.name}: "
        progress.phase("connecting")
        worker_count = count if each.kind == "call" else 0
        workers = [start_workers(stack, one.clients(), worker_count, counter.run_worker, one.target) for one in systems]
        clients = systems[0].clients(workers[0]) if len(systems) == 1 else _clients_of_all(systems, workers)
        loads = [load for system in systems for load in self._loads(system, shape, count)]
        trial = Trial(stack, loads, clients, progress, f"{shape.name}-")
        statuses = entrant.statuses()
        client_pids = clients.started if isinstance(clients, LocalClients) else []
        roles = [[client_pids[k * count : (k + 1) * count], workers[k], *_actor_pids(one)] for k, one in enumerate(statuses)]
        entrant.freeze_later(statuses, [*client_pids, *(pid for own in workers for pid in own)])
        return _Connected(trial, stack, shape, [SystemProcesses(count, own) for own in roles], _failovers(statuses))

    def _loads(self, system: MeasuredSystem, shape: Shape, count: int) -> list[ClientWork]:
        if shape.kind == "call":
            return shares_of(counters.serve, count, connect=partial(counter.connect, system.target))
        return shares_of(callers.serve, count, endpoint=trilogue_endpoint(system.target), seed=self.bench.seed)


def _clients_of_all(systems: Sequence[MeasuredSystem], workers: Sequence[Sequence[int]]) -> LocalClients:
    """Return the place for the clients of several systems on this machine, which measures the CPU time of them all."""
    pids = {role: [pid for one in systems for pid in one.target.pids[role]] for role in systems[0].target.pids}
    return LocalClients({"worker": [pid for own in workers for pid in own], **pids} if any(workers) else pids)


def _actor_pids(status: SystemStatus) -> tuple[list[int], list[int]]:
    """Return the SessionActors and the stores. Spares come last, and are capped too: a failover must add no processor time."""
    writers = {one["actor"] for one in status["partitions"]}
    serving = {one.get("pid") for name, one in status["actors"].items() if name in writers}
    return sorted(pids_of(status, "session"), key=lambda pid: pid not in serving), pids_of(status, "store")


def _failovers(statuses: Sequence[SystemStatus]) -> int | None:
    known = [count for status in statuses if (count := status.get("failovers")) is not None]
    return sum(known) if len(known) == len(statuses) else None


def scale_out(
    bench: Bench,
    *,
    machines: Sequence[int] | None,
    cores: float | None,
    workloads: Collection[str],
    seconds: int,
    rounds: int,
    control: bool,
) -> BenchOutcome:
    """Run the named workloads on each number of machines, which are simulated unless the Ray cluster has several."""
    available = machine_count(bench.options.ray_address)
    fleet = real_fleet(available, machines, cores) if available > 1 else simulated_fleet(machines, cores)
    systems = fleet.control_systems() if control else 0
    is_ray_too_small = fleet.is_simulated and bench.options.ray_address is not None
    write_lines(
        f"The Ray at {bench.options.ray_address} has only one machine. " * is_ray_too_small + fleet.description, stderr=True
    )
    shapes = [shape for shape in SHAPES if shape.name in workloads]
    with ExitStack() as stack:
        entrants = [_started(stack, bench, count, [f"machines-{count}"]) for count in fleet.counts]
        if control:
            entrants.append(_started(stack, bench, fleet.counts[0], [f"control-{k}" for k in range(systems)]))
        scratch = entrants[0].systems[0].scratch
        floor = bench.baseline(scratch)
        plan = _Plan(bench, fleet, entrants, Rounds(rounds, len(entrants) * len(shapes), bench.progress), seconds)
        points = {shape: plan.measure(shape) for shape in shapes}
        floor = floor.merged_with(bench.baseline(scratch))
        runs = []
        for k, count in enumerate(fleet.counts):  # Each has the last workload's figures, and all anomalies.
            verdict = Anomalies.total(each[k].verdict for each in points.values())
            settings = _settings(bench, shapes[-1], count, seconds, rounds) | entrants[k].systems[0].settings
            runs.append(combined(points[shapes[-1]][k].runs, verdict, floor, scratch, settings))
    curves = {shape: each[: len(fleet.counts)] for shape, each in points.items()}
    return outcome(fleet, runs, curves, {shape: each[-1] for shape, each in points.items() if control})


def _started(stack: ExitStack, bench: Bench, size: int, names: Sequence[str]) -> _Entrant:
    """Start a system of `size` machines for each name, and freeze them. They are stopped when `stack` closes."""
    bench.progress.about = f"{counted(size, 'machine')}: "
    options = [replace(bench.options, partitions=size, machines=size, name=name) for name in names]
    entrant = _Entrant([stack.enter_context(running_system(one, bench.progress)) for one in options], size, Freezer())
    for system in entrant.systems:
        bench.note_problems(system)
    stack.callback(entrant.freezer.thaw)
    entrant.freeze_later(entrant.statuses())
    entrant.freezer.freeze()
    return entrant


def _settings(bench: Bench, shape: Shape, count: int, seconds: int, rounds: int) -> dict[str, object]:
    return {
        "seconds_each": seconds,
        "repeats": rounds,
        "sessions": shape.sessions * count,
        "body_bytes": limits.BODY_BYTES,
        "outbox": "memory",
        "burst_messages": limits.BURST_MESSAGES,
        "seed": bench.seed,
        "processes": count,
    }
