"""Runs within a step's Ray task, and keeps the task from ending before the work that it has submitted. Rules:

1. Ray passes a task's cancellation on to its subtasks and actor calls, but waits for none of them, and tells only the task
   about them. So a cancelled task waits for them itself. A task that is not cancelled waits for nothing.
2. A task kills the subtasks that still run after its `grace_s`, except those that it has submitted since, as a clean-up.
3. That time shrinks with each level, so that a task sees its subtasks end before it is killed itself.

This module is sent by value, because a task's node may lack trilogue. So it imports only the standard library and Ray.

Follows the work that a cancelled call to a Ray actor has submitted. Rules:

1. Ray passes the cancellation on to that work, but only the actor's process knows when it has ended. So that process is asked.
2. The question queues like any call. An actor that gives no answer within `ANSWER_S_MAX` is not waited for.

Follows a step's request through a Ray Serve handle, and stops it. Rules:

1. Serve reports a cancelled request as ended at once, while its handler may run on. So a request is cancelled only where the
   end of its handler can be seen.
2. A request that no replica has got yet is withdrawn, also as soon as the step's code stops waiting for it.
3. An async handler is cancelled. The replica is then asked until the handler has reacted.
4. A plain handler cannot be interrupted, so its request is left to end. So is one whose replica cannot say which kind it is.
"""

import asyncio
import signal
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, InvalidStateError
from contextlib import suppress
from enum import Enum
from types import FrameType
from typing import Any, Final

from trilogue.cluster.ray_support.ray_internals import warn_of_missing

GRACE_SHARE: Final = 0.8
GRACE_S_MIN: Final = 1.0
POLL_S: Final = 0.1
POLL_S_PER_REFERENCE: Final = 0.000_1


def shorter_grace_s(grace_s: float) -> float:
    """Return the grace of the next level (rule 3)."""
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
        """Apply rule 2. Also drop the references of finished work, which would keep its results in Ray's object store."""
        import ray

        if not (references := self._references()):
            return
        ready, running = ray.wait(references, num_returns=len(references), timeout=0, fetch_local=False)
        self._forget(ready)
        if self._cancelled_at_s is not None and time.monotonic() - self._cancelled_at_s >= self.grace_s:
            for one in running:
                if self._unfinished.get(one):
                    ray.cancel(one, force=True)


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
        """Return the future that the step gets in place of the router's, whose cancellation would break rule 1."""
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
        """Apply rule 2."""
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
