"""A checkpoint saver for LangGraph. A record of its thread is a list of `Entry`. Rules:

1. Each run is a writer. It begins with `get_tuple`, which notes a `View` in the run's config. LangGraph passes that config on
   to all writes of the run, and to its subgraphs.
2. A checkpoint is stored whole. The latest is the one that was stored last, whatever the clocks say.
3. A task's writes may be stored before their checkpoint. So a record is marked with the ids of the checkpoints that it is
   about, and a reader goes back until the mark is below the id that it looks for.
"""

from __future__ import annotations

import asyncio
import threading
from collections import defaultdict, deque
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator, Mapping, Sequence
from functools import lru_cache, partial
from typing import Any, NamedTuple

from trilogue.client import Client, SyncClient, UsageError
from trilogue.client.agents.threads import Record, Result, Thread, View, new_id, run_on
from trilogue.client.extras import install_advice
from trilogue.client.sync import with_client

try:
    from langchain_core.runnables import RunnableConfig
    from langgraph.checkpoint.base import (
        WRITES_IDX_MAP,
        BaseCheckpointSaver,
        ChannelVersions,
        Checkpoint,
        CheckpointMetadata,
        CheckpointTuple,
        DeltaChannelHistory,
        get_checkpoint_id,
        get_checkpoint_metadata,
    )
    from langgraph.checkpoint.serde.base import SerializerProtocol
except ModuleNotFoundError as error:
    error.add_note(f"TrilogueSaver needs more packages: {install_advice('agents')}")
    raise

VIEW = "__trilogue_view"  # LangGraph keeps keys with two underscores out of metadata
CACHED_THREADS_MAX = 4096

Work = Callable[[Client], Coroutine[Any, Any, Result]]
Records = AsyncIterator[Record]
Histories = Mapping[str, DeltaChannelHistory]


class Entry(NamedTuple):
    """A checkpoint, writes that are pending at it, or both. Values are as the serializer made them."""

    ns: str
    id: str
    writes: Sequence[Any]  # each is (task_path, task_id, index, channel, value)
    checkpoint: Any = None
    metadata: Any = None
    parent: str | None = None


