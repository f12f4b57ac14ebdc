"""The columns of a table of messages. Imported on first use, because Arrow is slow to load."""

import struct
from collections.abc import Sequence
from typing import Any, Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from msgspec.structs import astuple

from trilogue.actors.protocol.format.records import ERASED
from trilogue.client.pages.packed_maps import map_column
from trilogue.wire import NAME_SEPARATOR, Block, split_names

_NAME: Final = pa.dictionary(pa.int32(), pa.string())
_TIME: Final = pa.timestamp("us", tz="UTC")
HEADERS: Final = pa.map_(pa.string(), pa.string())
SCHEMA: Final = pa.schema(
    [
        pa.field("session", _NAME, nullable=False),
        pa.field("seq", pa.int64(), nullable=False),
        pa.field("sender", _NAME, nullable=False),
        pa.field("sender_id", _NAME, nullable=False),
        pa.field("n", pa.int64(), nullable=False),
        pa.field("sent_at", _TIME, nullable=False),
        pa.field("stored_at", _TIME, nullable=False),
        pa.field("body", pa.binary()),  # Null for an erased message.
        pa.field("headers", HEADERS),  # Empty for a message without headers; never null.
    ]
)
PLAIN_SCHEMA: Final = pa.schema([one.with_type(pa.string()) if one.type == _NAME else one for one in SCHEMA])
"""`SCHEMA` without dictionaries. Those take 30 times as long to convert to Python, and Ray cannot join different ones."""

INT64_MAX: Final = 2**63 - 1
_TEXT_END: Final = 2**31 - 1
_POOL: Final = pa.system_memory_pool()
"""It reuses what the program has freed. Arrow's default pool takes fresh huge pages, which the kernel must first clear."""


def table_of(blocks: Sequence[Block], edits: Sequence[int | list[int]]) -> pa.Table:
    """Implement `MessagePage.table`. `edits` has each block's `ReaderBatch.edits`. No name or body becomes a Python object."""
    sessions, senders, origins, ns, seqs, stored_at_us, sent_at_us, body_sizes, bodies, _, header_sizes, headers = zip(
        *map(astuple, blocks), strict=True
    )
    sizes = [*map(len, body_sizes)]
    owners = np.repeat(np.arange(len(sizes)), sizes)  # For each row, the number of its block.
    ranks = np.arange(rows := len(owners)) - (np.cumsum(sizes) - sizes)[owners]  # And its number within that block.

    def texts(parts: Sequence[Any]) -> pa.Array:
        if _is_one_text(parts):
            return pa.repeat(parts[0], rows, memory_pool=_POOL)
        if list in map(type, parts):
            return pa.array(_listed([*map(split_names, parts)], sizes), pa.string(), memory_pool=_POOL)
        each = [
            part if NAME_SEPARATOR in part else NAME_SEPARATOR.join([part] * size)
            for part, size in zip(parts, sizes, strict=True)
        ]
        return _split_texts(NAME_SEPARATOR.join(each))

    def numbers(parts: Sequence[Any], *, counts_up: bool = False) -> Any:
        if list not in map(type, parts):
            return _int64s(parts)[owners] + ranks if counts_up else _int64s(parts)[owners]
        values = _int64s(_listed(parts, sizes))
        return values + ranks * np.array([type(part) is not list for part in parts])[owners] if counts_up else values

    names = texts(senders)
    if _is_one_text(origins) and _is_one_text(senders):
        sender_ids = texts([senders[0] + origins[0]])
    elif _is_one_text(origins):  # Appending is three times as fast as joining.
        sender_ids = pc.binary_replace_slice(names, _TEXT_END, _TEXT_END, origins[0], memory_pool=_POOL)
    else:
        sender_ids = pc.binary_join_element_wise(names, texts(origins), "", memory_pool=_POOL)
    columns = [
        texts(sessions),
        numbers(seqs, counts_up=True),
        names,
        sender_ids,
        numbers(ns, counts_up=True),
        pa.array(numbers(sent_at_us), _TIME),
        pa.array(numbers(stored_at_us), _TIME),
        _binaries(bodies, numbers(body_sizes), numbers(edits) != ERASED if any(edits) else None),
        map_column(headers, numbers([part or 0 for part in header_sizes])) if any(header_sizes) else no_headers(rows),
    ]
    return pa.table(columns, schema=PLAIN_SCHEMA)


def _is_one_text(parts: Sequence[Any]) -> bool:
    return type(parts[0]) is str and NAME_SEPARATOR not in parts[0] and parts.count(parts[0]) == len(parts)


def _listed(parts: Sequence[Any], sizes: Sequence[int]) -> list[Any]:
    listed: list[Any] = []
    for part, size in zip(parts, sizes, strict=True):
        listed += part if type(part) is list else [part] * size
    return listed


def _int64s(values: Sequence[int]) -> Any:
    try:
        return np.frombuffer(struct.pack(f"{len(values)}q", *values), np.int64)  # Three times as fast as NumPy or Arrow.
    except struct.error:  # A sender chooses its own times.
        return np.array([min(value, INT64_MAX) for value in values], np.int64)


def _split_texts(text: str) -> pa.Array:
    """Return the texts between the separators."""
    return pc.split_pattern(pa.array([text]), NAME_SEPARATOR, memory_pool=_POOL).values


def _binaries(parts: Sequence[memoryview], sizes: Any, is_valid: Any) -> pa.Array:
    offsets = pa.array(np.concatenate(([0], np.cumsum(sizes)))).cast(pa.int32())
    validity = None if is_valid is None else pa.array(is_valid).buffers()[1]
    return pa.Array.from_buffers(pa.binary(), len(sizes), [validity, offsets.buffers()[1], pa.py_buffer(b"".join(parts))])


def no_headers(rows: int) -> pa.Array:
    """Return a column `headers` of messages that have none."""
    return pa.MapArray.from_arrays(np.zeros(rows + 1, np.int32), *[pa.array([], pa.string())] * 2)


def with_headers_column(rows: pa.Table) -> pa.Table:
    """Return the rows, with an empty column `headers` added if it is missing. An export may lack that column."""
    return rows if "headers" in rows.column_names else rows.append_column("headers", no_headers(rows.num_rows))


def joined_tables(tables: Sequence[pa.Table]) -> pa.Table:
    """Join tables with `SCHEMA` into one whose chunks share their dictionaries."""
    return pa.concat_tables(tables).unify_dictionaries() if tables else SCHEMA.empty_table()
