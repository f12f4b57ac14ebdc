"""`trilogue bench calls`: measures calls to durable actors, and the same calls on plain Ray and on one Restate node."""

from collections.abc import Collection, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import NamedTuple

from trilogue.actors.release import RELEASE
from trilogue.bench.harness.clients import ClientWork, LocalClients, start_workers
from trilogue.bench.harness.measure import Bench
from trilogue.bench.harness.rounds import Rounds, turn_seconds
from trilogue.bench.harness.system import MeasuredSystem, scratch_directory
from trilogue.bench.harness.trial import Measurement, Trial, combined, shares_of
from trilogue.bench.limits import OWN_DEFERRAL_S
from trilogue.bench.load import chats, counters, workflows
from trilogue.bench.load.checker import Anomalies
from trilogue.bench.load.counters import CounterEndpoint
from trilogue.bench.load.driver import Shape
from trilogue.bench.load.workflows import WorkflowEndpoint
from trilogue.bench.output.report import BenchOutcome
from trilogue.bench.peers import on_ray_actor, on_ray_tasks, on_restate
from trilogue.bench.scenarios.call_results import CallFigures, ComparedSystems, outcome
from trilogue.bench.scenarios.call_shapes import (
    CALLERS,
    COUNTER_SHAPES,
    FAN_OUT,
    READ_ONLY,
    WARM_UP,
    WORKFLOW_SHAPES,
    WORKFLOW_WARM_UP,
)
from trilogue.bench.scenarios.growing_chat import GROWING_CHAT, ChatResults
from trilogue.bench.scenarios.loads import calls as counter
from trilogue.bench.scenarios.loads import growing_chat
from trilogue.bench.scenarios.loads import workflows as workflow
from trilogue.cluster.terminal import write_lines

TRILOGUE, RESTATE, RAY_ACTOR, RAY_TASKS = "trilogue", "Restate", "Ray actor", "Ray tasks"


class _Entry(NamedTuple):
    """One system's clients for the counters or for the workflows."""

    loads: Sequence[ClientWork]
    clients: LocalClients
    warm_up: Shape
    shapes: Sequence[Shape]


class _Measured(NamedTuple):
    measurements: dict[Shape, Measurement]
    verdict: Anomalies


@dataclass(frozen=True, slots=True)
class _Plan:
    """The running systems, and what they are to do. `restate` is the place for Restate's clients."""

    bench: Bench
    system: MeasuredSystem
    restate: LocalClients | None
    tasks: on_ray_tasks.PlainTasks | None
    rounds: Rounds
    warm_up_s: float
    turn_s: float
    processes: int

    def count(self, shapes: Sequence[Shape], actor: on_ray_actor.PlainActor) -> dict[str, _Measured]:
        """Run the workloads of the counters."""

        def entry(endpoint: CounterEndpoint, clients: LocalClients) -> _Entry:
            return _Entry(shares_of(counters.serve, self.processes, connect=endpoint), clients, WARM_UP, shapes)

        with ExitStack() as stack:
            entries = {
                TRILOGUE: entry(partial(counter.connect, self.system.target), self._with_worker(stack, counter.run_worker)),
                RAY_ACTOR: entry(actor.endpoint, LocalClients({"worker": [actor.pid]})),
            }
            if self.restate is not None:
                entries[RESTATE] = entry(on_restate.connect, self.restate.another())
            return self._compare(stack, entries, shapes)

    def run_workflows(self, shapes: Sequence[Shape]) -> dict[str, _Measured]:
        """Run the workloads with steps and children."""

        def entry(endpoint: WorkflowEndpoint, clients: LocalClients) -> _Entry:
            return _Entry(shares_of(workflows.serve, self.processes, connect=endpoint), clients, WORKFLOW_WARM_UP, shapes)

        with ExitStack() as stack:
            clients = self._with_worker(stack, workflow.run_worker)
            entries = {TRILOGUE: entry(partial(workflow.connect, self.system.target), clients)}
            if self.tasks is not None:
                loads = shares_of(workflows.serve, 1, connect=self.tasks.endpoint)
                entries[RAY_TASKS] = _Entry(loads, LocalClients({}), replace(FAN_OUT, title=WARM_UP.title), [FAN_OUT])
            if self.restate is not None:
                entries[RESTATE] = entry(on_restate.connect_workflows, self.restate.another())
            return self._compare(stack, entries, shapes)

    def _with_worker(self, stack: ExitStack, work: ClientWork) -> LocalClients:
        """Run one worker, and return a place for clients that also measures the worker's processor time."""
        self.bench.progress.phase("starting the worker")
        target = self.system.target
        return LocalClients({"worker": start_workers(stack, LocalClients({}), 1, work, target), **target.pids})

    def _compare(self, stack: ExitStack, entries: dict[str, _Entry], shapes: Sequence[Shape]) -> dict[str, _Measured]:
        progress, trials = self.bench.progress, dict[str, Trial]()

        def turn(name: str, shape: Shape, seconds: float) -> Measurement:
            return trials[name].turn(shape, seconds, OWN_DEFERRAL_S if name == TRILOGUE else 0.0)

        for name, entry in entries.items():
            progress.about = f"{name}: "
            trials[name] = Trial(stack, entry.loads, entry.clients, progress)
            turn(name, entry.warm_up, self.warm_up_s)
        turns = {
            shape: {name: partial(turn, name, shape, self.turn_s) for name in trials if shape in entries[name].shapes}
            for shape in shapes
        }
        results, measured = self.rounds.run(turns), {}
        for name, trial in trials.items():
            verdict = trial.verify()
            totals = {shape: Measurement.of_turns(results[shape][name]) for shape in entries[name].shapes}
            measured[name] = _Measured(totals, verdict)
        return measured


