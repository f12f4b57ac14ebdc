"""Reads the typed formats that pyarrow knows, in batches of bounded size: Parquet, Arrow IPC (Feather) and ORC."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, Final, NamedTuple

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from trilogue.actors.protocol.errors import counted
from trilogue.actors.protocol.limits import MIB
from trilogue.cluster.importing.findings import Unreadable
from trilogue.cluster.importing.reading import Reading, Records
from trilogue.cluster.importing.times import NO_ZONE, Microseconds

BATCH_BYTES: Final = 8 * MIB
BATCH_ROWS_MAX: Final = 1024
FLOAT32_EXACT_END: Final = 2**24
PARQUET: Final = "Parquet"
ARROW: Final = "Arrow"
ORC: Final = "ORC"


class _Table(NamedTuple):
    names: list[str]
    rows: int  # 0 if the number is unknown
    batches: Callable[[list[str]], Iterator[pa.RecordBatch]]  # Reads at least the given columns.


def typed_format(start: bytes) -> str | None:
    """Return the format of a file that starts with these bytes, or None if it is none of the typed ones."""
    if start.startswith(b"ORC") and min(start) < ord("\t"):  # A CSV file may start with these letters.
        return ORC
    return PARQUET if start.startswith(b"PAR1") else ARROW if start.startswith(b"ARROW1") else None


def arrow_records(file: Any, kind: str, reading: Reading, expected_rows: int | None = None) -> Records:
    """Yield the rows of a seekable file of this format. Raises `Unreadable`."""
    number = 0
    try:
        table = {PARQUET: _parquet, ARROW: _arrow, ORC: _orc}[kind](file)
        if expected_rows not in (None, table.rows):
            raise Unreadable(reading.at(), f"it has {counted(table.rows, 'row')}, but the manifest lists {expected_rows}")
        if not (table.names or reading.is_alone):  # Ray Data writes such a file for an empty block.
            return
        reading.fraction = lambda: number / table.rows if table.rows else 0
        wanted = reading.wanted(tuple(table.names))
        unread = dict.fromkeys(table.names)
        for whole in table.batches(wanted):
            for at in range(0, whole.num_rows, BATCH_ROWS_MAX):
                columns = [_values(whole[name].slice(at, BATCH_ROWS_MAX), name, reading) for name in wanted]
                for values in zip(*columns, strict=True):
                    number += 1
                    record = unread.copy()
                    record.update(zip(wanted, values, strict=True))
                    yield number, reading.completed(record)
    except (pa.ArrowException, OSError) as error:
        raise Unreadable(reading.at(), f"it is not readable as {kind}, and may be incomplete ({error})") from None
    except (ValueError, OverflowError) as error:
        raise Unreadable(reading.at(), error) from None


def _parquet(file: Any) -> _Table:
    parquet = pq.ParquetFile(
        file, buffer_size=MIB, pre_buffer=False, page_checksum_verification=True, coerce_int96_timestamp_unit="us"
    )

    def batches(wanted: list[str]) -> Iterator[pa.RecordBatch]:
        for group in range(parquet.num_row_groups):
            size = parquet.metadata.row_group(group)
            batch_rows = min(BATCH_ROWS_MAX, 1 + BATCH_BYTES * size.num_rows // max(size.total_byte_size, 1))
            yield from parquet.iter_batches(batch_rows, [group], wanted, use_threads=False)

    return _Table(parquet.schema_arrow.names, parquet.metadata.num_rows, batches)


def _arrow(file: Any) -> _Table:
    reader = pa.ipc.open_file(file)
    return _Table(reader.schema.names, 0, lambda _: map(reader.get_batch, range(reader.num_record_batches)))


def _orc(file: Any) -> _Table:
    from pyarrow import orc

    reader = orc.ORCFile(file)
    return _Table(
        reader.schema.names, reader.nrows, lambda wanted: (reader.read_stripe(k, wanted) for k in range(reader.nstripes))
    )


def _values(column: pa.Array, name: str, reading: Reading) -> list[Any]:
    if pa.types.is_dictionary(column.type):
        column = column.dictionary_decode()
    if pa.types.is_map(column.type):
        return [None if pairs is None else dict(pairs) for pairs in column.to_pylist()]
    if pa.types.is_float32(column.type) and (pc.max(pc.abs(column)).as_py() or 0) >= FLOAT32_EXACT_END:
        raise ValueError(f"the column {name!r} has 32-bit floats that have lost digits: write it as text or as integers")
    if not pa.types.is_timestamp(column.type):
        return [*column.to_pylist()]
    if column.type.tz is None:
        reading.findings.note(NO_ZONE, len(column))
    times = column.cast(pa.timestamp("us", column.type.tz), safe=False).cast(pa.int64()).to_pylist()
    return [None if time is None else Microseconds(time) for time in times]
