"""`trilogue bench gateway --messenger`: what connected members cost, and whether a message costs more beside more of them.

Runs with all members and with a tenth of them alternate on one system. Each run has a new gateway.
"""

import dataclasses
import statistics
from collections.abc import Mapping, Sequence

import numpy as np
from rich.table import Table

from trilogue.actors.protocol.errors import UsageError
from trilogue.actors.protocol.limits import KIB
from trilogue.bench import limits
from trilogue.bench.harness.idle import until_idle
from trilogue.bench.harness.measure import Bench, MeasuredRun, merged_runs
from trilogue.bench.harness.system import MeasuredSystem
from trilogue.bench.load.driver import Report
from trilogue.bench.load.machine import machine_facts, us_each
from trilogue.bench.output import plots
from trilogue.bench.output.report import BenchOutcome, Latency, figure, table_of, verdict_cell
from trilogue.bench.scenarios.loads import messenger as load
from trilogue.bench.scenarios.loads.gateway import running
from trilogue.bench.scenarios.loads.messenger import MessengerRun

SERVER_ROLES = ("gateway", "session", "store")


def measure_messenger(bench: Bench, members: int) -> BenchOutcome:
    """Measure a messenger with `members` connected members."""
    few, crowd = members // limits.MEMBERS_RATIO, min(members, limits.CROWD_MEMBERS)
    settings = {"members": members, "rooms_each": limits.ROOMS_EACH, "room_members": limits.ROOM_MEMBERS, "crowd": crowd}
    with bench.system() as system:
        if not all(system.target.pids.values()):
            raise UsageError("--messenger measures the processes of one machine: unset RAY_ADDRESS")
        floor = bench.baseline(system.scratch)
        runs, kib = _alternate(bench, system, members, crowd)
        floor = floor.merged_with(bench.baseline(system.scratch))
        facts = machine_facts(system.scratch)
    total = merged_runs([MeasuredRun(run.report, floor, facts, system.settings) for run in runs], settings)
    total = dataclasses.replace(total, floor=floor)
    storm, in_crowd = runs[-1].storm, runs[-1].crowd
    assert storm is not None
    assert in_crowd is not None
    few_us, all_us = (_median([_server_us(run.report) for run in runs if run.members == count]) for count in (few, members))
    ratio = round(all_us / few_us, 2) if all_us and few_us else None
    delivery_us = _server_us(in_crowd, crowd)
    deliveries = sum(run.deliveries for run in runs)
    result = total.result(
        "gateway",
        messenger={
            "cpu_us_per_message": all_us,
            "cpu_us_per_message_with_a_tenth": few_us,
            "cpu_ratio": ratio,
            "kib_per_member": kib,
            "cpu_us_per_delivery_in_crowd": delivery_us,
            "crowd_ms": Latency.of(in_crowd.waits_ns),
            "reconnection": storm,
            "deliveries": deliveries,
            "runs": [_as_json(run) for run in runs],
        },
    )
    connected, stored = sum(kib["connected"].values()), sum(kib["stored"].values())
    lines = table_of("measure", "result")
    lines.add_row(f"processor µs per message, {few:,} and {members:,} members", f"{figure(few_us)} and {figure(all_us)}")
    lines.add_row("KiB per connected member", _by_role(kib["connected"]))
    lines.add_row("KiB per member for storing her rooms and grants", _by_role(kib["stored"]))
    lines.add_row(f"processor µs per delivery in a room of {crowd:,}", figure(delivery_us))
    lines.add_row(f"s until all had reconnected, with {storm.messages:,} messages sent meanwhile", figure(storm.seconds))
    summary = (
        f"a message costs {figure(ratio)} × as much with {members:,} members as with {few:,}; "
        f"{connected:.0f} KiB per connected member, and {stored:.0f} for her stored rooms"
    )
    waits_ns = {
        f"{count:,} members": np.concatenate([run.report.waits_ns for run in runs if run.members == count])
        for count in (few, members)
    }
    panels = [plots.percentiles(waits_ns), plots.percentiles({f"a room of {crowd:,}": in_crowd.waits_ns})]
    read = f"{deliveries:,} deliveries compared"
    return total.outcome(result, summary, read=read, tables=[_table(runs), lines], panels=panels, widths=(1, 1))


