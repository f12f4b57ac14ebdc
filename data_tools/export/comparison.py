"""`trilogue verify --export`: compares every message of an export with the stores, column by column.

Anything that would mislead a reader of the export is a problem: a missing, damaged or unlisted file, a wrong, missing or
duplicated row, and a message or a grant that the system has deleted, revoked or taken back since. A damaged file never aborts
the comparison. The files with states and descriptions must be intact, but their contents are not compared.

Trimmed messages are no problem. A trim may happen during the comparison, so a session's stored seqs are fetched again after a
difference. Messages and grants that are newer than the export are only counted, and after an unfinished run no missing message
counts as newer. Equivalent Arrow types are accepted, such as plain strings for dictionaries, because other software may write
them.

Memory holds one page from the stores, a few row groups, and the seq ranges of one partition. A file that several partitions
share is read once for each of them.
"""

import asyncio
import time
from collections.abc import AsyncGenerator, AsyncIterator, Iterator
from typing import Any, Final, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from trilogue.actors.protocol.errors import UsageError, counted
from trilogue.actors.protocol.format.grants import common_part
from trilogue.actors.protocol.layout import Layout
from trilogue.client.calls.call_column import calls_of
from trilogue.client.client import parts_of
from trilogue.client.pages.columns import SCHEMA, no_headers
from trilogue.client.pages.message_page import MessagePage
from trilogue.client.parts import ClientParts
from trilogue.client.reading.bulk import PartitionStores, SeqRange
from trilogue.client.reading.tables import Tables
from trilogue.cluster.running.locate import LocatedSystem, client_of
from trilogue.cluster.terminal import Bars, one_line
from trilogue.cluster.verify.log_checker import Findings
from trilogue.data_tools.export import manifest as manifests
from trilogue.data_tools.export.formats import DAMAGED, read_manifest, read_ranges
from trilogue.data_tools.export.history_checks import SET_BACK, HistoryChecks
from trilogue.data_tools.export.large_calls import EXPORTED, split_exported
from trilogue.data_tools.export.manifest import Coverage, DataFile, ExportManifest, is_ours, is_read
from trilogue.data_tools.export.sessions import read_session_page
from trilogue.data_tools.export.state_files import read_part
from trilogue.data_tools.export.survey import GrantsOfMember, current_grants, read_grants
from trilogue.data_tools.export.target import FILE_SCHEMA, ExportTarget, text_of

Parts = AsyncGenerator[pa.Table]
BATCH_ROWS: Final = 16 * 1024


class Bounds(NamedTuple):
    """A session's first and last stored seq, and its last exported seq. Used when the stores lack some exported messages."""

    first_seq: int
    last_seq: int
    exported: int


async def compare(system: LocatedSystem, where: str, bars: Bars) -> dict[str, Any]:
    """Compare the export at `where` and return the `--json` report. Raises `UsageError`, `Unavailable`, `WrongCluster`."""
    started = time.monotonic()
    target = ExportTarget.open(where)
    manifest = await asyncio.to_thread(read_manifest, target)
    if manifest is None:
        raise UsageError(f"{target.name} has no {manifests.MANIFEST}: it is no export, or its first run has not begun")
    async with client_of(system) as client:
        parts = parts_of(client)

        async def compared_in(layout: Layout) -> _Comparison:
            current = manifest.continued_in(parts.tables.cluster, layout, target.name)
            comparison = _Comparison(target, current, parts.tables, HistoryChecks(parts, target, layout), bars)
            for partition in range(layout.partitions):
                await comparison.partition(partition)
            await _compare_grants(parts, layout, target, manifest, comparison.findings)
            return comparison

        comparison = await parts.links.across(compared_in)
    findings = comparison.findings
    if comparison.missed:
        findings.notes.append(f"{counted(comparison.missed, 'message')} were trimmed between two runs, and are in no file")
    await asyncio.to_thread(_check_notes, target, manifest, findings)
    await asyncio.to_thread(_report_unlisted_files, target, findings)
    return findings.report(
        time.monotonic() - started,
        export=target.name,
        cluster=manifest.cluster,
        files=len(manifest.files),
        messages=findings.messages,
        trimmed=comparison.trimmed,
        newer=comparison.newer,
    )


