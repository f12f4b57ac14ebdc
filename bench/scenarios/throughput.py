"""`trilogue bench throughput` and `latency`: one client that sends without waiting, or one message at a time."""

import contextlib
import math
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np

from trilogue.actors.protocol.errors import UsageError
from trilogue.bench import limits
from trilogue.bench.harness.measure import Bench, MeasuredRun, warm_up_count
from trilogue.bench.limits import BODY_BYTES
from trilogue.bench.load.budget import DiskBudget
from trilogue.bench.load.driver import CLIENT_CALLS, Report, send_all
from trilogue.bench.load.workload import Floats, Workload, at_random
from trilogue.bench.output import plots
from trilogue.bench.output.report import FLOOR, BenchOutcome, Latency, Row, figure
from trilogue.bench.scenarios.loads.throughput import FollowedReport, SendingPlan, send_planned
from trilogue.client.paths import absolute_data_path


def throughput(
    bench: Bench,
    *,
    sessions: int,
    body_bytes: int,
    messages: int | None = None,
    seconds: int | None = None,
    rate: int | None = None,
    skew: float = 0.0,
    outbox: str = "memory",
    follow: bool = False,
    bulk: bool = False,
) -> BenchOutcome:
    """Measure one client that sends a number of `messages`, or else for `seconds`, with `post` or `post_many`.

    It sends `rate` messages per second, or as many as it can. With `follow`, a pattern reader runs too.
    """
    call = CLIENT_CALLS["bulk" if bulk else "pipelined"]
    with _new_outbox(outbox) as file, bench.system() as system:
        budget = system.target.budget
        assert budget is not None
        warm_up, count, seconds_max = _extent(budget, messages, seconds, rate, body_bytes, sessions)
        period = min(warm_up + count, max(limits.ORDER_MESSAGES, 4 * sessions))
        workload = at_random(period, sessions, body_bytes, bench.seed, system.prefix, skew)
        plan = SendingPlan(warm_up, count, seconds_max, rate, workload.at_once(limits.BURST_MESSAGES), bench.seed)
        settings = {
            "call": call,
            "offered_messages_per_s": rate or "all",
            "sessions": sessions,
            "skew": skew,
            "body_bytes": body_bytes,
            "outbox": "memory" if outbox == "memory" else "file",
            "burst_messages": plan.burst_messages,
            "seed": bench.seed,
        }
        followed = system.prefix if follow else None
        run = bench.measure(system, settings, send_planned, workload, plan, followed_prefix=followed, outbox=file, bulk=bulk)
    warnings = []
    if rate is None and messages is None and run.report.messages == count:
        bound = f"its limit of {count:,} messages" if count == limits.MESSAGES_MAX else budget.text
        warnings.append(f"The run ended after {run.report.seconds:.1f} of {seconds} s, at {bound}.")
    return _outcome(run, plan, workload, warnings)


