"""Collects the outcomes of the messages of one `post_many`, and reports them through one future. Pure. Rules:

1. Each message has its own `Waiter`, so the outbox applies the same rules to it as to a message of `post`.
2. The future is resolved when the last message has its outcome. If any outcome is an error, it fails with `PostsFailed`.
3. The messages of an acked run share the `Ack` of its first message. Their own are built when the program reads them.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import repeat
from typing import Any, NamedTuple, overload

from trilogue.actors.protocol.errors import PostsFailed, TrilogueError
from trilogue.actors.protocol.messages import Ack
from trilogue.client.outbox.sender_queue import Waiter

_new = tuple.__new__  # Builds a named tuple without the Python-level call of its constructor.


def _later_ack(first: Ack, offset: int) -> Ack:
    """Return the ack of the message that follows `offset` places after `first` in the same run."""
    session, seq, sender, sender_id, n, copies, epoch, duplicate, machines = first
    return _new(Ack, (session, seq + offset, sender, sender_id, n + offset, copies, epoch, duplicate, machines))


class LazyAcks(Sequence[Ack]):
    """The result of `post_many`: the acks in the order of the messages (rule 3). It compares and prints like a list."""

    __slots__ = ("_firsts", "_offsets")

    def __init__(self, firsts: list[Ack], offsets: list[int]) -> None:
        self._firsts = firsts
        self._offsets = offsets

    def __len__(self) -> int:
        return len(self._firsts)

    @overload
    def __getitem__(self, index: int) -> Ack: ...

    @overload
    def __getitem__(self, index: slice) -> list[Ack]: ...

    def __getitem__(self, index: int | slice) -> Ack | list[Ack]:
        if isinstance(index, slice):
            return [*map(_later_ack, self._firsts[index], self._offsets[index])]
        return _later_ack(self._firsts[index], self._offsets[index])

    def __iter__(self) -> Iterator[Ack]:
        return map(_later_ack, self._firsts, self._offsets)

    def __eq__(self, other: object) -> bool:
        return [*self] == [*other] if isinstance(other, list | LazyAcks) else NotImplemented

    def __repr__(self) -> str:
        return repr([*self])

    def __reduce__(self) -> tuple[Any, ...]:
        return list, ([*self],)  # So no pickle depends on this class.


class BulkPost:
    """The outcomes of one `post_many`, by the positions of its messages."""

    __slots__ = ("errors", "firsts", "future", "left", "offsets")

    def __init__(self, future: Waiter, messages: int) -> None:
        self.future = future
        self.left = messages  # How many messages have no outcome yet.
        self.firsts: list[Any] = [None] * messages  # The first `Ack` of each acked message's run.
        self.offsets = [0] * messages  # Each acked message's place in its run.
        self.errors: dict[int, TrilogueError] = {}

    def waiters(self) -> Iterator[PositionWaiter]:
        """Return a new waiter for each message, in order."""
        return map(_new, repeat(PositionWaiter), zip(repeat(self), range(len(self.firsts))))

    def report(self) -> None:
        """Resolve the future, unless it was cancelled (rule 2)."""
        if self.future.done():
            return
        if not self.errors:
            self.future.set_result(LazyAcks(self.firsts, self.offsets))
            return
        acks = [first and _later_ack(first, offset) for first, offset in zip(self.firsts, self.offsets, strict=True)]
        self.future.set_exception(PostsFailed(dict(sorted(self.errors.items())), acks))


class PositionWaiter(NamedTuple):
    """The `Waiter` of the message at `position` of a `post_many` (rule 1)."""

    post: BulkPost
    position: int

    def done(self) -> bool:
        """Return whether the message has an outcome, or the program has stopped waiting."""
        post, position = self
        return post.firsts[position] is not None or position in post.errors or post.future.done()

    def set_result(self, ack: Ack, /) -> None:
        """Record the message's ack."""
        self.post.firsts[self.position] = ack
        self._count()

    def set_exception(self, error: TrilogueError, /) -> None:
        """Record the message's error."""
        self.post.errors[self.position] = error
        self._count()

    def _count(self) -> None:
        self.post.left -= 1
        if not self.post.left:
            self.post.report()


def ack_run(waiters: Iterable[Waiter | None], first: Ack) -> None:
    """Give each message of a stored run its ack. None of them may have been given up. This is the hot path of `post_many`."""
    for offset, waiter in enumerate(waiters):
        if type(waiter) is PositionWaiter:
            post = waiter.post
            position = waiter.position
            post.firsts[position] = first
            post.offsets[position] = offset
            post.left -= 1
            if not post.left:
                post.report()
        elif waiter is not None and not waiter.done():
            waiter.set_result(_later_ack(first, offset))


def future_of(waiter: Waiter) -> Waiter:
    """Return the future through which the program learns the outcome of this waiter's message."""
    return waiter.post.future if type(waiter) is PositionWaiter else waiter


def messages_of(waiter: Waiter) -> int:
    """Return how many messages share the future of this waiter."""
    return len(waiter.post.firsts) if type(waiter) is PositionWaiter else 1
