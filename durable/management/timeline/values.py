"""Describes stored calls, values and steps with JSON's types, without their classes. Pure.

Anyone who may write to a session can store any bytes, so a value that cannot be decoded is omitted like one that is too large.
"""

from __future__ import annotations

import json
import math
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import suppress
from itertools import islice
from typing import Any, Final, Literal, NotRequired, TypedDict

from trilogue.client.calls.call_messages import CALL, SCHEDULE, SEND, UNSCHEDULE, CallMessage
from trilogue.client.calls.continuations import unpack_continuation, without_continuation
from trilogue.client.calls.large_values import ref_of_call, ref_of_outcome
from trilogue.client.calls.outcomes import JSON, failure_in
from trilogue.client.commits.commits import unpack
from trilogue.client.commits.failing_steps import FailingSteps
from trilogue.durable.catalogue.readable import may_shorten, readable, schedule_text
from trilogue.durable.replay.children.continuing import argument_of
from trilogue.durable.replay.inline_form import journal_of
from trilogue.durable.replay.journal import FAILURES, CallJournal, Kind, StepResult, Subject
from trilogue.durable.replay.matching.waits import wait_named_by
from trilogue.durable.replay.once import UNSTORABLE
from trilogue.durable.replay.waits import Woken

DEPTH_MAX: Final = 100
ARGUMENTS_MAX: Final = 64
STEPS_MAX: Final = 200
NAME_CHARACTERS_MAX: Final = 200
_KINDS: Final = {CALL: "call", SEND: "one-way", SCHEDULE: "schedule", UNSCHEDULE: "unschedule"}

Value = dict[str, Any]
"""``{"json": the value}``, or ``{"omitted_bytes": its stored size}``."""


class CallSummary(TypedDict):
    """A stored call. `detail` has the name and the times of a schedule that it sets or cancels."""

    kind: str
    method: str | None
    arguments: dict[str, Value]
    detail: str


class TimelineStep(TypedDict):
    """A step or a wait of a call, or a call that it awaits."""

    name: str
    status: Literal["succeeded", "failed", "waiting", "done", "failing"]
    result: Value | None
    error: str | None
    attempts: NotRequired[int]  # Present only if it is failing.
    retry_ms: NotRequired[int]  # Likewise.
    continues: NotRequired[int]  # Present only for a call that continues a failed one, whose seq this is.
    is_inherited: NotRequired[bool]  # Present only if a continuation has this result from the failed call.


class TimelineSteps(TypedDict):
    """Some of a call's steps, waits and awaited calls. The awaited calls are counted whether or not they are omitted."""

    steps: list[TimelineStep]
    steps_more: int
    awaited_calls: int
    awaited_calls_ended: int


def value_of(stored: Any, bytes_max: float) -> Value:
    """Describe JSON text, or a value of the value codec. Under a finite bound, large arrays and tables are shortened."""
    size_bytes = len(stored) if isinstance(stored, str | bytes) else 0
    fits = size_bytes <= bytes_max
    with suppress(Exception):
        if fits or (bytes_max and isinstance(stored, bytes) and may_shorten(stored)):
            value = parsed_json(stored) if isinstance(stored, str) else readable(stored, shortens=bytes_max < math.inf)
            if _is_shallow(value) and (fits or len(json.dumps(value)) <= bytes_max):
                return {"json": value}
    return {"omitted_bytes": size_bytes}


def parsed_json(text: str) -> Any:
    """Parse JSON. A number that a float cannot hold becomes text. Raises `ValueError` or `RecursionError`."""
    return json.loads(
        text, parse_float=lambda digits: digits if math.isinf(float(digits)) else float(digits), parse_constant=str
    )


def _is_shallow(value: Any) -> bool:
    level = [value]
    for _ in range(DEPTH_MAX):
        level = [item for one in level if type(one) in (list, dict) for item in (one.values() if type(one) is dict else one)]
        if not level:
            return True
    return False


