"""Reads names, seqs, bodies and headers from the types that other programs give them. Errors are `ValueError`s that name the
fix.

A further column can be *kept* as a header (`headers.NAME`) or as a member of a JSON body (`body.NAME`). A value from JSON keeps
its exact text, and one from delimited text stays text. A row that lacks the column gets neither. A null is no header, but is a
member.
"""

import ast
import binascii
import json
import re
import warnings
from base64 import b64decode
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from decimal import Decimal
from typing import Any, Final
from uuid import UUID

from trilogue.actors.protocol.errors import InvalidHeaders, UsageError
from trilogue.actors.protocol.format.headers import HEADERS_BYTES_MAX, pack_headers
from trilogue.actors.protocol.sequencing.placements import PLACED_SEQ_MAX
from trilogue.data_tools.importing import json_text
from trilogue.data_tools.importing.findings import InputFindings, short
from trilogue.data_tools.importing.json_text import JsonText, SpelledFloat, json_of, json_value_of
from trilogue.data_tools.importing.old_json import former_json_of
from trilogue.data_tools.importing.times import NUMBER, Microseconds, Rounded

FLOAT_EXACT_END: Final = 2**53
"""From here on, several whole numbers have the same float."""
UUID_BYTES: Final = 16
_PYTHON_BYTES: Final = re.compile(r"""b(['"])(?:(?!\1)[ -\[\]-~]|\\[\\'tnr]|\\x[0-9a-f]{2})*+\1""")
_DUCKDB_BLOB: Final = re.compile(r"(?:[ -\[\]-~]|\\x[0-9A-F]{2})*+")


def is_null(value: object) -> bool:
    """Return whether a value is missing. pandas writes NaN for that."""
    return value is None or (type(value) is float and value != value)


def name_of(field: str, value: Any) -> str:
    """Return the text of a session's or a sender's id."""
    if type(value) in (str, int) or isinstance(value, UUID):
        return str(value)
    if is_null(value):
        raise ValueError(f"the {field} is null")
    if isinstance(value, Rounded) or (isinstance(value, float) and abs(value) >= FLOAT_EXACT_END):
        raise ValueError(f"the {field} is {value!r}, a float that has lost digits: write the ids as text or as integers")
    if isinstance(value, float | Decimal) and value == int(value):
        return str(int(value))
    if isinstance(value, bytes):
        with suppress(UnicodeDecodeError):
            if (text := value.decode()).isprintable():
                return text
        if len(value) == UUID_BYTES:
            return str(UUID(bytes=value))
    fix = "it must be text, a whole number or a UUID"
    if isinstance(value, dict) and value:
        key = next(iter(value))
        fix = 'write one object per row, as pandas does with orient="records"'
        if not str(key).isdecimal():
            fix = f"name one of its fields, as in --column {field}=COLUMN.FIELD"
    raise ValueError(f"the {field} is {short(value)}: {fix}")


def number_of(value: object) -> Decimal | None:
    is_number = type(value) in (int, float, str, Decimal) and NUMBER.fullmatch(text := str(value).strip())
    return Decimal(text) if is_number else None


def seq_of(value: object) -> int | None:
    if type(value) is int and 1 <= value < PLACED_SEQ_MAX:
        return value
    if is_null(value) or value == "":
        return None
    number = number_of(value)
    if number is None or not 1 <= number < PLACED_SEQ_MAX or number % 1:
        fix = "or only sort by the column, with --column seq= --column order=NAME"
        raise ValueError(f"seq is {short(value)}: write a whole number from 1 to {PLACED_SEQ_MAX - 1:,}, {fix}")
    return int(number)


def body_of(body: Any, encoded: Any, to_json: Callable[[Any], str] = json_of) -> bytes | None:
    """Return the bytes of the fields `body` and `body_base64`, or None if both are null."""
    if encoded is None and (type(body) is bytes or (type(body) is str and body.isascii())):
        return body.encode() if isinstance(body, str) else body
    if is_null(body):
        body = None
    if not is_null(encoded) and (encoded != "" or body is None):
        if body not in (None, ""):
            raise ValueError("the row has both a body and a body_base64: keep one")
        try:
            return b64decode(encoded, validate=True)
        except binascii.Error, TypeError, ValueError:
            raise ValueError(f"body_base64 is {short(encoded)}, which is not Base64") from None
    if body is None or isinstance(body, bytes):
        return body
    try:
        return (body if isinstance(body, str) and not isinstance(body, JsonText) else to_json(body)).encode()
    except UnicodeEncodeError:
        fix = "use body_base64" if type(body) is str else "remove that half of a character"
        raise ValueError(f"the body has a lone surrogate, so it is not valid text: {fix}") from None
    except TypeError as error:
        raise ValueError(f"the body cannot be stored as JSON ({error}): convert it to text or bytes") from None


