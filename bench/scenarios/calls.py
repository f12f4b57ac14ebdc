"""`trilogue bench calls`: measures calls to durable actors, and the same calls on a plain Ray actor and on one Restate node."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final

from rich.table import Table
from rich.text import Text

from trilogue.actors.protocol.errors import counted
from trilogue.actors.release import RELEASE
from trilogue.bench.harness.clients import LocalClients, start_workers
from trilogue.bench.harness.measure import Bench
from trilogue.bench.harness.system import MeasuredSystem, scratch_directory
from trilogue.bench.harness.trial import Measurement, Trial, combined, measurement_table, shares_of
from trilogue.bench.load import chats, counters
from trilogue.bench.load.checker import Anomalies
from trilogue.bench.load.counters import CounterEndpoint
from trilogue.bench.load.driver import Report, Shape
from trilogue.bench.output import plots
from trilogue.bench.output.report import BenchOutcome, figure, table_of
from trilogue.bench.peers import on_ray_actor, on_restate
from trilogue.bench.scenarios.growing_chat import GROWING_CHAT, ChatResults, chat_panel, chat_table
from trilogue.bench.scenarios.loads import calls as counter
from trilogue.bench.scenarios.loads import growing_chat

WARM_UP: Final = Shape("warm-up", "warming up", "call", 8, 8)
LONE: Final = Shape("lone", "1 caller", "call", 1, 1)
CALLERS: Final = Shape("callers", "64 callers", "call", 64, 64)
READ_ONLY: Final = Shape("read-only", "64 callers, read-only", "read-only", 64, 64)
NEW_ACTORS: Final = Shape("new-actors", "256 callers, 10,000 new actors", "call", 256, 10_000)
SHAPES: Final = (LONE, CALLERS, READ_ONLY, NEW_ACTORS)  # READ_ONLY reads the counters of the preceding workload

Ratios = Mapping[Shape, Mapping[str, float]]


@dataclass(frozen=True, slots=True)
class CallFigures:
    """One system's measurements. `copies` is the number of disks on which a call is synced before its result is sent."""

    system: str
    version: str
    copies: int
    measurements: Mapping[Shape, Measurement]
    verdict: Anomalies
    chat: ChatResults | None

    @property
    def result_means(self) -> str:
        """A description of what is durable by the time a caller gets its result."""
        if not self.copies:
            return "the new state is in the memory of one process"
        return f"the call and the new state are synced on {self.copies} {'copy' if self.copies == 1 else 'copies'}"

    def as_json(self) -> dict[str, Any]:
        """Return the results as `--json` writes them."""
        workloads = [one.as_json() for one in self.measurements.values()]
        return {"system": self.system, "version": self.version, "result_means": self.result_means, "workloads": workloads}


@dataclass(frozen=True, slots=True)
class _Plan:
    bench: Bench
    shapes: Sequence[Shape]
    seconds: int
    processes: int
    turns: int | None  # None if the growing chat is not measured

    def on_trilogue(self, system: MeasuredSystem) -> CallFigures:
        self.bench.progress.phase("starting the worker")
        with ExitStack() as stack:
            workers = start_workers(stack, LocalClients({}), 1, counter.run_worker, system.target)
            measured = self._measure(partial(counter.connect, system.target), {"worker": workers, **system.target.pids})
        chat = self._grow(partial(growing_chat.connect, system.target))
        return CallFigures("trilogue", RELEASE, system.target.copies, *measured, chat)

    def on_ray_actor(self) -> CallFigures:
        self.bench.progress.about = "Ray actor: "
        self.bench.progress.phase("starting the actor")
        with on_ray_actor.deployed(is_own_ray=self.bench.options.ray_address is None) as actor:
            measured = self._measure(actor.endpoint, {"worker": [actor.pid]})
        self.bench.progress.about = ""
        return CallFigures("Ray actor", actor.version, 0, *measured, None)

    def on_restate(self, restate: on_restate.Restate) -> CallFigures:
        self.bench.progress.about = "Restate: "
        self.bench.progress.phase("starting the system")
        with scratch_directory(self.bench.options) as directory, restate.deployed(directory) as pids:
            measured = self._measure(on_restate.connect, pids, restate.launcher)
            return CallFigures("Restate", restate.version, 1, *measured, self._grow(on_restate.connect_chats, restate.launcher))

    def _grow(self, endpoint: chats.ChatEndpoint, launcher: Sequence[str] = ()) -> ChatResults | None:
        if self.turns is None:
            return None
        return ChatResults(self.turns, self.bench.run(chats.measure, endpoint, self.turns, self.seconds, launcher=launcher))

    def _measure(
        self, endpoint: CounterEndpoint, pids: Mapping[str, Sequence[int]], launcher: Sequence[str] = ()
    ) -> tuple[dict[Shape, Measurement], Anomalies]:
        if not self.shapes:
            return {}, Anomalies()
        loads = shares_of(counters.serve, self.processes, connect=endpoint)
        with ExitStack() as stack:
            trial = Trial(stack, loads, LocalClients(pids, launcher), self.bench.progress)
            trial.run(WARM_UP, self.seconds / 3)
            return {shape: trial.run(shape, self.seconds) for shape in self.shapes}, trial.verify()


