"""Records where a stored value has secrets, so that a view can mask them without the value's type hint. Pure. Rules:

1. A secret is stored as its plain value. Masking keeps it off screens and out of logs, and is no encryption.
2. In the value codec, a secret that no hint declares has one of the `TAGS`. Otherwise a serializer has written it, and the mark
   of that output has its `Places` under `SECRETS_KEY`. They are removed with the ``names``, so no digest depends on them.
3. In JSON text, a secret stands between two `FENCE`s of white space. To every other reader, it is the same JSON.
"""

import json
import re
from collections import deque
from typing import Any, Final, Literal

from trilogue.values.value_format import Mark, pack_exact

MASK: Final = "**********"
TAGS: Final = ("SecretStr", "SecretBytes")
SECRETS_KEY: Final = -3
PLACES: Final = "hide"
"""The key of the `Places` in a mark's detail."""
FENCE: Final = "\r\t\r"
_FENCED: Final = re.compile(f"{FENCE}.*?{FENCE}", re.DOTALL)
_SIGNS: Final = [*map(pack_exact, (PLACES, *TAGS))]

type Places = Literal[True] | dict[int, Places]
"""True for all of the data, or else the places within the items of a list or the values of a dict, by position."""


def is_secret_class(cls: type) -> bool:
    """Whether this is `SecretStr`, `SecretBytes`, `Secret`, or a class like them."""
    return hasattr(cls, "get_secret_value")


def places_in(dumped: Any) -> Places:
    """Find the secrets in what pydantic has serialized for Python. One in a set or in a key hides its whole container."""
    if is_secret_class(type(dumped)) or (isinstance(dumped, dict | set | frozenset) and any(map(places_in, dumped))):
        return True
    items = dumped.values() if isinstance(dumped, dict) else dumped if isinstance(dumped, list | tuple | deque) else ()
    return {at: places for at, item in enumerate(items) if (places := places_in(item))}


def marks_for(places: Places) -> dict[int, Mark]:
    """Return the marks that keep these places."""
    return {SECRETS_KEY: [None, {PLACES: places}, None]} if places else {}


def is_only_secret(mark: Mark) -> bool:
    """Whether a mark has only the places of secrets."""
    return mark[0] is None and mark[1] is None and type(mark[2]) is dict and mark[2].keys() == {SECRETS_KEY}


def may_have_secrets(mark: Mark) -> bool:
    """Return False if the mark has no secret at any depth."""
    return mark is not None and any(map(pack_exact(mark).__contains__, _SIGNS))


def masked(data: Any, mark: Mark) -> Any:
    """Mask the secrets that this mark itself shows. The marks of the data's items may show more."""
    tag, _, marks = mark
    if tag in TAGS:
        return MASK
    return _masked(data, marks[SECRETS_KEY][1][PLACES]) if type(marks) is dict and SECRETS_KEY in marks else data


def _masked(data: Any, places: Places) -> Any:
    if places is True or type(data) not in (list, dict):
        return MASK
    items = data.values() if type(data) is dict else data
    shown = [_masked(item, places[at]) if at in places else item for at, item in enumerate(items)]
    return dict(zip(data, shown, strict=True)) if type(data) is dict else shown


def fenced(text: str) -> str:
    """Mark a JSON value as a secret. Null is none."""
    return text if text == "null" else f"{FENCE}{unfenced(text)}{FENCE}"


def unfenced(text: str) -> str:
    """Return JSON text without the marks of its secrets."""
    return text.replace(FENCE, "")


def masked_json(text: str) -> str:
    """Return JSON text with its secrets masked."""
    return _FENCED.sub(json.dumps(MASK), text)
