"""Bulk reads: a session as Arrow tables (`bench table`), and everything as Parquet files (`bench export`).

An export runs in a fresh process, and its memory use is the peak growth in resident size. Its files are verified with pyarrow
alone.
"""

import asyncio
import time
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import pyarrow as pa
from pyarrow.dataset import dataset, field

from trilogue.bench import limits
from trilogue.bench.load.checker import Anomalies, Expected, Ledger, MessageColumns, ReadChecker
from trilogue.bench.load.driver import ClientLoad, LoadTarget, Report
from trilogue.bench.load.subprocesses import Parent
from trilogue.bench.load.workload import Workload
from trilogue.cluster.running.locate import LocatedSystem
from trilogue.cluster.running.status import gather
from trilogue.data_tools.export.exporting import export
from trilogue.data_tools.export.selection import ExportSelection

COLUMNS = ["seq", "sender", "n", "body"]
BATCH_ROWS = 64 * 1024


@dataclass(frozen=True, slots=True, kw_only=True)
class ExportReport(Report):
    """The memory growth of the exporting process, and the number and total size of its files."""

    grew_bytes: int
    files: int
    file_bytes: int


async def read_tables(parent: Parent, target: LoadTarget, workload: Workload) -> Report:
    """Populate the workload's single session, then read it as a table `TABLES` times and check each table."""
    async with ClientLoad(parent, target, workload) as load:
        parent.enter("filling the session", workload.messages)
        await load.submit_all(workload.messages)
        expected = Ledger(workload, workload.messages, await load.checked_acks()).session(0)
        parent.enter("warming the store up")
        await load.client.table(expected.name)
        for _ in range(limits.TABLES):
            async with load.clock("reading a table"):
                began_ns = time.monotonic_ns()
                table = await load.client.table(expected.name)
                load.timed(began_ns)
            compare(expected, table.to_batches(BATCH_ROWS), load.verdict)
            del table
        return load.report(Report, messages=limits.TABLES * workload.messages)


async def export_all(parent: Parent, target: LoadTarget, workload: Workload, directory: str, *, by_name: bool) -> ExportReport:
    """Time and verify an export. With `by_name`, export only the workload's sessions, since the system may have others."""
    known = LocatedSystem(target.address.split(","), target.token or "", None, tls=target.tls)
    chosen = ExportSelection(workload.names.tolist() if by_name else [], None)

    def moved(_: object) -> None:
        parent.done += 1

    async with ClientLoad(parent, target, workload) as load:
        parent.enter("waiting for the stores to finish indexing")
        await _until_indexed(known)
        async with load.clock("exporting"):
            before = _reset_peak()
            summary = await export(known, directory, chosen, moved)
        grew_bytes = _memory_bytes("VmHWM") - before
        files = sorted(Path(directory).glob("partition=*/*.parquet"))
        verify_parquet_files(parent, workload, files, load.verdict)
        if (exported := summary["messages"]) != workload.messages:
            load.verdict.found("lost", f"{exported} of {workload.messages} messages were exported, according to the export")
        file_bytes = sum(file.stat().st_size for file in files)
        return load.report(
            ExportReport, messages=workload.messages, grew_bytes=grew_bytes, files=len(files), file_bytes=file_bytes
        )


def verify_parquet_files(parent: Parent, workload: Workload, files: list[Path], verdict: Anomalies) -> None:
    """Compare the rows of Parquet files, session by session, with what was sent."""
    parent.enter("reading the files back", len(workload.names))
    if not files:
        verdict.found("lost", "no file was written", workload.messages)
        return
    ledger, written = Ledger(workload, workload.messages), dataset(list(map(str, files)))
    for index, name in enumerate(workload.names):
        batches = written.to_batches(columns=COLUMNS, filter=field("session") == name, batch_size=BATCH_ROWS)
        compare(ledger.session(index), batches, verdict)
        parent.done += 1
    if (more := written.count_rows() - workload.messages) > 0:
        verdict.found("duplicated", "the files have more rows than there were messages", more)


def compare(expected: Expected, batches: Iterable[pa.RecordBatch], verdict: Anomalies) -> None:
    """Check one session's record batches against its expected rows."""
    reading = ReadChecker(expected, verdict)
    for batch in batches:
        reading.take(MessageColumns(*(batch.column(name).to_pylist() for name in COLUMNS)))
    reading.end()


async def _until_indexed(known: LocatedSystem) -> None:
    """Wait until every store has indexed its committed frames. Give up after `INDEXING_TIMEOUT_S`."""
    with suppress(TimeoutError):
        async with asyncio.timeout(limits.INDEXING_TIMEOUT_S):
            while any(one["index"]["percent"] < 100 for one in (await gather(known))["stores"]):  # noqa: ASYNC110
                await asyncio.sleep(limits.PROGRESS_INTERVAL_S)


def _reset_peak() -> int:
    """Reset the kernel's record of this process's peak resident size, and return the current resident size in bytes."""
    Path("/proc/self/clear_refs").write_text("5")
    return _memory_bytes("VmRSS")


def _memory_bytes(name: str) -> int:
    lines = Path("/proc/self/status").read_text().splitlines()
    return int(next(line for line in lines if line.startswith(f"{name}:")).split()[1]) * 1024
