"""Writes and reads Arrow IPC streams.

- The bytes do not depend on how a table is chunked or sliced, and contain no rows from outside a slice.
- A stream may come from anybody, so all its offsets and texts are validated.
- Arrow runs the code of a registered extension type while it reads a schema, and some such types unpickle. So only Arrow's own
  extension types are accepted, and that is checked before Arrow sees them.
- A few bytes must not stand for a huge table. Compression is refused, and cells that take no space are limited.
"""

from collections.abc import Callable, Iterator, Sequence
from functools import lru_cache
from typing import Any, Final, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from trilogue.values.tables import flatbuffers
from trilogue.values.tables.flatbuffers import field_at, number_at, target_of
from trilogue.values.tables.kinds import refused_column
from trilogue.values.value_format import VALUE_BYTES_MAX, BadValue, over_limit_text

SMALL_KEY_BYTES_MAX: Final = 4 << 10
SMALL_KEYS_MAX: Final = 512
LARGE_KEY_BYTES_MAX: Final = 1 << 20
LARGE_KEYS_MAX: Final = 8
EMPTY_CELLS_MAX: Final = 1 << 24
"""How many more cells than bits a stream may have. The cells of a null column or of a run take no space."""
_TAKEN_ROWS_MAX: Final = 1 << 18
_EXTENSION_KEY: Final = b"ARROW:extension:name"
_INERT_KEY: Final = b"ARROW:extension?name"
_EXTENSIONS: Final = (None, b"arrow.bool8", b"arrow.fixed_shape_tensor", b"arrow.json", b"arrow.opaque", b"arrow.uuid")
_OPTIONS: Final = pa.ipc.IpcWriteOptions(metadata_version=pa.ipc.MetadataVersion.V5, use_threads=False)
_TEXT_IDS: Final = frozenset(one.id for one in (pa.string(), pa.large_string(), pa.binary(), pa.large_binary()))


class SizedCache[T]:
    """Caches a pure function for many small arguments and a few large ones. Callers must not change its results."""

    def __init__(self, function: Callable[..., T]) -> None:
        self._small = lru_cache(SMALL_KEYS_MAX)(function)
        self._large = lru_cache(LARGE_KEYS_MAX)(function)
        self._function = function

    def __call__(self, size_bytes: int, *arguments: Any) -> T:
        """Return the function's result. `size_bytes` is about the size of the arguments, and of the result."""
        if size_bytes <= SMALL_KEY_BYTES_MAX:
            return self._small(*arguments)
        return self._large(*arguments) if size_bytes <= LARGE_KEY_BYTES_MAX else self._function(*arguments)


class BatchHeader(NamedTuple):
    """Views of the numbers in the header of a batch. `rows` and `body_bytes` have one item, or none in place of a zero."""

    rows: Any
    body_bytes: Any
    nodes: Any
    """The length and the null count of each array."""
    buffers: Any
    """The offset and the length of each buffer, in bytes."""


def write_ipc(table: pa.Table) -> memoryview:
    """Return the stream of a table. Raises `BadValue`."""
    _checked_schema(table.schema.serialize().to_pybytes())
    if table.get_total_buffer_size() > 2 * VALUE_BYTES_MAX:  # Do not copy a huge table only to refuse it.
        size_bytes = sum(one.nbytes for one in table.columns if is_flat(one.type))
        if size_bytes > 2 * VALUE_BYTES_MAX:
            raise BadValue(over_limit_text("the table", size_bytes))
    for at, column in enumerate(columns := table.columns):
        try:
            column.validate(full=True)  # A reader would refuse it.
        except pa.ArrowException as error:
            raise refused_column(table.field(at).name, f"it fails `validate(full=True)` ({error!s:.300})") from None
    batches = _batches(table, columns)
    _write(batches, counter := pa.MockOutputStream())
    check_stream_size(counter.size(), 0)
    stream = memoryview(bytearray(counter.size()))
    _write(batches, pa.FixedSizeBufferWriter(pa.py_buffer(stream)))
    if not (columns and all(is_flat(one.type) for one in columns)):  # Each cell of a flat column takes at least a bit.
        _check_sizes(stream)
    return stream


