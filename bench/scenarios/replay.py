"""`trilogue bench replay`: a recorded conversation."""

from dataclasses import replace
from pathlib import Path

from trilogue.actors.protocol.errors import counted
from trilogue.bench.harness.measure import Bench, measure
from trilogue.bench.load.driver import send_all
from trilogue.bench.load.workload import conversation_workload, read_conversation
from trilogue.bench.output import plots
from trilogue.bench.output.report import BenchOutcome
from trilogue.bench.scenarios.throughput import rate_outcome


def replay(bench: Bench, *, file: Path) -> BenchOutcome:
    """Replay a recorded conversation through one client, which sends on behalf of all its senders."""
    lines = read_conversation(file)
    sessions, senders = len({line.session for line in lines}), len({line.sender for line in lines})
    settings = {"file": file.name, "sessions": sessions, "senders": senders, "outbox": "memory", "seed": bench.seed}
    with bench.system() as system:
        run = measure(system, bench.progress, settings, send_all, conversation_workload(lines, system.prefix))
    result = run.result("replay", failovers=run.failovers)
    read = f"{counted(len(lines), 'message')} of {counted(senders, 'sender')} in {counted(sessions, 'session')}"
    outcome = rate_outcome(run, result, read)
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
