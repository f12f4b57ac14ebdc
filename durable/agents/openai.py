"""The adapter of the OpenAI Agents SDK: `run_agent`, which ``openai_runner`` implements, and a `Session`.

The session is stored as a `Thread`. A record is a list of JSON items, or None for a `pop_item`.

In the SDK, *compaction* replaces a conversation's items with a summary. The SDK's compacting wrapper looks for three private
methods on the session that it wraps. Without these methods, the SDK clears the wrapped session and then adds the summary, which
is not atomic and ignores concurrent writes. `TrilogueSession` has the methods, so a compaction is one conditional write of a
record that replaces all earlier ones.
"""

import json
from collections import deque
from collections.abc import AsyncIterator, Callable
from contextvars import ContextVar
from functools import partial
from itertools import dropwhile
from typing import TYPE_CHECKING, Any, NamedTuple

from trilogue.client import Client, ConflictingRetry, SyncClient, UsageError, extras
from trilogue.commits.calls.call_messages import check_name
from trilogue.durable.agents.runs import with_context
from trilogue.durable.agents.threads import SteppedThread, ThreadRecord, View, new_id
from trilogue.durable.handlers.context import Context
from trilogue.durable.replay.once import in_step

if TYPE_CHECKING:
    from agents import Agent, RunResult, SessionSettings, TResponseInputItem
    from agents.memory.session import _CompactionSnapshot

__all__ = ["run_agent", "with_context", "TrilogueSession"]

COMPACTION_ATTEMPTS_MAX = 3


async def run_agent(
    ctx: Context,
    agent: "Agent[Any]",  # noqa: UP037
    input: str | list[Any],
    *,
    name: str | None = None,
    stream: bool = True,
    **options: Any,
) -> "RunResult":  # noqa: UP037
    """Run an agent durably, within an actor's method or a handler. `options` are those of the SDK's `Runner.run`.

    Each call of a model, a tool or a guardrail is a step, also after a handoff and in an agent that is a tool. Once its result
    is stored, no crash repeats it. A tool that has `with_context` is not a step, and can wait.

    With `stream`, the text of the responses is emitted as call events ``{"text": …}``. Plain handlers and agents that are
    tools emit nothing. Text that a guardrail may block is emitted only once that has passed.

    A replay finds the run by its `name`, which must be unique within the call, or else by its agent's name and its input. A
    changed input parks the call, but the instructions and the model may change.

    A response is recorded only if its stream is complete. A stream that loses its connection or times out is requested again,
    and its text is discarded. If it ends early or has an error event, the whole response is requested instead. These repeats
    need OpenAI's client, and count against its `max_retries`. The whole response is also requested if a server refuses to
    stream, with status 400 or 422. A stream that ends as failed or incomplete raises `ModelBehaviorError`. Streams are asked
    for their usage, unless ``ModelSettings(include_usage=False)``. The `on_stream` of an agent as a tool gets whole responses.

    Raises the SDK's errors, and `UsageError` for what a replay could not repeat, such as another kind of session.
    """
    try:
        from trilogue.durable.agents import openai_runner
    except ImportError as error:
        raise ImportError(f"run_agent needs the extra `agents` ({error}): {extras.install_advice('agents')}") from error
    if not isinstance(ctx, Context):
        raise UsageError(f"run_agent takes the method's Context first, not {type(ctx).__name__}")
    if in_step.get():
        advice = "call it outside `ctx.once`, or give the tool that calls it @with_context"
        raise UsageError(f"run_agent makes its own steps: {advice}")
    streams = stream and ctx._call.runner is not None
    return await openai_runner.run(ctx, agent, input, name if name is None else check_name("run", name), streams, options)


class _Summary(NamedTuple):
    session: TrilogueSession
    items: list[str]


_summary: ContextVar[_Summary | None] = ContextVar("summary", default=None)
"""While this is set, its session's `add_items` collects items in its list instead of storing them."""


