"""Decides which committed runs are sent to which subscriptions.

It knows the last seq that each subscription got of each session, and its reader's *credit*: how much more it takes. New runs
are sent *live*. Older ones are read from a store in pages (`ReadPage`, `PageRead`). Rules:

1. A subscription gets the committed runs of each session in seq order, without a hole: each seq once (G7).
2. It gets no more messages than its reader gave credit for, and no more bytes than that and one message. The credit is for all
   its sessions together. Nothing is dropped and nothing is queued: what cannot be sent now is read from a store when there is
   credit again.
3. For a session of a subscription, one page is read at a time; for all its sessions, at most `PAGES_AT_ONCE`. Sessions that are
   behind take turns.
4. If several subscriptions of one source need the same runs, these go out in one `Deliver`. If several need the same page, it
   is read once.
5. If the next page of a subscription was trimmed, the subscription ends, and its reader is told where the session begins now.
6. A source that is blocked (its socket is full) gets nothing live: its subscriptions fall behind like those without credit.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Iterator
from itertools import chain
from typing import NamedTuple

from trilogue.actors.protocol.invariants import require
from trilogue.actors.protocol.messages import Run, part_of

Source = Hashable

PAGES_AT_ONCE = 4
MESSAGE_COST_BYTES = 128
"""What a message costs beside its body: about the memory that it takes in a reader's process."""


def cost_bytes(run: Run) -> int:
    """How much of a reader's credit a run takes, in bytes. SessionActor and client count in the same way."""
    return sum(map(len, run.bodies)) + MESSAGE_COST_BYTES * len(run.bodies)


class Subscribed(NamedTuple):
    """Follow these sessions, too: (session, after, the session's last readable seq) each. If the subscription is new, this
    makes it, also without any session. The credit is added to what it has."""

    source: Source
    subscription: int
    sessions: list[tuple[str, int, int]]
    messages: int
    size_bytes: int


class Credited(NamedTuple):
    """The reader takes that much more."""

    source: Source
    subscription: int
    messages: int
    size_bytes: int


class Committed(NamedTuple):
    """These runs, which follow each other in one session, became readable."""

    runs: list[Run]


class PageRead(NamedTuple):
    """The page that `ReadPage` asked for, in seq order; `head` is the session's last readable seq now."""

    session: str
    after: int
    runs: list[Run]
    head: int


class PageGone(NamedTuple):
    """The page that `ReadPage` asked for was trimmed: the session begins with `first_available` now."""

    session: str
    after: int
    first_available: int


class Blocked(NamedTuple):
    """The source's socket is full."""

    source: Source


class Freed(NamedTuple):
    """The source's socket has room again."""

    source: Source


class Deliver(NamedTuple):
    """Send these runs of one session to these subscriptions of the source."""

    source: Source
    subscriptions: list[int]
    runs: list[Run]


class End(NamedTuple):
    """Tell the subscription that it has ended: the next messages of the session were trimmed."""

    source: Source
    subscription: int
    session: str
    first_available: int


class ReadPage(NamedTuple):
    """Read up to `messages` of the session after `after`, about `size_bytes`. Needed as long as `awaits` is true."""

    session: str
    after: int
    messages: int
    size_bytes: int


Event = Subscribed | Credited | Committed | PageRead | PageGone | Blocked | Freed
Effect = Deliver | End | ReadPage


class _Place:
    """How far a subscription has come in one session."""

    __slots__ = ("at", "over", "reserved_bytes", "reserved_messages", "session", "subscription", "waits")

    def __init__(self, subscription: _Subscription, session: str, after: int) -> None:
        self.subscription, self.session = subscription, session
        self.at = after  # the last seq that was sent
        self.waits = False  # for a page, or for its turn to ask for one
        self.over = False
        self.reserved_messages = self.reserved_bytes = 0  # the part of the credit for the page that is being read


class _Subscription:
    __slots__ = ("behind", "messages", "number", "pages", "places", "size_bytes", "source")

    def __init__(self, source: Source, number: int) -> None:
        self.source, self.number = source, number
        self.messages = self.size_bytes = 0  # the credit that is left
        self.pages = 0  # how many are being read
        self.places: dict[str, _Place] = {}
        self.behind: dict[str, _Place] = {}  # sessions that need pages, in their order


