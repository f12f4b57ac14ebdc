"""The ``byte_delta`` of a state of many megabytes, which is too long to search as a whole. Pure.

Both strings are cut at their large msgpack values, the *fields*. A field that the old string has too becomes one range,
wherever it has moved. Any other is compared with the old field at its path. The cuts only guide the search, so the delta is
correct for any bytes.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from io import BytesIO
from typing import Final, NamedTuple

import msgpack

from trilogue.client.commits.byte_delta import ANCHOR_BYTES, Delta, DeltaPart, delta_within
from trilogue.client.values.value_format import SEALED

FIELD_BYTES_MIN: Final = 16 << 10
ENTERED_ITEMS_MAX: Final = 512  # A longer list or map is one field.
VISITED_ITEMS_MAX: Final = 2_048
DEPTH_MAX: Final = 8
TWINS_COMPARED_MAX: Final = 4
SEARCHED_BYTES_MAX: Final = 16 << 20  # Apart from the two searches that each changed field gets.
NEW_FIELDS_SEARCHED_MAX: Final = 2
PARTS_MAX: Final = 32_768
_LONG_STRINGS: Final = 0xC6, 0xDB  # msgpack's bin 32 and str 32.


class _Field(NamedTuple):
    path: tuple[bytes | int, ...]
    span: range


class _FieldFinder:
    """Lists the innermost large values of a serialized state in `fields`, without copying them."""

    def __init__(self, packed: bytes) -> None:
        self.fields: list[_Field] = []
        self._packed = packed
        self._file = BytesIO(packed)
        self._visits_left = VISITED_ITEMS_MAX
        with suppress(ValueError, IndexError, msgpack.UnpackException):
            self._visit(len(SEALED) if packed.startswith(SEALED) else 0, ())

    def _visit(self, start: int, path: tuple[bytes | int, ...]) -> int:
        """Note the fields of the value at this offset, and return its end."""
        code, fields_before = self._packed[start], len(self.fields)
        is_map = 0x80 <= code <= 0x8F or code in (0xDE, 0xDF)
        count, at = 0, start
        if is_map or 0x90 <= code <= 0x9F or code in (0xDC, 0xDD):
            reader = self._reader_at(start)
            count = reader.read_map_header() if is_map else reader.read_array_header()
            at += reader.tell()
        if 0 < count <= min(ENTERED_ITEMS_MAX, self._visits_left) and len(path) < DEPTH_MAX:
            self._visits_left -= count
            for index in range(count):
                value_at = self._end_of(at) if is_map else at
                at = self._visit(value_at, (*path, self._packed[at:value_at] or index))
        else:
            at = self._end_of(start)
        if at - start >= FIELD_BYTES_MIN and len(self.fields) == fields_before:
            self.fields.append(_Field(path, range(start, at)))
        return at

    def _end_of(self, start: int) -> int:
        if self._packed[start] in _LONG_STRINGS:
            return min(len(self._packed), start + 5 + int.from_bytes(self._packed[start + 1 : start + 5]))
        reader = self._reader_at(start)
        reader.skip()
        return start + int(reader.tell())

    def _reader_at(self, start: int) -> msgpack.Unpacker:
        self._file.seek(start)
        return msgpack.Unpacker(self._file, read_size=4096, max_buffer_size=1 << 30)


def large_delta_of(old: bytes, new: bytes) -> Delta:
    """Return a delta that turns `old` into `new`. Its literal parts are views of `new`."""
    parts: list[DeltaPart] = []
    view, searches = memoryview(new), 2 + SEARCHED_BYTES_MAX // max(len(old), 1 << 20)
    for source, span in _pairs(old, new):
        piece = view[span.start : span.stop]
        found: Delta = [(source.start, len(piece))]
        if not old.startswith(piece, source.start):
            found = delta_within(old, source, piece, searches, 16 + PARTS_MAX * len(piece) // len(new))
        for part in found if piece else ():
            if isinstance(part, tuple) and parts and isinstance(last := parts[-1], tuple) and sum(last) == part[0]:
                parts[-1] = last[0], last[1] + part[1]
            else:
                parts.append(part)
    return parts


def _pairs(old: bytes, new: bytes) -> Iterator[tuple[range, range]]:
    """Cut all of `new` into spans, and yield each after the span of `old` that it probably resembles."""
    fields = _FieldFinder(old).fields
    by_path = dict(fields)
    by_sample: dict[tuple[int, bytes], list[range]] = {}
    for _, span in fields:
        by_sample.setdefault(_sample_of(old, span), []).append(span)
    gap_ends = dict(zip([0, *(span.stop for _, span in fields)], [*(span.start for _, span in fields), len(old)], strict=True))
    done = old_done = new_fields = 0
    for path, span in _FieldFinder(new).fields:
        yield range(old_done, gap_ends[old_done]), range(done, span.start)
        source = _source_of(
            old, memoryview(new)[span.start : span.stop], by_path.get(path), by_sample.get(_sample_of(new, span), ())
        )
        if source is None:
            new_fields += 1
            source = range(len(old) if new_fields <= NEW_FIELDS_SEARCHED_MAX else 0)
        else:
            old_done = source.stop
        yield source, span
        done = span.stop
    yield range(old_done, len(old)), range(done, len(new))


def _sample_of(packed: bytes, span: range) -> tuple[int, bytes]:
    return len(span), packed[span.start : span.stop : len(span) // ANCHOR_BYTES | 1]


def _source_of(old: bytes, field: memoryview, former: range | None, similar: Sequence[range]) -> range | None:
    """Return a span of `old` that equals the field, or else the `former` one at its path."""
    if [*similar] == [former]:
        return former
    spans = sorted(similar, key=lambda span: span != former)[:TWINS_COMPARED_MAX]
    return next((span for span in spans if old.startswith(field, span.start)), former)