def _check_notes(target: ExportTarget, manifest: ExportManifest, findings: Findings) -> None:
    notes = (manifest.state_files, read_part, "has states"), (manifest.session_files, read_session_page, "describes sessions")
    for paths, read, what in notes:
        for path in paths:
            try:
                read(target, path)
            except DAMAGED as error:
                kind = "missing" if isinstance(error, FileNotFoundError) else "damaged"
                findings.add(kind, path, f"it {what}, but {one_line(error)}: export again")


async def _compare_grants(
    parts: ClientParts, layout: Layout, target: ExportTarget, manifest: ExportManifest, findings: Findings
) -> None:
    exported: dict[str, GrantsOfMember] = {}
    for path in manifest.grant_files:
        try:
            exported |= {one.member: one for one in await asyncio.to_thread(read_grants, target, path)}
        except DAMAGED as error:
            kind = "missing" if isinstance(error, FileNotFoundError) else "damaged"
            findings.add(kind, path, f"it has the grants, but {one_line(error)}: export again")
    if parts.links.routes.trust.rights is not None:
        if exported:
            findings.notes.append("the grants are not compared, because the token is restricted")
        return
    covers = manifest.survey.scope.predicate() if manifest.survey is not None else lambda _: True
    newer = 0
    for member, _, levels, _ in await current_grants(parts, layout, covers, exported, is_same_scope=False):
        old = exported[member].levels if member in exported else {}
        newer += sum(common_part(old.get(session), level) != level for session, level in levels.items())
        if lost := [session for session, level in old.items() if common_part(levels.get(session), level) != level]:
            text = f"it has {counted(len(lost), 'grant')} that the system has revoked or lowered, such as {lost[0]!r}"
            findings.add("revoked", f"member {member!r}", f"{text}: export again")
    if newer:
        findings.notes.append(f"not exported (yet): {counted(newer, 'grant')}")


def _report_unlisted_files(target: ExportTarget, findings: Findings) -> None:
    """Report files that the manifest does not list. Reread the manifest first, because an export may have added files."""
    present = target.files()
    manifest = read_manifest(target)
    left = present - manifest.names if manifest is not None else present
    for name in sorted(filter(is_read, left)):
        if is_ours(name):
            text = "an interrupted (or running) export left it behind: the next export removes it"
        else:
            text = "no export has written it: move it elsewhere"
        findings.add("unnamed", name, f"readers of the whole directory get its rows, but the manifest does not name it; {text}")
    if leftovers := [name for name in left if not is_read(name)]:
        findings.notes.append(f"{counted(len(leftovers), 'file')} of an interrupted export: the next export removes them")


