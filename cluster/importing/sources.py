"""Opens the input of an import, recognizes its format by its content, and yields its records. The input is never changed."""

from __future__ import annotations

import codecs
import gzip
import io
import os
import zlib
from collections.abc import Iterator
from itertools import chain
from typing import Any, Final, NamedTuple

import pyarrow as pa
import pyarrow.parquet as pq

from trilogue.actors.protocol.errors import UsageError, counted
from trilogue.actors.protocol.limits import MIB
from trilogue.actors.text_files import detect_encoding
from trilogue.cluster.export.formats import read_manifest
from trilogue.cluster.export.manifest import is_read
from trilogue.cluster.export.target import ExportTarget
from trilogue.cluster.importing.rows import Findings, Microseconds, RowParser
from trilogue.cluster.importing.text_tables import TITLE_LINES_MAX, Records, Unreadable, csv_records, json_records, lines_of

BATCH_BYTES: Final = 8 * MIB
BATCH_ROWS_MAX: Final = 1024
_UNSUPPORTED: Final = {
    b"PK\x03\x04": "a ZIP archive or a spreadsheet: unpack it, or save it as CSV",
    b"\xd0\xcf\x11\xe0": "a spreadsheet: save it as CSV",
    b"\x28\xb5\x2f\xfd": "compressed with zstd: decompress it first",
    b"\xfd7zXZ": "compressed with xz: decompress it first",
    b"BZh9": "compressed with bzip2: decompress it first",
}


class InputFile(NamedTuple):
    """The records of one file. Errors locate a record by `label` followed by the record's number."""

    label: str
    records: Records


class Source:
    """An export (a directory or URL), or a single file. "-" is standard input."""

    def __init__(self, where: str, encoding: str | None, parser: RowParser, findings: Findings) -> None:
        if not where:
            raise UsageError("the path is empty: name an export or a file")
        try:
            self._encoding = encoding and codecs.lookup(encoding).name
            io.TextIOWrapper(io.BytesIO(), self._encoding)  # This refuses codecs that are not for text.
        except LookupError:
            raise UsageError(f"there is no text encoding {encoding!r}: name one such as utf-8 or cp1252") from None
        self._where = where
        self._parser = parser
        self._findings = findings
        self.is_export = "://" in where or os.path.isdir(where)

    def files(self) -> Iterator[InputFile]:
        """Yield the files. The caller must finish each one before the next. Raises `Unreadable`, `UsageError` or `OSError`."""
        if self.is_export:
            yield from self._export_files()
            return
        with open(0 if self._where == "-" else self._where, "rb", closefd=self._where != "-") as file:
            if file.peek(4).startswith(b"PAR1"):
                yield InputFile("row", self._parquet_records(file, "the file"))
            else:
                yield InputFile("line", self._text_records(file))

    def _export_files(self) -> Iterator[InputFile]:
        target = ExportTarget.open(self._where)
        manifest = read_manifest(target)
        if manifest is None:
            raise UsageError(f"{self._where} has no manifest: name a directory that `trilogue export` wrote, or a local file")
        for path in sorted(filter(is_read, target.files() - manifest.names)):
            self._findings.note(f"{path} is not imported, because the export's manifest does not list it")
        for entry in manifest.files:
            try:
                file = target.open_input(entry.path)
            except FileNotFoundError:
                raise Unreadable(entry.path, "this file of the export is missing: export into a new directory") from None
            with file:
                yield InputFile(f"{entry.path}, row", self._parquet_records(file, entry.path, entry.rows))

    def _parquet_records(self, file: Any, name: str, expected_rows: int | None = None) -> Records:
        try:
            parquet = pq.ParquetFile(file, buffer_size=MIB, pre_buffer=False, page_checksum_verification=True)
            if expected_rows not in (None, rows := parquet.metadata.num_rows):
                raise Unreadable(name, f"it has {counted(rows, 'row')}, but the manifest lists {expected_rows}")
            wanted = [*dict.fromkeys(self._parser.layout(tuple(parquet.schema_arrow.names)).values())]
            yield from enumerate(self._parquet_rows(parquet, wanted), 1)
        except (pa.ArrowException, OSError) as error:
            raise Unreadable(name, f"it is not readable as Parquet, and may be incomplete ({error})") from None
        except (ValueError, OverflowError) as error:
            raise Unreadable(name, error) from None

    def _parquet_rows(self, parquet: Any, wanted: list[str]) -> Iterator[dict[str, Any]]:
        for group in range(parquet.num_row_groups):
            size = parquet.metadata.row_group(group)
            batch_rows = min(BATCH_ROWS_MAX, 1 + BATCH_BYTES * size.num_rows // max(size.total_byte_size, 1))
            for batch in parquet.iter_batches(batch_rows, [group], wanted, use_threads=False):
                columns = [self._values(batch[name]) for name in wanted]
                yield from (dict(zip(wanted, values, strict=True)) for values in zip(*columns, strict=True))

    def _values(self, column: pa.Array) -> list[Any]:
        if pa.types.is_dictionary(column.type):
            column = column.dictionary_decode()
        if pa.types.is_map(column.type):
            return [None if pairs is None else dict(pairs) for pairs in column.to_pylist()]
        if not pa.types.is_timestamp(column.type):
            return [*column.to_pylist()]
        if column.type.tz is None:
            self._findings.note("times without a time zone were read as UTC", len(column))
        times = column.cast(pa.timestamp("us", column.type.tz), safe=False).cast(pa.int64()).to_pylist()
        return [None if time is None else Microseconds(time) for time in times]

    def _text_records(self, file: io.BufferedReader) -> Records:
        try:
            stream: Any = gzip.GzipFile(fileobj=file) if file.peek(2).startswith(b"\x1f\x8b") else file
            start = stream.peek(8)
            for magic, what in _UNSUPPORTED.items():
                if start.startswith(magic):
                    raise Unreadable("the file", f"it is {what}")
            lines = lines_of(stream, self._encoding or detect_encoding(start))
            top: list[str] = []
            for line in lines:
                top.append(line)
                if line.strip() or len(top) > TITLE_LINES_MAX:
                    break
            else:
                raise Unreadable("the file", "it is empty")
            has_json_name = self._where.lower().removesuffix(".gz").endswith((".jsonl", ".ndjson", ".json"))
            is_json = has_json_name or top[-1].lstrip().startswith(("{", "[{")) or top[-1].strip() == "["
            yield from (json_records if is_json else csv_records)(chain(top, lines), self._parser, self._findings)
        except (EOFError, zlib.error, gzip.BadGzipFile) as error:
            raise Unreadable("the file", f"its gzip data is incomplete or damaged ({error})") from None
