"""Builds a page of an actor's timeline: the object that `trilogue timeline --json` prints, whose keys are stable. Pure.

The command and the console only lay it out. Whatever needs a sentence, such as what was left out, is in an entry's `notes`.
"""

import heapq
import re
from bisect import bisect_right
from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from itertools import starmap
from typing import Final, Literal, TypedDict

from trilogue.actors.protocol.format.handler_sessions import STOPPED_OUTCOME
from trilogue.actors.protocol.ids import sender_of
from trilogue.actors.protocol.messages import Message
from trilogue.client.calls.pending_schedules import PendingSchedule, by_due_time, method_of, pending_schedule, schedule_name_of
from trilogue.commits.calls.call_messages import unpack_call
from trilogue.commits.calls.outcomes import cancelled_outcome, failure_in, is_cancellation
from trilogue.commits.calls.readable import continuation_in, duration_text
from trilogue.commits.commit import NO_LOGS, ParkCause, Parked
from trilogue.commits.failures import SKIPPED, FailedWork
from trilogue.commits.long_calls import STOP, stop_of
from trilogue.durable.management.statuses import CallStatus
from trilogue.durable.management.timeline import evidence
from trilogue.durable.management.timeline.evidence import EventEvidence, EventKey, Evidence, Firing
from trilogue.durable.management.timeline.reading import ActorPast, KeptFailure, firing_of
from trilogue.durable.management.timeline.steps import (
    ARGUMENTS_MAX,
    CallSummary,
    StoredJournal,
    TimelineSteps,
    Value,
    afresh_us_of,
    arguments_of,
    has_compensated,
    result_of,
    signal_value,
    steps_of,
    summary_of,
    with_failing,
)
from trilogue.durable.replay.journal import CallJournal
from trilogue.durable.retries import ASKS_CHOICE, AWAITS_CODE
from trilogue.durable.workers.awaiting.sleeping_calls import WaitStatus
from trilogue.durable.workers.rules.next_commits import kept_message

_EXCEPTION_LINE: Final = re.compile(r"^([A-Za-z_][\w.<>]*)(?:: |$)", re.MULTILINE)
_COMMAND_ADVICE: Final = re.compile(
    rf"\. {re.escape(ASKS_CHOICE)}|\. {re.escape(AWAITS_CODE)}|, and let it go on with `trilogue "
)
SCHEDULES_MAX: Final = 100
TEXT_CHARACTERS_MAX: Final = 1_000
_STEPS_UNKNOWN: Final = "any steps that it had are no longer available"


class Error(TypedDict):
    type: str
    message: str
    traceback: str


class Obstacle(TypedDict):
    """Why a plain retry would park a call again. `reason` names no command."""

    reason: str
    awaits_code: bool  # Whether a fix or a rollback continues the call.
    choices: list[Literal["anyway", "afresh"]]


def error_in(reason: str) -> Error | None:
    """Split a traceback for display, at the first unindented line after its last frame."""
    if not reason:
        return None
    if found := _EXCEPTION_LINE.search(reason, max(0, reason.rfind('\n  File "'))):
        return Error(type=found[1].rpartition(".")[2], message=reason[found.end() :], traceback=reason)
    return Error(type="CallFailed", message=reason.rpartition("\n")[2], traceback=reason)


def cause_in(reason: str) -> str:
    """Return the error in a parked session's reason, without its traceback and its advice. Only a user's error has its type."""
    if (error := error_in(reason)) is None:
        return ""
    message = _COMMAND_ADVICE.split(error["message"], maxsplit=1)[0]
    is_own = error["type"] in ("CallFailed", "CannotContinue", "CannotCompensate", "Difference")
    return message if is_own else f"{error['type']}: {message}".removesuffix(": ")


def obstacle_of(parked: Parked, *, is_stopping: bool) -> Obstacle | None:
    """Describe what the parked call needs, or return None if a retry may be enough."""
    if not (parked.awaits_code or parked.needs_choice):
        return None
    reason = cause_in(parked.reason)
    if parked.cause == ParkCause.RECURS:
        reason = f"a recorded failure has ended the call again, and only a choice repeats its step: {reason}"
    choices: list[Literal["anyway", "afresh"]] = ["anyway"] if is_stopping else ["anyway", "afresh"]
    if not parked.needs_choice:
        choices = choices[1:] if parked.cause == ParkCause.RENAME else []
    return Obstacle(reason=reason, awaits_code=parked.awaits_code, choices=choices)


class WaitingSignal(TypedDict):
    name: str
    value: Value


