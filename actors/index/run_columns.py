"""Reads the numbers and names of all runs in a frame as columns. Pure. The bodies are not decoded.

msgpack only finds where each record begins. numpy then reads one field of all runs at a time. This module loads numpy, so it is
imported only when it is needed.
"""

from __future__ import annotations

from io import BytesIO
from typing import Any, Final, NamedTuple

import msgpack
import numpy as np
from numpy.typing import NDArray
from zlib_ng.zlib_ng import crc32

from trilogue.actors.protocol.format.compacted_frame import payload_of_records, records_at
from trilogue.actors.protocol.format.records import KEYED, RUN, RUN_FIELDS

Column = NDArray[Any]

_SHORT_ARRAY: Final = 0x90
_RUN_STARTS: Final = [
    (_SHORT_ARRAY | fields + has_headers) << 8 | kind
    for kind, fields in ((RUN, RUN_FIELDS), (KEYED, RUN_FIELDS + 1))
    for has_headers in (0, 1)
]
"""The first two bytes of each shape of run."""


class _Type(NamedTuple):
    """How msgpack packs a number, or the length of a string or an array. Both columns are indexed by the first byte."""

    size_bytes: Column  # Including the first byte.
    mask: Column  # Selects the value from the last 8 bytes. It is 0 if the first byte belongs to another type.

    @classmethod
    def of(cls, short: range, long: dict[int, int]) -> _Type:
        """The `short` first bytes contain the value. `long` maps the others to the number of bytes that follow."""
        size_bytes, mask = np.ones(256, np.int64), np.zeros(256, np.uint64)
        mask[short.start : short.stop] = len(short) - 1
        for first, following in long.items():
            size_bytes[first], mask[first] = 1 + following, (1 << 8 * following) - 1
        return cls(size_bytes, mask)


_NUMBER: Final = _Type.of(range(0x80), {0xCC: 1, 0xCD: 2, 0xCE: 4, 0xCF: 8})
_STRING: Final = _Type.of(range(0xA0, 0xC0), {0xD9: 1, 0xDA: 2})
_ARRAY: Final = _Type.of(range(_SHORT_ARRAY, 0xA0), {0xDC: 2, 0xDD: 4})


class RunColumns(NamedTuple):
    """The runs of one frame, in log order. Offsets count from the start of the frame."""

    offsets: Column
    sizes: Column
    crcs: Column
    sessions: list[str]
    sender_ids: list[str]  # A single item if all runs have the same sender.
    first_ns: Column
    first_seqs: Column
    stored_at_us: Column
    messages: Column
    is_keyed: Column


class FrameRecords:
    """The places of the records in an intact frame."""

    def __init__(self, frame: bytes) -> None:
        self._frame = frame
        self._bytes = np.frombuffer(frame, np.uint8)
        self._words = np.ndarray(len(frame) - 7, ">u8", frame, strides=(1,))  # One begins at each byte.
        unpacker = msgpack.Unpacker(max_buffer_size=len(frame), read_size=len(frame))
        unpacker.feed(payload_of_records(frame))
        skip, tell = unpacker.skip, unpacker.tell
        count = unpacker.read_array_header()
        bounds = np.fromiter([tell(), *[skip() or tell() for _ in range(count)]], np.int64, count + 1) + records_at(frame)
        self._offsets, self._sizes = bounds[:-1], np.diff(bounds)
        self._kinds = self._bytes.take(self._offsets + 1, mode="clip")
        starts = self._bytes[self._offsets].astype(np.int64) << 8 | self._kinds
        self._is_run = np.logical_or.reduce([starts == start for start in _RUN_STARTS])
        stream = BytesIO(frame)
        stream.seek(int(bounds[0]))
        self._crcs = np.fromiter(map(crc32, map(stream.read, self._sizes.tolist())), np.uint32, count)

    def others(self) -> list[tuple[int, int, int]]:
        """Return the offset, the size and the CRC of each record that is not a run."""
        chosen = np.flatnonzero(~self._is_run)
        return [*zip(*(column[chosen].tolist() for column in (self._offsets, self._sizes, self._crcs)), strict=True)]

    def runs(self) -> RunColumns | None:
        """Return the runs. Return None if there is none, or if one has a field that no writer packs like that."""
        chosen = np.flatnonzero(self._is_run)
        offsets = self._offsets[chosen]
        try:
            sessions, at = self._strings(offsets + 2)
            sender_ids, at = self._strings(at)
            first_ns, at = self._values(_NUMBER, at)
            first_seqs, at = self._values(_NUMBER, at)
            stored_at_us, at = self._values(_NUMBER, at)
            messages, _ = self._values(_ARRAY, at)
        except IndexError, ValueError:
            return None
        if not (first_ns.all() and first_seqs.all() and messages.all()):
            return None
        return RunColumns(
            offsets,
            self._sizes[chosen],
            self._crcs[chosen],
            sessions * (len(offsets) // len(sessions)),
            sender_ids,
            first_ns,
            first_seqs,
            stored_at_us,
            messages,
            self._kinds[chosen] == KEYED,
        )

    def _values(self, kind: _Type, at: Column) -> tuple[Column, Column]:
        """Return the values that are packed at these offsets, and the offsets after them."""
        first = self._bytes[at].astype(np.intp)
        mask, end = kind.mask[first], at + kind.size_bytes[first]
        if not mask.all():
            raise ValueError("a field of another type")
        return self._words[end - 8] & mask, end

    def _strings(self, at: Column) -> tuple[list[str], Column]:
        """Like `_values`. If all strings are equal, return one."""
        lengths, end = self._values(_STRING, at)
        end += lengths.astype(np.int64)
        sizes = end - at
        width = int(sizes.max())
        frame = self._frame if at[-1] + width <= len(self._frame) else self._frame + bytes(width)
        windows = np.ndarray(len(frame) - width + 1, f"V{width}", frame, strides=(1,))[at]
        if sizes.min() < width:
            is_own = np.arange(width, dtype=np.int32) < sizes.astype(np.int32)[:, None]
            packed = windows.view(np.uint8)[is_own.ravel()].tobytes()
        elif (packed := windows.tobytes()) == packed[:width] * len(at):
            return [msgpack.unpackb(packed[:width])], end
        return msgpack.unpackb(b"\xdd%b%b" % (len(at).to_bytes(4), packed)), end
