"""The logic of the commands that list sessions, and that send, print and delete a session's messages.

A timeout error warns that the message may have been stored. It also explains why there was no ack, and what to do.
"""

import asyncio
import contextlib
import getpass
import glob
import os
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

from trilogue.actors.protocol import ids, name_filter
from trilogue.actors.protocol.errors import HistoryTrimmed, TrilogueError, Unavailable, Unsent, UsageError
from trilogue.actors.protocol.format.headers import Headers
from trilogue.actors.protocol.limits import DEFAULT_LIMITS, FixedLimits
from trilogue.actors.protocol.messages import Ack, Message, SessionInfo
from trilogue.client import PatternSubscription
from trilogue.client.client import parts_of
from trilogue.client.connection.queries import SEQ_MAX, START, Since, check_since
from trilogue.client.paths import absolute_data_path
from trilogue.client.reading import listing, pattern_search
from trilogue.client.reading.pattern_source import check_patterns
from trilogue.cluster import file_owners, terminal
from trilogue.cluster.running.locate import LocatedSystem, check_system_responds, client_of
from trilogue.cluster.running.status import gather, session_actors_in

LAST_DEFAULT: Final = 10
PAGE_MESSAGES: Final = 1_000
PAGE_SESSIONS: Final = 1_000
TIMEOUT_S_MIN, TIMEOUT_S_MAX = 0.001, 86_400


async def send(
    system: LocatedSystem,
    session: str,
    text: str | bytes,
    sender: str | None,
    outbox: Path | None,
    timeout_s: float,
    headers: Headers | None = None,
) -> Ack:
    """Send `text` and wait for the ack. Raises `Unavailable` after `timeout_s`; the message may still have been stored."""
    ids.check_session(session)
    if not TIMEOUT_S_MIN <= timeout_s <= TIMEOUT_S_MAX:
        raise UsageError(f"--timeout {timeout_s:g}: must be between {TIMEOUT_S_MIN:g} and {TIMEOUT_S_MAX:,} seconds")
    if outbox is None:
        await check_system_responds(system)
    elif not os.path.exists(file := absolute_data_path(outbox)):  # SQLite keeps the owner of an existing file.
        file_owners.refuse_root(file, source=system.data)
    client = system.client(
        sender=sender if sender is not None else default_sender(system),
        outbox=outbox,
        connect_timeout_s=timeout_s,
        close_timeout_s=DEFAULT_LIMITS.command_close_ms / 1000,
    )
    body = text.encode("utf-8", "surrogateescape") if isinstance(text, str) else text
    ack, timeout_text = None, ""
    with contextlib.suppress(Unsent):  # The `Unavailable` below reports the unsent message.
        async with client:
            try:
                async with asyncio.timeout(timeout_s):
                    ack = await client.send(session, body, headers=headers)
            except TimeoutError:
                why = await _explain_timeout(system, session)
                timeout_text = f"no ack within {timeout_s:g} s, the message may have been stored ({why})"
    if ack is None:
        raise Unavailable(f"{timeout_text}; {advice_without_ack(system, session, outbox)}")
    return ack


async def send_batch(
    system: LocatedSystem,
    session: str,
    bodies: list[bytes],
    sender: str | None,
    expected_seq: int | None,
    key: str | None,
    headers: Headers,
) -> list[Ack]:
    """Store the bodies as one batch. Raises the errors of `Client.send_batch`."""
    sender = sender if sender is not None else default_sender(system)
    async with client_of(system) as client:
        try:
            return await client.send_batch(session, bodies, expected_seq=expected_seq, key=key, sender=sender, headers=headers)
        except Unavailable:
            why, advice = await _explain_timeout(system, session), advice_for_batch(system, session, key)
            raise Unavailable(f"no ack, the batch may have been stored ({why}); {advice}") from None


def advice_for_batch(system: LocatedSystem, session: str, key: str | None) -> str:
    return "the command is safe to repeat" if key is not None else advice_without_ack(system, session, None)


def advice_without_ack(system: LocatedSystem, session: str, outbox: Path | None) -> str:
    data = ("--data", system.run.data) if system.run is not None else ("--address", system.addresses[0])
    if outbox is not None:
        command = terminal.shell_command_line("send", *data, "--outbox", outbox)
        return f"it is kept in {outbox}: the next `{command} …` delivers it exactly once"
    return f"check with `{terminal.shell_command_line('tail', *data, names=[session])}` before you send it again"


