"""Finds a session's next events among the runs that the ``dispatcher`` has buffered, and decides how they may begin. Pure.

**Claims** prevent duplicate work, and find events that kill workers. No guarantee depends on them.

- Every commit that a call makes while it is still running has a claim. The call's last commit has none.
- *Waiting.* If another worker has claimed a session, the session waits. The wait ends when the commit changes, when that worker
  is dead, or after `feed_silent_ms`. To prevent this timeout, a worker that has lost the share renews the claims of its running
  calls.
- *Deaths.* A claim left by a dead worker counts as one *death* for the session. Any message that the dead worker's call may
  have received is then handled in a call of its own, which claims the session first. After `DEATHS_MAX` deaths without progress
  the event has failed permanently. While such a call waits for a named limit, its claim counts one death fewer.
- *Careful.* While the dispatcher is *careful* (``recovery``), every call claims its session before it runs.
- A call is cancelled when its commit is outdated. An operator's alarm makes the dispatcher check for a newer commit.

**Imported calls** have already run in another system.

- An actor that begins with such calls is paused, and an operator decides whether they run again. ``old_imports`` has an
  exception.
- An imported call that runs again sends nothing, because its sends were imported with their own sessions. If it would await a
  call, which cannot be left out, it is parked instead.
- Neither of these applies to the messages that were still waiting for a state that has moved (``commits.origins``).
"""

from bisect import bisect_left
from collections.abc import Sequence
from itertools import takewhile
from operator import itemgetter
from typing import Any, Final

from trilogue.actors.protocol.format.headers import Content
from trilogue.actors.protocol.format.records import headers_of
from trilogue.actors.protocol.ids import IMPORTED_ID, is_imported_id, sender_id_of, sender_of
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.sequencing.conditional_writes import SHARED_ID
from trilogue.commits.calls.call_messages import OutgoingCall, StoredEvent
from trilogue.commits.commit import HandlerCommit, ParkCause, Parked
from trilogue.commits.origins import Arrivals, SenderKind
from trilogue.commits.timers import first_due_us
from trilogue.durable.retries import RetryPolicy
from trilogue.durable.workers.rules import effects
from trilogue.durable.workers.rules.effects import CallHandlerEffect, Claiming, HandledSession, PendingRun, WarnEffect

# If the log's time is ahead of this worker's by at most this much, a message waits for the timers that precede it.
CLOCK_SKEW_US_MAX: Final = 5_000_000
CLOCK_SKEW_US_IGNORED: Final = 1_000
DEATHS_MAX: Final = 4
CLAIMED_MESSAGES_MAX: Final = 256  # Maximum messages for a call that claims its session before it runs.
CLAIM_POLL_MS: Final = 100
# Warn after this many consecutive commits in which a handler handles only events that it caused itself.
ECHOES_MAX: Final = 100
DUE_AT_ONCE_US: Final = 50_000
IMPORTED: Final = "its calls were imported"
"""The start of the `Parked.reason` of an actor that begins with imported calls."""


def next_events(
    handled: HandledSession, commit: HandlerCommit, runs: list[PendingRun], now_us: int
) -> tuple[str, list[PendingRun]]:
    """Return the timer that runs next, or else "" and the messages that do. This may set the session's delay."""
    if commit.parked is not None:
        return commit.parked.timer, runs[:1]
    if commit.steps or (commit.claim is not None and commit.steps_timer):
        return commit.steps_timer, runs[:1]
    if not commit.timers:
        return "", runs
    first = commit.first_timer()
    due_us = commit.timer_due_us(first)
    earlier = [*takewhile(lambda run: run.stored_at_us <= due_us, runs)]
    if earlier:
        return "", earlier
    if due_us <= now_us + (CLOCK_SKEW_US_IGNORED if runs else 0):
        return first, []
    if runs and due_us - now_us <= CLOCK_SKEW_US_MAX:
        handled.delay_ms = (due_us - now_us) // 1000 + 1
        return "", []
    return "", runs


