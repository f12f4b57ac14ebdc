"""Reads much at once, from the stores: for tables, exports and handlers.

Pages come from a store, not through the partition's SessionActor: so reading a million messages holds up no writer. A *span* is
a part of a session's history that is wanted. Rules:

*What is read*
1. Each wanted message comes once, in the order of the spans, and of seqs within each (G7).
2. A few requests are under way at the same time. Only their answers are in memory here. A long span is cut into *windows*. The
   answer for a window has the runs that *begin* in it: nobody knows beforehand where runs begin.
3. If a page ends early, or has a hole, the rest is asked for again from there; what came after the hole is not used. If some
   messages were trimmed meanwhile, that is an error, or they are passed over, as the caller wishes.

*Which store is asked*
4. The partition's SessionActor says which stores hold the partition, and up to which frame it is committed: at the beginning,
   and again when none of these stores was of use. Nothing above that frame is asked for.
5. If a store was lost, refuses, or gives a useless answer, the next one is asked. When all have failed, all are tried again,
   until the request's deadline.
6. If a store has sent nothing at all for `hedge_ms` after the question, the next one is asked, too. The silent store is then
   asked last for `request_timeout_ms`, by all reads of the client. One that is sending a large answer is not silent.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Iterable
from functools import partial
from typing import Any, NamedTuple

import msgpack

from trilogue.actors.asking import ask_until, first_answer
from trilogue.actors.protocol.errors import HistoryTrimmed, ProtocolError, Unavailable
from trilogue.actors.protocol.ids import RESERVED
from trilogue.actors.protocol.messages import Edit, Run, part_of, unpack_record
from trilogue.actors.protocol.vocabulary import Code, Piece, Say, error_of, is_final
from trilogue.actors.wire import Refused
from trilogue.client.history import History
from trilogue.client.links import Links, Read, Result

PAGES_AHEAD = 4
PAGE_SHARE = 4
"""A request asks for a quarter of what a page may hold: so few answers end early."""
BYTES_EACH_FIRST = 128
"""The size that messages are assumed to have before the first page has come."""


# ---------------------------------------------------------------------- what is asked for, and what came


class Span(NamedTuple):
    """A session's messages after the seq `after`, up to `upto`."""

    session: str
    after: int
    upto: int


class Window(NamedTuple):
    """A piece of a span, and where the whole span ends."""

    piece: Piece
    upto: int


class Page(NamedTuple):
    """An answer to a request."""

    runs: list[Run]
    size_bytes: int
    gone: tuple[str, int] | None  # the run after these was trimmed: its session, and the first seq that is there


class Windows:
    """Decides which windows are asked for together, and which runs of the answers are handed on. Pure.

    Each answer should have about `page_bytes`.
    """

    def __init__(self, page_bytes: int, sessions_max: int, *, passes_over_gone: bool = False) -> None:
        self._page_bytes, self._sessions_max, self._passes_over_gone = page_bytes, sessions_max, passes_over_gone
        self._spans: deque[Span] = deque()
        self._wanted = 0  # how many messages the spans have
        self._begun = False  # whether a window of the first span was asked for already
        self._bytes_each = float(BYTES_EACH_FIRST)
        self._next_seq = 0  # the seq that is handed on next, in the span whose answers come now

    @property
    def wants_more(self) -> bool:
        """Whether the request has room for another span."""
        return self._wanted < self._page_messages and len(self._spans) < self._sessions_max

    @property
    def _page_messages(self) -> int:
        return max(1, int(self._page_bytes / self._bytes_each))

    def add(self, span: Span) -> None:
        """Read this span, too, after all others. An empty one is ignored."""
        if span.upto > span.after:
            self._spans.append(span)
            self._wanted += span.upto - span.after

    def next(self) -> list[Window]:
        """The windows to ask for next; none when all were asked for."""
        room, asked = self._page_messages, list[Window]()
        while self._spans and len(asked) < self._sessions_max:
            session, after, upto = self._spans[0]
            count = upto - after
            if count > room and asked:
                break
            last = min(upto, after + room)
            asked.append(Window(Piece(session, after, last, not self._begun), upto))
            room -= last - after
            self._wanted -= last - after
            self._begun = last < upto
            if self._begun:
                self._spans[0] = Span(session, last, upto)
                break
            self._spans.popleft()
        return asked

    def match(self, asked: list[Window], page: Page) -> tuple[list[Run], list[Window]]:
        """The runs of an answer that are handed on, and the windows that must be asked for again, before any others.

        Call it with the answers in the order of the requests. Raises `HistoryTrimmed`, unless it passes over what is gone.
        """
        runs = page.runs
        if messages := sum(len(run.bodies) for run in runs):
            self._bytes_each = (self._bytes_each + 3 * page.size_bytes / messages) / 4
        taken: list[Run] = []
        at = 0
        for k, (piece, upto) in enumerate(asked):
            if piece.inside:
                self._next_seq = piece.after + 1
            while at < len(runs) and runs[at].session == piece.session and runs[at].first_seq <= self._next_seq:
                run = runs[at]
                last = min(run.first_seq + len(run.bodies) - 1, upto)
                if last >= self._next_seq:
                    taken.append(part_of(run, self._next_seq, last - self._next_seq + 1))
                    self._next_seq = last + 1
                at += 1
            if self._next_seq <= piece.last:
                if at == len(runs) and page.gone is not None and page.gone[0] == piece.session:
                    self._pass_over(*page.gone)
                again = Piece(piece.session, self._next_seq - 1, piece.last, True)
                rest = [Window(again, upto)] if again.after < again.last else []
                return taken, [*rest, *asked[k + 1 :]]
        return taken, []

    def _pass_over(self, session: str, first_available: int) -> None:
        if not self._passes_over_gone:
            raise HistoryTrimmed(session, self._next_seq, first_available)
        self._next_seq = max(self._next_seq, first_available)