class Subscriptions:
    """All subscriptions of one partition."""

    def __init__(self, page_messages_max: int, page_bytes_max: int, credit_bytes_max: int) -> None:
        self._page_messages_max, self._page_bytes_max = page_messages_max, page_bytes_max
        self._credit_bytes_max = credit_bytes_max  # of one subscription: so no single `Deliver` is larger
        self._all: dict[Source, dict[int, _Subscription]] = {}
        self._counts: dict[Source, int] = {}  # how many sessions each source follows
        self._by_session: dict[str, dict[tuple[Source, int], _Place]] = {}
        self._pages: dict[tuple[str, int], list[_Place]] = {}  # by (session, after): who waits for this page
        self._blocked: set[Source] = set()
        self.empty = True  # whether there is no subscription

    def count(self, source: Source | None = None) -> int:
        """How many sessions are followed, by one source or by all. One that two subscriptions follow counts twice."""
        return self._counts.get(source, 0) if source is not None else sum(self._counts.values())

    def behind(self) -> Iterator[tuple[str, int]]:
        """The sessions in which a subscription is behind, each with the last seq that it was sent."""
        waiting = (one.behind.values() for own in self._all.values() for one in own.values())
        return (
            (place.session, place.at) for places in chain(self._pages.values(), waiting) for place in places if not place.over
        )

    def has(self, source: Source, number: int) -> bool:
        """Whether the source has a subscription of this number."""
        return number in self._all.get(source, ())

    def is_in(self, source: Source, number: int, session: str) -> bool:
        """Whether that subscription follows the session."""
        subscription = self._all.get(source, {}).get(number)
        return subscription is not None and session in subscription.places

    def follows(self, session: str) -> bool:
        """Whether any subscription follows this session."""
        return session in self._by_session

    def followers(self, session: str) -> list[tuple[Source, int]]:
        """The subscriptions that follow this session."""
        return [*self._by_session.get(session, ())]

    def first_to_wait(self, session: str, after: int) -> Source:
        """The source for which that page was asked for."""
        return self._pages[(session, after)][0].subscription.source

    def awaits(self, session: str, after: int) -> bool:
        """Whether anybody still waits for that page."""
        return any(not place.over for place in self._pages.get((session, after), ()))

    def handle(self, event: Event) -> list[Effect]:
        """Decide on one event."""
        match event:
            case Committed(runs):
                return self._on_committed(runs)
            case PageRead():
                return self._on_page(event)
            case PageGone(session, after, first_available):
                return self._on_gone(session, after, first_available)
            case Credited(source, number, messages, size_bytes):
                subscription = self._all.get(source, {}).get(number)
                if subscription is None:
                    return []
                self._give(subscription, messages, size_bytes)
                return self._read_on([subscription])
            case Subscribed():
                return self._on_subscribed(event)
            case Blocked(source):
                self._blocked.add(source)
                return []
            case Freed(source):
                self._blocked.discard(source)
                return self._read_on(self._all.get(source, {}).values())

    def forget(self, source: Source, number: int | None = None) -> None:
        """End one subscription of `source`, or all of them."""
        own = self._all.get(source, {})
        numbers = list(own) if number is None else [number] if number in own else []
        for subscription in [own.pop(number) for number in numbers]:
            self._counts[source] -= len(subscription.places)
            for session, place in subscription.places.items():
                place.over = True
                of_session = self._by_session[session]
                del of_session[(source, subscription.number)]
                if not of_session:
                    del self._by_session[session]
        if not own:
            self._all.pop(source, None)
            self._counts.pop(source, None)
        if number is None:
            self._blocked.discard(source)
        self.empty = not self._all

    def refused(self, source: Source, number: int) -> None:
        """The sessions that were asked for are not followed after all. End the subscription if it has no others."""
        subscription = self._all.get(source, {}).get(number)
        if subscription is not None and not subscription.places:
            self.forget(source, number)

    def _on_subscribed(self, event: Subscribed) -> list[Effect]:
        source, number = event.source, event.subscription
        own = self._all.setdefault(source, {})
        subscription = own.get(number)
        if subscription is None:
            subscription = own[number] = _Subscription(source, number)
            self.empty = False
        self._give(subscription, event.messages, event.size_bytes)
        for session, after, head in event.sessions:
            require(session not in subscription.places, "a session is followed once by a subscription")
            place = subscription.places[session] = _Place(subscription, session, after)
            self._by_session.setdefault(session, {})[(source, number)] = place
            if after < head:
                self._fall_behind(place)
        self._counts[source] = self._counts.get(source, 0) + len(event.sessions)
        return self._read_on([subscription])

    def _on_committed(self, runs: list[Run]) -> list[Effect]:
        """The hot path of many readers: 0.2 µs for each."""
        first_seq = runs[0].first_seq
        last_seq = runs[-1].first_seq + len(runs[-1].bodies) - 1
        count, size, blocked = last_seq - first_seq + 1, sum(map(cost_bytes, runs)), self._blocked
        groups: dict[Source, list[int]] = {}
        slow: list[_Subscription] = []
        for place in self._by_session.get(runs[0].session, {}).values():
            if place.waits:
                continue  # it gets these runs in a page
            subscription = place.subscription
            enough = subscription.messages >= count and subscription.size_bytes >= size
            if enough and place.at == first_seq - 1 and subscription.source not in blocked:
                place.at = last_seq
                subscription.messages -= count
                subscription.size_bytes -= size
                group = groups.get(subscription.source)
                if group is None:
                    group = groups[subscription.source] = []
                group.append(subscription.number)
            elif place.at < last_seq:
                self._fall_behind(place)
                slow.append(subscription)
        effects: list[Effect] = [Deliver(source, numbers, runs) for source, numbers in groups.items()]
        return effects + self._read_on(slow) if slow else effects

    def _give(self, subscription: _Subscription, messages: int, size_bytes: int) -> None:
        subscription.messages += messages
        subscription.size_bytes = min(subscription.size_bytes + size_bytes, self._credit_bytes_max)

    def _fall_behind(self, place: _Place) -> None:
        place.waits = True
        place.subscription.behind[place.session] = place

    def _read_on(self, subscriptions: Iterable[_Subscription]) -> list[Effect]:
        """Ask for the next pages of these subscriptions, as far as their credit goes. Each page reserves a part of it."""
        effects: list[Effect] = []
        for subscription in subscriptions:
            if subscription.source in self._blocked:
                continue
            while subscription.behind and subscription.pages < PAGES_AT_ONCE:
                if subscription.messages <= 0 or subscription.size_bytes <= 0:
                    break
                session = next(iter(subscription.behind))
                place = subscription.behind.pop(session)
                place.reserved_messages = min(subscription.messages, self._page_messages_max)
                place.reserved_bytes = min(subscription.size_bytes, self._page_bytes_max)
                subscription.messages -= place.reserved_messages
                subscription.size_bytes -= place.reserved_bytes
                subscription.pages += 1
                waiting = self._pages.get((session, place.at))
                if waiting is None:
                    self._pages[(session, place.at)] = [place]
                    effects.append(ReadPage(session, place.at, place.reserved_messages, place.reserved_bytes))
                else:
                    waiting.append(place)
        return effects

    def _on_page(self, event: PageRead) -> list[Effect]:
        at = event.after
        for run in event.runs:
            require(run.first_seq == at + 1, "a page of history leaves a hole")
            at += len(run.bodies)
        groups: dict[tuple[Source, int], tuple[list[int], list[Run]]] = {}
        waiting = [place for place in self._pages.pop((event.session, event.after), []) if not place.over]
        for place in waiting:
            subscription = place.subscription
            subscription.messages += place.reserved_messages
            subscription.size_bytes += place.reserved_bytes
            subscription.pages -= 1
            runs, count, size = _fitting(event.runs, subscription.messages, subscription.size_bytes)
            if count:
                place.at += count
                subscription.messages -= count
                subscription.size_bytes -= size
                groups.setdefault((subscription.source, place.at), ([], runs))[0].append(subscription.number)
            place.waits = False
            if place.at < event.head:
                self._fall_behind(place)
        effects: list[Effect] = [Deliver(source, numbers, runs) for (source, _), (numbers, runs) in groups.items()]
        return effects + self._read_on([place.subscription for place in waiting])

    def _on_gone(self, session: str, after: int, first_available: int) -> list[Effect]:
        ends: list[Effect] = []
        for place in self._pages.pop((session, after), []):
            if not place.over:
                subscription = place.subscription
                ends.append(End(subscription.source, subscription.number, session, first_available))
                self.forget(subscription.source, subscription.number)
        return ends


def _fitting(runs: list[Run], messages: int, size_bytes: int) -> tuple[list[Run], int, int]:
    """The first messages of `runs` for which there is credit, how many these are, and what they cost. If there is any credit,
    one message always fits."""
    taken: list[Run] = []
    count = cost = 0
    for run in runs:
        size = cost_bytes(run)
        if count + len(run.bodies) <= messages and cost + size <= size_bytes:
            taken.append(run)
            count += len(run.bodies)
            cost += size
            continue
        fits = 0
        for body in run.bodies[: messages - count]:
            if cost >= size_bytes or (cost and cost + len(body) + MESSAGE_COST_BYTES > size_bytes):
                break
            cost += len(body) + MESSAGE_COST_BYTES
            fits += 1
        if fits:
            taken.append(part_of(run, run.first_seq, fits))
        return taken, count + fits, cost
    return taken, count, cost
