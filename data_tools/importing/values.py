"""Reads names, seqs and bodies from the types that other programs give them. Errors are `ValueError`s that name the fix."""

import ast
import binascii
import re
from base64 import b64decode
from collections.abc import Callable
from contextlib import suppress
from decimal import Decimal
from typing import Any, Final
from uuid import UUID

from trilogue.actors.protocol.sequencing.placements import PLACED_SEQ_MAX
from trilogue.data_tools.importing.findings import short
from trilogue.data_tools.importing.json_text import JsonText, json_of
from trilogue.data_tools.importing.times import NUMBER, Rounded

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
    """Return the value as a number that is not negative, or None if it is none."""
    is_number = type(value) in (int, float, str, Decimal) and NUMBER.fullmatch(text := str(value).strip())
    return Decimal(text) if is_number else None


def seq_of(value: object) -> int | None:
    """Return a row's seq, or None if it has none."""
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
