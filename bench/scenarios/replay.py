"""`trilogue bench replay`: a recorded conversation."""

from collections import Counter
from pathlib import Path

from trilogue.actors.protocol.errors import counted
from trilogue.bench.harness.measure import Bench
from trilogue.bench.load.driver import send_all
from trilogue.bench.load.workload import conversation_workload, read_conversation
from trilogue.bench.output import plots
from trilogue.bench.output.report import BenchOutcome


def replay(bench: Bench, *, file: Path) -> BenchOutcome:
    """Replay a recorded conversation through one client, which sends on behalf of all its senders."""
    lines = read_conversation(file)
    counts = Counter(line.session for line in lines)
    sessions, senders = len(counts), len({line.sender for line in lines})
    settings = {"file": file.name, "sessions": sessions, "senders": senders, "outbox": "memory", "seed": bench.seed}
    with bench.system() as system:
        workload = conversation_workload(lines, system.prefix)
        run = bench.measure(system, settings | {"body_bytes": workload.body_bytes}, send_all, workload)
    result = run.result("replay", failovers=run.failovers)
    read = f"{counted(len(lines), 'message')} of {counted(senders, 'sender')} in {counted(sessions, 'session')} read back"
    title = f"{sessions} sessions" if sessions <= plots.BARS_MAX else f"The {plots.BARS_MAX} largest of {sessions} sessions"
    failovers = "unknown" if run.failovers is None else run.failovers
    rows = [("failovers", str(failovers), "SessionActors replaced during the run")]
    rates, latencies = plots.over_time(result, run.report), plots.percentiles({"replay": run.report.waits_ns})
    panels = [plots.bars(title, "messages", dict(counts.most_common(plots.BARS_MAX))), [rates, latencies]]
    return run.outcome(result, result.rate_summary, read=read, rows=rows, panels=panels, height=6.4)