class TrilogueSession:
    """An OpenAI Agents SDK session: ``await Runner.run(agent, "hello", session=TrilogueSession("user-7", client))``.

    `client` is an open `Client` or `SyncClient`. Concurrent agent runs must use separate `TrilogueSession` objects.
    `add_items` and `pop_item` raise `ConflictingRetry`, and change nothing, if another object has written since the last
    `get_items`.

    The items are stored in the session `prefix + session_id`. They are cached as long as they fit into `cache_bytes_max`, so
    that a read fetches only the new items.

    In an actor's method or a handler, each read and write is a step: a replay sees the same items, and adds none twice.
    """

    _records_steps = True

    def __init__(
        self,
        session_id: str,
        client: Client | SyncClient,
        *,
        session_settings: "SessionSettings | dict[str, Any] | None" = None,  # noqa: UP037
        prefix: str = "openai/",
        cache_bytes_max: int = 16 * 1024 * 1024,
    ) -> None:
        self.session_id = session_id
        self.session_settings = _as_settings(session_settings)
        self._cache_bytes_max = cache_bytes_max
        self._thread = SteppedThread(client, prefix + session_id)
        self._view = View(new_id(), None)
        self._cache: tuple[int, list[str]] = 0, []  # The seq of the last cached record, and all items up to that record.
        # The message number of this object's last write. A compaction's summary is assumed to cover the items up to that write.
        # If this is None, the summary is assumed to cover the items that the SDK read for the compaction.
        self._last_change_n: int | None = None
        self._not_summarized: list[str] = []  # Other clients' items that were kept when the history was last summarized.
        self._compaction_read_n: int | None = None
        self._last_reads_n: deque[int] = deque(maxlen=2)

    async def get_items(self, limit: int | None = None) -> "list[TResponseInputItem]":  # noqa: UP037
        """Return all items, or the newest `limit` items, oldest first."""
        if limit is None and (settings := _as_settings(self.session_settings)) is not None:
            limit = settings.limit
        items, self._view = await self._read(limit)
        self._last_reads_n.append(self._view.n or 0)
        return items

    async def add_items(self, items: "list[TResponseInputItem]") -> None:  # noqa: UP037
        """Append the items atomically."""
        if (summary := _summary.get()) and summary.session is self:
            summary.items.extend(json.dumps(item) for item in items)
        elif items:
            await self._append([json.dumps(item) for item in items], self._view)

    async def pop_item(self) -> "TResponseInputItem | None":  # noqa: UP037
        """Remove and return the newest item. Its bytes stay in the stores until `clear_session`."""
        items, now = await self._read(1)
        if not items:
            return None
        await self._append(None, now if self._view.n is None else self._view)
        return items[0]

    async def clear_session(self) -> None:
        """Permanently delete all items, including those that other clients added."""
        await self._append([], View(self._view.writer, None), replaces=True)
        self._cache = 0, []

    # ------------------------------------------------------------------ the SDK's compaction

    async def _read_compaction_items(self, limit: int | None) -> tuple[list[TResponseInputItem], bool, None]:
        """Return the items to summarize, whether they are all, and no test of expiry. The SDK's cache may be stale."""
        view = self._view
        items = await self.get_items(limit)
        # The running agent has not seen these items, so its next write must still be checked against its own last read.
        self._compaction_read_n = self._view.n
        self._view = view
        return items, limit is not None and len(items) < limit, None

    async def _get_compaction_snapshot(
        self, limit: int, *, prune_prefix: Callable[[TResponseInputItem], bool] | None = None
    ) -> _CompactionSnapshot | None:
        """For automatic compaction, return the newest items and a function that replaces them if the thread is unchanged."""
        from agents.memory.session import _CompactionSnapshot

        if any(getattr(type(self), name) is not getattr(TrilogueSession, name) for name in ("get_items", "add_items")):
            return None  # A subclass may transform items, so make the SDK use `_atomic_replace_items` instead.
        newest, view = await self._read(limit + 1)
        items = newest[max(len(newest) - limit, 0) :]

        async def replace_suffix(start: int, output: list[TResponseInputItem]) -> bool:
            current, _ = await self._read(None)
            kept = current[: max(len(current) - len(items) + start, 0)]
            if prune_prefix is not None:
                kept = [*dropwhile(prune_prefix, kept)]
            try:
                await self._append([json.dumps(item) for item in kept + output], view._replace(exact=True), replaces=True)
            except ConflictingRetry:
                return False
            return True

        return _CompactionSnapshot(items, len(newest) <= limit, replace_suffix)

    async def _atomic_replace_items(self, items: list[TResponseInputItem]) -> bool:
        """For manual compaction, store the summary, followed by other clients' items that the summary might not cover.

        Raises `ConflictingRetry`, and changes nothing, if another client has removed or compacted items meanwhile.
        """
        summary: list[str] = []
        token = _summary.set(_Summary(self, summary))
        try:
            await self.add_items(items)  # Go through `add_items`, because a subclass may transform the items.
        finally:
            _summary.reset(token)
        # Find the last message that the summary covers. Of the SDK's last two reads, the first was for the summary. The second
        # only made a copy for a rollback.
        candidates = self._last_change_n, self._compaction_read_n, *self._last_reads_n
        covered_n = next((n for n in candidates if n is not None), 0)
        has_written = self._last_change_n is not None
        earlier = self._not_summarized
        for _ in range(COMPACTION_ATTEMPTS_MAX):
            added, view = await self._thread.read(partial(_added_after, covered_n), self._view.writer)
            if added is None and not self._thread.has_replaced():
                break
            try:
                await self._append(summary + earlier + (added or []), view._replace(exact=True), replaces=True)
            except ConflictingRetry:
                continue
            if has_written:
                self._not_summarized = earlier + (added or [])
            else:
                self._last_change_n = None
                self._not_summarized = []
            return True
        text = f"another writer has changed session {self.session_id!r} since the items were summarized"
        raise ConflictingRetry(f"{text}: the summary was not stored. Compact again after the next turn")

    # ------------------------------------------------------------------ the thread

    async def _append(self, value: list[str] | None, view: View, replaces: bool = False) -> None:
        self._last_change_n = await self._thread.append(value, view, replaces=replaces)
        self._not_summarized = []

    async def _read(self, limit: int | None) -> tuple[list[TResponseInputItem], View]:
        texts, view = await self._thread.read(partial(self._newest, limit), self._view.writer)
        return [json.loads(text) for text in reversed(texts)], view

    async def _newest(self, limit: int | None, records: AsyncIterator[ThreadRecord]) -> list[str]:
        cached_seq, cached = self._cache
        texts: list[str] = []
        newest_seq = popped = 0
        async for record in records:
            seq = record.span.first
            newest_seq = newest_seq or seq
            added = cached if seq == cached_seq else record.value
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


async def _added_after(n: int, records: AsyncIterator[ThreadRecord]) -> list[str] | None:
    """Return the items that were appended after message number `n`, or None if items were also popped or replaced."""
    added: list[str] = []
    async for record in records:
        if record.n <= n:
            break
        if record.replaces or record.value is None:
            return None
        added[:0] = record.value
    return added


def _as_settings(settings: SessionSettings | dict[str, Any] | None) -> SessionSettings | None:
    """Convert a dict as the SDK's own sessions do. An unknown key raises `TypeError`."""
    if not isinstance(settings, dict):
        return settings
    from agents.memory.session_settings import coerce_session_settings

    return coerce_session_settings(settings)
