"""Cuts runs out of the records that hold them, and keeps the records that further reads will need. Not thread-safe.

A block holds the runs of many sessions, and a long run may be read one message at a time, as for edits. Each is then decoded
once. A kept record is never outdated, because compaction removes only what the index marks as erased or trimmed.
"""

from collections import OrderedDict
from io import BytesIO
from typing import Any, Final

import msgspec
from msgspec import Raw

from trilogue.actors.index.entries import NO_HEADERS, ReadRecord, RecordLocation
from trilogue.actors.index.rows import DiskIndexDamaged
from trilogue.actors.protocol.format.records import FIRST_N, KEYED, RUN, SESSION, THINNED, items_in
from trilogue.wire import BLOCK, Block

RUN_BYTES_MIN: Final = 8 * 1024
"""Decoding a smaller run costs less than the request for it."""
DECODED_ROW_BYTES: Final = 160


class _Contents(Block, tag=BLOCK):
    """A block, in which the columns that an entry has are not decoded."""

    sessions: Raw  # type: ignore[assignment]
    senders: Raw  # type: ignore[assignment]
    origins: Raw  # type: ignore[assignment]
    ns: Raw  # type: ignore[assignment]
    seqs: Raw  # type: ignore[assignment]
    stored_at_us: Raw  # type: ignore[assignment]

    def run_at(self, session: str, location: RecordLocation) -> list[Any] | None:
        first_seq, first_n, _, _, _, _, sender_id, messages, _, row, stored_at_us = location
        own = slice(0, messages) if row == NO_HEADERS else slice(row, row + messages)
        if own.stop > len(self.body_sizes) or session.encode() not in bytes(self.sessions):
            return None
        sent_at_us = [self.sent_at_us] * messages if isinstance(self.sent_at_us, int) else self.sent_at_us[own]
        run = [RUN, session, sender_id, first_n, first_seq, stored_at_us, sent_at_us, _cut(self.bodies, self.body_sizes, own)]
        if self.keys and any(keys := self.keys[own]):
            run = [KEYED, *run[SESSION:], keys]
        if self.header_sizes and any(self.header_sizes[own]):
            run.append(_cut(self.headers, self.header_sizes, own))
        return run


def _cut(joined: memoryview, sizes: list[int], rows: slice) -> list[bytes]:
    start, own = sum(sizes[: rows.start]), sizes[rows]
    return [*map(BytesIO(joined[start : start + sum(own)]).read, own)]


_decode_block: Final = msgspec.msgpack.Decoder(_Contents).decode
_decode: Final = msgspec.msgpack.Decoder().decode


class StoredRuns:
    """Reads the runs of one store's partitions."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._kept = OrderedDict[tuple[int, ...], tuple[_Contents | list[Any], int]]()  # With their sizes.
        self._size_bytes = 0

    def read(self, partition: int, session: str, location: RecordLocation, read: ReadRecord, *, is_part: bool) -> list[Any]:
        """Return the array of a numbered record, which must not be changed. `is_part` says that more of it may be wanted later.

        Raises `DiskIndexDamaged` if another record is at that location.
        """
        key = partition, location.frame_index, location.offset, location.crc
        found: _Contents | list[Any]
        if (kept := self._kept.get(key)) is not None:
            self._kept.move_to_end(key)
            found, _ = kept
        else:
            record = read(session, location)
            found = _decode_block(record) if record[1] == BLOCK else items_in(_decode(record))
            if isinstance(found, _Contents):  # It also holds the record's bytes.
                size_bytes = len(record) + DECODED_ROW_BYTES * len(found)
            else:
                size_bytes = len(record) + DECODED_ROW_BYTES * max(len(found), location.messages)
            is_shared = location.share_bytes < location.size
            if record[1] in (BLOCK, THINNED) if is_shared else is_part and size_bytes >= RUN_BYTES_MIN:
                self._keep(key, found, size_bytes)
        if isinstance(found, _Contents):
            item = found.run_at(session, location)
        else:
            item = found[location.row if location.row < len(found) else 0]
            if item[SESSION : FIRST_N + 1] != [session, location.sender_id, location.first_n]:
                item = None
        if item is None:
            raise DiskIndexDamaged(f"another record is where seq {location.first_seq} of session {session!r} should be")
        return item

    def forget(self, partition: int) -> None:
        for key in [key for key in self._kept if key[0] == partition]:
            self._size_bytes -= self._kept.pop(key)[1]

    def _keep(self, key: tuple[int, ...], found: _Contents | list[Any], size_bytes: int) -> None:
        self._kept[key] = found, size_bytes
        self._size_bytes += size_bytes
        while self._size_bytes > self._bytes_max:
            _, (_, freed_bytes) = self._kept.popitem(last=False)
            self._size_bytes -= freed_bytes
