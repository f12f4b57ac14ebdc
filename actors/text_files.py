"""Reads text files that a person may have edited or saved: tokens, passwords, keys, certificates and settings.

Editors may add a byte order mark, or end lines with CRLF. All such files are read through this module, so that these
differences do not affect the text.
"""

import errno
import os

__all__ = ["MAX_TEXT_FILE_BYTES", "TextFileError", "decode_text", "read_text"]

MAX_TEXT_FILE_BYTES = 16 << 20


class TextFileError(OSError, ValueError):
    """A file is too large or is no text. As an `OSError`, it is handled like an unreadable file. The message names the fix."""

    def __str__(self) -> str:
        return f"{self.filename}: {self.strerror}"


def decode_text(data: bytes, name: str) -> str:
    """Decode UTF-8, without leading byte order marks or CRLF. Raises `TextFileError`, which has `name`, and never the data."""
    try:
        text = data.decode()
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        raise TextFileError(errno.EILSEQ, f"it is not valid UTF-8 (line {line}): save it as UTF-8", name) from None
    if "\0" in text:
        raise TextFileError(errno.EILSEQ, "it contains zero bytes, so it is binary or UTF-16: save it as UTF-8", name)
    return text.lstrip("\ufeff").replace("\r\n", "\n").replace("\r", "\n")


def read_text(path: str | os.PathLike[str], *, max_bytes: int = MAX_TEXT_FILE_BYTES) -> str:
    """Return a file's `decode_text`, unstripped. Raises `TextFileError`, also above `max_bytes`, or another `OSError`."""
    with open(path, "rb") as file:
        data = file.read(max_bytes + 1)
    if len(data) > max_bytes:
        raise TextFileError(errno.EFBIG, f"it is larger than {max_bytes:,} bytes: name the right file", os.fspath(path))
    return decode_text(data, os.fspath(path))
