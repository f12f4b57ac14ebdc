"""Builds a session's next commit from its last one and from what a handler call reports. Pure."""

from __future__ import annotations

from trilogue.client.durable.commits import (
    NO_LOGS,
    HandlerCommit,
    Parked,
    listed_seqs,
)
from trilogue.client.durable.trails import with_timer
from trilogue.client.workers.effects import (
    CallResult,
)


def commit_after(last: HandlerCommit, result: CallResult, state: bytes, number: int) -> HandlerCommit:
    """Build commit `number` from the one before it, a call's result and its stored `state`. It has no sends yet."""
    cursor, timers, steps, steps_timer = result.cursor, result.timers, result.steps, result.steps_timer
    trail = last.trail if last.state else (last.cursor,)
    if steps_timer and timers is not last.timers:  # The timer's event has finished.
        trail = with_timer(trail, cursor, steps_timer, last.timer_due_us(steps_timer))
    commit = HandlerCommit(
        cursor,
        state,
        timers,
        last.alarm_us,
        steps,
        steps_timer,
        (),
        last.identity,
        last.next_n,
        trail=trail,
        cancelled=last.cancelled,
        logs=(last.logs or NO_LOGS)._replace(new_entries=result.journal) if result.journal else last.logs,
    )
    if steps:
        omitted, seqs = listed_seqs(last.call_seqs)
        call_seqs = [-result.seqs_logged, *seqs[result.seqs_logged - omitted :]] if result.seqs_logged else last.call_seqs
        commit = commit._replace(call_seqs=call_seqs).awaiting(result.sends, result.awaited_positions, number)
    if result.forgets:
        commit = commit._replace(state=b"", timers={}, trail=None, is_forgotten=True)
        last = last._replace(results={})
    if result.results or last.archive:
        commit = commit.with_results(last, result.results, number)
    return commit


def starting_after(seq: int, stored: HandlerCommit) -> HandlerCommit:
    """Return the commit from which a new session starts. `stored` is the commit that may have cancelled some of its calls."""
    return HandlerCommit(seq, cancelled={other: why for other, why in stored.cancelled.items() if other > seq})


def passing_deleted(commit: HandlerCommit, upto: int) -> HandlerCommit:
    """Return the commit that skips the deleted messages up to seq `upto`. An unfinished timer keeps its steps and attempts."""
    passed = commit._replace(parked=Parked("", 0, upto)).skipped()._replace(alarm_us=commit.alarm_us)
    if commit.parked is not None and commit.parked.timer:
        passed = passed._replace(parked=commit.parked._replace(seq=upto))
    return passed._replace(steps=commit.steps, call_seqs=commit.call_seqs) if commit.steps_timer else passed


def has_run_cancelled(last: HandlerCommit, result: CallResult) -> bool:
    """Return whether the call has begun a message that was cancelled while the call was running."""
    is_in_message = not result.steps_timer and (result.waiter is not None or result.failure is not None)
    return min(last.cancelled) <= result.cursor + is_in_message
