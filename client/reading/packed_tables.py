"""Builds an Arrow table directly from packed runs, without a Python object for any of their fields. Pure.

msgpack finds where each run begins. numpy then reads the same field of all runs at once, and Arrow copies the strings and the
bodies out of the packed bytes. That takes less than half as long as decoding the runs, if most have only one message.
"""

from collections.abc import Sequence
from enum import IntEnum
from itertools import chain
from typing import Final, NamedTuple

import msgpack
import numpy as np
import numpy.typing as npt
import pyarrow as pa

from trilogue.actors.protocol.errors import ProtocolError
from trilogue.actors.protocol.format.records import ERASED, RUN_FIELDS
from trilogue.actors.protocol.ids import OUTBOX_ID_HEX_DIGITS
from trilogue.client.reading.packed_messages import split_runs
from trilogue.client.reading.tables import INT64_MAX, SCHEMA, Ints

PLAIN_SCHEMA: Final = pa.schema([one.with_type(pa.string()) if pa.types.is_dictionary(one.type) else one for one in SCHEMA])
"""`SCHEMA` without dictionaries. Arrow takes 30 times as long to convert those to Python, and a page repeats few names."""
TOGETHER_ARRAYS_MIN: Final = 16
TOGETHER_ITEMS_MAX: Final = 64
"""One step through all arrays has a fixed cost. So msgpack goes through the longer ones, and through the last few."""
_WORD_BYTES: Final = 8


class _Type(IntEnum):
    """The types of msgpack that a run has."""

    OTHER = 0
    INT = 1
    STR = 2
    BIN = 3
    ARRAY = 4
    MAP = 5


def _tag_tables() -> tuple[Ints, Ints, Ints]:
    """For each first byte of a value, return its type, the size of the number that follows, and the number in the byte."""
    types, widths, numbers = np.zeros((3, 256), np.int64)
    for kind, first, count in (_Type.INT, 0, 128), (_Type.MAP, 0x80, 16), (_Type.ARRAY, 0x90, 16), (_Type.STR, 0xA0, 32):
        types[first : first + count], numbers[first : first + count] = kind, range(count)
    types[0xE0:], numbers[0xE0:] = _Type.INT, range(-32, 0)
    for kind, first, sizes in (
        (_Type.BIN, 0xC4, (1, 2, 4)),
        (_Type.INT, 0xCC, (1, 2, 4, 8, 1, 2, 4, 8)),
        (_Type.STR, 0xD9, (1, 2, 4)),
        (_Type.ARRAY, 0xDC, (2, 4)),
        (_Type.MAP, 0xDE, (2, 4)),
    ):
        types[first : first + len(sizes)], widths[first : first + len(sizes)] = kind, sizes
    return types, widths, numbers


_TYPES, _WIDTHS, _NUMBERS = _tag_tables()
_SIGNED_TAGS: Final = range(0xD0, 0xD4)


class _Values(NamedTuple):
    """Values of one type. A number is an int's value, or the length of anything else. Its content follows at `starts`."""

    numbers: Ints
    starts: Ints
    ends: Ints  # For an array or a map, where its first item begins.


def _starts_of_items(unpacker: msgpack.Unpacker, count: int) -> list[int]:
    """Skip so many values, and return the offsets at which they begin, and at which the last one ends."""
    skip, tell = unpacker.skip, unpacker.tell
    return [tell(), *[skip() or tell() for _ in range(count)]]


def _unpacker_of(data: bytes | memoryview) -> msgpack.Unpacker:
    unpacker = msgpack.Unpacker(max_buffer_size=len(data), read_size=len(data))
    unpacker.feed(data)
    return unpacker


