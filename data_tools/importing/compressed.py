"""Decompresses an input file. A file may have several streams, and all of its bytes must belong to one, or be padding."""

import bz2
import gzip
import io
import lzma
import re
import zlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import chain
from typing import Any, Final

import pyarrow as pa

from trilogue.actors.protocol.limits import KIB
from trilogue.data_tools.importing.findings import Unreadable

SIGNATURE_BYTES: Final = 64
PIECE_BYTES: Final = 128 * KIB
_SKIPPABLE_FRAME: Final = rb"[\x50-\x5f]\x2a\x4d\x18"  # Both zstd and LZ4 may begin with it.
_FORMATS: Final[dict[bytes, Callable[[Any], Any]]] = {
    rb"\x1f\x8b": gzip.open,
    rb"BZh[1-9](1AY&SY|\x17rE8P)": lambda file: _PieceFile(_streams(file, bz2.BZ2Decompressor)),
    rb"\xfd7zXZ": lambda file: _PieceFile(_streams(file, partial(lzma.LZMADecompressor, lzma.FORMAT_XZ))),
    rb"\x28\xb5\x2f\xfd": lambda file: pa.CompressedInputStream(file, "zstd"),
    rb"\x04\x22\x4d\x18": lambda file: pa.CompressedInputStream(file, "lz4"),
}
"""By the signature that each format prescribes, because a pipe has no name."""


class _PieceFile(io.RawIOBase):
    """The file that consists of these pieces."""

    def __init__(self, pieces: Iterator[bytes]) -> None:
        self._pieces = filter(None, pieces)
        self._rest = memoryview(b"")

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        piece = self._rest or memoryview(next(self._pieces, b""))
        count = min(len(buffer), len(piece))
        buffer[:count], self._rest = piece[:count], piece[count:]
        return count


def is_compressed(start: bytes) -> bool:
    """Return whether a file that starts with these bytes is compressed."""
    return any(re.match(signature, start) for signature in (_SKIPPABLE_FRAME, *_FORMATS))


def decompressed(file: io.BufferedReader[Any]) -> io.BufferedReader[Any]:
    """Return the content of a compressed file. Both are as `with_signature` returns them. Use it within `naming_damage`."""
    while re.match(_SKIPPABLE_FRAME, file.peek()):
        left_bytes = int.from_bytes(_exactly(file, 8)[4:], "little")
        while left_bytes:
            left_bytes -= len(_exactly(file, min(left_bytes, PIECE_BYTES)))
        file = with_signature(file)
    for signature, decompress in _FORMATS.items():
        if re.match(signature, file.peek()):
            return with_signature(io.BufferedReader(decompress(file)))
    raise EOFError("no frame follows the skippable one")


@contextmanager
def naming_damage(where: str) -> Iterator[None]:
    """Turn the errors of a decompressor into `Unreadable`."""
    try:
        yield
    except (EOFError, OSError, zlib.error, lzma.LZMAError, pa.ArrowException) as error:
        if getattr(error, "errno", None):
            raise
        raise Unreadable(where, f"its compressed data is incomplete or damaged ({error})") from None


def with_signature(file: io.BufferedReader[Any]) -> io.BufferedReader[Any]:
    """Return the file such that `peek` shows its signature. That reads only once, and so may get a single byte of a pipe."""
    if len(file.peek()) >= SIGNATURE_BYTES:
        return file
    return io.BufferedReader(_PieceFile(chain([file.read(SIGNATURE_BYTES)], iter(file.read1, b""))))


def _exactly(file: io.BufferedReader[Any], size_bytes: int) -> bytes:
    if len(data := file.read(size_bytes)) < size_bytes:
        raise EOFError("it ends within a frame")
    return data


def _streams(file: io.BufferedReader[Any], new_decompressor: Callable[[], Any]) -> Iterator[bytes]:
    """`bz2.open` and `lzma.open` take padding, and damage at the start of a later stream, for the end of the file."""
    data = b""
    while data or (data := file.read1()):
        if data := data.lstrip(b"\0"):
            decompressor = new_decompressor()
            yield decompressor.decompress(data, PIECE_BYTES)
            while not decompressor.eof:
                data = (file.read1() or _exactly(file, 1)) if decompressor.needs_input else b""
                yield decompressor.decompress(data, PIECE_BYTES)
            data = decompressor.unused_data
