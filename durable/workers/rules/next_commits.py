"""Builds a session's next commit from its last one and from what a handler call reports. Pure."""

from collections.abc import Sequence
from dataclasses import MISSING, fields
from operator import attrgetter
from typing import Final

from trilogue.actors.protocol.format.call_standing import waits_of_suspension
from trilogue.actors.protocol.ids import is_handler_id, sender_of
from trilogue.actors.protocol.limits import Limits
from trilogue.commits.calls.call_messages import cause_of_timer
from trilogue.commits.calls.schedules import with_run
from trilogue.commits.commit import (
    NO_LOGS,
    Claim,
    HandlerCommit,
    Parked,
    listed_seqs,
    pack,
)
from trilogue.commits.commit_codec import COMMON_FIELDS, RARE_DEFAULTS
from trilogue.commits.long_calls import remaining
from trilogue.commits.origins import with_timer
from trilogue.commits.state_log import INLINE_BYTES_MAX
from trilogue.durable.workers.rules.effects import (
    CallResult,
    HandledSession,
    PendingRun,
)
from trilogue.durable.workers.rules.long_calls import with_signals

CLEARED: Final = pack({})
_OPTIONAL_FIELDS = [one for one in fields(CallResult) if one.default is not MISSING]
_optional_fields_of = attrgetter(*(one.name for one in _OPTIONAL_FIELDS))
_DEFAULTS = tuple(one.default for one in _OPTIONAL_FIELDS)
_new = tuple.__new__  # Much faster than a `NamedTuple`'s constructor, but it needs all fields.


def commit_after(
    last: HandlerCommit,
    result: CallResult,
    state: bytes,
    number: int,
    limits: Limits,
    parked: Parked | None = None,
    claim: Claim | None = None,
) -> HandlerCommit:
    """Build commit `number` from the one before it, a call's result and its stored `state`. It has no sends yet."""
    cursor, timers, steps, steps_timer = result.cursor, result.timers, result.steps, result.steps_timer
    trail = last.trail if last.state else (last.cursor,)
    past_runs = last.past_runs
    if steps_timer and timers is not last.timers:  # The timer's event has finished.
        due_us, body = last.timers[steps_timer]
        trail = with_timer(trail, cursor, steps_timer, due_us, cause_of_timer(body))
        past_runs = with_run(past_runs, steps_timer, due_us, body)
    if result.forgets:
        last = last._replace(results={})
    results, archive = last.next_results(result.results, number, limits) if result.results or last.archive else ({}, ())
    sends = ()
    first = cursor, state, timers, last.alarm_us, steps, steps_timer, sends, last.identity, last.next_n, parked, claim
    commit = _new(HandlerCommit, (*first, results, archive, trail, *RARE_DEFAULTS))
    if last.cancelled or last.logs is not None or result.journal:
        logs = (last.logs or NO_LOGS)._replace(new_entries=result.journal) if result.journal else last.logs
        commit = commit._replace(cancelled=last.cancelled, logs=logs)
    if steps and (last.call_seqs or result.seqs_logged or result.awaited_positions):
        omitted, seqs = listed_seqs(last.call_seqs)
        call_seqs = [-result.seqs_logged, *seqs[result.seqs_logged - omitted :]] if result.seqs_logged else last.call_seqs
        commit = commit.awaiting(call_seqs, result.sends, result.awaited_positions, number)
    if result.waits is not None or last.signals or last.taken:
        commit = with_signals(commit, last, result.waits)
    if steps and commit.suspension is None and (waits := result.open_waits) != ():
        if waits is None:
            waits = last.open_waits if last.suspension is None else waits_of_suspension(last.suspension)
        commit = commit._replace(open_waits=waits) if waits else commit
    if last.moved is not None or past_runs or result.journal_end:
        has_cleared = state == CLEARED and last.state not in (CLEARED, b"")  # That deletes the rest of the journal too.
        commit = commit._replace(moved=last.moved, past_runs=past_runs, journal_end=() if has_cleared else result.journal_end)
    if result.forgets:
        commit = commit._replace(state=b"", timers={}, trail=None, past_runs={}, journal_end=(), is_forgotten=True)
    return commit


def plain_commit_after(
    last: HandlerCommit, result: CallResult, handled: HandledSession, limits: Limits
) -> HandlerCommit | None:
    """Return the finished next commit if a client's call has only changed a small state and returned, or else None."""
    if _optional_fields_of(result) != _DEFAULTS:
        return None
    if result.timers or type(result.timers) is not dict or result.steps or result.steps_timer or result.sends:
        return None
    if last[COMMON_FIELDS:] != RARE_DEFAULTS or last.parked is not None:
        return None
    cursor, state = result.cursor, result.state
    if type(state) is not bytes or len(state) > INLINE_BYTES_MAX or not last.cursor < cursor <= handled.head:
        return None
    if not result.results or len(handled.waiting) != 1 or handled.waiting[0].sender_id[0] == "@":  # See `with_callers`.
        return None
    results, archive = last.next_results(result.results, handled.number + 1, limits)
    trail = last.trail if last.state else (last.cursor,)
    first = cursor, state, result.timers, 0, result.steps, "", (), last.identity, last.next_n, None, None
    return _new(HandlerCommit, (*first, results, archive, trail, *RARE_DEFAULTS))


def with_callers(commit: HandlerCommit, last: HandlerCommit, runs: Sequence[PendingRun], number: int) -> HandlerCommit:
    """Return commit `number`, which has an `archive`, with its `awaited_by`. `runs` include the calls that it ends."""
    new = {}
    for run in runs:
        if run.first_seq > commit.cursor:
            break
        if run.sender_id[0] == "@" and is_handler_id(run.sender_id):
            seqs = range(max(run.first_seq, last.cursor + 1), min(run.first_seq + len(run.bodies), commit.cursor + 1))
            new.update(dict.fromkeys(filter(commit.results.__contains__, seqs), sender_of(run.sender_id)))
    if not new and not last.awaited_by:
        return commit
    identity, n, callers = last.awaited_by or (number, 0, {})
    callers = {seq: caller for seq, caller in callers.items() if seq in commit.results} | new
    *_, is_due = commit.archive
    is_next = bool(is_due and callers) and [*commit.archive] != [*last.archive]
    return commit._replace(awaited_by=(identity, n + is_next, callers))


def starting_after(seq: int, stored: HandlerCommit) -> HandlerCommit:
    """Return the commit from which a new session starts. `stored` is the commit that may cancel or signal some of its calls."""
    cancelled = {other: why for other, why in stored.cancelled.items() if other > seq}
    return HandlerCommit(seq, cancelled=cancelled, signals=remaining(stored.signals, seq, {}))


def passing_deleted(commit: HandlerCommit, upto: int) -> HandlerCommit:
    """Return the commit that skips the deleted messages up to seq `upto`. An unfinished timer keeps its steps and attempts."""
    signals = [one for one in commit.signals if abs(one.seq) > upto]  # A report would keep what was deleted.
    passed = commit._replace(parked=Parked("", 0, upto), signals=signals).skipped()._replace(alarm_us=commit.alarm_us)
    if commit.parked is not None and commit.parked.timer:
        passed = passed._replace(parked=commit.parked._replace(seq=upto))
    return passed._replace(steps=commit.steps, call_seqs=commit.call_seqs) if commit.steps_timer else passed


def has_run_cancelled(last: HandlerCommit, result: CallResult) -> bool:
    """Return whether the call has begun a message that was cancelled while the call was running."""
    is_in_message = not result.steps_timer and (result.waiter is not None or result.failure is not None or bool(result.steps))
    return min(last.cancelled) <= result.cursor + is_in_message
