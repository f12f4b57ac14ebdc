"""The requests that one side of a connection has sent, and that await their responses."""

import asyncio
import itertools
import math
from typing import Any

from trilogue import wire
from trilogue.actors.protocol.errors import Unavailable
from trilogue.actors.runtime.tasks import Timer

TIMER_RESOLUTION_S = 0.001  # of uvloop's timers
SCAN_GAP_S_EACH = 20e-6
"""Scans for timeouts are at least this far apart for each waiting request, so that they take a small share of the time."""


class PendingRequests:
    """Fails each request with `Unavailable` if no response can come in time. All share a timer, which halves their cost."""

    __slots__ = ("_late", "_loop", "_was_concurrent", "ids", "is_alone", "waiting")

    def __init__(self) -> None:
        self.ids = itertools.count(1)
        self.waiting: dict[int, tuple[asyncio.Future[Any], type[wire.Message], float, str]] = {}  # …, deadline, peer
        self.is_alone = True  # whether neither the newest request nor the one before it overlapped another
        self._was_concurrent = False
        self._loop = asyncio.get_running_loop()
        self._late = Timer(self._fail_late)

    def add(self, request_id: int, kind: type[wire.Message], timeout_ms: int, peer: str) -> asyncio.Future[Any]:
        """Return the future for the response to a request that is about to be sent to `peer`."""
        future: asyncio.Future[Any] = self._loop.create_future()
        due_s = self._loop.time() + timeout_ms / 1000
        self.waiting[request_id] = future, kind, due_s, peer
        self._late.at(due_s)
        is_concurrent = len(self.waiting) > 1
        self.is_alone = not is_concurrent and not self._was_concurrent
        self._was_concurrent = is_concurrent
        return future

    def take(self, request_id: int) -> asyncio.Future[Any] | None:
        """Remove a request, and return its future. Return None if nobody awaits the response any more."""
        if (entry := self.waiting.pop(request_id, None)) is None:
            return None
        future, _, _, _ = entry
        return None if future.done() else future

    def fail_all(self, text: str) -> None:
        self._late.stop()
        for future, _, _, _ in self.waiting.values():
            if not future.done():
                future.set_exception(Unavailable(text))
        self.waiting.clear()

    def _fail_late(self) -> None:
        now_s = self._loop.time() + TIMER_RESOLUTION_S
        next_s = math.inf
        for request_id, (_, kind, due_s, peer) in [*self.waiting.items()]:
            if due_s > now_s:
                next_s = min(next_s, due_s)
            elif (future := self.take(request_id)) is not None:
                text = f"{peer} did not answer {kind.label()} in time: is it overloaded? try again"
                future.set_exception(Unavailable(text))
        if self.waiting:
            self._late.at(max(next_s, now_s + SCAN_GAP_S_EACH * len(self.waiting)))