def result_of(outcome: bytes, bytes_max: float) -> Value:
    """Describe the return value in a successful outcome."""
    if (ref := ref_of_outcome(outcome)) is not None:
        return {"omitted_bytes": ref.size_bytes}
    return value_of(outcome[1:].decode(errors="replace") if outcome[:1] == JSON else outcome[1:], bytes_max)


def arguments_of(call: CallMessage, bytes_max: float) -> dict[str, Value]:
    """Describe a call's arguments. Large ones are stored together, and appear as one."""
    if (ref := ref_of_call(call)) is not None:
        return {"arguments": {"omitted_bytes": ref.size_bytes}}
    arguments = [*without_continuation(call).arguments.items()][:ARGUMENTS_MAX]
    return {str(name)[:NAME_CHARACTERS_MAX]: value_of(stored, bytes_max) for name, stored in arguments}


def summary_of(call: CallMessage, bytes_max: float) -> CallSummary:
    """Describe a stored call."""
    method = call.method[:NAME_CHARACTERS_MAX]
    return CallSummary(
        kind=_KINDS[call.kind], method=method, arguments=arguments_of(call, bytes_max), detail=schedule_text(call)
    )


def steps_of(
    records: Mapping[str, bytes], bytes_max: float, entries: Sequence[bytes] = (), *, has_ended: bool = False
) -> TimelineSteps:
    """Describe `STEPS_MAX` of the requests in a commit's records, or in the `entries` of its log.

    Up to half of them are the first that are still open, because those hold up the call. The others are the last ones.
    """
    journal = journal_of(records, entries)
    kinds = Kind.CALLED, Kind.WAITING, Kind.JOINED, Kind.RETURNED, *FAILURES
    subjects = dict.fromkeys(one.subject for one in journal.entries if one.kind in kinds)
    ended = {one.subject for one in journal.entries if one.kind in (Kind.RETURNED, Kind.WOKEN)} | journal.failures.keys()
    ended |= {subject for subject in subjects if _is_only_started(journal, subject) or journal.is_void(subject)}
    waiting = [] if has_ended else [subject for subject in subjects if subject not in ended]
    shown = {*islice(dict.fromkeys([*waiting[: STEPS_MAX // 2], *islice(reversed(subjects), STEPS_MAX)]), STEPS_MAX)}
    steps = [_request(journal, subject, bytes_max) for subject in subjects if subject in shown]
    return TimelineSteps(
        # The outcome of the last awaited call is not recorded, so it is unknown once the event has ended.
        steps=[{**one, "status": "done"} if has_ended and one["status"] == "waiting" else one for one in steps],
        steps_more=len(subjects) - len(steps),
        awaited_calls=len(journal.calls),
        awaited_calls_ended=len(journal.calls) - sum(isinstance(subject, int) for subject in waiting),
    )


def with_failing(recorded: TimelineSteps, failing: FailingSteps) -> TimelineSteps:
    """Add the steps that are being retried, which have no outcome in the journal yet."""
    names = {one.name for one in failing.steps}
    steps = [one for one in recorded["steps"] if one["name"] not in names]
    steps += [
        TimelineStep(
            name=one.name, status="failing", result=None, error=one.error, attempts=one.attempts, retry_ms=one.due_us // 1000
        )
        for one in failing.steps
    ]
    return {**recorded, "steps": steps, "steps_more": recorded["steps_more"] + failing.more}


def with_inherited(own: TimelineSteps, former: TimelineSteps) -> TimelineSteps:
    """Mark the steps that a continuation has from the failed call. They stand in for its own steps if those are unknown."""
    finished = [one for one in former["steps"] if one["status"] == "succeeded"]
    if not own["steps"]:
        own = {**own, "steps": finished, "steps_more": former["steps_more"]}
    unmarked = Counter(one["name"] for one in finished)  # Awaited calls may share a name.
    steps: list[TimelineStep] = []
    for one in own["steps"]:
        is_inherited = one["status"] == "succeeded" and unmarked[one["name"]] > 0
        unmarked[one["name"]] -= is_inherited
        steps.append({**one, "is_inherited": True} if is_inherited else one)
    return {**own, "steps": steps}


def _request(journal: CallJournal, subject: Subject, bytes_max: float) -> TimelineStep:
    if isinstance(subject, int):
        verb = "start" if _is_only_started(journal, subject) else "await"
        name = f"{verb} {journal.calls[subject].session} {journal.calls[subject].method}"
        step = _awaited_call(journal, subject, name, bytes_max)
        if journal.is_void(subject) and step["status"] != "failed":  # Only the called actor has its error.
            step = TimelineStep(name=name, status="failed", result=None, error=None)
        return {**step, "continues": seq} if (seq := _continued_seq(journal, subject)) else step
    if isinstance(subject, str) and journal.get(Kind.JOINED, subject) is not None:
        return _awaited_call(journal, subject, subject, bytes_max)
    return _step(journal, subject, bytes_max) if isinstance(subject, str) else _wait(journal, subject, bytes_max)


def _continued_seq(journal: CallJournal, index: int) -> int | None:
    entry = journal.get(Kind.CONTINUES, index)
    continuation = None if entry is None else unpack_continuation(argument_of(journal, entry.value))
    return None if continuation is None else continuation.failed_seq


def _is_only_started(journal: CallJournal, subject: Subject) -> bool:
    return journal.get(Kind.HANDED, subject) is not None and journal.get(Kind.JOINED, subject) is None


def _wait(journal: CallJournal, subject: bytes, bytes_max: float) -> TimelineStep:
    is_sleep, name = wait_named_by(subject)
    name = f"{'sleep' if is_sleep else 'receive'} {name}"
    if (woken := journal.get(Kind.WOKEN, subject)) is None:
        return TimelineStep(name=name, status="done" if subject in journal.failures else "waiting", result=None, error=None)
    if (value := Woken(*woken.value[: len(Woken._fields)]).value) is not None:
        return TimelineStep(name=name, status="succeeded", result=value_of(value, bytes_max), error=None)
    return TimelineStep(
        name=name, status="succeeded" if is_sleep else "done", result=None, error=None if is_sleep else "timed out"
    )


def _step(journal: CallJournal, name: str, bytes_max: float) -> TimelineStep:
    error = None
    if name in journal.failures:
        failure = journal.failures[name][-1]
        is_raised = failure.kind == Kind.FAILED
        classes, text, *_ = failure.value if is_raised else (["CancelledError"], f"after {failure.value:.1f} s")
        error = f"{next(iter(classes), 'Exception').rpartition(':')[2]}: {text}"
    if (returned := journal.get(Kind.RETURNED, name)) is None:
        return TimelineStep(name=name, status="failed", result=None, error=error)
    if (result := StepResult(*returned.value).packed).startswith(UNSTORABLE):
        return TimelineStep(name=name, status="failed", result=None, error="its result cannot be stored")
    return TimelineStep(name=name, status="succeeded", result=value_of(result, bytes_max), error=error)


def _awaited_call(journal: CallJournal, subject: Subject, name: str, bytes_max: float) -> TimelineStep:
    returned = journal.get(Kind.RETURNED, subject)
    outcome = returned and (returned.value if isinstance(subject, int) else unpack(StepResult(*returned.value).packed))
    if not outcome:
        is_waiting = returned is None and subject not in journal.failures and not _is_only_started(journal, subject)
        return TimelineStep(name=name, status="waiting" if is_waiting else "done", result=None, error=None)
    if (failure := failure_in(outcome)) is not None:
        return TimelineStep(name=name, status="failed", result=None, error=str(failure))
    return TimelineStep(name=name, status="succeeded", result=result_of(outcome, bytes_max), error=None)
