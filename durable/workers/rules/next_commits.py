"""Builds a session's next commit from its last one and from what a handler call reports. Pure.

- *Suspension.* A call whose branches all wait may end with a commit that *suspends* its event. The session is then idle, with
  an alarm for the event's due time, and its later messages and timers wait. If the commit is due, the event runs again.
- *Late signals.* A call continues or commits on top of a commit that only adds signals. But if the call has not yet committed
  the timeout of a wait for such a signal, the signal came first, and the event starts again.
- *Stops.* A stop that is stored before its event's end always takes effect: a call that has not known of it is discarded. A
  stopped event ends without a retry or a dead letter. It runs again only if a journal or a claim shows that it may have begun a
  step.
- *Copied message.* The journal of a long event has a copy of its message. That is used once retention has removed the original.
- *Erased messages.* A handler never gets an erased message: a commit skips it, like a deleted one. But a long event continues
  with its own copy, unless it is parked. An actor does get an erased call, so that its caller gets an error.
"""

from collections.abc import Sequence
from dataclasses import MISSING, fields
from itertools import takewhile
from operator import attrgetter
from typing import Final

from trilogue.actors.protocol.format.handler_sessions import waits_of_suspension
from trilogue.actors.protocol.ids import is_handler_id, sender_of
from trilogue.actors.protocol.limits import Limits
from trilogue.commits.calls import call_messages, schedule_rules
from trilogue.commits.commit import (
    NO_LOGS,
    Claim,
    GroupSessionNames,
    HandlerCommit,
    Parked,
    listed_seqs,
    pack,
)
from trilogue.commits.commit_codec import COMMON_FIELDS, RARE_DEFAULTS
from trilogue.commits.long_calls import STOP, CallSignal, Timeouts, Unreceived, remaining, with_taken
from trilogue.commits.origins import with_timer
from trilogue.commits.state_log import INLINE_BYTES_MAX
from trilogue.durable.call_machine import WaitReport
from trilogue.durable.replay.journal import KeptMessage, Kind, entry_of
from trilogue.durable.replay.recorder import CALLS, journal_of
from trilogue.durable.workers.rules import effects, pending_events

CLEARED: Final = pack({})
_OPTIONAL_FIELDS = [one for one in fields(effects.CallResult) if one.default is not MISSING]
_optional_fields_of = attrgetter(*(one.name for one in _OPTIONAL_FIELDS))
_DEFAULTS = tuple(one.default for one in _OPTIONAL_FIELDS)
_new = tuple.__new__  # Much faster than a `NamedTuple`'s constructor, but it needs all fields.


def is_due(commit: HandlerCommit, now_us: int) -> bool:
    """Return whether the commit's suspended event must run again (*suspension*)."""
    assert commit.suspension is not None
    return 0 < commit.suspension.due_us <= now_us or unseen_signals(commit) > 0


def unseen_signals(commit: HandlerCommit) -> int:
    if commit.suspension is None or commit.steps_timer:
        return 0
    return max(0, sum(one.seq == commit.cursor + 1 for one in commit.signals) - commit.suspension.seen)


def has_progressed(last: HandlerCommit, result: effects.CallResult) -> bool:
    """Return whether the result records a step's result, an awaited call or its outcome. A log also shows a wait's end."""
    if result.journal:
        return any(entry_of(one).kind in (Kind.RETURNED, Kind.CALLED, Kind.WOKEN) for one in result.journal)
    steps, former = result.steps, last.steps
    if len(steps) > (len(former) if former else 1):  # One of them holds the notes.
        return True
    return (CALLS in steps or CALLS in former) and steps.get(CALLS) != former.get(CALLS)


def with_signals(commit: HandlerCommit, last: HandlerCommit, report: WaitReport | None) -> HandlerCommit:
    """Return the commit after `last` with the signals that remain, and with its call's suspension."""
    report = report or WaitReport()
    taken = with_taken(last.taken, report.taken, has_ended=commit.cursor > last.cursor)
    signals = remaining(last.signals, commit.cursor, report.taken)
    suspension = report.suspension
    is_unchanged = (commit.cursor, commit.steps) == (last.cursor, last.steps) and not (commit.logs or NO_LOGS).new_entries
    if suspension is not None and last.suspension is not None and is_unchanged:  # As after a signal that it does not await.
        suspension = suspension._replace(since_us=last.suspension.since_us)
    return commit._replace(taken=taken, signals=signals, suspension=suspension)


def reporting(names: GroupSessionNames, session: str, signals: Sequence[Unreceived]) -> list[tuple[str, bytes]]:
    return [(names.unreceived_signals(session), pack(signals)), (names.unreceived_list, session.encode())] if signals else []