def _extent(
    budget: DiskBudget, messages: int | None, seconds: int | None, rate: int | None, body_bytes: int, sessions: int
) -> tuple[int, int, float]:
    """Return the messages of the warm-up, and the most messages and seconds of the run. Raises `UsageError`."""
    if messages is None:
        assert seconds is not None
        if rate is None:
            budget.check(2, body_bytes, sessions)
            fitting = budget.messages_max(body_bytes, sessions)
            warm_up = min(warm_up_count(fitting), max(1, limits.BURST_BYTES_MAX // body_bytes))
            return warm_up, min(fitting - warm_up, limits.MESSAGES_MAX), seconds
        messages = rate * seconds
    warm_up = warm_up_count(messages)
    budget.check(warm_up + messages, body_bytes, sessions)
    return warm_up, messages, math.inf if rate is None else messages / rate + limits.OVERTIME_S


def _outcome(run: MeasuredRun[Report], plan: SendingPlan, workload: Workload, warnings: list[str]) -> BenchOutcome:
    report, start = run.report, "post" if plan.per_s is None else "due time"
    mb_per_s = report.messages * workload.body_bytes / report.seconds / 1e6
    acks, curves = Latency.of(report.waits_ns), {"to the ack": report.waits_ns}
    rows = [acks.row("to the ack", f"from each message's {start}")]
    follower, lag = None, Latency()
    if isinstance(report, FollowedReport):
        lag, curves["to a reader"] = Latency.of(report.lags_ns), report.lags_ns
        follower, more = _follower_figures(report, lag)
        rows += [lag.row("to a reader", f"from each message's {start}"), *more]
    delay, kept_up, spread = None, None, 1.0
    if plan.per_s is not None:
        delay = Latency.of(report.delays_ns)
        rows.append(delay.row("sender's delay", "a part of those times"))
        kept_up = report.messages == plan.messages and report.seconds <= plan.messages / plan.per_s + limits.BEHIND_S_MAX
        if not kept_up:
            warnings.append(
                f"The load did not keep up with {plan.per_s:,} messages/s: {report.messages:,} of {plan.messages:,} messages "
                f"took {report.seconds:.1f} s. The times would grow with a longer run. Without --rate, this finds the maximum."
            )
    elif report.seconds >= limits.PARTS:
        rates = _rates_of_parts(report)
        spread = rates.max() / max(1.0, rates.min())
        rows.append(("range", f"{rates.min():,.0f} messages/s", f"to {rates.max():,.0f}, in {limits.PARTS} parts of the run"))
    busiest = np.bincount(np.resize(workload.order, plan.warm_up + report.messages)).max() / (plan.warm_up + report.messages)
    if run.settings["skew"]:
        rows.append(("busiest session", f"{busiest:.1%}", "of the messages"))
    rows.append(("bodies", f"{_megabytes(mb_per_s)} MB/s", "of one copy"))
    result = run.result(
        "throughput",
        mb_per_s=round(mb_per_s, 6),
        busiest_session_share=round(float(busiest), 4),
        kept_up=kept_up,
        send_delay_ms=delay,
        follower=follower,
    )
    summary = f"{run.settings['call']}: {result.messages_per_s:,.0f} messages/s, {_megabytes(mb_per_s)} MB/s"
    if plan.per_s is None:
        summary += f", {result.baseline_ratio:.2f} × {FLOOR}"
    elif kept_up:
        summary += f"; at p99, {acks.p99:.1f} ms to the ack" + f" and {lag.p99:.1f} ms to a reader" * (follower is not None)
    else:
        summary += f", which falls short of {plan.per_s:,} messages/s"
    panels = [plots.over_time(result, report), plots.percentiles({**curves, "floor, one frame": run.floor_ns})]
    return run.outcome(
        result, summary, rows=rows, has_own_latency=True, warnings=warnings, spread=spread, panels=panels, widths=(1, 1)
    )


def _megabytes(mb: float) -> str:
    return figure(mb) if mb >= 1 else np.format_float_positional(mb, 2, fractional=False, trim="-")


def _rates_of_parts(report: Report) -> Floats:
    counts, _ = np.histogram((report.acked_ns - report.began_ns) / 1e9, limits.PARTS, (0, report.seconds))
    return counts * report.timed_every * limits.PARTS / report.seconds


def _follower_figures(report: FollowedReport, lag: Latency) -> tuple[dict[str, Any], list[Row]]:
    """Return the pattern reader's figures as JSON fields and as table rows."""
    reader = report.follower
    start_mb, max_mb = round(reader.rss_start_bytes / 1e6, 1), round(reader.rss_max_bytes / 1e6, 1)
    figures = {
        "lag_ms": lag,
        "late_s": round(report.late_s, 4),
        "rss_start_mb": start_mb,
        "rss_max_mb": max_mb,
        "cursor_characters": reader.cursor_characters,
    }
    return figures, [
        ("reader's end", f"{report.late_s * 1000:.0f} ms", "after the last ack; every message compared"),
        ("reader's memory", f"{max_mb:.0f} MB", f"{start_mb:.0f} MB at its start; cursor of {reader.cursor_characters} bytes"),
    ]


def latency(bench: Bench, *, messages: int) -> BenchOutcome:
    """Measure the time from send to ack with one message in flight."""
    warm_up = 500
    settings = {"call": "send", "sessions": 1, "body_bytes": BODY_BYTES, "outbox": "memory", "in_flight": 1, "seed": bench.seed}
    with bench.system() as system:
        workload = at_random(warm_up + messages, 1, BODY_BYTES, bench.seed, system.prefix)
        run = bench.measure(system, settings, send_all, workload, warm_up=warm_up, one_by_one=True)
    result = run.result("latency")
    ratio = result.latency_ms.p50 / result.floor.latency_ms_p50
    curves = {"trilogue, one message in flight": run.report.waits_ns, "floor, one frame in flight": run.floor_ns}
    summary = f"{result.latency_ms.p50:.3f} ms (p50) from send to ack on three disks, {ratio:.2f} × {FLOOR}"
    return run.outcome(result, summary, panels=[plots.percentiles(curves)])


@contextlib.contextmanager
def _new_outbox(path: str) -> Iterator[str | None]:
    """Yield the path of a new outbox file, or None for "memory". Remove the file on exit. Raises `UsageError` if it exists."""
    if path == "memory":
        yield None
        return
    file = absolute_data_path(path)
    if file.exists():
        raise UsageError(f"--outbox {path} exists: name a new file, which is removed afterwards")
    if not os.access(file.parent, os.W_OK):
        raise UsageError(f"--outbox {path}: {file.parent} is not a writable directory")
    try:
        yield str(file)
    finally:
        for beside in ("", "-wal", "-journal"):
            Path(f"{file}{beside}").unlink(missing_ok=True)
