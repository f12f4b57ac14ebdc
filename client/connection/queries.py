"""Short requests to SessionActors: a session's history, its head (last seq), a seek by time, a trim, an own call or a signal.

A page may be shorter than requested, and the next page continues from its end, so a result never has a gap. A read without a
limit returns all messages up to the head that its first page reports, or raises. While the client yields to light users
(``bulk_work``), it reads small pages, and few at a time. A response is stale if its head is below a seq that this client saw
before the request. The client then looks up the partition and retries.

If the first message of a page was trimmed, `HistoryTrimmed` is raised and earlier pages are discarded. Only a request for the
newest messages (`last=`) omits trimmed messages instead. A read without a position (`START`) begins after the session's deleted
messages, so that a deleted session reads like a new one. A read from a time (`since=`) starts at the first message that is not
older than that time, and that follows `after`, even if that message is trimmed or deleted.

A token that may call an actor, but not read it, can read only its *own* calls (``session.call_results``).

A *signal* is a small value that a SessionActor passes to the gateways that subscribe to a session. It has no seq, and is not
stored. It may be lost, or arrive twice after a lost connection. It is soon outdated, and so not sent after `SIGNAL_WAIT_S`.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from datetime import datetime, timedelta
from functools import partial
from itertools import compress
from operator import attrgetter, ne
from typing import Any, Final, NamedTuple

from trilogue import wire
from trilogue.actors.protocol.errors import Forbidden, HistoryTrimmed, InvalidRange, Unavailable, UsageError
from trilogue.actors.protocol.format.blocks import reader_runs_of
from trilogue.actors.protocol.format.handler_sessions import Standing
from trilogue.actors.protocol.format.records import RUN, Run
from trilogue.actors.protocol.ids import check_session, partition_of
from trilogue.actors.protocol.layout import Layout
from trilogue.actors.protocol.messages import Message
from trilogue.actors.protocol.plain_numbers import plain_number
from trilogue.actors.runtime.clocks import EPOCH, MICROSECOND
from trilogue.client.connection.bulk_work import BULK_MESSAGES
from trilogue.client.connection.links import Links
from trilogue.client.pages.message_page import MessagePage

SEQ_MAX = 2**62
_body_of = attrgetter("body")

type Since = datetime | timedelta
"""A point in time, or an age."""

type AskAbout[Item] = Callable[[list[str], Layout], Awaitable[list[Item]]]
"""Requests one item for each of these sessions, which are in one partition of the layout."""
SIGNAL_WAIT_S: Final = 2.0


class Start(int):
    __slots__ = ()


START: Final[int] = Start(0)
"""The default of `after`. It equals 0, but names no position."""


def check_after(after: object) -> int:
    return after if isinstance(after, Start) else check_count("after", after, 0, SEQ_MAX)


def check_count(name: str, value: object, low: int, high: int) -> int:
    """Return `value` as an int if it is one of Python or numpy within the bounds; raise `InvalidRange` otherwise."""
    if type(value) is not int:
        value = plain_number(value)
    if type(value) is not int:
        raise InvalidRange(f"{name} must be an int, not {type(value).__name__}: pass {name}={low} or more")
    if not low <= value <= high:
        raise InvalidRange(f"{name}={value} is out of range: pass {low} to {high}")
    return value


def check_since(since: object) -> tuple[int, bool]:
    """Convert an aware `datetime` to (Unix time in µs, False), or a `timedelta` to (age in µs, True). Raises `InvalidRange`."""
    since = plain_number(since)
    if isinstance(since, timedelta):
        if since < timedelta(0):
            raise InvalidRange("since= must not be negative: timedelta(minutes=10) means ten minutes ago")
        return min(since // MICROSECOND, SEQ_MAX), True
    if not isinstance(since, datetime):
        raise InvalidRange(f"since must be a datetime with a time zone or a timedelta, not {type(since).__name__}")
    if since.utcoffset() is None:
        raise InvalidRange(f"since={since} has no time zone: pass tzinfo=UTC, or call .astimezone() for local time")
    return max(0, (since - EPOCH) // MICROSECOND), False


class TimePosition(NamedTuple):
    """The position of the log time `time_us` in a session. `seq` is the first message at or after that time."""

    time_us: int
    first_available: int
    seq: int  # last_seq + 1 if there is no such message
    last_seq: int

    def start(self, after: int) -> int:
        """Combine this position with the caller's `after`, and return the seq after which to start reading."""
        return max(after, self.seq - 1)


