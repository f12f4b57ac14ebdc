"""`trilogue bench chat`: measures callers that wait for each response, then open-loop latency at fractions of their rate."""

from collections.abc import Collection, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import replace
from typing import Any, Final

from rich.table import Table

from trilogue.bench.harness.measure import Bench
from trilogue.bench.harness.trial import (
    CALLERS,
    CLOSED_LOOPS,
    LONE,
    WARM_UP,
    Measurement,
    Trial,
    combined,
    measurement_table,
    shares_of,
)
from trilogue.bench.limits import BODY_BYTES, CALLER_PROCESSES_MAX
from trilogue.bench.load import callers
from trilogue.bench.load.driver import Shape
from trilogue.bench.load.endpoint import trilogue_endpoint
from trilogue.bench.output import plots
from trilogue.bench.output.report import BenchOutcome, Latency, figure, table_of
from trilogue.bench.scenarios.neighbours import neighbours

LOAD_PERCENTS: Final = (10, 50, 80)


def chat(
    bench: Bench, *, workloads: Collection[str], seconds: int, processes: int | None, neighbours_seconds: int | None = None
) -> BenchOutcome:
    """Run the named workloads. With `neighbours_seconds`, then run the neighbours on another system."""
    if neighbours_seconds is None:
        return _callers(bench, workloads, seconds, processes)
    if not workloads:
        return neighbours(bench, neighbours_seconds)
    first = _callers(bench, workloads, seconds, processes)
    second = neighbours(bench, neighbours_seconds)
    result = replace(
        first.result,
        lost=first.result.lost + second.result.lost,
        duplicated=first.result.duplicated + second.result.duplicated,
        reordered=first.result.reordered + second.result.reordered,
        own={**second.result.own, **first.result.own},
    )
    return replace(first, result=result, tables=[*first.tables, *second.tables], examples=[*first.examples, *second.examples])


def _callers(bench: Bench, workloads: Collection[str], seconds: int, processes: int | None) -> BenchOutcome:
    """Run the named workloads. Choosing `open-loop` also runs `lone` and `callers`, because it needs their results."""
    is_open = "open-loop" in workloads
    shapes = [shape for shape in CLOSED_LOOPS if shape.name in workloads or (is_open and shape in (LONE, CALLERS))]
    with bench.system() as system, ExitStack() as stack:
        floor = bench.baseline(system.scratch)
        clients, budget = system.clients(), system.target.budget
        processes = processes or min(clients.machines, CALLER_PROCESSES_MAX)
        share = budget and budget.share(processes, sum(shape.sessions for shape in shapes))
        endpoint = trilogue_endpoint(replace(system.target, budget=share))
        loads = shares_of(callers.serve, processes, endpoint=endpoint, seed=bench.seed)
        trial = Trial(stack, loads, clients, bench.progress, system.prefix)
        trial.run(WARM_UP, seconds / 3)
        closed = {shape: trial.run(shape, seconds) for shape in shapes}
        opened = {percent: trial.run(_open_loop(percent, closed[CALLERS]), seconds) for percent in LOAD_PERCENTS if is_open}
        verdict = trial.verify()
        settings = {"seconds_each": seconds, "processes": processes, "body_bytes": BODY_BYTES, "seed": bench.seed}
        measurements = [*closed.values(), *opened.values()]
        floor = floor.merged_with(bench.baseline(system.scratch))
        run = combined(measurements, verdict, floor, system.scratch, settings | system.settings)
    ratio = round(opened[50].latency_ms.p99 / closed[LONE].latency_ms.p50, 2) if is_open else None
    result = run.result(
        "chat",
        workloads=[one.as_json() for one in closed.values()],
        open_loop=[_open_loop_json(percent, one) for percent, one in opened.items()],
        p99_at_half_load_over_lone_p50=ratio,
    )
    first = closed.get(CALLERS, measurements[0])
    summary = f"{first.per_s:,.0f}/s ({first.shape.title})"
    if ratio is not None:
        summary += f"; at half that rate, p99 is {ratio:.1f} × a lone send's p50"
    tables = [measurement_table(measurements), *([_schedule_table(opened)] if opened else [])]
    return run.outcome(result, summary, tables=tables, panels=_panels([*closed.values()], opened), widths=(1, 1), height=5.4)


def _open_loop(percent: int, maximum: Measurement) -> Shape:
    return Shape("open-loop", f"open loop, {percent} %", "open", 64, 64, maximum.per_s * percent / 100)


def _open_loop_json(percent: int, one: Measurement) -> dict[str, Any]:
    schedule = {"percent": percent, "scheduled_per_s": round(one.shape.per_s, 1), "send_delay_ms": Latency.of(one.delays_ns)}
    return one.as_json() | schedule


def _schedule_table(opened: Mapping[int, Measurement]) -> Table:
    table = table_of("open loop", "scheduled per s", "p99.9 ms", "longest ms", "generator's delay, p99 ms")
    for percent, one in opened.items():
        figures = (one.shape.per_s, one.latency_ms.p999, one.latency_ms.max, Latency.of(one.delays_ns).p99)
        table.add_row(f"{percent} %", *map(figure, figures))
    return table


def _panels(closed: Sequence[Measurement], opened: Mapping[int, Measurement]) -> list[Any]:
    labels = {one.shape.title.replace(", ", ",\n", 1): one for one in closed}
    rates = plots.ranking("Closed loop: operations per second", {label: one.per_s for label, one in labels.items()})
    medians = plots.ranking("Closed loop: p50 in ms", {label: one.latency_ms.p50 for label, one in labels.items()})
    if not opened:
        return [rates, medians]
    curves = {f"{percent} %": one.waits_ns for percent, one in opened.items()}
    return [[rates, medians], plots.percentiles(curves, title="Open loop")]
