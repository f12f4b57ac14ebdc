"""The one runner of all benchmarks, and the scenarios that it takes.

A `Scenario` is data: its clients, their workloads, the faults and further measures. This one measures 64 waiting callers::

    loads = shares_of(callers.serve, 2, endpoint=trilogue_endpoint(system.target), seed=1)
    entrant = Entrant(bench.clients(loads, system.clients()), warm_up=(WARM_UP, 2))
    run = bench.run(Scenario([Stage([CALLERS], [entrant])], settings, system, seconds=6))

`Bench.run` measures the floor, and then takes the stages in turn. In each, it starts every entrant's clients and warms them up,
runs the workloads (in `Rounds`, if systems are compared), has the clients verify all that they have sent, and stops them.
A `Trial` gives the clients their jobs, and ``load.driver`` is their side.
"""

import itertools
import math
import time
from collections.abc import Callable, Collection, Coroutine, Hashable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import KW_ONLY, dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from trilogue.actors.protocol.errors import LaunchError, Unavailable
from trilogue.bench import limits
from trilogue.bench.harness.baseline import HardwareBaseline, measure_baseline
from trilogue.bench.harness.cluster_machines import RemoteProcess
from trilogue.bench.harness.fleet import Freezer
from trilogue.bench.harness.system import Clients, MeasuredSystem, SystemOptions, running_system, scratch_directory
from trilogue.bench.load import calls, driver
from trilogue.bench.load.checker import Anomalies
from trilogue.bench.load.driver import SENDING, ClientWork
from trilogue.bench.load.machine import SPAN_S_MIN, machine_facts
from trilogue.bench.output.report import BaselineFigures, Latency, MeasuredRun, Measurement, Progress
from trilogue.cluster.health.kinds import HealthProblem
from trilogue.cluster.health.problems import system_problems


def shares(total: int, processes: int) -> list[int]:
    return [len(range(k, total, processes)) for k in range(processes)]


