"""`trilogue bench gateway`: POSTs, idle readers, fan-out and unread counts over HTTP."""

import numpy as np

from trilogue.bench import limits
from trilogue.bench.harness.idle import until_idle
from trilogue.bench.harness.measure import Bench
from trilogue.bench.limits import BODY_BYTES
from trilogue.bench.load.workload import at_random
from trilogue.bench.output import plots
from trilogue.bench.output.report import BenchOutcome, Latency
from trilogue.bench.scenarios.loads import gateway as http
from trilogue.bench.scenarios.messenger import measure_messenger


def gateway(
    bench: Bench, *, messages: int, idle: int, readers: int, sessions: int, seconds: int, messenger: bool, members: int
) -> BenchOutcome:
    """Measure one gateway with token authentication enabled."""
    if messenger:
        return measure_messenger(bench, members)
    settings = {"body_bytes": BODY_BYTES, "in_flight": 1, "idle": idle, "readers": readers, "sessions": sessions}
    with bench.system() as system, http.running(system.target, system.scratch) as server:
        until_idle(system, bench.progress)
        run = bench.measure(system, settings, http.post_and_send, server, at_random(messages, 1, BODY_BYTES, bench.seed))
        kib, percent, of_idle = bench.run(http.idle_readers, system.target, server, idle, seconds)
        crowd_ns, of_crowd = bench.run(http.fan_out, server, readers, limits.CROWD_MESSAGES)
        unread_ns, of_unread = bench.run(http.unread, system.target, server, sessions, limits.UNREAD_TIMES)
    for verdict in (of_idle, of_crowd, of_unread):
        run.report.verdict.add(verdict)
    curves = {
        "POST": run.report.waits_ns,
        "a plain send": np.array(run.report.sends_ns),
        f"{readers:,} readers": np.array(crowd_ns),
        "unread": np.array(unread_ns),
    }
    post, send, crowd, unread = map(Latency.of, curves.values())
    result = run.result(
        "gateway",
        send_ms=send,
        idle_kib_each=kib,
        idle_percent=percent,
        crowd_ms=crowd,
        deliveries=len(crowd_ns),
        unread_ms=unread,
    )
    rows = [
        ("plain send", f"{send.p50:.2f} ms p50", f"p99 {send.p99:.2f}; interleaved with the POSTs"),
        ("idle", f"{kib:.1f} KiB each", f"{percent:.1f} % of a core: {idle:,} readers, each on its own session"),
        ("crowd", f"{crowd.p50:.0f} ms p50", f"p99 {crowd.p99:.0f}; from a POST to each of {readers:,} readers"),
        ("unread", f"{unread.p50:.1f} ms p50", f"p99 {unread.p99:.1f}; {sessions:,} sessions in one call"),
    ]
    summary = f"{post.p50:.2f} ms (p50) for a POST, {post.p50 - send.p50:+.2f} ms versus a plain send"
    read = f"all messages, {len(crowd_ns):,} deliveries and all counts compared"
    panels = [plots.percentiles(dict([*curves.items()][at : at + 2])) for at in (0, 2)]
    return run.outcome(result, summary, read=read, rows=rows, span="one POST at a time", panels=panels, widths=(1, 1))
