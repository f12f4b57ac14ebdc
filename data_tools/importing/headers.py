"""Reads a message's headers from the shapes that other programs give them."""

import ast
import json
import re
import warnings
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from typing import Any, Final

from trilogue.actors.protocol.errors import InvalidHeaders
from trilogue.actors.protocol.format.headers import HEADERS_BYTES_MAX, pack_headers
from trilogue.data_tools.importing.findings import short
from trilogue.data_tools.importing.json_scanner import without_duplicates
from trilogue.data_tools.importing.json_text import SpelledFloat, json_of
from trilogue.data_tools.importing.old_json import former_json_of
from trilogue.data_tools.importing.values import is_null

LITERAL_CHARACTERS_MAX: Final = 8 * HEADERS_BYTES_MAX
_DUCKDB_WORD: Final = r"'(?:[^'\\]|\\.)*'|[^\s'\"{}\[\](),=:][^'\"{}\[\](),=:]*"
_DUCKDB_PAIR: Final = re.compile(rf"({_DUCKDB_WORD})(?:=|: )({_DUCKDB_WORD})(?:, |\}}\Z)", re.DOTALL)

_decode: Final = json.JSONDecoder(parse_float=SpelledFloat, object_pairs_hook=without_duplicates).decode


def packed_headers(value: Any, kept: Mapping[str, str]) -> tuple[bytes, bytes | None]:
    """Return the packed headers, and their former form (``old_json``) if it differs. A null value is no header.

    `kept` has the headers from other columns. Raises `ValueError` or `InvalidHeaders`.
    """
    if is_null(value):
        return pack_headers(kept or None), None
    try:
        parsed = _parsed(value)
        if type(parsed) is dict and not kept and {*map(type, parsed), *map(type, parsed.values())} <= {str}:
            return pack_headers(parsed), None
        given = [(name, one) for name, one in _pairs(parsed) if not is_null(one)]
        given += kept.items()
        pairs = [(_text(name, json_of), _text(one, json_of)) for name, one in given]
        former = [(_text(name, former_json_of), _text(one, former_json_of)) for name, one in given]
    except InvalidHeaders:
        raise
    except UnicodeDecodeError:
        raise ValueError("a header is binary, but must be text: encode it, or ignore all with --column headers=") from None
    except ValueError, TypeError, RecursionError:
        fix = "write an object or a list of names and values, or ignore it with --column headers="
        raise ValueError(f"headers is {short(value)}: {fix}") from None
    headers = dict(pairs)
    for name, text in pairs:
        if headers[name] != text:
            fix = "keep one, or ignore the row's own headers with --column headers="
            raise ValueError(f"the header {short(name)} has the two values {short(text)} and {short(headers[name])}: {fix}")
    packed = pack_headers(headers)
    if former != pairs:
        with suppress(InvalidHeaders):  # Then no import has stored that form.
            return packed, pack_headers(dict(former))
    return packed, None


def _parsed(value: Any) -> Any:
    """Parse headers that are text: JSON, or a CSV field as DuckDB or pandas writes it."""
    if not isinstance(value, str):
        return value
    text = value.strip()
    with suppress(json.JSONDecodeError):
        return _decode(text or "null")
    if len(text) > LITERAL_CHARACTERS_MAX:
        raise ValueError
    with suppress(SyntaxError, ValueError, MemoryError), warnings.catch_warnings(action="ignore"):
        return ast.literal_eval(text)
    pairs, at = [], 1
    while at < len(text) and (pair := _DUCKDB_PAIR.match(text, at)):
        pairs.append([*map(_duckdb_word, pair.groups())])
        at = pair.end()
    if not (text.startswith("{") and text.endswith("}") and at == len(text)):
        raise ValueError
    return pairs


def _duckdb_word(word: str) -> str | None:
    if word.startswith("'"):
        return re.sub(r"\\(.)", r"\1", word[1:-1], flags=re.DOTALL)
    return None if word == "NULL" else word


def _pairs(value: Any) -> Iterable[tuple[Any, Any]]:
    if value is None:
        return ()
    if isinstance(value, dict):
        return value.items()
    if not isinstance(value, list):
        raise ValueError
    if any(isinstance(item, list | tuple | dict) for item in value):
        return map(_pair, value)
    return zip(value[::2], value[1::2], strict=True)


def _pair(item: Any) -> tuple[Any, Any]:
    if isinstance(item, dict):
        fields = {str(key).lower(): one for key, one in item.items()}
        if {*fields} - {"value"} in ({"key"}, {"name"}):
            return fields.get("key", fields.get("name")), fields.get("value")
        [item] = item.items()
    if not isinstance(item, list | tuple):
        raise ValueError
    name, value = item
    return name, value


def _text(value: Any, to_json: Callable[[Any], str]) -> str:
    if value is None:
        raise ValueError
    if isinstance(value, SpelledFloat) and to_json is json_of:
        return value.text
    if isinstance(value, float):
        return json.dumps(value)  # A header is text, so an infinity needs no quotes.
    return value.decode() if isinstance(value, bytes) else value if isinstance(value, str) else to_json(value)
