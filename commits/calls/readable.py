"""Converts stored values (``values.value_format``) to JSON without their classes.

The value codec already stores decimals, dates and UUIDs as text, sets as arrays, and records as maps. Bytes become text if they
are UTF-8, and otherwise ``{"base64": …}``. A numpy array becomes nested arrays, and a table an array of rows.
A dict becomes an array of pairs if two of its keys would be equal in JSON. Secrets are masked.
"""

import json
import math
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any, Final, NamedTuple

from trilogue.actors.printable import text_or_base64
from trilogue.actors.protocol.errors import UsageError, counted
from trilogue.actors.protocol.messages import Message
from trilogue.commits.calls.call_messages import CALL, SCHEDULE, SEND, UNSCHEDULE, CallMessage, StoredEvent, unpack_call
from trilogue.commits.calls.continuations import Continuation, continuation_of, without_continuation
from trilogue.commits.calls.large_values import ref_of_call
from trilogue.commits.calls.outcomes import JSON
from trilogue.commits.calls.schedules import NAME_CHARACTERS_MAX, UNSET, schedule_of
from trilogue.values import value_format
from trilogue.values.class_changes.names import BITS, MEMBER, is_root_model, spellings_in
from trilogue.values.collections.references import DURABLE_CLASSES, State, unpack_state
from trilogue.values.libraries.arrays import OBJECTS, as_lists, is_of_objects, load_array, load_objects, shortened
from trilogue.values.value_format import Mark, masked_json

WHOLE_ARRAY_BYTES_MAX: Final = 4 << 10
_NO_MARK: Final[Mark] = (None, None, None)
_KINDS: Final = {CALL: "", SEND: "one-way ", SCHEDULE: "schedule ", UNSCHEDULE: "unschedule "}
CALL_JSON_STARTS: Final = tuple(f'{{"kind":"{kind.strip() or "call"}","method":"'.encode() for kind in _KINDS.values())
"""Each `call_json` begins with one of these."""
_encode: Final = json.JSONEncoder(ensure_ascii=False, separators=(",", ":")).encode
_decode: Final = json.JSONDecoder(
    parse_float=lambda digits: digits if math.isinf(float(digits)) else float(digits), parse_constant=str
).decode


class _Style(NamedTuple):
    shortens: bool
    names_members: bool


def readable(packed: State, *, shortens: bool = False, names_members: bool = False) -> Any:
    """Return an encoded state or result with only JSON's types.

    `shortens` keeps only the start of large arrays and tables. `names_members` turns a member of an enum into text, such as
    "HIGH (3)", if its name is stored. It also names a time's zone.
    """
    return _readable(*unpack_state(packed), _Style(shortens, names_members))


def may_shorten(packed: bytes) -> bool:
    mark = value_format.pack_exact(value_format.split(packed)[1]) if packed[:1] in value_format.MARKED_STARTS else b""
    return value_format.pack_exact(value_format.ARRAY) in mark or value_format.pack_exact(value_format.TABLE) in mark


def result_json(outcome: bytes) -> bytes:
    """Return a successful call's result as JSON text. A result that was encoded for a Python caller is converted."""
    return outcome[1:] if outcome[:1] == JSON else json.dumps(readable(outcome[1:]), separators=(",", ":")).encode()


def call_text(body: bytes) -> str | None:
    """Return a stored call as `method(name=JSON, …)`, or None if the body is not a call."""
    if (call := unpack_call(body)) is None:
        return None
    if (ref := ref_of_call(call)) is not None:
        return f"{_KINDS[call.kind]}{call.method}(<{ref.size_bytes:,} bytes>) {schedule_text(call)}".rstrip()
    try:
        texts = {
            name: masked_json(one) if isinstance(one, str) else json.dumps(readable(one, shortens=True), ensure_ascii=False)
            for name, one in without_continuation(call).arguments.items()
        }
    except Exception:  # Anyone who may write to the session can store any bytes as an argument.
        return None
    arguments = ", ".join(f"{name}={text}" for name, text in texts.items())
    return f"{_KINDS[call.kind]}{call.method}({arguments}) {schedule_text(call)}".rstrip()


def call_json(body: bytes) -> str | None:
    """Return a stored call as a JSON object with `kind`, `method` and `arguments`, or None if the body is not a call.

    Arguments that are a large value or cannot be decoded are null. A schedule, or its cancellation, also has `schedule`.
    """
    if (call := unpack_call(body)) is None:
        return None
    fields: dict[str, Any] = {"kind": _KINDS[call.kind].strip() or "call", "method": call.method, "arguments": None}
    if call.kind >= SCHEDULE:
        fields["schedule"] = schedule_text(call)
    if ref_of_call(call) is None:
        with suppress(Exception):  # Anyone who may write to the session can store any bytes as an argument.
            stored = without_continuation(call).arguments.items()
            arguments = {name: _decode(masked_json(one)) if isinstance(one, str) else readable(one) for name, one in stored}
            return _encode(fields | {"arguments": arguments}).encode(errors="backslashreplace").decode()
    return _encode(fields)