async def _explain_timeout(system: LocatedSystem, session: str) -> str:
    try:
        status = await gather(system)
    except TrilogueError as error:
        return str(error)
    if not status["partitions"]:
        return "no SessionActor responds"
    partition = ids.partition_of(session, len(status["partitions"]))
    about = status["partitions"][partition]
    missing = [store for store in about["stores"] if store in status["missing"]]
    why = f"{', '.join(missing)} does not respond" if missing else about["state"]
    for one in session_actors_in(status["actors"]).values():
        if not missing and (one["partition"] or 0) == partition and one["refuses_messages"]:
            return f"partition {partition} takes no new messages, because {one['refuses_messages']}"
    return f"partition {partition}: {why}"


async def sessions(
    system: LocatedSystem,
    pattern: str,
    prefix: str,
    after: str,
    limit: int | None,
    on_page: Callable[[list[SessionInfo]], None],
) -> int:
    """Pass up to `limit` sessions (None: all) to `on_page`, and return their number. Raises the errors of `Client.sessions`."""
    name_filter.check_listing(pattern, prefix, after)
    count, most = 0, sys.maxsize if limit is None else limit
    async with client_of(system) as client:
        while size := min(most - count, PAGE_SESSIONS):
            on_page(page := await client.sessions(pattern, prefix=prefix, after=after, limit=size))
            count += len(page)
            if len(page) < size:
                break
            after = page[-1].session
    return count


async def tail(
    system: LocatedSystem,
    session: str,
    after: int | None,
    limit: int | None,
    on_page: Callable[[list[Message]], None],
    on_trimmed: Callable[[int], None],
    *,
    follow: bool,
    since: Since | None = None,
    on_empty: Callable[[], None] = lambda: None,
) -> None:
    """Pass up to `limit` messages to `on_page`: those after the seq `after` and from the time `since` on, or else the newest.

    An `after` of 0 means the session's start, which follows its deleted messages. If some of the newest messages, or of those
    since the time, are gone, `on_trimmed` gets the first remaining seq. `on_empty` is called if the session has never had any.
    """
    ids.check_session(session)
    if after == 0 or (after is None and since is not None):
        after = START
    if after is None:
        _check_newest(limit, "--after")
    if after is not None and not 0 <= after <= SEQ_MAX:
        raise UsageError(f"--after {after}: must be a seq, or 0 for the beginning")
    left = sys.maxsize if limit is None else limit
    async with client_of(system) as client:
        if after is None:
            last = limit or LAST_DEFAULT
            head, deleted_upto = await parts_of(client).history.extent(session)
            page = await client.history(session, last=last)
            # With `follow`, the messages that were just read count toward `limit` too.
            after, left = page[-1].seq if page else head, left - len(page)
            if not head and not page and not follow:
                on_empty()
            if len(page) < min(last, after - deleted_upto):
                on_trimmed(page[0].seq if page else after + 1)
            on_page(page)
        else:
            while left:
                try:
                    page = await client.history(session, after=after, limit=min(left, PAGE_MESSAGES), since=since)
                except HistoryTrimmed as trimmed:
                    if since is None or after is not START:
                        raise
                    on_trimmed(trimmed.first_available)
                    after, since = trimmed.first_available - 1, None
                    continue
                if not page:
                    break
                on_page(page)
                after, left, since = page[-1].seq, left - len(page), None
        if follow and left:
            async with client.subscribe(session, after=after, since=since) as messages:
                async for message in messages:
                    on_page([message])
                    if not (left := left - 1):
                        return


def _check_newest(limit: int | None, instead: str) -> None:
    if limit is not None and limit > (most := FixedLimits.returned_items_max):
        raise UsageError(f"--limit {limit}: must be at most {most:,} messages, unless you pass {instead}")


async def is_pattern(system: LocatedSystem, text: str) -> bool:
    """Return whether `text` is a pattern: it has wildcards, and no session with that exact name has ever had a message."""
    if not listing.has_wildcards(text):
        return False
    async with client_of(system) as client:
        return not await listing.is_name(parts_of(client).history, text)


