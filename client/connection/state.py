"""The connection state of a client (online, connecting or offline), for display to users.

- *Online*: there is no known error. *Connecting*: an error has lasted less than `offline_ms`, or the client is still connected
  to some process of the system. *Offline*: the client has reached no process for `offline_ms`.
- A watcher always gets the current state. Changes are not queued, so a slow watcher skips intermediate states.
"""

import asyncio
import time
from collections.abc import Callable
from typing import Literal, NamedTuple

from trilogue.actors.protocol.limits import Limits
from trilogue.actors.runtime.tasks import Timer

type Standing = Literal["online", "connecting", "offline"]


class ClientState(NamedTuple):
    """The client's connection state. `waiting` counts the pending messages, and `trouble` describes the current error."""

    standing: Standing
    since_s: float  # Unix time of the last change of `standing`, for display only.
    waiting: int
    trouble: str


class ClientStateTracker:
    def __init__(self, waiting: Callable[[], int], trouble: str, limits: Limits) -> None:
        self._waiting = waiting
        self._offline_after_s = limits.offline_ms / 1000
        self._standing: Standing = "offline"
        self._since_s = time.time()
        self._trouble = trouble
        self._ended = False
        self._changed: asyncio.Event | None = None  # Set on the next change; None if there is no waiter.
        self._offline = Timer(lambda: self._become("offline", self._trouble))  # Pending while no process is reachable.

    @property
    def state(self) -> ClientState:
        return ClientState(self._standing, self._since_s, self._waiting(), self._trouble)

    def update(self, trouble: str, reached: bool) -> None:
        """Record the current error ("" if there is none), and whether any process of the system is connected."""
        if self._ended:
            return
        if reached or not trouble:
            self._offline.stop()
        elif self._standing != "offline":
            self._offline.after(self._offline_after_s)
        if not trouble:
            self._become("online", "")
        elif reached or self._standing == "online":
            self._become("connecting", trouble)
        else:
            self._become(self._standing, trouble)

    def begin(self) -> None:
        self._become("connecting", self._trouble)
        self._offline.after(self._offline_after_s)

    def end(self, trouble: str) -> None:
        self._offline.stop()
        self._become("offline", trouble)
        self._ended = True
        self._wake()

    def changed_state(self, seen: ClientState | None) -> ClientState | None:
        """Return the current state if it differs from `seen` in a field other than `waiting`, and otherwise None."""
        now = self.state
        return now if seen is None or now._replace(waiting=seen.waiting) != seen else None

    async def after(self, seen: ClientState | None) -> ClientState | None:
        """Wait for a state that differs from `seen`. Return None if the client is closed and `seen` is its final state."""
        while (changed_state := self.changed_state(seen)) is None and not self._ended:
            self._changed = self._changed or asyncio.Event()
            await self._changed.wait()
        return changed_state

    def _become(self, standing: Standing, trouble: str) -> None:
        if standing != self._standing:
            self._since_s = time.time()
            self._standing = standing
        elif trouble == self._trouble:
            return
        self._trouble = trouble
        self._wake()

    def _wake(self) -> None:
        if self._changed is not None:
            self._changed.set()
            self._changed = None


class States:
    def __init__(self, tracker: ClientStateTracker, check_loop: Callable[[], None]) -> None:
        self._tracker = tracker
        self._check_loop = check_loop
        self._seen: ClientState | None = None
        self._closed = False

    def __aiter__(self) -> States:
        return self

    async def __anext__(self) -> ClientState:
        self._check_loop()
        state = None if self._closed else await self._tracker.after(self._seen)
        if state is None:
            raise StopAsyncIteration
        self._seen = state
        return state

    async def aclose(self) -> None:
        self._closed = True
