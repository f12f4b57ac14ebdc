"""Decodes a text file, and yields its lines with their line ends."""

from __future__ import annotations

import io
import re
from collections.abc import Iterator
from typing import IO, Final

from trilogue.cluster.importing.findings import Unreadable
from trilogue.cluster.importing.reading import Reading

PIECE_CHARACTERS_MAX: Final = 1 << 20
LINE_CHARACTERS_MAX: Final = 32 << 20
"""A line of this length can hold the largest body, even if each of its bytes is escaped."""
LINE_ENDS: Final = ("\n", "\r")
_SURROGATE: Final = re.compile("[\ud800-\udfff]")


def pieces_of(stream: IO[bytes], encoding: str, reading: Reading) -> Iterator[str]:
    """Yield the lines, but a long one in several pieces. Raises `Unreadable`."""
    # Decode invalid bytes as surrogates, to find their line. An exception would not show the line: the decoder reads ahead.
    errors = "surrogatepass" if encoding.startswith(("utf-16", "utf-32")) else "surrogateescape"
    invalid = f"it is not valid {encoding.upper()}: save the file as UTF-8, or name its encoding, as in --encoding cp1252"
    number = 1
    with io.TextIOWrapper(stream, encoding, errors, newline="") as text:
        try:
            piece = text.readline(PIECE_CHARACTERS_MAX).lstrip("\ufeff")
            while piece:
                if not piece.isascii() and _SURROGATE.search(piece):
                    raise Unreadable(reading.at(f"line {number}"), invalid)
                yield piece
                number += piece.endswith(LINE_ENDS)
                piece = text.readline(PIECE_CHARACTERS_MAX)
        except UnicodeError:
            raise Unreadable(reading.at(f"line {number} or a later one"), invalid) from None


def lines_of(pieces: Iterator[str], reading: Reading) -> Iterator[str]:
    """Join the pieces of each line. Raises `Unreadable`."""
    for number, piece in enumerate(pieces, 1):
        line = piece
        while not line.endswith(LINE_ENDS) and (more := next(pieces, "")):
            line += more
            if len(line) >= LINE_CHARACTERS_MAX:
                raise Unreadable(reading.at(f"line {number}"), f"it has more than {LINE_CHARACTERS_MAX:,} characters")
        yield line
