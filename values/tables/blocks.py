"""Writes and reads the columns of a stream by *block*: a numpy array with one row for each column, as pandas keeps them.

pyarrow needs several objects and calls for each column, which dominate the cost of a wide or a small frame. Here numpy copies a
whole block into the body of a batch, or out of it. The stream has the same bytes as that of ``ipc.write_ipc``:

- Arrow writes the schema and the header of a batch with one row. Only the lengths and the offsets in that header are replaced.
- Arrow also writes and reads the columns that are in no block, with all the checks of ``ipc``.
- A stream with a nested column, or without exactly one batch that has rows, is left to ``ipc`` as a whole.
"""

from collections import defaultdict
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

import numpy as np
import pyarrow as pa

from trilogue.values.tables import ipc

LONG_COLUMN_ROWS_MIN: Final = 1 << 10
"""A longer column is a part of its own. That costs more than copying a short one."""
_FIELD_BYTES: Final = 100  # What a column adds to the schema and to the header of a batch, apart from its name.
_ALIGNMENT_BYTES: Final = 8
_PREFIX_BYTES: Final = 8  # Before the header of a message.
_END: Final = b"\xff\xff\xff\xff\0\0\0\0"
_CODES: Final = (*"?bBhHiIqQefd", *(f"{kind}8[{unit}]" for kind in "mM" for unit in ("s", "ms", "us", "ns")))
_DTYPES: Final = {pa.from_numpy_dtype(dtype): dtype for dtype in (np.dtype(np.dtype(code).str) for code in _CODES)}
_TYPES: Final = {dtype: kind for kind, dtype in _DTYPES.items()}


class ColumnBlock(NamedTuple):
    """Row `i` of the `values` is the column at `positions[i]`."""

    values: Any
    positions: Any


class BlockTable(NamedTuple):
    """The columns of a table. Each is in one of the `blocks`, or is one of the `arrays`, whose keys are their positions."""

    names: Sequence[str]
    rows: int
    blocks: list[ColumnBlock]
    arrays: dict[int, Any]


def fits_block(values: Any) -> bool:
    return values.dtype in _TYPES and not (values.dtype.kind in "mM" and np.isnat(values).any())


def as_table(columns: BlockTable) -> pa.Table:
    arrays = dict(columns.arrays)
    for values, positions in columns.blocks:
        in_arrow = (pa.array(one, memory_pool=pa.system_memory_pool()) for one in values)
        arrays.update(zip(positions.tolist(), in_arrow, strict=True))
    return ipc.table_of([arrays[at] for at in range(len(arrays))], _valid_text(columns.names), columns.rows)


def write_columns(columns: BlockTable) -> list[memoryview]:
    """Return `write_ipc(as_table(columns))` in parts, which may share the blocks' memory. Raises `BadValue`."""
    names, rows, blocks, arrays = columns
    if not (rows and blocks and all(_has_one_node(one.type) for one in arrays.values())):
        return [ipc.write_ipc(as_table(columns))]
    other_header, other_body = b"", memoryview(b"")
    if others := sorted(arrays):
        stream = ipc.write_ipc(ipc.table_of([arrays[at] for at in others], _valid_text([names[at] for at in others]), rows))
        header_at = _end_of_header(stream, 0)
        body_at = _end_of_header(stream, header_at)
        other_header, other_body = bytes(stream[header_at + _PREFIX_BYTES : body_at]), stream[body_at:]
    block_types = tuple((values.dtype, positions.astype(np.int64, copy=False).tobytes()) for values, positions in blocks)
    schema = _Schema(tuple(names), block_types, tuple((at, arrays[at].type) for at in others))
    plan = _plan_to_write(_size_of(schema.names), schema, rows, other_header)
    items = [np.packbits(values, axis=1, bitorder="little") if values.dtype.kind == "b" else values for values, _ in blocks]
    body = (_body_in_parts if rows >= LONG_COLUMN_ROWS_MIN else _copied_body)(plan, items, other_body)
    return [memoryview(plan.start), *body, memoryview(_END)]


def _copied_body(plan: _WritingPlan, items: list[Any], other_body: memoryview) -> list[memoryview]:
    body = memoryview(bytearray(plan.body_bytes))
    for values, places in zip(items, plan.places, strict=True):
        _windows(body, values.dtype, values.shape[1])[places] = values
    for to, at, length in plan.copies:
        body[to : to + length] = other_body[at : at + length]
    return [body]


