"""Follows a step's request through a Ray Serve handle, and stops it.

Serve reports a cancelled request as ended at once, while its handler may run on. So a request is cancelled only where the end
of its handler can be seen. For an async handler, the replica is asked until it has reacted. A plain handler cannot be
interrupted, so its request is left to end, and so is one whose replica cannot say which kind it is.
"""

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import Future, InvalidStateError
from contextlib import suppress
from enum import Enum
from typing import Any

from trilogue.cluster.ray_support.ray_internals import warn_of_missing


class ReplicaQuestion(Enum):
    """What a replica can be asked about a request."""

    IS_ASYNC = "is its handler async?"
    IS_RESPONSIVE = "is the loop of the handlers free?"
    IS_SETTLED = "is that loop free, and has each cancelled handler ended?"


class ServeRequest:
    """`ask` takes a replica, a `ReplicaQuestion` and a method's name, and returns a reference to the answer."""

    def __init__(self, ask: Callable[[Any, ReplicaQuestion, str], Any]) -> None:
        self.was_sent = False
        self._ask = ask
        self._lock = threading.Lock()
        self._assignment: Any = None  # The future of Serve's router, which is done once a replica has accepted the request.
        self._method = ""
        self._replica: Any = None
        self._reference: Any = None
        self._is_withdrawn = False
        self._is_async: bool | None = None
        self._answer: Any = None

    def begin(self, assignment: Any, method: str, will_be_stopped: Callable[[], bool]) -> Any:
        """Return the future that the step gets in place of the router's, whose cancellation would hide the handler's end."""
        self._assignment, self._method = assignment, method
        if not isinstance(assignment, Future):  # The router runs in the step's own loop.
            return assignment

        def give_up(shield: Future[Any]) -> None:
            if shield.cancelled():
                self.withdraw()
                if not will_be_stopped():  # Only Serve can take back a request that is in flight to a replica.
                    assignment.cancel()

        shield = Future[Any]()
        assignment.add_done_callback(lambda _: _copy_outcome(assignment, shield))
        shield.add_done_callback(give_up)
        return shield

    def send(self, replica: Any, submit: Callable[[], Any]) -> Any:
        """Make the router's call to a replica. If that replica is full, the router tries another one."""
        import ray

        with self._lock:
            if self._is_withdrawn:
                raise asyncio.CancelledError
            result = submit()
            self._replica, self.was_sent = replica, True
            self._reference = result.completed() if isinstance(result, ray.ObjectRefGenerator) else result
        return result

    def is_finished(self) -> bool:
        """Return whether the request has ended without being stopped."""
        return self._assignment.done() and (self._reference is None or _is_ready(self._reference))

    def withdraw(self) -> None:
        """Withdraw the request if no replica has got it yet, as when the step's code stops waiting for it."""
        with self._lock:
            self._is_withdrawn = True

    def stop(self, *, is_overdue: bool) -> bool:
        """Take the next step in stopping a withdrawn request, without blocking. Return whether it has ended.

        The replica does not know which of its cancelled handlers is this one. Once `is_overdue`, they no longer count.
        """
        import ray

        if self._reference is not None and not _is_ready(self._reference):
            if self._is_async is None:
                self._is_async = self._poll(ReplicaQuestion.IS_ASYNC, default=False)
                if self._is_async:
                    ray.cancel(self._reference)
            return False
        if isinstance(self._assignment, Future):
            self._assignment.cancel()
        question = ReplicaQuestion.IS_RESPONSIVE if is_overdue else ReplicaQuestion.IS_SETTLED
        return not self._is_async or bool(self._poll(question, default=True))

    def _poll(self, question: ReplicaQuestion, *, default: bool) -> bool | None:
        """Ask the question, unless its answer is under way. Return None until that has arrived."""
        import ray

        try:
            self._answer = self._answer or self._ask(self._replica, question, self._method)
            if not _is_ready(self._answer):
                return None
            answer, self._answer = self._answer, None
            return bool(ray.get(answer))
        except ray.exceptions.RayActorError:
            return default
        except (ray.exceptions.RayError, AttributeError) as error:
            loss = "a cancelled step's request to Serve may run to its end, or outlast the compensation"
            warn_of_missing(f"known way to ask a replica about its handlers ({getattr(error, 'cause', error)!r})", loss)
            return default


def _is_ready(reference: Any) -> bool:
    import ray

    return bool(ray.wait([reference], timeout=0, fetch_local=False)[0])


def _copy_outcome(source: Future[Any], target: Future[Any]) -> None:
    with suppress(InvalidStateError):  # The target has been cancelled.
        if source.cancelled():
            target.cancel()
        elif (error := source.exception()) is not None:
            target.set_exception(error)
        else:
            target.set_result(source.result())
