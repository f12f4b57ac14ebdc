"""Keeps further columns of an input, as headers (`headers.NAME`) or as members of a JSON body (`body.NAME`). Rules:

1. A value from JSON keeps its exact text (`JsonText`), and one from delimited text stays text.
2. A row that lacks the column gets neither the header nor the member. A null is no header, but is a member.
"""

from collections.abc import Iterable, Mapping
from typing import Any, Final

from trilogue.actors.protocol.errors import UsageError
from trilogue.actors.protocol.format.headers import pack_headers
from trilogue.data_tools.importing.findings import InputFindings, short
from trilogue.data_tools.importing.json_text import TEXTUAL, JsonText, json_of, json_value_of
from trilogue.data_tools.importing.times import Microseconds
from trilogue.data_tools.importing.values import is_null

HEADER: Final = "headers."
MEMBER: Final = "body."
KEPT: Final = HEADER, MEMBER
MIXED_SHOWN_MAX: Final = 5
_STRINGS: Final = (str, bytes, Microseconds, *TEXTUAL)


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
