"""`trilogue bench calls`: calls to durable actors, and the same calls on plain Ray and on one Restate node."""

from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from importlib import metadata
from pathlib import Path
from typing import Any, Final

from rich.text import Text

from trilogue.actors.protocol.errors import counted
from trilogue.actors.release import RELEASE
from trilogue.bench import limits
from trilogue.bench.harness.runner import Bench, Entrant, Scenario, Stage, Trial, shares_of, turn_seconds
from trilogue.bench.harness.system import LocalClients, scratch_directory
from trilogue.bench.load.calls import (
    CounterEndpoint,
    Method,
    Unit,
    WorkflowEndpoint,
    WorkflowShape,
    call_counters,
    call_workflows,
    connect_counters,
    connect_workflows,
)
from trilogue.bench.load.driver import ClientWork, LoadTarget, Shape
from trilogue.bench.output import plots
from trilogue.bench.output.comparison import ComparedSystem, Comparison
from trilogue.bench.output.report import BenchOutcome, MeasuredRun, Measurement
from trilogue.bench.peers import on_ray, on_restate
from trilogue.cluster.terminal import write_lines

TRILOGUE, RESTATE, RAY_ACTOR, RAY_TASKS = "trilogue", "Restate", "Ray actor", "Ray tasks"
UNITS_NOTE: Final = "A workload that begins with steps or children counts those, but its latencies are of whole calls."


def _workflow(name: str, title: str, method: Method, *, parts: int, callers: int, unit: Unit) -> WorkflowShape:
    # Each caller has one session name, from which it derives the names of its new actors.
    return WorkflowShape(name, title, "workflow", callers, sessions=callers, method=method, parts=parts, unit=unit)


COUNTER_WARM_UP: Final = Shape("warm-up", "warming up", "call", 8, 8)
COUNTER_SHAPES: Final = (
    Shape("lone", "1 caller", "call", 1, 1),
    Shape("callers", "64 callers", "call", 64, 64),
    Shape("read-only", "64 callers, read-only", "read-only", 64, 64),  # It reads the counters of the preceding workload.
    Shape("new-actors", "256 callers, 10,000 new actors", "call", 256, 10_000),
)
WORKFLOW_WARM_UP: Final = _workflow("warm-up", "warming up", "await_children", parts=2, callers=8, unit="calls")
FAN_OUT: Final = _workflow("fan-out", "children, 1,000 at once", "gather_children", parts=1_000, callers=1, unit="children")
WORKFLOW_SHAPES: Final = (
    _workflow("one-step", "64 callers, 1 step", "run_steps", parts=1, callers=64, unit="calls"),
    _workflow("five-steps", "64 callers, 5 steps", "run_steps", parts=5, callers=64, unit="calls"),
    _workflow("three-children", "64 callers, 3 children", "await_children", parts=3, callers=64, unit="calls"),
    _workflow("lone-steps", "steps, 500 in a row", "run_steps", parts=500, callers=1, unit="steps"),
    _workflow("lone-children", "children, 200 in a row", "await_children", parts=200, callers=1, unit="children"),
    FAN_OUT,
)


def calls(
    bench: Bench, *, restate: Path | None, workloads: Collection[str], seconds: int, processes: int, rounds: int
) -> BenchOutcome:
    """Run the named workloads in rounds. Choosing `read-only` also runs `callers`, whose counters it reads."""
    names = {*workloads, "callers"} if "read-only" in workloads else workloads
    counters, workflows = ([shape for shape in shapes if shape.name in names] for shapes in (COUNTER_SHAPES, WORKFLOW_SHAPES))
    with ExitStack() as stack:
        peer = None if restate is None else stack.enter_context(on_restate.isolated_restate(restate))
        system, beside = stack.enter_context(bench.system()), None
        if peer is not None:
            bench.progress.phase("starting Restate")
            directory = stack.enter_context(scratch_directory(bench.options))
            pids = stack.enter_context(peer.deployed(directory, bench.options.timeout_s))
            beside = partial(LocalClients, pids, peer.launcher)
        plan = _Plan(bench, system.target, beside, processes, seconds / 3)
        stages = [stage(shapes) for stage, shapes in ((plan.counters, counters), (plan.workflows, workflows)) if shapes]
        settings = {"seconds_each": seconds, "processes": processes, "workers": 1}
        run = bench.run(Scenario(stages, settings, system, seconds=turn_seconds(seconds, rounds), rounds=rounds))
    return _outcome(run, counters, workflows, "" if peer is None else peer.version)


