"""Decides whether a JSON object is a message, or a *wrapper* around an array of messages, as in `{"messages": […]}`."""

from collections.abc import Iterable, Mapping
from typing import Any, Final

from trilogue.data_tools.importing.columns import MESSAGES, Columns
from trilogue.data_tools.importing.findings import Ambiguous, short

ARRAYS_SHOWN_MAX: Final = 5


def two_readings(cause: str, keys: Iterable[str]) -> Ambiguous:
    """Return the error for an object whose messages only the user can locate."""
    options = " or ".join(f"--column {MESSAGES}={key[:60]}" for key in [*keys][:ARRAYS_SHOWN_MAX])
    return Ambiguous(
        f"{cause}: add {options} to import the objects in that array, or --column {MESSAGES}= to import the outer objects"
    )


def array_of(value: Mapping[str, Any], arrays: Mapping[str, Iterable[Any]], columns: Columns) -> str | None:
    """Return the key of the messages among an object's `arrays`, or None if the object is a message. Raises `Ambiguous`."""
    if columns.array is not None or not arrays:
        return columns.named_array(arrays)
    own, in_body = columns.fields_in(tuple(value)), columns.columns_of_body(tuple(value))
    found = {key: _fields_in(elements, columns) for key, elements in arrays.items() if key not in in_body}
    found = {key: fields for key, fields in found.items() if fields or key == MESSAGES}
    if found.get(MESSAGES):
        found = {MESSAGES: found[MESSAGES]}
    if body := columns.body_among(own):
        # A message may have attachments or replies.
        if "sender" in own and not found.get(MESSAGES):
            return None
        found = {key: fields for key, fields in found.items() if key == MESSAGES or "sender" in fields}
    if not found:
        return None
    (key, fields), *others = found.items()
    if others:
        raise two_readings("an object has several arrays that may hold the messages", found)
    if body:  # Only a part of the body, such as a channel's `id`, does not make it a message.
        is_wrapper = (
            len(body) < len(columns.members) and "sender" not in own and (columns.body_among(fields - own) or not fields)
        )
    else:
        is_wrapper = key == MESSAGES or "sender" in fields - own or own <= {"session"}
    if not is_wrapper:
        raise two_readings(f"both an object and its array {short(key)} look like messages", [key])
    return key


def _fields_in(elements: Iterable[Any], columns: Columns) -> set[str]:
    """Return the fields of the elements that have a body, or a part of one."""
    found = (columns.fields_in(tuple(one)) for one in elements if isinstance(one, dict))
    return {field for fields in found if columns.body_among(fields) for field in fields}
