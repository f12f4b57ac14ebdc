"""A seeded run of handlers in which sessions wait in the backlog, although a run has only a few of them."""

from collections import Counter

import pytest

from handled.seeded_run import HandlerRun
from trilogue.durable.workers.rules.scheduler import CallScheduler


class BacklogRun(HandlerRun):
    """Only one session starts at a time."""

    def play(self) -> list[str]:
        with pytest.MonkeyPatch.context() as monkeypatch:
            monkeypatch.setattr(CallScheduler, "_has_room", lambda scheduler, *_: not scheduler.starting)
            return super().play()


def play_with_backlog(seed: int) -> tuple[list[str], Counter[str]]:
    """Run one seed, and return its anomalies and event counts."""
    run = BacklogRun(seed)
    return run.play(), run.world.covered