class _Comparison:
    def __init__(
        self, target: ExportTarget, manifest: ExportManifest, tables: Tables, checks: HistoryChecks, bars: Bars
    ) -> None:
        self._checks = checks
        self._target = target
        self._manifest = manifest
        self._tables = tables
        self._bars = bars
        self.findings = Findings()
        self.trimmed = self.newer = self.missed = 0
        self._partition = 0  # The one that is being compared.
        self._unreadable: set[str] = set()  # The paths of the missing and damaged files.
        self._rows_total = sum(file.rows for file in manifest.files)

    async def partition(self, partition: int) -> None:
        """Compare the files of a partition, and count the messages that are not exported yet."""
        mark = await self._checks.current_mark(self._manifest, partition)
        self._partition = partition
        stores = self._new_stores()
        readable: list[pa.Table] = []
        for file in self._manifest.of_partition(partition):
            try:
                ranges = self._own(file, await asyncio.to_thread(read_ranges, self._target, file))
            except DAMAGED as error:
                self._report_unreadable("damaged", file.ranges, one_line(error))
                continue
            readable.append(ranges)
            await self._file(stores, file, ranges)
            await self._deleted(file, ranges)
        await self._coverage(stores, partition, readable)
        if mark is None:
            self.findings.add("restored", f"partition {partition}", f"{SET_BACK}: export into another place")

    def _new_stores(self) -> PartitionStores:
        return self._tables.stores_of(self._checks.layout.logs[self._partition])

    def _own[Rows: (pa.Table, pa.RecordBatch)](self, file: DataFile, rows: Rows) -> Rows:
        return manifests.rows_in(rows, self._partition, self._manifest.partitions) if file.partitions else rows

    def _report_unreadable(self, kind: str, path: str, text: str) -> None:
        if path not in self._unreadable:
            self._unreadable.add(path)
            self.findings.add(kind, path, text)

    async def _deleted(self, file: DataFile, ranges: pa.Table) -> None:
        deleted = manifests.deleted_among(ranges, await self._checks.deleted(self._partition, ranges))
        if deleted:
            text = f"it has deleted messages of {counted(len(deleted), 'session')}, such as {min(deleted)!r}"
            self.findings.add("deleted", file.path, f"{text}: export again")

    async def _coverage(self, stores: PartitionStores, partition: int, ranges: list[pa.Table]) -> None:
        covered = manifests.coverage(ranges)
        ours = next(covered, None)
        newer = 0
        sessions = 0
        async for session, first_seq, last_seq in self._tables.sessions(stores):
            while ours is not None and ours.session < session:
                ours = self._covered(ours, partition, covered)
            until = 0
            if ours is not None and ours.session == session:
                until = ours.last_seq
                self._holes(ours, first_seq)
                ours = self._covered(ours, partition, covered)
            if (more := last_seq - max(until, first_seq - 1)) > 0:
                newer, sessions = newer + more, sessions + 1
        while ours is not None:
            ours = self._covered(ours, partition, covered)
        self.newer += newer
        if newer:
            text = f"partition {partition}: {counted(newer, 'message')} of {counted(sessions, 'session')}"
            if self._manifest.is_unfinished:
                self.findings.add("hole", self._target.name, f"{text} are missing, as the last run is incomplete: export again")
            else:
                self.findings.notes.append(f"{text} are not exported (yet)")

    def _covered(self, ours: Coverage, partition: int, others: Iterator[Coverage]) -> Coverage | None:
        """Finish checking one session, `ours`: report a seq that was exported twice. Return the next session from `others`."""
        if ours.twice:
            text = f"session {ours.session!r}: seq {ours.twice} is in more than one file"
            self.findings.add("twice", f"partition {partition}", text)
        return next(others, None)

    def _holes(self, ours: Coverage, first_seq: int) -> None:
        """Report the gaps in a session's exported messages. The stores have those from `first_seq` on."""
        for first, last in ours.holes:
            if first > 1:
                self.missed += max(0, min(last + 1, first_seq) - first)
            if (first := max(first, first_seq)) <= last:
                text = f"{counted(last - first + 1, 'message')} from seq {first} on are in no file, though later ones are"
                self.findings.add("hole", f"session {ours.session!r}", f"{text}: export again")

    async def _file(self, stores: PartitionStores, file: DataFile, ranges: pa.Table) -> None:
        bounds = await self._bounds(stores, file, ranges)
        for session, (_, last_seq, exported) in bounds.items():
            if last_seq < exported:
                text = f"session {session!r} ends at {last_seq} in the stores, and the export has it up to {exported}"
                self.findings.add("ahead", file.path, text)
        stored = self._stored(stores, ranges, bounds)
        try:
            with await asyncio.to_thread(self._target.open_input, file.path) as stream:
                parquet = await asyncio.to_thread(pq.ParquetFile, stream)
                if parquet.metadata.num_rows != file.rows:
                    text = f"it has {parquet.metadata.num_rows} rows, and the manifest says {file.rows}"
                    self._report_unreadable("damaged", file.path, text)
                elif text := _schema_problem(parquet.schema_arrow):
                    self.findings.add("differs", file.path, text)
                else:
                    batches = (self._own(file, batch) for batch in parquet.iter_batches(batch_size=BATCH_ROWS))
                    await self._rows(file, ranges, (batch for batch in batches if batch.num_rows), bounds, stored)
        except FileNotFoundError:
            self._report_unreadable("missing", file.path, f"the file is gone, and {counted(file.rows, 'message')} with it")
        except DAMAGED as error:
            self._report_unreadable("damaged", file.path, one_line(error))
        finally:
            await stored.aclose()
        counts = (min(bounds[s].first_seq - 1, last) - first + 1 for s, first, last in manifests.rows_of(ranges) if s in bounds)
        if trimmed := sum(max(0, count) for count in counts):
            self.trimmed += trimmed
            self.findings.notes.append(f"{file.path}: {counted(trimmed, 'message')} of it were trimmed in the stores since")

    async def _rows(
        self, file: DataFile, ranges: pa.Table, batches: Iterator[pa.RecordBatch], bounds: dict[str, Bounds], stored: Parts
    ) -> None:
        """Compare a file's rows with the stores. After a difference, fetch `bounds` again, because a trim may be the cause."""
        ours = SCHEMA.empty_table()
        while True:
            batch = await asyncio.to_thread(next, batches, None)
            rows = _with_stored_bodies(_with_export_schema(batch)) if batch is not None else SCHEMA.empty_table()
            while True:
                rows, ours = _within(rows, bounds), _within(ours, bounds)
                ours = await _extended(ours, stored, bounds, rows.num_rows + (batch is None))
                text = _difference(rows, ours.slice(0, rows.num_rows))
                if batch is None and ours.num_rows:
                    text = "it lacks stored messages within its seq ranges"
                if not text:
                    break
                again = await self._bounds(self._new_stores(), file, ranges)
                if again == bounds:
                    upto = self._manifest.upto_of(file, self._partition)
                    if await anext(self._tables.all_edits(self._new_stores(), ("", 0), upto), None):
                        text += "; messages were edited since the last export: export again"
                    self.findings.add("differs", file.path, text)
                    return
                bounds.update(again)
            if batch is None:
                return
            if text := _text_problem(batch):
                self.findings.add("differs", file.path, text)
                return
            ours = ours.slice(rows.num_rows)
            self.findings.messages += rows.num_rows
            self._bars.advance("messages", self.findings.messages, self._rows_total)

    async def _stored(self, stores: PartitionStores, ranges: pa.Table, bounds: dict[str, Bounds]) -> Parts:
        async def spans() -> AsyncIterator[SeqRange]:
            for session, first, last in manifests.rows_of(ranges):
                lowest, highest, _ = bounds.get(session, (first, last, last))
                yield SeqRange(session, max(first, lowest) - 1, min(last, highest))

        async for batches in self._tables.batches(stores, spans(), passes_over_gone=True):
            yield MessagePage(batches).table().cast(SCHEMA)

    async def _bounds(self, stores: PartitionStores, file: DataFile, ranges: pa.Table) -> dict[str, Bounds]:
        """Return {session: `Bounds`} for the sessions that have messages in the file which the stores lack."""
        bounds: dict[str, Bounds] = {}
        listed = self._tables.sessions(stores, above=file.first_session[:-1], reserved=True)
        present = await anext(listed, None)
        for session, first, last in manifests.rows_of(ranges):
            while present is not None and present.session < session:
                present = await anext(listed, None)
            _, lowest, highest = present if present is not None and present.session == session else (session, 1, 0)
            if lowest > first or highest < last:
                bounds[session] = Bounds(lowest, highest, last)
        await listed.aclose()
        return bounds


