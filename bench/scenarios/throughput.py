"""`trilogue bench throughput`: clients that post without waiting, as fast as they can or at a given rate."""

import contextlib
import math
import os
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path

import numpy as np

from trilogue.actors.protocol.errors import UsageError
from trilogue.bench import limits
from trilogue.bench.harness.runner import Bench, shares, warm_up_count
from trilogue.bench.load.driver import CLIENT_CALLS, DiskBudget
from trilogue.bench.load.sending import SendingPlan, send_planned
from trilogue.bench.load.workload import at_random
from trilogue.bench.output import plots
from trilogue.bench.output.report import FLOOR, BenchOutcome, Latency, MeasuredRun, figure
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
    processes: int = 1,
    outbox: str = "memory",
    follow: bool = False,
    bulk: bool = False,
) -> BenchOutcome:
    """Send a number of `messages`, or else for `seconds` as many as the clients can. With `follow`, pattern readers run too.

    The `processes` divide the messages, the `rate` and the sessions. No two share a session, as the checker requires.
    """
    with _new_outbox(outbox) as file, bench.system() as system:
        budget, plans = system.target.budget, list[SendingPlan]()
        assert budget is not None
        budget = budget if processes == 1 else budget.share(processes, 0)
        parts = zip(shares(sessions, processes), shares(messages or 0, processes), strict=True)
        for k, (own_sessions, own_messages) in enumerate(parts):
            per_s = rate * own_messages / messages if rate and messages else None
            warm_up, count = _extent(budget, own_messages, body_bytes, own_sessions)
            seconds_max = count / per_s + limits.OVERTIME_S if per_s else seconds or math.inf
            prefix = system.prefix + f"client-{k}/" * (processes > 1)
            period = min(warm_up + count, max(limits.ORDER_MESSAGES, 4 * own_sessions))
            workload = at_random(period, own_sessions, body_bytes, bench.seed + k, prefix, skew)
            followed = prefix if follow else None
            plans.append(SendingPlan(workload, warm_up, count, seconds_max, per_s, bench.seed + k, followed, file, bulk))
        settings = {
            "call": CLIENT_CALLS["bulk" if bulk else "pipelined"],
            "offered_messages_per_s": rate or "all",
            "sessions": sessions,
            "skew": skew,
            "processes": processes,
            "body_bytes": body_bytes,
            "outbox": "memory" if outbox == "memory" else "file",
            "burst_messages": workload.at_once(limits.BURST_MESSAGES),
            "seed": bench.seed,
        }
        loads = [partial(send_planned, target=system.target, plan=plan) for plan in plans]
        run = bench.run(bench.sending(loads, settings, system))
    warnings = []
    if messages is None and any(part.messages == plan.messages for part, plan in zip(run.only.parts, plans, strict=True)):
        bound = f"its limit of {count:,} messages" if count == limits.MESSAGES_MAX else budget.text
        warnings.append(f"The run ended after {run.report.seconds:.1f} of {seconds} s, at {bound}.")
    return _outcome(run, plans, rate, warnings)


def _extent(budget: DiskBudget, messages: int, body_bytes: int, sessions: int) -> tuple[int, int]:
    """Return the messages of one client's warm-up and run. With 0 `messages`, the run has all that fit. Raises `UsageError`."""
    if messages:
        budget.check(warm_up_count(messages) + messages, body_bytes, sessions)
        return warm_up_count(messages), messages
    budget.check(2, body_bytes, sessions)
    fitting = budget.messages_max(body_bytes, sessions)
    warm_up = min(warm_up_count(fitting), max(1, limits.BURST_BYTES_MAX // body_bytes))
    return warm_up, min(fitting - warm_up, limits.MESSAGES_MAX)


def _outcome(run: MeasuredRun, plans: Sequence[SendingPlan], rate: int | None, warnings: list[str]) -> BenchOutcome:
    report, parts = run.report, run.only.parts
    start = f"from each message's {'post' if rate is None else 'due time'}"
    acks, curves = Latency.of(report.waits_ns), {"to the ack": report.waits_ns}
    rows, follower = [acks.row("to the ack", start)], None
    if parts[0].lags_ns is not None:
        curves["to a reader"] = np.concatenate([part.lags_ns for part in parts])
        lag, late_s = Latency.of(curves["to a reader"]), max(part.late_s for part in parts)
        follower = {"lag_ms": lag, "late_s": round(late_s, 4)}
        rows += [lag.row("to a reader", start), ("reader's end", f"{late_s * 1000:.0f} ms", "after the last ack; all compared")]
    delay, kept_up, spread = None, None, 1.0
    if rate is not None:
        delay, planned = Latency.of(np.concatenate([part.delays_ns for part in parts])), sum(plan.messages for plan in plans)
        rows.append(delay.row("sender's delay", "a part of those times"))
        kept_up = report.messages == planned and report.seconds <= planned / rate + limits.BEHIND_S_MAX
        if not kept_up:
            warnings.append(
                f"The load did not keep up with {rate:,} messages/s: {report.messages:,} of {planned:,} messages "
                f"took {report.seconds:.1f} s. The times would grow with a longer run. Without --rate, this finds the maximum."
            )
    elif report.seconds >= limits.PARTS:
        rates = report.rates_of_parts(limits.PARTS)
        spread = rates.max() / max(1.0, rates.min())
        rows.append(("range", f"{rates.min():,.0f} messages/s", f"to {rates.max():,.0f}, in {limits.PARTS} parts of the run"))
    orders = [np.resize(plan.workload.order, plan.warm_up + part.messages) for plan, part in zip(plans, parts, strict=True)]
    busiest = max(int(np.bincount(order).max()) for order in orders) / sum(map(len, orders))
    if run.settings["skew"]:
        rows.append(("busiest session", f"{busiest:.1%}", "of the messages"))
    mb_per_s = report.per_s * run.settings["body_bytes"] / 1e6
    rows.append(("bodies", f"{_megabytes(mb_per_s)} MB/s", "of one copy"))
    result = run.result(
        "throughput",
        mb_per_s=round(mb_per_s, 6),
        busiest_session_share=round(busiest, 4),
        kept_up=kept_up,
        send_delay_ms=delay,
        follower=follower,
    )
    summary = f"{run.settings['call']}: {result.messages_per_s:,.0f} messages/s, {_megabytes(mb_per_s)} MB/s"
    if rate is None:
        summary += f", {result.baseline_ratio:.2f} × {FLOOR}"
    elif kept_up:
        summary += f"; at p99, {acks.p99:.1f} ms to the ack" + (f" and {lag.p99:.1f} ms to a reader" if follower else "")
    else:
        summary += f", which falls short of {rate:,} messages/s"
    panels = [plots.over_time(report), plots.percentiles({**curves, "floor, one frame": run.floor_ns})]
    return run.outcome(
        result, summary, rows=rows, has_own_latency=True, warnings=warnings, spread=spread, panels=panels, widths=(1, 1)
    )


def _megabytes(mb: float) -> str:
    return figure(mb) if mb >= 1 else np.format_float_positional(mb, 2, fractional=False, trim="-")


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
