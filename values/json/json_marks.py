"""Marks the fields in a JSON argument that the catalogue has declared. Pure.

pydantic ignores unknown fields in JSON, and callers rely on that. But an outdated worker must not ignore a field that newer
code has declared. So the canonical text of an argument has a space before each such key, and no other spaces outside of its
strings. To every other reader, it is the same JSON.
"""

import json
import re
from typing import Any, Final

MARK: Final = " "
_STRING: Final = re.compile(r'( ?)("[^"\\]*+(?:\\.[^"\\]*+)*+")', re.DOTALL)


class DeclaredKey(str):
    """The key of a field that the catalogue has declared."""

    __slots__ = ()


def may_have_marks(text: str) -> bool:
    """Return False if the text has no marks. This is faster than parsing it."""
    return '{ "' in text or ', "' in text


def without_marks(text: str) -> str:
    """Return the text as it would be if the catalogue had declared no field."""
    return _STRING.sub(r"\2", text)


def parse_marked(text: str) -> Any:
    """Parse JSON, and turn its marked keys into `DeclaredKey`. Raises `ValueError`."""
    prefixed = _STRING.sub(lambda found: f'"{"+" if found[1] else "-"}{found[2][1:]}', text)
    return _unprefixed(json.loads(prefixed))


def _unprefixed(value: Any) -> Any:
    if type(value) is dict:
        return {DeclaredKey(key[1:]) if key[0] == "+" else key[1:]: _unprefixed(one) for key, one in value.items()}
    if type(value) is list:
        return [*map(_unprefixed, value)]
    return value[1:] if type(value) is str else value
