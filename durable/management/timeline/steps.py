"""Describes the steps, the waits and the awaited calls in the journal of one call. Pure.

- Only a call's own journal says what it has done. A continuation may have started afresh, so the failed call's does not.
- A *run* is what happens under one key. A step is *inherited* if the failed call's journal has its result, in the same run.

Stored calls and values are described with JSON's types, without their classes:

- Anyone who may write to a session can store any bytes, so a value that cannot be decoded is omitted like a large one.
- A description with a finite bound is for people. It shortens large arrays and tables, names the members of enums, and has as
  text each number that a float would round.
"""

import json
import math
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from decimal import Decimal
from itertools import islice
from typing import Any, Final, Literal, NamedTuple, NotRequired, TypedDict

from trilogue.commits.calls.call_messages import CALL, SCHEDULE, SEND, UNSCHEDULE, CallMessage
from trilogue.commits.calls.continuations import unpack_continuation, without_continuation
from trilogue.commits.calls.large_values import ValueRef, ref_of_call, ref_of_outcome
from trilogue.commits.calls.outcomes import JSON, failure_in
from trilogue.commits.calls.readable import may_shorten, readable, schedule_text
from trilogue.commits.commit import unpack
from trilogue.commits.long_calls import CallSignal, FailingSteps
from trilogue.durable.handlers.running_call import start_of
from trilogue.durable.replay import continuing, matching
from trilogue.durable.replay.journal import FAILURES, CallJournal, Kind, StepResult, Subject
from trilogue.durable.replay.once import UNSTORABLE
from trilogue.durable.replay.recorder import LOGGED, journal_of
from trilogue.durable.replay.waits import Woken
from trilogue.values.collections.references import State
from trilogue.values.value_format import MASK, masked_json

DEPTH_MAX: Final = 100
ARGUMENTS_MAX: Final = 64
NAME_CHARACTERS_MAX: Final = 200
_KINDS: Final = {CALL: "call", SEND: "one-way", SCHEDULE: "schedule", UNSCHEDULE: "unschedule"}
STEPS_MAX: Final = 200
_OF_WAITS: Final = Kind.WAITING, Kind.SECRET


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
    return outcome[1:].decode(errors="replace") if outcome[:1] == JSON else outcome[1:]


def arguments_of(call: CallMessage, bytes_max: float) -> dict[str, Value]:
    """Describe a call's arguments. Large ones are stored together, and appear as one."""
    if (ref := ref_of_call(call)) is not None:
        return {"arguments": ShownValue(omitted_bytes=ref.size_bytes).standing_for(Detached(ref, False))}
    arguments = [*without_continuation(call).arguments.items()][:ARGUMENTS_MAX]
    return {str(name)[:NAME_CHARACTERS_MAX]: value_of(stored, bytes_max) for name, stored in arguments}


def summary_of(call: CallMessage, bytes_max: float) -> CallSummary:
    method = call.method[:NAME_CHARACTERS_MAX]
    arguments = arguments_of(call, bytes_max)
    return CallSummary(kind=_KINDS[call.kind], method=method, arguments=arguments, detail=schedule_text(call))


class StoredJournal(NamedTuple):
    steps: Mapping[str, bytes] = {}
    entries: Sequence[bytes] = ()  # Those of a logged journal.
    call_seqs: Sequence[Any] = ()
    last_signals: Sequence[CallSignal] = ()  # Those that the call has got after the last commit with its journal.

    @property
    def is_trimmed(self) -> bool:
        """Whether the journal was in a log that is gone."""
        return not self.entries and self.steps == LOGGED

    def journal(self) -> CallJournal:
        return journal_of(self.steps, self.entries)


