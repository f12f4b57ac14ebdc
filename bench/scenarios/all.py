"""The benchmark scenarios. Each one starts a system, runs a load, and returns what to print and plot.

Each public function implements the command of the same name in ``cli``, which defines the options' defaults and bounds.
"""

from __future__ import annotations

import contextlib
import os
import random
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import chain
from pathlib import Path
from typing import Any, Final

import numpy as np
import psutil
import uvloop
from redis import Redis
from rich.text import Text

from trilogue.actors.protocol.errors import Unavailable, UsageError, counted
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.bench import limits
from trilogue.bench.harness.baseline import MESSAGE_BYTES, RATE_FRAME_BYTES, measure_baseline
from trilogue.bench.harness.measure import MeasuredRun, measure, run_in_subprocess
from trilogue.bench.harness.redis_process import HOST, RedisServer, find_server
from trilogue.bench.harness.system import (
    ROLES,
    MeasuredSystem,
    RestartableSystem,
    SystemOptions,
    ray_nodes,
    restartable_system,
    running_system,
    scratch_directory,
)
from trilogue.bench.load.checker import Verdict
from trilogue.bench.load.driver import Report, first_ack, send_all, send_steadily, wake
from trilogue.bench.load.machine import cpu_s_of, machine_facts
from trilogue.bench.load.subprocesses import BenchSubprocess
from trilogue.bench.load.workload import at_random, conversation_workload, evenly, in_rounds, over_partitions, read_conversation
from trilogue.bench.output import plots
from trilogue.bench.output.report import BenchOutcome, BenchResult, Latency, Progress, microseconds, spread
from trilogue.bench.scenarios import gateway as http
from trilogue.bench.scenarios import handlers as handled
from trilogue.bench.scenarios.failover import BEFORE_MS, STEP_MS, Faults, measure_impact
from trilogue.bench.scenarios.loads.fanout import DeliveryReport, catch_up, fan_out
from trilogue.bench.scenarios.loads.redis_recipe import DEDUPE_S, count_losses, crash, send_by_recipe
from trilogue.client.paths import absolute_data_path

BODY_BYTES: Final = 256


@dataclass(frozen=True, slots=True)
class Bench:
    """The arguments common to all scenarios: where to measure, the workload seed, and the progress display."""

    where: SystemOptions
    seed: int
    progress: Progress

    def system(self) -> contextlib.AbstractContextManager[MeasuredSystem]:
        """Return a context manager that provides the system to measure."""
        return running_system(self.where, self.progress)


