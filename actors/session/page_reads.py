"""Reads pages of history from a store.

The short pages that are wanted in one iteration of the event loop share a request, because a request costs both processes much
more than such a page. A store answers as many as fit, and the others are requested again. If a shared request fails, each page
is requested alone, so that damage in one session fails no read of another. That does not apply if the stores are behind,
because more requests would only add to their load.
"""

import asyncio
from typing import Final

from trilogue import wire
from trilogue.actors.protocol.delivery.fan_out import SHORT_PAGE_MESSAGES_MAX
from trilogue.actors.protocol.errors import TrilogueError
from trilogue.actors.protocol.format.headers import compared_headers
from trilogue.actors.protocol.format.records import ERASED
from trilogue.actors.replication.replicated_log import ReplicatedLog, StoresBehind
from trilogue.actors.runtime.process import spawn

HEADERS_PAGE_BYTES: Final = 256 * 1024
SHARED_PAGES_MAX: Final = 64  # Larger groups gain little, and keep the SessionActor idle while the store reads them.

type _Waiting = tuple[wire.PageRange, asyncio.Future[list[wire.HistoryPage]]]
"""A reader gets its page in a list. An empty one tells it to ask alone."""


class PageReads:
    """Reads one partition's committed frames."""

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