async def _extended(ours: pa.Table, stored: Parts, bounds: dict[str, Bounds], count: int) -> pa.Table:
    """Append the stores' next rows to `ours`. Stop when `ours` has at least `count` rows, or when the stores have no more."""
    while ours.num_rows < count and (more := await anext(stored, None)) is not None:
        ours = pa.concat_tables([ours, _within(more, bounds)])
    return ours


def _schema_problem(schema: pa.Schema) -> str:
    """Describe what is wrong with a file's columns, or return "" if they match the export schema of any release."""
    if schema.names not in (FILE_SCHEMA.names, SCHEMA.names, SCHEMA.names[:-1]):
        return f"its columns are {', '.join(schema.names)}"
    for name in schema.names:
        found, wanted = schema.field(name).type, _plain(FILE_SCHEMA.field(name).type)
        if _plain(found) != wanted:
            return f"its column {name} is of type {found}, not {wanted}"
    return ""


def _text_problem(batch: pa.RecordBatch) -> str:
    if "text" not in batch.schema.names:
        return ""
    rows = pa.table({"session": batch["session"], "body": batch["body"].cast(pa.binary())})
    texts, wanted = batch["text"].cast(pa.string()), _plain_array(text_of(rows["body"]))
    if texts.null_count < wanted.null_count:  # Earlier formats have no text for a call.
        wanted = pc.coalesce(wanted, pc.if_else(texts.is_valid(), _plain_array(calls_of(rows)), None))
    if (at := _first_unequal(texts, wanted)) < 0:
        return ""
    return f"session {batch['session'][at].as_py()!r}, seq {batch['seq'][at].as_py()}: its text is not its body"


