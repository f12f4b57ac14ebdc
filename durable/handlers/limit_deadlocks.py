"""Notices when the concurrencies of named limits may deadlock, so that timeouts keep running and the worker warns. Rules:

1. Two concurrencies are known to risk a deadlock if they are the same, or if this process has nested them in both orders.
2. A limit has *stalled* if it has granted this process nothing for `STALLED_S` and one period.
"""

import asyncio
import contextlib
from collections.abc import Iterable, Iterator
from typing import Final, Protocol

from trilogue.durable.handlers.limit_host import LimitHost
from trilogue.durable.replay.attempt_timeouts import TimeoutHold
from trilogue.wire import LimitSettings

SLEEPS: Final = "sleeps or waits for a signal"
HELD_WAIT_WARNING_S: Final = 30
STALLED_S: Final = 30


class LimitHistory(Protocol):
    """What this process has seen of a limit."""

    inner_names: set[str]  # The limits with a concurrency that were entered within it.
    grants: int


class WatchedBlock(Protocol):
    """A block that is open, or that waits for its turn."""

    settings: LimitSettings
    history: LimitHistory


def may_deadlock(inner: WatchedBlock, outer: WatchedBlock, host: LimitHost) -> bool:
    """Note that the blocks are nested. Return whether rule 1 applies, and warn if it does."""
    if not (inner.settings.concurrency and outer.settings.concurrency):
        return False
    name, outer_name = inner.settings.name, outer.settings.name
    outer.history.inner_names.add(name)
    if name == outer_name:
        text = f"a call holds the limit {name} while it waits for it again, which can deadlock: enter it only once"
    elif outer_name in inner.history.inner_names:
        names = " and ".join(sorted((name, outer_name)))
        text = f"calls nest the limits {names} in both orders, which can deadlock: use one order everywhere"
    else:
        return False
    host.warn(text, text)
    return True


@contextlib.contextmanager
def watched_wait(inner: WatchedBlock, outer: Iterable[WatchedBlock], host: LimitHost) -> Iterator[None]:
    """Watch the wait for `inner`, if a block around it holds a place in a concurrency."""
    held = next((one.settings.name for one in outer if one.settings.concurrency), None)
    if held is None:
        yield
        return
    key = f"a call holds the limit {held} during a long wait"
    text = f"{key} for {inner.settings.name}: if other work needs its concurrency, make it the innermost block"
    warning = host.loop.call_later(HELD_WAIT_WARNING_S, host.warn, key, text)
    watch = _StallWatch(inner.settings, inner.history) if inner.settings.concurrency else None
    try:
        yield
    finally:
        warning.cancel()
        if watch is not None:
            watch.cancel()


class _StallWatch:
    """Lets the timeouts of a wait run while its limit grants nothing here. The rest of a deadlock may be on another worker."""

    def __init__(self, settings: LimitSettings, history: LimitHistory) -> None:
        self._history = history
        self._interval_s = STALLED_S + (settings.per_ms / 1000 if settings.rate else 0)
        self._hold: TimeoutHold | None = None
        self._look_later()

    def _look_later(self) -> None:
        self._timer = asyncio.get_running_loop().call_later(self._interval_s, self._look, self._history.grants)

    def _look(self, grants: int) -> None:
        self.cancel()
        self._hold = TimeoutHold() if grants == self._history.grants else None
        self._look_later()

    def cancel(self) -> None:
        self._timer.cancel()
        if self._hold is not None:
            self._hold.lift()


def held_warning(name: str, action: str) -> tuple[str, str]:
    """Return the key and the text of the warning about a limit that is held during a wait."""
    key = f"a call holds the limit {name} while it {action}, which can deadlock"
    return key, f"{key}, and a restart or a deploy frees the limit: put only the request into the block"
