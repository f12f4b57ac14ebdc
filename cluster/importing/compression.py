"""Recognizes a compressed file by its content, and decompresses it as a stream."""

from __future__ import annotations

import bz2
import gzip
import io
import lzma
import re
import zlib
from collections.abc import Callable
from typing import IO, Any, Final

import pyarrow as pa

from trilogue.cluster.importing.findings import Unreadable

START_BYTES: Final = 64
_DECOMPRESSORS: Final[dict[bytes, Callable[[Any], Any]]] = {
    rb"\x1f\x8b": lambda file: gzip.GzipFile(fileobj=file),
    rb"BZh[1-9](1AY&SY|\x17rE8P)": bz2.BZ2File,
    rb"\xfd7zXZ": lzma.LZMAFile,
    rb"\x28\xb5\x2f\xfd": lambda file: pa.CompressedInputStream(file, "zstd"),
    rb"\x04\x22\x4d\x18": lambda file: pa.CompressedInputStream(file, "lz4"),
}
_SKIPPABLE_FRAME: Final = re.compile(rb"[\x50-\x5f]\x2a\x4d\x18(.{4})", re.DOTALL)
"""zstd and LZ4 share this frame, so only a later one shows the format. Their decompressors skip those that follow."""
_DAMAGE: Final = (EOFError, OSError, zlib.error, lzma.LZMAError, pa.ArrowException)


def decompressed(file: IO[bytes], where: str) -> tuple[bytes, IO[bytes]]:
    """Return the first `START_BYTES` of a file's content, and a stream of all of it. Both raise `Unreadable` at `where`.

    The stream is the file itself if that is seekable and not compressed.
    """
    start = file.read(START_BYTES)
    has_frames = False
    while frame := _SKIPPABLE_FRAME.match(start):
        has_frames = True
        start = _skip(file, start, frame.end() + int.from_bytes(frame[1], "little"), where)
    decompress = next((one for magic, one in _DECOMPRESSORS.items() if re.match(magic, start)), None)
    if decompress is not None:
        stream = io.BufferedReader(_Checked(decompress(_rewound(file, start)), where))
        return (start := stream.read(START_BYTES)), _rewound(stream, start)
    if has_frames and start:
        raise _damaged(where, "no frame follows a skippable one")
    return start, _rewound(file, start)


def _skip(file: IO[bytes], start: bytes, size_bytes: int, where: str) -> bytes:
    """Skip bytes of a file from which `start` was just read. Return its new start."""
    while size_bytes > len(start):
        size_bytes -= len(start)
        if not (start := file.read(min(size_bytes, io.DEFAULT_BUFFER_SIZE))):
            raise _damaged(where, "it ends within a skippable frame")
    start = start[size_bytes:]
    return start + file.read(START_BYTES - len(start))


def _damaged(where: str, cause: object) -> Unreadable:
    return Unreadable(where, f"its compressed data is incomplete or damaged ({cause})")


def _rewound(file: IO[bytes], start: bytes) -> IO[bytes]:
    """Undo the reading of `start`. `peek` would not do, because a pipe or a small frame may give it only one byte."""
    if not file.seekable():
        return io.BufferedReader(_Prefixed(start, file))
    file.seek(file.tell() - len(start))
    return file


class _Prefixed(io.RawIOBase):
    """Some bytes, and then a buffered file."""

    def __init__(self, start: bytes, file: Any) -> None:
        self._start = io.BytesIO(start)
        self._file = file

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        return self._start.readinto(buffer) or int(self._file.readinto1(buffer))


class _Checked(io.RawIOBase):
    """A decompressor whose errors are `Unreadable`."""

    def __init__(self, stream: Any, where: str) -> None:
        self._stream = stream
        self._where = where

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        try:
            data = self._stream.read(len(buffer))
        except _DAMAGE as error:
            raise _damaged(self._where, error) from None
        buffer[: len(data)] = data
        return len(data)