class Extent(NamedTuple):
    """A session's last seq, and the seq up to which it was deleted (0 if it never was)."""

    last_seq: int
    deleted_upto: int


class History:
    """Reads and trims sessions. With a `layout`, calls raise `Divided` after its end, which renames internal sessions."""

    def __init__(self, links: Links, layout: Layout | None = None) -> None:
        self.links = links
        self.layout = layout
        self._messages_max = links.limits.history_messages_max

    async def history(
        self,
        session: str,
        after: int,
        limit: int | None,
        last: int | None,
        since: Since | None = None,
        before: int | None = None,
    ) -> list[Message]:
        check_session(session)
        after = check_after(after)
        if limit is not None:
            limit = check_count("limit", limit, 1, self.links.limits.returned_items_max)
        if last is not None:
            last = check_count("last", last, 1, self.links.limits.returned_items_max)
            if after:
                raise InvalidRange("last= and after= must not be combined: leave after= out")
        if before is not None:
            return await self._up_to(session, check_count("before", before, 1, SEQ_MAX) - 1, after, limit, last, since)
        if last is None and since is not None:
            return await self._since(session, int(after), limit, since)
        if last is None:
            return await (self._first(session, limit) if isinstance(after, Start) else self._pages(session, after, limit))
        if since is not None:
            position = (await self.seek([session], since))[session]
            return await self.left(session, max(position.start(0), position.last_seq - last), position.last_seq)
        read = partial(_read_newest, session, self.links.heads.of(session))
        bulk = self.links.bulk
        count = 1 if bulk.pages.is_on and last >= BULK_MESSAGES else min(last, self._messages_max)
        newest, head = await self.links.ask(session, read, wire.Newest(session, count), layout=self.layout)
        self.links.heads.note(session, head)
        if count >= BULK_MESSAGES:
            bulk.has_read(len(newest), 0)
        after = max(head - last, 0)
        if len(newest) == head - after and (not newest or newest[-1].seq == head):
            return newest
        return await self.left(session, after, head)

    async def _up_to(
        self, session: str, upto: int, after: int, limit: int | None, last: int | None, since: Since | None
    ) -> list[Message]:
        """Read as if the session ended at seq `upto`."""
        if limit is not None and last is None and since is None and isinstance(after, Start):
            raise InvalidRange(f"limit= does not say which end: pass last={limit} for the newest messages, or after=0 too")
        head, deleted_upto = await self.extent(session)
        upto = min(upto, head)
        if since is not None:
            after = (await self.seek([session], since, with_gone=True))[session].start(int(after))
        elif isinstance(after, Start):
            after = deleted_upto
        if last is not None:
            after = max(after, upto - last)
        elif limit is not None:
            upto = min(upto, after + limit)
        is_whole = limit is None and last is None
        if last is not None or after >= upto:
            return await self.left(session, after, upto, is_whole=is_whole)
        return await (self._whole(session, after, upto) if is_whole else self._pages(session, after, upto - after))

    async def _first(self, session: str, limit: int | None) -> list[Message]:
        """Read from the session's start. Most sessions were never deleted, so ask about that only after a gap."""
        after = 0
        while True:
            try:
                return await self._pages(session, after, limit)
            except HistoryTrimmed:
                if (deleted_upto := (await self.extent(session)).deleted_upto) <= after:
                    raise
                after = deleted_upto

    async def _since(self, session: str, after: int, limit: int | None, since: Since) -> list[Message]:
        position = (await self.seek([session], since, with_gone=True))[session]
        if (start := position.start(after)) >= position.last_seq:
            return []
        return await self._pages(session, start, limit and min(limit, position.last_seq - start))

    async def seek(self, sessions: Iterable[str], since: Since, *, with_gone: bool = False) -> dict[str, TimePosition]:
        """Locate `since` among the available messages, or `with_gone` among all. A `timedelta` is measured in log time."""
        time = check_since(since)

        async def seek_in(names: list[str], layout: Layout) -> list[TimePosition]:
            log = layout.log_of(names[0])
            found: list[TimePosition] = []
            while some := names[len(found) : len(found) + self.links.limits.subscribe_sessions_max]:
                read = partial(_read_positions, some, self.links.heads.of_all(some))
                found += await self.links.ask(log, read, wire.Seek(log, some, *time, with_gone))
            return found

        return await self.of_each(sessions, seek_in)

    async def messages(
        self, session: str, after: int, limit: int, size_bytes: int | None = None, *, with_bodies: bool = True
    ) -> tuple[list[Message], int]:
        """Return a page after seq `after`, which is empty at the end, and the session's last seq. Raises `HistoryTrimmed`."""
        batch, head = await self._page(session, after, limit, size_bytes, with_bodies)
        return [] if batch is None else MessagePage([batch]).messages(), head

    async def page(self, session: str, after: int, limit: int, size_bytes: int | None = None) -> tuple[list[Run], int]:
        """Like `messages`, as runs."""
        batch, head = await self._page(session, after, limit, size_bytes)
        return [] if batch is None else reader_runs_of(batch), head

    async def _page(
        self, session: str, after: int, limit: int, size_bytes: int | None, with_bodies: bool = True
    ) -> tuple[wire.ReaderBatch | None, int]:
        seen = self.links.heads.of(session)
        page_limit = min(limit, self._messages_max)

        def read(response: tuple[wire.HistoryPage, int]) -> tuple[wire.ReaderBatch | None, int]:
            page, head = response
            check_head(session, head, seen)
            if isinstance(page, int):
                if page <= after + 1:
                    raise Unavailable(f"invalid response: session {session!r} is reported as trimmed to {page}, after={after}")
                raise HistoryTrimmed(session, after + 1, page)
            if page is not None:
                page.check_page(session)
                if page.first_seq != after + 1:
                    raise Unavailable(f"the history of session {session!r} after {after} has a gap")
            elif head > after:
                raise Unavailable(f"the history of session {session!r} after {after} is empty, although its head is {head}")
            return page, head

        page, head = await self.links.ask(
            session, read, wire.History(session, after, page_limit, size_bytes, with_bodies), layout=self.layout
        )
        self.links.heads.note(session, head)
        return page, head

    async def trim(self, session: str, before: int) -> int:
        check_session(session)
        before = check_count("before", before, 1, SEQ_MAX)

        def read(response: int) -> int:
            if response < before:
                raise Unavailable(f"TRIM of session {session!r} before {before} got the invalid response {response}")
            return response

        return await self.links.ask(session, read, wire.Trim(session, before), layout=self.layout)

    async def heads(self, sessions: Iterable[str]) -> dict[str, int]:
        if isinstance(sessions, str):
            raise UsageError(f"heads takes a list of sessions: write heads([{sessions!r}])")
        return await self.of_each(sessions, self._heads_chunk)

    async def extents(self, sessions: Iterable[str]) -> dict[str, Extent]:
        return await self.of_each(sessions, self._extents_chunk)

    async def extent(self, session: str) -> Extent:
        [extent] = await self._extents_chunk([session], self.layout)
        return extent

    async def of_each[Item](self, sessions: Iterable[str], ask: AskAbout[Item]) -> dict[str, Item]:
        """Return each session's item. `ask` gets some sessions of one partition at a time."""
        wanted = list(dict.fromkeys(check_session(session) for session in sessions))
        if not wanted:
            return {}

        async def under(layout: Layout) -> dict[str, Item]:
            groups: dict[int, list[str]] = {}
            for session in wanted:
                groups.setdefault(partition_of(session, layout.partitions), []).append(session)
            found: dict[str, Item] = {}
            for group, items in zip(groups.values(), await self._by_partition([*groups.values()], layout, ask), strict=True):
                found.update(zip(group, items, strict=True))
            return {session: found[session] for session in wanted}

        return await (self.links.across(under) if self.layout is None else under(self.layout))

    async def _by_partition[Item](self, groups: list[list[str]], layout: Layout, ask: AskAbout[Item]) -> list[list[Item]]:
        async def of(group: list[str]) -> list[Item]:
            size = self.links.limits.heads_sessions_max
            items: list[Item] = []
            for at in range(0, len(group), size):
                items += await ask(group[at : at + size], layout)
            return items

        return await asyncio.gather(*map(of, groups))

    async def _heads_chunk(self, sessions: list[str], layout: Layout | None) -> list[int]:
        read = partial(self._read_heads, sessions, self.links.heads.of_all(sessions))
        return await self.links.ask(sessions[0], read, wire.Heads(sessions), layout=layout)

    async def _extents_chunk(self, sessions: list[str], layout: Layout | None) -> list[Extent]:
        seen = self.links.heads.of_all(sessions)

        def read(response: Any) -> list[Extent]:
            extents = [*map(Extent._make, response)]
            self._read_heads(sessions, seen, [one.last_seq for one in extents])
            if not all(0 <= deleted_upto <= last_seq for last_seq, deleted_upto in extents):
                raise Unavailable("the response to EXTENTS is malformed")
            return extents

        return await self.links.ask(sessions[0], read, wire.Extents(sessions), layout=layout)

    def _read_heads(self, sessions: list[str], seen: list[int], response: list[int]) -> list[int]:
        if len(response) != len(sessions):
            raise Unavailable("the response to HEADS is malformed")
        for session, head, before in compress(zip(sessions, response, seen, strict=True), map(ne, response, seen)):
            check_head(session, head, before)
            self.links.heads.note(session, head)
        return response

    async def _whole(self, session: str, after: int, upto: int = SEQ_MAX) -> list[Message]:
        messages: list[Message] = []
        size_bytes = 0
        while (at := after + len(messages)) < upto:
            page, head = await self._paced_page(session, at, upto - at, bool(messages))
            upto = min(upto, head)
            messages += page[: upto - at]
            size_bytes += sum(map(len, map(_body_of, page)))
            most, most_bytes = self.links.limits.returned_items_max, self.links.limits.returned_bytes_max
            if upto - after > most or size_bytes > most_bytes:
                raise InvalidRange(
                    f"the {upto - after:,} messages of session {session!r} are too much for one call of history, which returns "
                    f"at most {most:,} messages and {most_bytes >> 20} MiB: pass last= for the newest, "
                    "or read in pages with a client's history(after=, limit=), sync or table"
                )
        return messages

    async def _pages(self, session: str, after: int, limit: int | None) -> list[Message]:
        if limit is None:
            return await self._whole(session, after)
        messages: list[Message] = []
        while len(messages) < limit:
            page, head = await self._paced_page(session, after + len(messages), limit - len(messages), bool(messages))
            messages += page
            if not page or after + len(messages) >= head:
                break
        del messages[limit:]
        return messages

    async def _paced_page(self, session: str, after: int, limit: int, is_continuation: bool) -> tuple[list[Message], int]:
        bulk = self.links.bulk
        window = bulk.pages
        if window.is_on:
            async with bulk.page_turn(is_continuation=is_continuation):
                limit = min(limit, window.share_messages)
                page, head = await self.messages(session, after, limit, window.share_bytes)
                bulk.has_read(len(page), sum(map(len, map(_body_of, page))))
        else:
            page, head = await self.messages(session, after, limit)
            bulk.has_read(len(page), sum(map(len, map(_body_of, page))))
        return page, head

    async def newest(self, session: str, upto: int, last: int | None) -> list[Message]:
        """Return the untrimmed ones of the `last` messages up to seq `upto`, or of all."""
        return await self.left(session, max(0, upto - (last or upto)), upto, is_whole=last is None)

    async def left(self, session: str, after: int, upto: int, *, is_whole: bool = False) -> list[Message]:
        """Return the untrimmed messages with `after` < seq <= `upto`. With `is_whole`, raise if they exceed the bounds."""
        while after < upto:
            try:
                return await (self._whole(session, after, upto) if is_whole else self._pages(session, after, upto - after))
            except HistoryTrimmed as trimmed:
                after = trimmed.first_available - 1
        return []