class FailureFacts(TypedDict):
    """A failure that is kept. It can be resumed unless `resumed_as` has the seq of the call that continues it."""

    failed_us: int
    resumed_as: int | None
    is_too_large: bool  # Whether its steps and its traceback were not read. A page with one call has more room.
    is_closed: bool
    is_refusal: bool


class ContinuationFacts(TypedDict):
    """What a continuation continues. `seq` is None for a scheduled call."""

    seq: int | None
    outcome_of: int | None  # The earlier continuation whose outcome this one has taken instead of running.


class TimelineEntry(CallSummary, TimelineSteps):
    """One call. `seq` is None for a scheduled call, whose `at_ms` is its due time. `attempts` is a lower bound."""

    key: str
    seq: int | None
    at_ms: int | None
    caller: str
    status: CallStatus
    is_answered: bool  # Whether the call has a stored outcome, which is its `result` or else its `error`.
    result: Value | None
    error: Error | None
    attempts: int | None
    retry_ms: int | None
    running_s: float | None
    may_cancel: bool
    wait: WaitStatus | None
    signals: list[WaitingSignal]
    is_stopping: bool  # Whether the call has a stop, and has not ended yet.
    failure: FailureFacts | None
    continues: ContinuationFacts | None
    obstacle: Obstacle | None
    notes: list[str]  # For people: what the entry leaves out, and what its status alone would hide.


class ScheduleEntry(TypedDict):
    """A schedule. `caller` is None if the actor itself has set it."""

    key: str
    method: str
    name: str | None
    due_ms: int
    every_s: float | None
    cron: str | None
    timezone: str | None
    rhythm: str  # The three fields above in words.
    caller: str | None
    arguments: dict[str, Value]


class Timeline(TypedDict):
    """A page of an actor's calls, newest first. `older` is the seq before which the next page ends."""

    session: str
    group: str
    first_seq: int
    last_seq: int
    handled_seq: int
    status: CallStatus
    reason: str  # Why the actor waits for an operator, unless a call has failed.
    needs_choice: bool  # As in `UnfinishedCall`.
    has_worker: bool | None
    schedules: list[ScheduleEntry]
    schedules_more: int
    entries: list[TimelineEntry]
    older: int | None
    failures_more: bool  # Whether the actor has too many failures for the page to show all of its own.


def timeline_of(past: ActorPast, value_bytes_max: float) -> Timeline:
    """Build the timeline. Arguments and results above `value_bytes_max` are omitted."""
    page, commit = past.page, past.commits[-1]
    parked, timers = commit.parked, by_due_time(commit.timers)
    schedules = filter(None, starmap(pending_schedule, timers[:SCHEDULES_MAX]))
    first_shown = page.messages[0].seq if page.messages else page.first_seq
    return Timeline(
        session=page.session,
        group=past.group,
        first_seq=page.first_seq,
        last_seq=page.last_seq,
        handled_seq=commit.cursor,
        status=past.present.status,
        reason=parked.reason if parked is not None and not evidence.has_failed(parked) else "",
        needs_choice=parked is not None and parked.needs_choice,
        has_worker=None if past.present.workers is None else bool(past.present.workers),
        schedules=[_schedule_entry(one, value_bytes_max) for one in schedules],
        schedules_more=max(0, len(timers) - SCHEDULES_MAX),
        entries=[*_Entries(past, value_bytes_max)][::-1],
        older=first_shown if first_shown > page.first_seq else past.failures.older,
        failures_more=past.failures.has_more,
    )


def _schedule_entry(schedule: PendingSchedule, bytes_max: float) -> ScheduleEntry:
    repeats = schedule.repeats
    rhythm = "once"
    if repeats is not None:
        every = f"every {duration_text(repeats.every_us / 1e6)}"
        rhythm = f"cron {repeats.cron} ({repeats.timezone})" if repeats.cron else every
    return ScheduleEntry(
        key=schedule.timer,
        method=schedule.call.method,
        name=schedule.name,
        due_ms=schedule.due_us // 1000,
        every_s=repeats.every_us / 1e6 if repeats and repeats.every_us else None,
        cron=repeats.cron if repeats and repeats.cron else None,
        timezone=repeats.timezone if repeats and repeats.cron else None,
        rhythm=rhythm,
        caller=schedule.sender or None,
        arguments=arguments_of(schedule.call, bytes_max),
    )


