"""`trilogue bench handlers`: the cost of a handler group of two workers, compared with plain sends."""

import time
from functools import partial

import numpy as np

from trilogue.actors.protocol.errors import counted
from trilogue.bench import limits
from trilogue.bench.harness.runner import Bench, warm_up_count
from trilogue.bench.harness.system import cpu_percents, empty_actors, until_idle
from trilogue.bench.load import handlers as group
from trilogue.bench.load import sending, workload
from trilogue.bench.load.driver import SENDING
from trilogue.bench.output import plots
from trilogue.bench.output.report import BenchOutcome, Latency


def handlers(bench: Bench, *, messages: int, sessions: int, probes: int, kills: int, seconds: int) -> BenchOutcome:
    warm_up, progress = warm_up_count(messages), bench.progress
    settings = {"sessions": sessions, "body_bytes": limits.BODY_BYTES, "workers": 2, "seed": bench.seed}
    plain, handled = (
        workload.evenly(warm_up + messages, sessions, limits.BODY_BYTES, bench.seed, name) for name in ("plain/", group.PREFIX)
    )
    with bench.system() as system:
        target = system.target
        with group.app.start(workers=2):
            curves = {name: np.array(waits_ns) for name, waits_ns in bench.call(group.waits, target, probes).items()}
            stall = Latency.of(np.array(bench.call(group.stalls, target, kills)))
            with empty_actors(2) as empty:
                workers = bench.call(group.first_handled, target)
                until_idle(system, progress)
                workers_percent, empty_percent = cpu_percents(progress, seconds, [workers, empty])
            load = partial(group.send_to_handlers, target=target, workload=handled, warm_up=warm_up)
            run = bench.run(bench.sending([load], settings, system))
        began_s = time.monotonic()
        with group.app.start(workers=2):
            bench.call(group.first_handled, target)
            restart_s = time.monotonic() - began_s
        until_idle(system, progress)
        load = partial(sending.send_all, target=target, workload=plain, warm_up=warm_up, reads_back=False)
        with bench.clients([load], system.clients()) as trial:
            plain_per_s = trial.run(SENDING).per_s
            run.report.verdict.add(trial.verify())
    [report], one_ms = run.only.parts, {name: Latency.of(waits_ns) for name, waits_ns in curves.items()}
    result = run.result(
        "handlers",
        plain_per_s=round(plain_per_s, 1),
        commits=report.commits,
        one_ms=one_ms,
        stall_ms=stall,
        restart_s=round(restart_s, 2),
        memory_mib=report.memory_mib,
        idle_percent={"workers": workers_percent, "empty": empty_percent},
    )

    def latency(way: str, what: str) -> tuple[str, str]:
        handled_ms, plain_ms = (one_ms[name + way].p50 for name in ("handled", "plain"))
        return f"{handled_ms:.2f} ms p50", f"{what}: {handled_ms / plain_ms:.2f} × a plain send of {plain_ms:.2f} ms"

    rows = [
        ("plain", f"{plain_per_s:,.0f} messages/s", "the same load, while no worker runs"),
        ("when idle", *latency("_alone", "until a reader has its commit")),
        ("back to back", *latency("", "each message is sent right after the previous one")),
        ("a kill", f"{stall.p50:.0f} ms p50", f"longest {stall.max:.0f}; until the other has handled a later message"),
        ("restart", f"{restart_s:.1f} s", "from `app.start` of two new actors to the first commit"),
        *((role, f"{max(mib):.0f} MiB", "peak memory of one process") for role, mib in report.memory_mib.items()),
        ("idle", f"{workers_percent:.1f} %", f"of a core, two workers; two empty actors {empty_percent:.1f} %"),
    ]
    summary = f"{result.messages_per_s:,.0f} messages/s handled, {result.messages_per_s / plain_per_s:.2f} × plain sends"
    panels = [plots.percentiles({"a plain send": curves["plain"], "handled": curves["handled"]})]
    return run.outcome(
        result, summary, read="all states read back", rows=rows, span=f"in {counted(report.commits, 'commit')}", panels=panels
    )
