"""Makes users' text safe to print on a terminal, and leaves emoji sequences and all scripts intact.

`printable_text` alone decides what is escaped. Commands reach it through ``cluster.terminal`` and ``cli.console``, and
trilogue's loggers through `escape_own_records`. That is part of creating a record, so it needs nothing from a log call, and
applies to whichever handlers a program has configured. A filter could not do this, because a logger's filters do not see the
records of its child loggers. Records of other loggers are left alone.
"""

import base64
import contextlib
import logging
import re
import unicodedata
from collections.abc import Callable
from typing import Any, Final

_UNSAFE_CATEGORIES: Final = ("Cc", "Cf", "Cs", "Zl", "Zp")
# Emoji sequences, Persian, Indic scripts, Thai, Mongolian and right-to-left text need these joiners, spaces and marks. They are
# kept only after a visible character outside ASCII, so that one Latin name cannot pass for another.
_JOINERS: Final = "\u200b\u200c\u200d\u200e\u200f\u061c\u180e"
# Unicode classes these Arabic, Syriac and Kaithi signs as format characters, although they are visible.
_VISIBLE_SIGNS: Final = "\u0600\u0601\u0602\u0603\u0604\u0605\u06dd\u070f\u0890\u0891\u08e2\U000110bd\U000110cd"
# A regional flag, such as Scotland's, is a black flag emoji followed by tag characters. Elsewhere, tags can hide text.
_REGION_FLAG: Final = "\U0001f3f4[\U000e0030-\U000e0039\U000e0061-\U000e007a]{3,7}\U000e007f"
_CANDIDATE: Final = re.compile(f"{_REGION_FLAG}|[^ -~]")
_CONTINUATION: Final = "\n  | "
_ORIGINAL: Final = "_trilogue_message"


def _python_escape(character: str) -> str:
    return character.encode("unicode_escape").decode()


def printable_text(text: str, escape: Callable[[str], str] = _python_escape) -> str:
    """Return the text with `escape` applied to each character that controls a terminal, ends a line or hides text."""

    def shown(match: re.Match[str]) -> str:
        found = match[0]
        start = match.start()
        if len(found) > 1 or found in _VISIBLE_SIGNS or unicodedata.category(found) not in _UNSAFE_CATEGORIES:
            return found
        return found if found in _JOINERS and start and _takes_joiner(text[start - 1]) else escape(found)

    return text if text.isprintable() else _CANDIDATE.sub(shown, text)


def printable_block(text: str) -> str:
    """Escape text of several lines, such as a traceback. Later lines are marked, so that none can pass for other output."""
    return _CONTINUATION.join(map(printable_text, text.split("\n")))


def text_or_base64(data: bytes, base64_key: str = "base64") -> dict[str, str]:
    """Return bytes as a member of a JSON object: `text` if they are UTF-8, and otherwise `base64_key`."""
    try:
        return {"text": data.decode()}
    except UnicodeDecodeError:
        return {base64_key: base64.b64encode(data).decode()}


def _takes_joiner(character: str) -> bool:
    return not character.isascii() and unicodedata.category(character) not in (*_UNSAFE_CATEGORIES, "Zs")


def escape_own_records() -> None:
    create = logging.getLogRecordFactory()

    def create_escaped(*args: Any, **kwargs: Any) -> logging.LogRecord:
        record = create(*args, **kwargs)
        if (record.name or "").partition(".")[0] == "trilogue":
            escape_record(record)
        return record

    logging.setLogRecordFactory(create_escaped)


def escape_record(record: logging.LogRecord) -> bool:
    """Escape the record's message and traceback, unless that has been done. Returns True, so that it can serve as a filter."""
    if not hasattr(record, _ORIGINAL):
        with contextlib.suppress(Exception):  # The handler reports a message that cannot be formatted.
            message = record.getMessage()
            # Other records keep their template and arguments, by which error trackers group them.
            if (escaped := printable_block(message)) != message:
                setattr(record, _ORIGINAL, message)
                record.msg, record.args = escaped, ()
    if record.exc_info and not record.exc_text:
        record.exc_text = printable_block(logging.Formatter().formatException(record.exc_info))
    return True


def original_message(record: logging.LogRecord) -> str:
    """Return the record's message without escapes, for a format that has its own."""
    return getattr(record, _ORIGINAL, None) or record.getMessage()