class TrilogueSaver(BaseCheckpointSaver[int]):
    """``builder.compile(checkpointer=TrilogueSaver(client))``. A `SyncClient` serves all calls, a `Client` the async ones.

    A run raises `ConflictingRetry`, and stores nothing more, once another run has written to its thread, through this saver or
    any other. A thread is the session `prefix + thread_id`.
    """

    def __init__(
        self, client: Client | SyncClient, *, serde: SerializerProtocol | None = None, prefix: str = "langgraph/"
    ) -> None:
        super().__init__(serde=serde)
        self._client, self._prefix = client, prefix
        self._threads = lru_cache(CACHED_THREADS_MAX)(Thread)
        self._loop: asyncio.AbstractEventLoop | None = None  # the client's, known from the first call on
        self._loop_thread = 0

    # ------------------------------------------------------------------ LangGraph's calls

    def get_tuple(self, config: RunnableConfig) -> CheckpointTuple | None:
        return self._wait(partial(self._get, config))

    async def aget_tuple(self, config: RunnableConfig) -> CheckpointTuple | None:
        return await run_on(self._client, partial(self._get, config))

    def list(
        self, config: RunnableConfig | None, *, filter: dict[str, Any] | None = None, before: RunnableConfig | None = None,
        limit: int | None = None,
    ) -> Iterator[CheckpointTuple]:  # fmt: skip
        yield from self._wait(partial(self._list, config, filter or {}, before, limit))

    async def alist(
        self, config: RunnableConfig | None, *, filter: dict[str, Any] | None = None, before: RunnableConfig | None = None,
        limit: int | None = None,
    ) -> AsyncIterator[CheckpointTuple]:  # fmt: skip
        for one in await run_on(self._client, partial(self._list, config, filter or {}, before, limit)):
            yield one

    def get_delta_channel_history(self, *, config: RunnableConfig, channels: Sequence[str]) -> Histories:
        return self._wait(partial(self._deltas, config, channels))

    async def aget_delta_channel_history(self, *, config: RunnableConfig, channels: Sequence[str]) -> Histories:
        return await run_on(self._client, partial(self._deltas, config, channels))

    def put(
        self, config: RunnableConfig, checkpoint: Checkpoint, metadata: CheckpointMetadata, new_versions: ChannelVersions
    ) -> RunnableConfig:
        return self._wait(partial(self._put, config, self._of_checkpoint(config, checkpoint, metadata)))

    async def aput(
        self, config: RunnableConfig, checkpoint: Checkpoint, metadata: CheckpointMetadata, new_versions: ChannelVersions
    ) -> RunnableConfig:
        return await run_on(self._client, partial(self._put, config, self._of_checkpoint(config, checkpoint, metadata)))

    def put_writes(self, config: RunnableConfig, writes: Sequence[tuple[str, Any]], task_id: str, task_path: str = "") -> None:
        self._wait(partial(self._put, config, self._of_writes(config, writes, task_id, task_path)))

    async def aput_writes(
        self, config: RunnableConfig, writes: Sequence[tuple[str, Any]], task_id: str, task_path: str = ""
    ) -> None:
        await run_on(self._client, partial(self._put, config, self._of_writes(config, writes, task_id, task_path)))

    def delete_thread(self, thread_id: str) -> None:
        self.prune([thread_id], strategy="delete")

    async def adelete_thread(self, thread_id: str) -> None:
        await self.aprune([thread_id], strategy="delete")

    def prune(self, thread_ids: Sequence[str], *, strategy: str = "keep_latest") -> None:
        self._wait(partial(self._prune, thread_ids, strategy))

    async def aprune(self, thread_ids: Sequence[str], *, strategy: str = "keep_latest") -> None:
        await run_on(self._client, partial(self._prune, thread_ids, strategy))

    def copy_thread(self, source_thread_id: str, target_thread_id: str) -> None:
        self._wait(partial(self._copy, source_thread_id, target_thread_id))

    async def acopy_thread(self, source_thread_id: str, target_thread_id: str) -> None:
        await run_on(self._client, partial(self._copy, source_thread_id, target_thread_id))

    def _wait(self, work: Work[Result]) -> Result:
        if isinstance(self._client, SyncClient):
            return with_client(self._client, work)
        if self._loop is None or not self._loop.is_running() or self._loop_thread == threading.get_ident():
            raise UsageError("this saver has a Client: use the async calls (ainvoke, aget_state), or give it a SyncClient")
        return asyncio.run_coroutine_threadsafe(work(self._client), self._loop).result()  # a sync node of an async run

    # ------------------------------------------------------------------ in the client's event loop

    def _thread(self, client: Client, thread_id: str) -> Thread:
        self._loop, self._loop_thread = asyncio.get_running_loop(), threading.get_ident()
        return self._threads(client, f"{self._prefix}{thread_id}")

    async def _get(self, config: RunnableConfig, client: Client) -> CheckpointTuple | None:
        (thread_id, ns), wanted = _place(config), get_checkpoint_id(config)
        parents = config["configurable"].get("checkpoint_map") or {}
        # The namespace "parent|node:task" is not older than the parent's checkpoint that has made the task.
        oldest = wanted or (parents.get(ns.rpartition(":")[0].rpartition("|")[0], "") if ":" in ns else "")

        async def first(records: Records) -> Entry | None:
            return await anext((one async for one in _checkpoints(records, ns, oldest) if not wanted or one.id == wanted), None)

        entry, n = await self._thread(client, thread_id).read(first)
        if not (ns and parents):  # a subgraph writes as the run that has called it
            config["configurable"][VIEW] = {self._prefix + thread_id: (new_id(), n)}
        return self._tuple(thread_id, entry) if entry else None

    async def _put(self, config: RunnableConfig, entry: Entry, client: Client) -> RunnableConfig:
        thread_id, ns = _place(config)
        view = config["configurable"].get(VIEW, {}).get(self._prefix + thread_id)
        mark = max([entry.id, *(config["configurable"].get("checkpoint_map") or {}).values()])
        await self._thread(client, thread_id).append([entry], View(*view) if view else None, mark=mark)
        return _config(thread_id, ns, entry.id)

    async def _list(
        self,
        config: RunnableConfig | None,
        like: dict[str, Any],
        before: RunnableConfig | None,
        limit: int | None,
        client: Client,
    ) -> Iterator[CheckpointTuple]:
        config = config or {}
        thread_id, wanted, below = _place(config)[0], get_checkpoint_id(config), get_checkpoint_id(before) if before else None

        async def matching(records: Records) -> Sequence[Entry]:
            found = []
            async for one in _checkpoints(records, config["configurable"].get("checkpoint_ns"), wanted or ""):
                if (not wanted or one.id == wanted) and (not below or one.id < below):
                    if all(self._load(one.metadata).get(key) == value for key, value in like.items()):
                        found.append(one)
                    if limit is not None and len(found) >= limit:
                        break
            return found[:limit]

        entries, _ = await self._thread(client, thread_id).read(matching)
        return (self._tuple(thread_id, one) for one in entries)

    async def _deltas(self, config: RunnableConfig, channels: Sequence[str], client: Client) -> Histories:
        """In one pass. The inherited walk calls `get_tuple` for each ancestor, and that would renew the run's view."""
        thread_id, ns = _place(config)

        async def walk(records: Records) -> Histories:
            found = {channel: DeltaChannelHistory(writes=[]) for channel in channels}
            wanted, is_ancestor, left = get_checkpoint_id(config), False, set(channels)
            async for one in _checkpoints(records, ns):
                if wanted and one.id != wanted:
                    continue
                if is_ancestor:
                    saved = self._tuple(thread_id, one)
                    for channel in [*left]:
                        found[channel]["writes"][:0] = [write for write in saved.pending_writes or () if write[1] == channel]
                        if channel in saved.checkpoint["channel_values"]:
                            found[channel]["seed"] = saved.checkpoint["channel_values"][channel]
                            left.remove(channel)
                wanted, is_ancestor = one.parent, True
                if not (wanted and left):
                    break
            if is_ancestor and wanted and left and self._has_deltas(one):
                text = f"thread {thread_id!r} has lost checkpoints that {sorted(left)} are built from"
                raise UsageError(f"{text}: delete the thread, and use no retention with a DeltaChannel")
            return found

        return (await self._thread(client, thread_id).read(walk))[0]

    async def _prune(self, thread_ids: Sequence[str], strategy: str, client: Client) -> None:
        if isinstance(thread_ids, str) or strategy not in ("keep_latest", "delete"):
            raise UsageError('prune takes a list of thread ids, and strategy="keep_latest" or "delete"')

        async def latest(records: Records) -> Sequence[Entry]:
            kept = []
            needed: dict[str, str | None] = {}  # by namespace
            async for one in _checkpoints(records, None):
                if needed.get(one.ns, one.id) == one.id:
                    kept.append(one)
                    needed[one.ns] = one.parent if self._has_deltas(one) else None
            return kept[::-1]

        for thread_id in thread_ids:
            thread = self._thread(client, thread_id)
            kept, n = ((), None) if strategy == "delete" else await thread.read(latest)
            if n != 0:
                await thread.append(kept, View(new_id(), n), replaces=True)

    async def _copy(self, source_id: str, target_id: str, client: Client) -> None:
        async def whole(records: Records) -> Sequence[Record]:
            return [record async for record in records if record.value]

        target = self._thread(client, target_id)
        there, n = await target.read(whole)
        if there:
            raise UsageError(f"thread {target_id!r} is not empty: delete it first, or copy to another one")
        view = View(new_id(), n)
        for record in reversed((await self._thread(client, source_id).read(whole))[0]):
            await target.append(record.value, view, mark=record.mark)

    # ------------------------------------------------------------------ to entries, and back

    def _of_checkpoint(self, config: RunnableConfig, checkpoint: Checkpoint, metadata: CheckpointMetadata) -> Entry:
        dump, metadata = self.serde.dumps_typed, get_checkpoint_metadata(config, metadata)
        return Entry(_place(config)[1], checkpoint["id"], (), dump(checkpoint), dump(metadata), get_checkpoint_id(config))

    def _of_writes(self, config: RunnableConfig, writes: Sequence[tuple[str, Any]], task_id: str, path: str) -> Entry:
        dump = self.serde.dumps_typed
        rows = [(path, task_id, WRITES_IDX_MAP.get(name, k), name, dump(value)) for k, (name, value) in enumerate(writes)]
        return Entry(_place(config)[1], config["configurable"]["checkpoint_id"], rows)

    def _tuple(self, thread_id: str, entry: Entry) -> CheckpointTuple:
        rows: dict[tuple[str, int], Any] = {}
        for row in entry.writes:  # a task's first result counts, and its last error, interrupt or resume
            _, task_id, index, _, _ = row
            if index < 0 or (task_id, index) not in rows:
                rows[task_id, index] = row
        return CheckpointTuple(
            _config(thread_id, entry.ns, entry.id),
            self._load(entry.checkpoint),
            self._load(entry.metadata),
            _config(thread_id, entry.ns, entry.parent) if entry.parent else None,
            [(task_id, channel, self._load(value)) for _, task_id, _, channel, value in sorted(rows.values())],
        )

    def _has_deltas(self, entry: Entry) -> bool:
        """Whether a DeltaChannel needs this checkpoint's parent."""
        return bool(self._load(entry.metadata).get("counters_since_delta_snapshot"))

    def _load(self, value: Any) -> Any:
        return self.serde.loads_typed(tuple(value))


