"""*Compacted* frames: frames without the bodies of trimmed and erased messages.

- A compacted frame contains the original frame's header byte for byte, so the CRC chain that stores compare does not change.
  The compacted frame also has its own CRCs, which cover the remaining content.
- Unaffected records keep their content and order. A trimmed run loses its bodies, but keeps its seqs and sender numbers
  (`TrimmedRun`). The log therefore still has everything that is needed to order messages, detect duplicates and respond to
  retries.
- Only committed frames are compacted, and only if that saves space or erases a body. A frame can be compacted repeatedly.
- Stores keep compacted frames and use them to backfill other stores. A writer never sends one in an APPEND.
- A frame that is lost on every store is replaced by a compacted frame without bodies, rebuilt from a store's index
  (`lost_frame`).
- Once a later record restates their numbers, whole records are removed too, and emptied frames merge (``folds``).

A compacted frame has the normal frame layout with `FLAG_COMPACTED` set. Its header records its location in the journal (segment
number and offset), as the journal's control records do. Its payload is the original 64-byte header followed by the records.
"""

import math
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from typing import Any, Final

import msgpack
import msgspec
from zlib_ng.zlib_ng import crc32

from trilogue.actors.protocol.errors import ProtocolError
from trilogue.actors.protocol.format import frames
from trilogue.actors.protocol.format.blocks import as_stored
from trilogue.actors.protocol.format.frames import HEADER_BYTES, Header
from trilogue.actors.protocol.format.headers import erased_headers
from trilogue.actors.protocol.format.idempotency_keys import digest_of
from trilogue.actors.protocol.format.records import (
    BODIES,
    EDIT,
    EXPIRY,
    FIRST_N,
    FIRST_SEQ,
    FLOOR,
    FOLD,
    GONE,
    INHERITED,
    KEYED,
    KIND,
    RUN,
    SENDER_ID,
    SENT_AT_US,
    SESSION,
    STORED_AT_US,
    count_of,
    headers_of,
    items_in,
    keys_of,
    pack_records,
    unpack_record,
)
from trilogue.actors.protocol.messages import Edit

FLAG_COMPACTED: Final = 32
AN_EDIT: Final = "edit"
A_FOLD: Final = "fold"
_WITHOUT_SENDER: Final = {EDIT: AN_EDIT, FOLD: A_FOLD}
_split: Final = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode
_FLAGS_AT: Final = 6


def is_compacted(frame: bytes | memoryview) -> bool:
    return frame[_FLAGS_AT] == FLAG_COMPACTED


def records_at(frame: bytes | memoryview) -> int:
    """Return the byte offset of the records in a normal or compacted frame. They directly follow the original header."""
    return 2 * HEADER_BYTES if frame[_FLAGS_AT] == FLAG_COMPACTED else HEADER_BYTES


def header_of(frame: bytes | memoryview, frame_bytes_max: int) -> Header:
    """Return a frame's original header, after the checks of `decode_frame`. Raises `ProtocolError`."""
    outer = frames.decode_frame(frame, frame_bytes_max)
    if outer.flags != FLAG_COMPACTED:
        return outer
    return inner_of(outer, memoryview(frame)[HEADER_BYTES:])


def inner_of(outer: Header, payload: memoryview) -> Header:
    """Return the original header from a compacted frame's payload. Raises `ProtocolError` if it does not match `outer`."""
    inner = frames.decode_header(payload[:HEADER_BYTES], 0, frames.ANY_FRAME_BYTES)
    if inner.flags or (inner.log_id, inner.partition, inner.epoch) != (outer.log_id, outer.partition, outer.epoch):
        raise ProtocolError("a compacted frame does not match the original header inside it")
    return inner


def payload_of_records(frame: bytes | memoryview) -> memoryview:
    """Return a zero-copy view of the packed records of an intact frame, compacted or not."""
    at = records_at(frame)
    size = frames.payload_bytes_in(frame) - (at - HEADER_BYTES)
    return memoryview(frame)[at : at + size]