class _PackedBytes:
    """Reads msgpack values at many offsets at once."""

    def __init__(self, parts: Sequence[bytes]) -> None:
        self._data = data = b"".join([*parts, bytes(_WORD_BYTES + 1)])
        self._tags = np.frombuffer(data, np.uint8)
        self._after = {  # The number of each size that follows each byte.
            size: np.ndarray(len(data) - _WORD_BYTES, f">u{size}", data, offset=1, strides=1) for size in (1, 2, 4, 8)
        }

    def values(self, at: Ints, kind: _Type) -> _Values:
        """Read the values at these offsets."""
        tags = self._tags.take(at)
        lowest, highest = (int(tags.min()), int(tags.max())) if len(tags) else (0, 0)
        if len(tags) and (_TYPES[lowest : highest + 1] != kind).any() and (_TYPES.take(tags) != kind).any():
            raise ProtocolError(f"a packed run has another value in place of the type {kind.name}")
        if _WIDTHS[highest] == 0 and _NUMBERS[highest] - _NUMBERS[lowest] == highest - lowest:  # All numbers are in the tags.
            numbers, starts = np.add(tags, _NUMBERS[lowest] - lowest, dtype=np.int64), at + 1
        elif lowest == highest and lowest not in _SIGNED_TAGS:
            width = int(_WIDTHS[lowest])
            numbers, starts = self._after[width][at].astype(np.int64), at + (width + 1)
            if width == _WORD_BYTES:
                numbers[numbers < 0] = INT64_MAX
        else:
            widths = _WIDTHS.take(tags)
            words, shifts = self._after[_WORD_BYTES][at].astype(np.uint64), 8 * (_WORD_BYTES - widths)
            numbers = np.minimum(words >> shifts.view(np.uint64), np.uint64(INT64_MAX)).view(np.int64) + _NUMBERS.take(tags)
            if highest >= _SIGNED_TAGS.start and kind == _Type.INT:
                is_signed = (tags >= _SIGNED_TAGS.start) & (tags < _SIGNED_TAGS.stop)
                numbers = np.where(is_signed, words.view(np.int64) >> shifts, numbers)
            starts = at + (widths + 1)
        return _Values(numbers, starts, starts + numbers if kind in (_Type.STR, _Type.BIN) else starts)

    def _even_items(self, at: Ints, counts: Ints, limits: Ints, kind: _Type) -> tuple[_Values, Ints] | None:
        """Like `items`, if the values at each offset are all as long as their first, as times are. Otherwise return None."""
        sizes = self.values(at, kind).ends - at
        if ((ends := at + counts * sizes) > limits).any():
            return None
        each = np.repeat(sizes, counts)
        found = np.repeat(at - (counts.cumsum() - counts) * sizes, counts) + np.arange(len(each)) * each
        if (_TYPES.take(self._tags.take(found)) != kind).any():
            return None
        values = self.values(found, kind)
        return (values, ends) if (values.ends - found == each).all() else None

    def items(self, at: Ints, counts: Ints, limits: Ints, kind: _Type) -> tuple[_Values, Ints]:
        """Read `counts` consecutive values at each offset, all before `limits`. Return them in order, and where they end."""
        if (counts == 1).all():
            values = self.values(at, kind)
            return values, values.ends
        if counts.all() and (even := self._even_items(at, counts, limits, kind)):
            return even
        rows, ends, left = counts.cumsum() - counts, at.copy(), counts.copy()
        found = np.empty(counts.sum(), np.int64)
        active = np.flatnonzero((left > 0) & (left <= TOGETHER_ITEMS_MAX))
        while len(active) >= TOGETHER_ARRAYS_MIN:
            found[rows[active]] = here = ends[active]
            ends[active] = self.values(here, kind).ends
            rows[active] += 1
            left[active] -= 1
            active = active[left[active] > 0]
        for k in np.flatnonzero(left):
            offsets = ends[k] + np.array(_starts_of_items(_unpacker_of(memoryview(self._data)[ends[k] : limits[k]]), left[k]))
            found[rows[k] : rows[k] + left[k]], ends[k] = offsets[:-1], offsets[-1]
        return self.values(found, kind), ends

    def array(self, at: Ints, limits: Ints, kind: _Type, counts: Ints) -> tuple[_Values, Ints]:
        """Like `items`, for the arrays at these offsets."""
        arrays = self.values(at, _Type.ARRAY)
        if (arrays.numbers != counts).any():
            raise ProtocolError("the arrays of a packed run differ in length")
        return self.items(arrays.starts, counts, limits, kind)

    def column(
        self, starts: Ints, ends: Ints, rows: Ints, kind: pa.DataType, nulls: npt.NDArray[np.bool] | None = None
    ) -> pa.Array:
        """Return the bytes of the range that each row names. The ranges must ascend."""
        offsets = np.zeros(2 * len(starts) + 1, np.int32)  # Every other item is a range, and the rest lies between them.
        offsets[1::2], offsets[2::2] = starts, ends
        ranges = pa.Array.from_buffers(pa.binary(), len(offsets) - 1, [None, pa.py_buffer(offsets), pa.py_buffer(self._data)])
        return ranges.take(pa.array(2 * rows + 1, mask=nulls)).view(kind)


