"""*Compacted* frames: frames without the bodies of trimmed and erased messages.

1. A compacted frame holds the header of the whole frame, byte for byte: so the chain of frames, and what stores compare, stay
   the same. It has CRCs of its own for what is left.
2. Records that are not gone stay byte for byte, in their order. Of a run that is gone, its numbers stay (`Gone`): order, dedupe
   and the answers to retries are derived from the log as before. Only its bodies cannot be read any more.
3. Only committed frames are compacted, and only where that saves bytes or erases. A frame can be compacted again.
4. A store keeps compacted frames, and gives them to other stores that lack these frames. A writer never sends one with APPEND.
5. A frame that no store has any more is replaced by a compacted one without any bodies, made from an index (`lost_frame`).

It has the layout of a frame with the flag `FLAG_COMPACTED`, and says where it lies, as a journal's own records do
(``journal.records``). Its payload is the whole frame's header of 64 bytes, then the records.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from typing import Any, Final

import msgpack
from zlib_ng.zlib_ng import crc32

from trilogue.actors.protocol.errors import ProtocolError
from trilogue.actors.protocol.frames import HEADER_BYTES, Header, decode_frame, decode_header, encode_frame
from trilogue.actors.protocol.keys import digest_of
from trilogue.actors.protocol.messages import EDIT, GONE, KEYED, RUN, keys_of, pack_records, unpack_record

FLAG_COMPACTED: Final = 32
NO_SENDER: Final = -1
_FLAGS_AT: Final = 6
_ANY_BYTES: Final = 1 << 33


def is_compacted(frame: bytes | memoryview) -> bool:
    """Whether this intact frame is compacted."""
    return frame[_FLAGS_AT] == FLAG_COMPACTED


def records_at(frame: bytes | memoryview) -> int:
    """At which byte of a frame, whole or compacted, its records begin. The header of the whole frame ends there."""
    return 2 * HEADER_BYTES if frame[_FLAGS_AT] == FLAG_COMPACTED else HEADER_BYTES


def header_of(frame: bytes | memoryview, frame_bytes_max: int) -> Header:
    """The header of a frame, whole or compacted, checked as `decode_frame` does. Raises `ProtocolError`."""
    outer = decode_frame(frame, frame_bytes_max)
    if outer.flags != FLAG_COMPACTED:
        return outer
    return inner_of(outer, memoryview(frame)[HEADER_BYTES:])


def inner_of(outer: Header, payload: memoryview) -> Header:
    """The whole frame's header, in a compacted frame's payload. Raises `ProtocolError` if it is of another log or partition."""
    inner = decode_header(payload[:HEADER_BYTES], 0, _ANY_BYTES)
    if inner.flags or (inner.log_id, inner.partition, inner.epoch) != (outer.log_id, outer.partition, outer.epoch):
        raise ProtocolError("a compacted frame holds another frame's header")
    return inner


def payload_of_records(frame: bytes | memoryview) -> memoryview:
    """The packed records of an intact frame, whole or compacted, not copied."""
    at = records_at(frame)
    size = int.from_bytes(frame[44:48], "little") - (at - HEADER_BYTES)
    return memoryview(frame)[at : at + size]


def items_of(frame: bytes | memoryview) -> Iterator[tuple[list[Any], int, int]]:
    """The records of an intact frame as arrays, each with its place in the frame: (record, offset, size)."""
    payload = payload_of_records(frame)
    unpacker = msgpack.Unpacker(raw=False, max_buffer_size=max(len(payload), 1), read_size=max(len(payload), 1))
    unpacker.feed(payload)
    at = records_at(frame)
    try:
        count = unpacker.read_array_header()
        end = unpacker.tell()
        for _ in range(count):
            item, start, end = unpacker.unpack(), end, unpacker.tell()
            yield item, at + start, end - start
    except (ValueError, msgpack.exceptions.UnpackException) as error:
        raise ProtocolError(f"a frame's payload is not records: {error}") from None


def last_stored(frame: bytes | memoryview) -> int | None:
    """When the last record of an intact frame was stored, in µs; None if it has no record."""
    stored_at_us: int | None = None
    for item, _, _ in items_of(frame):
        stored_at_us = unpack_record(item).stored_at_us
    return stored_at_us


def holds_messages(frame: bytes | memoryview) -> bool:
    """Whether an intact frame has bodies, which could be removed."""
    return any(item[0] in (RUN, KEYED, EDIT) for item, _, _ in items_of(frame))


def compact_frame(
    frame: bytes,
    is_gone: Callable[[list[Any]], bool],
    keys_from_us: int,
    erased: Callable[[list[Any]], Collection[int]] = lambda _: (),
) -> bytes:
    """The frame without the bodies that are gone, to be written with `placed`; the frame itself if there is nothing to gain.

    `is_gone` is asked for each run, as an array. `erased` is asked for each run and edit: the seqs whose bodies must not stay
    in it. Idempotency keys stored since `keys_from_us` are kept.
    """
    parts: list[bytes | memoryview] = []
    view, saved, erases = memoryview(frame), 0, False
    for item, offset, size in items_of(frame):
        left = item
        if item[0] in (RUN, KEYED):
            keys = keys_of(item) if item[5] >= keys_from_us else []
            if some := [seq - item[4] for seq in erased(item) if type(item[7][seq - item[4]]) is bytes]:
                left, erases = [*item], True
                for k in some:
                    left[7][k] = digest_of(item[7][k]).hex() if keys and keys[k] is not None else ""
            if is_gone(item):
                keyed = [[k, key, digest_of(item[7][k])] for k, key in enumerate(keys) if key is not None]
                left = [GONE, *item[1:6], len(item[7]), keyed]
        elif item[0] == EDIT and type(item[5]) is bytes and erased(item):
            left, erases = [*item[:5], ""], True
        parts.append(view[offset : offset + size] if left is item else pack_records(left))
        saved += size - len(parts[-1])
    if not saved and not erases:
        return frame
    at = records_at(frame)
    header = bytes(view[at - HEADER_BYTES : at])
    compacted = _encode(header, b"".join((header, msgpack.Packer().pack_array_header(len(parts)), *parts)), 0, 0)
    return compacted if len(compacted) < len(frame) or erases else frame


def placed(frame: bytes, segment: int, offset: int) -> bytes:
    """The bytes of a compacted frame for this place in a journal."""
    at = records_at(frame)
    return _encode(
        bytes(frame[HEADER_BYTES:at]), bytes(frame[HEADER_BYTES:at]) + bytes(payload_of_records(frame)), segment, offset
    )


def _encode(header: bytes, payload: bytes, segment: int, offset: int) -> bytes:
    inner = decode_header(header, 0, _ANY_BYTES)
    data, _ = encode_frame(
        log_id=inner.log_id, partition=inner.partition, epoch=inner.epoch, index=offset, prev_crc=0, count=segment,
        committed_upto=0, payload=payload, flags=FLAG_COMPACTED,
    )  # fmt: skip
    return data


def lost_frame(above: Header, crc: int, prev_crc: int, records: list[list[Any]]) -> bytes:
    """Make a frame that takes the place of a lost one, right below the frame `above`, which names the lost frame's `crc`.

    The old header is lost, but one with the same CRC can be made: CRC-32 is linear, so the last field (the CRC of a payload
    that is gone) can be chosen to fit.
    """
    header, _ = encode_frame(
        log_id=above.log_id, partition=above.partition, epoch=above.epoch, index=above.index - 1, prev_crc=prev_crc,
        count=len(records), committed_upto=0, payload=b"",
    )  # fmt: skip
    fields = header[: HEADER_BYTES - 8]
    wanted = crc ^ 0xFFFFFFFF
    for _ in range(4):  # back over four bytes of zeros
        entry = _BY_TOP_BYTE[wanted >> 24]
        wanted = (wanted ^ _CRC_TABLE[entry]) << 8 & 0xFFFFFFFF | entry
    payload_crc = wanted ^ crc32(fields) ^ 0xFFFFFFFF
    header = fields + payload_crc.to_bytes(4, "little") + crc.to_bytes(4, "little")
    return _encode(header, header + pack_records(records), 0, 0)


def _crc_entry(byte: int) -> int:
    for _ in range(8):
        byte = byte >> 1 ^ (0xEDB88320 if byte & 1 else 0)
    return byte


_CRC_TABLE: Final = [_crc_entry(byte) for byte in range(256)]
_BY_TOP_BYTE: Final = {entry >> 24: byte for byte, entry in enumerate(_CRC_TABLE)}


def find_record(frame: bytes, session: str, sender_crc: int, first_n: int, crc_of_id: Callable[[str], int]) -> bytes | None:
    """The bytes of the record of this session and sender that begins with number `first_n`; None if the frame has none.

    With `NO_SENDER`, it is the edit of the revision `first_n`.
    """
    for item, offset, size in items_of(frame):
        is_near = len(item) > 4 and item[1] == session and item[3] == first_n
        if is_near and sender_crc == (NO_SENDER if item[0] == EDIT else crc_of_id(item[2])):
            return frame[offset : offset + size]
    return None