def continuation_in(message: Message) -> Continuation | None:
    return continuation_of(StoredEvent(message.seq, message.sender_id, message.body, getattr(message, "packed_headers", b"")))


def continuation_text(message: Message) -> str:
    if (continuation := continuation_in(message)) is None:
        return ""
    return f"continues call {continuation.failed_seq}" if continuation.failed_seq else "continues a scheduled call"


def schedule_text(call: CallMessage) -> str:
    """Return the name and the times of the schedule that a call sets or cancels, or "" for any other call."""
    if call.kind == UNSCHEDULE:
        return "all schedules" if call.detail is None else f"name {call.detail!s:.{NAME_CHARACTERS_MAX}}"
    if call.kind != SCHEDULE:
        return ""
    try:
        schedule = schedule_of(call.detail)
        at = None if schedule.at_us == UNSET else datetime.fromtimestamp(schedule.at_us / 1e6, UTC)
    except UsageError, ValueError, OverflowError:
        return "an invalid schedule"
    parts = (
        schedule.name and f"name {schedule.name}",
        schedule.after_us != UNSET and f"after {duration_text(schedule.after_us / 1e6)}",
        at and f"at {at:%F %T} UTC",
        schedule.every_us and f"every {duration_text(schedule.every_us / 1e6)}",
        schedule.cron and f"cron {schedule.cron} ({schedule.timezone})",
        schedule.repeats and not schedule.catches_up and "merged",
    )
    return ", ".join(part for part in parts if isinstance(part, str) and part)


def duration_text(seconds: float) -> str:
    for unit, unit_s in (("day", 86_400), ("hour", 3_600), ("minute", 60)):
        if seconds and not seconds % unit_s:
            return counted(int(seconds // unit_s), unit)
    return f"{seconds:.15g} s"


def _readable(data: Any, mark: Mark, style: _Style) -> Any:
    tag, detail, marks = mark or _NO_MARK
    if mark and (data := value_format.masked(data, mark)) is value_format.MASK:
        return value_format.MASK
    kind = type(data)
    if style.names_members and (name := _member_name(detail)):
        return f"{name} ({json.dumps(_readable(data, None, style), ensure_ascii=False)})"
    match detail:
        case [int(), str(zone), None] if style.names_members and kind is str and tag in (None, "datetime"):
            return f"{data} ({zone})"
    if kind in DURABLE_CLASSES:
        items, detail, marks = data._inlined()
        return _readable(items, (None, detail, marks), style)
    if tag == value_format.ARRAY and is_of_objects(detail):
        shape = detail[1]
        lists = load_objects(_items(data[: math.prod(shape)], marks, style), [OBJECTS, shape]).tolist()
        return shortened(lists) if style.shortens and len(value_format.pack_exact(lists)) > WHOLE_ARRAY_BYTES_MAX else lists
    if tag == value_format.ARRAY:
        convert = shortened if style.shortens and len(data) > WHOLE_ARRAY_BYTES_MAX else as_lists
        return _readable(convert(load_array(data, detail)), None, style)
    if tag == value_format.TABLE:
        from trilogue.values.tables.rows import stored_rows

        return stored_rows(data, detail, lambda part: _readable(part[0], part[1], style), style.shortens)
    if tag in (value_format.DECLARED, value_format.INPUT):
        return _readable(data, detail[1] if tag == value_format.DECLARED else detail, style)
    if is_root_model(data, marks):
        return _readable(data, marks["root"], style)
    if kind is list and type(detail) is dict and "pairs" in detail:
        return _mapping(data[0], data[1], marks, style)
    if kind is list:
        return _items(data, marks, style)
    if kind is dict:
        # Index the type annotations by position instead of by key.
        by_position = [None, dict(enumerate(map(marks.get, data)))] if type(marks) is dict else marks
        return _mapping([*data], [*data.values()], by_position, style)
    if kind is bytes:
        shown = text_or_base64(data)
        return shown.get("text", shown)
    if kind is str and tag == "int":
        return int(data, 16) if len(data) < 3_500 else data  # Python refuses to print more than 4,300 decimal digits.
    if kind is float and not math.isfinite(data):
        return json.dumps(data)
    return data if data is None or kind in (bool, int, float, str) else repr(data)


def _member_name(detail: Any) -> str:
    if type(detail) is not dict:
        return ""
    names = [detail[MEMBER]] if MEMBER in detail else detail.get(BITS, {}).values()
    return "|".join(spellings_in(one)[0] for one in names)


def _items(items: list[Any], marks: Any, style: _Style) -> list[Any]:
    return [_readable(item, marks.get(at) if marks else None, style) for at, item in enumerate(items)]


def _mapping(keys: list[Any], items: list[Any], marks: Any, style: _Style) -> Any:
    key_marks, item_marks = marks or (None, None)
    pairs = [[*pair] for pair in zip(_items(keys, key_marks, style), _items(items, item_marks, style), strict=True)]
    named = {key if type(key) is str else json.dumps(key): item for key, item in pairs if type(key) not in (list, dict)}
    return named if len(named) == len(pairs) else pairs
