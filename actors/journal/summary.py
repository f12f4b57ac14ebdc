"""Summaries of closed segments (`journal-00000001.sum`), so that startup need not read every segment.

- A summary is built from an intact closed segment, after all of its records have been read and verified.
- A summary is used only if its own CRC is valid and it matches the segment. The segment's HEAD record, size and last record
  must be the same as in the summary. The summary's end offset must also match the one in the next segment's HEAD record.
- A summary holds the epoch, CRC and location of each frame, so the chain is still verified at startup. Damage in an old segment
  is detected later, by a read or by the store's background check (``store.scrubber``).
- A summary may be deleted; the segment is then read instead. Summaries are in the store's directory even if the log is on
  Redis.

    File layout: crc32 u32 of the rest · msgpack [format, store, log_id, number, head_crc, size, end, last_offset, last_crc,
    records, [item …]]. Items are in journal order, and each is one of:
    [0, partition, first, prev_crc, committed_upto, epochs, crcs, offsets, sizes]   consecutive chained frames (little-endian
                                                                                    u64, u32, u64, u32; sizes as stored)
    [1, offset, record]                                                             a control record's bytes, or a span's
    [2, offset, partition, header, size]                                            a FILL: its frame's header and stored size
"""

import contextlib
import os
from array import array
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final, NamedTuple

import msgpack
from zlib_ng.zlib_ng import crc32

from trilogue.actors.journal.control_records import FLAG_FILL, FramesFound
from trilogue.actors.journal.medium import BLOCK_BYTES, Identity, Medium, SegmentReader
from trilogue.actors.protocol.errors import Corrupt, ProtocolError
from trilogue.actors.protocol.format.compacted_frame import FLAG_COMPACTED, header_of, inner_of, records_at
from trilogue.actors.protocol.format.frames import (
    ALIGNMENT,
    ANY_FRAME_BYTES,
    HEADER_BYTES,
    MAGIC,
    Header,
    check_payload,
    decode_header,
    payload_of,
)
from trilogue.actors.runtime.private_files import private

MAGIC_BYTES: Final = MAGIC.to_bytes(4, "little")
FORMAT: Final = 3
FRAMES = 0
CONTROL = 1
FILL = 2
ITEM_KIND = 0  # the position of one of these three values in each item of a summary
_CRC_BYTES = 4
_STEP_BYTES: Final = 256 * 1024
_STEP_RECORDS: Final = 64


class Summary(NamedTuple):
    """A loaded summary. `items` is as in the module docstring, but items of type `FRAMES` are decoded to `FramesFound`."""

    end: int
    records: int
    items: list[Any]


class _SummaryBuilder:
    def __init__(self, number: int) -> None:
        self.number = number
        self.items: list[Any] = []
        self.records = 0
        self._open: dict[int, FramesFound] = {}

    def frame(self, offset: int, header: Header, size: int) -> None:
        index, crc = header.index, header.header_crc
        frames = self._open.get(header.partition)
        if (
            frames is None
            or index != frames.first + len(frames.crcs)
            or header.prev_crc != frames.crcs[-1]
            or header.epoch < frames.epochs[-1]
        ):
            self._close(header.partition)
            frames = FramesFound(
                header.partition, index, header.prev_crc, 0, array("Q"), array("I"), self.number, array("Q"), array("I")
            )
        if header.committed_upto >= index:
            raise ProtocolError(f"frame {index} claims to be committed already")
        frames.epochs.append(header.epoch)
        frames.crcs.append(crc)
        frames.offsets.append(offset)
        frames.sizes.append(size)
        if header.committed_upto > frames.committed_upto:
            frames = frames._replace(committed_upto=header.committed_upto)
        self._open[header.partition] = frames

    def control(self, offset: int, header: Header, data: memoryview) -> None:
        for partition in list(self._open):
            self._close(partition)
        if header.flags == FLAG_FILL:
            frame = data[HEADER_BYTES : HEADER_BYTES + header.payload_bytes]
            header_of(frame, ANY_FRAME_BYTES)
            at = records_at(frame)
            self.items.append([FILL, offset, header.partition, bytes(frame[at - HEADER_BYTES : at]), len(frame)])
        else:
            self.items.append([CONTROL, offset, bytes(data)])

    def _close(self, partition: int) -> None:
        frames = self._open.pop(partition, None)
        if frames is not None:
            arrays = [items.tobytes() for items in (frames.epochs, frames.crcs, frames.offsets, frames.sizes)]
            self.items.append([FRAMES, frames.partition, frames.first, frames.prev_crc, frames.committed_upto, *arrays])

    def done(self) -> list[Any]:
        for partition in list(self._open):
            self._close(partition)
        return self.items


def summary_path(directory: Path, number: int) -> Path:
    return directory / f"journal-{number:08d}.sum"


def records_in(file: SegmentReader, log_id: int) -> Iterator[tuple[int, Header, memoryview]]:
    """Yield (offset, header, bytes) for each verified record of a closed segment. Raises `Corrupt` on damage."""
    offset = 0
    while offset < file.size:
        found = record_at(file, log_id, offset)
        if found is None:
            return
        yield offset, *found
        offset += len(found.data)