def _body_in_parts(plan: _WritingPlan, items: list[Any], other_body: memoryview) -> list[memoryview]:
    by_offset = {to: other_body[at : at + length] for to, at, length in plan.copies if length}
    for values, places in zip(items, plan.places, strict=True):
        columns = [one.data for one in np.ascontiguousarray(values).view("u1")]
        by_offset.update(zip((places * _ALIGNMENT_BYTES).tolist(), columns, strict=True))
    parts: list[memoryview] = []
    for _, part in sorted(by_offset.items()):
        parts += part, memoryview(bytes(-len(part) % _ALIGNMENT_BYTES))
    return parts


def read_columns(stream: bytes | memoryview, may_be_in_block: Sequence[bool]) -> BlockTable:
    """Return the columns of a stream, which may be untrusted. The blocks are copies. Raises `BadValue`, or any other error."""
    plan = None
    if any(may_be_in_block) and stream[-len(_END) :] == _END:
        start = bytes(stream[: _end_of_header(stream, _end_of_header(stream, 0))])
        body = memoryview(stream)[len(start) : -len(_END)]
        plan = _plan_to_read(len(start) + len(may_be_in_block), start, len(body), bytes(may_be_in_block))
    if plan is None:
        table = ipc.read_ipc(stream)
        return BlockTable(table.column_names, len(table), [], dict(enumerate(table.columns)))
    blocks = []
    for dtype, positions, places in plan.blocks:
        if dtype.kind == "b":
            bits = _windows(body, np.dtype("u1"), _column_bytes(dtype, plan.rows))[places]
            values = np.unpackbits(bits, 1, plan.rows, "little").view(bool)
        else:
            values = _windows(body, dtype, plan.rows)[places]
        blocks.append(ColumnBlock(values, positions.copy()))
    arrays = dict(zip(plan.others, ipc.read_ipc(stream, plan.others).columns, strict=True)) if plan.others else {}
    return BlockTable(plan.names, plan.rows, blocks, arrays)


# ---------------------------------------------------------------------- plans

# A *place* is the offset of a column's items within the body, in units of `_ALIGNMENT_BYTES`.


class _Schema(NamedTuple):
    """The dtype and the packed positions of each block, and the position and the type of each other column."""

    names: tuple[str, ...]
    blocks: tuple[tuple[Any, bytes], ...]
    others: tuple[tuple[int, pa.DataType], ...]


class _WritingPlan(NamedTuple):
    """The `start` of a stream up to its body, and the `places` of each block.

    Each of the `copies` has an offset in the body, an offset in the body of the other columns, and a length.
    """

    start: bytes
    body_bytes: int
    places: list[Any]
    copies: list[list[int]]


class _ReadingPlan(NamedTuple):
    """The dtype, the positions and the places of each block, and the positions of the other columns."""

    names: tuple[str, ...]
    rows: int
    blocks: list[tuple[Any, Any, Any]]
    others: list[int]


@ipc.SizedCache
def _template(schema: _Schema) -> tuple[bytes, Any]:
    """Return the start of a stream with one row, and the `_first_buffers`."""
    samples = {at: pa.nulls(1, kind) for at, kind in schema.others}
    for dtype, positions in schema.blocks:
        samples |= dict.fromkeys(np.frombuffer(positions, np.int64).tolist(), pa.nulls(1, _TYPES[dtype]))
    arrays = [samples[at] for at in range(len(samples))]
    batch = pa.RecordBatch.from_arrays(arrays, _valid_text(schema.names))
    message = batch.serialize().to_pybytes()
    start = batch.schema.serialize().to_pybytes() + message[: _end_of_header(message, 0)]
    return start, _first_buffers([one.type for one in arrays])


