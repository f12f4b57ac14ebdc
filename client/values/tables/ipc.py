"""Writes and reads Arrow IPC streams. Rules:

1. The bytes do not depend on how a table is chunked or sliced, and contain no rows from outside a slice.
2. A stream may come from anybody, so all its offsets and texts are validated.
3. Arrow runs the code of a registered extension type while it reads a schema, and some such types unpickle. So only Arrow's own
   extension types are accepted, and that is checked before Arrow sees them.
4. A few bytes must not stand for a huge table. Compression is refused, and cells that take no space are limited.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from typing import Any, Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from trilogue.client.values.tables.kinds import refused_column
from trilogue.client.values.value_format import VALUE_BYTES_MAX, BadValue, over_limit_text

EMPTY_CELLS_MAX: Final = 1 << 24
"""How many more cells than bits a stream may have. The cells of a null column or of a run take no space."""
_TAKEN_ROWS_MAX: Final = 1 << 18
_EXTENSION_KEY: Final = b"ARROW:extension:name"
_INERT_KEY: Final = b"ARROW:extension?name"
_EXTENSIONS: Final = (None, b"arrow.bool8", b"arrow.fixed_shape_tensor", b"arrow.json", b"arrow.opaque", b"arrow.uuid")
_OPTIONS: Final = pa.ipc.IpcWriteOptions(metadata_version=pa.ipc.MetadataVersion.V5, use_threads=False)
# The positions of fields in the tables of Arrow's Message.fbs.
_MESSAGE_HEADER: Final = 2
_DICTIONARY_DATA: Final = 1
_BATCH_LENGTH: Final = 0
_BATCH_NODES: Final = 1
_BATCH_COMPRESSION: Final = 3


def write_ipc(table: pa.Table) -> memoryview:
    """Return the stream of a table. Raises `BadValue`."""
    _checked_schema(table.schema.serialize().to_pybytes())
    if table.get_total_buffer_size() > 2 * VALUE_BYTES_MAX:  # Do not copy a huge table only to refuse it.
        size_bytes = sum(one.nbytes for one in table.columns if _is_flat(one.type))
        if size_bytes > 2 * VALUE_BYTES_MAX:
            raise BadValue(over_limit_text("the table", size_bytes))
    for name, column in zip(table.column_names, table.columns, strict=True):
        try:
            column.validate(full=True)  # A reader would refuse it.
        except pa.ArrowException as error:
            raise refused_column(name, f"it fails `validate(full=True)` ({error!s:.300})") from None
    batches = _batches(table)
    _write(batches, counter := pa.MockOutputStream())
    if counter.size() > VALUE_BYTES_MAX:
        raise BadValue(over_limit_text("the table", counter.size()))
    stream = memoryview(bytearray(counter.size()))
    _write(batches, pa.FixedSizeBufferWriter(pa.py_buffer(stream)))
    _check_sizes(stream)
    return stream


def read_ipc(stream: bytes | memoryview) -> pa.Table:
    """Return the table of a stream, whose memory it shares. Raises `BadValue`, or any error of Arrow."""
    _check_sizes(stream)
    pa.ipc.read_message(source := pa.BufferReader(stream))
    schema = bytes(stream[: source.tell()])
    if (checked := _checked_schema(schema)) != schema:
        stream = checked + memoryview(stream)[len(schema) :]
    table = pa.ipc.open_stream(stream, options=pa.ipc.IpcReadOptions(use_threads=False)).read_all()
    table.validate(full=True)
    return table


def table_of(columns: list[Any], names: list[str], rows: int) -> pa.Table:
    """Return a table that has this many rows, even without columns."""
    return pa.Table.from_arrays(columns, names) if columns else pa.table({"": pa.nulls(rows)}).select([])


def single(column: pa.ChunkedArray) -> pa.Array:
    """Return a column as one array, without a copy if it has one chunk."""
    if column.num_chunks == 1:
        return column.chunk(0)
    return pa.concat_arrays(column.chunks, pa.system_memory_pool()) if column.num_chunks else pa.nulls(0, column.type)


def batch_of(table: pa.Table, arrays: list[pa.Array]) -> pa.RecordBatch:
    """Return a batch with the table's schema and length, and these columns."""
    if arrays:
        return pa.RecordBatch.from_arrays(arrays, schema=table.schema)
    return pa.record_batch({"": pa.nulls(len(table))}, metadata=table.schema.metadata).select([])