def check_head(session: str, head: int, seen: int) -> None:
    """Raise `Unavailable` if the reported last seq, `head`, is below a seq that this client saw earlier."""
    if head < seen:
        raise Unavailable(f"session {session!r} is reported to end at {head}, but this client has seen {seen}")


def _read_positions(sessions: list[str], seen: Iterable[int], response: Any) -> list[TimePosition]:
    time_us, items = response
    positions = [TimePosition(time_us, *item) for item in items]
    if not 0 < len(positions) <= len(sessions):
        raise ValueError(f"it has {len(positions)} of {len(sessions)} sessions")
    for session, position, before in zip(sessions, positions, seen, strict=False):
        check_head(session, position.last_seq, before)
    return positions


def _read_newest(session: str, seen: int, response: tuple[wire.HistoryPage, int]) -> tuple[list[Message], int]:
    """Convert a NEWEST response into messages and the session's last seq. After a trim, the list is empty."""
    page, head = response
    check_head(session, head, seen)
    if not isinstance(page, wire.ReaderBatch):
        return [], head
    page.check_page(session)
    return MessagePage([page]).messages(), head


async def own_body(links: Links, session: str, seq: int) -> bytes:
    """Return the message of the token's own call. Raises `Forbidden` for any other seq, and `Unavailable`."""
    body: bytes = await _ask(links, session, seq)
    return body


