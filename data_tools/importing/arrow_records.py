"""Reads the typed formats that pyarrow knows, a few rows at a time: Parquet, Arrow IPC (Feather) and ORC."""

from __future__ import annotations

import errno
import mmap
import shutil
import tempfile
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import ExitStack
from itertools import chain
from typing import Any, Final, NamedTuple

import pyarrow as pa
import pyarrow.parquet as pq

from trilogue.actors.protocol.errors import counted
from trilogue.actors.protocol.limits import KIB, MIB
from trilogue.data_tools.importing.arrow_values import ValueReader, as_column
from trilogue.data_tools.importing.findings import Unreadable
from trilogue.data_tools.importing.reading import Reading, Records
from trilogue.data_tools.importing.times import Microseconds

BATCH_ROWS: Final = 16
"""No metadata give the decoded size of the next rows, so a batch must be small even if each row has the largest body."""
BATCH_ROWS_MAX: Final = 1024
ORC_BATCH_ROWS: Final = 4  # Its scanner reads many batches ahead, even without `batch_readahead`.
DICTIONARY_BYTES_PER_ROW: Final = 4 * KIB
VALIDATED_BYTES_MAX: Final = 16 * MIB
"""Only smaller IPC columns are validated in full, because that brings all of a column into memory."""
PARQUET: Final = "Parquet"
ARROW: Final = "Arrow"
ORC: Final = "ORC"
_IPC_FILE: Final = b"ARROW1"
_IPC_STREAM: Final = b"\xff\xff\xff\xff"
_NANOSECONDS: Final = {"s": 10**9, "ms": 10**6, "us": 1000, "ns": 1}


class _Table(NamedTuple):
    schema: pa.Schema
    rows: int  # 0 if the number is unknown
    scalars: Callable[[list[str]], Iterable[tuple[pa.Scalar, ...]]]  # Yields the given columns of each row.
    in_utc: Collection[str] = ()  # The columns whose times are in UTC, although their type has no zone.


def typed_format(start: bytes) -> str | None:
    """Return the format of a file that starts with these bytes, or None if it is none of the typed ones."""
    if start.startswith(b"ORC") and min(start) < ord("\t"):  # A CSV file may start with these letters.
        return ORC
    return PARQUET if start.startswith(b"PAR1") else ARROW if start.startswith((_IPC_FILE, _IPC_STREAM)) else None


def arrow_records(
    file: Any, kind: str, reading: Reading, *, is_seekable: bool = True, expected_rows: int | None = None
) -> Records:
    """Yield the rows of a file of this format. Raises `Unreadable`, or `OSError` if `TMPDIR` is full."""
    with ExitStack() as stack:
        if kind != PARQUET or not is_seekable:
            copy = stack.enter_context(tempfile.TemporaryFile())
            shutil.copyfileobj(file, copy)
            copy.seek(0)
            file = copy
        yield from _records(file, kind, reading, expected_rows)


def _records(file: Any, kind: str, reading: Reading, expected_rows: int | None) -> Records:
    number = 0
    try:
        table = _arrow(file) if kind == ARROW else _parquet(file) if kind == PARQUET else _orc(file)
        if expected_rows not in (None, table.rows):
            raise Unreadable(reading.at(), f"it has {counted(table.rows, 'row')}, but the manifest lists {expected_rows}")
        if not (table.schema.names or reading.is_alone):  # Ray Data writes such a file for an empty block.
            return
        reading.fraction = lambda: number / table.rows if table.rows else 0
        wanted = reading.wanted(tuple(table.schema.names))
        places = reading.columns.layout(reading.names(tuple(table.schema.names))).places
        uses: defaultdict[str, list[str]] = defaultdict(list)
        for field, place in places.items():
            uses[place.column].append(field)
        readers = [_reader(table.schema.field(name), uses[name], reading, is_utc=name in table.in_utc) for name in wanted]
        unread = dict.fromkeys(table.schema.names)
        for number, scalars in enumerate(table.scalars(wanted), 1):
            record = unread.copy()
            try:
                for name, read, scalar in zip(wanted, readers, scalars, strict=True):
                    record[name] = read(scalar)
            except ValueError as error:
                raise Unreadable(reading.at(f"row {number}"), error) from None
            yield number, reading.completed(record)
    except (pa.ArrowException, OSError) as error:
        if getattr(error, "errno", None) in (errno.ENOSPC, errno.EDQUOT):
            raise
        raise Unreadable(reading.at(), f"it is not readable as {kind}, and may be incomplete ({error})") from None
    except (ValueError, OverflowError) as error:
        raise Unreadable(reading.at(), error) from None


