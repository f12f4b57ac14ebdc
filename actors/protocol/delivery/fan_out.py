"""Decides which committed messages are sent to which subscriptions. Pure.

A subscription gets each session's messages in seq order, without gaps, and each seq once. It never gets more messages than its
reader's *credit* allows, and exceeds the credit in bytes by at most one message. All its sessions share that credit.

New messages are sent *live* to the subscriptions that are up to date. Those that cannot be sent now, for lack of credit or
because the socket of their connection (*source*) is full, are neither dropped nor queued: the session falls behind, and is
later read from a store in *pages*. If its next page was trimmed, the subscription ends. Subscriptions of one source that need
the same messages share a `Deliver`, and a page that several need is read once.

A subscription has at most one page read in flight per session, and `PAGES_AT_ONCE` in total, so lagging sessions take turns. If
more sessions lag, those that lack only a few messages get *short* pages, of which many are read together. A short page reserves
only as much credit as it probably needs.

Sessions may be added without their last seqs. They are then *unread*, and are read many at a time (`ReadSessions`). Such a read
gives each session's last seq, and the messages of most that lack only a few. Any other needs pages.
"""

from bisect import bisect_right
from collections import OrderedDict, deque
from collections.abc import Collection, Hashable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import accumulate, chain, islice, repeat
from operator import add
from typing import NamedTuple

from trilogue.actors.protocol.invariants import require
from trilogue.actors.protocol.messages import Message, MessageWithHeaders
from trilogue.wire import ReaderBatch

Source = Hashable

PAGES_AT_ONCE = 4
SHORT_PAGES_AT_ONCE = 1024
SHORT_PAGE_MESSAGES_MAX = 128
BATCH_SESSIONS_MIN = 64
"""Fewer sessions are better served by pages, which the subscriptions share."""
UNKNOWN_HEAD = -1
MESSAGE_COST_BYTES = 128
"""The credit that a message costs beyond its body and headers: about its overhead in memory."""


def cost_bytes(batch: ReaderBatch) -> int:
    """Return the credit, in bytes, that a batch consumes. The SessionActor and the client both use this formula."""
    return sum(map(len, batch.bodies)) + sum(map(len, batch.headers or ())) + MESSAGE_COST_BYTES * len(batch.bodies)


def cost_of_messages(messages: Sequence[Message]) -> int:
    """Return the flow-control credit, in bytes, that these messages have consumed."""
    size = sum([len(message.body) for message in messages]) + MESSAGE_COST_BYTES * len(messages)
    if MessageWithHeaders in map(type, messages):
        size += sum([len(message.packed_headers) for message in messages if isinstance(message, MessageWithHeaders)])
    return size


class SubscribedEvent(NamedTuple):
    """Add credit and sessions, each (name, after, last readable seq or `UNKNOWN_HEAD`), to a subscription, which may be new."""

    source: Source
    subscription: int
    sessions: list[tuple[str, int, int]]
    messages: int
    size_bytes: int


class CreditEvent(NamedTuple):
    source: Source
    subscription: int
    messages: int
    size_bytes: int


class CommittedEvent(NamedTuple):
    batch: ReaderBatch


class PageReadEvent(NamedTuple):
    """The result of `ReadPage`. `head` is the session's current last readable seq."""

    session: str
    after: int
    batch: ReaderBatch | None
    head: int


class PageTrimmedEvent(NamedTuple):
    """The page requested by `ReadPage` was trimmed. The session now starts at `first_available`."""

    session: str
    after: int
    first_available: int


class SessionBatch(NamedTuple):
    """What the first sessions of a `ReadSessions` had at some time after that request."""

    heads: list[int]
    reached: list[int]  # For each session, the last seq that it has in `batch`, or else its `after`.
    batch: ReaderBatch | None = None


class BatchReadEvent(NamedTuple):
    """The result of `ReadSessions`."""

    asked: ReadSessions
    found: SessionBatch


class SourceBlockedEvent(NamedTuple):
    source: Source


