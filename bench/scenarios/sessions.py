"""`trilogue bench sessions` and `finding`: the cost of many idle sessions, and of searching them."""

import random
import time
from dataclasses import replace
from typing import Any

import numpy as np
import psutil

from trilogue.bench import limits
from trilogue.bench.harness.idle import actor_pids, until_idle
from trilogue.bench.harness.measure import Bench
from trilogue.bench.harness.system import ROLES, MeasuredSystem, RestartableSystem, restartable_system
from trilogue.bench.load.driver import first_ack, send_all
from trilogue.bench.load.subprocesses import BenchSubprocess
from trilogue.bench.load.workload import in_rounds
from trilogue.bench.output import plots
from trilogue.bench.output.report import BenchOutcome, Latency, Progress, Row
from trilogue.bench.scenarios.loads.list_and_seek import PAGE_SESSIONS, PROBES, grow, probe
from trilogue.bench.scenarios.loads.sessions import access_cold_sessions


def sessions(bench: Bench, *, sessions: int, body_bytes: int) -> BenchOutcome:
    """Measure the cost of many idle sessions: memory, the time of a full restart, and the latency of a first access.

    Memory is each process's unique set size while idle. For a restart, all processes are killed. The restart is then timed from
    `trilogue up` until a client gets its first ack. That client keeps retrying during the restart.
    """
    each, cold_count = 3, min(limits.COLD_SESSIONS, sessions // 4)
    drawn = random.Random(bench.seed).sample(range(sessions), min(sessions, 2 * cold_count + limits.READ_BACK_SESSIONS))
    workload = in_rounds(each, sessions, body_bytes, bench.seed)
    filled = workload.messages
    # Extend the workload by one message for each of `cold_count` sessions. These messages are sent only after the restart.
    more = replace(workload, order=np.concatenate([workload.order, drawn[cold_count : 2 * cold_count]]))
    settings = {"sessions": sessions, "messages_each": each, "body_bytes": body_bytes, "outbox": "memory", "seed": bench.seed}
    progress = bench.progress
    with restartable_system(bench.options, progress) as restartable:
        progress.phase("starting the system")
        system = restartable.up()
        bench.run(first_ack, system.target)
        system, empty_s = _restart(restartable, system, progress, "an empty log")
        until_idle(system, progress)
        snapshots = [_uss_mib(system)]
        run = bench.measure(system, settings, send_all, workload, is_read_back=False)
        idle_after_s = until_idle(system, progress)
        snapshots.append(_uss_mib(system))
        system, full_s = _restart(restartable, system, progress, f"{sessions:,} sessions")
        until_idle(system, progress)
        snapshots.append(_uss_mib(system))
        access = bench.run(access_cold_sessions, system.target, more, filled, drawn[:cold_count], drawn[2 * cold_count :])
        snapshots.append(_uss_mib(system))
        roles = {name: one["role"] for name, one in system.status()["actors"].items()}
    run.report.verdict.add(access.verdict)
    memory: list[dict[str, Any]] = []
    grew = {}
    for name in sorted(set.intersection(*map(set, snapshots))):
        empty, full, restarted, read = (round(snapshot[name], 1) for snapshot in snapshots)
        sizes = {"empty_mib": empty, "full_mib": full, "restarted_mib": restarted, "read_mib": read}
        memory.append({"name": name, "role": roles[name], **sizes})
        grew[name] = round(max(full, restarted, read) - empty, 1)
    most = {role: max(mib for name, mib in grew.items() if roles[name] == role) for role in ROLES}
    result = run.result(
        "sessions",
        sessions=sessions,
        memory=memory,
        session_grew_mib=most["session"],
        store_grew_mib=most["store"],
        idle_after_s=round(idle_after_s, 1),
        restart_s={"empty": round(empty_s, 2), "full": round(full_s, 2)},
        cold_history_ms=Latency.of(access.pages_ns),
        cold_send_ms=Latency.of(access.sends_ns),
        asked_sessions=len(access.pages_ns),
        read_back_sessions=access.sessions,
        read_back_messages=access.messages,
    )
    rows = [
        *(_memory_row(one, grew[one["name"]]) for one in memory),
        ("restart", f"{full_s:.1f} s", f"{empty_s:.1f} with an empty log; `up` after kill -9 of all, to the first ack"),
        ("idle", f"after {idle_after_s:.0f} s", "from the last ack until the actors were idle"),
        *(_cold_row(name, result.own[f"cold_{name}_ms"], len(access.pages_ns)) for name in ("history", "send")),
    ]
    grown = f"{most['session']:+,.0f} MiB a SessionActor, {most['store']:+,.0f} MiB a store"
    summary = f"{sessions:,} idle sessions: {grown}, {full_s - empty_s:+.1f} s at a restart"
    verified = f"{access.messages:,} messages of {access.sessions:,} sessions, and all heads, read back"
    colours = [plots.ROLE_COLOURS[roles[name]] for name in grew]
    curves = plots.percentiles({"first history": access.pages_ns, "first send": access.sends_ns})
    bars = plots.bars("Memory over the empty system", "private MiB (USS)", grew, colours, "{:+.0f}")
    return run.outcome(result, summary, read=verified, rows=rows, panels=[curves, bars])


def finding(bench: Bench, *, sessions: int) -> BenchOutcome:
    """Compare the latency of listings and of seeks by time with the latency of plain sends, on an idle system.

    The measurement runs twice: with a tenth of the sessions and messages, and then with all of them.
    """
    sizes, runs = (sessions // 10, sessions), []
    with bench.system() as system:
        for before, size in zip((0, sizes[0]), sizes, strict=True):
            bench.run(grow, system.target, before, size, bench.seed)
            until_idle(system, bench.progress)
            runs.append(bench.measure(system, {"sessions": sessions, "seed": bench.seed}, probe, size, bench.seed))
    small, full = (run.report for run in runs)
    full.verdict.add(small.verdict)
    send_ms = Latency.of(full.waits_ns).p50
    own = dict[str, Any]()
    rows = list[Row]()
    for key, waits_ns in (("page", (small.pages_ns, full.pages_ns)), ("time", (small.seeks_ns, full.seeks_ns))):
        before_ms, ms = map(Latency.of, waits_ns)
        sends, growth = round(ms.p50 / send_ms, 2), round(ms.p50 / before_ms.p50, 2)
        own |= {f"{key}_ms": ms, f"{key}_at_a_tenth_ms": before_ms, f"{key}_over_send": sends, f"{key}_growth": growth}
        rows.append(
            (key, f"{ms.p50:.2f} ms p50", f"p99 {ms.p99:.2f}; {sends:.1f} x a send; {growth:.2f} x that at {sizes[0]:,}")
        )
    costs = (
        f"{PAGE_SESSIONS} of {sessions:,} sessions cost {own['page_over_send']:.1f} sends, a time {own['time_over_send']:.1f}"
    )
    curves = plots.percentiles({"send": full.waits_ns, "page": full.pages_ns, "time": full.seeks_ns})
    verified = f"{2 * PROBES} pages and {2 * PROBES} times checked"
    return runs[-1].outcome(runs[-1].result("finding", **own), costs, read=verified, rows=rows, panels=[curves])


def _memory_row(actor: dict[str, Any], grew_mib: float) -> Row:
    parts = f"empty {actor['empty_mib']:.0f}, idle with all {actor['full_mib']:.0f}, restarted {actor['restarted_mib']:.0f}"
    return actor["name"], f"{grew_mib:+,.0f} MiB", f"{parts}, read {actor['read_mib']:.0f}; private (USS)"


def _cold_row(name: str, ms: Latency, count: int) -> Row:
    detail = f"p99 {ms.p99:.2f}, longest {ms.max:.2f}; first access to each of {count:,} cold sessions"
    return f"cold {name}", f"{ms.p50:.2f} ms p50", detail


def _restart(owner: RestartableSystem, system: MeasuredSystem, progress: Progress, what: str) -> tuple[MeasuredSystem, float]:
    """Kill all processes and restart the system. Return the system and the seconds until the first ack."""
    progress.phase(f"killing everything: {what}")
    owner.kill()
    with BenchSubprocess(first_ack, system.target) as client:
        next(client.reports())  # wait until the client has started retrying
        progress.phase(f"restarting with {what}")
        began_ns = time.monotonic_ns()
        starting = owner.begin()
        try:
            for _ in client.reports():
                progress.phase(f"restarting with {what}")
            return owner.up(starting), (client.result - began_ns) / 1e9
        finally:
            starting.kill()
            starting.communicate()


def _uss_mib(system: MeasuredSystem) -> dict[str, float]:
    """Return each actor's unique set size in MiB, which excludes shared libraries."""
    return {name: psutil.Process(pid).memory_full_info().uss / (1 << 20) for name, pid in actor_pids(system).items()}