def _bounds_of_runs(packed: Sequence[bytes]) -> tuple[Ints, Ints]:
    """Return the offsets at which the runs of the joined arrays begin, and those at which they end."""
    each = [[*map(len, split_runs(part))] for part in packed]
    sizes = np.fromiter(chain.from_iterable(each), np.int64)
    heads = np.cumsum([len(part) - sum(some) for part, some in zip(packed, each, strict=True)])
    ends = sizes.cumsum() + np.repeat(heads, [*map(len, each)])
    return ends - sizes, ends


def table_of(packed: Sequence[bytes]) -> pa.Table:
    """Return a table with `PLAIN_SCHEMA`. Each item is a packed array of runs, in the form that readers receive."""
    data = _PackedBytes(packed)
    starts, limits = _bounds_of_runs(packed)
    fields = data.values(starts, _Type.ARRAY)
    kinds = data.values(fields.ends, _Type.INT)
    sessions = data.values(kinds.ends, _Type.STR)
    ids = data.values(sessions.ends, _Type.STR)
    first_ns = data.values(ids.ends, _Type.INT)
    first_seqs = data.values(first_ns.ends, _Type.INT)
    stored_at = data.values(first_seqs.ends, _Type.INT)
    counts, at, _ = data.values(stored_at.ends, _Type.ARRAY)
    sent_at, at = data.items(at, counts, limits, _Type.INT)
    bodies, at = data.array(at, limits, _Type.BIN, counts)
    run = np.repeat(np.arange(len(counts)), counts)  # of each row
    rows = np.arange(len(run))
    within = rows - (counts.cumsum() - counts)[run]
    is_erased = (kinds.numbers == ERASED)[run]
    is_headed = fields.numbers > RUN_FIELDS
    headers, _ = data.array(at[is_headed], limits[is_headed], _Type.BIN, counts[is_headed])
    columns = {
        "session": data.column(sessions.starts, sessions.ends, run, pa.string()),
        "seq": first_seqs.numbers[run] + within,
        "sender": data.column(ids.starts, np.maximum(ids.starts, ids.ends - OUTBOX_ID_HEX_DIGITS - 1), run, pa.string()),
        "sender_id": data.column(ids.starts, ids.ends, run, pa.string()),
        "n": first_ns.numbers[run] + within,
        "sent_at": pa.array(sent_at.numbers).view(SCHEMA.field("sent_at").type),
        "stored_at": pa.array(stored_at.numbers[run]).view(SCHEMA.field("stored_at").type),
        "body": data.column(bodies.starts, bodies.ends, rows, pa.binary(), is_erased if is_erased.any() else None),
        "headers": _headers_column(data, headers, rows[is_headed[run]], len(rows)),
    }
    return pa.table(columns, schema=PLAIN_SCHEMA)


def _headers_column(data: _PackedBytes, packed: _Values, rows: Ints, length: int) -> pa.Array:
    """Return a column of `length` maps. `packed` has the packed headers of these rows."""
    has_map = packed.numbers > 0
    maps = data.values(packed.starts[has_map], _Type.MAP)
    texts, _ = data.items(maps.starts, 2 * maps.numbers, packed.ends[has_map], _Type.STR)
    pairs = np.zeros(length + 1, np.int32)
    pairs[rows[has_map] + 1] = maps.numbers
    names, values = (data.column(texts.starts, texts.ends, np.arange(k, len(texts.starts), 2), pa.string()) for k in (0, 1))
    return pa.MapArray.from_arrays(pairs.cumsum(dtype=np.int32), names, values)