def calls(
    bench: Bench, *, restate: Path | None, workloads: Collection[str], seconds: int, processes: int, turns: int
) -> BenchOutcome:
    """Run the named workloads on a plain Ray actor, on trilogue, and then on the Restate binary if one is given.

    Choosing the workload `read-only` also runs the workload `callers`, whose counters it reads.
    """
    shapes = [shape for shape in SHAPES if shape.name in workloads or (shape is CALLERS and READ_ONLY.name in workloads)]
    plan = _Plan(bench, shapes, seconds, processes, turns if GROWING_CHAT.name in workloads else None)
    with ExitStack() as stack:
        peer = None if restate is None else stack.enter_context(on_restate.isolated_restate(restate))
        with bench.system() as system:
            plain = plan.on_ray_actor() if shapes else None  # It runs first, while the stores have no background work.
            floor = bench.baseline(system.scratch)
            ours = plan.on_trilogue(system)
            floor = floor.merged_with(bench.baseline(system.scratch))
            settings = {"seconds_each": seconds, "processes": processes, "workers": 1, **system.settings}
            verdict = Anomalies()
            timed: list[Report] = [ours.chat.as_report()] if ours.chat and not shapes else [*ours.measurements.values()]
            run = combined(timed, verdict, floor, system.scratch, settings)
        theirs = None if peer is None else plan.on_restate(peer)
    systems = [one for one in (ours, theirs, plain) if one is not None]
    grown = {one.system: one.chat for one in systems if one.chat is not None}
    for found in (*(one.verdict for one in systems), *(chat.sample.verdict for chat in grown.values())):
        verdict.add(found)
    ratios = {
        one.system: {shape: _ratios(ours.measurements[shape], one.measurements[shape]) for shape in shapes}
        for one in systems[1:]
    }
    result = run.result(
        "calls",
        systems=[one.as_json() for one in systems if one is not plain],
        ratios={} if theirs is None else _by_name(ratios[theirs.system]),
        ray_actor=None if plain is None else plain.as_json() | {"ratios": _by_name(ratios[plain.system])},
        growing_chat=[{"system": name, **chat.as_json()} for name, chat in grown.items()],
    )
    checked = sum(each.messages for one in systems for each in one.measurements.values())
    checked += sum(chat.sample.checked for chat in grown.values())
    tables = [part for one in systems if shapes for part in (_heading(one), measurement_table([*one.measurements.values()]))]
    tables += [_ratio_table(name, one) for name, one in ratios.items() if one]
    tables += [chat_table(grown)] if grown else []
    panels = [*(_panels(shapes, systems) if shapes else []), *([chat_panel(grown)] if grown else [])]
    read = f"{counted(checked, 'result')} checked"
    return run.outcome(result, _summary(ours, ratios), read=read, tables=tables, panels=panels, widths=(1, 1, 1), height=5.4)


def _summary(ours: CallFigures, ratios: Mapping[str, Ratios]) -> str:
    if ours.chat is not None and not ours.measurements:
        return ours.chat.summary
    first = CALLERS if CALLERS in ours.measurements else next(iter(ours.measurements))
    summary = f"{ours.measurements[first].per_s:,.0f} calls/s ({first.title})"
    return summary + "".join(f", {one[first]['operations_per_s']:.1f} × {name}" for name, one in ratios.items())


def _by_name(ratios: Ratios) -> dict[str, Mapping[str, float]]:
    return {shape.name: one for shape, one in ratios.items()}


def _ratios(ours: Measurement, theirs: Measurement) -> dict[str, float]:
    return {
        "operations_per_s": round(ours.per_s / theirs.per_s, 3),
        "p50": round(ours.latency_ms.p50 / theirs.latency_ms.p50, 3),
        "p99": round(ours.latency_ms.p99 / theirs.latency_ms.p99, 3),
    }


def _heading(results: CallFigures) -> Text:
    return Text.assemble((f"{results.system} {results.version}", "bold"), f": a result means that {results.result_means}")


def _ratio_table(other: str, ratios: Ratios) -> Table:
    table = table_of(f"trilogue ÷ {other}", "calls/s", "p50", "p99")
    for shape, one in ratios.items():
        table.add_row(shape.title, *(f"{figure(ratio)} ×" for ratio in one.values()))
    return table


def _panels(shapes: Sequence[Shape], systems: Sequence[CallFigures]) -> list[Any]:
    bars = {f"{shape.title}:\n{one.system}": one.measurements[shape] for shape in shapes for one in systems}
    colours = (plots.BLUE, plots.QUIET, plots.AMBER)[: len(systems)]
    return [
        plots.ranking("Calls per second", {label: one.per_s for label, one in bars.items()}, colours),
        plots.ranking("p50 in ms", {label: one.latency_ms.p50 for label, one in bars.items()}, colours),
    ]