def page_in(answer: object) -> Page:
    """Take an answer to RECORDS apart. Raises `ProtocolError` for an unknown shape."""
    match answer:
        case [bytes(records), None]:
            return Page(runs_in(records), len(records), None)
        case [bytes(records), [str(session), int(first_available)]]:
            return Page(runs_in(records), len(records), (session, first_available))
    raise ProtocolError("RECORDS was answered in an unknown shape")


def runs_in(records: bytes) -> list[Run]:
    """Unpack runs that lie one behind the other. Raises `ProtocolError` if there is anything else."""
    unpacker = msgpack.Unpacker(raw=False, max_buffer_size=max(len(records), 1), strict_map_key=True)
    unpacker.feed(records)
    try:
        runs = [unpack_record(item) for item in unpacker]
    except (ValueError, msgpack.exceptions.UnpackException) as error:
        raise ProtocolError(f"a record is not msgpack: {error}") from None
    for run in runs:
        if not isinstance(run, Run):
            raise ProtocolError("RECORDS was answered with what is no run")
    return runs  # type: ignore[return-value]


def problem_of(asked: list[Window], page: Page) -> str | None:
    """Why the answer is useless, and another store should be asked: it does not begin where it should. None if it is fine."""
    piece = asked[0].piece
    if not piece.inside:
        return None  # no run may begin in it
    first = page.runs[0] if page.runs else None
    if first is None and page.gone is not None and page.gone[0] == piece.session and page.gone[1] > piece.after + 1:
        return None
    if first is None or first.session != piece.session or not 0 <= piece.after + 1 - first.first_seq < len(first.bodies):
        return f"no record of session {piece.session!r} after {piece.after} came, though there are some up to {piece.last}"
    return None


# ---------------------------------------------------------------------- the stores


