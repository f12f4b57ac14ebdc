"""Decides which fields a message has in JSON responses. No I/O. ``provenance`` tells text from JSON. Rules:

1. A text is the only item of `values`. JSON is copied into `values` as it is stored.
2. JSON may have been meant as text, so the exact body is also in `text`.
3. `text` is left out for what the JavaScript client has sent, and for objects that are large or in a *standard form*: as
   `json.dumps` writes them, with or without spaces, and without an integer that a browser would round.
"""

from __future__ import annotations

import json
import re
from typing import Any, Final

from trilogue.actors.protocol.messages import Message
from trilogue.actors.protocol.provenance import SAFE_INTEGER_MAX, shown_time_us

CLIENT_HEADER: Final = "trilogue-id"
COMPARED_CHARACTERS_MAX: Final = 4_096
_LONG_INTEGER: Final = re.compile(r"[:,\[] ?-?([0-9]{16,})")
_ENCODERS: Final = {
    (is_spaced, is_ascii): json.JSONEncoder(
        ensure_ascii=is_ascii, check_circular=False, separators=(", ", ": ") if is_spaced else (",", ":")
    ).encode
    for is_spaced in (False, True)
    for is_ascii in (False, True)
}
# An object of plain strings and short integers is in a standard form, unless it repeats a key.
_PLAIN: Final = r'"[^"\\]*+"%s(?:"[^"\\]*+"|0|[1-9][0-9]{0,14}+|true|false|null)'
_FLAT_OBJECT: Final = re.compile(
    "|".join(rf"\{{{_PLAIN % colon}(?:{comma}{_PLAIN % colon})*+\}}" for comma, colon in ((",", ":"), (", ", ": ")))
)


def needs_text(text: str, values: list[Any]) -> bool:
    """Return whether a body with these JSON values needs its exact text beside them (rules 2 and 3)."""
    if type(values[0]) is not dict or type(values[-1]) is not dict:
        return True
    if len(text) > COMPARED_CHARACTERS_MAX or (_FLAT_OBJECT.fullmatch(text) and text.count('":') == len(values[0])):
        return False
    is_spaced = text.startswith(" ", text.find('":') + 2)
    try:
        if _ENCODERS[is_spaced, text.isascii()](values)[1:-1] != text:
            return True
    except RecursionError:
        return True
    return any(int(digits) > SAFE_INTEGER_MAX for digits in _LONG_INTEGER.findall(text))


def times_of(message: Message) -> dict[str, int]:
    """Return the field `at`, and `sent_at` if the message was originally sent at another time."""
    at, sent_at = message.stored_at_us // 1000, shown_time_us(message) // 1000
    return {"at": at} if sent_at == at else {"at": at, "sent_at": sent_at}
