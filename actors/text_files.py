"""Reads text files that a person may have edited or saved: tokens, passwords, keys, certificates and settings.

Editors and shells may add byte order marks, end lines with CRLF, or write UTF-16 (as `>` does in Windows PowerShell). All such
files are read through this module, so that these differences do not affect the text.
"""

import codecs
import errno
import os

__all__ = ["MAX_TEXT_FILE_BYTES", "TextFileError", "decode_text", "detect_encoding", "read_text"]

MAX_TEXT_FILE_BYTES = 16 << 20

# UTF-32 is checked first, because its little-endian byte order mark starts with UTF-16's mark.
_MARKS = (
    (codecs.BOM_UTF32_LE, "utf-32-le"),
    (codecs.BOM_UTF32_BE, "utf-32-be"),
    (codecs.BOM_UTF16_LE, "utf-16-le"),
    (codecs.BOM_UTF16_BE, "utf-16-be"),
)
# Without a byte order mark, the zero bytes in the first ASCII characters identify the encoding (RFC 4627, section 3).
_ZERO_PATTERNS = {
    (False, True, True, True): "utf-32-le",
    (True, True, True, False): "utf-32-be",
    (False, True, False, True): "utf-16-le",
    (True, False, True, False): "utf-16-be",
}


class TextFileError(OSError, ValueError):
    """A file is too large or is not text. The message names the file and the fix.

    It is an `OSError`, so code that handles an unreadable file handles this case too.
    """

    def __str__(self) -> str:
        return f"{self.filename}: {self.strerror}"


def detect_encoding(start: bytes) -> str:
    """Return the codec for a text, given at least its first four bytes. The codec does not strip the byte order mark."""
    for mark, encoding in _MARKS:
        if start.startswith(mark):
            return encoding
    zeros = tuple(byte == 0 for byte in start[:4])
    return next((encoding for pattern, encoding in _ZERO_PATTERNS.items() if pattern == zeros), "utf-8")


def decode_text(data: bytes, name: str) -> str:
    """Decode UTF-8, UTF-16 or UTF-32, remove byte order marks at the start, and end every line with `\\n`.

    Raises `TextFileError` for any other data. The error refers to the data as `name`, and never quotes it.
    """
    encoding = detect_encoding(data)
    try:
        text = data.decode(encoding)
    except UnicodeDecodeError as error:
        line = data[: error.start].decode(encoding, "replace").count("\n") + 1
        raise TextFileError(errno.EILSEQ, f"it is not valid {encoding.upper()} (line {line}): save it as UTF-8", name) from None
    if "\0" in text:
        raise TextFileError(errno.EILSEQ, "it contains zero bytes, so it is not text: save it as UTF-8", name)
    return text.lstrip("\ufeff").replace("\r\n", "\n").replace("\r", "\n")


def read_text(path: str | os.PathLike[str], *, max_bytes: int = MAX_TEXT_FILE_BYTES) -> str:
    """Return the text of a file, as `decode_text` does. Blank lines and surrounding spaces are kept.

    Raises `TextFileError` if the file is not text or is larger than `max_bytes`, and another `OSError` if it cannot be read.
    """
    with open(path, "rb") as file:
        data = file.read(max_bytes + 1)
    if len(data) > max_bytes:
        raise TextFileError(errno.EFBIG, f"it is larger than {max_bytes:,} bytes: name the right file", os.fspath(path))
    return decode_text(data, os.fspath(path))
