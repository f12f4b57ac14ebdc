"""Keeps the failures of posted messages until the program has seen them. Pure.

A failure is *seen* once the program has retrieved the error from the message's future, or `take` has returned it. A cancelled
future, and a message of a previous process, can report nothing, so only `take` can. The failure of a call to an actor is not
kept, because its caller always waits, and has been told if the outcome is unknown.

Memory is bounded by the futures that the program itself keeps: `sweep` drops the others, and keeps only their number.
"""

import asyncio
import concurrent.futures
import copy
import logging
import weakref
from collections.abc import Callable
from typing import Any, Final

from trilogue.actors.protocol.errors import counted
from trilogue.client.outbox.bulk_posts import BulkPost, Waiter, future_of
from trilogue.client.outbox.parcels import PendingMessage
from trilogue.client.outbox.thread_future import ThreadFuture

logger = logging.getLogger(__name__)

type AnyFuture = asyncio.Future[Any] | concurrent.futures.Future[Any]

DESCRIBED_FAILURES_MAX: Final = 20
SWEPT_FROM_FAILURES: Final = 1024


class PostFuture[Result](ThreadFuture[Result]):
    """A future that records whether its outcome was retrieved, as asyncio's does. A thread that waits for it counts too."""

    is_retrieved = False

    def result(self, timeout: float | None = None) -> Result:
        self.is_retrieved = True
        try:
            return super().result(timeout)
        except BaseException as error:
            self.is_retrieved = error is error_in(self)
            raise

    def exception(self, timeout: float | None = None) -> BaseException | None:
        self.is_retrieved = True
        try:
            return super().exception(timeout)
        except BaseException:
            self.is_retrieved = False
            raise


def error_in(future: AnyFuture) -> BaseException | None:
    """Return the future's error, if it has one. Unlike `exception`, this does not count as retrieving it."""
    error: BaseException | None = future._exception
    return error


def is_seen(future: AnyFuture) -> bool:
    """Return whether the program has retrieved the error of this future."""
    if error_in(future) is None:
        return False
    return not future._log_traceback if isinstance(future, asyncio.Future) else getattr(future, "is_retrieved", False)


def mark_seen(future: AnyFuture) -> None:
    """Record that the future's error was reported, so that asyncio does not log it."""
    if error_in(future) is not None:
        future.exception()


def post_future_of(waiter: Waiter | BulkPost | None) -> AnyFuture | None:
    """Return the future of a message that was posted or sent. An actor's call and a previous process's message have none."""
    future = waiter and future_of(waiter)
    return future if isinstance(future, asyncio.Future | concurrent.futures.Future) else None


class _Failure:
    """The first error of some messages, and how many they are."""

    __slots__ = ("error", "messages", "where")

    def __init__(self, error: Exception, where: str, messages: int) -> None:
        self.error = error
        self.where = where
        self.messages = messages

    def __str__(self) -> str:
        others = f" and {counted(self.messages - 1, 'more message')}" if self.messages > 1 else ""
        return f"{self.where}{others}: {type(self.error).__name__}: {self.error}"


class PostFailures:
    """The failures that one client's program may not have seen."""

    def __init__(self) -> None:
        self.on_added: Callable[[], object] = lambda: None
        self.last_taken: Exception | None = None
        self._of_futures: dict[AnyFuture, _Failure] = {}
        self._without_future: list[_Failure] = []
        self._sweep_at = SWEPT_FROM_FAILURES

    def fail(self, message: PendingMessage, error: Exception) -> None:
        """Give the message's waiter its error, and keep the failure."""
        self.fail_as(f"a message of {message.sender!r} in session {message.session!r}", message.waiter, error)

    def fail_as(self, where: str, waiter: Waiter | None, error: Exception) -> None:
        """Like `fail`. `where` names the message."""
        if waiter is not None and not waiter.done():
            waiter.set_exception(copy.copy(error))
        if waiter is None:
            self.add(f"{where}, left by a previous process, was not stored", error)
        elif (future := post_future_of(waiter)) is not None:
            self._of_futures.setdefault(future, _Failure(error, where, 0)).messages += 1
            if len(self._of_futures) > self._sweep_at:
                self.sweep()
            self.on_added()

    def add(self, where: str, error: Exception) -> None:
        """Keep a failure that no future reports. It is also logged, because a server may never call `flush`."""
        logger.warning("%s: %s", where, error)
        self._keep(_Failure(error, where, 1))

    def _keep(self, failure: _Failure) -> None:
        kept = self._without_future
        alike = next((one for one in kept[DESCRIBED_FAILURES_MAX:] if type(one.error) is type(failure.error)), None)
        if alike is None:
            kept.append(failure)
        else:
            alike.messages += failure.messages

    def sweep(self) -> None:
        """Forget the seen failures, and drop the futures that nothing else refers to."""
        unseen = [(weakref.ref(future), failure) for future, failure in self._of_futures.items() if not is_seen(future)]
        self._of_futures = {}
        for reference, failure in unseen:
            if (future := reference()) is None:
                self._keep(failure)
            else:
                self._of_futures[future] = failure
        self._sweep_at = max(SWEPT_FROM_FAILURES, 2 * len(self._of_futures))

    @property
    def has_unseen(self) -> bool:
        """Whether there is a failure that the program has not seen."""
        return bool(self._without_future) or not all(map(is_seen, [*self._of_futures]))

    def take(self, kind: type[Exception] = Exception) -> Exception | None:
        """Return one error for all unseen failures of this class, or None. It is the first one, with notes about all."""
        taken = [one for one in self._without_future if isinstance(one.error, kind)]
        self._without_future = [one for one in self._without_future if not isinstance(one.error, kind)]
        for future, failure in [*self._of_futures.items()]:
            if future.done() and isinstance(failure.error, kind):  # A `post_many` may still have messages without an outcome.
                del self._of_futures[future]
                if not is_seen(future):
                    mark_seen(future)
                    taken.append(failure)
        if not taken:
            return None
        error = self.last_taken = copy.copy(taken[0].error)
        error.add_note(f"{counted(sum(one.messages for one in taken), 'failure')} that the program had not retrieved:")
        for failure in taken[:DESCRIBED_FAILURES_MAX]:
            error.add_note(f"- {failure}")
        if rest := taken[DESCRIBED_FAILURES_MAX:]:
            names = ", ".join(sorted({type(one.error).__name__ for one in rest}))
            error.add_note(f"- and {counted(sum(one.messages for one in rest), 'more message')}: {names}")
        return error