def _write(batches: list[pa.RecordBatch], sink: Any) -> None:
    with pa.ipc.new_stream(sink, batches[0].schema, options=_OPTIONS) as writer:
        for batch in batches:
            writer.write_batch(batch)


# ---------------------------------------------------------------------- rule 1


def _batches(table: pa.Table) -> list[pa.RecordBatch]:
    if len(table) and not all(map(_may_combine, table.columns)):
        return [batch_of(table, [*map(_compacted, one.columns)]) for one in table.to_batches()]
    return [batch_of(table, [_compacted(single(one)) for one in table.columns])]


def _may_combine(column: pa.ChunkedArray) -> bool:
    """Combining chunks unifies their dictionaries, which Arrow's comparison counts as a change."""
    if column.num_chunks < 2 or _is_flat(column.type):
        return True
    try:
        return "dictionary<" not in str(column.type) or bool(column.equals(pa.chunked_array([single(column)])))
    except pa.ArrowException:
        return False


def _is_flat(kind: pa.DataType) -> bool:
    return pa.types.is_primitive(kind) or kind in (pa.string(), pa.large_string(), pa.binary(), pa.large_binary())


def _compacted(array: pa.Array) -> pa.Array:
    """Return an equal array with nothing beside its items: the writer would include what pads a slice or lies under a null."""
    kind, rows = array.type, len(array)
    if rows and not array.null_count and _is_flat(kind) and kind != pa.bool_():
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
    data = array.buffers()[-1]
    if pa.types.is_primitive(array.type):
        item_bytes = array.type.bit_width // 8
        return [data.slice(array.offset * item_bytes, len(array) * item_bytes)]
    dtype = np.int32 if array.type in (pa.string(), pa.binary()) else np.int64
    offsets = np.frombuffer(array.buffers()[1], dtype, array.offset + len(array) + 1)[array.offset :]
    return [pa.py_buffer(offsets - offsets[0]), (data or pa.py_buffer(b""))[int(offsets[0]) : int(offsets[-1])]]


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


# ---------------------------------------------------------------------- rule 3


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


# ---------------------------------------------------------------------- rule 4


def _check_sizes(stream: bytes | memoryview) -> None:
    """Read the headers of the batches, which pyarrow verifies but does not expose."""
    cells = 0
    for message in pa.ipc.MessageReader.open_stream(stream):
        if message.type == "schema":
            continue
        header = message.metadata.to_pybytes()
        batch = _target(header, _field(header, _target(header, 0), _MESSAGE_HEADER))
        if message.type == "dictionary":
            batch = _target(header, _field(header, batch, _DICTIONARY_DATA))
        if message.metadata_version != pa.ipc.MetadataVersion.V5 or _field(header, batch, _BATCH_COMPRESSION):
            raise BadValue("the stored table is compressed, or has an old version of Arrow's format")
        rows = _number("<Q", header, at) if (at := _field(header, batch, _BATCH_LENGTH)) else 0
        nodes = _target(header, _field(header, batch, _BATCH_NODES))
        lengths = np.frombuffer(header, "<u8", 2 * _number("<I", header, nodes), nodes + 4)[::2]
        cells += max(rows, sum(lengths.tolist()))
    if cells > 8 * len(stream) + EMPTY_CELLS_MAX:
        raise BadValue(f"a table may have at most {EMPTY_CELLS_MAX:,} cells in null columns and in runs: split it")


def _field(flatbuffer: bytes, table: int, index: int) -> int:
    """Return the position of a field of a flatbuffer's table, or 0 if it is absent."""
    vtable = table - _number("<i", flatbuffer, table)
    entry = 4 + 2 * index
    offset = _number("<H", flatbuffer, vtable + entry) if entry < _number("<H", flatbuffer, vtable) else 0
    return offset and table + offset


def _target(flatbuffer: bytes, pointer: int) -> int:
    return pointer + _number("<I", flatbuffer, pointer)


def _number(form: str, flatbuffer: bytes, at: int) -> int:
    return int(struct.unpack_from(form, flatbuffer, at)[0])