def _unpacker_of(frame: bytes | memoryview) -> msgpack.Unpacker:
    payload = payload_of_records(frame)
    unpacker = msgpack.Unpacker(raw=False, max_buffer_size=max(len(payload), 1), read_size=max(len(payload), 1))
    unpacker.feed(payload)
    return unpacker


def items_of(frame: bytes | memoryview) -> Iterator[tuple[list[Any], int, int]]:
    """Yield (array, offset, size in bytes) for each record of an intact frame. A block's runs all have the block's place."""
    unpacker = _unpacker_of(frame)
    at = records_at(frame)
    try:
        count = unpacker.read_array_header()
        end = unpacker.tell()
        for _ in range(count):
            item = unpacker.unpack()
            start = end
            end = unpacker.tell()
            for one in items_in(item):
                yield one, at + start, end - start
    except (ValueError, msgpack.exceptions.UnpackException) as error:
        raise ProtocolError(f"a frame's payload cannot be decoded as records: {error}") from None


def last_stored(frame: bytes | memoryview) -> int | None:
    """Return the `stored_at_us` of an intact frame's last record, or None if the frame has no records."""
    unpacker = _unpacker_of(frame)
    if not (count := unpacker.read_array_header()):
        return None
    for _ in range(count - 1):  # Skipping a record is much faster than decoding it.
        unpacker.skip()
    return unpack_record(items_in(unpacker.unpack())[-1]).stored_at_us


def holds_only_watermarks(frame: bytes | memoryview) -> bool:
    return all(item[KIND] in (FLOOR, EXPIRY, INHERITED, FOLD) for item, _, _ in items_of(frame))


def compact_frame(
    frame: bytes,
    is_gone: Callable[[list[Any]], bool],
    keys_from_us: int,
    erased: Callable[[list[Any]], Collection[int]] = lambda _: (),
    released_upto: Callable[[str], float] = lambda _: math.inf,
) -> bytes:
    """Return the frame without trimmed and erased bodies, or the unchanged frame if compaction gains nothing.

    The result has no location in a journal yet; `encode_at_location` adds one.

    `is_gone(run)` returns whether a run is trimmed. `erased(record)` returns the seqs whose bodies must be removed from a run
    or an edit. Both receive the record as an array. Idempotency keys stored since `keys_from_us` are kept, and so are those
    of a run that ends after the seq `released_upto(session)`.
    """

    def kept_keys(run: list[Any]) -> Sequence[str | None]:
        if (keys := keys_of(run)) and run[STORED_AT_US] < keys_from_us:
            return keys if run[FIRST_SEQ] + len(keys) - 1 > released_upto(run[SESSION]) else []
        return keys

    records: list[list[Any]] = []
    is_changed = erases = False
    for item, _, _ in items_of(frame):
        left = item
        if item[KIND] in (RUN, KEYED):
            first_seq = item[FIRST_SEQ]
            bodies = item[BODIES]
            if (seqs := erased(item)) and (some := [seq - first_seq for seq in seqs if type(bodies[seq - first_seq]) is bytes]):
                left = [*item]
                erases = True
                keys = kept_keys(item)
                for k in some:
                    bodies[k] = digest_of(bodies[k]).hex() if keys and keys[k] is not None else ""
                    if headers_of(item):
                        left[-1][k] = erased_headers(left[-1][k])
            if is_gone(item):
                keys = kept_keys(item)
                keyed = [[k, key, digest_of(bodies[k])] for k, key in enumerate(keys) if key is not None] if keys else []
                left = [GONE, *item[SESSION:SENT_AT_US], len(bodies), keyed]
        elif item[KIND] == EDIT and type(Edit._make(item).body) is bytes and erased(item):
            left = [*item[:-1], ""]  # The body is an edit's last item.
            erases = True
        records.append(left)
        is_changed |= left is not item
    if not is_changed:
        return frame
    compacted = with_records(frame, records)
    return compacted if len(compacted) < len(frame) or erases else frame


