"""Copies an Arrow IPC file or stream, and decompresses its buffers piece by piece.

pyarrow decompresses a record batch as a whole, and one batch may hold the whole table. The copy can be mapped into memory
instead. The metadata are FlatBuffers, whose field numbers come from Arrow's Message.fbs and File.fbs. Only numbers of fixed
width change, so the metadata are edited in place.
"""

from __future__ import annotations

import io
import os
import struct
from typing import IO, Any, Final

import pyarrow as pa

from trilogue.actors.protocol.limits import MIB

FILE_MAGIC: Final = b"ARROW1"
CONTINUATION: Final = b"\xff\xff\xff\xff"
PIECE_BYTES: Final = MIB
METADATA_BYTES_MAX: Final = 64 * MIB
_MESSAGE_HEADER_TYPE, _MESSAGE_HEADER, _MESSAGE_BODY_LENGTH = 1, 2, 3
_DICTIONARY_BATCH, _RECORD_BATCH = 2, 3  # header types
_DICTIONARY_DATA: Final = 1
_BATCH_BUFFERS, _BATCH_COMPRESSION = 2, 3
_COMPRESSION_CODEC: Final = 0
_FOOTER_DICTIONARIES, _FOOTER_BATCHES = 2, 3
_CODECS: Final = ("lz4", "zstd")
_NOT_COMPRESSED: Final = -1
_BUFFER: Final = struct.Struct("<qq")  # offset, length
_BLOCK: Final = struct.Struct("<qi4xq")  # offset, length of the metadata, length of the body
_DAMAGED: Final = "its metadata are damaged"


def copy_ipc(source: IO[bytes], target: IO[bytes]) -> bool:
    """Copy between seekable files. Return false for a stream without its end marker. Raises `ArrowException` or `OSError`."""
    try:
        source.seek(0)
        if source.read(len(FILE_MAGIC)) == FILE_MAGIC:
            _copy_file(source, target)
            return True
        source.seek(0)
        while source.read(1):
            source.seek(-1, os.SEEK_CUR)
            if _copy_message(source, target) is None:
                if source.read(1):
                    raise pa.ArrowInvalid("there is data after the end of the stream: put each stream into its own file")
                return True
        return False
    except (struct.error, IndexError, OverflowError):
        raise pa.ArrowInvalid(_DAMAGED) from None


def _copy_file(source: IO[bytes], target: IO[bytes]) -> None:
    end = source.seek(max(source.seek(0, os.SEEK_END) - 4 - len(FILE_MAGIC), 0))
    size_bytes = _read_number(source, "<i")
    if source.read() != FILE_MAGIC or not 0 < size_bytes < end:
        raise pa.ArrowInvalid("it has no footer")
    source.seek(end - size_bytes)
    footer = _Table.root(_read_metadata(source, size_bytes))
    target.write(FILE_MAGIC + b"\0\0")
    for field in (_FOOTER_DICTIONARIES, _FOOTER_BATCHES):
        for at in footer.structs(field, _BLOCK):
            source.seek(_BLOCK.unpack_from(footer.data, at)[0])
            if (block := _copy_message(source, target)) is None:
                raise pa.ArrowInvalid(_DAMAGED)
            _BLOCK.pack_into(footer.data, at, *block)
    target.write(footer.data + struct.pack("<i", size_bytes) + FILE_MAGIC)


def _copy_message(source: IO[bytes], target: IO[bytes]) -> tuple[int, int, int] | None:
    """Return the `_BLOCK` of the copy, or None at the end marker."""
    if (size_bytes := _read_number(source, "<i")) == -1:  # Old files have no `CONTINUATION`.
        size_bytes = _read_number(source, "<i")
    if not size_bytes:
        return None
    message = _Table.root(_read_metadata(source, size_bytes) + bytes(-size_bytes % 8))
    source_body, body_bytes = source.tell(), message.number(_MESSAGE_BODY_LENGTH, "<q")
    kind = message.number(_MESSAGE_HEADER_TYPE, "<B")
    batch = message.table(_MESSAGE_HEADER) if kind in (_DICTIONARY_BATCH, _RECORD_BATCH) else None
    if batch is not None and kind == _DICTIONARY_BATCH:
        batch = batch.table(_DICTIONARY_DATA)
    compression = batch.table(_BATCH_COMPRESSION) if batch is not None and body_bytes else None
    if batch is not None and compression is not None:
        batch.remove(_BATCH_COMPRESSION)
    start, metadata_bytes = target.tell(), 8 + len(message.data)
    body = target.seek(start + metadata_bytes)
    if batch is not None and compression is not None:
        codec = _CODECS[compression.number(_COMPRESSION_CODEC, "<B")]
        for at in batch.structs(_BATCH_BUFFERS, _BUFFER):
            offset, length = _BUFFER.unpack_from(batch.data, at)
            source.seek(source_body + offset)
            _BUFFER.pack_into(batch.data, at, target.tell() - body, _copy_buffer(source, length, codec, target))
        struct.pack_into("<q", message.data, message.place(_MESSAGE_BODY_LENGTH), target.tell() - body)
    else:
        _copy(source, body_bytes, target)
    end = target.tell()
    target.seek(start)
    target.write(CONTINUATION + struct.pack("<i", len(message.data)) + message.data)
    target.seek(end)
    source.seek(source_body + body_bytes)
    return start, metadata_bytes, end - body