class PatternTail:
    """Reads the sessions that match a pattern, and calls `on_message` with each message and the cursor after that message.

    The cursor is None for the initial listing of the newest messages.
    """

    def __init__(self, on_message: Callable[[Message, str | None], None], on_trimmed: Callable[[HistoryTrimmed], None]) -> None:
        self._on_message, self._on_trimmed = on_message, on_trimmed
        self.cursor = ""  # The position after the messages delivered so far, or an empty string while that position is unknown.

    async def run(
        self, system: LocatedSystem, pattern: str, cursor: str | None, limit: int | None, *, follow: bool, since: Since | None
    ) -> None:
        """Read up to `limit` messages after `cursor` and from the time `since` on, or the newest ones if neither is given."""
        patterns = check_patterns(pattern)
        # A session literally named "a[1]" may be created later, and the glob "a[1]" would not match it. So also match the
        # pattern's text as a literal name.
        if "[" in pattern:
            patterns += check_patterns(glob.escape(pattern))
        since_us, is_age = (0, False) if since is None else check_since(since)
        since_us = time.time_ns() // 1000 - since_us if is_age else since_us
        if cursor is None and since is None:
            _check_newest(limit, "--cursor")
        left = sys.maxsize if limit is None else limit
        async with client_of(system) as client:
            parts = parts_of(client)
            if cursor is None and since is not None:
                cursor = await pattern_search.cursor_before(parts.links, parts.bulk, patterns, since_us)
            elif cursor is None:
                newest, cursor = await pattern_search.newest_matches(parts.links, parts.bulk, patterns, limit or LAST_DEFAULT)
                for message in newest:
                    self._on_message(message, None)
                self.cursor, left = cursor, left - len(newest) if follow else 0
            if left:
                async with client.follow(patterns, cursor, live=follow, on_trimmed=self._on_trimmed) as messages:
                    await self._read(messages, left, since_us)

    async def _read(self, messages: PatternSubscription, left: int, since_us: int) -> None:
        self.cursor = messages.cursor
        async for message in messages:
            if message.stored_at_us < since_us:
                continue
            cursor = messages.cursor
            self._on_message(message, cursor)
            self.cursor, left = cursor, left - 1
            if not left:
                break
        self.cursor = messages.cursor


async def trim(system: LocatedSystem, session: str, before: int) -> int:
    """Delete the session's messages below `before`, and return the first remaining seq. Raises the errors of `Client.trim`."""
    ids.check_session(session)
    if not 0 < before <= SEQ_MAX:
        raise UsageError(f"--before {before}: must be between 1 and the last seq + 1")
    async with client_of(system) as client:
        try:
            return await client.trim(session, before=before)
        except Unavailable as error:
            raise Unavailable(f"{error} (the trim may have been applied, and is safe to repeat)") from None


async def erase(system: LocatedSystem, session: str, seq: int) -> None:
    async with client_of(system) as client:
        await client.erase(session, seq, sender=default_sender(system))


async def delete(system: LocatedSystem, session: str, expected_seq: int | None) -> bool:
    """Delete a session, and return whether it existed. Raises `UsageError`, and the errors of `Client.delete`."""
    async with client_of(system) as client:
        existed = await client.delete(session, expected_seq=expected_seq, sender=default_sender(system))
        if not existed and (system.trust.rights is not None or not (await client.heads([session]))[session]):
            raise _unknown_session(session)  # A restricted token may lack the right to tell that from an earlier deletion.
        return existed


async def forget(system: LocatedSystem, session: str) -> int:
    """Forget a session, and return its last deleted seq. Raises `UsageError`, and the errors of `Client.forget`."""
    async with client_of(system) as client:
        if not (last_seq := await client.forget(session)):
            raise _unknown_session(session)
        return last_seq


def _unknown_session(session: str) -> UsageError:
    return UsageError(f"session {session!r} has no message: give one name, and no pattern; `trilogue sessions` lists them")


def default_sender(system: LocatedSystem) -> str:
    if system.trust.rights is not None:
        return system.trust.rights.name
    try:
        return getpass.getuser()
    except OSError, KeyError:
        return "cli"