class _Entries:
    """The entries of a page, oldest first. A scheduled call follows the last message that was handled before it."""

    def __init__(self, past: ActorPast, bytes_max: float) -> None:
        self._past = past
        self._bytes_max = bytes_max
        self._commit = past.commits[-1]
        self._evidence = Evidence(past.commits, has_first=past.has_first_commit)
        self._current = evidence.unfinished_event(self._commit)
        if self._current is None and past.present.blocked_s is not None:
            self._current = self._commit.cursor + 1

    def __iter__(self) -> Iterator[TimelineEntry]:
        page = self._past.page
        timers: dict[int, list[TimelineEntry]] = {}
        for after_seq, entry in self._timers():
            timers.setdefault(after_seq, []).append(entry)
        if not page.messages or page.messages[0].seq == page.first_seq:
            earlier = [*map(self._of_deleted_failure, self._past.failures.of_deleted)]
            yield from heapq.merge(earlier, timers.get(page.first_seq - 1, ()), key=lambda one: one["at_ms"] or 0)
            if isinstance(self._current, int) and self._current < min(page.first_seq, self._past.before or page.first_seq):
                yield self._of_deleted(self._current)
        for message in page.messages:
            yield self._of_message(message)
            yield from timers.get(message.seq, ())

    def _timers(self) -> Iterator[tuple[int, TimelineEntry]]:
        """Yield each scheduled call with the seq that it follows. Those that only a failure's note shows are the oldest."""
        page, before, failures = self._past.page, self._past.before, self._past.failures
        is_beyond = before is not None and before <= page.first_seq  # A newer page has shown the commits' first timers.
        kept = {firing_of(one.note): one for one in failures.of_timers}
        known = dict(self._evidence.timers)
        only_kept = {firing: one for firing, one in kept.items() if firing not in known}
        times = [message.stored_at_us for message in page.messages]
        for firing, failure in only_kept.items():
            at = bisect_right(times, firing.due_us)
            yield page.messages[at - 1].seq if at else page.first_seq - 1, self._of_timer(firing, EventEvidence(), failure)
        unmatched = Counter(firing.timer for firing in failures.firings if firing not in known)
        for firing, record in known.items():
            if firing.due_us < 0 and unmatched[firing.timer]:  # The trail lists the same call without its time.
                unmatched[firing.timer] -= 1
                continue
            is_on_other_page = is_beyond or (record.cursor < page.first_seq and firing in failures.firings)
            if firing in kept or not is_on_other_page:
                yield max(record.cursor, page.first_seq - 1), self._of_timer(firing, record, kept.get(firing))

    def _of_message(self, message: Message) -> TimelineEntry:
        seq, commit = message.seq, self._commit
        if (call := unpack_call(message.body)) is not None:
            summary = summary_of(call, self._bytes_max)
        else:
            text = message.body[: 4 * TEXT_CHARACTERS_MAX].decode(errors="replace")[:TEXT_CHARACTERS_MAX]
            kind = "erased" if message.edit == "erased" else "message"
            summary = CallSummary(kind=kind, method=None, arguments={}, detail=text)
        record = self._evidence.of_message(seq)
        outcome = cancelled_outcome(commit.cancelled[seq]) if seq in commit.cancelled else self._past.outcomes.get(seq)
        failure = None if call is None else self._past.failures.of_messages.get(seq)  # An erased call shows nothing.
        entry = self._entry(seq, _with_failure(record, failure), summary, message.sender, message.stored_at_us, outcome)
        if call is None and len(summary["detail"].encode()) < len(message.body):
            entry["notes"].append(f"this is the start of a message of {len(message.body):,} bytes")
        if call is not None and len(call.arguments) > len(summary["arguments"]) == ARGUMENTS_MAX:
            entry["notes"].append(f"only the first {ARGUMENTS_MAX} arguments are shown")
        entry["may_cancel"] = outcome is None and not commit.has_begun(seq) and seq != self._current
        if (continuation := continuation_in(message)) is not None:
            entry = self._as_continuation(entry, seq, continuation.failed_seq)
            entry["caller"] = continuation.sender or message.sender  # As its method sees it.
        return _as_failure(entry, failure)

    def _as_continuation(self, entry: TimelineEntry, seq: int, failed_seq: int) -> TimelineEntry:
        failures = self._past.failures
        is_cancelled = entry["status"] == CallStatus.CANCELLED
        settled = failures.settled_by.get(seq) if seq <= self._commit.cursor and not is_cancelled else None
        entry["continues"] = ContinuationFacts(seq=failed_seq or None, outcome_of=None if settled is None else settled.seq)
        if settled is not None:
            entry["notes"] = []  # It has no steps to lose.
            if not entry["is_answered"]:
                entry["status"] = CallStatus.SUCCEEDED if settled.outcome is None else CallStatus.DONE
        elif entry["steps"] and self._former_journal(seq) is None:
            entry["notes"].append("the failed call's steps are not available, so it is unknown which steps are inherited")
        return entry

    def _former_journal(self, key: EventKey) -> CallJournal | None:
        """Return the journal of the failed call that this one continues, if that is known."""
        failure = self._past.failures.inherited.get(key) if isinstance(key, int) else None
        return None if failure is None or failure.work is None else _work_of(failure.work).journal()

    def _of_deleted_failure(self, failure: KeptFailure) -> TimelineEntry:
        note, origin = failure.note, failure.note.continuation
        call = None if failure.work is None else unpack_call(failure.work.body)
        arguments = {} if call is None else arguments_of(call, self._bytes_max)
        summary = CallSummary(kind="deleted", method=note.method, arguments=arguments, detail="")
        record = _with_failure(self._evidence.of_message(note.seq), failure)
        at_us = origin.at_us if note.seq == origin.seq else origin.failed_us  # The time of a continuation is not kept.
        entry = self._entry(note.seq, record, summary, origin.sender, at_us, None)
        return _as_failure(entry if call is not None else _without_arguments(entry), failure)

    def _of_deleted(self, seq: int) -> TimelineEntry:
        """Describe the unfinished call from its commit alone. It holds up the actor although its message is deleted."""
        commit, record = self._commit, self._evidence.of_message(seq)
        logs = commit.logs or NO_LOGS
        kept = None if logs.journal and not logs.entries else kept_message(commit)
        if kept is None or (call := unpack_call(kept.body)) is None:
            return self._entry(seq, record, CallSummary(kind="deleted", method=None, arguments={}, detail=""), "", 0, None)
        summary: CallSummary = {**summary_of(call, self._bytes_max), "kind": "deleted"}
        return self._entry(seq, record, summary, sender_of(kept.sender_id), kept.stored_at_us, None)

    def _of_timer(self, firing: Firing, record: EventEvidence, failure: KeptFailure | None) -> TimelineEntry:
        record = _with_failure(record, failure)
        schedule = pending_schedule(firing.timer, firing.due_us, record.body)
        name = schedule_name_of(firing.timer)
        call = None if schedule is None else schedule.call
        detail = f"name {name}" if name else ""
        caller = "" if schedule is None else schedule.sender or f"@{self._past.group}/{self._past.page.session}"
        if schedule is None and failure is not None:
            call = None if failure.work is None else unpack_call(failure.work.body)
            caller = failure.note.continuation.sender
        summary = CallSummary(kind="scheduled", method=method_of(firing.timer), arguments={}, detail=detail)
        summary["arguments"] = {} if call is None else arguments_of(call, self._bytes_max)
        entry = self._entry(firing, record, summary, caller, firing.due_us, None)
        return _as_failure(entry if call is not None else _without_arguments(entry), failure)

    def _entry(
        self, key: EventKey, record: EventEvidence, summary: CallSummary, caller: str, at_us: int, outcome: bytes | None
    ) -> TimelineEntry:
        parked, present, is_current = self._commit.parked, self._past.present, key == self._current
        status = record.ending or (present.status if is_current else CallStatus.WAITING)
        result, error = None, error_in(record.reason)
        if outcome is not None and (failure := failure_in(outcome)) is not None:
            status = CallStatus.CANCELLED if is_cancellation(outcome) else CallStatus.FAILED
            if outcome == STOPPED_OUTCOME:
                status = CallStatus.STOPPED
            error = Error(type=failure.type_name, message=failure.message, traceback=failure.traceback)
        elif outcome is not None:
            status, result = CallStatus.SUCCEEDED, result_of(outcome, self._bytes_max)
        journal, former = record.work.journal(), self._former_journal(key)
        steps = steps_of(record.work, journal, self._bytes_max, has_ended=record.ending is not None, former=former)
        retry_us = 0 if parked is None else parked.retry_us
        if is_current and (failing := present.failing).steps:
            steps, retry_us = with_failing(steps, failing), min(one.due_us for one in failing.steps)
            error = Error(type=failing.steps[0].error_type, message=failing.steps[0].message, traceback="")
        failures = sum(record.failures.values())
        is_retried = status in (CallStatus.FAILING, CallStatus.RETRYING)
        awaits_retry = is_retried and (present.running_s is None or bool(present.failing.steps))
        is_running = status in (CallStatus.RUNNING, CallStatus.HUNG) or (is_retried and not awaits_retry)
        is_answer = status == CallStatus.FAILED and outcome is not None
        has_further_attempt = is_running or is_answer or status in (CallStatus.SUCCEEDED, CallStatus.SUSPENDED)
        wait = present.sleep.wait if is_current and status != CallStatus.HUNG else None
        signals = [one for one in self._commit.signals if one.seq == key and one.name != STOP and outcome is None]
        is_stopping = isinstance(key, int) and stop_of(key) in self._commit.signals
        may_have_steps = summary["kind"] in ("call", "one-way", "scheduled", "deleted") and status != CallStatus.CANCELLED
        return TimelineEntry(
            key=str(key) if isinstance(key, int) else f"{key.due_us} {key.timer}",
            seq=key if isinstance(key, int) else None,
            at_ms=at_us // 1000 if at_us > 0 else None,
            caller=caller,
            **summary,
            status=CallStatus.WAITING if status == CallStatus.PAUSED else status,
            is_answered=outcome is not None,
            result=result,
            error=error,
            attempts=failures + has_further_attempt if failures else None,
            retry_ms=retry_us // 1000 if awaits_retry else None,
            running_s=present.running_s if is_running and wait is None else None,
            may_cancel=False,
            **steps,
            wait=wait,
            signals=[WaitingSignal(name=one.name, value=signal_value(one, journal, self._bytes_max)) for one in signals],
            is_stopping=is_stopping,
            failure=None,
            continues=None,
            obstacle=obstacle_of(parked, is_stopping=is_stopping) if parked and status == CallStatus.PARKED else None,
            notes=[*_notes_on_steps(record, journal, steps, status, is_stopping=is_stopping)] if may_have_steps else [],
        )


