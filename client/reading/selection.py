"""Decides which sessions a user's texts select, for tables, datasets and exports.

- **Names and patterns.** A text is a name if it has no wildcards, names an internal session, or a session has ever had it. Any
  other is a pattern, which never matches internal sessions.
- **Refusals.** A name that also matches other sessions is refused, because either may be meant. So is a text that selects
  nothing.
- **Overlaps.** A session that several texts select counts once.
"""

import glob
from collections.abc import Iterable, Sequence
from contextlib import aclosing
from functools import partial
from typing import NamedTuple

from trilogue.actors.protocol.errors import Forbidden, InvalidSession, UsageError
from trilogue.actors.protocol.globs import matcher
from trilogue.actors.protocol.ids import HIDDEN, check_session
from trilogue.actors.protocol.layout import Layout
from trilogue.actors.protocol.name_filter import NameFilter, check_listing
from trilogue.client.connection.links import Links
from trilogue.client.connection.queries import History
from trilogue.client.reading.bulk import SessionBounds
from trilogue.client.reading.listing import sessions_in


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
