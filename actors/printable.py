"""Makes users' text safe to print on a terminal, and leaves emoji sequences and all scripts intact.

`printable_text` alone decides what is escaped. Commands reach it through ``cluster.terminal`` and ``cli.console``, and log
lines through ``log_records``.
"""

import base64
import re
import unicodedata
from collections.abc import Callable
from typing import Final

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
