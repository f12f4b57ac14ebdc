"""Describes stored calls and values with JSON's types, without their classes. Pure. Rules:

1. Anyone who may write to a session can store any bytes, so a value that cannot be decoded is omitted like a large one.
2. A description with a finite bound is for people. It shortens large arrays and tables, names the members of enums, and has as
   text each number that a float would round.
"""

import json
import math
from contextlib import suppress
from decimal import Decimal
from typing import Any, Final, NamedTuple, TypedDict

from trilogue.commits.calls.call_messages import CALL, SCHEDULE, SEND, UNSCHEDULE, CallMessage
from trilogue.commits.calls.continuations import without_continuation
from trilogue.commits.calls.large_values import ValueRef, ref_of_call, ref_of_outcome
from trilogue.commits.calls.outcomes import JSON
from trilogue.commits.calls.readable import may_shorten, readable, schedule_text
from trilogue.values.collections.references import State
from trilogue.values.secret_marks import masked_json

DEPTH_MAX: Final = 100
ARGUMENTS_MAX: Final = 64
NAME_CHARACTERS_MAX: Final = 200
_KINDS: Final = {CALL: "call", SEND: "one-way", SCHEDULE: "schedule", UNSCHEDULE: "unschedule"}


class Detached(NamedTuple):
    """Refers to a large outcome, or else to all arguments of a call."""

    ref: ValueRef
    is_outcome: bool
    child: str = ""  # The actor that keeps it, if that is not the described one.


type Stored = State | str | Detached
"""A value of the value codec, JSON text, or a reference."""
type Value = dict[str, Any]
"""``{"json": the value}``, or ``{"omitted_bytes": its stored size}``."""


class ShownValue(dict[str, Any]):
    """A `Value` that, unless it is whole, keeps in `stored` what it stands for."""

    stored: Stored | None = None

    def standing_for(self, stored: Stored) -> ShownValue:
        """Return this description, marked as incomplete."""
        self.stored = stored
        return self


class CallSummary(TypedDict):
    """A stored call. `detail` has the name and the times of a schedule that it sets or cancels."""

    kind: str
    method: str | None
    arguments: dict[str, Value]
    detail: str


def value_of(stored: Any, bytes_max: float) -> ShownValue:
    """Describe JSON text, or a value of the value codec."""
    size_bytes = len(stored) if isinstance(stored, str | bytes) else 0
    fits, is_for_people = size_bytes <= bytes_max, bytes_max < math.inf
    with suppress(Exception):
        is_shortened = is_for_people and isinstance(stored, bytes) and may_shorten(stored)
        if fits or (bytes_max and is_shortened):
            if isinstance(stored, str):
                value = _parsed_json(masked_json(stored), is_exact=is_for_people)
            else:
                value = readable(stored, shortens=is_for_people, names_members=is_for_people)
            if _is_shallow(value) and (fits or len(json.dumps(value)) <= bytes_max):
                return ShownValue(json=value).standing_for(stored) if is_shortened else ShownValue(json=value)
    return ShownValue(omitted_bytes=size_bytes).standing_for(stored)


def _parsed_json(text: str, *, is_exact: bool) -> Any:
    """Parse JSON. A number that is too large for a float becomes text. Raises `ValueError` or `RecursionError`."""

    def number(digits: str) -> float | str:
        value = float(digits)
        return digits if math.isinf(value) or (is_exact and Decimal(digits) != Decimal(repr(value))) else value

    return json.loads(text, parse_float=number, parse_constant=str)


def _is_shallow(value: Any) -> bool:
    level = [value]
    for _ in range(DEPTH_MAX):
        level = [item for one in level if type(one) in (list, dict) for item in (one.values() if type(one) is dict else one)]
        if not level:
            return True
    return False


def result_of(outcome: bytes, bytes_max: float, child: str = "") -> ShownValue:
    """Describe the return value in a successful outcome, which may be that of the actor `child`."""
    if (ref := ref_of_outcome(outcome)) is not None:
        return ShownValue(omitted_bytes=ref.size_bytes).standing_for(Detached(ref, True, child))
    return value_of(returned_in(outcome), bytes_max)


def returned_in(outcome: bytes) -> bytes | str:
    """Return the stored value in a whole, successful outcome."""
    return outcome[1:].decode(errors="replace") if outcome[:1] == JSON else outcome[1:]


def arguments_of(call: CallMessage, bytes_max: float) -> dict[str, Value]:
    """Describe a call's arguments. Large ones are stored together, and appear as one."""
    if (ref := ref_of_call(call)) is not None:
        return {"arguments": ShownValue(omitted_bytes=ref.size_bytes).standing_for(Detached(ref, False))}
    arguments = [*without_continuation(call).arguments.items()][:ARGUMENTS_MAX]
    return {str(name)[:NAME_CHARACTERS_MAX]: value_of(stored, bytes_max) for name, stored in arguments}


def summary_of(call: CallMessage, bytes_max: float) -> CallSummary:
    """Describe a stored call."""
    method = call.method[:NAME_CHARACTERS_MAX]
    return CallSummary(
        kind=_KINDS[call.kind], method=method, arguments=arguments_of(call, bytes_max), detail=schedule_text(call)
    )