def _reader(field: pa.Field, uses: list[str], reading: Reading, *, is_utc: bool) -> Callable[[pa.Scalar], Any]:
    """Return the reader of a column that holds the fields `uses`."""
    read = ValueReader(field).read
    are_kept = [one in reading.columns.kept for one in uses]
    if all(are_kept):
        return read
    is_encoded = pa.types.is_dictionary(field.type)
    kind = field.type.value_type if is_encoded else field.type
    if pa.types.is_map(kind):
        return lambda scalar: as_column(read(scalar))
    if not pa.types.is_timestamp(kind):
        return read
    unit_ns, has_zone = _NANOSECONDS[kind.unit], is_utc or kind.tz is not None

    def read_time(scalar: pa.Scalar) -> Microseconds | None:
        decoded = scalar.value if is_encoded and scalar.is_valid else scalar
        if not decoded.is_valid:
            return None
        time_us = Microseconds(decoded.value * unit_ns // 1000)
        time_us.has_zone = has_zone
        if any(are_kept):
            time_us.exact = read(scalar)
        return time_us

    return read_time


def _rows(batch: pa.RecordBatch, wanted: list[str]) -> Iterator[tuple[pa.Scalar, ...]]:
    return zip(*(batch[name] for name in wanted), strict=True)


def _parquet(file: Any) -> _Table:
    def opened(metadata: pq.FileMetaData | None = None) -> pq.ParquetFile:
        return pq.ParquetFile(
            file,
            metadata=metadata,
            buffer_size=MIB,
            pre_buffer=False,
            page_checksum_verification=True,
            coerce_int96_timestamp_unit="us",
        )

    def together(names: list[str], *, has_dictionaries: bool) -> Iterator[tuple[pa.Scalar, ...]]:
        own = opened(parquet.metadata)  # The batch size belongs to the reader.
        for group in range(own.num_row_groups):
            for batch in own.iter_batches(BATCH_ROWS, [group], names, use_threads=False):
                # pyarrow copies a categorical column's whole dictionary into each batch, so a large one needs fewer batches.
                rows = max(map(_dictionary_bytes, batch.columns)) // DICTIONARY_BYTES_PER_ROW if has_dictionaries else 0
                if rows > BATCH_ROWS:
                    own.reader.set_batch_size(min(rows, BATCH_ROWS_MAX))
                yield from _rows(batch, names)

    def scalars(wanted: list[str]) -> Iterator[tuple[pa.Scalar, ...]]:
        # Opening a reader takes time for each column of the file, so the columns of one kind share a reader.
        kinds: defaultdict[tuple[bool, bool], list[str]] = defaultdict(list)
        for name in wanted:
            kind = schema.field(name).type
            kinds[_has_dictionary(kind), pa.types.is_dictionary(kind)].append(name)
        positions = {name: at for at, name in enumerate(chain.from_iterable(kinds.values()))}
        readers = [together(names, has_dictionaries=has_any) for (has_any, _), names in kinds.items()]
        for parts in zip(*readers, strict=True):
            row = [*chain.from_iterable(parts)]
            yield tuple(row[positions[name]] for name in wanted)

    parquet = opened()
    schema = parquet.schema_arrow
    is_from_spark = any(key.startswith(b"org.apache.spark.") for key in parquet.metadata.metadata or ())
    in_utc = {column.path for column in parquet.schema if column.physical_type == "INT96"} if is_from_spark else ()
    return _Table(schema, parquet.metadata.num_rows, scalars, in_utc)


def _has_dictionary(kind: pa.DataType) -> bool:
    return pa.types.is_dictionary(kind) or any(_has_dictionary(kind.field(k).type) for k in range(kind.num_fields))


def _dictionary_bytes(array: pa.Array) -> int:
    if isinstance(array, pa.DictionaryArray):
        return int(array.dictionary.get_total_buffer_size())
    if isinstance(array, pa.StructArray):
        return sum(_dictionary_bytes(array.field(k)) for k in range(array.type.num_fields))
    return _dictionary_bytes(array.values) if hasattr(array, "values") else 0


def _arrow(file: Any) -> _Table:
    mapped = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
    source, options = pa.BufferReader(pa.py_buffer(mapped)), pa.ipc.IpcReadOptions(use_threads=False)
    if is_file := mapped[: len(_IPC_FILE)] == _IPC_FILE:
        reader = pa.ipc.open_file(source, options=options)
        batches = map(reader.get_batch, range(reader.num_record_batches))
    else:
        batches = reader = pa.ipc.open_stream(source, options=options)

    def scalars(wanted: list[str]) -> Iterator[tuple[pa.Scalar, ...]]:
        for batch in batches:
            for name in wanted:
                batch[name].validate(full=batch[name].get_total_buffer_size() <= VALIDATED_BYTES_MAX)
            for number, row in enumerate(_rows(batch, wanted)):
                if not number % BATCH_ROWS:
                    mapped.madvise(mmap.MADV_DONTNEED)  # Otherwise the pages that were read stay resident.
                yield row
        if not is_file and source.read(1):
            raise pa.ArrowInvalid("there is data after the end of the stream: put each stream into its own file")

    return _Table(reader.schema, 0, scalars)


def _orc(file: Any) -> _Table:
    # `pyarrow.orc` reads only whole stripes. The scanner reads in threads that may outlive an error, so it gets no Python file.
    from pyarrow import dataset

    part = dataset.OrcFileFormat().make_fragment(pa.OSFile(f"/dev/fd/{file.fileno()}"))

    def scalars(wanted: list[str]) -> Iterator[tuple[pa.Scalar, ...]]:
        batches = part.to_batches(columns=wanted, batch_size=ORC_BATCH_ROWS, batch_readahead=0, use_threads=False)
        return chain.from_iterable(_rows(batch, wanted) for batch in batches)

    return _Table(part.physical_schema, part.count_rows(), scalars)
