"""`trilogue bench throughput` and `latency`: one client that sends at its maximum rate, or one message at a time."""

import contextlib
import os
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

from trilogue.actors.protocol.errors import UsageError
from trilogue.bench import limits
from trilogue.bench.harness.measure import Bench, Work, warm_up_count
from trilogue.bench.limits import BODY_BYTES
from trilogue.bench.load.driver import CLIENT_CALLS, Report, send_all
from trilogue.bench.load.workload import at_random
from trilogue.bench.output import plots
from trilogue.bench.output.report import FLOOR, BenchOutcome, Latency, Row
from trilogue.bench.scenarios.loads.following import FollowedReport, send_followed
from trilogue.client.paths import absolute_data_path


def throughput(
    bench: Bench,
    *,
    messages: int,
    sessions: int,
    body_bytes: int,
    outbox: str = "memory",
    follow: bool = False,
    bulk: bool = False,
) -> BenchOutcome:
    """Measure the maximum send rate of one client, with `post` or `post_many`. With `follow`, a pattern reader runs too."""
    warm_up = warm_up_count(messages)
    call = CLIENT_CALLS["bulk" if bulk else "pipelined"]
    settings = {
        "call": call,
        "sessions": sessions,
        "body_bytes": body_bytes,
        "outbox": "memory" if outbox == "memory" else "file",
        "burst_messages": limits.BURST_MESSAGES,
        "seed": bench.seed,
    }
    with _new_outbox(outbox) as file, bench.system() as system:
        workload = at_random(warm_up + messages, sessions, body_bytes, bench.seed, system.prefix)
        work: Work[Report] = partial(send_followed, prefix=system.prefix) if follow else send_all
        run = bench.measure(system, settings, work, workload, warm_up=warm_up, outbox=file, bulk=bulk)
    own, rows = _follower_figures(run.report) if isinstance(run.report, FollowedReport) else ({}, [])
    result = run.result("throughput", **own)
    curves = plots.percentiles({"full load": run.report.waits_ns, "floor, one frame": run.floor_ns})
    panels = [plots.over_time(result, run.report), curves]
    return run.outcome(result, f"{call}: {result.rate_summary}", rows=rows, panels=panels, widths=(1, 1))


def _follower_figures(report: FollowedReport) -> tuple[dict[str, Any], list[Row]]:
    """Return the pattern reader's figures as JSON fields and as table rows."""
    reader, lag = report.follower, Latency.of(report.follower.lags_ns)
    start_mb, max_mb = round(reader.rss_start_bytes / 1e6, 1), round(reader.rss_max_bytes / 1e6, 1)
    figures = {
        "lag_ms": lag,
        "late_s": round(report.late_s, 4),
        "rss_start_mb": start_mb,
        "rss_max_mb": max_mb,
        "cursor_characters": reader.cursor_characters,
    }
    return {"follower": figures}, [
        ("reader's lag", f"{lag.p50:.1f} ms p50", f"p99 {lag.p99:.1f}, longest {lag.max:.1f}; from send to the reader's code"),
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