def corrected(handled: effects.HandledSession, commit: HandlerCommit) -> list[Unreceived]:
    """Return what withdraws the reports of refused answers, if this commit takes another answer to their question."""
    last, runner = handled.commit, handled.handler.runner
    if last is None or runner is None or not any(last.taken.values()):
        return []
    taken = (one for one in last.signals if one.name != STOP and commit.taken.get(one.token) == "")
    answers = (one for one in taken if not any(method.queues(one.name) for method in runner.interface.methods.values()))
    return [Unreceived(one.seq, one.name, b"", "refused", is_settled=True) for one in answers]


def inherited(signals: Sequence[CallSignal]) -> list[Unreceived]:
    """Return what withdraws the reports of a failed call's signals, which its continuation now has."""
    return [Unreceived(one.seq, one.name, b"", "", is_settled=True) for one in signals if one.name != STOP]


def warning_of(handled: effects.HandledSession, signal: Unreceived) -> effects.WarnEffect:
    """Return the warning that shows the first unreceived signal of a class in the worker's log, and in a test."""
    text = f"call {signal.seq} of {handled.session!r} never got the signal {signal.name!r}, because {signal.reason}"
    return effects.WarnEffect(f"signal {handled.handler.pattern}", f"{text}: `trilogue handlers status` lists all such signals")


def precede(signals: Sequence[CallSignal], timed_out: Timeouts) -> bool:
    """Return whether any of these stored signals has come before the commit of its timeout (*late signals*)."""
    return any(one.token not in timed_out.get((one.seq, one.name), (one.token,)) for one in signals)


def overtakes_stop(signals: Sequence[CallSignal], cursor: int, failure: Parked | None, known_seq: int = 0) -> bool:
    """Return whether progress up to `cursor`, or this failure, concerns a stopped event other than `known_seq` (*stops*)."""
    upto = cursor if failure is None else max(cursor, failure.seq)
    return any(one.name == STOP and one.seq <= upto and one.seq != known_seq for one in signals)


def is_late(signals: Sequence[CallSignal], result: effects.CallResult) -> bool:
    """Return whether the result must be discarded, because one of these signals was stored first."""
    report = result.waits or WaitReport()
    return precede(signals, report.timed_out) or overtakes_stop(signals, result.cursor, result.failure, report.stop_seq)


def first_stopped(handled: effects.HandledSession, commit: HandlerCommit) -> int | None:
    """Return the seq of the first message that has a stop, and need not run again (*stops*). The next one must be buffered."""
    handler, has_begun = handled.handler, bool(commit.steps)
    if not has_begun and commit.claim is not None and handler.is_async:
        has_begun = handler.runner is None or handler.runner.may_wait(pending_events.next_message(handled, commit.cursor).body)
    begun = commit.cursor + (has_begun and not commit.steps_timer)
    return min((one.seq for one in commit.signals if one.name == STOP and one.seq > begun), default=None)


def kept_message(commit: HandlerCommit, logged: Sequence[bytes] | None = None) -> KeptMessage | None:
    """Return the copy of the unfinished event's message, if it has one. By default, the commit has its log read."""
    if not commit.steps or commit.steps_timer:
        return None
    entry = journal_of(commit.steps, (commit.logs or NO_LOGS).entries if logged is None else logged).get(Kind.MESSAGE, "")
    return None if entry is None else KeptMessage(*entry.value[: len(KeptMessage._fields)])


def commit_after(
    last: HandlerCommit,
    result: effects.CallResult,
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
        trail = with_timer(trail, cursor, steps_timer, due_us, call_messages.cause_of_timer(body))
        past_runs = schedule_rules.with_run(past_runs, steps_timer, due_us, body)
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
    last: HandlerCommit, result: effects.CallResult, handled: effects.HandledSession, limits: Limits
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


def with_callers(commit: HandlerCommit, last: HandlerCommit, runs: Sequence[effects.PendingRun], number: int) -> HandlerCommit:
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


def has_run_cancelled(last: HandlerCommit, result: effects.CallResult) -> bool:
    """Return whether the call has begun a message that was cancelled while the call was running."""
    is_in_message = not result.steps_timer and (result.waiter is not None or result.failure is not None or bool(result.steps))
    return min(last.cancelled) <= result.cursor + is_in_message


def before_erased(commit: HandlerCommit, runs: Sequence[effects.PendingRun]) -> list[effects.PendingRun]:
    """Return the runs that a handler gets before it meets an erased message. If there are none, it skips the next message."""
    if runs[0].is_erased and commit.parked is None and (kept := kept_message(commit)) is not None:
        return [runs[0]._replace(bodies=[kept.body], headers=[kept.headers] if kept.headers else (), is_erased=False)]
    return [*takewhile(lambda run: not run.is_erased, runs)]