def with_records(frame: bytes, records: Iterable[Sequence[Any]]) -> bytes:
    at = records_at(frame)
    header = frame[at - HEADER_BYTES : at]
    return _encode(header, header + pack_records(as_stored(records)), 0, 0)


def encode_at_location(frame: bytes, segment: int, offset: int) -> bytes:
    at = records_at(frame)
    return _encode(
        bytes(frame[HEADER_BYTES:at]), bytes(frame[HEADER_BYTES:at]) + bytes(payload_of_records(frame)), segment, offset
    )


def _encode(header: bytes, payload: bytes, segment: int, offset: int) -> bytes:
    inner = frames.decode_header(header, 0, frames.ANY_FRAME_BYTES)
    data, _ = frames.encode_frame(
        log_id=inner.log_id,
        partition=inner.partition,
        epoch=inner.epoch,
        index=offset,
        prev_crc=0,
        count=segment,
        committed_upto=0,
        payload=payload,
        flags=FLAG_COMPACTED,
        version=inner.version,
    )
    return data


def lost_frame(above: Header, crc: int, prev_crc: int, records: list[list[Any]]) -> bytes:
    """Build a substitute for the lost frame that precedes the frame `above`. `crc` is the lost frame's header CRC."""
    header = above._replace(version=frames.VERSION, index=above.first - 1, prev_crc=prev_crc, committed_upto=0)
    return with_forged_header(header, crc, records)


def with_forged_header(like: Header, crc: int, records: list[list[Any]]) -> bytes:
    """Build a compacted frame with the inner header `like`, whose last field is chosen so that its CRC-32 is `crc`."""
    header, _ = frames.encode_frame(
        log_id=like.log_id,
        partition=like.partition,
        epoch=like.epoch,
        index=like.index,
        prev_crc=like.prev_crc,
        count=count_of(records),
        committed_upto=like.committed_upto,
        payload=b"",
        version=like.version,
    )
    fields = header[: HEADER_BYTES - 8]
    wanted = crc ^ 0xFFFFFFFF
    for _ in range(4):  # Undo the CRC steps for the last field's four bytes, to solve for that field's value.
        entry = _BY_TOP_BYTE[wanted >> 24]
        wanted = (wanted ^ _CRC_TABLE[entry]) << 8 & 0xFFFFFFFF | entry
    payload_crc = wanted ^ crc32(fields) ^ 0xFFFFFFFF
    header = fields + payload_crc.to_bytes(4, "little") + crc.to_bytes(4, "little")
    return _encode(header, header + pack_records(as_stored(records)), 0, 0)


def _crc_entry(byte: int) -> int:
    for _ in range(8):
        byte = byte >> 1 ^ (0xEDB88320 if byte & 1 else 0)
    return byte


_CRC_TABLE: Final = [_crc_entry(byte) for byte in range(256)]
_BY_TOP_BYTE: Final = {entry >> 24: byte for byte, entry in enumerate(_CRC_TABLE)}


def find_record(frame: bytes, session: str, sender_id: str, first_n: int) -> bytes | None:
    """Return the packed record of this session and sender that starts at number `first_n`, or None if the frame has none.

    For the sender `AN_EDIT`, that number is the revision. For `A_FOLD`, it is the `upto_frame`.
    """
    name = session.encode()
    for record in map(bytes, _split(payload_of_records(frame))):
        for item in items_in(msgpack.unpackb(record)) if name in record else ():
            is_near = len(item) > FIRST_SEQ and item[SESSION] == session and item[FIRST_N] == first_n
            if is_near and sender_id == _WITHOUT_SENDER.get(item[KIND], item[SENDER_ID]):
                return pack_records(item)
    return None
