"""A strict JSON parser that keeps the digits of numbers, and a canonical form in which equal values have equal text."""

from __future__ import annotations

import json
import math
from collections import Counter
from typing import Any, Final

from trilogue.actors.protocol.errors import InvalidArguments
from trilogue.client.values.json_marks import MARK, DeclaredKey

DEPTH_MAX: Final = 48
"""The maximum nesting of arrays and objects. Validation recurses several times for each level."""
_TOO_DEEP: Final = f"it is nested more than {DEPTH_MAX} levels deep"
_encode: Final = json.JSONEncoder(ensure_ascii=False).encode


class Number(float):
    """A JSON number with a fraction or an exponent. `text` has its original digits."""

    __slots__ = ("text",)

    def __init__(self, text: str) -> None:
        self.text = text


def parse(text: str | bytes) -> Any:
    """Parse JSON, whose bytes may be UTF-8, UTF-16 or UTF-32.

    Raises `InvalidArguments`, also for duplicate keys, NaN, infinite numbers and invalid Unicode.
    """
    try:
        value = _decode(text if isinstance(text, str) else text.decode(json.detect_encoding(text)))
        canonical(value).encode()
    except UnicodeError:
        raise InvalidArguments("the arguments are not valid JSON: their text is not valid UTF-8") from None
    except (ValueError, RecursionError) as error:
        why = _TOO_DEEP if isinstance(error, RecursionError) else str(error).partition("; use sys")[0]
        raise InvalidArguments(f"the arguments are not valid JSON: {why}") from None
    return value


def canonical(value: Any, depth: int = 0) -> str:
    """Return the JSON text of a parsed value, with sorted keys. Its only white space is that of ``json_marks``."""
    kind = type(value)
    if kind is not dict and kind is not list:
        return value.text if kind is Number else str(value) if kind is int else _encode(value)
    if depth >= DEPTH_MAX:
        raise ValueError(_TOO_DEEP)
    if kind is list:
        return f"[{','.join([canonical(item, depth + 1) for item in value])}]"
    return "{" + ",".join([f"{_key(key)}:{canonical(value[key], depth + 1)}" for key in sorted(value)]) + "}"


def _key(key: str) -> str:
    return MARK + _encode(key) if type(key) is DeclaredKey else _encode(key)


def _number(text: str) -> Number:
    if math.isinf(number := Number(text)) or len(text.lower().partition("e")[2]) > 9:
        raise ValueError(f"the number {text:.50} is out of range")
    return number


def _constant(name: str) -> None:
    raise ValueError(f"{name} is not a JSON number")


def _object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    if len(found := dict(pairs)) < len(pairs):
        raise ValueError(f"the key {Counter(key for key, _ in pairs).most_common(1)[0][0]!r:.100} occurs more than once")
    return found


_decode: Final = json.JSONDecoder(parse_float=_number, parse_constant=_constant, object_pairs_hook=_object).decode
