"""A `Session` of the OpenAI Agents SDK. A record of its thread is a list of items, each as JSON; None takes one item back."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from functools import lru_cache, partial
from typing import TYPE_CHECKING

from trilogue.client import Client, SyncClient
from trilogue.client.agents.threads import Record, Thread, View, new_id, run_on

if TYPE_CHECKING:
    from agents import SessionSettings, TResponseInputItem


class TrilogueSession:
    """``await Runner.run(agent, "hello", session=TrilogueSession("user-7", client))``, with an open client of either kind.

    Each object is one writer: give each of the runs that overlap its own. `add_items` and `pop_item` raise `ConflictingRetry`,
    and change nothing, if another writer has written since this object's last `get_items`.

    The items are in the session `prefix + session_id`. While they fit into `cache_bytes_max`, only new ones are read.
    """

    def __init__(
        self,
        session_id: str,
        client: Client | SyncClient,
        *,
        session_settings: SessionSettings | None = None,
        prefix: str = "openai/",
        cache_bytes_max: int = 16 * 1024 * 1024,
    ) -> None:
        self.session_id, self.session_settings = session_id, session_settings
        self._client, self._cache_bytes_max = client, cache_bytes_max
        self._thread = lru_cache(1)(partial(Thread, session=prefix + session_id))
        self._view = View(new_id(), None)
        self._cache: tuple[int, list[str]] = 0, []  # a record's seq, and all items up to it

    async def get_items(self, limit: int | None = None) -> list[TResponseInputItem]:
        """All items, or the newest `limit`; the oldest first."""
        if limit is None and self.session_settings is not None:
            limit = self.session_settings.limit
        items, self._view = await self._read(limit)
        return items

    async def add_items(self, items: list[TResponseInputItem]) -> None:
        """Append all of these items, or none."""
        if items:
            await self._append([json.dumps(item) for item in items], self._view)

    async def pop_item(self) -> TResponseInputItem | None:
        """Take the newest item back, and return it. Its bytes stay in the stores until `clear_session`."""
        items, now = await self._read(1)
        if not items:
            return None
        await self._append(None, now if self._view.n is None else self._view)
        return items[0]

    async def clear_session(self) -> None:
        """Remove all items for good, whoever wrote them."""
        await self._append([], View(self._view.writer, None), replaces=True)
        self._cache = 0, []

    async def _append(self, value: list[str] | None, view: View, replaces: bool = False) -> None:
        await run_on(self._client, lambda client: self._thread(client).append(value, view, replaces=replaces))

    async def _read(self, limit: int | None) -> tuple[list[TResponseInputItem], View]:
        texts, n = await run_on(self._client, lambda client: self._thread(client).read(partial(self._newest, limit)))
        return [json.loads(text) for text in reversed(texts)], View(self._view.writer, n)

    async def _newest(self, limit: int | None, records: AsyncIterator[Record]) -> list[str]:
        """The items, the newest first."""
        cached_seq, cached = self._cache
        texts: list[str] = []
        newest_seq = popped = 0
        async for seq, _, value in records:
            newest_seq = newest_seq or seq
            added = cached if seq == cached_seq else value
            if added is None:
                popped += 1
            else:
                texts += added[::-1][popped:]
                popped = max(popped - len(added), 0)
            if limit is not None and len(texts) >= limit:
                return texts[: max(limit, 0)]
            if seq == cached_seq:
                break
        if sum(map(len, texts)) <= self._cache_bytes_max:
            self._cache = newest_seq, texts[::-1]
        return texts