def _warm_up_of(messages: int) -> int:
    """Return the number of warm-up messages: enough to warm connections and caches, but at most a tenth of the run."""
    return min(limits.WARM_UP_MESSAGES, max(1, messages // 10))


def _rate_outcome(run: MeasuredRun[Report], result: BenchResult, read: str = "") -> BenchOutcome:
    """Build the outcome of a load that was sent at the maximum rate."""
    report = run.report
    acked_at_s = (report.acked_ns - report.began_ns) / 1e9
    return BenchOutcome(
        result=result,
        summary=f"{result.messages_per_s:,.0f} messages/s, {result.baseline_ratio:.2f} × the floor",
        read=f"{read or counted(result.messages, 'message')} read back",
        examples=report.verdict.examples,
        panels=[
            plots.over_time(result, acked_at_s, report.timed_every),
            plots.percentiles({"full load": report.waits_ns, "floor, one frame": run.floor_ns}),
        ],
        widths=(1, 1),
    )


# ------------------------------------------------------------------ sending


def throughput(bench: Bench, *, messages: int, sessions: int, body_bytes: int, outbox: str = "memory") -> BenchOutcome:
    """Measure the maximum send rate of one client, with a future per message."""
    warm_up = _warm_up_of(messages)
    settings = {
        "sessions": sessions, "body_bytes": body_bytes, "outbox": "memory" if outbox == "memory" else "file",
        "burst_messages": limits.BURST_MESSAGES, "seed": bench.seed,
    }  # fmt: skip
    with _new_outbox(outbox) as file, bench.system() as system:
        workload = at_random(warm_up + messages, sessions, body_bytes, bench.seed, system.prefix)
        run = measure(system, bench.progress, settings, send_all, workload, warm_up=warm_up, outbox=file)
    return _rate_outcome(run, run.result("throughput"))


def latency(bench: Bench, *, messages: int) -> BenchOutcome:
    """Measure the time from send to ack with one message in flight."""
    warm_up = 500
    settings = {"sessions": 1, "body_bytes": BODY_BYTES, "outbox": "memory", "in_flight": 1, "seed": bench.seed}
    with bench.system() as system:
        workload = at_random(warm_up + messages, 1, BODY_BYTES, bench.seed, system.prefix)
        run = measure(system, bench.progress, settings, send_all, workload, warm_up=warm_up, one_by_one=True)
    result = run.result("latency")
    ratio = result.latency_ms.p50 / result.floor.latency_ms_p50
    curves = {"trilogue, one message in flight": run.report.waits_ns, "floor, one frame in flight": run.floor_ns}
    return BenchOutcome(
        result=result,
        summary=f"{result.latency_ms.p50:.3f} ms (p50) from send to ack on three disks, {ratio:.2f} × the floor",
        read=f"{counted(messages, 'message')} read back",
        examples=run.report.verdict.examples,
        panels=[plots.percentiles(curves)],
    )


def replay(bench: Bench, *, file: Path) -> BenchOutcome:
    """Replay a recorded conversation through one client, which sends on behalf of all its senders."""
    lines = read_conversation(file)
    sessions, senders = len({line.session for line in lines}), len({line.sender for line in lines})
    settings = {"file": file.name, "sessions": sessions, "senders": senders, "outbox": "memory", "seed": bench.seed}
    with bench.system() as system:
        run = measure(system, bench.progress, settings, send_all, conversation_workload(lines, system.prefix))
    result = run.result("replay", failovers=run.failovers)
    read = f"{counted(len(lines), 'message')} of {counted(senders, 'sender')} in {counted(sessions, 'session')}"
    outcome = _rate_outcome(run, result, read)
    counts: dict[str, float] = {}
    for line in lines:
        counts[line.session] = counts.get(line.session, 0) + 1
    largest = dict(sorted(counts.items(), key=lambda item: -item[1])[: plots.BARS_MAX])
    title = (
        f"{len(counts)} sessions" if len(largest) == len(counts) else f"The {len(largest)} largest of {len(counts)} sessions"
    )
    failovers = "unknown" if run.failovers is None else run.failovers
    rows = [("failovers", str(failovers), "SessionActors replaced during the run")]
    rates, latencies = outcome.panels[0], plots.percentiles({"replay": run.report.waits_ns})
    panels = [plots.bars(title, "messages", largest), [rates, latencies]]
    return replace(outcome, rows=rows, panels=panels, widths=(3, 2), height=6.4)


def scale(bench: Bench, *, counts: Sequence[int], messages: int, sessions: int) -> BenchOutcome:
    """Run the same load on a fresh system for each partition count."""
    # Filling the outbox before yielding keeps the batch size independent of the partition count. With small bursts, more
    # partitions would mean smaller batches, and the rows would compare batch sizes.
    burst = DEFAULT_LIMITS.outbox_messages_max
    settings = {"sessions": sessions, "body_bytes": BODY_BYTES, "outbox": "memory", "burst_messages": burst, "seed": bench.seed}
    warm_up = _warm_up_of(messages)
    workload = at_random(warm_up + messages, sessions, BODY_BYTES, bench.seed)
    runs: list[MeasuredRun[Report]] = []
    with ray_nodes(bench.where, bench.progress):
        for count in counts:
            bench.progress.about = f"{counted(count, 'partition')}: "
            with running_system(replace(bench.where, partitions=count), bench.progress) as system:
                runs.append(
                    measure(system, bench.progress, settings, send_all, workload, warm_up=warm_up, burst_messages=burst)
                )
    bench.progress.about = ""
    rows = [run.result("scale", partitions=count, nodes=bench.where.nodes) for run, count in zip(runs, counts, strict=True)]
    result = replace(_together(runs, {"partitions": ",".join(map(str, counts)), "messages_each": messages}), rows=rows)
    first, last = rows[0].cpu_us_per_message.total, rows[-1].cpu_us_per_message.total
    partitions = counted(counts[0], "partition") if len(counts) == 1 else f"{counts[0]} to {counts[-1]} partitions"
    summary = f"{result.messages_per_s:,.0f} messages/s over {partitions}"
    if len(rows) > 1 and first is not None and last is not None:
        summary = f"{last / first - 1:+.1%} CPU time per message from {partitions}"
    return BenchOutcome(
        result=result,
        summary=summary,
        read=f"{counted(result.messages, 'message')} read back",
        examples=[
            f"{count} partitions: {one}" for run, count in zip(runs, counts, strict=True) for one in run.report.verdict.examples
        ],
        panels=[plots.cpu_by_partitions(rows), plots.rate_by_partitions(rows)],
    )


def _together(runs: Sequence[MeasuredRun[Report]], settings: Mapping[str, Any]) -> BenchResult:
    """Merge the runs into one result, with totals, per-message means and the percentiles of all timed acks."""
    verdict, floor, cpu_s = Verdict(), runs[0].floor, dict[str, float | None]()
    for run in runs:
        verdict.add(run.report.verdict)
        floor = floor.merged_with(run.floor) if run is not runs[0] else floor
        for role, used_s in run.report.cpu_s.items():
            before_s = cpu_s.get(role, 0.0)
            cpu_s[role] = None if used_s is None or before_s is None else before_s + used_s
    waits_ns = np.concatenate([run.report.waits_ns for run in runs])
    report = Report(
        messages=sum(run.report.messages for run in runs), seconds=sum(run.report.seconds for run in runs),
        cpu_s=cpu_s, verdict=verdict, submitted_ns=np.zeros_like(waits_ns), acked_ns=waits_ns,
    )  # fmt: skip
    return MeasuredRun(report, floor, runs[0].machine, {**runs[0].settings, **settings}).result("scale")


@contextlib.contextmanager
def _new_outbox(path: str) -> Iterator[str | None]:
    """Yield the path of a new outbox file and remove it afterwards, or None for "memory". Raises `UsageError` if it exists."""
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


# ------------------------------------------------------------------ reading


def fanout(bench: Bench, *, readers: int, processes: int, messages: int, body_bytes: int, rate: int) -> BenchOutcome:
    """Measure live delivery from one session to many readers."""
    if processes > readers:
        raise UsageError(f"--processes {processes}: must not exceed --readers ({readers})")
    settings = {
        "readers": readers, "processes": processes, "body_bytes": body_bytes, "offered_messages_per_s": rate or "all",
        "seed": bench.seed,
    }  # fmt: skip
    warm_up = min(_warm_up_of(messages), 500)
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


def table(bench: Bench, *, messages: int, body_bytes: int) -> BenchOutcome:
    """Measure reading one session into an Arrow table from a warm store."""
    from trilogue.bench.scenarios.loads.bulk_reads import read_tables  # only `table` and `export` need Arrow

    settings = {"table_messages": messages, "body_bytes": body_bytes, "seed": bench.seed}
    with bench.system() as system:
        workload = at_random(messages, 1, body_bytes, bench.seed, system.prefix)
        run = measure(system, bench.progress, settings, read_tables, workload)
    seconds = (run.report.waits_ns / 1e9).tolist()
    result = run.result("table", tables=len(seconds), table_s=spread(seconds))
    slowest = f"{messages / max(seconds):,.0f} in the slowest of {len(seconds)}"
    return BenchOutcome(
        result=result,
        summary=f"{result.messages_per_s:,.0f} messages/s into Arrow tables ({slowest})",
        read=f"{counted(result.messages, 'message')} read back",
        span="from the call to the table",
        examples=run.report.verdict.examples,
    )


def export(bench: Bench, *, messages: int, sessions: int, body_bytes: int) -> BenchOutcome:
    """Measure a full export to Parquet files on the stores' disk, run in a separate process."""
    from trilogue.bench.scenarios.loads.bulk_reads import export_all

    if messages < sessions:
        raise UsageError(f"--messages {messages}: at least one for each of {sessions} sessions")
    each = messages // sessions
    settings = {"sessions": sessions, "body_bytes": body_bytes, "seed": bench.seed}
    with bench.system() as system, tempfile.TemporaryDirectory(dir=system.scratch, prefix="export-") as directory:
        workload = in_rounds(each, sessions, body_bytes, bench.seed, system.prefix)
        filled = run_in_subprocess(bench.progress, send_all, system.target, workload, is_read_back=False)
        by_name = bench.where.address is not None
        run = measure(system, bench.progress, settings, export_all, workload, directory, by_name=by_name)
    report = run.report
    report.verdict.add(filled.verdict)
    grew_mib = round(report.grew_bytes / (1 << 20), 1)
    result = run.result("export", grew_mib=grew_mib, files=report.files, file_bytes=report.file_bytes)
    files = counted(report.files, "Parquet file")
    return BenchOutcome(
        result=result,
        summary=f"{result.messages_per_s:,.0f} messages/s into {files}, {grew_mib:,.0f} MiB above start",
        read=f"{counted(result.messages, 'message')} read back",
        rows=[
            ("memory", f"{grew_mib:+,.0f} MiB", "peak resident growth of the exporting process"),
            ("files", f"{report.files:,}", f"{report.file_bytes / 1e6:,.0f} MB; every row read back by pyarrow alone"),
        ],
        span="from the call to the last file",
        examples=report.verdict.examples,
    )


# ------------------------------------------------------------------ faults


def failover(bench: Bench, *, kills: int, kill: str, pause: bool) -> BenchOutcome:
    """Measure how long acks stall when actors are killed in turn while one client keeps sending."""
    settings = {
        "kill": kill, "pause_s": limits.PAUSE_S if pause else 0, "sessions": 64, "body_bytes": BODY_BYTES, "outbox": "memory",
        "offered_messages_per_s": limits.OFFERED_PER_S, "in_flight_max": limits.IN_FLIGHT_MAX, "seed": bench.seed,
    }  # fmt: skip
    with bench.system() as system:
        faults = Faults(system, kill, kills, pause=pause, seed=bench.seed)
        workload = over_partitions(system.partitions, 64, BODY_BYTES, bench.seed, system.prefix)
        pacing = (limits.OFFERED_PER_S, limits.IN_FLIGHT_MAX)
        run = measure(system, bench.progress, settings, send_steadily, workload, *pacing, attend=faults)
    impact = measure_impact(faults.made, run.report, np.arange(system.partitions), paused=pause)
    stalls = [
        {
            "victim": fault.victim.name, "victim_epoch": fault.victim.epoch or None, "partitions": fault.victim.partitions,
            "stall_ms": stall_ms, "epoch": epoch, "whole_again_s": round(fault.recovery_s, 2),
        }
        for fault, stall_ms, epoch in zip(faults.made, impact.stalls_ms, impact.ended_by, strict=True)
    ]  # fmt: skip
    stall, recovery = spread(impact.stalls_ms), spread([round(fault.recovery_s, 2) for fault in faults.made])
    result = run.result(
        "failover", kills=len(stalls), stall_ms=stall, stalls=stalls, whole_again_s=recovery,
        longest_gap_ms=impact.longest_gap_ms, epochs=impact.epochs, stale_acks=len(impact.stale),
    )  # fmt: skip
    victim = {"session": "the partition's SessionActor", "store": "a store of the partition", "supervisor": "the Supervisor"}[
        kill
    ]
    what = f"{'a pause' if pause else 'kill -9'} of {victim}, {counted(kills, 'time')}"
    each = " ".join(f"{stall_ms:,.0f}" for stall_ms in impact.stalls_ms[:40]) + (" …" if kills > 40 else "")
    epochs = ", ".join(f"{group[0]} to {group[-1]}" for group in impact.epochs[:8]) + (" …" if len(impact.epochs) > 8 else "")
    rows = [
        (
            "stall",
            f"{stall['p50']:,.0f} ms p50",
            f"longest {stall['max']:,.0f}; from the fault to the first ack of a later message",
        ),
        ("", counted(kills, "time"), each),
        ("longest gap", f"{impact.longest_gap_ms:,.0f} ms", "between two acks of one partition, in the whole run"),
        ("full recovery", f"{recovery['p50']:.1f} s p50", f"longest {recovery['max']:.1f}; every actor and every copy is back"),
        ("epochs", f"{sum(map(len, impact.epochs))} acked", epochs),
    ]
    if pause and kill == "session":
        taken = sum(epoch > fault.victim.epoch for fault, epoch in zip(faults.made, impact.ended_by, strict=True))
        rows.append(("taken over", f"{taken} of {kills}", "pauses in which another writer took over"))
    noun = "pause" if pause else "kill"
    return BenchOutcome(
        result=result,
        summary=f"{stall['p50']:,.0f} ms stall (p50), {stall['max']:,.0f} ms at most, after {what}",
        read=f"{counted(result.messages, 'message')} read back",
        rows=rows,
        also={"stale acks": len(impact.stale)},
        examples=[*run.report.verdict.examples, *impact.stale[:10]],
        panels=[
            plots.strips(noun, impact.strips, STEP_MS, BEFORE_MS, limits.OFFERED_PER_S, impact.stalls_ms),
            plots.stalls(noun, impact.stalls_ms),
        ],
        height=2.6 + max(1.2, min(4.4, 0.22 * kills)),
    )


# ------------------------------------------------------------------ idle systems


class Empty:
    """An actor that does nothing. It still uses CPU, because Ray wakes its process about 100 times per second."""

    async def pid(self) -> int:
        """Return the actor's PID."""
        return os.getpid()


def idle(bench: Bench, *, seconds: int, after: int) -> BenchOutcome:
    """Measure an idle system's CPU use against the same number of empty actors, on the same Ray at the same time."""
    settings = {"idle_s": seconds, "after_s": after, "seed": bench.seed}
    with bench.system() as system:
        run = measure(system, bench.progress, settings, send_all, at_random(20_000, 64, BODY_BYTES, bench.seed))
        pids = {name: int(one["pid"]) for name, one in system.status()["actors"].items()}
        with _empty_actors(len(pids)) as empty:
            _wait(bench.progress, after, "waiting for the system to become idle")
            actors_percent, empty_percent = _percents(bench.progress, seconds, [[*pids.values()], empty])
    result = run.result("idle", actors=len(pids), actors_percent=actors_percent, empty_percent=empty_percent)
    more = f"{actors_percent - empty_percent:.1f} % of a core more than as many empty Ray actors"
    rest = f"of a core, all {len(pids)} actors; as many empty ones: {empty_percent:.2f} %; for {seconds} s"
    return BenchOutcome(
        result=result, summary=f"{len(pids)} idle actors use {more}", read=f"{counted(result.messages, 'message')} read back",
        rows=[("at rest", f"{actors_percent:.2f} %", rest)], examples=run.report.verdict.examples,
    )  # fmt: skip


def handlers(bench: Bench, *, messages: int, sessions: int, probes: int, kills: int, seconds: int) -> BenchOutcome:
    """Measure the same load with and without a handler group of two workers, one active and one standby."""
    warm_up, progress = _warm_up_of(messages), bench.progress
    settings = {"sessions": sessions, "body_bytes": BODY_BYTES, "workers": 2, "seed": bench.seed}
    plain, load = (evenly(warm_up + messages, sessions, BODY_BYTES, bench.seed, name) for name in ("plain/", handled.PREFIX))
    with bench.system() as system:
        target = system.target
        with handled.app.start(workers=2):
            waits_ns = run_in_subprocess(progress, handled.waits, target, probes)
            stalls_ns = run_in_subprocess(progress, handled.stalls, target, kills)
            idle_percent = _idle_group(system, progress, seconds)
            run = measure(system, progress, settings, handled.submit_all, load, warm_up)
        began_s = time.monotonic()
        with handled.app.start(workers=2):
            run_in_subprocess(progress, handled.first_handled, target)
            restart_s = time.monotonic() - began_s
        _until_idle(system, progress)
        idle_percent["system_alone"] = _percents(progress, seconds, [[*_pids(system).values()]])[0]
        sent = run_in_subprocess(progress, send_all, target, plain, warm_up=warm_up, is_read_back=False)
    run.report.verdict.add(sent.verdict)
    curves = {name: np.array(waits) for name, waits in waits_ns.items()}
    result = run.result(
        "handlers", plain_per_s=round(sent.messages / sent.seconds, 1), commits=run.report.commits,
        one_ms={name: Latency.of(waits) for name, waits in curves.items()}, stall_ms=Latency.of(np.array(stalls_ns)),
        restart_s=round(restart_s, 2), memory_mib=run.report.memory_mib, idle_percent=idle_percent,
    )  # fmt: skip
    return _handlers_outcome(result, run.report.verdict, curves)


def _idle_group(system: MeasuredSystem, progress: Progress, seconds: int) -> dict[str, float]:
    """Return the CPU use, in percent of a core, of two idle workers, two empty Ray actors, and the system's actors."""
    with _empty_actors(2) as empty:
        workers = run_in_subprocess(progress, handled.first_handled, system.target)
        _until_idle(system, progress)
        used = _percents(progress, seconds, [workers, empty, [*chain(*system.target.pids.values())]])
    return dict(zip(("workers", "empty", "system"), used, strict=True))


def _handlers_outcome(result: BenchResult, verdict: Verdict, curves: Mapping[str, Any]) -> BenchOutcome:
    own = result.own
    one, beside = own["one_ms"]["handled"], own["one_ms"]["beside"]
    stall, idle, memory = own["stall_ms"], own["idle_percent"], own["memory_mib"]
    system = f"the system {idle['system']:.1f} %, without them {idle['system_alone']:.1f} %"

    def latency(way: str, what: str) -> tuple[str, str]:
        handled_ms, plain_ms = (own["one_ms"][name + way].p50 for name in ("handled", "plain"))
        return f"{handled_ms:.2f} ms p50", f"{what}: {handled_ms / plain_ms:.2f} × a plain send of {plain_ms:.2f} ms"

    def held(role: str, name: str) -> tuple[str, str, str]:
        first_half = memory[role][: len(memory[role]) // 2 + 1]
        return name, f"{max(memory[role]):.0f} MiB", f"peak memory; {max(first_half):.0f} in the first half"

    rows = [
        ("plain", f"{own['plain_per_s']:,.0f} messages/s", "the same load, while no worker runs"),
        ("when idle", *latency("_alone", "until a reader has its commit")),
        ("back to back", *latency("", "each right after the last one")),
        ("with failures", f"{beside.p99:.2f} ms p99", f"beside a parked and a slow session; {one.p99:.2f} without them"),
        ("a kill", f"{stall.p50:.0f} ms p50", f"longest {stall.max:.0f}; until the standby has handled a later message"),
        ("restart", f"{own['restart_s']:.1f} s", "from `app.start` of two new actors to the first commit"),
        held("worker", "a worker"),
        held("session", "a SessionActor"),
        held("store", "a store"),
        ("idle", f"{idle['workers']:.1f} %", f"of a core, two workers; two empty actors {idle['empty']:.1f} %; {system}"),
    ]
    names = {"plain": "a plain send", "handled": "handled", "beside": "handled, beside a parked and a slow session"}
    percentiles = plots.percentiles({label: curves[name] for name, label in names.items()})
    share = result.messages_per_s / own["plain_per_s"]
    return BenchOutcome(
        result=result, rows=rows, examples=verdict.examples, span=f"in {counted(own['commits'], 'commit')}",
        summary=f"{result.messages_per_s:,.0f} messages/s handled, {share:.2f} × plain sends",
        read="all states read back", panels=[[percentiles, plots.memory(memory)]], height=7.5,
    )  # fmt: skip


@contextlib.contextmanager
def _empty_actors(count: int) -> Iterator[list[int]]:
    """Start `count` empty Ray actors and yield their PIDs."""
    import ray

    remote: Any = ray.remote(num_cpus=0)(Empty)
    empty = [remote.remote() for _ in range(count)]
    yield ray.get([actor.pid.remote() for actor in empty])


def _percents(progress: Progress, seconds: int, groups: Sequence[Sequence[int]]) -> list[float]:
    """Measure each process group's CPU use over `seconds`, in percent of a core. Raises `Unavailable` if a process exits."""
    began, before = time.monotonic(), [cpu_s_of(pids) for pids in groups]
    _wait(progress, seconds, "measuring the idle system")
    passed_s, used = time.monotonic() - began, [cpu_s_of(pids) for pids in groups]
    if None in (*before, *used):
        raise Unavailable("an actor was replaced during the measurement, so the system was not idle: measure again")
    return [round(100 * ((now or 0.0) - (then or 0.0)) / passed_s, 2) for then, now in zip(before, used, strict=True)]


def _wait(progress: Progress, seconds: int, what: str) -> None:
    for second in range(seconds):
        progress.phase(what, second, seconds)
        time.sleep(1.0)


def sessions(bench: Bench, *, sessions: int, body_bytes: int) -> BenchOutcome:
    """Measure the cost of many idle sessions: memory, the time of a full restart, and the latency of a first access.

    Memory is each process's unique set size while idle. A restart is timed from `trilogue up`, after all processes were killed,
    to the first ack of a client that retries from the start.
    """
    each, cold_count = 3, min(limits.COLD_SESSIONS, sessions // 4)
    drawn = random.Random(bench.seed).sample(range(sessions), min(sessions, 2 * cold_count + limits.READ_BACK_SESSIONS))
    workload = in_rounds(each, sessions, body_bytes, bench.seed)
    filled = workload.messages
    # Append one message for each of `cold_count` sessions that stay cold until after the restart.
    more = replace(workload, order=np.concatenate([workload.order, drawn[cold_count : 2 * cold_count]]))
    settings = {"sessions": sessions, "messages_each": each, "body_bytes": body_bytes, "outbox": "memory", "seed": bench.seed}
    progress = bench.progress
    with restartable_system(bench.where, progress) as restartable:
        progress.phase("starting the system")
        system = restartable.up()
        run_in_subprocess(progress, first_ack, system.target)
        system, empty_s = _restart(restartable, system, progress, "an empty log")
        _until_idle(system, progress)
        snapshots = [_own_mib(system)]
        run = measure(system, progress, settings, send_all, workload, is_read_back=False)
        idle_after_s = _until_idle(system, progress)
        snapshots.append(_own_mib(system))
        system, full_s = _restart(restartable, system, progress, f"{sessions:,} sessions")
        _until_idle(system, progress)
        snapshots.append(_own_mib(system))
        access = run_in_subprocess(progress, wake, system.target, more, filled, drawn[:cold_count], drawn[2 * cold_count :])
        snapshots.append(_own_mib(system))
        roles = {name: one["role"] for name, one in system.status()["actors"].items()}
    run.report.verdict.add(access.verdict)
    memory = []
    for name in sorted(set.intersection(*map(set, snapshots))):
        empty, full, restarted, read = (round(snapshot[name], 1) for snapshot in snapshots)
        sizes = {"empty_mib": empty, "full_mib": full, "restarted_mib": restarted, "read_mib": read}
        memory.append({"name": name, "role": roles[name], **sizes})
    return _sessions_outcome(run, access, memory, idle_after_s, (empty_s, full_s), sessions)


def _sessions_outcome(
    run: MeasuredRun[Report],
    access: Any,
    memory: list[dict[str, Any]],
    idle_after_s: float,
    restart_s: tuple[float, float],
    sessions: int,
) -> BenchOutcome:
    grew = {
        one["name"]: round(max(one["full_mib"], one["restarted_mib"], one["read_mib"]) - one["empty_mib"], 1) for one in memory
    }
    most = {role: max(grew[one["name"]] for one in memory if one["role"] == role) for role in ROLES}
    empty_s, full_s = restart_s
    cold = {"history": Latency.of(access.pages_ns), "send": Latency.of(access.sends_ns)}
    result = run.result(
        "sessions", sessions=sessions, memory=memory, session_grew_mib=most["session"], store_grew_mib=most["store"],
        idle_after_s=round(idle_after_s, 1), restart_s={"empty": round(empty_s, 2), "full": round(full_s, 2)},
        cold_history_ms=cold["history"], cold_send_ms=cold["send"], asked_sessions=len(access.pages_ns),
        read_back_sessions=access.sessions, read_back_messages=access.messages,
    )  # fmt: skip
    rows = []
    for one in memory:
        parts = f"empty {one['empty_mib']:.0f}, idle with all {one['full_mib']:.0f}, restarted {one['restarted_mib']:.0f}"
        rows.append((one["name"], f"{grew[one['name']]:+,.0f} MiB", f"{parts}, read {one['read_mib']:.0f}; private (USS)"))
    rows += [
        ("restart", f"{full_s:.1f} s", f"{empty_s:.1f} with an empty log; `up` after kill -9 of all, to the first ack"),
        ("idle", f"after {idle_after_s:.0f} s", "from the last ack until the actors were idle"),
    ]
    for name, ms in cold.items():
        what = f"p99 {ms.p99:.2f}, longest {ms.max:.2f}; the first of {len(access.pages_ns):,} cold sessions"
        rows.append((f"cold {name}", f"{ms.p50:.2f} ms p50", what))
    grown = f"{most['session']:+,.0f} MiB a SessionActor, {most['store']:+,.0f} MiB a store"
    colours = [plots.ROLE_COLOURS[one["role"]] for one in memory]
    return BenchOutcome(
        result=result,
        summary=f"{sessions:,} idle sessions: {grown}, {full_s - empty_s:+.1f} s at a restart",
        read=f"{access.messages:,} messages of {access.sessions:,} sessions, and all heads, read back",
        rows=rows,
        examples=run.report.verdict.examples,
        panels=[
            plots.percentiles({"first history": access.pages_ns, "first send": access.sends_ns}),
            plots.bars("Memory over the empty system", "private MiB (USS)", grew, colours, "{:+.0f}"),
        ],
    )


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


def _pids(system: MeasuredSystem) -> dict[str, int]:
    """Return the current PIDs of the SessionActors and stores, by name. They change when an actor is replaced."""
    actors = system.status()["actors"]
    return {name: int(one["pid"]) for name, one in actors.items() if one.get("role") in ROLES and one.get("pid")}


def _own_mib(system: MeasuredSystem) -> dict[str, float]:
    """Return each actor's unique set size in MiB, which excludes shared libraries."""
    return {name: psutil.Process(pid).memory_full_info().uss / (1 << 20) for name, pid in _pids(system).items()}


def _until_idle(system: MeasuredSystem, progress: Progress) -> float:
    """Wait until the actors have been idle for `QUIET_S`, or for `IDLE_TIMEOUT_S`. Return the seconds that they stayed busy."""
    pids = _pids(system).values()
    quiet_since = began = time.monotonic()
    used_s = cpu_s_of(pids)
    while (now := time.monotonic()) - began < limits.IDLE_TIMEOUT_S and now - quiet_since < limits.QUIET_S:
        progress.phase("waiting until all are idle", int(now - began))
        time.sleep(1.0)
        before_s, used_s = used_s, cpu_s_of(pids)
        if used_s is None or before_s is None:  # an actor was replaced
            pids = _pids(system).values()
        if used_s is None or before_s is None or used_s - before_s > limits.QUIET_CORES * len(pids):
            quiet_since = time.monotonic()
    return quiet_since - began


# ------------------------------------------------------------------ HTTP


def gateway(bench: Bench, *, messages: int, idle: int, readers: int, sessions: int, seconds: int) -> BenchOutcome:
    """Measure one gateway with token authentication enabled."""
    settings = {"body_bytes": BODY_BYTES, "in_flight": 1, "idle": idle, "readers": readers, "sessions": sessions}
    with bench.system() as system, http.running(system.target, system.scratch) as served:
        target, progress = system.target, bench.progress
        _until_idle(system, progress)
        run = measure(system, progress, settings, http.post_and_send, served, at_random(messages, 1, BODY_BYTES, bench.seed))
        kib, percent, of_idle = run_in_subprocess(progress, http.idle_readers, target, served, idle, seconds)
        crowd_ns, of_crowd = run_in_subprocess(progress, http.fan_out, served, readers, limits.CROWD_MESSAGES)
        unread_ns, of_unread = run_in_subprocess(progress, http.unread, target, served, sessions, limits.UNREAD_TIMES)
    for verdict in (of_idle, of_crowd, of_unread):
        run.report.verdict.add(verdict)
    curves = {
        "POST": run.report.waits_ns, "a plain send": np.array(run.report.sends_ns),
        f"{readers:,} readers": np.array(crowd_ns), "unread": np.array(unread_ns),
    }  # fmt: skip
    post, send, crowd, unread = map(Latency.of, curves.values())
    result = run.result(
        "gateway", send_ms=send, idle_kib_each=kib, idle_percent=percent, crowd_ms=crowd, deliveries=len(crowd_ns),
        unread_ms=unread,
    )  # fmt: skip
    rows = [
        ("plain send", f"{send.p50:.2f} ms p50", f"p99 {send.p99:.2f}; interleaved with the POSTs"),
        ("idle", f"{kib:.1f} KiB each", f"{percent:.1f} % of a core: {idle:,} readers, each on its own session"),
        ("crowd", f"{crowd.p50:.0f} ms p50", f"p99 {crowd.p99:.0f}; from a POST to each of {readers:,} readers"),
        ("unread", f"{unread.p50:.1f} ms p50", f"p99 {unread.p99:.1f}; {sessions:,} sessions in one call"),
    ]
    return BenchOutcome(
        result=result, rows=rows, examples=run.report.verdict.examples, widths=(1, 1),
        panels=[plots.percentiles(dict([*curves.items()][at : at + 2])) for at in (0, 2)],
        summary=f"{post.p50:.2f} ms (p50) for a POST, {post.p50 - send.p50:+.2f} ms versus a plain send",
        read=f"all messages, {len(crowd_ns):,} deliveries and all counts compared", span="one POST at a time",
    )  # fmt: skip


# ------------------------------------------------------------------ points of comparison


def floor(bench: Bench) -> BenchOutcome:
    """Measure only the hardware baseline."""
    with scratch_directory(bench.where) as directory:
        bench.progress.phase("measuring the floor")
        measured, machine = measure_baseline(directory, limits.FLOOR_ALONE_S), machine_facts(directory)
    small_ns = np.array(measured.small_frames_ns)
    report = Report(
        messages=measured.messages, seconds=measured.seconds, cpu_s={}, verdict=Verdict(), submitted_ns=np.zeros_like(small_ns),
        acked_ns=small_ns,
    )  # fmt: skip
    settings = {
        "copies": limits.COPIES, "latency_frame_bytes": MESSAGE_BYTES, "rate_frame_bytes": RATE_FRAME_BYTES, "seed": bench.seed,
    }  # fmt: skip
    result = MeasuredRun(report, measured, machine, settings).result("floor")
    summary = f"The floor: {result.floor.latency_ms_p50:.3f} ms (p50), {result.messages_per_s:,.0f} messages/s"
    return BenchOutcome(result=result, summary=summary, panels=[plots.percentiles({"one frame": small_ns})])


def redis_recipe(
    bench: Bench, *, messages: int, sessions: int, body_bytes: int, wait: int, crashes: int, compare: bool
) -> BenchOutcome:
    """Measure the Redis recipe's speed and crash losses on private servers. Raises `Unavailable` if Redis is not installed."""
    binary = find_server()
    if binary is None:
        raise Unavailable(
            "no redis-server here: `make servers` fetches one into .venv, `apt-get install redis-server` installs one, "
            "or name one in REDIS_SERVER"
        )
    progress, warm_up, singles = bench.progress, _warm_up_of(messages), min(limits.SINGLE_MESSAGES, messages)
    workload = at_random(warm_up + messages + singles, sessions, body_bytes, bench.seed)
    with scratch_directory(bench.where) as directory:
        progress.phase("measuring the floor")
        before = measure_baseline(directory)
        with _redis_servers(binary, directory, wait) as servers:
            url, version = servers[0].url, _version(servers[0])
            report = run_in_subprocess(
                progress, send_by_recipe, url, wait, [one.pid for one in servers], workload, warm_up, singles
            )
            lost, wrong = None, list[str]()
            if crashes:
                reports = crash(
                    url, wait, crashes, body_bytes, bench.seed, lambda k: progress.phase("killing senders", k, crashes)
                )
                lost, wrong = uvloop.run(count_losses(url, reports, body_bytes, bench.seed))
        progress.phase("measuring the floor")
        floor, machine = before.merged_with(measure_baseline(directory)), machine_facts(directory)
    beside = _trilogue_beside(bench, messages, sessions, body_bytes) if compare else None
    settings = {
        "sessions": sessions, "body_bytes": body_bytes, "connections": limits.CONNECTIONS,
        "batch_messages": limits.BURST_MESSAGES, "wait": wait, "servers": 1 + wait, "appendfsync": "always",
        "dedupe_s": DEDUPE_S, "copies": 1 + wait, "seed": bench.seed,
    }  # fmt: skip
    single = Latency.of(report.single_ns)
    result = MeasuredRun(report, floor, machine, settings).result(
        "redis-recipe", server=version, lonely_ms=single, crash=lost, unexplained=len(wrong), trilogue=beside
    )
    what = "one server" if not wait else f"a primary and {counted(wait, 'replica')}, WAIT {wait}"
    rows: list[tuple[str, str | Text, str]] = [("server", version, f"{what}; appendonly yes, appendfsync always")]
    panels = [plots.percentiles({"full load": report.waits_ns, "one in flight": report.single_ns})]
    if lost is not None:
        between, at_random_ = lost["kills_between"], lost["kills"] - lost["kills_between"]
        where = f"{lost['lost_between']} by {between} kills between SET NX and XADD, "
        where += f"{lost['lost_for_good'] - lost['lost_between']} by {at_random_} at random"
        loss = Text(f"{lost['lost_for_good']} permanently lost", "bold red" if lost["lost_for_good"] else "green")
        rows.append(("crashes", loss, f"{where}; of {counted(lost['messages'], 'message')}, second run"))
        rows.append(("", counted(lost["holes"], "hole"), "in the numbering: INCR was done, and nothing added"))
        costs = {"kills of the sender": lost["kills"], "permanently lost": lost["lost_for_good"], "holes": lost["holes"]}
        colours = (plots.QUIET, plots.RED, plots.AMBER)
        panels.append(plots.bars("Second run: what kills cost", f"of {lost['messages']:,} messages", costs, colours))
    rows.append(("one in flight", f"{single.p50:.2f} ms p50", f"p99 {single.p99:.2f}, p99.9 {single.p999:.2f}"))
    if beside is not None:
        alone = beside["lonely_ms"]
        same = f"the same load, three copies; one in flight {alone.p50:.2f} ms p50, p99 {alone.p99:.2f}"
        rows.append(("trilogue", f"{beside['messages_per_s']:,.0f} messages/s", same))
    return BenchOutcome(
        result=result,
        summary=f"{result.messages_per_s:,.0f} messages/s, {result.baseline_ratio:.2f} × the floor",
        read=f"{counted(messages, 'message')} read back",
        rows=rows,
        roles={"client": "client", "store": "Redis"},
        also={"that no crash explains": len(wrong)} if wrong else {},
        examples=[*report.verdict.examples, *wrong[:10]],
        panels=panels,
    )


@contextlib.contextmanager
def _redis_servers(binary: Path, directory: Path, replicas: int) -> Iterator[list[RedisServer]]:
    """Yield a primary and its caught-up replicas. Each server syncs every write to disk before it responds."""
    durable = {"appendonly": "yes", "appendfsync": "always", "maxmemory-policy": "noeviction"}
    with contextlib.ExitStack() as stack:
        primary = stack.enter_context(RedisServer(binary, directory / "redis", durable))
        follow = durable | {"replicaof": f"{HOST} {primary.port}"}
        others = [RedisServer(binary, directory / f"replica-{k + 1}", follow) for k in range(replicas)]
        servers = [primary, *map(stack.enter_context, others)]
        with Redis.from_url(primary.url) as client:
            deadline = time.monotonic() + limits.REPLICAS_TIMEOUT_S
            while str(client.info("replication")).count("'state': 'online'") < replicas:
                if time.monotonic() > deadline:
                    raise Unavailable(f"the Redis replicas were not online within {limits.REPLICAS_TIMEOUT_S:g} s: try again")
                time.sleep(limits.POLL_S)
        yield servers


def _version(server: RedisServer) -> str:
    with Redis.from_url(server.url) as client:
        known: dict[str, Any] = dict(client.info("server"))
    return f"Valkey {known['valkey_version']}" if "valkey_version" in known else f"Redis {known['redis_version']}"


def _trilogue_beside(bench: Bench, messages: int, sessions: int, body_bytes: int) -> dict[str, Any]:
    """Measure trilogue with the same load. Raises `Unavailable` if verification fails."""
    bench.progress.about = "trilogue: "
    full = throughput(bench, messages=messages, sessions=sessions, body_bytes=body_bytes)
    alone = latency(bench, messages=limits.SINGLE_MESSAGES)
    bench.progress.about = ""
    if full.failed or alone.failed:
        raise Unavailable("trilogue's comparison run failed verification: run `trilogue bench throughput` for details")
    return {
        "messages_per_s": full.result.messages_per_s, "latency_ms": full.result.latency_ms,
        "lonely_ms": alone.result.latency_ms, "cpu_us_per_message": full.result.cpu_us_per_message,
    }  # fmt: skip
