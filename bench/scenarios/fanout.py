"""`trilogue bench fanout` and `catchup`: many live readers of one session, or one reader that lags behind."""

from collections.abc import Mapping, Sequence
from typing import Any

from trilogue.actors.protocol.errors import UsageError, counted
from trilogue.bench.harness.measure import Bench, MeasuredRun, warm_up_count
from trilogue.bench.load.machine import us_each
from trilogue.bench.load.workload import Ints, at_random
from trilogue.bench.output import plots
from trilogue.bench.output.report import BenchOutcome, BenchResult, Latency, Row, microseconds
from trilogue.bench.scenarios.loads.fanout import DeliveryReport, catch_up, fan_out


def fanout(bench: Bench, *, readers: int, processes: int, messages: int, body_bytes: int, rate: int) -> BenchOutcome:
    """Measure live delivery from one session to many readers."""
    if processes > readers:
        raise UsageError(f"--processes {processes}: must not exceed --readers ({readers})")
    settings = {
        "readers": readers,
        "processes": processes,
        "body_bytes": body_bytes,
        "offered_messages_per_s": rate or "all",
        "seed": bench.seed,
    }
    warm_up = min(warm_up_count(messages), 500)
    with bench.system() as system:
        workload = at_random(warm_up + messages, 1, body_bytes, bench.seed, system.prefix)
        run = bench.measure(system, settings, fan_out, workload, warm_up, readers, processes, rate)
    result, lag = _delivery_result(run, "fanout", readers, processes), Latency.of(run.report.lags_ns)
    summary = f"{result.own['deliveries_per_s']:,.0f} deliveries/s to {counted(readers, 'reader')}"
    rows = [
        ("lag", f"{lag.p50:.1f} ms p50", f"p99 {lag.p99:.1f}, longest {lag.max:.1f}; from send to the reader's code"),
        ("behind", counted(run.report.behind_messages_max, "message"), "largest backlog of the slowest reader"),
    ]
    curves = {"delivery": run.report.lags_ns, "ack": run.report.waits_ns}
    return _delivery_outcome(run, result, f"{summary}, {lag.p50:.0f} ms behind (p50)", rows, curves)


def catchup(bench: Bench, *, messages: int, body_bytes: int, rate: int) -> BenchOutcome:
    """Measure how fast a lagging reader catches up while a client keeps sending."""
    settings = {"behind_messages": messages, "body_bytes": body_bytes, "offered_messages_per_s": rate, "seed": bench.seed}
    with bench.system() as system:
        workload = at_random(messages, 1, body_bytes, bench.seed, system.prefix)
        run = bench.measure(system, settings, catch_up, workload, per_s=rate)
    alone = Latency.of(run.report.alone_ns)
    result = _delivery_result(run, "catchup", 1, 1, writer_alone_ms=alone)
    caught = f"{result.own['deliveries_per_s']:,.0f} messages/s to a reader {run.report.behind_messages_max:,} behind"
    ratio = result.latency_ms.p99 / (alone.p99 or 1)
    summary = f"{caught}; the writer's p99 is {ratio:.2f} × its p99 without the reader"
    row = ("writer alone", f"{alone.p50:.2f} ms p50", f"p99 {alone.p99:.2f}, longest {alone.max:.2f}; below: during catch-up")
    curves = {"writer alone": run.report.alone_ns, "writer during catch-up": run.report.waits_ns}
    return _delivery_outcome(run, result, summary, [row], curves)


def _delivery_result(run: MeasuredRun[DeliveryReport], command: str, readers: int, processes: int, **own: Any) -> BenchResult:
    """Build the result of `bench fanout` or `catchup`. Its field `deliveries` counts the deliveries during the measurement.

    `lag_ms` is the time from a message's submission until the reader's code receives it. Readers receive several messages at a
    time, and only the oldest of them is sampled.
    """
    report, cpu_s = run.report, run.report.cpu_s
    writer_s = None if cpu_s["client"] is None else cpu_s["client"] - report.readers_cpu_s
    used = {"writer": writer_s, "readers": report.readers_cpu_s, "session": cpu_s.get("session"), "store": cpu_s.get("store")}
    return run.result(
        command,
        readers=readers,
        processes=processes,
        deliveries=report.deliveries,
        deliveries_per_s=round(report.deliveries / report.delivery_s, 1),
        lag_ms=Latency.of(report.lags_ns),
        behind_messages_max=report.behind_messages_max,
        cpu_us_per_delivery={role: us_each(used_s, report.deliveries) for role, used_s in used.items()},
        **own,
    )


def _delivery_outcome(
    run: MeasuredRun[DeliveryReport], result: BenchResult, summary: str, rows: Sequence[Row], curves: Mapping[str, Ints]
) -> BenchOutcome:
    own = result.own
    deliveries = ("deliveries", f"{own['deliveries_per_s']:,.0f} /s", f"{own['deliveries']:,}; each reader's messages compared")
    shares = ", ".join(f"{role} {microseconds(used)}" for role, used in own["cpu_us_per_delivery"].items())
    rows, read = [deliveries, *rows, ("per delivery", "", shares)], f"{own['deliveries']:,} deliveries checked"
    return run.outcome(result, summary, read=read, rows=rows, panels=[plots.percentiles(curves)])
