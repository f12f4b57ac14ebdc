"""Lists sessions, and decides which ones a user's texts select.

A listing merges the sorted listings of all partitions. Names are spread evenly, so each partition is first asked for a little
more than its share of the page. It is asked again until it has no more sessions, or until its next one would sort after the end
of the page. A store spends a bounded time on each response, so a pattern that matches only a few of many names needs many
requests.

Tables, datasets and exports select their sessions by texts:

- **Names and patterns.** A text is a name if it has no wildcards, names an internal session, or a session has ever had it. Any
  other is a pattern, which never matches internal sessions.
- **Refusals.** A name that also matches other sessions is refused, because either may be meant. So is a text that selects
  nothing.
- **Overlaps.** A session that several texts select counts once.
"""

import asyncio
import glob
import math
from collections.abc import AsyncGenerator, Callable, Iterable, Sequence
from contextlib import aclosing
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

from trilogue import wire
from trilogue.actors.protocol.errors import Forbidden, InvalidRange, InvalidSession, UsageError
from trilogue.actors.protocol.globs import matcher
from trilogue.actors.protocol.ids import HIDDEN, check_session
from trilogue.actors.protocol.layout import Layout
from trilogue.actors.protocol.messages import SessionInfo
from trilogue.actors.protocol.name_filter import NameFilter, check_listing
from trilogue.client.connection.links import Links
from trilogue.client.connection.queries import History, check_count
from trilogue.client.reading.bulk import SessionBounds


@dataclass(slots=True)
class _PartitionScan:
    """The position of a listing in one partition. `ticket` comes from the last response, and is None if no sessions remain."""

    log: int
    after: str
    ticket: int | None = 0


async def list_sessions(
    links: Links, wanted: NameFilter, after: str, limit: int | None, on_long_scan: Callable[[], None] = lambda: None
) -> list[SessionInfo]:
    """Implement `Client.sessions`. `on_long_scan` is called whenever a store cuts a response short at its work limit."""
    check_listing(wanted.pattern, wanted.prefix, after)
    limit_max = links.limits.returned_items_max
    most = limit_max + 1 if limit is None else check_count("limit", limit, 1, limit_max)
    found = await links.across(partial(_listed, links, wanted, after, most, on_long_scan))
    if len(found) > limit_max:
        raise InvalidRange(f"more than {limit_max:,} sessions match: list them in pages, with after= and limit=")
    return found


async def _listed(
    links: Links, wanted: NameFilter, after: str, limit: int, on_long_scan: Callable[[], None], layout: Layout
) -> list[SessionInfo]:
    scans = [_PartitionScan(log, after) for log in layout.logs]
    share = limit / len(scans)
    count = min(limit, links.limits.returned_items_max, math.ceil(share + 2 * math.sqrt(share)))
    found: list[SessionInfo] = []
    while scans := [one for one in scans if one.ticket is not None and (len(found) < limit or one.after < found[-1].session)]:
        for page in await asyncio.gather(*(_next_page(links, wanted, scan, count) for scan in scans)):
            found += page
        found.sort()
        del found[limit:]
        for scan in scans:
            if scan.ticket:
                on_long_scan()
    return found


async def sessions_in(
    links: Links, log: int, wanted: NameFilter, first_count: int | None = None
) -> AsyncGenerator[list[SessionInfo]]:
    """Yield the selected sessions of one log in pages, sorted by name. The first page has at most `first_count`."""
    scan = _PartitionScan(log, "")
    most = links.limits.records_sessions_max
    yield await _next_page(links, wanted, scan, min(most, first_count or most))
    while scan.ticket is not None:
        yield await _next_page(links, wanted, scan, most)


