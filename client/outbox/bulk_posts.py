"""Gives acked messages their acks, and collects those of a `post_many` for its one future. Pure.

The messages of a call have consecutive tickets (``parcels``), so a ticket gives a message's position in the call. Most programs
never look at these acks, so they are built on first use. A message that does not simply get its ack has a `PositionWaiter`, and
is treated like that of a `post`.
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import repeat
from typing import Any, NamedTuple, Protocol, overload

from trilogue.actors.protocol.errors import PostsFailed, TrilogueError
from trilogue.actors.protocol.messages import Ack
from trilogue.client.outbox.thread_future import observed

_new = tuple.__new__  # Builds an `Ack` without the Python-level call of its constructor.


class Waiter(Protocol):
    """Receives the outcome of a message. It is an asyncio future or a `concurrent.futures.Future`."""

    def done(self) -> bool:
        """Return whether the future has an outcome or was cancelled."""

    def set_result(self, result: Any, /) -> None:
        """Resolve the future with the `Ack`."""

    def set_exception(self, exception: Any, /) -> None:
        """Fail the future with the error."""


class StoredMessages:
    """The messages that one response has simply acked. `details` are their origin, the copies, the epoch and the machines."""

    __slots__ = ("_by_ticket", "_columns", "_details", "_tickets")

    def __init__(
        self,
        tickets: list[int],
        sessions: list[str],
        seqs: list[int],
        senders: list[str],
        ns: Sequence[int],
        details: tuple[str, int, int, int],
    ) -> None:
        self._tickets = tickets
        self._columns = sessions, seqs, senders, ns
        self._details = details
        self._by_ticket: dict[int, Ack] = {}

    def report(self, owners: list[Any]) -> None:
        """Give each message's waiter its ack, and tell each `BulkPost` of its messages."""
        if len(owners) == 1 and type(waiter := owners[0]) is not BulkPost:  # Iterators would cost a lone `send` more.
            [session], [seq], [sender], [n] = self._columns
            origin, copies, epoch, machines = self._details
            if waiter is not None and not waiter.done():
                waiter.set_result(_new(Ack, (session, seq, sender, sender + origin, n, copies, epoch, False, machines)))
            return
        if BulkPost in map(type, owners):
            posts = [(post, messages) for post, messages in Counter(owners).items() if type(post) is BulkPost]
            for post, messages in posts:
                post.acks.parts.append(self)
                post.count(messages)
            if sum(messages for _, messages in posts) == len(owners):
                return
            owners = [None if type(owner) is BulkPost else owner for owner in owners]
        columns: Sequence[Any] = self._columns
        if len(rows := observed(owners)) < len(owners):
            owners, *columns = ([*map(column.__getitem__, rows)] for column in (owners, *columns))
        for waiter, ack in zip(owners, self._acks(*columns) if rows else (), strict=True):
            if waiter is not None and not waiter.done():
                waiter.set_result(ack)

    def _acks(self, sessions: list[str], seqs: list[int], senders: list[str], ns: Sequence[int]) -> Iterator[Ack]:
        origin, copies, epoch, machines = self._details
        is_shared = senders[0] == senders[-1] and senders.count(senders[0]) == len(senders)
        sender_ids = repeat(senders[0] + origin) if is_shared else map(str.__add__, senders, repeat(origin))
        details = map(repeat, (copies, epoch, False, machines))
        return map(_new, repeat(Ack), zip(sessions, seqs, senders, sender_ids, ns, *details, strict=False))

    def fill(self, acks: list[Any], first_ticket: int) -> None:
        """Put the acks of one call's messages at their positions."""
        known = self._by_ticket = self._by_ticket or dict(zip(self._tickets, self._acks(*self._columns), strict=True))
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