def _synced_on(copies: int) -> str:
    return f"the call and the new state are synced on {copies} {'copy' if copies == 1 else 'copies'}"


def _plain_tasks(bench: Bench, shapes: Sequence[Shape]) -> on_ray_tasks.PlainTasks | None:
    if FAN_OUT not in shapes:
        return None
    if (tasks := on_ray_tasks.available(is_own_ray=bench.options.ray_address is None)) is None:
        write_lines("trilogue: the fan-out does not run as plain Ray tasks, because Ray has no free CPU", stderr=True)
    return tasks


def calls(
    bench: Bench, *, restate: Path | None, workloads: Collection[str], seconds: int, processes: int, turns: int, rounds: int
) -> BenchOutcome:
    """Run the named workloads on trilogue, on plain Ray, and on the Restate binary if one is given, in rounds.

    Choosing the workload `read-only` also runs the workload `callers`, whose counters it reads.
    """
    names = {*workloads, CALLERS.name} if READ_ONLY.name in workloads else workloads
    counter_shapes = [shape for shape in COUNTER_SHAPES if shape.name in names]
    workflow_shapes = [shape for shape in WORKFLOW_SHAPES if shape.name in names]
    parts = list[dict[str, _Measured]]()

    def figures(name: str, version: str, result_means: str, chat: ChatResults | None = None) -> CallFigures:
        own = [part[name] for part in parts if name in part]
        measurements = {shape: one for part in own for shape, one in part.measurements.items()}
        return CallFigures(name, version, result_means, measurements, Anomalies.total(part.verdict for part in own), chat)

    def grow(endpoint: chats.ChatEndpoint, launcher: Sequence[str] = ()) -> ChatResults | None:
        if GROWING_CHAT.name not in names:
            return None
        return ChatResults(turns, bench.run(chats.measure, endpoint, turns, seconds, launcher=launcher))

    with ExitStack() as stack:
        peer = None if restate is None else stack.enter_context(on_restate.isolated_restate(restate))
        system, beside, plain = stack.enter_context(bench.system()), None, None
        if peer is not None:
            bench.progress.phase("starting Restate")
            directory = stack.enter_context(scratch_directory(bench.options))
            beside = LocalClients(stack.enter_context(peer.deployed(directory)), peer.launcher)
        tasks, durable = _plain_tasks(bench, workflow_shapes), 1 if peer is None else 2
        turn_count = (durable + 1) * len(counter_shapes) + durable * len(workflow_shapes) + (tasks is not None)
        in_rounds = Rounds(rounds, turn_count, bench.progress)
        plan = _Plan(bench, system, beside, tasks, in_rounds, seconds / 3, turn_seconds(seconds, rounds), processes)
        floor = bench.baseline(system.scratch)
        if counter_shapes:
            with on_ray_actor.deployed(is_own_ray=bench.options.ray_address is None) as actor:
                parts.append(plan.count(counter_shapes, actor))
            plain = figures(RAY_ACTOR, actor.version, "the new state is in the memory of one process")
        if workflow_shapes:
            parts.append(plan.run_workflows(workflow_shapes))
        ours = figures(TRILOGUE, RELEASE, _synced_on(system.target.copies), grow(partial(growing_chat.connect, system.target)))
        theirs = (
            None
            if peer is None
            else figures(RESTATE, peer.version, _synced_on(1), grow(on_restate.connect_chats, peer.launcher))
        )
        floor = floor.merged_with(bench.baseline(system.scratch))
        settings = {"seconds_each": seconds, "processes": processes, "workers": 1, **system.settings}
        run = combined(ours.totalled, Anomalies(), floor, system.scratch, settings)
    of_tasks = None if tasks is None else figures(RAY_TASKS, tasks.version, "the tasks have run, and nothing is stored")
    return outcome(run, ComparedSystems(ours, theirs, plain, of_tasks), rounds)