@dataclass(frozen=True, slots=True)
class _Plan:
    """Builds the two stages. `restate` returns a place for Restate's clients."""

    bench: Bench
    target: LoadTarget
    restate: Callable[[], LocalClients] | None
    processes: int
    warm_up_s: float

    def counters(self, shapes: Sequence[Shape]) -> Stage:
        warm_up = COUNTER_WARM_UP, self.warm_up_s
        ours = self._with_worker("calls", self._loads(call_counters, partial(connect_counters, self.target)))
        entrants = [
            Entrant(ours, warm_up=warm_up, deferral_s=limits.OWN_DEFERRAL_S),
            Entrant(self._on_plain_actor(), name=RAY_ACTOR, warm_up=warm_up),
        ]
        return Stage(shapes, entrants + self._on_restate(self._loads(call_counters, on_restate.connect_counters), warm_up))

    def workflows(self, shapes: Sequence[Shape]) -> Stage:
        warm_up = WORKFLOW_WARM_UP, self.warm_up_s
        ours = self._with_worker("workflows", self._loads(call_workflows, partial(connect_workflows, self.target)))
        entrants = [Entrant(ours, warm_up=warm_up, deferral_s=limits.OWN_DEFERRAL_S), *self._on_plain_tasks(shapes)]
        return Stage(shapes, entrants + self._on_restate(self._loads(call_workflows, on_restate.connect_workflows), warm_up))

    def _loads(self, load: ClientWork, connect: CounterEndpoint | WorkflowEndpoint) -> list[ClientWork]:
        return shares_of(load, self.processes, connect=connect)

    @contextmanager
    def _with_worker(self, app: str, loads: Sequence[ClientWork]) -> Iterator[Trial]:
        with ExitStack() as stack:
            workers = self.bench.start_workers(stack, LocalClients({}), 1, self.target, app)
            yield stack.enter_context(self.bench.clients(loads, LocalClients({"worker": workers, **self.target.pids})))

    @contextmanager
    def _on_plain_actor(self) -> Iterator[Trial]:
        options = self.bench.options
        with (
            on_ray.plain_actor(options.timeout_s, is_own_ray=options.ray_address is None) as (endpoint, pid),
            self.bench.clients(self._loads(call_counters, endpoint), LocalClients({"worker": [pid]})) as trial,
        ):
            yield trial

    def _on_plain_tasks(self, shapes: Sequence[Shape]) -> list[Entrant]:
        if FAN_OUT not in shapes:
            return []
        if (endpoint := on_ray.plain_tasks(is_own_ray=self.bench.options.ray_address is None)) is None:
            write_lines("trilogue: the fan-out does not run as plain Ray tasks, because Ray has no free CPU", stderr=True)
            return []
        clients = self.bench.clients(shares_of(call_workflows, 1, connect=endpoint), LocalClients({}))
        others, warm_up = [shape.name for shape in shapes if shape != FAN_OUT], replace(FAN_OUT, title="warming up")
        return [Entrant(clients, name=RAY_TASKS, skips=others, warm_up=(warm_up, self.warm_up_s))]

    def _on_restate(self, loads: Sequence[ClientWork], warm_up: tuple[Shape, float]) -> list[Entrant]:
        if self.restate is None:
            return []
        return [Entrant(self.bench.clients(loads, self.restate()), name=RESTATE, warm_up=warm_up)]


def _outcome(run: MeasuredRun, counters: Sequence[Shape], workflows: Sequence[Shape], restate_version: str) -> BenchOutcome:
    ray_version = metadata.version("ray")
    descriptions = {
        TRILOGUE: (RELEASE, f"the call and the new state are synced on {limits.COPIES} copies", plots.BLUE),
        RESTATE: (restate_version, "the call and the new state are synced on 1 copy", plots.QUIET),
        RAY_ACTOR: (ray_version, "the new state is in the memory of one process", plots.AMBER),
        RAY_TASKS: (ray_version, "the tasks have run, and nothing is stored", plots.AMBER),
    }
    systems = {
        name: ComparedSystem(name, version, means, run.measured[name], colour)
        for name, (version, means, colour) in descriptions.items()
        if name in run.measured
    }
    ours, comparison = run.measured[TRILOGUE], Comparison([*counters, *workflows], [*systems.values()], "a result")

    described = {
        name: {
            "system": name,
            "version": system.version,
            "result_means": system.means,
            "workloads": [*map(_workload_json, system.measured.values())],
            "trilogue_ratios": comparison.ratios_json(system),
        }
        for name, system in systems.items()
    }

    # The totals do not mix counters and workflows, because their operations differ.
    result = run.totalling([ours[shape.name] for shape in counters or workflows]).result(
        "calls",
        systems=[described[name] for name in (TRILOGUE, RESTATE) if name in described],
        ray_actor=described.get(RAY_ACTOR),
        ray_tasks=described.get(RAY_TASKS),
    )
    first = ours.get("callers") or next(iter(ours.values()))
    summary = f"{first.per_s:,.0f} {_unit(first.shape)}/s ({first.shape.title})"
    for name, system in systems.items():
        if ratio := comparison.ratios(system).get(first.shape.name):
            summary += f", inconclusive against {name}" if ratio.is_tie else f", {ratio.median:.1f} × {name}"
    notes = [Text(UNITS_NOTE, "dim")] if any(_unit(shape) != "calls" for shape in workflows) else []
    return run.outcome(
        result, summary, read=f"{counted(len(run.report.waits_ns), 'result')} checked", **comparison.presentation(*notes)
    )


def _unit(shape: Shape) -> str:
    return shape.unit if isinstance(shape, WorkflowShape) else "calls"


def _workload_json(one: Measurement) -> dict[str, Any]:
    if not isinstance(one.shape, WorkflowShape):
        return one.as_json()
    return one.as_json() | {"sessions": len(one.waits_ns), "unit": one.shape.unit}  # Each call went to a new actor.