class SourceUnblockedEvent(NamedTuple):
    source: Source


class Deliver(NamedTuple):
    source: Source
    subscriptions: list[int]
    batch: ReaderBatch


class DeliverBatch(NamedTuple):
    source: Source
    subscription: int
    batch: ReaderBatch


class EndSubscriptionEffect(NamedTuple):
    """Notify the reader that the subscription has ended because the session's next messages were trimmed."""

    source: Source
    subscription: int
    session: str
    first_available: int


class ReadPage(NamedTuple):
    """Read up to `messages` messages (about `size_bytes`) after seq `after`, if `PartitionSubscriptions.awaits` them."""

    session: str
    after: int
    messages: int
    size_bytes: int
    is_short: bool = False


class ReadSessions(NamedTuple):
    """Read the sessions' last seqs, and the messages after `afters` that fit the credit, if `awaits_batch` still holds."""

    source: Source
    subscription: int
    sessions: list[str]
    afters: list[int]
    messages: int
    size_bytes: int


type Event = (
    SubscribedEvent
    | CreditEvent
    | CommittedEvent
    | PageReadEvent
    | PageTrimmedEvent
    | BatchReadEvent
    | SourceBlockedEvent
    | SourceUnblockedEvent
)
type Effect = Deliver | DeliverBatch | EndSubscriptionEffect | ReadPage | ReadSessions


class _SubscriptionPosition:
    __slots__ = ("at", "head", "is_short", "over", "reserved_bytes", "reserved_messages", "session", "subscription", "waits")

    def __init__(self, subscription: _Subscription, session: str, after: int, head: int) -> None:
        self.subscription = subscription
        self.session = session
        self.at = after  # the last seq that was sent
        self.head = head  # while it lags: the session's last seq, as far as it is known
        self.is_short = False  # whether the page being read is short
        self.waits = False  # True while a read for this position is in flight or queued.
        self.over = False
        self.reserved_messages = self.reserved_bytes = 0  # the credit reserved for the page being read


@dataclass(eq=False, slots=True)
class _Subscription:
    source: Source
    number: int
    messages: int = 0  # with `size_bytes`, the remaining credit
    size_bytes: int = 0
    pages: int = 0  # with `short_pages`, the page reads in flight
    short_pages: int = 0
    bytes_each: int = 8 * MESSAGE_COST_BYTES  # the credit that a message has recently cost
    positions: dict[str, _SubscriptionPosition] = field(default_factory=dict)
    # The sessions that need a page, in FIFO order. A plain dict would search past all removed entries for its first.
    behind: OrderedDict[str, _SubscriptionPosition] = field(default_factory=OrderedDict)
    unread: deque[_SubscriptionPosition] | None = None  # The batch in flight has the first of them.
    batch: ReadSessions | None = None
    batch_sessions_max: int = 1 << 32