def _with_export_schema(batch: pa.RecordBatch) -> pa.Table:
    """Cast a validated batch to the column types of `SCHEMA`. Raises `pyarrow.lib.ArrowException` if it is damaged."""
    columns = []
    for field in SCHEMA:
        column = batch.column(field.name) if field.name in batch.schema.names else no_headers(batch.num_rows)
        if pa.types.is_dictionary(field.type) and column.type != field.type:
            if pa.types.is_dictionary(column.type):
                column = column.dictionary_decode()
            column = column.cast(pa.string()).dictionary_encode()
        elif column.type != field.type:
            column = column.cast(field.type)
        if pa.types.is_dictionary(field.type):
            column.validate(full=True)  # Detect damage here, before `_within` reads the raw values.
            column.dictionary.validate(full=True)
        columns.append(column)
    # Do not pass `SCHEMA` itself: it forbids nulls, and the file may contain some.
    return pa.table(columns, names=SCHEMA.names)


def _with_stored_bodies(rows: pa.Table) -> pa.Table:
    """Remove the large arguments from the calls. They match the stores if they have the digest in their reference."""
    if not pc.any(pc.starts_with(rows["body"], EXPORTED)).as_py():
        return rows
    bodies = [split_exported(body.as_py())[0] if body.is_valid else None for body in rows["body"]]
    return rows.set_column(SCHEMA.get_field_index("body"), "body", pa.array(bodies, pa.binary()))


def _within(rows: pa.Table, bounds: dict[str, Bounds]) -> pa.Table:
    if not bounds or not rows.num_rows:
        return rows
    codes = rows["session"].combine_chunks()
    names = codes.dictionary.to_pylist()
    lowest = np.array([bounds[name].first_seq if name in bounds else 0 for name in names] or [0])
    highest = np.array([bounds[name].last_seq if name in bounds else 2**62 for name in names] or [0])
    at, seq = pc.fill_null(codes.indices, 0).to_numpy(), pc.fill_null(rows["seq"], 0).to_numpy()
    return rows.filter(pa.array((seq >= lowest[at]) & (seq <= highest[at])))


def _difference(exported: pa.Table, stored: pa.Table) -> str:
    """Describe the first difference between two tables of `SCHEMA` types, or return "" if there is none."""
    count = min(exported.num_rows, stored.num_rows)
    first, column = count, ""
    for name in SCHEMA.names:
        ours, theirs = _plain_array(exported[name].slice(0, count)), _plain_array(stored[name].slice(0, count))
        if not ours.equals(theirs):
            at = _first_unequal(ours, theirs)
            if 0 <= at < first:
                first, column = at, name
    if column:
        session, seq = stored["session"][first].as_py(), stored["seq"][first].as_py()
        return f"session {session!r}, seq {seq}: another {column} than in the stores"
    if exported.num_rows > count:
        session, seq = exported["session"][count].as_py(), exported["seq"][count].as_py()
        return f"session {session!r}, seq {seq}: it is not in the stores, and it was not trimmed"
    return ""


def _first_unequal(ours: pa.Array, theirs: pa.Array) -> int:
    """Return the first row in which two columns differ, or -1."""
    if pa.types.is_map(ours.type):  # Arrow has no kernel that compares maps.
        return next((k for k, (a, b) in enumerate(zip(ours.to_pylist(), theirs.to_pylist(), strict=True)) if a != b), -1)
    at: int = pc.index(pc.coalesce(pc.equal(ours, theirs), pc.and_(ours.is_null(), theirs.is_null())), False).as_py()
    return at


def _plain(kind: Any) -> Any:
    """Return the value type without its encoding: dictionary and large types map to their plain equivalents."""
    if pa.types.is_dictionary(kind):
        kind = kind.value_type
    if pa.types.is_large_string(kind):
        return pa.string()
    if pa.types.is_map(kind):
        return pa.map_(_plain(kind.key_type), _plain(kind.item_type))
    return pa.binary() if pa.types.is_large_binary(kind) else kind


def _plain_array(column: Any) -> Any:
    whole = column.combine_chunks()
    return whole.dictionary_decode() if pa.types.is_dictionary(whole.type) else whole
