"""Loads from the stores the state of uncached sessions, pages of history, and after a takeover the time of the log's last
record.

- Only a store with the whole log is queried (`ReplicatedLog.ask`). A query names a frame, and the response reflects the log up
  to that frame.
- If a store's index has frames that this writer has not committed, another writer has taken over, and this process exits.
- *Patience.* The query for the last record's time is retried until a store responds. A session lookup fails if no store
  responds for a second. Its waiting submissions then get a temporary refusal, so that they do not accumulate. Stores whose
  indexes lag get `BEHIND_WAIT_S` instead. A refused submission would need newer frames when it returns, and under overload it
  would never catch up with them.
- Sessions are queried in name order. That halves the time that a store needs to look up thousands of sessions among a million.
- Results are applied in request order, so that acks stay in order. A client would resend a message whose ack is overtaken by
  later acks.
- While lookups keep finding that sessions are new, the names of existing sessions are loaded into a Bloom filter in the
  background. Later new sessions then need no lookup (``sequencing.uncached_filters``).
- *Joining.* Small lookups that are ordered in one iteration of the event loop are joined, unless they ask about the same
  session.
- The original of each requested key is read too, so that a repeat's headers can be compared with it.

The short pages that are wanted in one iteration of the event loop share a request, because a request costs both processes much
more than such a page. A store answers as many as fit, and the others are requested again. If a shared request fails, each page
is requested alone, so that damage in one session fails no read of another. That does not apply if the stores are behind,
because more requests would only add to their load.
"""

import asyncio
import contextlib
import math
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from itertools import groupby
from typing import Any, Final

from trilogue import wire
from trilogue.actors.net.request_strategies import next_batch_items, retry_until
from trilogue.actors.protocol.delivery.fan_out import SHORT_PAGE_MESSAGES_MAX
from trilogue.actors.protocol.errors import ProtocolError, TrilogueError, Unavailable
from trilogue.actors.protocol.format.headers import compared_headers
from trilogue.actors.protocol.format.idempotency_keys import UNREAD_HEADERS, KnownKey
from trilogue.actors.protocol.format.records import ERASED, Properties
from trilogue.actors.protocol.invariants import require
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.sequencing.sequencer_events import LookupEffect, LookupResultEvent, StoredSessionState
from trilogue.actors.protocol.sequencing.uncached_filters import UncachedNames
from trilogue.actors.protocol.timing.log_clock import Times
from trilogue.actors.replication.replicated_log import ReplicatedLog, StoresBehind
from trilogue.actors.runtime.process import end_process, spawn
from trilogue.wire import SessionStateQuery

HEADERS_PAGE_BYTES: Final = 256 * 1024
SHARED_PAGES_MAX: Final = 64  # Larger groups gain little, and keep the SessionActor idle while the store reads them.

type _Waiting = tuple[wire.PageRange, asyncio.Future[list[wire.HistoryPage]]]
"""A reader gets its page in a list. An empty one tells it to ask alone."""
PAGE_NAMES_MAX: Final = 1_024
JOINED_SESSIONS_MAX: Final = 64
HEADER_READS_MAX: Final = 64
BEHIND_WAIT_S: Final = 20.0
_STATE_TYPES: Final = [int, dict, bool, dict, bool]

type _States = tuple[int, int, list[StoredSessionState], Times]
"""A response to STATES: the last record's time, the last indexed frame, the states, and the log's clock jumps."""