async def standing_of(links: Links, group: str, session: str, seq: int) -> Standing:
    """Return where a stored call stands, for any token that may see it. Raises `Forbidden` and `Unavailable`."""
    return Standing(**await _ask(links, session, seq, group, 0, None))


async def _ask(links: Links, session: str, seq: int, *more: Any) -> Any:
    if (response := await links.ask(session, lambda response: response, wire.OwnCall(session, seq, *more))) is None:
        text = f"call {seq} to {session!r} was not made with this token's name, or its message is gone"
        raise Forbidden(f"{text}: ask for a token that may read all calls (`trilogue tokens new --read …`)")
    return response


class OwnEvents(History):
    def __init__(self, links: Links, group: str, actor: str, seq: int) -> None:
        super().__init__(links)
        self._call = actor, seq, group

    async def page(self, session: str, after: int, limit: int, size_bytes: int | None = None) -> tuple[list[Run], int]:
        bodies, head = await _ask(self.links, *self._call, after, min(limit, self._messages_max))
        if type(bodies) is int:
            raise HistoryTrimmed(session, after + 1, bodies)
        return [Run(RUN, session, "", 0, after + 1, 0, [], bodies)] if bodies else [], head

    async def heads(self, sessions: Iterable[str]) -> dict[str, int]:
        return {session: (await self.page(session, SEQ_MAX, 1))[1] for session in sessions}


async def send_signal(links: Links, signal: wire.Signal) -> None:
    """Return when the session's SessionActor has passed the signal on. Raises `Unavailable`."""
    deadline = asyncio.get_running_loop().time() + SIGNAL_WAIT_S
    await links.ask(signal.session, lambda _: None, signal, deadline=deadline)
