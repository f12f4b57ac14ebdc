"""Decides which fields a message has in JSON responses. No I/O. ``provenance`` tells text from JSON. Rules:

1. A text is the only item of `values`. JSON is copied into `values` as it is stored.
2. JSON may have been meant as text, so the exact body is also in `text`.
3. `text` is left out for what the JavaScript client has sent, and for objects that are large or *regular*: they are spaced
   as an encoder does it, and a browser keeps their numbers' digits. An object without nested ones must also repeat no key.
   Several objects always have `text`, unless they may be a posted array, because a page shows only the first value.
4. The JavaScript client drops the `text` of a string that has replaced one of its messages, because an edit of unknown form
   may be its own. `verbatim` tells it that the form is known, so that the quotes belong to the text.
"""

import re
from typing import Any, Final

from trilogue.actors.protocol.format.body_forms import BodyForm
from trilogue.actors.protocol.messages import Message
from trilogue.actors.protocol.provenance import shown_time_us

CHECKED_CHARACTERS_MAX: Final = 4_096
_STRING: Final = r'"[^"\\]*+(?:\\.[^"\\]*+)*+"'
_NUMBER: Final = r"(?!-0[^.])-?(?:(?=[0-9.]{3,18}[^0-9.])[0-9]++\.(?:[0-9]*[1-9]|0)|[1-8][0-9]{15}|[0-9]{1,15}+)(?![0-9.eE])"
# These match only text that is valid JSON already, so they need not check its nesting.
_COMPACT, _SPACED = (
    re.compile(rf"(?:{_STRING}|{separator}|[\]\[{{}}]++|{_NUMBER}|true|false|null)++").fullmatch
    for separator in ("[:,]", "[:,] ")
)
_KEY_OR_STRING: Final = re.compile(rf"{_STRING}(:?)")


def needs_text(text: str, values: list[Any], form: BodyForm) -> bool:
    if form == BodyForm.VALUE:
        return False
    first = values[0]
    if type(first) is not dict or type(values[-1]) is not dict:
        return True
    if len(values) > 1 and form != BodyForm.POSTED:
        return True
    if len(text) > CHECKED_CHARACTERS_MAX:
        return False
    if not (_SPACED(text) or _COMPACT(text)):
        return True
    may_repeat_key = text.count('":') > len(first) and text.count("{") == 1
    return may_repeat_key and _KEY_OR_STRING.findall(text).count(":") > len(first)


def times_of(message: Message) -> dict[str, int]:
    at, sent_at = message.stored_at_us // 1000, shown_time_us(message) // 1000
    return {"at": at} if sent_at == at else {"at": at, "sent_at": sent_at}
