"""Reads and writes a `Thread`. In a handler's own code, these are steps. Rules:

1. A read records only where the thread ended, and a replay reads up to there. If that is trimmed, it gets the current records.
2. An append has a key, so it is stored once even if its step is repeated.
3. A recorded read cannot be brought up to date. So after the handler has failed, its next attempt appends behind other writers.
4. A replay need not reach the reads and the replacing appends, because the SDK skips a compaction after a recorded response.
"""

from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass, field
from functools import lru_cache, partial
from itertools import count, takewhile
from typing import Any, Final
from weakref import WeakKeyDictionary

from trilogue.client import Client, SyncClient
from trilogue.durable.agents.run_ids import digest
from trilogue.durable.agents.runs import step
from trilogue.durable.agents.threads import AppendKey, Thread, ThreadHead, ThreadRecord, View, run_on
from trilogue.durable.handlers.context import Context
from trilogue.durable.replay.loop_hooks import running_context
from trilogue.durable.replay.once import OwnWork, Steps

type Take[T] = Callable[[AsyncIterator[ThreadRecord]], Awaitable[T]]


@dataclass
class _Progress:
    """What one attempt has done with a thread."""

    counts: Counter[str] = field(default_factory=Counter)
    n: int | None = None  # The last message number that it has recorded.
    read_attempt: int = 0  # The attempt that recorded its last read.


_progress: Final = WeakKeyDictionary[Steps, dict[str, _Progress]]()


class SteppedThread:
    """A thread that can be used in any event loop."""

    def __init__(self, client: Client | SyncClient, session: str) -> None:
        self._client = client
        self._session = session
        self._thread = lru_cache(1)(partial(Thread, session=session))

    async def read[T](self, take: Take[T], writer: str) -> tuple[T, View]:
        """Return the result of `take`, and the writer's view. In a replay, the view has the recorded writer."""
        if (ctx := running_context()) is None:
            result, end = await self._read_at(None, take)
            return result, View(writer, end.n)
        results: list[T] = []

        async def record() -> list[Any]:
            result, end = await self._read_at(None, take)
            results.append(result)
            return [end.seq, end.n, writer, ctx.attempt]

        progress = self._progress_in(ctx)
        seq, n, recorded_writer, progress.read_attempt = await step(ctx, self._next_name(progress, "read"), OwnWork(record))
        progress.n = n
        return results.pop() if results else (await self._read_at(seq, take))[0], View(recorded_writer, n)

    async def append(self, value: object, view: View, *, replaces: bool) -> int:
        """Store a record, and return the number of its last message. Raises `ConflictingRetry`."""
        if (ctx := running_context()) is None:
            return await self._append(value, view, replaces, None)
        progress = self._progress_in(ctx)
        if progress.n is None:
            await self.read(_nothing, view.writer)
        if ctx.attempt > progress.read_attempt and not view.exact:
            view = view._replace(n=None)
        name = self._next_name(progress, "replace" if replaces else "append")
        key = AppendKey(digest(ctx._call.position_key(), ctx._call.event.at_us, name), progress.n or 0)
        n: int = await step(ctx, name, OwnWork(partial(self._append, value, view, replaces, key)))
        progress.n = n
        return n

    def has_replaced(self) -> bool:
        """Return whether this is a replay whose next replacing append is recorded, so that its value does not matter."""
        if (ctx := running_context()) is None:
            return False
        steps: Steps = ctx._call.steps()
        return steps.has_begun(self._name("replace", self._progress_in(ctx).counts["replace"] + 1))

    async def _read_at[T](self, seq: int | None, take: Take[T]) -> tuple[T, ThreadHead]:
        return await run_on(self._client, lambda client: self._thread(client).read_at(seq, take))

    async def _append(self, value: object, view: View, replaces: bool, key: AppendKey | None) -> int:
        return (
            await run_on(self._client, lambda client: self._thread(client).append(value, view, replaces=replaces, key=key))
        ).n

    def _progress_in(self, ctx: Context) -> _Progress:
        steps: Steps = ctx._call.steps()
        threads = _progress.setdefault(steps, {})
        if self._session not in threads:
            threads[self._session] = _Progress()
            for action in ("read", "replace"):  # A replay need not reach these.
                for name in takewhile(steps.has_begun, map(partial(self._name, action), count(1))):
                    steps.attempt.premises.unreached.pop(name, None)
        return threads[self._session]

    def _next_name(self, progress: _Progress, action: str) -> str:
        progress.counts[action] += 1
        return self._name(action, progress.counts[action])

    def _name(self, action: str, number: int) -> str:
        return f"history {action} {number} of {digest(self._session)}"


async def _nothing(_: AsyncIterator[ThreadRecord]) -> None:
    pass
