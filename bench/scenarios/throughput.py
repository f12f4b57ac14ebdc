"""`trilogue bench throughput` and `latency`: one client that sends at its maximum rate, or one message at a time."""

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path

from trilogue.actors.protocol.errors import UsageError
from trilogue.bench import limits
from trilogue.bench.harness.measure import Bench, warm_up_count
from trilogue.bench.limits import BODY_BYTES
from trilogue.bench.load.driver import send_all
from trilogue.bench.load.workload import at_random
from trilogue.bench.output import plots
from trilogue.bench.output.report import BenchOutcome
from trilogue.client.paths import absolute_data_path


def throughput(bench: Bench, *, messages: int, sessions: int, body_bytes: int, outbox: str = "memory") -> BenchOutcome:
    """Measure the maximum send rate of one client, with a future per message."""
    warm_up = warm_up_count(messages)
    settings = {
        "sessions": sessions, "body_bytes": body_bytes, "outbox": "memory" if outbox == "memory" else "file",
        "burst_messages": limits.BURST_MESSAGES, "seed": bench.seed,
    }  # fmt: skip
    with _new_outbox(outbox) as file, bench.system() as system:
        workload = at_random(warm_up + messages, sessions, body_bytes, bench.seed, system.prefix)
        run = bench.measure(system, settings, send_all, workload, warm_up=warm_up, outbox=file)
    result = run.result("throughput")
    curves = plots.percentiles({"full load": run.report.waits_ns, "floor, one frame": run.floor_ns})
    return run.outcome(result, result.rate_summary, panels=[plots.over_time(result, run.report), curves], widths=(1, 1))


def latency(bench: Bench, *, messages: int) -> BenchOutcome:
    """Measure the time from send to ack with one message in flight."""
    warm_up = 500
    settings = {"sessions": 1, "body_bytes": BODY_BYTES, "outbox": "memory", "in_flight": 1, "seed": bench.seed}
    with bench.system() as system:
        workload = at_random(warm_up + messages, 1, BODY_BYTES, bench.seed, system.prefix)
        run = bench.measure(system, settings, send_all, workload, warm_up=warm_up, one_by_one=True)
    result = run.result("latency")
    ratio = result.latency_ms.p50 / result.floor.latency_ms_p50
    curves = {"trilogue, one message in flight": run.report.waits_ns, "floor, one frame in flight": run.floor_ns}
    summary = f"{result.latency_ms.p50:.3f} ms (p50) from send to ack on three disks, {ratio:.2f} × the floor"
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