class PartitionStores:
    """Asks the stores that hold the whole partition; those on `host` first, if there are any."""

    def __init__(self, links: Links, partition: int, host: str | None, silent_until: dict[str, float]) -> None:
        """`silent_until` is shared by all reads of the client: until when a silent store is asked last."""
        self.serving = ""  # the address of the store that answered last
        self._links, self._partition, self._host, self._silent_until = links, partition, host, silent_until
        self._patience_s, self._silence_s = links.limits.hedge_ms / 1000, links.limits.request_timeout_ms / 1000
        self._clock = asyncio.get_running_loop().time
        self._named_last: tuple[int, list[str]] | None = None
        self._failed: set[str] = set()
        self._naming = asyncio.Lock()

    async def ask(self, read: Read[Result], say: Say, *items: Any) -> Result:
        """Ask until `read` can use the answer; return its result. Raises `Unavailable` at the deadline."""

        async def once() -> Result:
            named = None
            try:
                named = await self._known()
                upto = () if say == Say.FRAMES else named[:1]  # that request names its last frame itself
                self.serving, answer = await self._first_answer(named[1], say, self._partition, *upto, *items)
                try:
                    return read(answer)
                except Unavailable:
                    self._failed.add(self.serving)
                    raise
            except Refused as refused:
                if is_final(refused.code) and refused.code != Code.CORRUPT:  # another store may have it whole
                    raise error_of(refused.code, refused.text) from None
                self._ask_who_holds_it(named)
                raise Unavailable(refused.text) from None
            except Unavailable:
                self._ask_who_holds_it(named)
                raise

        try:
            return await ask_until(self._links.deadline(), once)
        except Unavailable as error:
            raise Unavailable(f"{say.name} of partition {self._partition} failed: {error}; try again later") from None

    async def committed(self) -> int:
        """The last frame that they are asked for."""
        return (await self._known())[0]

    async def addresses(self) -> list[str]:
        """The addresses of these stores. Raises `Unavailable` when there has been none for a while."""
        return (await self._known())[1]

    def _ask_who_holds_it(self, named: tuple[int, list[str]] | None) -> None:
        """Ask again which stores hold the partition: those in `named` were of no use. Several requests may find that out."""
        if named is self._named_last:
            self._named_last = None

    async def _known(self) -> tuple[int, list[str]]:
        """Up to which frame the partition is committed, and the stores that hold it."""

        def read(answer: Any) -> tuple[int, list[str]]:
            match answer:
                case [int(committed), [*named]] if all(type(address) is str for address in named):
                    if not named:
                        raise Unavailable(f"no store holds all of partition {self._partition} now")
                    return committed, [*dict.fromkeys(named)]
            raise ProtocolError("HOLDERS was answered in an unknown shape")

        async with self._naming:
            if self._named_last is None:
                self._named_last = await self._links.ask(self._partition, read, Say.HOLDERS, self._partition)
            return self._named_last

    async def _first_answer(self, addresses: list[str], *question: Any) -> tuple[str, Any]:
        """The first answer, with the address it came from. Raises `Unavailable` or `Refused` when all fail."""
        routes = self._links.routes
        heard: dict[str, int] = {}  # how often each of the asked stores had sent something when it was asked

        async def ask(address: str) -> tuple[str, Any]:
            before = dict(heard)
            while any(before.get(one) != routes.heard(one) for one in heard):  # an answer is on its way
                before = {one: routes.heard(one) for one in heard}
                await asyncio.sleep(self._patience_s)
            heard[address] = routes.heard(address)
            try:
                return address, await routes.ask(address, *question)
            except (Unavailable, Refused):
                self._failed.add(address)
                del heard[address]
                raise

        if self._failed.issuperset(addresses):
            self._failed.clear()
        asks = [partial(ask, address) for address in sorted(addresses, key=self._rank)]
        address, answer = await first_answer(asks, self._patience_s)
        for silent in list(heard)[: list(heard).index(address)]:  # asked earlier, without an answer or a failure
            self._silent_until[silent] = self._clock() + self._silence_s
        return address, answer

    def _rank(self, address: str) -> tuple[bool, bool, bool]:
        """The order in which the stores are asked."""
        is_elsewhere = self._host is not None and address.rpartition(":")[0].strip("[]") != self._host
        return address in self._failed, self._silent_until.get(address, 0.0) > self._clock(), is_elsewhere


# ---------------------------------------------------------------------- reading


class Stretch(NamedTuple):
    """A session, the first of its messages that can be read, and the last one."""

    session: str
    first_seq: int
    last_seq: int