class FoundRecord(NamedTuple):
    """A verified record of a segment. `data` is the whole record, including its header."""

    header: Header
    data: memoryview

    @property
    def payload(self) -> memoryview:
        return payload_of(self.data, self.header)


def intact_headers(file: SegmentReader, log_id: int, offset: int) -> Iterator[tuple[int, Header]]:
    """Search a damaged segment from `offset` on, and yield each intact header of this log with its offset."""
    while offset < file.size:
        block = file.read(offset, BLOCK_BYTES + HEADER_BYTES)
        found = -1
        while 0 <= (found := block.find(MAGIC_BYTES, found + 1)) < BLOCK_BYTES:
            if (at := offset + found) % ALIGNMENT:
                continue
            try:
                header = decode_header(file.view(at, HEADER_BYTES), 0, ANY_FRAME_BYTES)
            except ProtocolError:
                continue
            if header.log_id == log_id:
                yield at, header
        offset += BLOCK_BYTES


def record_at(file: SegmentReader, log_id: int, offset: int) -> FoundRecord | None:
    """Return the header and bytes of the verified record at `offset`, or None after the last record. Raises `Corrupt`."""
    head = file.view(offset, HEADER_BYTES)
    if not any(head) and file.first_nonzero(offset) is None:
        return None
    try:
        header = decode_header(head, 0, ANY_FRAME_BYTES)
        data = file.view(offset, header.frame_bytes)
        check_payload(header, data, 0)
        if header.log_id != log_id:
            raise ProtocolError(f"a record of log {header.log_id}")
    except ProtocolError as error:
        raise file.damaged(offset, str(error)) from None
    return FoundRecord(header, data)


def summarise(medium: Medium, number: int, identity: Identity) -> Iterator[None]:
    """Read a closed segment and write its summary, in small steps. Raises `Corrupt` if it is damaged."""
    making = _SummaryBuilder(number)
    file = SegmentReader(medium, number)
    offset = 0
    last_offset = 0
    head_crc = 0
    last_crc = 0
    end = 0
    step = 0
    for offset, header, data in records_in(file, identity.log_id):
        try:
            if header.flags == FLAG_COMPACTED and not header.is_span:
                making.frame(offset, inner_of(header, data[HEADER_BYTES:]), header.frame_bytes)
            elif header.flags:
                making.control(offset, header, data)
            else:
                making.frame(offset, header, header.frame_bytes)
        except ProtocolError as error:
            raise file.damaged(offset, str(error)) from None
        head_crc = head_crc or header.header_crc
        last_offset = offset
        last_crc = header.header_crc
        end = offset + header.frame_bytes
        making.records += 1
        step += 1 + header.frame_bytes * _STEP_RECORDS // _STEP_BYTES
        if step >= _STEP_RECORDS:
            step = 0
            yield
    head_fields = [FORMAT, identity.store, identity.log_id, number, head_crc, file.size, end, last_offset, last_crc]
    packed = msgpack.packb([*head_fields, making.records, making.done()], use_bin_type=True)
    path = summary_path(medium.directory, number)
    temporary = path.with_name(path.name + ".tmp")
    with open(temporary, "wb", opener=private) as summary:
        summary.write(crc32(packed).to_bytes(4, "little") + packed)
    os.rename(temporary, path)


def load_summary(medium: Medium, file: SegmentReader, identity: Identity, head_crc: int, end: int) -> Summary | None:
    with contextlib.suppress(OSError, ValueError, TypeError, Corrupt, msgpack.exceptions.UnpackException):
        data = summary_path(medium.directory, file.number).read_bytes()
        if crc32(data[_CRC_BYTES:]) != int.from_bytes(data[:_CRC_BYTES], "little"):
            return None
        values = msgpack.unpackb(memoryview(data)[_CRC_BYTES:], use_list=True, raw=False)
        known = [FORMAT, identity.store, identity.log_id, file.number, head_crc, file.size, end]
        if values[: len(known)] != known:
            return None
        last_offset, last_crc, records, items = values[len(known) :]
        try:
            last = decode_header(medium.read(file.number, last_offset, HEADER_BYTES), 0, ANY_FRAME_BYTES)
        except ProtocolError:
            return None
        if last.header_crc == last_crc:
            return Summary(end, records, [_frames(file.number, item) if item[ITEM_KIND] == FRAMES else item for item in items])
    return None


def _frames(number: int, item: list[Any]) -> FramesFound:
    _, partition, first, prev_crc, committed_upto, *packed = item
    arrays = array("Q"), array("I"), array("Q"), array("I")
    for items, data in zip(arrays, packed, strict=True):
        items.frombytes(data)
    epochs, crcs, offsets, sizes = arrays
    return FramesFound(partition, first, prev_crc, committed_upto, epochs, crcs, number, offsets, sizes)
