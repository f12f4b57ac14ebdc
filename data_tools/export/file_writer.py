"""Writes one data file of an export, in row groups of bounded size."""

import asyncio
import contextlib
from typing import Any

import pyarrow as pa

from trilogue.actors.protocol.limits import Limits
from trilogue.client.pages.columns import SCHEMA, joined_tables
from trilogue.client.pages.message_page import MessagePage
from trilogue.data_tools.export.columns import file_rows, parquet_writer
from trilogue.data_tools.export.formats import write_ranges
from trilogue.data_tools.export.manifest import DataFile, Ranges
from trilogue.data_tools.export.target import ExportTarget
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
        self._first_session = self._last_session = ""
        self._part: list[pa.Table] = []
        self._part_rows = self._part_bytes = 0
        self._writing: asyncio.Task[None] | None = None
        self.rows = self.body_bytes = 0

    def take(self, batches: list[ReaderBatch]) -> None:
        self._first_session = self._first_session or batches[0].session
        self._last_session = batches[-1].session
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
        self._part = []
        self._part_rows = 0
        self._part_bytes = 0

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
        write_ranges(self._target, self._ranges_path, self.ranges.table)
        return DataFile(
            self._path,
            self._ranges_path,
            self._partition,
            self.rows,
            self.body_bytes,
            self.ranges.sessions,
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
