"""Writes an export's data files, and applies edits and deletions to those of earlier runs.

Rows are sorted by session, then by seq. Each row group has statistics and a page index, so that readers can skip rows.

An edited file is rewritten under the same name, and then reads like a new export: an erased body is null, its headers are
empty, and deleted rows are gone. Only the edited bodies come from the stores, which may have trimmed the other messages since.
Rows are found by their own session and seq, so an interrupted change can be applied again. A missing file is skipped, because
users may delete data files after loading them elsewhere.
"""

import asyncio
import contextlib
from collections.abc import Callable, Mapping
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from trilogue.actors.protocol.errors import TrilogueError
from trilogue.actors.protocol.limits import Limits
from trilogue.client.pages.columns import HEADERS, SCHEMA, joined_tables, with_headers_column
from trilogue.client.pages.message_page import MessagePage
from trilogue.cluster.terminal import one_line
from trilogue.data_tools.export.formats import write_ranges
from trilogue.data_tools.export.manifest import DataFile, Ranges, per_row, rows_of
from trilogue.data_tools.export.target import ExportTarget, file_rows, parquet_writer
from trilogue.wire import ReaderBatch


class FileWriter:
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
        self.ranges = Ranges()
        self._writing: asyncio.Task[None] | None = None
        self.rows = self.body_bytes = 0
        self._begin_row_group()

    def _begin_row_group(self) -> None:
        self._part: list[pa.Table] = []
        self._part_rows = self._part_bytes = 0

    def take(self, batches: list[ReaderBatch]) -> None:
        self.ranges.take(batches)
        self._part.append(table := MessagePage(batches).table().cast(SCHEMA))
        self._part_rows += table.num_rows
        self._part_bytes += table["body"].nbytes + table["headers"].chunk(0).values.nbytes
        self.rows += table.num_rows
        self.body_bytes += table["body"].nbytes

    @property
    def has_full_row_group(self) -> bool:
        return self._part_rows >= self._limits.part_rows_max or self._part_bytes >= self._limits.part_bytes

    @property
    def is_full(self) -> bool:
        return (
            self.rows >= self._limits.export_file_rows_max
            or self.body_bytes >= self._limits.export_file_bytes
            or self.ranges.count >= self._limits.export_file_ranges_max
        )

    async def write_part(self) -> None:
        """Wait for the previous row group to be written, then start writing the current one."""
        await self._written()
        part = self._part
        rows = self._part_rows
        self._begin_row_group()

        def write() -> None:
            if self._parquet is None:
                self._parquet = parquet_writer(self._stack.enter_context(self._target.writing(self._path)))
            self._parquet.write_table(file_rows(joined_tables(part)), row_group_size=rows)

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
        write_ranges(self._target, self._ranges_path, ranges := self.ranges.table)
        counts = self.rows, self.body_bytes, self.ranges.sessions
        first, last = ranges["session"][0].as_py(), ranges["session"][-1].as_py()
        return DataFile(self._path, self._ranges_path, self._partition, *counts, first, last)

    async def discard(self, error: BaseException) -> None:
        with contextlib.suppress(Exception):
            await self._written()
        with contextlib.suppress(Exception):
            if self._parquet is not None:
                self._parquet.close()
        with contextlib.suppress(type(error)):
            self._stack.__exit__(type(error), error, error.__traceback__)


type Bodies = dict[str, dict[int, bytes | None]]
"""Maps each session name to {seq: current body, or None if erased}."""


def edit_file(target: ExportTarget, file: DataFile, ranges: pa.Table, bodies: Bodies, check: Callable[[], None]) -> int:
    """Rewrite the file with the edited `bodies`, and return the number of its messages that were replaced.

    `check` is called just before the file is replaced, and may raise.
    """

    def edited(rows: pa.Table) -> pa.Table:
        places = enumerate(rows_of(rows.select(["session", "seq"])))
        by_row = {row: bodies[session][seq] for row, (session, seq) in places if seq in bodies.get(session, ())}
        if not by_row:
            return rows
        new = [by_row.get(row, body) for row, body in enumerate(rows["body"].to_pylist())]
        headers = [one if body is not None else () for body, one in zip(new, rows["headers"].to_pylist(), strict=True)]
        rows = rows.drop_columns(["body", "headers"]).append_column("body", pa.array(new, pa.binary()))
        return rows.append_column("headers", pa.array(headers, HEADERS))

    count = sum(first <= seq <= last for session, first, last in rows_of(ranges) for seq in bodies.get(session, ()))
    if count:
        _rewrite(target, file, edited, check)
    return count


def delete_rows(target: ExportTarget, file: DataFile, deleted: Mapping[str, int], check: Callable[[], None]) -> int:
    """Rewrite the file without each session's messages up to the seq in `deleted`. Return the size of the remaining bodies."""
    body_bytes = 0

    def remaining(rows: pa.Table) -> pa.Table:
        nonlocal body_bytes
        rows = rows.filter(pc.greater(rows["seq"], per_row(rows, deleted)))
        body_bytes += pc.sum(pc.binary_length(rows["body"])).as_py() or 0
        return rows

    _rewrite(target, file, remaining, check)
    return body_bytes


def _rewrite(target: ExportTarget, file: DataFile, change: Callable[[pa.Table], pa.Table], check: Callable[[], None]) -> None:
    try:
        old = target.open_input(file.path)
    except FileNotFoundError:
        return
    try:
        with old, target.writing(file.path, lambda _: check()) as new, parquet_writer(new) as writer:
            parquet = pq.ParquetFile(old)
            for number in range(parquet.num_row_groups):
                rows = file_rows(change(with_headers_column(parquet.read_row_group(number))))
                if rows.num_rows:
                    writer.write_table(_without_unused_names(rows), row_group_size=rows.num_rows)
    except (pa.ArrowException, KeyError) as error:
        text = f"{file.path} in {target.name} has messages that were edited or deleted since, but cannot be read"
        raise TrilogueError(f"{text} ({one_line(error)}): remove that file, or export into another directory") from None


def _without_unused_names(rows: pa.Table) -> pa.Table:
    """Rebuild the dictionaries, because Parquet would store the names of removed rows too."""
    for at, field in enumerate(rows.schema):
        if pa.types.is_dictionary(field.type):
            rows = rows.set_column(at, field, rows[at].cast(pa.string()).dictionary_encode())
    return rows