def read_ipc(stream: bytes | memoryview, positions: Sequence[int] | None = None) -> pa.Table:
    """Return the table of a stream, whose memory it shares, or only these columns. Raises `BadValue`, or any error of Arrow."""
    _check_sizes(stream)
    pa.ipc.read_message(source := pa.BufferReader(stream))
    schema = bytes(stream[: source.tell()])
    if (checked := _checked_schema(schema)) != schema:
        stream = checked + memoryview(stream)[len(schema) :]
    table = pa.ipc.open_stream(stream, options=pa.ipc.IpcReadOptions(use_threads=False, included_fields=positions)).read_all()
    table.validate(full=True)
    return table


def table_of(columns: list[Any], names: list[str], rows: int) -> pa.Table:
    return pa.Table.from_arrays(columns, names) if columns else pa.table({"": pa.nulls(rows)}).select([])


def single(column: pa.ChunkedArray) -> pa.Array:
    if column.num_chunks == 1:
        return column.chunk(0)
    return pa.concat_arrays(column.chunks, pa.system_memory_pool()) if column.num_chunks else pa.nulls(0, column.type)


def batch_of(table: pa.Table, arrays: list[pa.Array]) -> pa.RecordBatch:
    if arrays:
        return pa.RecordBatch.from_arrays(arrays, schema=table.schema)
    return pa.record_batch({"": pa.nulls(len(table))}, metadata=table.schema.metadata).select([])


def _write(batches: list[pa.RecordBatch], sink: Any) -> None:
    with pa.ipc.new_stream(sink, batches[0].schema, options=_OPTIONS) as writer:
        for batch in batches:
            writer.write_batch(batch)


# ---------------------------------------------------------------------- equal bytes for equal tables


def _batches(table: pa.Table, columns: list[pa.ChunkedArray]) -> list[pa.RecordBatch]:
    if len(table) and not all(map(_may_combine, columns)):
        return [batch_of(table, [*map(_compacted, one.columns)]) for one in table.to_batches()]
    return [batch_of(table, [_compacted(single(one)) for one in columns])]


def _may_combine(column: pa.ChunkedArray) -> bool:
    """Combining chunks unifies their dictionaries, which Arrow's comparison counts as a change."""
    if column.num_chunks < 2 or is_flat(column.type):
        return True
    try:
        return "dictionary<" not in str(column.type) or bool(column.equals(pa.chunked_array([single(column)])))
    except pa.ArrowException:
        return False


def is_flat(kind: pa.DataType) -> bool:
    """Whether the type is that of numbers, times, text or bytes, in a single array."""
    return kind.id in _TEXT_IDS or bool(pa.types.is_primitive(kind))


def _compacted(array: pa.Array) -> pa.Array:
    """Return an equal array with nothing beside its items: the writer would include what pads a slice or lies under a null."""
    kind, rows = array.type, len(array)
    if rows and not array.null_count and is_flat(kind) and not pa.types.is_boolean(kind):
        return pa.Array.from_buffers(kind, rows, [None, *_own_buffers(array)])
    if pa.types.is_dictionary(kind):
        return pa.DictionaryArray.from_arrays(_compacted(array.indices), _compacted(array.dictionary), ordered=kind.ordered)
    if pa.types.is_null(kind):
        return array
    try:
        if (plain := _without_views(kind)) != kind:
            return _compacted(array.cast(plain)).cast(kind)
        starts = range(0, rows or 1, _TAKEN_ROWS_MAX)
        return single(pa.chunked_array([_taken(array.slice(start, _TAKEN_ROWS_MAX)) for start in starts]))
    except pa.ArrowNotImplementedError:
        return pa.concat_arrays([array])


def _own_buffers(array: pa.Array) -> list[pa.Buffer]:
    """Return the parts of a flat array's buffers that hold its items, without copying those."""
    *_, offset_buffer, data = array.buffers()
    if pa.types.is_primitive(array.type):
        item_bytes = array.type.bit_width // 8
        return [data.slice(array.offset * item_bytes, len(array) * item_bytes)]
    dtype = np.int32 if pa.types.is_string(array.type) or pa.types.is_binary(array.type) else np.int64
    offsets = np.frombuffer(offset_buffer, dtype, array.offset + len(array) + 1)[array.offset :]
    used = (data or pa.py_buffer(b""))[int(offsets[0]) : int(offsets[-1])]
    return [pa.py_buffer(offsets - offsets[0] if offsets[0] else offsets), used]


def _taken(array: pa.Array) -> pa.Array:
    # `pa.array` would import pandas, and Arrow's default pool would keep the memory.
    positions = pa.Array.from_buffers(pa.int32(), len(array), [None, pa.py_buffer(np.arange(len(array), dtype=np.int32))])
    return pc.take(array, positions, memory_pool=pa.system_memory_pool())


