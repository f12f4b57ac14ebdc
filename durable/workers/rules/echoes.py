"""Detects a handler that keeps causing its own next event, with no input from elsewhere. Pure."""

from collections.abc import Sequence
from typing import Final

from trilogue.actors.protocol.format.headers import Content
from trilogue.actors.protocol.ids import sender_of
from trilogue.commits.commit import (
    HandlerCommit,
)
from trilogue.commits.timers import first_due_us
from trilogue.durable.workers.rules.effects import (
    HandledSession,
    WarnEffect,
)

# Warn after this many consecutive commits in which a handler handles only events that it caused itself.
ECHOES_MAX: Final = 100
DUE_AT_ONCE_US: Final = 50_000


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