class PageReads:
    def __init__(self, log: ReplicatedLog) -> None:
        self._log = log
        self._wanted: list[_Waiting] = []

    async def read(self, query: wire.PageRange) -> wire.HistoryPage:
        """Return the page. Raises `Unavailable` if no store responds."""
        pages: list[wire.HistoryPage] = []
        if query.limit <= SHORT_PAGE_MESSAGES_MAX:
            loop = asyncio.get_running_loop()
            if not self._wanted:
                loop.call_soon(self._send)
            self._wanted.append((query, shared := loop.create_future()))
            pages = await shared
        [page] = pages or await self._log.ask(wire.Pages([query]))
        return page

    async def headers(self, session: str, first_seq: int, count: int) -> list[bytes | None]:
        """Return each message's `compared_headers`, or None if it is erased or trimmed. Raises `Unavailable`."""
        found: list[bytes | None] = []
        while (left := count - len(found)) > 0:
            page = await self.read(wire.PageRange(session, (seq := first_seq + len(found)) - 1, left, HEADERS_PAGE_BYTES))
            if isinstance(page, int) or not page:
                found += [None] * (min(left, page - seq) if isinstance(page, int) else left)
                continue
            pairs = zip(page.listed(page.edits), page.headers or [b""] * len(page), strict=True)
            found += [None if edit == ERASED else compared_headers(packed) for edit, packed in pairs]
        return found

    def _send(self) -> None:
        wanted, self._wanted = self._wanted, []
        if len(wanted) == 1:
            _respond(wanted, [[]] * len(wanted))
            return
        for at in range(0, len(wanted), SHARED_PAGES_MAX):
            spawn(self._read_together(wanted[at : at + SHARED_PAGES_MAX]), "pages")

    async def _read_together(self, wanted: list[_Waiting]) -> None:
        log = self._log
        while wanted := [(query, reader) for query, reader in wanted if not reader.done()]:
            try:
                pages = await log.ask(wire.Pages([query for query, _ in wanted]))
            except StoresBehind as error:
                for _, reader in wanted:
                    if not reader.done():
                        reader.set_exception(StoresBehind(*error.args))
            except TrilogueError:
                _respond(wanted, [[]] * len(wanted))
            else:
                _respond(wanted, [[page] for page in pages])


def _respond(wanted: list[_Waiting], pages: list[list[wire.HistoryPage]]) -> None:
    for (_, reader), page in zip(wanted, pages, strict=False):
        if not reader.done():
            reader.set_result(page)


@dataclass(slots=True)
class _Joined:
    """Lookups that share their requests. `upto` is the newest frame that any of them needs."""

    upto: int
    asked: list[SessionStateQuery]

    def join(self, order: LookupEffect) -> bool:
        if len(self.asked) + len(order.asked) > JOINED_SESSIONS_MAX:
            return False
        if not {one.session for one in order.asked}.isdisjoint([one.session for one in self.asked]):
            return False
        self.upto = max(self.upto, order.upto)
        self.asked += order.asked
        return True