def _alternate(
    bench: Bench, system: MeasuredSystem, members: int, crowd: int
) -> tuple[list[MessengerRun], dict[str, dict[str, float]]]:
    """Return the runs, and the KiB per member and role that storing the rooms and connecting have added."""
    pids, messages = system.target.pids, min(members, limits.MESSENGER_MESSAGES)
    empty = load.resident_bytes(pids)
    with running(system.target, system.scratch) as server:
        rooms = bench.run(load.set_up, server, members, bench.seed)
    counts = [members // limits.MEMBERS_RATIO, members] * limits.MESSENGER_PAIRS
    runs, before = list[MessengerRun](), list[dict[str, int]]()
    for number, count in enumerate(counts, 1):
        bench.progress.about = f"run {number} of {len(counts)}, {count:,} members: "
        with running(system.target, system.scratch) as server:
            if count < members:  # The set-up, or a large run, has just ended.
                until_idle(system, bench.progress)
            before.append(load.resident_bytes(load.server_pids(pids, server)))
            in_crowd, seed = crowd if number == len(counts) else 0, bench.seed + number
            runs.append(bench.run(load.run, pids, server, rooms, members=count, messages=messages, crowd=in_crowd, seed=seed))
        rooms = runs[-1].rooms
    bench.progress.about = ""
    # A process keeps much of the memory that it frees, so compare with the time before any member had connected.
    kib = {"stored": _kib_each(empty, before[0], members), "connected": _kib_each(before[0], runs[1].resident_bytes, members)}
    return runs, kib


def _kib_each(before: Mapping[str, int], after: Mapping[str, int], members: int) -> dict[str, float]:
    return {role: round((after[role] - before[role]) / KIB / members, 1) for role in SERVER_ROLES if role in before}


def _server_us(report: Report, readers: int = 1) -> float | None:
    """Return the processor time of all server processes for each message and reader, or None if it is unknown."""
    known = [used for role in SERVER_ROLES if (used := report.cpu_s[role]) is not None]
    return us_each(sum(known), report.messages * readers, 1) if len(known) == len(SERVER_ROLES) else None


def _median(values: Sequence[float | None]) -> float | None:
    known = [value for value in values if value is not None]
    return statistics.median(known) if len(known) == len(values) else None


def _by_role(kib: Mapping[str, float]) -> str:
    return f"{sum(kib.values()):.1f} ({', '.join(f'{role} {value:.1f}' for role, value in kib.items())})"


def _as_json(run: MessengerRun) -> dict[str, object]:
    report = run.report
    return {
        "members": run.members,
        "connect_s": run.connect_s,
        "retries": run.retries,
        "latency_ms": Latency.of(report.waits_ns),
        "cpu_us_per_message": {role: us_each(report.cpu_s[role], report.messages, 1) for role in SERVER_ROLES},
    }


def _table(runs: Sequence[MessengerRun]) -> Table:
    roles = (f"{role}\nµs" for role in SERVER_ROLES)
    table = table_of("members", "connect\ns", "retries", "p50\nms", "p99\nms", *roles, "lost/dup\n/reord")
    for run in runs:
        report, latency = run.report, Latency.of(run.report.waits_ns)
        figures = (latency.p50, latency.p99, *(us_each(report.cpu_s[role], report.messages) for role in SERVER_ROLES))
        cells = (figure(run.connect_s), str(run.retries), *map(figure, figures))
        table.add_row(f"{run.members:,}", *cells, verdict_cell(report.verdict))
    return table