@ipc.SizedCache
def _plan_to_write(schema: _Schema, rows: int, other_header: bytes) -> _WritingPlan:
    template, first_buffers = _template(_size_of(schema.names), schema)
    start = bytearray(template)
    header = ipc.header_of(memoryview(start)[_end_of_header(template, 0) + _PREFIX_BYTES :])
    header.nodes[:] = rows, 0
    lengths = np.zeros(len(header.buffers), np.int64)
    item_buffers = [first_buffers[np.frombuffer(positions, np.int64)] + 1 for _, positions in schema.blocks]
    for (dtype, _), buffers in zip(schema.blocks, item_buffers, strict=True):
        lengths[buffers] = _column_bytes(dtype, rows)
    if others := [at for at, _ in schema.others]:
        theirs = ipc.header_of(other_header)
        header.nodes[others] = theirs.nodes
        other_buffers = [one for at in others for one in range(first_buffers[at], first_buffers[at + 1])]
        lengths[other_buffers] = theirs.buffers[:, 1]
    padded = -(-lengths // _ALIGNMENT_BYTES) * _ALIGNMENT_BYTES
    offsets, body_bytes = padded.cumsum() - padded, int(padded.sum())
    header.buffers[:, 0], header.buffers[:, 1] = offsets, lengths
    header.rows[:], header.body_bytes[:] = rows, body_bytes
    ipc.check_stream_size(len(start) + body_bytes + len(_END), rows * len(schema.names))
    copies = np.column_stack([offsets[other_buffers], theirs.buffers]).tolist() if others else []
    return _WritingPlan(bytes(start), body_bytes, [offsets[one] // _ALIGNMENT_BYTES for one in item_buffers], copies)


@ipc.SizedCache
def _outline_of(message: bytes) -> tuple[tuple[str, ...], dict[Any, Any], Any] | None:
    """Return a schema's names, the positions of its columns by their dtype, and the `_first_buffers`."""
    schema = ipc.schema_of(message)
    kinds = schema.types
    if not all(map(_has_one_node, kinds)):
        return None
    positions = defaultdict[pa.DataType, list[int]](list)
    for at, kind in enumerate(kinds):
        positions[kind].append(at)
    by_dtype = {_DTYPES[kind]: np.array(found) for kind, found in positions.items() if kind in _DTYPES}
    return tuple(schema.names), by_dtype, _first_buffers(kinds)


@ipc.SizedCache
def _plan_to_read(start: bytes, body_bytes: int, may_be_in_block: bytes) -> _ReadingPlan | None:
    header_at = _end_of_header(start, 0)
    if len(start) <= header_at + _PREFIX_BYTES or (outline := _outline_of(header_at, start[:header_at])) is None:
        return None
    header = ipc.header_of(start[header_at + _PREFIX_BYTES :])
    if not header.rows.any() or header.body_bytes.tolist() != [body_bytes]:
        return None
    names, positions_by_dtype, first_buffers = outline
    rows, count = int(header.rows[0]), len(names)
    if rows < 0 or (len(may_be_in_block), len(header.nodes), len(header.buffers)) != (count, count, first_buffers[-1]):
        raise ValueError("the columns do not fit the schema")
    is_wanted = np.frombuffer(may_be_in_block, bool) & (header.nodes == (rows, 0)).all(axis=1)
    is_left = np.ones(count, bool)
    blocks, left_bytes = [], body_bytes
    for dtype, candidates in positions_by_dtype.items():
        if len(positions := candidates[is_wanted[candidates]]):
            offsets, lengths = header.buffers[first_buffers[positions] + 1].T
            column_bytes = _column_bytes(dtype, rows)
            left_bytes -= column_bytes * len(positions)  # Columns that overlap could stand for a huge table.
            if left_bytes < 0 or ((offsets < 0) | (offsets % _ALIGNMENT_BYTES > 0) | (lengths < column_bytes)).any():
                raise ValueError("a column does not fit its buffer")
            blocks.append((dtype, positions, offsets // _ALIGNMENT_BYTES))
            is_left[positions] = False
    return _ReadingPlan(names, rows, blocks, is_left.nonzero()[0].tolist())


def _size_of(names: tuple[str, ...]) -> int:
    return _FIELD_BYTES * len(names) + len("".join(names))


def _end_of_header(stream: bytes | memoryview, message_at: int) -> int:
    """A message begins with a marker and the length of its header. A schema has no body."""
    return message_at + _PREFIX_BYTES + int.from_bytes(stream[message_at + 4 : message_at + _PREFIX_BYTES], "little")


def _windows(body: Any, dtype: Any, items: int) -> Any:
    """Return a view whose row `i` has the items that begin at place `i`. numpy checks its bounds."""
    count = (len(body) - items * dtype.itemsize) // _ALIGNMENT_BYTES + 1
    return np.ndarray((count, items), dtype, body, 0, (_ALIGNMENT_BYTES, dtype.itemsize))


def _column_bytes(dtype: Any, rows: int) -> int:
    return -(-rows // 8) if dtype.kind == "b" else int(rows * dtype.itemsize)


def _has_one_node(kind: pa.DataType) -> bool:
    return ipc.is_flat(kind) or pa.types.is_null(kind)


def _first_buffers(kinds: list[pa.DataType]) -> Any:
    """A column's first buffer is its validity bitmap. A column of the type null has no buffer in a stream."""
    return np.cumsum([0, *(0 if pa.types.is_null(kind) else kind.num_buffers for kind in kinds)])


def _valid_text(names: Sequence[str]) -> list[str]:
    return [name.encode(errors="replace").decode() for name in names]