class TimelineStep(TypedDict):
    """A step or a wait of a call, or a call that it awaits."""

    name: str
    status: Literal["succeeded", "failed", "waiting", "done", "failing"]
    result: Value | None
    error: str | None
    attempts: NotRequired[int]  # Present only if it is failing.
    retry_ms: NotRequired[int]  # Likewise.
    continues: NotRequired[int]  # Present only for a call that continues a failed one, whose seq this is.
    session: NotRequired[str]  # Present only for a call, whose actor this is.
    seq: NotRequired[int]  # Present only for a call whose seq is known.
    is_inherited: NotRequired[bool]  # Present only if a continuation has this result from the failed call.


class TimelineSteps(TypedDict):
    """Some of a call's steps, waits and awaited calls. The awaited calls are counted whether or not they are omitted."""

    steps: list[TimelineStep]
    steps_more: int
    awaited_calls: int
    awaited_calls_ended: int


def steps_of(
    work: StoredJournal, journal: CallJournal, bytes_max: float, *, has_ended: bool, former: CallJournal | None = None
) -> TimelineSteps:
    """Describe `STEPS_MAX` of the requests in the `journal` of this work. `former` is that of the call that it continues.

    Up to half of them are the first that are still open, because those hold up the call. The others are the last ones.
    """
    kinds = Kind.CALLED, Kind.WAITING, Kind.JOINED, Kind.RETURNED, *FAILURES
    subjects = dict.fromkeys(one.subject for one in journal.entries if one.kind in kinds)
    ended = {one.subject for one in journal.entries if one.kind in (Kind.RETURNED, Kind.WOKEN)} | journal.failures.keys()
    ended |= {subject for subject in subjects if _is_only_started(journal, subject) or journal.is_void(subject)}
    waiting = [] if has_ended else [subject for subject in subjects if subject not in ended]
    shown = {*islice(dict.fromkeys([*waiting[: STEPS_MAX // 2], *islice(reversed(subjects), STEPS_MAX)]), STEPS_MAX)}
    is_same_run = former is not None and afresh_us_of(former) == afresh_us_of(journal)
    steps = []
    for subject in filter(shown.__contains__, subjects):
        steps.append(step := _request(journal, work.call_seqs, subject, bytes_max))
        if former is not None and is_same_run and step["status"] == "succeeded" and _has_succeeded(former, subject):
            step["is_inherited"] = True
    steps_more = len(subjects) - len(steps)
    steps = [*_with_last_signals(steps, work.last_signals, journal, bytes_max)]
    return TimelineSteps(
        # An event may have ended without the outcome of a request, as when it was skipped.
        steps=[{**one, "status": "done"} if has_ended and one["status"] == "waiting" else one for one in steps],
        steps_more=steps_more,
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


def afresh_us_of(journal: CallJournal) -> int:
    start = journal.get(Kind.STARTED, "")
    return 0 if start is None else start_of(start.value).afresh_us


def has_compensated(journal: CallJournal) -> bool:
    if (stop := journal.get(Kind.STOPPED, "")) is None:
        return False
    later = journal.entries[journal.entries.index(stop) :]
    return any(one.kind == Kind.REQUESTED and one.place > stop.place and not isinstance(one.subject, bytes) for one in later)


def _has_succeeded(journal: CallJournal, subject: Subject) -> bool:
    has_outcome = journal.get(Kind.RETURNED, subject) or journal.get(Kind.WOKEN, subject)
    return bool(has_outcome) and _request(journal, (), subject, 0)["status"] == "succeeded"


def signal_value(signal: CallSignal, journal: CallJournal, bytes_max: float) -> Value:
    """Describe a signal that has no record. JSON has no marks, so it is masked unless a wait shows its type."""
    kinds = {one.kind for one in journal.entries if one.kind in _OF_WAITS and _is_for(one.subject, signal.name)}
    is_plain = bool(kinds) or isinstance(signal.value, bytes) or signal.value.strip() in ("true", "false", "null")
    return value_of(signal.value, bytes_max) if is_plain and Kind.SECRET not in kinds else {"json": MASK}


def _is_for(subject: Subject, name: str) -> bool:
    return isinstance(subject, bytes) and matching.wait_named_by(subject) == (False, name)


def _with_last_signals(
    steps: Sequence[TimelineStep], signals: Sequence[CallSignal], journal: CallJournal, bytes_max: float
) -> Iterator[TimelineStep]:
    """Give each signal to the first open wait for its name. A wait that found its signal at once has no record."""
    left = [
        TimelineStep(name=f"receive {one.name}", status="succeeded", result=signal_value(one, journal, bytes_max), error=None)
        for one in signals
    ]
    for step in steps:
        names = [one["name"] for one in left] if step["status"] == "waiting" else []
        yield left.pop(names.index(step["name"])) if step["name"] in names else step
    yield from left


def _request(journal: CallJournal, call_seqs: Sequence[Any], subject: Subject, bytes_max: float) -> TimelineStep:
    if isinstance(subject, int):
        verb = "start" if _is_only_started(journal, subject) else "await"
        name = f"{verb} {journal.calls[subject].session} {journal.calls[subject].method}"
        step = _awaited_call(journal, subject, name, bytes_max)
        if journal.is_void(subject) and step["status"] != "failed":  # Only the called actor has its error.
            step = {**step, "status": "failed", "result": None}
        if own_seq := continuing.recorded_seq(journal, call_seqs, subject):
            step["seq"] = own_seq
        return {**step, "continues": seq} if (seq := _continued_seq(journal, subject)) else step
    if isinstance(subject, str) and journal.get(Kind.JOINED, subject) is not None:
        return _awaited_call(journal, subject, subject, bytes_max)
    return _step(journal, subject, bytes_max) if isinstance(subject, str) else _wait(journal, subject, bytes_max)


def _continued_seq(journal: CallJournal, index: int) -> int | None:
    entry = journal.get(Kind.CONTINUES, index)
    continuation = None if entry is None else unpack_continuation(continuing.argument_of(journal, entry.value))
    return None if continuation is None else continuation.failed_seq


def _is_only_started(journal: CallJournal, subject: Subject) -> bool:
    return journal.get(Kind.HANDED, subject) is not None and journal.get(Kind.JOINED, subject) is None


def _wait(journal: CallJournal, subject: bytes, bytes_max: float) -> TimelineStep:
    is_sleep, name = matching.wait_named_by(subject)
    name = f"{'sleep' if is_sleep else 'receive'} {name}"
    if (woken := journal.get(Kind.WOKEN, subject)) is None:
        return TimelineStep(name=name, status="done" if subject in journal.failures else "waiting", result=None, error=None)
    if (value := Woken(*woken.value[: len(Woken._fields)]).value) is not None:
        result = {"json": MASK} if journal.get(Kind.SECRET, subject) else value_of(value, bytes_max)
        return TimelineStep(name=name, status="succeeded", result=result, error=None)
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
    step = TimelineStep(name=name, status="done", result=None, error=None)
    if isinstance(subject, int):
        step["session"] = journal.calls[subject].session
    elif (joined := journal.get(Kind.JOINED, subject)) is not None and joined.value:
        step["session"], step["seq"], *_ = joined.value
    returned = journal.get(Kind.RETURNED, subject)
    outcome = returned and (returned.value if isinstance(subject, int) else unpack(StepResult(*returned.value).packed))
    if returned is not None and outcome is None and journal.get(Kind.STORED, subject) is not None:
        return {**step, "status": "succeeded"}  # The result is so large that only the called actor keeps it.
    if not outcome:
        is_waiting = returned is None and subject not in journal.failures and not _is_only_started(journal, subject)
        return {**step, "status": "waiting"} if is_waiting else step
    if (failure := failure_in(outcome)) is not None:
        return {**step, "status": "failed", "error": str(failure)}
    return {**step, "status": "succeeded", "result": result_of(outcome, bytes_max, step.get("session", ""))}