def _copy_buffer(source: IO[bytes], length: int, codec: str, target: IO[bytes]) -> int:
    """Return the buffer's decompressed length."""
    if not length:
        return 0
    if (size_bytes := _read_number(source, "<q")) == _NOT_COMPRESSED:
        size_bytes = length - 8
        _copy(source, size_bytes, target)
    elif size_bytes:
        with pa.CompressedInputStream(_Part(source, length - 8), codec) as stream:
            _copy(stream, size_bytes, target)
    target.write(bytes(-size_bytes % 8))
    return size_bytes


def _copy(source: IO[bytes], size_bytes: int, target: IO[bytes]) -> None:
    if size_bytes < 0:
        raise pa.ArrowInvalid(_DAMAGED)
    for done in range(0, size_bytes, PIECE_BYTES):
        target.write(_read(source, min(PIECE_BYTES, size_bytes - done)))


def _read(source: IO[bytes], size_bytes: int) -> bytes:
    if len(data := source.read(size_bytes)) < size_bytes:
        raise pa.ArrowInvalid("it ends within a message")
    return data


def _read_number(source: IO[bytes], layout: str) -> int:
    return int(struct.unpack(layout, _read(source, struct.calcsize(layout)))[0])


def _read_metadata(source: IO[bytes], size_bytes: int) -> bytearray:
    if not 0 < size_bytes <= METADATA_BYTES_MAX:
        raise pa.ArrowInvalid(_DAMAGED)
    return bytearray(_read(source, size_bytes))


class _Part(io.RawIOBase):
    """The next bytes of a file. Closing it leaves the file open."""

    def __init__(self, file: IO[bytes], size_bytes: int) -> None:
        self._file = file
        self._left_bytes = max(size_bytes, 0)

    def readable(self) -> bool:
        return True

    def read(self, size: int = -1) -> bytes:
        data = self._file.read(self._left_bytes if size < 0 else min(size, self._left_bytes))
        self._left_bytes -= len(data)
        return data


class _Table:
    """A FlatBuffers table. It begins with the distance to its vtable, which has the offset of each field that is present."""

    def __init__(self, data: bytearray, at: int) -> None:
        self.data = data
        self._at = at
        self._vtable = at - self._get("<i", at)

    @classmethod
    def root(cls, data: bytearray) -> _Table:
        return cls(data, struct.unpack_from("<I", data)[0])

    def _get(self, layout: str, at: int) -> Any:
        return struct.unpack_from(layout, self.data, at)[0]

    def place(self, field: int) -> int:
        """Return the position of a field, or 0 if it is absent."""
        entry = 4 + 2 * field
        offset: int = self._get("<H", self._vtable + entry) if entry < self._get("<H", self._vtable) else 0
        return offset and self._at + offset

    def number(self, field: int, layout: str) -> int:
        return int(self._get(layout, at)) if (at := self.place(field)) else 0

    def table(self, field: int) -> _Table | None:
        return _Table(self.data, at + self._get("<I", at)) if (at := self.place(field)) else None

    def structs(self, field: int, layout: struct.Struct) -> range:
        """Return the positions of the elements of a vector."""
        if not (at := self.place(field)):
            return range(0)
        at += self._get("<I", at)
        return range(at + 4, at + 4 + self._get("<I", at) * layout.size, layout.size)

    def remove(self, field: int) -> None:
        """Remove a field that is present. The table gets its own vtable, because tables may share one."""
        vtable = self.data[self._vtable : self._vtable + self._get("<H", self._vtable)]
        struct.pack_into("<H", vtable, 4 + 2 * field, 0)
        self._vtable = len(self.data)
        self.data += vtable + bytes(-len(vtable) % 8)
        struct.pack_into("<i", self.data, self._at, self._at - self._vtable)