def _without_views(kind: pa.DataType) -> pa.DataType:
    """A slice of views refers to all the text of its array."""
    if kind in (pa.string_view(), pa.binary_view()):
        return pa.large_binary()
    fields = [one.with_type(_without_views(one.type)) for one in map(kind.field, range(kind.num_fields))]
    if pa.types.is_list(kind) or pa.types.is_fixed_size_list(kind):
        return pa.list_(fields[0], getattr(kind, "list_size", -1))
    if pa.types.is_large_list(kind):
        return pa.large_list(fields[0])
    return pa.struct(fields) if pa.types.is_struct(kind) else kind


# ---------------------------------------------------------------------- extension types


def schema_of(message: bytes) -> pa.Schema:
    """Return the schema in the first message of a stream. Raises `BadValue`, or any error of Arrow."""
    return pa.ipc.read_schema(pa.py_buffer(_checked_schema(message)))


def _checked_schema(message: bytes) -> bytes:
    """Return a schema message that is safe to read. Under another key, an extension type is only metadata."""
    if _EXTENSION_KEY not in message:
        return message
    if _INERT_KEY in message:
        raise BadValue(f"a table's schema must not contain {_INERT_KEY.decode()!r}")
    schema = pa.ipc.read_schema(pa.py_buffer(message.replace(_EXTENSION_KEY, _INERT_KEY)))
    for column in schema:
        for field in _fields_within(column):
            if (name := (field.metadata or {}).get(_INERT_KEY)) not in _EXTENSIONS:
                why = f"loading the extension type {name.decode(errors='replace')!r:.100} would run its code"
                raise refused_column(column.name, f"{why}; replace it with `column.cast(column.type.storage_type)`")
    return bytes(schema.serialize()).replace(_INERT_KEY, _EXTENSION_KEY)


def _fields_within(field: pa.Field) -> Iterator[pa.Field]:
    yield field
    kind = field.type.value_type if pa.types.is_dictionary(field.type) else field.type
    for at in range(kind.num_fields):
        yield from _fields_within(kind.field(at))


# ---------------------------------------------------------------------- small streams of huge tables


def check_stream_size(size_bytes: int, cells: int) -> None:
    if size_bytes > VALUE_BYTES_MAX:
        raise BadValue(over_limit_text("the table", size_bytes))
    if cells > 8 * size_bytes + EMPTY_CELLS_MAX:
        raise BadValue(f"a table may have at most {EMPTY_CELLS_MAX:,} cells in null columns and in runs: split it")


def _check_sizes(stream: bytes | memoryview) -> None:
    cells = 0
    for message in pa.ipc.MessageReader.open_stream(stream):
        if message.type == "schema":
            continue
        if message.metadata_version != pa.ipc.MetadataVersion.V5:
            raise BadValue("the stored table has an old version of Arrow's format")
        header = message.metadata.to_pybytes()
        cells += _cells_in(len(header), header, message.type == "dictionary")
    check_stream_size(len(stream), cells)


@SizedCache
def _cells_in(flatbuffer: bytes, is_dictionary: bool) -> int:
    header = header_of(flatbuffer, is_dictionary=is_dictionary)
    return int(max([*header.rows.view("<u8").tolist(), sum(header.nodes.view("<u8")[:, 0].tolist())]))


def header_of(flatbuffer: Any, *, is_dictionary: bool = False) -> BatchHeader:
    """Read the header of a batch, which pyarrow verifies but does not expose. Raises `BadValue` if the batch is compressed."""
    batch = flatbuffers.batch_at(flatbuffer, is_dictionary=is_dictionary)
    if field_at(flatbuffer, batch, flatbuffers.BATCH_COMPRESSION):
        raise BadValue("the stored table is compressed")

    def number(at: int) -> Any:
        return np.ndarray(1 if at else 0, "<i8", flatbuffer, at)

    def pairs(index: int) -> Any:
        vector = target_of(flatbuffer, field_at(flatbuffer, batch, index))
        return np.ndarray((number_at("<I", flatbuffer, vector), 2), "<i8", flatbuffer, vector + 4)

    rows = number(field_at(flatbuffer, batch, flatbuffers.BATCH_ROWS))
    body_bytes = number(field_at(flatbuffer, target_of(flatbuffer, 0), flatbuffers.MESSAGE_BODY_BYTES))
    return BatchHeader(rows, body_bytes, pairs(flatbuffers.BATCH_NODES), pairs(flatbuffers.BATCH_BUFFERS))
