"""The dispatcher's part in sleeps, signals and stops (``commits.signals``). Pure. This continues the dispatcher's rules:

*Long calls*
34. A call whose branches all wait may end with a commit that *suspends* its event. The session is then idle, with an alarm for
    the event's due time, and its later messages and timers wait. If the commit is due, the event runs again.
35. A call continues or commits on top of a commit that only adds signals, as in rule 22. But if the call has not yet committed
    the timeout of a wait for such a signal, the signal came first, and the event starts again.
36. A stopped event ends without a retry or a dead letter. If it has no journal, it does not run again.
37. The journal of a long event has a copy of its message. That is used once retention has removed the original.
"""

from __future__ import annotations

from collections.abc import Sequence

from trilogue.client.commits.commits import NO_LOGS, HandlerCommit
from trilogue.client.commits.signals import STOP, CallSignal, Timeouts, remaining, with_taken
from trilogue.durable.replay.inline_form import journal_of
from trilogue.durable.replay.journal import KeptMessage, Kind
from trilogue.durable.workers.effects import WaitReport


def is_due(commit: HandlerCommit, now_us: int) -> bool:
    """Return whether the commit's suspended event must run again (rule 34)."""
    assert commit.suspension is not None
    signals = 0 if commit.steps_timer else sum(one.seq == commit.cursor + 1 for one in commit.signals)
    return 0 < commit.suspension.due_us <= now_us or signals > commit.suspension.seen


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


def precede(signals: Sequence[CallSignal], timed_out: Timeouts) -> bool:
    """Return whether any of these stored signals has come before the commit of its timeout (rule 35)."""
    return any(one.token not in timed_out.get((one.seq, one.name), (one.token,)) for one in signals)


def first_stopped(commit: HandlerCommit) -> int | None:
    """Return the seq of the first message that has a stop, and no journal (rule 36)."""
    begun = commit.cursor + bool(commit.steps and not commit.steps_timer)
    return min((one.seq for one in commit.signals if one.name == STOP and one.seq > begun), default=None)


def kept_message(commit: HandlerCommit, logged: Sequence[bytes] | None = None) -> KeptMessage | None:
    """Return the copy of the unfinished event's message, if it has one (rule 37). By default, the commit has its log read."""
    if not commit.steps or commit.steps_timer:
        return None
    entry = journal_of(commit.steps, (commit.logs or NO_LOGS).entries if logged is None else logged).get(Kind.MESSAGE, "")
    return None if entry is None else KeptMessage(*entry.value[: len(KeptMessage._fields)])
