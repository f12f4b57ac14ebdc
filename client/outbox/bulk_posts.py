"""Collects the outcomes of the messages of one `post_many`, and reports them through one future. Pure. Rules:

1. The messages have consecutive tickets (``session_queue``), so a ticket gives a message's position in the call.
2. Wherever a message does not simply get its ack, it has its own `Waiter`, and the rules of `post` apply to it.
3. The future is resolved when the last message has its outcome. If any outcome is an error, it fails with `PostsFailed`.
4. The messages that one response simply acks stay runs, which their calls share. Their acks are built on first use.
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import count
from typing import Any, NamedTuple, Protocol, overload

from trilogue.actors.protocol.errors import PostsFailed, TrilogueError
from trilogue.actors.protocol.ids import sender_of
from trilogue.actors.protocol.messages import Ack

_new = tuple.__new__  # Builds an `Ack` without the Python-level call of its constructor.


class Waiter(Protocol):
    """Receives the outcome of a message. It is an asyncio future or a `concurrent.futures.Future`."""

    def done(self) -> bool:
        """Return whether the future has an outcome or was cancelled."""

    def set_result(self, result: Any, /) -> None:
        """Resolve the future with the `Ack`."""

    def set_exception(self, exception: Any, /) -> None:
        """Fail the future with the error."""


type StoredRun = tuple[str, int, int, Any, Any]
"""Acked messages: the session, first seq, count, sender id and first number. A mixed run has lists in place of the last two."""


def report_stored(runs: list[StoredRun], waiters: list[Any], tickets: list[int], details: tuple[int, int, int]) -> None:
    """Give the messages of these runs their acks. `tickets` may be empty if no waiter is a `BulkPost`.

    `details` are the copies, the epoch and the machines.
    """
    if tickets and BulkPost in map(type, waiters):
        stored = StoredMessages(runs, tickets, details)
        others = len(waiters)
        for post, messages in Counter(waiters).items():
            if type(post) is BulkPost:
                post.acks.parts.append(stored)
                post.count(messages)
                others -= messages
        if not others:
            return
        waiters = [None if type(waiter) is BulkPost else waiter for waiter in waiters]
    waiters.reverse()
    for ack in _acks_of(runs, details):
        waiter = waiters.pop()  # A future that nobody holds is freed at once, which spares garbage collections.
        if waiter is not None and not waiter.done():
            waiter.set_result(ack)


def _acks_of(runs: list[StoredRun], details: tuple[int, int, int]) -> Iterator[Ack]:
    copies, epoch, machines = details
    known_id = sender = None
    for session, first_seq, messages, sender_id, n in runs:
        if type(sender_id) is not str:
            for seq, own_id, own_n in zip(count(first_seq), sender_id, n):
                yield _new(Ack, (session, seq, sender_of(own_id), own_id, own_n, copies, epoch, False, machines))
            continue
        if sender_id is not known_id:
            known_id, sender = sender_id, sender_of(sender_id)
        for seq in range(first_seq, first_seq + messages):
            yield _new(Ack, (session, seq, sender, sender_id, n, copies, epoch, False, machines))
            n += 1


class StoredMessages:
    """The messages that one response has acked, whose acks are built when one of their calls first needs them."""

    __slots__ = ("_acks", "_details", "_runs", "_tickets")

    def __init__(self, runs: list[StoredRun], tickets: list[int], details: tuple[int, int, int]) -> None:
        self._runs = runs
        self._tickets = tickets
        self._details = details
        self._acks: dict[int, Ack] = {}  # By ticket.

    def fill(self, acks: list[Any], first_ticket: int) -> None:
        """Put the acks of one call's messages at their positions."""
        known = self._acks = self._acks or dict(zip(self._tickets, _acks_of(self._runs, self._details), strict=True))
        tickets = range(first_ticket, first_ticket + len(acks))
        for ticket in filter(tickets.__contains__, known) if len(known) < len(tickets) else filter(known.__contains__, tickets):
            acks[ticket - first_ticket] = known[ticket]


class PostedAcks(Sequence[Ack]):
    """The result of `post_many`: the acks in the order of the messages. It equals the list of them."""

    __slots__ = ("_first_ticket", "known", "parts")

    def __init__(self, first_ticket: int, messages: int) -> None:
        self._first_ticket = first_ticket
        self.known: list[Any] = [None] * messages
        self.parts: list[StoredMessages] = []  # Those whose acks `known` still lacks.

    def listed(self) -> list[Any]:
        """Return each message's ack, or None if it has none. Thread-safe."""
        for part in self.parts:
            part.fill(self.known, self._first_ticket)
        self.parts = []
        return self.known

    def __len__(self) -> int:
        return len(self.known)

    @overload
    def __getitem__(self, index: int) -> Ack: ...

    @overload
    def __getitem__(self, index: slice) -> list[Ack]: ...

    def __getitem__(self, index: int | slice) -> Ack | list[Ack]:
        return self.listed()[index]

    def __iter__(self) -> Iterator[Ack]:
        return iter(self.listed())

    def __eq__(self, other: object) -> bool:
        return self.listed() == [*other] if isinstance(other, list | PostedAcks) else NotImplemented

    def __repr__(self) -> str:
        return f"PostedAcks({self.listed()!r})"

    def __reduce__(self) -> tuple[Any, ...]:
        return list, (self.listed(),)  # So no pickle depends on this class.


class BulkPost:
    """The outcomes of one `post_many`, by the positions of its messages."""

    __slots__ = ("_left", "acks", "errors", "first_ticket", "future")

    def __init__(self, future: Waiter, first_ticket: int, messages: int) -> None:
        self.future = future
        self.first_ticket = first_ticket
        self.acks = PostedAcks(first_ticket, messages)
        self.errors: dict[int, TrilogueError] = {}
        self._left = messages  # How many messages have no outcome yet.

    def waiter_of(self, ticket: int) -> PositionWaiter:
        """Return the waiter of one message."""
        return PositionWaiter(self, ticket - self.first_ticket)

    def count(self, messages: int) -> None:
        """Record that so many more messages have their outcomes. The last resolves the future, unless it was cancelled."""
        self._left -= messages
        if self._left or self.future.done():
            return
        if self.errors:
            self.future.set_exception(PostsFailed(dict(sorted(self.errors.items())), self.acks.listed()))
        else:
            self.future.set_result(self.acks)


class PositionWaiter(NamedTuple):
    """The `Waiter` of the message at `position` of a `post_many`."""

    post: BulkPost
    position: int

    def done(self) -> bool:
        """Return whether the message has an outcome, or the program has stopped waiting."""
        post, position = self
        return post.future.done() or post.acks.known[position] is not None or position in post.errors

    def set_result(self, ack: Ack, /) -> None:
        """Record the message's ack."""
        self.post.acks.known[self.position] = ack
        self.post.count(1)

    def set_exception(self, error: TrilogueError, /) -> None:
        """Record the message's error."""
        self.post.errors[self.position] = error
        self.post.count(1)


def future_of(waiter: Waiter | BulkPost) -> Waiter:
    """Return the future through which the program learns the outcome of this waiter's message."""
    if isinstance(waiter, BulkPost):
        return waiter.future
    return waiter.post.future if isinstance(waiter, PositionWaiter) else waiter


def messages_of(waiter: Waiter) -> int:
    """Return how many messages share the future of this waiter."""
    return len(waiter.post.acks) if type(waiter) is PositionWaiter else 1
