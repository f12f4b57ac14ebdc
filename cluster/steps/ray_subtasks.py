"""Runs within a step's Ray task, and keeps the task from ending before the work that it has submitted.

Ray passes a task's cancellation on to its subtasks and actor calls, but waits for none of them, and tells only the task about
them. So a cancelled task waits for them itself. It kills those that still run after its `grace_s`, except those that it has
submitted since, as a clean-up. A task that is not cancelled waits for nothing.

This module is sent by value, because a task's node may lack trilogue. So it imports only the standard library and Ray.
"""

import signal
import threading
import time
from contextlib import suppress
from types import FrameType
from typing import Any, Final

GRACE_SHARE: Final = 0.8
GRACE_S_MIN: Final = 1.0
POLL_S: Final = 0.1
POLL_S_PER_REFERENCE: Final = 0.000_1


def shorter_grace_s(grace_s: float) -> float:
    """Return the grace of the next level. It shrinks, so that a task sees its subtasks end before it is killed itself."""
    return max(grace_s * GRACE_SHARE, min(grace_s, GRACE_S_MIN))


class Subtasks:
    """Surrounds one run of a task, in the main thread of its process."""

    def __init__(self, grace_s: float) -> None:
        self.grace_s = grace_s
        self._lock = threading.Lock()
        self._unfinished: dict[Any, bool] = {}  # Whether the work behind each reference may be killed.
        self._cancelled_at_s: float | None = None
        self._is_followed = False
        self._has_ended = False
        self._on_interrupt: Any = None

    def __enter__(self) -> None:
        self._on_interrupt = signal.getsignal(signal.SIGINT)
        if callable(self._on_interrupt) and threading.current_thread() is threading.main_thread():
            signal.signal(signal.SIGINT, self._note_cancellation)

    def __exit__(self, *_: object) -> None:
        import ray

        try:
            while self._cancelled_at_s is not None and (references := self._references()):
                with suppress(KeyboardInterrupt):  # Unlike a sleep, this wait lends the task's CPU to a clean-up.
                    self._forget(ray.wait(references, num_returns=len(references), timeout=POLL_S, fetch_local=False)[0])
        finally:
            self._has_ended = True
            if signal.getsignal(signal.SIGINT) == self._note_cancellation:
                signal.signal(signal.SIGINT, self._on_interrupt)

    def add(self, reference: Any, *, is_task: bool) -> None:
        """Note work that the task has submitted. Any thread may call this."""
        with self._lock:
            self._unfinished[reference] = is_task and self._cancelled_at_s is None
            was_followed, self._is_followed = self._is_followed, True
        if not was_followed:
            threading.Thread(target=self._follow, name="trilogue-subtasks", daemon=True).start()

    def _note_cancellation(self, number: int, frame: FrameType | None) -> None:
        """Ray cancels a task by an interrupt, which the task's code may catch."""
        if self._cancelled_at_s is None:
            self._cancelled_at_s = time.monotonic()
        self._on_interrupt(number, frame)

    def _references(self) -> list[Any]:
        with self._lock:
            return [*self._unfinished]

    def _forget(self, references: list[Any]) -> None:
        with self._lock:
            for one in references:
                self._unfinished.pop(one, None)

    def _follow(self) -> None:
        while not self._has_ended:
            self._review()
            time.sleep(POLL_S + POLL_S_PER_REFERENCE * len(self._unfinished))

    def _review(self) -> None:
        """Kill overdue subtasks. Drop the references of finished ones, which would keep their results in Ray's object store."""
        import ray

        if not (references := self._references()):
            return
        ready, running = ray.wait(references, num_returns=len(references), timeout=0, fetch_local=False)
        self._forget(ready)
        if self._cancelled_at_s is not None and time.monotonic() - self._cancelled_at_s >= self.grace_s:
            for one in running:
                if self._unfinished.get(one):
                    ray.cancel(one, force=True)
