"""Reads Parquet, Arrow IPC (Feather) and ORC files, and converts Arrow values to Python, also for `write_sessions`.

A type is converted in the same way at any depth, whatever pyarrow's version, and with or without pandas. Encodings, such as
dictionaries and runs, leave no trace. A small encoded array may stand for gigabytes, so values are converted one at a time,
unless their decoded size is known.
"""

import errno
import mmap
import shutil
import tempfile
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import ExitStack, suppress
from datetime import timedelta
from functools import partial
from math import inf
from typing import Any, Final, NamedTuple
from uuid import UUID

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from trilogue.actors.protocol.errors import counted
from trilogue.actors.protocol.limits import KIB, MIB
from trilogue.data_tools.importing.findings import Unreadable
from trilogue.data_tools.importing.json_text import Map, NanosecondTime, RepeatedKeys
from trilogue.data_tools.importing.reading import BLOCK_BYTES, BLOCK_ROWS_MAX, Blocks, Reading
from trilogue.data_tools.importing.times import LocalMicroseconds, Microseconds, Rounded

VALUE_BYTES_MAX: Final = 64 * MIB + MIB // 2  # An exported call with the largest arguments fits.
OBJECT_BYTES: Final = 16
"""What each value counts for, in addition to its text or bytes."""
_EXACT_ENDS: Final = {pa.float16(): 2**11, pa.float32(): 2**24}
_EXTENSION_NAME: Final = b"ARROW:extension:name"
_LISTS: Final = (pa.ListType, pa.LargeListType, pa.FixedSizeListType, pa.ListViewType, pa.LargeListViewType)
_BYTES: Final = (pa.string(), pa.large_string(), pa.binary(), pa.large_binary())
type _Convert = Callable[[Any], Any]