def _notes_on_steps(
    record: EventEvidence, journal: CallJournal, steps: TimelineSteps, status: CallStatus, *, is_stopping: bool
) -> Iterator[str]:
    if record.work.is_trimmed:
        yield "its steps are no longer stored"
    elif not record.is_seen:
        yield _STEPS_UNKNOWN
    elif status == CallStatus.STOPPED and journal.entries and not has_compensated(journal):
        yield "nothing was compensated: it has run no step since its stop, so its finished steps keep their effects"
    elif status == CallStatus.PARKED and is_stopping and not has_compensated(journal):
        yield "nothing was compensated yet: it has a stop, and acts on that once it can continue"
    if afresh_us_of(journal):
        yield "it was started afresh: these are only the steps since then, and the earlier ones keep their effects"
    if more := steps["steps_more"]:
        yield f"omitted: {more:,} of {more + len(steps['steps']):,} steps"


def _without_arguments(entry: TimelineEntry) -> TimelineEntry:
    return {**entry, "notes": ["its arguments are not available", *entry["notes"]]}


def _work_of(work: FailedWork) -> StoredJournal:
    return StoredJournal(work.steps, work.entries, work.call_seqs)


def _with_failure(record: EventEvidence, failure: KeptFailure | None) -> EventEvidence:
    """Add what is kept of a failure. Once its commits are gone, a call that was skipped with an error counts as failed."""
    if failure is None:
        return record
    is_skipped = failure.note.error_type == SKIPPED.type_name or (record.ending == CallStatus.SKIPPED and bool(record.reason))
    record = replace(record, ending=CallStatus.SKIPPED if is_skipped else CallStatus.FAILED)
    if (work := failure.work) is None:
        return record
    return replace(record, work=_work_of(work), is_seen=True, reason=work.traceback or record.reason)


def _as_failure(entry: TimelineEntry, failure: KeptFailure | None) -> TimelineEntry:
    if failure is None:
        return entry
    note, error = failure.note, entry["error"]
    if error is None and note.error_type != SKIPPED.type_name:
        error = Error(type=note.error_type, message=note.message, traceback="")
    elif error is not None and not error["traceback"] and failure.work is not None:
        error = {**error, "traceback": failure.work.traceback}
    attempts = entry["attempts"] or (note.attempts if note.attempts > 1 else None)
    facts = FailureFacts(
        failed_us=note.continuation.failed_us,
        resumed_as=failure.resumed_as,
        is_too_large=failure.is_too_large,
        is_closed=failure.is_closed,
        is_refusal=note.has_refused,
    )
    notes = entry["notes"]
    if failure.is_too_large:
        notes = [*(one for one in notes if one != _STEPS_UNKNOWN), "its steps are too large for this page"]
    return {**entry, "error": error, "attempts": attempts, "failure": facts, "notes": notes}
