"""The dispatcher's part in sleeps, signals and stops (``commits.long_calls``). Pure. This continues the dispatcher's rules:

*Long calls*
34. A call whose branches all wait may end with a commit that *suspends* its event. The session is then idle, with an alarm for
    the event's due time, and its later messages and timers wait. If the commit is due, the event runs again.
35. A call continues or commits on top of a commit that only adds signals, as in rule 22. But if the call has not yet committed
    the timeout of a wait for such a signal, the signal came first, and the event starts again.
36. A stop that is stored before its event's end always takes effect: a call that has not known of it is discarded. A stopped
    event ends without a retry or a dead letter. It runs again only if a journal or a claim shows that it may have begun a step.
37. The journal of a long event has a copy of its message. That is used once retention has removed the original.
"""

from collections.abc import Sequence

from trilogue.commits.commit import NO_LOGS, GroupSessionNames, HandlerCommit, Parked, pack
from trilogue.commits.long_calls import STOP, CallSignal, Timeouts, Unreceived, remaining, with_taken
from trilogue.durable.call_machine import WaitReport
from trilogue.durable.replay.inline_form import CALLS, journal_of
from trilogue.durable.replay.journal import KeptMessage, Kind, entry_of
from trilogue.durable.workers.rules.effects import CallResult, HandledSession, WarnEffect
from trilogue.durable.workers.rules.pending_events import next_message


def is_due(commit: HandlerCommit, now_us: int) -> bool:
    """Return whether the commit's suspended event must run again (rule 34)."""
    assert commit.suspension is not None
    return 0 < commit.suspension.due_us <= now_us or unseen_signals(commit) > 0


def unseen_signals(commit: HandlerCommit) -> int:
    """Count the signals and stops that have come since the commit's event was suspended, if it is."""
    if commit.suspension is None or commit.steps_timer:
        return 0
    return max(0, sum(one.seq == commit.cursor + 1 for one in commit.signals) - commit.suspension.seen)


def has_progressed(last: HandlerCommit, result: CallResult) -> bool:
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
    """Return the sends of the commit that reports these signals, if any (``bookkeeping.unreceived_signals``)."""
    return [(names.unreceived_signals(session), pack(signals)), (names.unreceived_list, session.encode())] if signals else []


def corrected(handled: HandledSession, commit: HandlerCommit) -> list[Unreceived]:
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


def warning_of(handled: HandledSession, signal: Unreceived) -> WarnEffect:
    """Return the warning that shows the first unreceived signal of a class in the worker's log, and in a test."""
    text = f"call {signal.seq} of {handled.session!r} never got the signal {signal.name!r}, because {signal.reason}"
    return WarnEffect(f"signal {handled.handler.pattern}", f"{text}: `trilogue handlers status` lists all such signals")


def precede(signals: Sequence[CallSignal], timed_out: Timeouts) -> bool:
    """Return whether any of these stored signals has come before the commit of its timeout (rule 35)."""
    return any(one.token not in timed_out.get((one.seq, one.name), (one.token,)) for one in signals)


def overtakes_stop(signals: Sequence[CallSignal], cursor: int, failure: Parked | None, known_seq: int = 0) -> bool:
    """Return whether progress up to `cursor`, or this failure, concerns a stopped event other than `known_seq` (rule 36)."""
    upto = cursor if failure is None else max(cursor, failure.seq)
    return any(one.name == STOP and one.seq <= upto and one.seq != known_seq for one in signals)


def is_late(signals: Sequence[CallSignal], result: CallResult) -> bool:
    """Return whether the result must be discarded, because one of these signals was stored first (rules 35 and 36)."""
    report = result.waits or WaitReport()
    return precede(signals, report.timed_out) or overtakes_stop(signals, result.cursor, result.failure, report.stop_seq)


def first_stopped(handled: HandledSession, commit: HandlerCommit) -> int | None:
    """Return the seq of the first message that has a stop, and need not run again (rule 36). The next one must be buffered."""
    handler, has_begun = handled.handler, bool(commit.steps)
    if not has_begun and commit.claim is not None and handler.is_async:
        has_begun = handler.runner is None or handler.runner.may_wait(next_message(handled, commit.cursor).body)
    begun = commit.cursor + (has_begun and not commit.steps_timer)
    return min((one.seq for one in commit.signals if one.name == STOP and one.seq > begun), default=None)


def kept_message(commit: HandlerCommit, logged: Sequence[bytes] | None = None) -> KeptMessage | None:
    """Return the copy of the unfinished event's message, if it has one (rule 37). By default, the commit has its log read."""
    if not commit.steps or commit.steps_timer:
        return None
    entry = journal_of(commit.steps, (commit.logs or NO_LOGS).entries if logged is None else logged).get(Kind.MESSAGE, "")
    return None if entry is None else KeptMessage(*entry.value[: len(KeptMessage._fields)])
