"""Follows the work that a cancelled call to a Ray actor has submitted.

Ray passes the cancellation on to that work, but only the actor's process knows when it has ended, so that process is asked. The
question queues like any call. An actor that gives no answer within `ANSWER_S_MAX` is not waited for.
"""

import time
from collections.abc import Callable
from typing import Any, Final

from trilogue.cluster.ray_support.ray_internals import warn_of_missing

ANSWER_S_MAX: Final = 5.0


class ActorSubtasks:
    """`ask` returns a reference to the number of the call's unfinished tasks and actor calls."""

    def __init__(self, ask: Callable[[], Any], on_silence: Callable[[], None]) -> None:
        self._ask = ask
        self._on_silence = on_silence
        self._answer: Any = None
        self._asked_at_s = 0.0

    def have_ended(self) -> bool:
        """Return whether there is nothing more to wait for, without blocking. Call this only after the call has ended."""
        import ray

        try:
            if self._answer is None:
                self._answer, self._asked_at_s = self._ask(), time.monotonic()
            if ray.wait([self._answer], timeout=0)[0]:
                answer, self._answer = self._answer, None
                return not ray.get(answer)
        except (ray.exceptions.RayTaskError, AttributeError) as error:
            name = f"known way to list the subtasks of an actor's method ({getattr(error, 'cause', error)!r})"
            warn_of_missing(name, "they may outlast a compensation")
            return True
        except ray.exceptions.RayError:  # The actor is gone, and Ray ends its subtasks.
            return True
        if time.monotonic() - self._asked_at_s < ANSWER_S_MAX:
            return False
        ray.cancel(self._answer)
        self._on_silence()
        return True
