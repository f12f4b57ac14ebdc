"""Collects the outcomes of the messages of one `post_many`, and reports them through one future. Pure. Rules:

1. The messages have consecutive tickets (``session_queue``), so a ticket gives a message's position in the call.
2. Wherever a message does not simply get its ack, it has its own `Waiter`, and the rules of `post` apply to it.
3. The future is resolved when the last message has its outcome. If any outcome is an error, it fails with `PostsFailed`.
"""

from __future__ import annotations

from typing import Any, NamedTuple, Protocol

from trilogue.actors.protocol.errors import PostsFailed, TrilogueError
from trilogue.actors.protocol.messages import Ack


class Waiter(Protocol):
    """Receives the outcome of a message. It is an asyncio future or a `concurrent.futures.Future`."""

    def done(self) -> bool:
        """Return whether the future has an outcome or was cancelled."""

    def set_result(self, result: Any, /) -> None:
        """Resolve the future with the `Ack`."""

    def set_exception(self, exception: Any, /) -> None:
        """Fail the future with the error."""


class BulkPost:
    """The outcomes of one `post_many`, by the positions of its messages."""

    __slots__ = ("acks", "errors", "first_ticket", "future", "left")

    def __init__(self, future: Waiter, first_ticket: int, messages: int) -> None:
        self.future = future
        self.first_ticket = first_ticket
        self.left = messages  # How many messages have no outcome yet.
        self.acks: list[Ack | None] = [None] * messages
        self.errors: dict[int, TrilogueError] = {}

    def waiter_of(self, ticket: int) -> PositionWaiter:
        """Return the waiter of one message (rule 2)."""
        return PositionWaiter(self, ticket - self.first_ticket)

    def report(self) -> None:
        """Resolve the future, unless it was cancelled (rule 3)."""
        if self.future.done():
            return
        if self.errors:
            self.future.set_exception(PostsFailed(dict(sorted(self.errors.items())), self.acks))
        else:
            self.future.set_result(self.acks)


class PositionWaiter(NamedTuple):
    """The `Waiter` of the message at `position` of a `post_many`."""

    post: BulkPost
    position: int

    def done(self) -> bool:
        """Return whether the message has an outcome, or the program has stopped waiting."""
        post, position = self
        return post.future.done() or post.acks[position] is not None or position in post.errors

    def set_result(self, ack: Ack, /) -> None:
        """Record the message's ack."""
        self.post.acks[self.position] = ack
        self._count()

    def set_exception(self, error: TrilogueError, /) -> None:
        """Record the message's error."""
        self.post.errors[self.position] = error
        self._count()

    def _count(self) -> None:
        self.post.left -= 1
        if not self.post.left:
            self.post.report()


def future_of(waiter: Waiter | BulkPost) -> Waiter:
    """Return the future through which the program learns the outcome of this waiter's message."""
    if isinstance(waiter, BulkPost):
        return waiter.future
    return waiter.post.future if isinstance(waiter, PositionWaiter) else waiter


def messages_of(waiter: Waiter) -> int:
    """Return how many messages share the future of this waiter."""
    return len(waiter.post.acks) if type(waiter) is PositionWaiter else 1
