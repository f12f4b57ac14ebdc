"""`trilogue bench fanout` and `catchup`: many live readers of one session, or one reader that lags behind."""

from collections.abc import Sequence
from typing import Any

from trilogue.actors.protocol.errors import UsageError, counted
from trilogue.bench.harness.measure import Bench, MeasuredRun, measure, warm_up_count
from trilogue.bench.load.workload import at_random
from trilogue.bench.output import plots
from trilogue.bench.output.report import BenchOutcome, BenchResult, Latency, microseconds
from trilogue.bench.scenarios.loads.fanout import DeliveryReport, catch_up, fan_out


def fanout(bench: Bench, *, readers: int, processes: int, messages: int, body_bytes: int, rate: int) -> BenchOutcome:
    """Measure live delivery from one session to many readers."""
    if processes > readers:
        raise UsageError(f"--processes {processes}: must not exceed --readers ({readers})")
    settings = {
        "readers": readers, "processes": processes, "body_bytes": body_bytes, "offered_messages_per_s": rate or "all",
        "seed": bench.seed,
    }  # fmt: skip
    warm_up = min(warm_up_count(messages), 500)
    with bench.system() as system:
        workload = at_random(warm_up + messages, 1, body_bytes, bench.seed, system.prefix)
        run = measure(
            system, bench.progress, settings, fan_out, workload,
            warm_up=warm_up, readers=readers, processes=processes, per_s=rate,
        )  # fmt: skip
    result, lag = _reading(run, "fanout", readers, processes), Latency.of(run.report.lags_ns)
    deliveries = f"{result.own['deliveries_per_s']:,.0f} deliveries/s to {counted(readers, 'reader')}"
    return _reading_outcome(
        run, result, f"{deliveries}, {lag.p50:.0f} ms behind (p50)",
        [
            ("lag", f"{lag.p50:.1f} ms p50", f"p99 {lag.p99:.1f}, longest {lag.max:.1f}; from send to the reader's code"),
            ("behind", counted(run.report.behind_messages_max, "message"), "largest backlog of the slowest reader"),
        ],
        [plots.percentiles({"delivery": run.report.lags_ns, "ack": run.report.waits_ns})],
    )  # fmt: skip


def catchup(bench: Bench, *, messages: int, body_bytes: int, rate: int) -> BenchOutcome:
    """Measure how fast a lagging reader catches up while a writer keeps sending."""
    settings = {"behind_messages": messages, "body_bytes": body_bytes, "offered_messages_per_s": rate, "seed": bench.seed}
    with bench.system() as system:
        workload = at_random(messages, 1, body_bytes, bench.seed, system.prefix)
        run = measure(system, bench.progress, settings, catch_up, workload, per_s=rate)
    alone = Latency.of(run.report.alone_ns)
    result = _reading(run, "catchup", 1, 1, writer_alone_ms=alone)
    caught = f"{result.own['deliveries_per_s']:,.0f} messages/s to a reader {run.report.behind_messages_max:,} behind"
    ratio = result.latency_ms.p99 / (alone.p99 or 1)
    return _reading_outcome(
        run, result, f"{caught}; the writer's p99 is {ratio:.2f} × its p99 without the reader",
        [("writer alone", f"{alone.p50:.2f} ms p50", f"p99 {alone.p99:.2f}, longest {alone.max:.2f}; below: during catch-up")],
        [plots.percentiles({"writer alone": run.report.alone_ns, "writer during catch-up": run.report.waits_ns})],
    )  # fmt: skip


def _reading(run: MeasuredRun[DeliveryReport], command: str, readers: int, processes: int, **own: Any) -> BenchResult:
    """Build the result of a reading benchmark. `deliveries` covers the timed span, which ends with the last delivery. `lag_ms`
    is the time from submission to receipt by the reader's code, for the oldest message of each batch."""
    report, cpu_s = run.report, run.report.cpu_s

    def each(used_s: float | None) -> float | None:
        return None if used_s is None else round(used_s / report.deliveries * 1e6, 3)

    client_s = cpu_s["client"]
    return run.result(
        command,
        readers=readers,
        processes=processes,
        deliveries=report.deliveries,
        deliveries_per_s=round(report.deliveries / report.delivery_s, 1),
        lag_ms=Latency.of(report.lags_ns),
        behind_messages_max=report.behind_messages_max,
        cpu_us_per_delivery={
            "writer": each(None if client_s is None else client_s - report.readers_cpu_s),
            "readers": each(report.readers_cpu_s),
            "session": each(cpu_s.get("session")),
            "store": each(cpu_s.get("store")),
        },
        **own,
    )


def _reading_outcome(
    run: MeasuredRun[DeliveryReport],
    result: BenchResult,
    summary: str,
    rows: Sequence[tuple[str, str, str]],
    panels: Sequence[plots.Panel],
) -> BenchOutcome:
    own = result.own
    deliveries = ("deliveries", f"{own['deliveries_per_s']:,.0f} /s", f"{own['deliveries']:,}; each reader's messages compared")
    shares = ", ".join(f"{role} {microseconds(used)}" for role, used in own["cpu_us_per_delivery"].items())
    return BenchOutcome(
        result=result, summary=summary, read=f"{own['deliveries']:,} deliveries checked",
        rows=[deliveries, *rows, ("per delivery", "", shares)], examples=run.report.verdict.examples, panels=panels,
    )  # fmt: skip