async def _checkpoints(records: Records, ns: str | None, oldest: str = "") -> AsyncIterator[Entry]:
    """The checkpoints of one namespace, or of all, each with all its writes: from the latest back to the id `oldest`."""
    writes: defaultdict[tuple[str, str], list[Any]] = defaultdict(list)
    waiting: deque[Entry] = deque()  # earlier records may have writes for these
    seen = set()
    async for record in records:
        while waiting and record.mark < waiting[0].id:
            one = waiting.popleft()
            yield one._replace(writes=writes.pop((one.ns, one.id)))
        if record.mark < oldest:
            break
        for one in map(Entry._make, reversed(record.value)):
            if ns in (None, one.ns):
                writes[one.ns, one.id][:0] = one.writes
                if one.checkpoint and (one.ns, one.id) not in seen:
                    seen.add((one.ns, one.id))
                    waiting.append(one)
    for one in waiting:
        yield one._replace(writes=writes[one.ns, one.id])


def _place(config: RunnableConfig) -> tuple[str, str]:
    """The thread's id and the namespace."""
    if "thread_id" not in config.get("configurable", {}):
        raise UsageError('this saver reads one thread at a time: give {"configurable": {"thread_id": …}}')
    return str(config["configurable"]["thread_id"]), config["configurable"].get("checkpoint_ns") or ""


def _config(thread_id: str, ns: str, checkpoint_id: str) -> RunnableConfig:
    return {"configurable": {"thread_id": thread_id, "checkpoint_ns": ns, "checkpoint_id": checkpoint_id}}