async def _next_page(links: Links, wanted: NameFilter, scan: _PartitionScan, count: int) -> list[SessionInfo]:
    def read(response: Any) -> tuple[list[SessionInfo], int | None]:
        items, ticket = response
        page = [*map(SessionInfo._make, items)]
        previous = scan.after
        for one in page:
            if one.session <= previous:
                raise ValueError("the sessions are out of order")
            previous = one.session
        if ticket == 0 and not page:
            raise ValueError("the listing does not advance")
        return page, ticket

    request = wire.List(scan.log, *wanted, scan.after, scan.ticket or 0, count)
    page, scan.ticket = await links.ask(scan.log, read, request)
    if page:
        scan.after = page[-1].session
    return page


class SelectedSessions(NamedTuple):
    """Names and patterns of sessions. `unmatched` has those of both that select nothing."""

    names: frozenset[str] = frozenset()
    patterns: tuple[str, ...] = ()
    unmatched: tuple[str, ...] = ()

    def has(self, session: str) -> bool:
        if session in self.names:
            return True
        return bool(self.patterns and matcher(self.patterns)(session) and not session.startswith(HIDDEN))

    def problem_of(self, text: str) -> str:
        """Say that one of the `unmatched` texts selects nothing."""
        return f"no session {'matches' if text in self.patterns else 'is named'} {text!r}"

    def check(self) -> None:
        if self.unmatched:
            raise UsageError(f"{self.problem_of(self.unmatched[0])}: correct it or leave it out; `trilogue sessions` lists all")


def has_wildcards(text: str) -> bool:
    return ("*" in text or "?" in text or "[" in text) and not text.startswith(HIDDEN)


def check_texts(sessions: object) -> list[str]:
    """Return one name or pattern, or the distinct ones of several, as a list. Raises `InvalidSession` or `UsageError`."""
    given = sessions if isinstance(sessions, Iterable) and not isinstance(sessions, str | bytes) else [sessions]
    texts = [*dict.fromkeys(map(check_session, given))]
    if not texts:
        raise UsageError("an empty list selects no session: give at least one name or pattern")
    return texts


async def select(history: History, texts: Sequence[str]) -> SelectedSessions:
    """Tell the names from the patterns. Raises `UsageError` for a text that is both."""
    heads = await history.heads([text for text in texts if not has_wildcards(text)])
    names, patterns, unmatched = {*heads}, list[str](), [name for name, head in heads.items() if not head]
    for text in filter(has_wildcards, texts):
        check_listing(text, "", "")
        other = await history.links.across(partial(_other_match, history.links, text))
        if not await is_name(history, text):
            patterns.append(text)
            unmatched += [text] if other is None else []
        elif other is None:
            names.add(text)
        else:
            raise UsageError(
                f"{text!r} is the name of a session, and a pattern that matches {other!r}: write "
                f"{glob.escape(text)!r} for the name, or spell the pattern differently, as with ** for *"
            )
    return SelectedSessions(frozenset(names), (*patterns,), (*unmatched,))


async def is_name(history: History, text: str) -> bool:
    try:
        return not has_wildcards(text) or bool((await history.heads([text]))[text])
    except Forbidden, InvalidSession:
        return False


async def _other_match(links: Links, pattern: str, layout: Layout) -> str | None:
    """Return a session that the pattern matches, and whose name is not the pattern itself."""
    for log in layout.logs:
        async with aclosing(sessions_in(links, log, NameFilter(pattern), 2)) as pages:
            async for page in pages:
                if others := [one.session for one in page if one.session != pattern]:
                    return others[0]
    return None


async def matches_in(links: Links, log: int, patterns: Iterable[str], enough: int | None = None) -> dict[str, SessionBounds]:
    """Return one log's non-empty sessions that match. A pattern's list may end once its first names have `enough` messages."""
    found = {}
    for pattern in patterns:
        messages = 0
        async with aclosing(sessions_in(links, log, NameFilter(pattern), enough)) as pages:
            async for page in pages:
                for one in page:
                    if one.first_seq <= one.last_seq:
                        found[one.session] = SessionBounds(one.session, one.first_seq, one.last_seq)
                        messages += one.last_seq - one.first_seq + 1
                if enough is not None and messages >= enough:
                    break
    return found