class ValueReader:
    def __init__(self, field: pa.Field) -> None:
        self._name = field.name
        self._convert = self._of_field(field)
        self._size_bytes = 0
        self._is_plain = _is_plain(field, is_column=True)

    def read_some(self, array: pa.Array, size_bytes: int) -> list[Any]:
        """Return the first values, up to about this decoded size. Only a bad first one raises an error, as in `read`."""
        if self._is_plain:
            some = array
            while len(some) and _decoded_bytes(some) > size_bytes:
                some = some[: len(some) // 2]
            with suppress(ValueError):  # Invalid UTF-8, whose row is found below.
                if values := _plain_values(some):
                    return values
        values = []
        for scalar in array:
            try:
                values.append(self.read(scalar))
            except ValueError:
                if values:
                    break
                raise
            if (size_bytes := size_bytes - self._size_bytes) <= 0:
                break
        return values

    def read(self, scalar: pa.Scalar) -> Any:
        """Return the value. Raises `ValueError` if it is too large, or outside Python's range."""
        self._size_bytes = 0
        try:
            return self._convert(scalar)
        except OverflowError as error:
            raise ValueError(f"the column {self._name!r} has a time that is out of range ({error})") from None

    def _of_field(self, field: pa.Field) -> _Convert:
        # If pyarrow does not know an extension type, it leaves the name in the field.
        return self._of(field.type, (field.metadata or {}).get(_EXTENSION_NAME, b"").decode(errors="replace"))

    def _of(self, kind: pa.DataType, extension: str = "") -> _Convert:
        convert = self._of_valid(kind, extension)

        def counting(scalar: Any) -> Any:
            value = convert(scalar) if scalar is not None and scalar.is_valid else None
            self._size_bytes += OBJECT_BYTES + (len(value) if isinstance(value, str | bytes) else 0)
            if self._size_bytes > VALUE_BYTES_MAX:
                raise ValueError(f"a value in the column {self._name!r} decodes to more than {VALUE_BYTES_MAX // MIB} MiB")
            return value

        return counting

    def _of_valid(self, kind: pa.DataType, extension: str) -> _Convert:
        if isinstance(kind, pa.ExtensionType) and kind.__arrow_ext_scalar_class__() is not pa.ExtensionScalar:
            return _as_py  # Only its class can read such a type, as with Ray Data's column of Python objects.
        if isinstance(kind, pa.BaseExtensionType):
            stored = self._of_valid(kind.storage_type, kind.extension_name)
            return lambda scalar: stored(scalar.value)
        if isinstance(kind, pa.DictionaryType | pa.RunEndEncodedType):
            decoded = self._of(kind.value_type)
            return lambda scalar: decoded(scalar.value)
        if isinstance(kind, pa.UnionType):
            members = dict(zip(kind.type_codes, map(self._of_field, kind), strict=True))
            return lambda scalar: members[scalar.type_code](scalar.value)
        if isinstance(kind, pa.MapType):
            key, item = self._of_field(kind.key_field), self._of_field(kind.item_field)
            return lambda scalar: _map_of(scalar.values, key, item)
        if isinstance(kind, _LISTS):
            element = self._of_field(kind.value_field)
            return lambda scalar: [*map(element, scalar.values)]
        if isinstance(kind, pa.StructType):
            fields = {field.name: self._of_field(field) for field in kind}
            if len(fields) < kind.num_fields:
                raise ValueError(f"a struct in the column {self._name!r} has several fields of one name: rename them")
            return lambda scalar: {name: one(scalar[k]) for k, (name, one) in enumerate(fields.items())}
        return _of_leaf(kind, extension)


def _is_plain(field: pa.Field, *, is_column: bool = False) -> bool:
    """Return whether pyarrow converts the field's values as `ValueReader` does, and their decoded size is known."""
    kind = field.type
    if _EXTENSION_NAME in (field.metadata or ()):
        return False
    if isinstance(kind, pa.StructType) or type(kind) in (pa.ListType, pa.LargeListType):
        return bool(kind.num_fields) and all(_is_plain(kind.field(k)) for k in range(kind.num_fields))
    if is_column and isinstance(kind, pa.MapType):
        return kind.key_type in _BYTES and _is_plain(kind.key_field) and _is_plain(kind.item_field)
    if is_column and isinstance(kind, pa.DictionaryType):
        return kind.value_type in _BYTES
    is_tiny = kind in (pa.null(), pa.bool_())  # Any number of them fits into a small list.
    return is_column if is_tiny else kind in _BYTES or kind == pa.float64() or pa.types.is_integer(kind)


def _decoded_bytes(array: pa.Array) -> int:
    if isinstance(array, pa.DictionaryArray):
        return int(pc.sum(pc.binary_length(array.dictionary).take(array.indices)).as_py() or 0)
    return int(array.nbytes)


def _plain_values(array: pa.Array) -> list[Any]:
    """Convert an array whose decoded size is small."""
    values: list[Any] = (array.dictionary_decode() if isinstance(array, pa.DictionaryArray) else array).to_pylist()
    return [None if pairs is None else _unique(pairs) for pairs in values] if isinstance(array, pa.MapArray) else values


def _unique(pairs: list[tuple[Any, Any]]) -> Any:
    return found if len(found := Map(pairs)) == len(pairs) else pairs


def _as_py(scalar: pa.Scalar) -> Any:
    return scalar.as_py()


def _map_of(entries: pa.StructArray, key: _Convert, item: _Convert) -> Any:
    """Return a dict, or the list of pairs if a JSON object cannot hold them all."""
    pairs = [*zip(map(key, entries.field(0)), map(item, entries.field(1)), strict=True)]
    return pairs if any(isinstance(name, dict | list) for name, _ in pairs) else _unique(pairs)


def as_column(value: Any) -> Any:
    """Mark a map that is a whole column of a file (``old_json``)."""
    if isinstance(value, list):
        return value if any(isinstance(name, dict | list) for name, _ in value) else RepeatedKeys(value)
    return value if value is None else dict(value)


def _of_leaf(kind: pa.DataType, extension: str) -> _Convert:
    if extension == "arrow.uuid" and kind == pa.binary(16):
        return lambda scalar: UUID(bytes=scalar.as_py())
    if extension == "arrow.bool8":
        return lambda scalar: bool(scalar.as_py())
    if pa.types.is_floating(kind) and (exact_end := _EXACT_ENDS.get(kind)):
        return lambda scalar: number if not exact_end <= abs(number := float(scalar.as_py())) < inf else Rounded(number)
    if getattr(kind, "unit", None) != "ns":
        return _as_py
    if pa.types.is_duration(kind):
        return lambda scalar: timedelta(microseconds=scalar.value // 1000)
    coarse = pa.timestamp("us", kind.tz) if pa.types.is_timestamp(kind) else pa.time64("us")
    return lambda scalar: _time_of(scalar.value, coarse)


def _time_of(value_ns: int, coarse: pa.DataType) -> Any:
    value_us, rest_ns = divmod(value_ns, 1000)
    value = pa.scalar(value_us, coarse).as_py()
    return NanosecondTime(value, rest_ns) if rest_ns else value


BATCH_ROWS: Final = 16
"""No metadata give the decoded size of the next rows, so a batch must be small even if each row has the largest body."""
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
type _Batch = dict[str, pa.Array]


class _Table(NamedTuple):
    schema: pa.Schema
    rows: int  # 0 if the number is unknown
    batches: Callable[[list[str]], Iterable[_Batch]]  # Yields the given columns.
    in_utc: Collection[str] = ()  # The columns whose times are in UTC, although their type has no zone.
    release: Callable[[], object] = int  # Frees the memory of the rows that were converted.


def typed_format(start: bytes) -> str | None:
    if start.startswith(b"ORC") and min(start) < ord("\t"):  # A CSV file may start with these letters.
        return ORC
    return PARQUET if start.startswith(b"PAR1") else ARROW if start.startswith((_IPC_FILE, _IPC_STREAM)) else None


def arrow_records(
    file: Any, kind: str, reading: Reading, *, is_seekable: bool = True, expected_rows: int | None = None
) -> Blocks:
    """Yield the rows of a file of this format. Raises `Unreadable`, or `OSError` if `TMPDIR` is full."""
    with ExitStack() as stack:
        if kind != PARQUET or not is_seekable:
            copy = stack.enter_context(tempfile.TemporaryFile())
            shutil.copyfileobj(file, copy)
            copy.seek(0)
            file = copy
        yield from _records(file, kind, reading, expected_rows)


def _records(file: Any, kind: str, reading: Reading, expected_rows: int | None) -> Blocks:
    number = 0
    try:
        table = _arrow(file) if kind == ARROW else _parquet(file) if kind == PARQUET else _orc(file)
        if expected_rows not in (None, table.rows):
            raise Unreadable(reading.at(), f"it has {counted(table.rows, 'row')}, but the manifest lists {expected_rows}")
        if not (table.schema.names or reading.is_alone):  # Ray Data writes such a file for an empty block.
            return
        reading.fraction = lambda: number / table.rows if table.rows else 0
        wanted = reading.wanted(tuple(table.schema.names)) or table.schema.names[:1]  # Rows of mere defaults count too.
        places = reading.columns.layout(reading.names(tuple(table.schema.names))).places
        uses: defaultdict[str, list[str]] = defaultdict(list)
        for field, place in places.items():
            uses[place.column].append(field)
        readers = [_reader(table.schema.field(name), uses[name], reading, is_utc=name in table.in_utc) for name in wanted]
        for batch in table.batches(wanted) if wanted else ():
            start, rows = number, len(next(iter(batch.values())))
            while (at := number - start) < rows:
                count, columns = min(BLOCK_ROWS_MAX, rows - at), {}
                try:
                    for name, read in zip(wanted, readers, strict=True):
                        columns[name] = read(batch[name].slice(at, count))
                        count = len(columns[name])
                except ValueError as error:
                    raise Unreadable(reading.at(f"row {number + 1}"), error) from None
                table.release()
                unread = dict.fromkeys(table.schema.names, (None,) * count)
                numbers = range(number + 1, (number := number + count) + 1)
                yield reading.block_of(numbers, {**unread, **{name: values[:count] for name, values in columns.items()}})
    except (pa.ArrowException, OSError) as error:
        if getattr(error, "errno", None) in (errno.ENOSPC, errno.EDQUOT):
            raise
        raise Unreadable(reading.at(), f"it is not readable as {kind}, and may be incomplete ({error})") from None
    except (ValueError, OverflowError) as error:
        raise Unreadable(reading.at(), error) from None


def _reader(field: pa.Field, uses: list[str], reading: Reading, *, is_utc: bool) -> Callable[[pa.Array], list[Any]]:
    """Return the reader of a column that holds the fields `uses`. It converts the first values, as `read_some` does."""
    read = partial(ValueReader(field).read_some, size_bytes=BLOCK_BYTES)
    are_kept = [one in reading.columns.kept for one in uses]
    if all(are_kept):
        return read
    is_encoded = pa.types.is_dictionary(field.type)
    kind = field.type.value_type if is_encoded else field.type
    if pa.types.is_map(kind):
        return lambda array: [*map(as_column, read(array))]
    if not pa.types.is_timestamp(kind):
        return read
    unit_ns, time_of = _NANOSECONDS[kind.unit], Microseconds if is_utc or kind.tz is not None else LocalMicroseconds

    def read_times(array: pa.Array) -> list[Any]:
        numbers = (array.dictionary_decode() if is_encoded else array).cast(pa.int64()).to_pylist()
        times = [None if number is None else time_of(number * unit_ns // 1000) for number in numbers]
        if not any(are_kept):
            return times
        values = read(array)
        for time_us, value in zip(times, values, strict=False):
            if time_us is not None:
                time_us.exact = value
        return times[: len(values)]

    return read_times


def _columns(batch: pa.RecordBatch, names: list[str]) -> _Batch:
    return {name: batch[name] for name in names}


def _joined(batches: Iterable[pa.RecordBatch], names: list[str]) -> Iterator[_Batch]:
    """Join small batches, because each one takes time to convert."""

    def whole() -> _Batch:
        table = pa.Table.from_batches(small)
        small.clear()
        return {name: pa.concat_arrays(table[name].chunks) for name in names}

    small: list[pa.RecordBatch] = []
    rows = size_bytes = 0
    for batch in batches:
        rows, size_bytes = rows + batch.num_rows, size_bytes + batch.get_total_buffer_size()
        if rows <= BLOCK_ROWS_MAX and size_bytes <= BLOCK_BYTES:
            small.append(batch)
            continue
        if small:
            yield whole()
        if (size_bytes := batch.get_total_buffer_size()) > BLOCK_BYTES:
            yield _columns(batch, names)
            rows = size_bytes = 0
        else:
            small.append(batch)
            rows = batch.num_rows
    if small:
        yield whole()


def _aligned(readers: list[Iterator[_Batch]]) -> Iterator[_Batch]:
    """Combine the batches of several readers, which have different columns of the same rows."""
    rests: list[_Batch | None] = [None] * len(readers)
    while True:
        parts = [one for rest, reader in zip(rests, readers, strict=True) if (one := rest or next(reader, None))]
        if len(parts) < len(readers):
            if parts:
                raise pa.ArrowInvalid("its columns have different lengths")
            return
        lengths = [len(next(iter(part.values()))) for part in parts]
        rows = min(lengths)
        yield {name: array[:rows] for part in parts for name, array in part.items()}
        rests = [
            {name: array[rows:] for name, array in part.items()} if length > rows else None
            for part, length in zip(parts, lengths, strict=True)
        ]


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

    def together(names: list[str], *, has_dictionaries: bool, is_small: bool) -> Iterator[pa.RecordBatch]:
        own = opened(parquet.metadata)  # The batch size belongs to the reader.
        for group in range(own.num_row_groups):
            for batch in own.iter_batches(BLOCK_ROWS_MAX if is_small else BATCH_ROWS, [group], names, use_threads=False):
                if has_dictionaries and not is_small:
                    # pyarrow copies a nested dictionary as a whole into each batch, so a large one needs fewer batches.
                    rows = max(map(_dictionary_bytes, batch.columns)) // DICTIONARY_BYTES_PER_ROW
                    own.reader.set_batch_size(min(max(rows, BATCH_ROWS), BLOCK_ROWS_MAX))
                yield batch

    def batches(wanted: list[str]) -> Iterator[_Batch]:
        # Opening a reader takes time for each column of the file, so the columns of one kind share a reader.
        kinds: defaultdict[tuple[bool, bool], list[str]] = defaultdict(list)
        for name in wanted:
            kind = schema.field(name).type
            kinds[_has_dictionary(kind), pa.types.is_dictionary(kind) or pa.types.is_primitive(kind)].append(name)
        readers = []
        for (has_any, is_small), names in kinds.items():
            found = together(names, has_dictionaries=has_any, is_small=is_small)
            readers.append(map(partial(_columns, names=names), found) if has_any or is_small else _joined(found, names))
        return _aligned(readers)

    parquet = opened()
    schema = parquet.schema_arrow
    is_from_spark = any(key.startswith(b"org.apache.spark.") for key in parquet.metadata.metadata or ())
    in_utc = {column.path for column in parquet.schema if column.physical_type == "INT96"} if is_from_spark else ()
    return _Table(schema, parquet.metadata.num_rows, batches, in_utc)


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

    def validated(wanted: list[str]) -> Iterator[_Batch]:
        for batch in batches:
            for name in wanted:
                batch[name].validate(full=batch[name].get_total_buffer_size() <= VALIDATED_BYTES_MAX)
            yield _columns(batch, wanted)
        if not is_file and source.read(1):
            raise pa.ArrowInvalid("there is data after the end of the stream: put each stream into its own file")

    # Without that advice, the pages that were read stay resident.
    return _Table(reader.schema, 0, validated, release=partial(mapped.madvise, mmap.MADV_DONTNEED))


def _orc(file: Any) -> _Table:
    # `pyarrow.orc` reads only whole stripes. The scanner reads in threads that may outlive an error, so it gets no Python file.
    from pyarrow import dataset

    part = dataset.OrcFileFormat().make_fragment(pa.OSFile(f"/dev/fd/{file.fileno()}"))

    def batches(wanted: list[str]) -> Iterator[_Batch]:
        return _joined(part.to_batches(columns=wanted, batch_size=ORC_BATCH_ROWS, batch_readahead=0, use_threads=False), wanted)

    return _Table(part.physical_schema, part.count_rows(), batches)
