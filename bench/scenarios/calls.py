"""`trilogue bench calls`: measures calls to durable actors, and the same calls on plain Ray and on one Restate node."""

from __future__ import annotations

import time
from collections.abc import Collection, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import NamedTuple

from trilogue.actors.release import RELEASE
from trilogue.bench.harness.clients import ClientWork, LocalClients, start_workers
from trilogue.bench.harness.measure import Bench
from trilogue.bench.harness.system import MeasuredSystem, scratch_directory
from trilogue.bench.harness.trial import Measurement, Trial, combined, shares_of
from trilogue.bench.load import chats, counters, workflows
from trilogue.bench.load.checker import Anomalies
from trilogue.bench.load.counters import CounterEndpoint
from trilogue.bench.load.driver import LoadTarget, Shape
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


class _Measured(NamedTuple):
    measurements: dict[Shape, Measurement]
    verdict: Anomalies


@dataclass(frozen=True, slots=True)
class _Plan:
    bench: Bench
    counter_shapes: Sequence[Shape]
    workflow_shapes: Sequence[Shape]
    seconds: int
    processes: int
    turns: int | None  # None if the growing chat is not measured

    def on_trilogue(self, system: MeasuredSystem) -> CallFigures:
        target, measured = system.target, list[_Measured]()
        if self.counter_shapes:
            with self._worker(counter.run_worker, target) as clients:
                measured.append(self._call_counters(partial(counter.connect, target), clients))
        if self.workflow_shapes:
            with self._worker(workflow.run_worker, target) as clients:
                measured.append(self._call_workflows(partial(workflow.connect, target), clients))
        chat = self._grow(partial(growing_chat.connect, target))
        return _figures("trilogue", RELEASE, _synced_on(target.copies), measured, chat)

    def on_ray_actor(self) -> CallFigures | None:
        if not self.counter_shapes:
            return None
        self.bench.progress.about = "Ray actor: "
        self.bench.progress.phase("starting the actor")
        with on_ray_actor.deployed(is_own_ray=self.bench.options.ray_address is None) as actor:
            measured = self._call_counters(actor.endpoint, LocalClients({"worker": [actor.pid]}))
        self.bench.progress.about = ""
        return _figures("Ray actor", actor.version, "the new state is in the memory of one process", [measured])

    def on_ray_tasks(self) -> CallFigures | None:
        if FAN_OUT not in self.workflow_shapes:
            return None
        if (tasks := on_ray_tasks.available(is_own_ray=self.bench.options.ray_address is None)) is None:
            write_lines("trilogue: the fan-out does not run as plain Ray tasks, because Ray has no free CPU", stderr=True)
            return None
        self.bench.progress.about = "Ray tasks: "
        loads = shares_of(workflows.serve, 1, connect=tasks.endpoint)
        measured = self._measure(loads, LocalClients({}), replace(FAN_OUT, title=WARM_UP.title), [FAN_OUT])
        self.bench.progress.about = ""
        return _figures("Ray tasks", tasks.version, "the tasks have run, and nothing is stored", [measured])

    def on_restate(self, restate: on_restate.Restate) -> CallFigures:
        self.bench.progress.about = "Restate: "
        self.bench.progress.phase("starting the system")
        measured = list[_Measured]()
        with scratch_directory(self.bench.options) as directory, restate.deployed(directory) as pids:
            if self.counter_shapes:
                measured.append(self._call_counters(on_restate.connect, LocalClients(pids, restate.launcher)))
            if self.workflow_shapes:
                measured.append(self._call_workflows(on_restate.connect_workflows, LocalClients(pids, restate.launcher)))
            chat = self._grow(on_restate.connect_chats, restate.launcher)
        return _figures("Restate", restate.version, _synced_on(1), measured, chat)

    @contextmanager
    def _worker(self, work: ClientWork, target: LoadTarget) -> Iterator[LocalClients]:
        """Run one worker, and yield a place for clients that also measures the worker's processor time."""
        self.bench.progress.phase("starting the worker")
        with ExitStack() as stack:
            yield LocalClients({"worker": start_workers(stack, LocalClients({}), 1, work, target), **target.pids})

    def _grow(self, endpoint: chats.ChatEndpoint, launcher: Sequence[str] = ()) -> ChatResults | None:
        if self.turns is None:
            return None
        return ChatResults(self.turns, self.bench.run(chats.measure, endpoint, self.turns, self.seconds, launcher=launcher))

    def _call_counters(self, endpoint: CounterEndpoint, clients: LocalClients) -> _Measured:
        loads = shares_of(counters.serve, self.processes, connect=endpoint)
        return self._measure(loads, clients, WARM_UP, self.counter_shapes)

    def _call_workflows(self, endpoint: WorkflowEndpoint, clients: LocalClients) -> _Measured:
        loads = shares_of(workflows.serve, self.processes, connect=endpoint)
        # The pause lets a system finish the background work that the previous workload's many new actors have caused.
        return self._measure(loads, clients, WORKFLOW_WARM_UP, self.workflow_shapes, pause_s=self.seconds / 3)

    def _measure(
        self, loads: Sequence[ClientWork], clients: LocalClients, warm_up: Shape, shapes: Sequence[Shape], pause_s: float = 0.0
    ) -> _Measured:
        measurements = {}
        with ExitStack() as stack:
            trial = Trial(stack, loads, clients, self.bench.progress)
            trial.run(warm_up, self.seconds / 3)
            for shape in shapes:
                time.sleep(pause_s)
                measurements[shape] = trial.run(shape, self.seconds)
            return _Measured(measurements, trial.verify())


def _synced_on(copies: int) -> str:
    return f"the call and the new state are synced on {copies} {'copy' if copies == 1 else 'copies'}"


def _figures(
    system: str, version: str, result_means: str, measured: Sequence[_Measured], chat: ChatResults | None = None
) -> CallFigures:
    measurements = {shape: one for part in measured for shape, one in part.measurements.items()}
    return CallFigures(system, version, result_means, measurements, Anomalies.total(part.verdict for part in measured), chat)


def calls(
    bench: Bench, *, restate: Path | None, workloads: Collection[str], seconds: int, processes: int, turns: int
) -> BenchOutcome:
    """Run the named workloads on plain Ray, on trilogue, and then on the Restate binary if one is given.

    Choosing the workload `read-only` also runs the workload `callers`, whose counters it reads.
    """
    names = {*workloads, CALLERS.name} if READ_ONLY.name in workloads else workloads
    plan = _Plan(
        bench,
        counter_shapes=[shape for shape in COUNTER_SHAPES if shape.name in names],
        workflow_shapes=[shape for shape in WORKFLOW_SHAPES if shape.name in names],
        seconds=seconds,
        processes=processes,
        turns=turns if GROWING_CHAT.name in names else None,
    )
    with ExitStack() as stack:
        peer = None if restate is None else stack.enter_context(on_restate.isolated_restate(restate))
        with bench.system() as system:
            ray_actor = plan.on_ray_actor()  # Plain Ray runs first, while the stores have no background work.
            ray_tasks = plan.on_ray_tasks()
            floor = bench.baseline(system.scratch)
            ours = plan.on_trilogue(system)
            floor = floor.merged_with(bench.baseline(system.scratch))
            settings = {"seconds_each": seconds, "processes": processes, "workers": 1, **system.settings}
            run = combined(ours.totalled, Anomalies(), floor, system.scratch, settings)
        theirs = None if peer is None else plan.on_restate(peer)
    return outcome(run, ComparedSystems(ours, theirs, ray_actor, ray_tasks))