def unescaped(text: str) -> bytes | None:
    """Return the bytes that pandas or DuckDB has written as this text, or None if it has no escapes of theirs."""
    if _PYTHON_BYTES.fullmatch(text):
        return bytes(ast.literal_eval(text))
    if "\\" in text and _DUCKDB_BLOB.fullmatch(text):
        return text.encode().decode("unicode_escape").encode("latin-1")
    return None


LITERAL_CHARACTERS_MAX: Final = 8 * HEADERS_BYTES_MAX
_DUCKDB_WORD: Final = r"'(?:[^'\\]|\\.)*'|[^\s'\"{}\[\](),=:][^'\"{}\[\](),=:]*"
_DUCKDB_PAIR: Final = re.compile(rf"({_DUCKDB_WORD})(?:=|: )({_DUCKDB_WORD})(?:, |\}}\Z)", re.DOTALL)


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
        return json_text.decode_spelled(text or "null")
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


HEADER: Final = "headers."
MEMBER: Final = "body."
KEPT: Final = HEADER, MEMBER
MIXED_SHOWN_MAX: Final = 5
_STRINGS: Final = (str, bytes, Microseconds, *json_text.TEXTUAL)


def kept_among(named: Mapping[str, str]) -> dict[str, str]:
    """Return the entries of {field: column} that keep a column. Raises `UsageError` if one is invalid."""
    kept = {field: column for field, column in named.items() if isinstance(field, str) and field.startswith(KEPT)}
    for field, column in kept.items():
        if field in KEPT or not isinstance(column, str) or not column.strip():
            raise UsageError(f"{field}={column}: give a name and a column, as in headers.thread=thread_ts")
    pack_headers(dict.fromkeys((field.removeprefix(HEADER) for field in kept if field.startswith(HEADER)), ""))
    return kept


def has_members(fields: Iterable[str]) -> bool:
    """Return whether these fields make the body a JSON object."""
    return any(field.startswith(MEMBER) for field in fields)


def kept_headers(values: Mapping[str, Any], *, is_typed: bool = True) -> dict[str, str]:
    """Return the headers among {field: value}. Delimited text has no nulls, so an empty field stands for one there.

    Raises `ValueError`.
    """
    headers = {}
    for field, given in values.items():
        if field.startswith(HEADER) and not is_null(given) and (is_typed or given != ""):
            value = _exact(field, given)
            try:
                headers[field.removeprefix(HEADER)] = str(value) if isinstance(value, str) else json_of(value)
            except TypeError as error:
                raise _unfit(field, error) from None
    return headers


def kept_body(values: Mapping[str, Any]) -> JsonText:
    """Return the object of the members among {field: value}, for `body_of`. Raises `ValueError`."""
    members = []
    for field, given in values.items():
        if field.startswith(MEMBER):
            try:
                text = given if isinstance(given, JsonText) else json_value_of(_exact(field, given))
            except TypeError as error:
                raise _unfit(field, error) from None
            members.append(f"{json_value_of(field.removeprefix(MEMBER))}:{text}")
    return JsonText(f"{{{','.join(members)}}}")


class MemberTypes:
    """Warns about a member of the body that is a string in only some rows, as in a folder with several formats."""

    def __init__(self, findings: InputFindings) -> None:
        self._findings = findings
        self._are_strings: dict[str, bool] = {}
        self._mixed: set[str] = set()

    def see(self, values: Mapping[str, Any]) -> None:
        """Take note of one row's {field: value}."""
        for field, value in values.items():
            if not field.startswith(MEMBER) or is_null(value):
                continue
            is_string = isinstance(value, _STRINGS) and not isinstance(value, JsonText)
            if self._are_strings.setdefault(field, is_string) != is_string and field not in self._mixed:
                self._mixed.add(field)
                which = field if len(self._mixed) <= MIXED_SHOWN_MAX else "a further member"
                self._findings.warn(
                    f"{which} is a string in some rows, and has another type in others; a CSV field and a decimal are strings"
                )


def _exact(field: str, value: Any) -> Any:
    if isinstance(value, bytes):
        try:
            return value.decode()
        except UnicodeDecodeError:
            raise ValueError(f"{field} is {short(value)}, which is not text: encode that column") from None
    return value.exact if isinstance(value, Microseconds) else value


def _unfit(field: str, error: TypeError) -> ValueError:
    return ValueError(f"{field} cannot be stored as JSON ({error}): convert that column to text")