class Bulk:
    """Reads from the stores for one client."""

    def __init__(self, history: History) -> None:
        self._history, self._links = history, history.links
        self._silent_until: dict[str, float] = {}

    async def partitions(self) -> int:
        """How many partitions there are."""
        return await self._links.partitions()

    @property
    def cluster(self) -> str:
        """The system's id; known once `partitions` has returned."""
        return self._links.routes.cluster or ""

    @property
    def may_read_all(self) -> bool:
        """Whether its token may ask about all sessions of a partition."""
        return (rights := self._links.routes.trust.rights) is None or "*" in rights.read

    async def heads(self, sessions: list[str]) -> dict[str, int]:
        """As `Client.heads`."""
        return await self._history.heads(sessions)

    def stores_of(self, partition: int, host: str | None = None) -> PartitionStores:
        """The partition's stores, to read from: all that is committed when they are asked for the first time."""
        return PartitionStores(self._links, partition, host, self._silent_until)

    async def sessions(
        self, stores: PartitionStores, above: str = "", *, reserved: bool = False
    ) -> AsyncGenerator[Stretch, None]:
        """The sessions of a partition that have messages, in the order of their names, after the name `above`.

        Sessions that begin meanwhile may be missing. Those of handlers are left out, unless `reserved` asks for them.
        """

        def read(answer: Any) -> tuple[list[Stretch], str]:
            match answer:
                case [list(items), str(next_above)] if not next_above or next_above > above:
                    if all(type(item) is list and [*map(type, item)] == [str, int, int] for item in items):
                        return [Stretch(*item) for item in items], next_above
            raise ProtocolError("SESSIONS was answered in an unknown shape")

        while True:
            page, above = await stores.ask(read, Say.SESSIONS, above)
            for stretch in page:
                if reserved or not stretch.session.startswith(RESERVED):
                    yield stretch
            if not above:
                return
            if above.startswith(RESERVED) and not reserved:
                above = max(above, f"{RESERVED}\U0010ffff")

    async def edits(
        self, stores: PartitionStores, after: tuple[str, int], above: int | None = None
    ) -> tuple[list[Edit], tuple[str, int] | None]:
        """Some edits in force after this (session, revision), and the next `after`; None: these are all.

        They are of that session; with `above`, also of all later ones, but only in frames above that one.
        """

        def read(answer: Any) -> tuple[list[Edit], tuple[str, int] | None]:
            match answer:
                case [list(items), None | [str(), int()] as more]:
                    edits = [edit for edit in map(unpack_record, items) if isinstance(edit, Edit)]
                    return edits, (more[0], more[1]) if more else None
            raise ProtocolError("EDITS was answered in an unknown shape")

        return await stores.ask(read, Say.EDITS, *after, above)

    async def all_edits(self, stores: PartitionStores, after: tuple[str, int], above: int | None = None) -> AsyncIterator[Edit]:
        """As `edits`, to their end."""
        more: tuple[str, int] | None = after
        while more is not None:
            edits, more = await self.edits(stores, more, above)
            for edit in edits:
                yield edit

    async def runs(
        self, stores: PartitionStores, spans: AsyncIterator[Span], *, passes_over_gone: bool = False
    ) -> AsyncGenerator[list[Run], None]:
        """The runs of all spans, in order, about a page at a time. All sessions belong to the partition of `stores`.

        Raises `HistoryTrimmed` when some are gone, unless it passes over them.
        """
        limits = self._links.limits
        page_bytes = limits.history_bytes_max // PAGE_SHARE
        plan = Windows(page_bytes, limits.records_sessions_max, passes_over_gone=passes_over_gone)
        asked: deque[tuple[list[Window], asyncio.Task[Page]]] = deque()
        ahead, is_more = 1, True
        try:
            while True:
                while len(asked) < ahead:
                    while is_more and plan.wants_more:
                        span = await anext(spans, None)
                        is_more = span is not None
                        if span is not None:
                            plan.add(span)
                    if not (windows := plan.next()):
                        break
                    asked.append((windows, _ask(stores, windows)))
                if not asked:
                    return
                windows, answer = asked.popleft()
                taken, rest = plan.match(windows, await answer)
                if rest:
                    asked.appendleft((rest, _ask(stores, rest)))
                ahead = PAGES_AHEAD  # the size of messages is known now
                if taken:
                    yield taken
        finally:
            for _, answer in asked:
                answer.cancel()
            await asyncio.gather(*(answer for _, answer in asked), return_exceptions=True)


def _ask(stores: PartitionStores, windows: list[Window]) -> asyncio.Task[Page]:
    def read(answer: Any) -> Page:
        page = page_in(answer)
        if (problem := problem_of(windows, page)) is not None:
            raise Unavailable(problem)
        return page

    return asyncio.ensure_future(stores.ask(read, Say.RECORDS, [[*window.piece] for window in windows]))


async def each(spans: Iterable[Span]) -> AsyncIterator[Span]:
    """Spans that are known beforehand, for `Bulk.runs`."""
    for span in spans:
        yield span