class PartitionSubscriptions:
    def __init__(self, page_messages_max: int, page_bytes_max: int, credit_bytes_max: int) -> None:
        self._page_messages_max = page_messages_max
        self._page_bytes_max = page_bytes_max
        self._credit_bytes_max = credit_bytes_max  # Applies to each subscription, and so limits the size of a `Deliver`.
        self._all: dict[Source, dict[int, _Subscription]] = {}
        self._counts: dict[Source, int] = {}  # the number of sessions that each connection subscribes to
        self._by_session: dict[str, dict[tuple[Source, int], _SubscriptionPosition]] = {}
        self._pages: dict[tuple[str, int], list[_SubscriptionPosition]] = {}  # {(session, after): positions waiting for it}
        self._blocked: set[Source] = set()
        self.empty = True  # True if there are no subscriptions.

    def count(self, source: Source | None = None) -> int:
        return self._counts.get(source, 0) if source is not None else sum(self._counts.values())

    def behind(self) -> Iterator[tuple[str, int, bool]]:
        """Yield (session, last seq sent, whether it surely lags) for each session in which a subscription waits for a read."""
        subscriptions = [one for own in self._all.values() for one in own.values()]
        waiting = chain((one.behind.values() for one in subscriptions), (one.unread or () for one in subscriptions))
        return (
            (position.session, position.at, position.head != UNKNOWN_HEAD)
            for positions in chain(self._pages.values(), waiting)
            for position in positions
            if not position.over
        )

    def has(self, source: Source, number: int) -> bool:
        return number in self._all.get(source, ())

    def sessions_of(self, source: Source, number: int) -> Collection[str]:
        subscription = self._all.get(source, {}).get(number)
        return subscription.positions if subscription is not None else ()

    @property
    def sessions(self) -> Collection[str]:
        return self._by_session

    def followers(self, session: str) -> list[tuple[Source, int]]:
        return [*self._by_session.get(session, ())]

    def first_to_wait(self, session: str, after: int) -> Source:
        """Return the connection that first requested the page of `session` after seq `after`."""
        return self._pages[(session, after)][0].subscription.source

    def awaits(self, session: str, after: int) -> bool:
        return any(not position.over for position in self._pages.get((session, after), ()))

    def awaits_batch(self, batch: ReadSessions) -> bool:
        subscription = self._all.get(batch.source, {}).get(batch.subscription)
        return subscription is not None and subscription.batch is batch

    def handle(self, event: Event) -> list[Effect]:
        match event:
            case CommittedEvent(batch):
                return self._on_committed(batch)
            case PageReadEvent():
                return self._on_page(event)
            case PageTrimmedEvent(session, after, first_available):
                return self._on_gone(session, after, first_available)
            case BatchReadEvent(asked):
                return self._on_batch(event) if self.awaits_batch(asked) else []
            case CreditEvent(source, number, messages, size_bytes):
                subscription = self._all.get(source, {}).get(number)
                if subscription is None:
                    return []
                self._add_credit(subscription, messages, size_bytes)
                return self._request_pages([subscription])
            case SubscribedEvent():
                return self._on_subscribed(event)
            case SourceBlockedEvent(source):
                self._blocked.add(source)
                return []
            case SourceUnblockedEvent(source):
                self._blocked.discard(source)
                return self._request_pages(self._all.get(source, {}).values())

    def forget(self, source: Source, number: int | None = None) -> None:
        own = self._all.get(source, {})
        numbers = list(own) if number is None else [number] if number in own else []
        for subscription in [own.pop(number) for number in numbers]:
            self._counts[source] -= len(subscription.positions)
            key = source, subscription.number
            for session, position in subscription.positions.items():
                position.over = True
                of_session = self._by_session[session]
                del of_session[key]
                if not of_session:
                    del self._by_session[session]
            # The positions refer back to their subscription, so they would stay in memory until a full garbage collection.
            subscription.positions.clear()
            subscription.behind.clear()
            subscription.unread = None
        if not own:
            self._all.pop(source, None)
            self._counts.pop(source, None)
        if number is None:
            self._blocked.discard(source)
        self.empty = not self._all

    def refused(self, source: Source, number: int) -> None:
        subscription = self._all.get(source, {}).get(number)
        if subscription is not None and not subscription.positions:
            self.forget(source, number)

    def _on_subscribed(self, event: SubscribedEvent) -> list[Effect]:
        source, number = event.source, event.subscription
        own = self._all.setdefault(source, {})
        subscription = own.get(number)
        if subscription is None:
            subscription = own[number] = _Subscription(source, number)
            self.empty = False
        self._add_credit(subscription, event.messages, event.size_bytes)
        key, positions, by_session, unread = (source, number), subscription.positions, self._by_session, []
        count = len(positions) + len(event.sessions)
        for session, after, head in event.sessions:
            position = positions[session] = _SubscriptionPosition(subscription, session, after, head)
            by_session.setdefault(session, {})[key] = position
            if head == UNKNOWN_HEAD:
                position.waits = True
                unread.append(position)
            elif after < head:
                self._fall_behind(position)
        require(len(positions) == count, "a session is followed once by a subscription")
        if unread:
            subscription.unread = subscription.unread or deque()
            subscription.unread += unread
        self._counts[source] = self._counts.get(source, 0) + len(event.sessions)
        return self._request_pages([subscription])

    def _on_committed(self, batch: ReaderBatch) -> list[Effect]:
        """Deliver newly committed messages to up-to-date subscriptions. This is the fan-out hot path, at 0.2 µs per reader."""
        first_seq, count, size = batch.first_seq, len(batch.bodies), cost_bytes(batch)
        last_seq = first_seq + count - 1
        blocked = self._blocked
        groups: dict[Source, list[int]] = {}
        slow: list[_Subscription] = []
        for position in self._by_session.get(batch.session, {}).values():
            position.head = last_seq
            if position.waits:
                continue  # The subscription will read these messages from a store later.
            subscription = position.subscription
            enough = subscription.messages >= count and subscription.size_bytes >= size
            if enough and position.at == first_seq - 1 and subscription.source not in blocked:
                position.at = last_seq
                subscription.messages -= count
                subscription.size_bytes -= size
                group = groups.get(subscription.source)
                if group is None:
                    group = groups[subscription.source] = []
                group.append(subscription.number)
            elif position.at < last_seq:
                self._fall_behind(position)
                slow.append(subscription)
        effects: list[Effect] = [Deliver(source, numbers, batch) for source, numbers in groups.items()]
        return effects + self._request_pages(slow) if slow else effects

    def _add_credit(self, subscription: _Subscription, messages: int, size_bytes: int) -> None:
        subscription.messages += messages
        subscription.size_bytes = min(subscription.size_bytes + size_bytes, self._credit_bytes_max)

    def _fall_behind(self, position: _SubscriptionPosition) -> None:
        position.waits = True
        position.subscription.behind[position.session] = position

    def _request_pages(self, subscriptions: Iterable[_Subscription]) -> list[Effect]:
        """Request the next pages that the subscriptions have credit for. Each request reserves some of that credit."""
        effects: list[Effect] = []
        for subscription in subscriptions:
            if subscription.source in self._blocked:
                continue
            if subscription.unread and not subscription.batch and subscription.messages > 0 and subscription.size_bytes > 0:
                effects.append(self._request_batch(subscription, subscription.unread))
            behind = subscription.behind
            while behind and subscription.messages > 0 and subscription.size_bytes > 0:
                session, position = next(iter(behind.items()))
                lag = position.head - position.at
                has_many = subscription.short_pages > 0 or len(behind) + subscription.pages > PAGES_AT_ONCE
                is_short = has_many and 0 < lag <= SHORT_PAGE_MESSAGES_MAX
                if subscription.short_pages >= SHORT_PAGES_AT_ONCE if is_short else subscription.pages >= PAGES_AT_ONCE:
                    break
                del behind[session]
                messages = min(subscription.messages, self._page_messages_max)
                reserved_bytes = size_bytes = min(subscription.size_bytes, self._page_bytes_max)
                if is_short:
                    messages = min(messages, lag)
                    reserved_bytes = min(size_bytes, messages * subscription.bytes_each)
                    subscription.short_pages += 1
                else:
                    subscription.pages += 1
                position.is_short, position.reserved_messages, position.reserved_bytes = is_short, messages, reserved_bytes
                subscription.messages -= messages
                subscription.size_bytes -= reserved_bytes
                waiting = self._pages.get((session, position.at))
                if waiting is None:
                    self._pages[(session, position.at)] = [position]
                    effects.append(ReadPage(session, position.at, messages, size_bytes, is_short))
                else:
                    waiting.append(position)
        return effects

    def _request_batch(self, subscription: _Subscription, unread: deque[_SubscriptionPosition]) -> ReadSessions:
        # Half of the credit stays free for the sessions that the earlier batches have read.
        messages = min((subscription.messages + 1) // 2, self._page_messages_max)
        size_bytes = min((subscription.size_bytes + 1) // 2, self._page_bytes_max)
        subscription.messages -= messages
        subscription.size_bytes -= size_bytes
        some = [*islice(unread, min(subscription.batch_sessions_max, max(messages, BATCH_SESSIONS_MIN)))]
        sessions, afters = [one.session for one in some], [one.at for one in some]
        subscription.batch = ReadSessions(subscription.source, subscription.number, sessions, afters, messages, size_bytes)
        return subscription.batch

    def _on_batch(self, event: BatchReadEvent) -> list[Effect]:
        batch, (heads, reached, found) = event
        messages, size_bytes = (0, 0) if found is None else (len(found), cost_bytes(found))
        subscription = self._all[batch.source][batch.subscription]
        fits = len(heads) <= len(batch.sessions) and messages <= batch.messages and size_bytes <= batch.size_bytes
        require(fits, "a batch stays within its request")
        subscription.messages += batch.messages - messages
        subscription.size_bytes += batch.size_bytes - size_bytes
        subscription.batch = None
        subscription.batch_sessions_max = max(2 * len(heads), BATCH_SESSIONS_MIN)
        require(sum(reached) == sum(batch.afters[: len(heads)]) + messages, "a batch of history leaves a hole")
        unread = subscription.unread or deque()
        for head, at in zip(heads, reached, strict=True):
            position = unread.popleft()
            position.at = at
            if head > position.head:  # Otherwise a commit since the request has set it.
                position.head = head
            if position.at < position.head:
                self._fall_behind(position)
            else:
                position.waits = False
        effects: list[Effect] = [DeliverBatch(batch.source, batch.subscription, found)] if found else []
        return effects + self._request_pages([subscription])

    def _on_page(self, event: PageReadEvent) -> list[Effect]:
        if (page := event.batch) is not None:
            is_dense = page.first_seq == event.after + 1 and page.last_seq == event.after + len(page)
            require(is_dense, "a page of history leaves a hole")
        groups: dict[tuple[Source, int], tuple[list[int], ReaderBatch]] = {}
        waiting = [position for position in self._pages.pop((event.session, event.after), []) if not position.over]
        for position in waiting:
            subscription = position.subscription
            subscription.messages += position.reserved_messages
            subscription.size_bytes += position.reserved_bytes
            if position.is_short:
                subscription.short_pages -= 1
            else:
                subscription.pages -= 1
            count, size = (0, 0) if page is None else _fitting(page, subscription.messages, subscription.size_bytes)
            if page is not None and count:
                subscription.bytes_each = (3 * subscription.bytes_each + size // count) // 4
                position.at += count
                subscription.messages -= count
                subscription.size_bytes -= size
                numbers, _ = groups.setdefault((subscription.source, position.at), ([], page.part(0, count)))
                numbers.append(subscription.number)
            position.waits, position.head = False, event.head
            if position.at < event.head:
                self._fall_behind(position)
        effects: list[Effect] = [Deliver(source, *group) for (source, _), group in groups.items()]
        return effects + self._request_pages([position.subscription for position in waiting])

    def _on_gone(self, session: str, after: int, first_available: int) -> list[Effect]:
        ends: list[Effect] = []
        for position in self._pages.pop((session, after), []):
            if not position.over:
                subscription = position.subscription
                ends.append(EndSubscriptionEffect(subscription.source, subscription.number, session, first_available))
                self.forget(subscription.source, subscription.number)
        return ends


def _fitting(batch: ReaderBatch, messages: int, size_bytes: int) -> tuple[int, int]:
    """Return how many leading messages fit the credit, and their cost. The first message may exceed the credit in bytes."""
    if messages <= 0 or size_bytes <= 0:
        return 0, 0
    if len(batch) <= messages and (cost := cost_bytes(batch)) <= size_bytes:
        return len(batch), cost
    sizes = map(add, map(len, batch.bodies[:messages]), map(len, batch.headers or repeat(b"")))
    ends = [*accumulate(map(add, sizes, repeat(MESSAGE_COST_BYTES)))]
    count = max(1, bisect_right(ends, size_bytes))
    return count, ends[count - 1]