def failed_event(handled: HandledSession, commit: HandlerCommit, failure: Parked) -> StoredEvent:
    if failure.timer:
        return StoredEvent(0, sender_id_of(handled.sender, SHARED_ID), commit.timer_body(failure.timer))
    return next_message(handled, commit.cursor)


def next_message(handled: HandledSession, cursor: int) -> StoredEvent:
    """Return the message after seq `cursor`, which must be buffered."""
    run = runs_after(handled, cursor)[0]
    at = cursor + 1 - run.first_seq
    return StoredEvent(cursor + 1, run.sender_id, run.bodies[at], run.headers[at] if run.headers else b"")


def messages_of(runs: Sequence[Sequence[Any]]) -> list[StoredEvent]:
    return [
        StoredEvent(run.first_seq + at, run.sender_id, body, headers[at] if headers else b"")
        for run, headers in zip(map(effects.named_run, runs), map(headers_of, runs), strict=True)
        for at, body in enumerate(run.bodies)
    ]


def policy_of(handled: HandledSession, commit: HandlerCommit, failure: Parked) -> RetryPolicy:
    policy = handled.handler.retry
    if (runner := handled.handler.runner) is not None:
        policy = runner.retry_of(failed_event(handled, commit, failure), is_stalled=failure.is_stalled)
    return policy


def runs_up_to(runs: Sequence[PendingRun], seq: int) -> list[PendingRun]:
    return [run._replace(bodies=run.bodies[: seq + 1 - run.first_seq]) for run in runs if run.first_seq <= seq]


def runs_after(handled: HandledSession, cursor: int) -> list[PendingRun]:
    """Drop the buffered runs up to seq `cursor`. Return the others, or [] if they do not continue at `cursor` + 1."""
    waiting, done = handled.waiting, 0
    for run in waiting:
        if run.first_seq + len(run.bodies) > cursor + 1:
            break
        done += 1
        handled.waiting_bytes -= run.size_bytes
    del waiting[:done]
    return waiting[:] if waiting and waiting[0].first_seq <= cursor + 1 else []


def watch_claim(handled: HandledSession, is_alive: bool, now_us: int, limits: Limits) -> None:
    """Note that another worker still has its claim. Mark the claim as dead or expired, or else delay the session."""
    assert handled.commit is not None
    if not is_alive:
        singly_upto = min(handled.head, handled.commit.cursor + CLAIMED_MESSAGES_MAX)
        handled.claims = handled.claims._replace(dead=handled.number, singly_upto=singly_upto)
        return
    if handled.claims.watched != handled.number:
        handled.claims = handled.claims._replace(watched=handled.number, watched_us=now_us)
    if abs(now_us - handled.claims.watched_us) >= 1000 * limits.feed_silent_ms:
        handled.claims = handled.claims._replace(expired=handled.number)
    else:
        handled.delay_ms = CLAIM_POLL_MS


def guarded(effect: CallHandlerEffect, is_careful: bool) -> CallHandlerEffect:
    """Decide how a call claims its session, and limit its messages."""
    handled = effect.handled
    cursor = effect.commit.cursor
    deaths = deaths_of(effect.handled, effect.commit)
    claim = effect.commit.claim
    # The worker whose claim has expired may just be slow. A claim that replaced an expired one is never replaced in turn,
    # or two slow workers could preempt each other forever.
    if claim is not None and handled.claims.expired == handled.number and (claim.is_seized or not is_careful):
        return effect._replace(claiming=Claiming.NEVER)
    is_suspect = deaths > 0 or cursor < handled.claims.singly_upto
    if not is_suspect and not is_careful:
        return effect
    runs = runs_up_to(effect.runs, cursor + (1 if is_suspect else CLAIMED_MESSAGES_MAX))
    return effect._replace(runs=runs, claiming=Claiming.FIRST, deaths=deaths)


