"""Finds a session's next events among the runs that the ``dispatcher`` has buffered. Pure."""

from collections.abc import Sequence
from itertools import takewhile
from typing import Any, Final

from trilogue.actors.protocol.format.records import headers_of
from trilogue.actors.protocol.ids import sender_id_of
from trilogue.actors.protocol.sequencing.conditional_writes import SHARED_ID
from trilogue.commits.calls.call_messages import StoredEvent
from trilogue.commits.commit import HandlerCommit, Parked
from trilogue.durable.retries import RetryPolicy
from trilogue.durable.workers.rules.effects import HandledSession, PendingRun, named_run

# If the log's time is ahead of this worker's by at most this much, a message waits for the timers that precede it.
CLOCK_SKEW_US_MAX: Final = 5_000_000
CLOCK_SKEW_US_IGNORED: Final = 1_000


def next_events(
    handled: HandledSession, commit: HandlerCommit, runs: list[PendingRun], now_us: int
) -> tuple[str, list[PendingRun]]:
    """Return the timer that runs next, or else "" and the messages that do (rule 5). This may set the session's delay."""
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
    """Return the failed event, which is the next one after `commit`."""
    if failure.timer:
        return StoredEvent(0, sender_id_of(handled.sender, SHARED_ID), commit.timer_body(failure.timer))
    return next_message(handled, commit.cursor)


def next_message(handled: HandledSession, cursor: int) -> StoredEvent:
    """Return the message after seq `cursor`, which must be buffered."""
    run = runs_after(handled, cursor)[0]
    at = cursor + 1 - run.first_seq
    return StoredEvent(cursor + 1, run.sender_id, run.bodies[at], run.headers[at] if run.headers else b"")


def messages_of(runs: Sequence[Sequence[Any]]) -> list[StoredEvent]:
    """Return the messages in the runs that a store has returned."""
    return [
        StoredEvent(run.first_seq + at, run.sender_id, body, headers[at] if headers else b"")
        for run, headers in zip(map(named_run, runs), map(headers_of, runs), strict=True)
        for at, body in enumerate(run.bodies)
    ]


def policy_of(handled: HandledSession, commit: HandlerCommit, failure: Parked) -> RetryPolicy:
    """Return the retry policy of the failed event."""
    policy = handled.handler.retry
    if (runner := handled.handler.runner) is not None:
        policy = runner.retry_of(failed_event(handled, commit, failure), is_stalled=failure.is_stalled)
    return policy


def runs_up_to(runs: Sequence[PendingRun], seq: int) -> list[PendingRun]:
    """Return the runs without the messages after `seq`."""
    return [run._replace(bodies=run.bodies[: seq + 1 - run.first_seq]) for run in runs if run.first_seq <= seq]


def runs_after(handled: HandledSession, cursor: int) -> list[PendingRun]:
    """Drop the buffered message runs up to seq `cursor`.

    Return the remaining runs, or [] if they do not continue at `cursor` + 1.
    """
    waiting, done = handled.waiting, 0
    for run in waiting:
        if run.first_seq + len(run.bodies) > cursor + 1:
            break
        done += 1
        handled.waiting_bytes -= run.size_bytes
    del waiting[:done]
    return waiting[:] if waiting and waiting[0].first_seq <= cursor + 1 else []
