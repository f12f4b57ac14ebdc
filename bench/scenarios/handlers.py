"""`trilogue bench handlers`: the cost of a handler group, compared with plain sends."""

import time
from collections.abc import Mapping
from itertools import chain
from typing import Any

import numpy as np

from trilogue.actors.protocol.errors import counted
from trilogue.bench.harness.idle import actor_pids, cpu_percents, empty_actors, until_idle
from trilogue.bench.harness.measure import Bench, MeasuredRun, warm_up_count
from trilogue.bench.harness.system import MeasuredSystem
from trilogue.bench.limits import BODY_BYTES
from trilogue.bench.load.driver import send_all
from trilogue.bench.load.workload import evenly
from trilogue.bench.output import plots
from trilogue.bench.output.report import BenchOutcome, BenchResult, Latency
from trilogue.bench.scenarios.loads import handlers as group


def handlers(bench: Bench, *, messages: int, sessions: int, probes: int, kills: int, seconds: int) -> BenchOutcome:
    """Measure the same load with and without a handler group of two workers."""
    warm_up, progress = warm_up_count(messages), bench.progress
    settings = {"sessions": sessions, "body_bytes": BODY_BYTES, "workers": 2, "seed": bench.seed}
    plain, load = (evenly(warm_up + messages, sessions, BODY_BYTES, bench.seed, name) for name in ("plain/", group.PREFIX))
    with bench.system() as system:
        target = system.target
        with group.app.start(workers=2):
            waits_ns = bench.run(group.waits, target, probes)
            stalls_ns = bench.run(group.stalls, target, kills)
            idle_percent = _idle_group(bench, system, seconds)
            run = bench.measure(system, settings, group.submit_all, load, warm_up)
        began_s = time.monotonic()
        with group.app.start(workers=2):
            bench.run(group.first_handled, target)
            restart_s = time.monotonic() - began_s
        until_idle(system, progress)
        idle_percent["system_alone"] = cpu_percents(progress, seconds, [[*actor_pids(system).values()]])[0]
        sent = bench.run(send_all, target, plain, warm_up=warm_up, is_read_back=False)
    run.report.verdict.add(sent.verdict)
    curves = {name: np.array(waits) for name, waits in waits_ns.items()}
    result = run.result(
        "handlers",
        plain_per_s=round(sent.messages / sent.seconds, 1),
        commits=run.report.commits,
        one_ms={name: Latency.of(waits) for name, waits in curves.items()},
        stall_ms=Latency.of(np.array(stalls_ns)),
        restart_s=round(restart_s, 2),
        memory_mib=run.report.memory_mib,
        idle_percent=idle_percent,
    )
    return _handlers_outcome(run, result, curves)


def _idle_group(bench: Bench, system: MeasuredSystem, seconds: int) -> dict[str, float]:
    """Return the CPU use, in percent of a core, of two idle workers, two empty Ray actors, and the system's actors."""
    with empty_actors(2) as empty:
        workers = bench.run(group.first_handled, system.target)
        until_idle(system, bench.progress)
        used = cpu_percents(bench.progress, seconds, [workers, empty, [*chain(*system.target.pids.values())]])
    return dict(zip(("workers", "empty", "system"), used, strict=True))


def _handlers_outcome(run: MeasuredRun[group.HandledReport], result: BenchResult, curves: Mapping[str, Any]) -> BenchOutcome:
    own = result.own
    one, beside = own["one_ms"]["handled"], own["one_ms"]["beside"]
    stall = own["stall_ms"]
    idle = own["idle_percent"]
    memory = own["memory_mib"]
    system = f"the system {idle['system']:.1f} %, without them {idle['system_alone']:.1f} %"

    def latency(way: str, what: str) -> tuple[str, str]:
        handled_ms, plain_ms = (own["one_ms"][name + way].p50 for name in ("handled", "plain"))
        return f"{handled_ms:.2f} ms p50", f"{what}: {handled_ms / plain_ms:.2f} × a plain send of {plain_ms:.2f} ms"

    def peak(role: str, name: str) -> tuple[str, str, str]:
        first_half = memory[role][: len(memory[role]) // 2 + 1]
        return name, f"{max(memory[role]):.0f} MiB", f"peak memory; {max(first_half):.0f} in the first half"

    rows = [
        ("plain", f"{own['plain_per_s']:,.0f} messages/s", "the same load, while no worker runs"),
        ("when idle", *latency("_alone", "until a reader has its commit")),
        ("back to back", *latency("", "each message is sent right after the previous one")),
        ("with failures", f"{beside.p99:.2f} ms p99", f"one other session is parked, one slow; otherwise {one.p99:.2f}"),
        ("a kill", f"{stall.p50:.0f} ms p50", f"longest {stall.max:.0f}; until the other has handled a later message"),
        ("restart", f"{own['restart_s']:.1f} s", "from `app.start` of two new actors to the first commit"),
        peak("worker", "a worker"),
        peak("session", "a SessionActor"),
        peak("store", "a store"),
        ("idle", f"{idle['workers']:.1f} %", f"of a core, two workers; two empty actors {idle['empty']:.1f} %; {system}"),
    ]
    names = {"plain": "a plain send", "handled": "handled", "beside": "handled, beside a parked and a slow session"}
    percentiles = plots.percentiles({label: curves[name] for name, label in names.items()})
    share = result.messages_per_s / own["plain_per_s"]
    return run.outcome(
        result,
        f"{result.messages_per_s:,.0f} messages/s handled, {share:.2f} × plain sends",
        read="all states read back",
        rows=rows,
        span=f"in {counted(own['commits'], 'commit')}",
        panels=[[percentiles, plots.memory(memory)]],
        height=7.5,
    )