def warm_up_count(messages: int) -> int:
    """Return the number of warm-up messages: enough to warm connections and caches, but at most a tenth of `messages`."""
    return min(limits.WARM_UP_MESSAGES, max(1, messages // 10))


type Fault = Callable[[Trial, driver.Shape], Measurement]
"""Runs a workload once, and disturbs it: with kills, or with another user's load."""


@dataclass(frozen=True, slots=True)
class Entrant:
    """One system's part in a stage. `clients` starts them, and whatever else the system needs only during this stage.

    The workloads in `faults` run once, after the rounds, because a kill may leave a server dead.
    """

    clients: AbstractContextManager[Trial]
    _: KW_ONLY
    name: str = "trilogue"
    skips: Collection[str] = ()  # the workloads that it does not run
    faults: Mapping[str, Fault] = field(default_factory=dict)
    warm_up: tuple[driver.Shape, float] | None = None  # a first workload and its seconds; it is verified, but not reported
    deferral_s: float = 0.0  # how long the system may rest after a turn, before its background work begins
    size: int = 1  # multiplies the callers and sessions of each workload
    machines: int = 0  # how many machines add to the system's idle processor time
    freezer: Freezer | None = None  # has the processes that may run only in this entrant's turns


@dataclass(frozen=True, slots=True)
class Stage:
    """Workloads that run on one set of clients. `conditions` hold during the rounds."""

    workloads: Sequence[driver.Shape]
    entrants: Sequence[Entrant]
    conditions: AbstractContextManager[object] = field(default_factory=nullcontext)


@dataclass(frozen=True, slots=True)
class Scenario:
    """What a benchmark measures. The result records the `settings`, and those of the `system`.

    The floor is measured on that system's disk, with the `body_bytes` of the settings. If the scenario `outlives_failures`, an
    entrant that fails is only stopped, because the others' results are still worth having.
    """

    stages: Sequence[Stage]
    settings: Mapping[str, Any]
    system: MeasuredSystem | None = None
    _: KW_ONLY
    seconds: float = 0.0  # of a turn, unless the load knows when it ends
    rounds: int = 0  # with 0, each workload runs once, and nothing waits for the system to settle
    measures: Mapping[str, Callable[[], object]] = field(default_factory=dict)  # these follow the last stage
    outlives_failures: bool = False


@dataclass(frozen=True, slots=True)
class Bench:
    """What all benchmarks get: where to measure, the seed, and the progress display.

    `problems` collects those of the measured systems, by kind and subject.
    """

    options: SystemOptions
    seed: int
    progress: Progress
    problems: dict[tuple[str, str], HealthProblem] = field(default_factory=dict)

    @contextmanager
    def system(self) -> Iterator[MeasuredSystem]:
        """Yield the system to measure, and note its problems before and after."""
        with running_system(self.options, self.progress) as system:
            self.note_problems(system)
            yield system
            self.note_problems(system)

    def note_problems(self, system: MeasuredSystem) -> None:
        named = () if self.options.address is None else ("--address", self.options.address)
        self.problems.update({(one.kind.name, one.subject): one for one in system_problems(system.status(), named)})

    @contextmanager
    def clients(self, loads: Sequence[ClientWork], place: Clients, prefix: str = "") -> Iterator[Trial]:
        with ExitStack() as stack:
            yield Trial(stack, loads, place, self.progress, prefix, self.options.timeout_s)

    def sending(
        self, loads: Sequence[ClientWork], settings: Mapping[str, Any], system: MeasuredSystem, **entrant: Any
    ) -> Scenario:
        """Return the scenario of loads that know their own messages, and send them in a single job."""
        return Scenario([Stage([SENDING], [Entrant(self.clients(loads, system.clients()), **entrant)])], settings, system)

    def start_workers(self, stack: ExitStack, place: Clients, count: int, target: driver.LoadTarget, app: str) -> list[int]:
        """Start workers of one of the `APPS`, and return their PIDs once they are ready. Raises `Unavailable`."""
        self.progress.phase("starting the workers")
        workers = [place.start(stack, calls.run_worker, target, app) for _ in range(count)]
        return next_reports(workers, self.progress, self.options.timeout_s)

    def call[Value](self, work: Callable[..., Coroutine[Any, Any, Value]], *arguments: object) -> Value:
        with driver.BenchSubprocess(work, *arguments) as worker:
            result: Value = next_reports([worker], self.progress)[0]
            return result

    def run(self, scenario: Scenario) -> MeasuredRun:
        """Measure and verify the scenario, between two measurements of the floor. Raises `Unavailable`."""
        system = scenario.system
        stages = [[_Participant(scenario, stage, one) for one in stage.entrants] for stage in scenario.stages]
        everyone = [*itertools.chain(*stages)]
        rounds = Rounds(scenario.rounds, sum(len(one.in_rounds) for one in everyone), self.progress)
        with scratch_directory(self.options) if system is None else nullcontext(system.scratch) as scratch:
            floor = self._floor(scratch, scenario)
            for stage, participants in zip(scenario.stages, stages, strict=True):
                self._run_stage(stage, participants, rounds)
            measures = {name: measure() for name, measure in scenario.measures.items()}
            floor, machine = floor.merged_with(self._floor(scratch, scenario)), machine_facts(scratch)
        failures = {one.entrant.name: one.failure for one in everyone if one.failure is not None}
        measured, verdicts = dict[str, dict[str, Measurement]](), dict[str, Anomalies]()
        for one in (one for one in everyone if one.failure is None):
            measured.setdefault(one.entrant.name, {}).update(one.measured)
            verdicts.setdefault(one.entrant.name, Anomalies()).add(one.verdict)
        if not (measurements := [one for own in measured.values() for one in own.values()]):
            reasons = [f"{name}: {why}" for name, why in failures.items()] or ["these systems cannot run these workloads"]
            raise Unavailable(f"nothing was measured: {'; '.join(reasons)}")
        floor_ns = np.array(floor.small_frames_ns)
        return MeasuredRun(
            report=driver.Report.total(measurements, verdict=Anomalies.total(verdicts.values())),
            measured=measured,
            verdicts=verdicts,
            failures=failures,
            measures=measures,
            rounds=scenario.rounds,
            floor=BaselineFigures(Latency.of(floor_ns).p50, round(floor.messages / floor.seconds, 1), round(floor.spread, 3)),
            floor_ns=floor_ns,
            machine=machine,
            settings={**scenario.settings, **({} if system is None else system.settings)},
        )

    def _floor(self, scratch: Path, scenario: Scenario) -> HardwareBaseline:
        self.progress.phase("measuring the floor")
        return measure_baseline(scratch, scenario.settings.get("body_bytes", limits.BODY_BYTES), self.options.timeout_s)

    def _run_stage(self, stage: Stage, participants: Sequence[_Participant], rounds: Rounds) -> None:
        def announce(one: _Participant) -> None:
            self.progress.about = f"{one.entrant.name}: " if len(participants) > 1 else ""

        def turns_at(name: str) -> dict[str, Callable[[], Any]]:
            return {one.entrant.name: partial(one.attempt, one.turn, name) for one in participants if name in one.in_rounds}

        with ExitStack() as stack:
            for one in participants:
                announce(one)
                stack.enter_context(one.stack)
                one.attempt(one.start)
            with stage.conditions:
                results = rounds.run({shape.name: turns_at(shape.name) for shape in stage.workloads})
            for one in participants:
                announce(one)
                one.attempt(one.finish, {name: results[name][one.entrant.name] for name in one.in_rounds})
        self.progress.about = ""


class _Participant:
    """An entrant while its stage runs. `stack` stops its clients."""

    def __init__(self, scenario: Scenario, stage: Stage, entrant: Entrant) -> None:
        self.entrant = entrant
        self.stack = ExitStack()
        self.measured: dict[str, Measurement] = {}
        self.verdict = Anomalies()
        self.failure: str | None = None
        self._scenario = scenario
        self._shapes = {
            one.name: replace(one, callers=one.callers * entrant.size, sessions=one.sessions * entrant.size)
            for one in stage.workloads
            if one.name not in entrant.skips
        }
        self.in_rounds = [name for name in self._shapes if scenario.rounds and name not in entrant.faults]

    def attempt[Value](self, work: Callable[..., Value], *arguments: object) -> Value | None:
        """Return the result of `work`, or None if the entrant has failed."""
        if self.failure is not None:
            return None
        try:
            with nullcontext() if self.entrant.freezer is None else self.entrant.freezer.thawed():
                return work(*arguments)
        except (Unavailable, LaunchError) as error:
            if not self._scenario.outlives_failures:
                raise
            self.failure = str(error)
            self.stack.close()
            return None

    def start(self) -> None:
        self._trial = self.stack.enter_context(self.entrant.clients)
        if self.entrant.warm_up is not None:
            self._trial.run(*self.entrant.warm_up)
            if self._scenario.rounds:
                self._trial.settle(self.entrant.deferral_s, self.entrant.machines)

    def turn(self, name: str) -> Measurement:
        if self.entrant.freezer is not None:
            self._trial.settle(limits.THAWING_S, self.entrant.machines)
        measurement = self._trial.run(self._shapes[name], self._scenario.seconds)
        self._trial.settle(self.entrant.deferral_s, self.entrant.machines)
        return measurement

    def finish(self, turns: Mapping[str, Sequence[Measurement]]) -> None:
        """Run the workloads that had no `turns`, verify everything, and stop the clients."""

        def undisturbed(trial: Trial, shape: driver.Shape) -> Measurement:
            return trial.run(shape, self._scenario.seconds)

        with self.stack:
            faults, left = self.entrant.faults, [shape for name, shape in self._shapes.items() if name not in turns]
            once = {shape.name: faults.get(shape.name, undisturbed)(self._trial, shape) for shape in left}
            self.verdict = self._trial.verify()
        self.measured = {name: once[name] if name in once else Measurement.of_turns(turns[name]) for name in self._shapes}


# ------------------------------------------------------------------ rounds


type Turns[Workload, Result] = Mapping[Workload, Mapping[str, Callable[[], Result]]]
"""For each workload, the function that runs one turn of each system, by the system's name."""


def turn_seconds(seconds: float, rounds: int) -> float:
    return max(seconds / rounds, limits.TURN_S_MIN)


def in_order(systems: Sequence[str], number: int) -> list[str]:
    shift = number // 2 % max(len(systems), 1)
    rotated = [*systems[shift:], *systems[:shift]]
    return rotated[::-1] if number % 2 else rotated


class Rounds:
    """Runs a comparison in rounds, so that a change of the machine's speed affects all systems alike.

    In each round, every system has one *turn* at each of its workloads, and the turns of one workload follow each other
    directly. The systems' order is reversed after each round, and rotated after every second one: abc, cba, bca, acb, and so
    on. Over an even number of rounds, each system therefore runs before another as often as after it, and a steady drift
    favours neither. A first round warms up, and is discarded.

    All calls of `run` together have `turns` turns in each round.
    """

    def __init__(self, count: int, turns: int, progress: Progress, *, clock: Callable[[], float] = time.monotonic) -> None:
        self._count = count
        self._numbers = range(-1, count)
        self._total = turns * len(self._numbers)
        self._progress = progress
        self._clock = clock
        self._done = 0
        self._spent_s = 0.0

    def run[Workload: Hashable, Result](self, turns: Turns[Workload, Result]) -> dict[Workload, dict[str, list[Result]]]:
        """Return the results of each workload and system, in the order of the rounds."""
        results = {workload: {name: list[Result]() for name in systems} for workload, systems in turns.items()}
        for number in self._numbers:
            for workload, systems in turns.items():
                for name in in_order([*systems], number):
                    self._progress.about = f"{self._position(number)}: {name}: "
                    began_s = self._clock()
                    result = systems[name]()
                    self._spent_s += self._clock() - began_s
                    self._done += 1
                    if number >= 0:
                        results[workload][name].append(result)
        self._progress.about = ""
        return results

    def _position(self, number: int) -> str:
        position = "warm-up round" if number < 0 else f"round {number + 1} of {self._count}"
        if not self._done:
            return position
        left_s = self._spent_s / self._done * (self._total - self._done)
        return f"{position}, about {math.ceil(left_s / 60)} min left"


# ------------------------------------------------------------------ the clients


type ClientProcess = driver.BenchSubprocess | RemoteProcess


def shares_of(serve: ClientWork, processes: int, **options: object) -> list[ClientWork]:
    """Return the loads of `processes` clients that divide the callers of each workload among them."""
    return [partial(serve, process=k, processes=processes, **options) for k in range(processes)]


class Trial:
    """Client processes that stay connected for several workloads. They are stopped when `stack` closes.

    Each runs one of the `loads`, which takes its jobs from `jobs_of`, and returns each job's anomalies by its prefix.
    """

    def __init__(
        self, stack: ExitStack, loads: Sequence[ClientWork], clients: Clients, progress: Progress, prefix: str, timeout_s: float
    ) -> None:
        """Wait up to `timeout_s` for each client to get ready. `prefix` is prepended to every job's prefix."""
        self._clients = clients
        self._progress = progress
        self._prefix = prefix
        self._measurements: dict[str, Measurement] = {}
        progress.phase("connecting")
        self._workers = [clients.start(stack, load) for load in loads]
        next_reports(self._workers, progress, timeout_s, stuck_s=timeout_s)

    def run(
        self,
        shape: driver.Shape,
        seconds: float = 0.0,
        victims: Sequence[int] = (),
        meanwhile: Callable[[Sequence[ClientProcess]], None] = lambda _: None,
    ) -> Measurement:
        """Run a workload on new sessions. Raises `Unavailable` if a request fails or a client stops responding.

        `meanwhile` is called once the clients have their job. It may read their progress, and request a stop.
        """
        self._progress.phase(shape.title)
        prefix = f"{self._prefix}w{len(self._measurements)}-"
        stop_meter, metered_until_s = self._clients.start_meter(), time.monotonic() + SPAN_S_MIN
        for worker, start_ns in zip(self._workers, self._clients.common_start_ns(), strict=True):
            worker.send(driver.CallerJob(shape, prefix, start_ns, seconds, victims))
        meanwhile(self._workers)
        reports: list[driver.Report] = next_reports(self._workers, self._progress, seconds + limits.STUCK_S)
        time.sleep(max(0.0, metered_until_s - time.monotonic()))  # A short turn counts too: its error evens out in the total.
        cpu_s = {"client": sum(report.cpu_s.get("client") or 0.0 for report in reports), **stop_meter()}
        self._proceed(limits.STUCK_S)
        longest_s = max(report.seconds for report in reports)
        self._measurements[prefix] = Measurement.total(reports, shape=shape, parts=reports, seconds=longest_s, cpu_s=cpu_s)
        return self._measurements[prefix]

    def settle(self, deferral_s: float, machines: int = 0) -> None:
        """Wait for the background work of the last workload, which would slow down the next system's turn.

        The system may rest for `deferral_s` before it begins that work.
        """
        time.sleep(deferral_s)
        settled_s = limits.SETTLING_WINDOW_S * (limits.SETTLED_CORES + limits.SETTLED_CORES_PER_MACHINE * machines)
        deadline = time.monotonic() + limits.SETTLING_S_MAX
        while time.monotonic() < deadline:
            stop_meter = self._clients.start_meter()
            time.sleep(limits.SETTLING_WINDOW_S)
            if sum(filter(None, stop_meter().values())) < settled_s:
                return

    def verify(self) -> Anomalies:
        """Read back everything that was sent, warm-ups included, and return the anomalies. No workload may run afterwards."""
        for verdicts in self._proceed():
            for prefix, verdict in verdicts.items():
                self._measurements[prefix].verdict.add(verdict)
        return Anomalies.total(one.verdict for one in self._measurements.values())

    def _proceed(self, silence_s: float | None = None) -> list[Any]:
        """Let the clients take their next step: to get ready after a job, or to verify if they are ready."""
        for worker in self._workers:
            worker.send(None)
        return next_reports(self._workers, self._progress, silence_s)


def next_reports(
    workers: Sequence[ClientProcess], progress: Progress, silence_s: float | None = None, stuck_s: float = limits.STUCK_S
) -> list[Any]:
    """Show the workers' progress until each has reported something else or finished, and return those reports or results.

    Raises `Unavailable` if a worker is silent for `silence_s`, or if all report the same progress for `stuck_s`.
    """
    found, latest, silent = dict[int, Any](), dict[int, driver.ProgressUpdate](), object()
    since = time.monotonic()
    # The workers are read in turns, because a worker whose reports are not read would eventually block.
    while waiting := [k for k in range(len(workers)) if k not in found]:
        for k in waiting:
            report = next(workers[k].reports(silence_s), silent)
            if report is silent and not workers[k].ended:
                raise Unavailable(f"{progress.now}: a client was silent for {silence_s:.0f} s")
            if not isinstance(report, driver.ProgressUpdate):
                found[k], since = workers[k].result if report is silent else report, time.monotonic()
                continue
            if report != latest.get(k):
                latest[k], since = report, time.monotonic()
            elif time.monotonic() - since > stuck_s:
                raise Unavailable(
                    f"{report.phase}: no progress for {stuck_s:.0f} s after {report.done}: "
                    "run `trilogue status` to see what the system is waiting for"
                )
            alike = [one for one in latest.values() if one.phase == report.phase]
            progress.phase(report.phase, sum(one.done for one in alike), sum(one.total for one in alike))
    return [found[k] for k in range(len(workers))]