def deaths_of(handled: HandledSession, commit: HandlerCommit) -> int:
    """Return how many workers have died since the session last made progress. `commit` must be `handled.commit`."""
    return 0 if commit.claim is None else commit.claim.deaths + (handled.claims.dead == handled.number)


def count_echo(
    handled: HandledSession, last: HandlerCommit, commit: HandlerCommit, sends: Sequence[tuple[str, Content]], now_us: int
) -> WarnEffect | None:
    """Count the commit after `last`, and return a warning if one is due."""
    # Many timers that are due together are no loop, because each firing leaves one fewer.
    sets_timer = len(commit.timers) >= len(last.timers) and first_due_us(commit.timers) <= now_us + DUE_AT_ONCE_US
    feeds_itself = sets_timer or any(target == handled.session for target, _ in sends)
    new_runs = (run for run in handled.waiting if run.first_seq + len(run.bodies) > last.cursor + 1)
    if not feeds_itself or any(sender_of(run.sender_id) != handled.sender for run in new_runs):
        handled.echoes = 0
        return None
    handled.echoes += 1
    if handled.echoes == ECHOES_MAX:
        text = f"the handler of session {handled.session!r} has fed itself {ECHOES_MAX} times in a row, by sends or timers"
        advice = "if that is not intended, check `event.own`"
        return WarnEffect(f"echo {handled.handler.pattern}", f"{text}: {advice}")
    return None


def pause_before(runs: Sequence[PendingRun], cursor: int, now_us: int) -> Parked | None:
    """Return the pause of an actor whose first calls are `runs`, after the seq `cursor`, or None if they may run."""
    for run in runs:
        if is_imported_id(run.sender_id) if cursor else run.sender_id.endswith(IMPORTED_ID):
            break
    else:
        return None
    if cursor:
        reason = f"{IMPORTED} without those up to seq {cursor}, so unpausing it may build a wrong state"
    else:
        reason = f"{IMPORTED}: unpausing it runs them again, with their steps and without their sends, to build its state"
    return Parked(reason, now_us, cursor, is_paused=True, cause=ParkCause.IMPORTED)


def awaits_decision(commit: HandlerCommit) -> bool:
    return commit.parked is not None and commit.parked.cause in (ParkCause.IMPORTED, ParkCause.MOVING)


def repeating_text(call: OutgoingCall) -> str:
    return (
        f"this imported call has already run in another system, and would call {call.method} of {call.session!r} a second "
        "time, with effects and an outcome that may differ. An export with states moves the actor without running it"
    )


def as_arrived(runs: Sequence[PendingRun], arrivals: Arrivals) -> list[PendingRun]:
    """Return the runs with the kinds of sender ids and the times that they had in the old system."""
    found = []
    for run in runs:
        rest: PendingRun | None = run
        while rest is not None and (at := bisect_left(arrivals, rest.first_seq, key=itemgetter(0))) < len(arrivals):
            last_seq, kind, stored_at_us = arrivals[at]
            first, rest = _cut(rest, last_seq + 1 - rest.first_seq)
            if not first.sender_id.endswith(SHARED_ID):  # An edited message has this id, and must not count as a handler's.
                first = first._replace(sender_id=sender_id_of(sender_of(first.sender_id), SenderKind(kind).outbox_id))
            found.append(first._replace(stored_at_us=stored_at_us))
        if rest is not None:
            found.append(rest)
    return found


def _cut(run: PendingRun, count: int) -> tuple[PendingRun, PendingRun | None]:
    if count >= len(run.bodies):
        return run, None

    def part(some: slice) -> PendingRun:
        return run._replace(bodies=run.bodies[some], headers=run.headers[some], sent_at_us=run.sent_at_us[some])

    return part(slice(count))._replace(size_bytes=0), part(slice(count, None))._replace(first_seq=run.first_seq + count)
