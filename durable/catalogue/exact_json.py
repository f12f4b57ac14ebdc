"""A strict JSON parser that keeps the digits of numbers, and a canonical form in which equal values have equal text.

Values are processed in *columns*: lists of values of one kind, such as all items of some arrays. Python's built-in functions
then do the work for each value, which is many times faster than a recursive function.
"""

import json
import math
import re
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Sequence
from itertools import chain, islice
from json.encoder import encode_basestring
from typing import Any, Final

from trilogue.actors.protocol.errors import InvalidArguments

Column = list[Any]

DEPTH_MAX: Final = 48
"""The maximum nesting of arrays and objects. Validation recurses several times for each level."""
_EXPONENT_CHARACTERS_MAX: Final = 9
_FINITE_CHARACTERS_MAX: Final = 200  # A number of this length with a two-digit exponent is finite.
_LONG_ARRAY_ITEMS: Final = 32
_TOO_DEEP: Final = f"it is nested more than {DEPTH_MAX} levels deep"
_LONG_EXPONENT: Final = re.compile(r"e[+-]?[0-9]{3}")
_SURROGATE: Final = re.compile(r"\\u[dD][89a-fA-F]")
_encode: Final = json.JSONEncoder(ensure_ascii=False, separators=(",", ":")).encode
_SCALAR_TEXT: Final[dict[type, Callable[[Any], str]]] = {
    str: encode_basestring,
    int: repr,
    bool: {True: "true", False: "false"}.__getitem__,
    type(None): {None: "null"}.__getitem__,
}


class Number(str):
    """The original text of a JSON number with a fraction or an exponent."""

    __slots__ = ()

    def __repr__(self) -> str:
        return repr(float(self))


def parse(text: str | bytes) -> Any:
    """Parse JSON, whose bytes may be UTF-8, UTF-16 or UTF-32.

    Raises `InvalidArguments`, also for duplicate keys, NaN, infinite numbers and invalid Unicode.
    """
    try:
        text = text.encode().decode() if isinstance(text, str) else text.decode(json.detect_encoding(text))
        _check_ranges(value := _decode(text))
        if _SURROGATE.search(text):
            _encode(value).encode()
    except UnicodeError:
        raise InvalidArguments("the arguments are not valid JSON: their text is not valid UTF-8") from None
    except (ValueError, RecursionError) as error:
        why = _TOO_DEEP if isinstance(error, RecursionError) else str(error).partition("; use sys")[0]
        raise InvalidArguments(f"the arguments are not valid JSON: {why}") from None
    return value


def canonical(value: Any) -> str:
    """Return the JSON text of a parsed value, with sorted keys and no white space."""
    return canonical_texts([value])[0]


def canonical_texts(values: Column) -> list[str]:
    return texts_by_kind(values, column_texts)


def column_texts(kind: type, column: Column) -> list[str]:
    if kind is list:
        return array_texts(column, canonical_texts)
    if kind is dict:
        return object_texts(column, canonical_texts)
    return column if kind is Number else [*map(_SCALAR_TEXT[kind], column)]


def array_texts(arrays: Column, texts_of: Callable[[Column], list[str]]) -> list[str]:
    """Return the text of each array. `texts_of` encodes all their items."""
    items = items_of(arrays)
    if len(items) >= _LONG_ARRAY_ITEMS * len(arrays) and {*map(type, items)} <= _SCALAR_TEXT.keys():
        return [*map(_encode, arrays)]
    return _joined(texts_of(items), arrays, "[]")


def object_texts(objects: Column, texts_of: Callable[[Column], list[str]]) -> list[str]:
    """Return the text of each object. `texts_of` encodes all their values."""
    keys = [*map(sorted, objects)]
    texts = texts_of([one[key] for one, own in zip(objects, keys, strict=True) for key in own])
    members = map(":".join, zip(map(encode_basestring, chain.from_iterable(keys)), texts, strict=True))
    return _joined(members, objects, "{}")


def _joined(texts: Iterable[str], containers: Column, brackets: str) -> list[str]:
    rest, (left, right) = iter(texts), (brackets[0], brackets[1])
    return [f"{left}{','.join(islice(rest, size))}{right}" if size else brackets for size in map(len, containers)]


def items_of(arrays: Column) -> Column:
    """Return the items of all arrays. The result must not be changed."""
    return arrays[0] if len(arrays) == 1 and type(arrays[0]) is list else [*chain.from_iterable(arrays)]


def by_kind(values: Column) -> dict[type, Column]:
    kinds = {*map(type, values)}
    return {kinds.pop(): values} if len(kinds) == 1 else grouped(map(type, values), values)


def grouped[K](keys: Iterable[K], values: Column) -> dict[K, Column]:
    groups = defaultdict[K, Column](list)
    for key, value in zip(keys, values, strict=True):
        groups[key].append(value)
    return groups


def texts_by_kind(values: Column, texts_of: Callable[[type, Column], list[str]]) -> list[str]:
    """Encode each column of the values, and return the texts in the order of the values."""
    if len({*map(type, values)}) == 1:
        return texts_of(type(values[0]), values)
    return texts_by_key([*map(type, values)], values, texts_of)


def texts_by_key[K](keys: Sequence[K], values: Column, texts_of: Callable[[K, Column], list[str]]) -> list[str]:
    """Encode the values with equal keys together, and return the texts in the order of the values."""
    texts = {key: iter(texts_of(key, group)) for key, group in grouped(keys, values).items()}
    return [*map(next, map(texts.__getitem__, keys))]


def _check_ranges(value: Any) -> None:
    level = [value]
    for _ in range(DEPTH_MAX + 1):
        if {*map(type, level)} <= _SCALAR_TEXT.keys():
            return
        columns = by_kind(level)
        if numbers := columns.get(Number):
            _check_numbers(numbers)
        if list not in columns and dict not in columns:
            return
        level = items_of([*columns.get(list, ()), *map(dict.values, columns.get(dict, ()))])
    raise ValueError(_TOO_DEEP)


def _check_numbers(numbers: list[Number]) -> None:
    if max(map(len, numbers)) > _FINITE_CHARACTERS_MAX or _LONG_EXPONENT.search(",".join(numbers).lower()):
        for text in numbers:
            if math.isinf(float(text)) or len(text.lower().partition("e")[2]) > _EXPONENT_CHARACTERS_MAX:
                raise ValueError(f"the number {text:.50} is out of range")


def _constant(name: str) -> None:
    raise ValueError(f"{name} is not a JSON number")


def _object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    if len(found := dict(pairs)) < len(pairs):
        raise ValueError(f"the key {Counter(key for key, _ in pairs).most_common(1)[0][0]!r:.100} occurs more than once")
    return found


_decode: Final = json.JSONDecoder(parse_float=Number, parse_constant=_constant, object_pairs_hook=_object).decode
