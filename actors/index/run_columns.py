"""Reads the numbers and names of all runs in some frames as columns. Pure. The bodies are not decoded.

msgspec only finds where each record begins. numpy then reads one field of all runs at a time. This module loads numpy, so it is
imported only when it is needed.
"""

from collections.abc import Sequence
from itertools import chain
from typing import Any, Final, NamedTuple

import msgpack
import msgspec
import numpy as np
from numpy.typing import NDArray
from zlib_ng.zlib_ng import crc32

from trilogue.actors.index.frame_batches import FrameLayout
from trilogue.actors.protocol.format.records import KEYED, RUN, RUN_FIELDS

type Column = NDArray[Any]

_SHORT_ARRAY: Final = 0x90
_SHAPES: Final = np.zeros(1 << 16, np.uint8)
"""For the first two bytes of a record, its kind if it is a run, and otherwise 0."""
for _kind, _fields in (RUN, RUN_FIELDS), (KEYED, RUN_FIELDS + 1):
    _SHAPES[[(_SHORT_ARRAY | _fields + has_headers) << 8 | _kind for has_headers in (0, 1)]] = _kind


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


class _KeyedRun(msgspec.Struct, array_like=True, gc=False):
    """The start of a KEYED record. Only its keys are decoded."""

    kind: int
    session: msgspec.Raw
    sender_id: msgspec.Raw
    first_n: int
    first_seq: int
    stored_at_us: int
    sent_at_us: msgspec.Raw
    bodies: msgspec.Raw
    keys: list[str | None]


_split: Final = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode
_decode_keyed: Final = msgspec.msgpack.Decoder(list[_KeyedRun]).decode
_WORD_BYTES: Final = 8


class RunColumns(NamedTuple):
    """The runs of some frames, in log order. Offsets count from the start of the run's frame."""

    frame_indexes: Column
    offsets: Column
    sizes: Column
    crcs: Column
    sessions: list[str]
    sender_ids: list[str]  # A single item if all runs have the same sender.
    first_ns: Column
    first_seqs: Column
    stored_at_us: Column
    messages: Column
    keyed: Column  # The positions of the runs that have keys.
    keys: list[str | None]  # One for each message of those runs.


class FrameRecords:
    """The places of the records in consecutive, intact frames. Raises `ValueError` if they cannot be told apart."""

    def __init__(self, frames: Sequence[FrameLayout], first_index: int) -> None:
        packed, counts, starts, ends = zip(*frames, strict=True)
        count = sum(counts)
        views = [memoryview(frame)[start:end] for frame, start, end in zip(packed, starts, ends, strict=True)]
        # The records form one array. Its padding lets a word end at each of their bytes.
        self._joined = joined = b"".join([bytes(_WORD_BYTES - 5), b"\xdd", count.to_bytes(4), *views])
        self._bytes = np.frombuffer(joined, np.uint8)
        self._words = np.ndarray(len(joined) - _WORD_BYTES + 1, ">u8", joined, strides=(1,))  # One begins at each byte.
        self._array = memoryview(joined)[_WORD_BYTES - 5 :]
        self._records = _split(self._array)
        self._sizes = np.fromiter(map(len, self._records), np.int64, count)
        self._crcs = np.fromiter(map(crc32, self._records), np.uint32, count)
        self._starts = self._sizes.cumsum() - self._sizes + _WORD_BYTES
        shifts = np.array(ends) - np.cumsum([*map(len, views)]) - _WORD_BYTES
        self._offsets = self._starts + shifts.repeat(counts)
        self._frame_indexes = np.arange(first_index, first_index + len(frames)).repeat(counts)
        self._shapes = _SHAPES[self._bytes[self._starts].astype(np.intp) << 8 | self._bytes.take(self._starts + 1, mode="clip")]

    def others(self) -> list[tuple[Any, int, int, int, int]]:
        """Return each record that is not a run as an array, with its frame, its offset, its size and its CRC."""
        if not len(chosen := np.flatnonzero(self._shapes == 0)):
            return []
        items = msgpack.unpackb(self._array_of(chosen))
        places = (column[chosen].tolist() for column in (self._frame_indexes, self._offsets, self._sizes, self._crcs))
        return [*zip(items, *places, strict=True)]

    def runs(self) -> RunColumns:
        """Return the runs. Raises `ValueError` if there is none, or if one has a field that no writer packs like that."""
        chosen = np.flatnonzero(self._shapes)
        try:
            sessions, at = self._strings(self._starts[chosen] + 2)
            sender_ids, at = self._strings(at)
            first_ns, at = self._values(_NUMBER, at)
            first_seqs, at = self._values(_NUMBER, at)
            stored_at_us, at = self._values(_NUMBER, at)
            messages, _ = self._values(_ARRAY, at)
        except IndexError:
            raise ValueError("a run is cut off") from None
        if not (first_ns.all() and first_seqs.all() and messages.all()):
            raise ValueError("a run has no numbers")
        keys: list[list[str | None]] = []
        if len(keyed := np.flatnonzero(self._shapes[chosen] == KEYED)):
            keys = [run.keys for run in _decode_keyed(self._array_of(chosen[keyed]))]
            if [*map(len, keys)] != messages[keyed].tolist():
                raise ValueError("a run has not one key for each message")
        return RunColumns(
            frame_indexes=self._frame_indexes[chosen],
            offsets=self._offsets[chosen],
            sizes=self._sizes[chosen],
            crcs=self._crcs[chosen],
            sessions=sessions * (len(chosen) // len(sessions)),
            sender_ids=sender_ids,
            first_ns=first_ns,
            first_seqs=first_seqs,
            stored_at_us=stored_at_us,
            messages=messages,
            keyed=keyed,
            keys=[*chain.from_iterable(keys)],
        )

    def _array_of(self, chosen: Column) -> bytes | memoryview:
        """Return the records at these positions as a packed array."""
        if len(chosen) == len(self._records):
            return self._array
        return b"".join([b"\xdd", len(chosen).to_bytes(4), *map(self._records.__getitem__, chosen.tolist())])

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
        joined = self._joined if at[-1] + width <= len(self._joined) else self._joined + bytes(width)
        windows = np.ndarray(len(joined) - width + 1, f"V{width}", joined, strides=(1,))[at]
        if sizes.min() < width:
            is_own = np.arange(width, dtype=np.int32) < sizes.astype(np.int32)[:, None]
            packed = windows.view(np.uint8)[is_own.ravel()].tobytes()
        elif (packed := windows.tobytes()) == packed[:width] * len(at):
            return [msgpack.unpackb(packed[:width])], end
        return msgpack.unpackb(b"\xdd%b%b" % (len(at).to_bytes(4), packed)), end
