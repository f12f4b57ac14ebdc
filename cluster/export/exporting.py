"""`trilogue export`: writes the new messages of the chosen sessions as Parquet files to a directory or an object store.

1. A file belongs to the export once the manifest lists it. The manifest is rewritten after each file. If an export is
   interrupted, the next export removes the unlisted files and resumes after the listed ones.
2. Only one export process writes to a destination at a time. If the destination has locks, a second process is refused.
   Without locks, the newest process wins:
   - Each process writes a random id into the manifest and into its file names. It stops if the manifest has another id.
   - A new process waits before it removes unlisted files, because the previous process may be about to list one. It checks the
     manifest's id again before each removal.
   - After listing a file, a process checks that the file still exists. If the file is gone, the process removes the entry.
3. Trimmed messages are skipped: a seq range begins with the first message that the session still has.
4. Rows are sorted by session, then by seq. Each row group has min/max statistics for session, seq, n, sender and the times, and
   a page index, so that readers can skip rows.
5. Memory use is limited to the pages of messages being received, two row groups, and one partition's seq ranges.
6. Before new messages are exported, edited messages are updated in the existing files (``editing``).
7. An export of an earlier format is migrated before it is resumed (``formats``).
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import time
from collections.abc import AsyncIterator
from dataclasses import replace
from typing import Any, Final, NamedTuple

import pyarrow as pa
import pyarrow.parquet as pq

from trilogue.actors.protocol.delivery.fan_out import MESSAGE_COST_BYTES
from trilogue.actors.protocol.errors import InvalidRange, TrilogueError, UsageError, WrongCluster, counted
from trilogue.actors.protocol.format.records import Run
from trilogue.actors.protocol.ids import check_session, partition_of
from trilogue.actors.protocol.limits import DEFAULT_LIMITS, Limits
from trilogue.actors.protocol.messages import Edit
from trilogue.client.client import parts_of
from trilogue.client.reading.bulk import PartitionStores, SeqRange
from trilogue.client.reading.tables import SCHEMA, Columns, RowChunk, Tables
from trilogue.cluster.export.editing import Bodies, edit_file
from trilogue.cluster.export.formats import migrate, read_manifest, read_ranges_bytes
from trilogue.cluster.export.manifest import (
    MANIFEST,
    RANGES,
    UNFINISHED,
    DataFile,
    Exported,
    Manifest,
    Ranges,
    is_ours,
    messages_in,
)
from trilogue.cluster.export.target import ExportTarget
from trilogue.cluster.locate import LocatedSystem, client_of
from trilogue.cluster.terminal import Progress

TAKEOVER_WAIT_S: Final = 2.0
"""If the destination has no locks, an export waits this long so that the previous export can finish writing the manifest."""


class ExportSelection(NamedTuple):
    """What to export: the listed sessions, one partition, or everything. Seqs up to `after` are left out."""

    sessions: list[str]
    partition: int | None
    after: int


async def export(
    system: LocatedSystem, where: str, chosen: ExportSelection, progress: Progress, limits: Limits = DEFAULT_LIMITS
) -> dict[str, Any]:
    """Run an export and return the `--json` report. Raises `UsageError`, `Unavailable`, `WrongCluster`, `OSError`."""
    for session in chosen.sessions:
        check_session(session)
    if chosen.after < 0:
        raise InvalidRange(f"--after {chosen.after}: a seq must be 0 or more")
    started = time.monotonic()
    target = ExportTarget.open(where)
    async with client_of(system) as client:
        tables = parts_of(client).tables
        partitions = await tables.partitions()
        if chosen.partition is not None and not 0 <= chosen.partition < partitions:
            raise UsageError(f"there is no partition {chosen.partition}: the partitions are 0 to {partitions - 1}")
        await asyncio.to_thread(_check, target, tables.cluster, partitions)
        with target.lock() as is_alone:
            await asyncio.to_thread(migrate, target, _parquet, progress)
            manifest = await asyncio.to_thread(begin, target, tables.cluster, partitions, is_alone=is_alone)
            work = _ExportRun(target, manifest, tables, chosen, progress, limits)
            if not is_alone:
                await work.remove_leftovers()
            wanted = range(partitions) if chosen.partition is None else [chosen.partition]
            if chosen.sessions:
                wanted = sorted({partition_of(session, partitions) for session in chosen.sessions})
            for partition in wanted:
                await work.partition(partition)
    return {
        "ok": True,
        "to": where,
        "cluster": work.manifest.cluster,
        "messages": work.messages,
        "sessions": work.sessions,
        "files": work.files,
        "body_bytes": work.body_bytes,
        "files_in_all": len(work.manifest.files),
        "messages_in_all": sum(file.rows for file in work.manifest.files),
        "edited": work.edited,
        "seconds": round(time.monotonic() - started, 3),
    }


def _check(target: ExportTarget, cluster: str, partitions: int) -> tuple[Manifest, set[str]]:
    """Return the manifest (a new one if none exists), and the export files that the manifest does not list."""
    manifest = read_manifest(target)
    present = {name for name in target.files() if is_ours(name)}
    if manifest is None:
        if any(UNFINISHED not in name for name in present):
            raise UsageError(f"{target.name} has files of an export, and no {MANIFEST}: name another directory")
        manifest = Manifest(cluster, partitions, 0)
    if (manifest.cluster, manifest.partitions) != (cluster, partitions):
        raise WrongCluster(f"{target.name} is an export of the system {manifest.cluster}, not of {cluster}: name another one")
    return manifest, present - manifest.names


def begin(target: ExportTarget, cluster: str, partitions: int, *, is_alone: bool) -> Manifest:
    """Start an export and write its manifest.

    `is_alone` means that the caller holds the lock. In that case, the files left by interrupted exports are removed first.
    """
    manifest, leftovers = _check(target, cluster, partitions)
    for leftover in leftovers if is_alone else ():
        target.remove(leftover)
    manifest = manifest.next_run(secrets.token_hex(4))
    target.write(MANIFEST, manifest.as_json())
    return manifest


class _Superseded(TrilogueError):
    """Another export has taken over the manifest."""

    def __init__(self, target: ExportTarget) -> None:
        super().__init__(f"another export writes to {target.name} now: this export stops, and has lost nothing")


class _ExportRun:
    """One execution of `trilogue export`, with counters for what it has written."""

    def __init__(
        self,
        target: ExportTarget,
        manifest: Manifest,
        tables: Tables,
        chosen: ExportSelection,
        progress: Progress,
        limits: Limits,
    ) -> None:
        self._target = target
        self._tables = tables
        self._chosen = chosen
        self._progress = progress
        self._limits = limits
        self.manifest = manifest
        self.messages = 0
        self.sessions = 0
        self.files = 0
        self.body_bytes = 0
        self.edited = 0

    async def remove_leftovers(self) -> None:
        """Remove the files left by interrupted exports, so that no row appears twice. For destinations without locks."""
        leftovers = set(filter(is_ours, await asyncio.to_thread(self._target.files))) - self.manifest.names
        if leftovers:
            await asyncio.sleep(TAKEOVER_WAIT_S)
        for path in sorted(leftovers):
            await asyncio.to_thread(self._check_ownership)
            await asyncio.to_thread(self._target.remove, path)

    async def partition(self, partition: int) -> None:
        """Export the new messages of a partition."""
        self._progress(f"partition {partition}")
        exported = await asyncio.to_thread(self._exported, partition)
        stores = self._tables.stores_of(partition)
        upto = await stores.committed()
        await self._edit(stores, partition, upto)
        spans = self._listed(partition, exported) if self._chosen.sessions else self._all(stores, exported)
        file, number = self._file(partition, 0), 0
        try:
            async for runs in self._tables.runs(stores, spans, passes_over_gone=True):
                file.take(runs)
                if file.has_full_row_group:
                    await file.write_part()
                    if file.is_full:
                        await self._publish(replace(await file.close(), upto=upto))
                        number += 1
                        file = self._file(partition, number)
            if file.rows:
                await self._publish(replace(await file.close(), upto=upto))
        except BaseException as error:
            await file.discard(error)
            raise

    async def _edit(self, stores: PartitionStores, partition: int, upto: int) -> None:
        if not (files := self.manifest.of_partition(partition)):
            return
        bodies: Bodies = {}

        def edit_files() -> None:
            for file in files:
                self.edited += edit_file(self._target, file, read_ranges(self._target, file), bodies, _parquet)

        async def edits() -> AsyncIterator[Edit]:
            above = min(file.upto for file in files) if self._tables.may_read_all else None
            chosen = {name for name in self._chosen.sessions if partition_of(name, self.manifest.partitions) == partition}
            for session in chosen if above is None else [""]:
                async for edit in self._tables.all_edits(stores, (session, 0), above):
                    yield edit

        size = 0
        async for edit in edits():
            if size > self._limits.part_bytes:
                await asyncio.to_thread(edit_files)
                bodies, size = {}, 0
            bodies.setdefault(edit.session, {})[edit.seq] = edit.body
            size += len(edit.body or b"") + MESSAGE_COST_BYTES
        if bodies:
            await asyncio.to_thread(edit_files)
        if bodies and self._tables.may_read_all:
            await asyncio.to_thread(self._write_manifest, self.manifest.edited(partition, upto))

    def _check_ownership(self) -> None:
        found = read_manifest(self._target)
        if found is None or (found.run_id, len(found.files)) != (self.manifest.run_id, len(self.manifest.files)):
            raise _Superseded(self._target)

    def _write_manifest(self, manifest: Manifest) -> None:
        self._check_ownership()
        self.manifest = manifest
        self._target.write(MANIFEST, manifest.as_json())

    def _add_to_manifest(self, file: DataFile) -> None:
        before, paths = self.manifest, (file.path, file.ranges)
        try:
            self._write_manifest(before.with_file(file, self._chosen.after))
            if not all(map(self._target.has_file, paths)):  # Another export removed the files while this process was paused.
                self._write_manifest(before)
                raise _Superseded(self._target)
        except _Superseded:
            found = read_manifest(self._target)
            for path in set(paths) - (found.names if found is not None else set()):
                self._target.remove(path)
            raise

    def _file(self, partition: int, number: int) -> _FileWriter:
        return _FileWriter(self._target, partition, *self.manifest.paths(partition, number), self._limits)

    def _exported(self, partition: int) -> Exported:
        try:
            return Exported(read_ranges(self._target, file) for file in self.manifest.of_partition(partition))
        except (FileNotFoundError, pa.ArrowInvalid) as error:
            raise TrilogueError(
                f"{self._target.name} has lost its metadata for partition {partition}: {error}; export into another directory"
            ) from None

    async def _all(self, stores: PartitionStores, exported: Exported) -> AsyncIterator[SeqRange]:
        async for session, first_seq, last_seq in self._tables.sessions(stores):
            after = max(exported.last_seq(session), self._chosen.after, first_seq - 1)
            if after < last_seq:
                self.sessions += 1
                yield SeqRange(session, after, last_seq)

    async def _listed(self, partition: int, exported: Exported) -> AsyncIterator[SeqRange]:
        partitions = self.manifest.partitions
        names = sorted({name for name in self._chosen.sessions if partition_of(name, partitions) == partition})
        heads = await self._tables.heads(names)
        for session in names:
            after = max(exported.last_seq(session), self._chosen.after)
            if after < heads[session]:
                self.sessions += 1
                yield SeqRange(session, after, heads[session])

    async def _publish(self, file: DataFile) -> None:
        await asyncio.to_thread(self._add_to_manifest, file)
        self.messages += file.rows
        self.files += 1
        self.body_bytes += file.body_bytes
        self._progress(
            f"partition {file.partition}: {counted(self.messages, 'message')} in {counted(self.files, 'file')} so far"
        )


class _FileWriter:
    """Writes one data file and the sidecar file with its seq ranges; both appear at `close`. Messages are buffered until they
    fill a row group, which is written while the next row group is being filled."""

    def __init__(self, target: ExportTarget, partition: int, path: str, ranges_path: str, limits: Limits) -> None:
        self._target = target
        self._partition = partition
        self._path = path
        self._ranges_path = ranges_path
        self._limits = limits
        self._stack = contextlib.ExitStack()
        self._parquet: Any = None
        self._ranges = Ranges()
        self._first_session = self._last_session = ""
        self._columns = Columns()
        self._part: list[RowChunk] = []
        self._part_rows = self._part_bytes = 0
        self._writing: asyncio.Task[None] | None = None
        self.rows = self.body_bytes = 0

    def take(self, runs: list[Run]) -> None:
        self._first_session = self._first_session or runs[0].session
        self._last_session = runs[-1].session
        self._ranges.take(runs)
        for run in runs:
            self._columns.take(run)
        rows, cut = self._columns.count, self._columns.cut()
        self._part.append(cut)
        self._part_rows += rows
        self._part_bytes += cut.body.nbytes + cut.headers.values.nbytes
        self.rows += rows
        self.body_bytes += cut.body.nbytes

    @property
    def has_full_row_group(self) -> bool:
        return self._part_rows >= self._limits.part_rows_max or self._part_bytes >= self._limits.part_bytes

    @property
    def is_full(self) -> bool:
        return (
            self.rows >= self._limits.export_file_rows_max
            or self.body_bytes >= self._limits.export_file_bytes
            or self._ranges.count >= self._limits.export_file_ranges_max
        )

    async def write_part(self) -> None:
        """Wait for the previous row group to be written, then start writing the current one."""
        await self._written()
        columns = self._columns
        part = self._part
        rows = self._part_rows
        self._columns = Columns()
        self._part = []
        self._part_rows = 0
        self._part_bytes = 0

        def write() -> None:
            if self._parquet is None:
                self._parquet = _parquet(self._stack.enter_context(self._target.writing(self._path)))
            self._parquet.write_table(pa.Table.from_batches([columns.batch(one) for one in part], SCHEMA), row_group_size=rows)

        self._writing = asyncio.create_task(asyncio.to_thread(write))

    async def _written(self) -> None:
        writing, self._writing = self._writing, None
        if writing is not None:
            await writing

    async def close(self) -> DataFile:
        """Write the remaining rows, finish the data file and then its sidecar file, and return the manifest entry."""
        if self._part:
            await self.write_part()
        await self._written()
        return await asyncio.to_thread(self._close)

    def _close(self) -> DataFile:
        self._parquet.close()
        self._stack.close()
        table = self._ranges.table
        buffer = pa.BufferOutputStream()
        options = pa.ipc.IpcWriteOptions(compression="zstd")
        with pa.ipc.new_file(buffer, table.schema, options=options) as file:
            file.write_table(table, max_chunksize=64 * 1024)
        self._target.write(self._ranges_path, buffer.getvalue().to_pybytes())
        return DataFile(
            self._path,
            self._ranges_path,
            self._partition,
            self.rows,
            self.body_bytes,
            self._ranges.sessions,
            self._first_session,
            self._last_session,
        )

    async def discard(self, error: BaseException) -> None:
        with contextlib.suppress(Exception):
            await self._written()
        with contextlib.suppress(Exception):
            if self._parquet is not None:
                self._parquet.close()
        with contextlib.suppress(type(error)):
            self._stack.__exit__(type(error), error, error.__traceback__)


_NAMES: Final = ["session", "sender", "sender_id"]
_NUMBERS: Final = ["seq", "n", "sent_at", "stored_at"]


def _parquet(stream: Any) -> Any:
    """Return a Parquet writer that compresses with zstd, which every reader supports.

    At level 1, zstd makes chat text a third smaller than snappy does. Compression takes at most half of the write time. Names
    are dictionary-encoded; numbers and times are delta-encoded.
    """
    return pq.ParquetWriter(
        stream,
        SCHEMA,
        compression="zstd",
        compression_level=1,
        use_dictionary=_NAMES,
        column_encoding=dict.fromkeys(_NUMBERS, "DELTA_BINARY_PACKED"),
        write_statistics=[*_NAMES, *_NUMBERS],
        write_page_index=True,
        sorting_columns=[pq.SortingColumn(SCHEMA.get_field_index(name)) for name in ("session", "seq")],
    )


def read_ranges(target: ExportTarget, file: DataFile) -> pa.Table:
    """Read the seq ranges that a data file covers. Raises `FileNotFoundError`, or `pyarrow.ArrowInvalid` if they are
    damaged."""
    data = read_ranges_bytes(target, file)
    if data is None:
        raise FileNotFoundError(f"{file.ranges}, which lists its seq ranges, is gone")
    try:
        ranges = pa.ipc.open_file(data).read_all()
        ranges.validate(full=True)
    except pa.lib.ArrowException as error:
        raise pa.ArrowInvalid(str(error)) from None
    if not ranges.schema.equals(RANGES) or any(column.null_count for column in ranges.columns):
        raise pa.ArrowInvalid("it has no valid table of seq ranges")
    if (messages := messages_in(ranges)) != file.rows:
        raise pa.ArrowInvalid(f"its seq ranges cover {counted(messages, 'message')}, but the manifest lists {file.rows}")
    return ranges
