"""`trilogue bench table` and `export`: one session as Arrow tables, or all sessions as Parquet files."""

import tempfile

from trilogue.actors.protocol.errors import UsageError, counted
from trilogue.bench.harness.measure import Bench
from trilogue.bench.load.driver import send_all
from trilogue.bench.load.workload import at_random, in_rounds
from trilogue.bench.output.report import BenchOutcome, spread
from trilogue.bench.scenarios.loads.bulk_reads import export_all, read_tables


def table(bench: Bench, *, messages: int, body_bytes: int) -> BenchOutcome:
    """Measure how fast one session is read into an Arrow table, when the store's caches are warm."""
    settings = {"table_messages": messages, "body_bytes": body_bytes, "seed": bench.seed}
    with bench.system() as system:
        workload = at_random(messages, 1, body_bytes, bench.seed, system.prefix)
        run = bench.measure(system, settings, read_tables, workload)
    seconds = (run.report.waits_ns / 1e9).tolist()
    result = run.result("table", tables=len(seconds), table_s=spread(seconds))
    slowest = f"{messages / max(seconds):,.0f} in the slowest of {len(seconds)}"
    summary = f"{result.messages_per_s:,.0f} messages/s into Arrow tables ({slowest})"
    return run.outcome(result, summary, span="from the call to the table")


def export(bench: Bench, *, messages: int, sessions: int, body_bytes: int) -> BenchOutcome:
    """Measure a full export to Parquet. The export runs in a separate process, and writes to the stores' disk."""
    if messages < sessions:
        raise UsageError(f"--messages {messages}: must be at least one for each of {sessions} sessions")
    settings = {"sessions": sessions, "body_bytes": body_bytes, "seed": bench.seed}
    with bench.system() as system, tempfile.TemporaryDirectory(dir=system.scratch, prefix="export-") as directory:
        workload = in_rounds(messages // sessions, sessions, body_bytes, bench.seed, system.prefix)
        filled = bench.run(send_all, system.target, workload, is_read_back=False)
        by_name = bench.options.address is not None
        run = bench.measure(system, settings, export_all, workload, directory, by_name=by_name)
    report = run.report
    report.verdict.add(filled.verdict)
    grew_mib = round(report.grew_bytes / (1 << 20), 1)
    result = run.result("export", grew_mib=grew_mib, files=report.files, file_bytes=report.file_bytes)
    rows = [
        ("memory", f"{grew_mib:+,.0f} MiB", "peak resident growth of the exporting process"),
        ("files", f"{report.files:,}", f"{report.file_bytes / 1e6:,.0f} MB; every row read back by pyarrow alone"),
    ]
    rate = f"{result.messages_per_s:,.0f} messages/s into {counted(report.files, 'Parquet file')}"
    return run.outcome(result, f"{rate}, {grew_mib:,.0f} MiB more memory", rows=rows, span="from the call to the last file")