class Lookups:
    """Performs one writer's session lookups and passes each result to `notify`. `now_us` returns the log time."""

    def __init__(
        self, log: ReplicatedLog, limits: Limits, notify: Callable[[LookupResultEvent], None], now_us: Callable[[], int]
    ) -> None:
        self._log = log
        self._pages = PageReads(log)
        self._notify = notify
        self._now_us = now_us
        self._turn_states_max = limits.turn_states_max
        self._wait_s = limits.states_wait_ms / 1000
        self._last: asyncio.Task[None] | None = None
        self._unbegun: _Joined | None = None  # The last lookup, until its task begins.

    def look_up(self, order: LookupEffect, names: UncachedNames) -> None:
        """Execute the lookup in the background. If a page of inherited session names is due, also load it into `names`."""
        if self._unbegun is None or not self._unbegun.join(order):
            self._unbegun = _Joined(order.upto, [*order.asked])
            self._last = spawn(self._look_up(self._unbegun, names, self._last), "look-up of sessions")

    async def _read_names(self, names: UncachedNames, upto: int, start: str | None) -> None:
        while start is not None:
            try:
                page, _, following = await self._log.ask(wire.Names(wire.Among.KNOWN, start, PAGE_NAMES_MAX), upto)
            except Unavailable:
                names.page_read((), start)
                return
            names.page_read(page, following)
            start = names.page_due(0)

    async def _look_up(self, order: _Joined, names: UncachedNames, before: asyncio.Task[None] | None) -> None:
        if self._unbegun is order:
            self._unbegun = None
        found = await self._ask_for_all(order.upto, sorted(order.asked))
        new_sessions = sum(not state.last_seq for state in found.values())
        if (start := names.page_due(new_sessions)) is not None:
            spawn(self._read_names(names, order.upto, start), "inherited names")
        if before is not None:
            await before
        answered = [one for one in order.asked if one.session in found]
        for first in range(0, len(answered), self._turn_states_max):
            part = answered[first : first + self._turn_states_max]
            self._notify(LookupResultEvent(part, [found[one.session] for one in part], self._now_us()))
            await asyncio.sleep(0)
        if len(answered) < len(order.asked):
            self._notify(LookupResultEvent([one for one in order.asked if one.session not in found], None, self._now_us()))

    async def _ask_for_all(self, upto: int, asked: list[SessionStateQuery]) -> dict[str, StoredSessionState]:
        """Return the states of these sessions. The result is partial if the stores stop responding."""
        found: dict[str, StoredSessionState] = {}
        batch = asked
        with contextlib.suppress(Unavailable):
            while batch:
                _, covered, states, _ = await self._ask_until_indexed(upto, batch)
                if covered > self._log.committed:
                    _end(covered)
                require(covered >= upto and 0 < len(states) <= len(batch), "a store returns the requested states")
                await self._read_headers(asked, states)
                found.update(zip((one.session for one in asked), states, strict=False))
                asked = asked[len(states) :]
                batch = asked[: next_batch_items(len(states))]
        return found

    async def _read_headers(self, asked: list[SessionStateQuery], states: list[StoredSessionState]) -> None:
        """Give each requested key in `states` the headers of its message. Raises `Unavailable`."""

        async def read(session: str, known: dict[str, KnownKey], keys: list[str]) -> None:
            for key, headers in zip(keys, await self._pages.headers(session, known[keys[0]].seq, len(keys)), strict=True):
                known[key] = known[key]._replace(headers=headers)

        used = [
            (one.session, state.keys, keys)
            for one, state in zip(asked, states, strict=False)
            if state.keys
            for keys in _consecutive(one.keys, state.keys)
        ]
        for at in range(0, len(used), HEADER_READS_MAX):
            await asyncio.gather(*(read(*one) for one in used[at : at + HEADER_READS_MAX]))

    async def _ask_until_indexed(self, upto: int, asked: list[SessionStateQuery]) -> _States:
        """Repeat a request until its *patience* ends. Raises `Unavailable` after that."""
        clock = asyncio.get_running_loop().time
        began = clock()
        while True:
            try:
                return await retry_until(clock() + self._wait_s, partial(_ask, self._log, upto, asked))
            except StoresBehind:
                if clock() - began >= BEHIND_WAIT_S:
                    raise


def _consecutive(keys: Iterable[str], known: dict[str, KnownKey]) -> Iterator[list[str]]:
    """Yield the known keys in lists whose messages have consecutive seqs, so that one read serves a whole list."""
    ordered = sorted((known[key].seq, key) for key in keys if key in known)
    for _, together in groupby(enumerate(ordered), lambda one: one[1][0] - one[0]):
        yield [key for _, (_, key) in together]


async def time_at_end(log: ReplicatedLog, upto: int, waits: Callable[[str], None], session: str) -> tuple[int, Times, int]:
    """Return the last record's time in µs, the clock jumps and the session's last seq. `upto` is the last, committed frame."""
    last_stored_at_us, covered, [state], jumps = await retry_until(
        math.inf, partial(_ask, log, upto, [SessionStateQuery(session, [], [])]), lambda error: waits(str(error))
    )
    if covered != upto:
        _end(covered)
    return last_stored_at_us, jumps, state.last_seq


async def _ask(log: ReplicatedLog, upto: int, asked: list[SessionStateQuery]) -> _States:
    last_stored_at_us, covered, states, jumps = await log.ask(wire.States(asked), upto)
    return last_stored_at_us, covered, list(map(_parse_session_state, states)), jumps


def _parse_session_state(item: Any) -> StoredSessionState:
    if type(item) is list and [*map(type, item[: len(_STATE_TYPES)])] == _STATE_TYPES:
        last_seq, last_n, whole, keys, keys_whole, *more = item
        known_keys = {key: KnownKey(*known)._replace(headers=UNREAD_HEADERS) for key, known in keys.items()}
        return StoredSessionState(last_seq, last_n, whole, known_keys, keys_whole, *map(Properties._make, more))
    raise ProtocolError("a session state from a store has an unknown shape")


def _end(covered: int) -> None:
    end_process(f"a store has committed frames up to {covered}: another writer took this partition over")
