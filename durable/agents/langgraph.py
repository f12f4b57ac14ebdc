"""A checkpoint saver for LangGraph. ``checkpoint_entries`` describes its records.

To detect concurrent graph runs on one thread, each run has its own id. A graph run begins with `get_tuple`, which puts a `View`
into the run's config. The `View` holds the run's id and the last message number that the run has read. LangGraph passes the
config on to all writes of the graph run, and to its subgraphs.

LangGraph yields an interrupt while the graph run's writes are still queued, and passes checkpoints to the saver one at a time.
If a new graph run read the thread before those writes were stored, it would miss the interrupt and then conflict with the
writes. So a read waits for this process's pending writes to its thread. All savers of the process share this module's state,
because programs often create one saver per request.
"""

import asyncio
import os
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import lru_cache, partial
from time import monotonic, time
from typing import Any, NamedTuple
from weakref import WeakValueDictionary

from trilogue.client import Client, SyncClient, UsageError, extras, sync
from trilogue.durable.agents import checkpoint_entries
from trilogue.durable.agents.checkpoint_entries import CheckpointEntry, append, checkpoints, relocated, self_contained, split
from trilogue.durable.agents.threads import RecordSpan, Thread, ThreadRecord, View, new_id, run_on

POLL_S = 0.02  # Long enough to bridge the gap between the end of one queued write and the start of the next.
STALL_S_MAX = 5.0  # Stop waiting if writes stall this long: the reader may be blocking the event loop that runs them.
WAIT_S_MAX = 60.0
READS_OF_ACTIVE_RUN_MAX = 2
LOOP_ITERATIONS = 32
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
    from langgraph.checkpoint.base.id import uuid6
    from langgraph.checkpoint.serde.base import SerializerProtocol
except ModuleNotFoundError as error:
    error.add_note(f"TrilogueSaver needs more packages: {extras.install_advice('langgraph')}")
    raise

VIEW = "__trilogue_view"  # LangGraph excludes keys that start with two underscores from metadata.
CACHED_THREADS_MAX = 4096

type Work[Result] = Callable[[Client], Coroutine[Any, Any, Result]]
type Records = AsyncIterator[ThreadRecord]
type Histories = Mapping[str, DeltaChannelHistory]


class PendingWrites:
    """Tracks this process's in-flight writes to one LangGraph thread. Thread-safe."""

    def __init__(self) -> None:
        self._in_flight: set[object] = set()
        self._last_change = object()
        self._newest_id = ""

    @contextmanager
    def writing(self, checkpoint_id: str) -> Iterator[Callable[[], None]]:
        """Count a write as in flight until the block ends, or until the yielded function is called."""
        token = object()

        def finish() -> None:
            self._last_change = object()
            self._in_flight.discard(token)

        self._in_flight.add(token)
        self._newest_id = max(self._newest_id, checkpoint_id)
        self._last_change = token
        try:
            yield finish
        finally:
            if token in self._in_flight:
                finish()

    async def read_after[Result](self, read: Callable[[], Awaitable[Result]], id_of_now: Callable[[], str]) -> Result:
        """Repeat `read` until no write overlaps it, and return its last result.

        This does not wait for a graph run that is still making new checkpoints. Checkpoint ids increase with time, so such a
        run is recognized by an id above `id_of_now()`.
        """
        deadline = monotonic() + WAIT_S_MAX
        reads_of_active_run = 0
        is_busy = bool(self._in_flight)
        while True:
            if is_busy and not await self._drained(id_of_now(), deadline):
                reads_of_active_run += 1
            before = self._last_change
            result = await read()
            is_busy = bool(self._in_flight) or before is not self._last_change
            if not is_busy or reads_of_active_run >= READS_OF_ACTIVE_RUN_MAX or monotonic() > deadline:
                return result

    async def _drained(self, start_id: str, deadline: float) -> bool:
        """Wait for the pending writes to finish. Return False if they stall, or if their graph run is still active."""
        changed_at = monotonic()
        while self._newest_id <= start_id and monotonic() < min(deadline, changed_at + STALL_S_MAX):
            before = self._last_change
            await asyncio.sleep(POLL_S)
            if before is not self._last_change:
                changed_at = monotonic()
            elif not self._in_flight:
                return True
        return False


_by_session: WeakValueDictionary[str, PendingWrites] = WeakValueDictionary()
_lock = threading.Lock()


def pending_writes(session: str) -> PendingWrites:
    """Return the session's shared `PendingWrites`, which exists only while a read or a write uses it."""
    with _lock:
        return _by_session.setdefault(session, PendingWrites())


async def let_queued_writes_start() -> None:
    """Yield to the event loop, so that LangGraph starts its queued writes, also those from cleaning up an abandoned stream."""
    for _ in range(LOOP_ITERATIONS):
        await asyncio.sleep(0)


def _reset_after_fork() -> None:
    global _by_session, _lock
    _by_session = WeakValueDictionary()
    _lock = threading.Lock()


os.register_at_fork(after_in_child=_reset_after_fork)


class TrilogueSaver(BaseCheckpointSaver[int]):
    """A LangGraph checkpoint saver: ``builder.compile(checkpointer=TrilogueSaver(client))``.

    With a `SyncClient`, the saver supports all methods. With a `Client`, it supports only the async methods. A LangGraph thread
    is stored in the session `prefix + thread_id`. If a graph run finds that another run has written to its thread meanwhile,
    through any saver, it raises `ConflictingRetry` and stores nothing more. So does `update_state`, except with
    ``as_node="__copy__"`` or at a subgraph's checkpoint that you have chosen. Your own `put` is checked only if you have
    passed its config to `get_tuple`. A checkpoint from another kind of saver can be `put` and continued.

    `prune` and `delete_thread` remove checkpoints from the stores. `copy_thread` needs an empty target, so delete the target if
    it fails halfway. `delete_for_runs`, `list` without a thread, and transcripts are not supported.

    A large channel value is stored only when it changes, unless retention applies to the thread. With `whole_checkpoints=True`
    each checkpoint always stores all its values, so it survives any `Client.trim` of earlier messages.
    """

    def __init__(
        self,
        client: Client | SyncClient,
        *,
        serde: SerializerProtocol | None = None,
        prefix: str = "langgraph/",
        whole_checkpoints: bool = False,
    ) -> None:
        super().__init__(serde=serde)
        self._client = client
        self._prefix = prefix
        self._whole_checkpoints = whole_checkpoints
        self._shared = checkpoint_entries.SharedValues()
        self._threads = lru_cache(CACHED_THREADS_MAX)(Thread)
        self._loop: asyncio.AbstractEventLoop | None = None  # The client's loop, set by the first call.
        self._loop_thread = 0

    # ------------------------------------------------------------------ LangGraph's calls

    def get_tuple(self, config: RunnableConfig) -> CheckpointTuple | None:
        return self._wait(partial(self._get, config))

    async def aget_tuple(self, config: RunnableConfig) -> CheckpointTuple | None:
        return await self._after_queued_writes(partial(self._get, config))

    def list(
        self,
        config: RunnableConfig | None,
        *,
        filter: dict[str, Any] | None = None,
        before: RunnableConfig | None = None,
        limit: int | None = None,
    ) -> Iterator[CheckpointTuple]:
        yield from self._wait(partial(self._list, config, filter or {}, before, limit))

    async def alist(
        self,
        config: RunnableConfig | None,
        *,
        filter: dict[str, Any] | None = None,
        before: RunnableConfig | None = None,
        limit: int | None = None,
    ) -> AsyncIterator[CheckpointTuple]:
        for one in await self._after_queued_writes(partial(self._list, config, filter or {}, before, limit)):
            yield one

    def get_delta_channel_history(self, *, config: RunnableConfig, channels: Sequence[str]) -> Histories:
        return self._wait(partial(self._deltas, config, channels))

    async def aget_delta_channel_history(self, *, config: RunnableConfig, channels: Sequence[str]) -> Histories:
        return await run_on(self._client, partial(self._deltas, config, channels))

    def put(
        self, config: RunnableConfig, checkpoint: Checkpoint, metadata: CheckpointMetadata, new_versions: ChannelVersions
    ) -> RunnableConfig:
        with self._writing(config, checkpoint["id"], partial(self._of_checkpoint, checkpoint, metadata, new_versions)) as work:
            return self._wait(work)

    async def aput(
        self, config: RunnableConfig, checkpoint: Checkpoint, metadata: CheckpointMetadata, new_versions: ChannelVersions
    ) -> RunnableConfig:
        with self._writing(config, checkpoint["id"], partial(self._of_checkpoint, checkpoint, metadata, new_versions)) as work:
            return await run_on(self._client, work)

    def put_writes(self, config: RunnableConfig, writes: Sequence[tuple[str, Any]], task_id: str, task_path: str = "") -> None:
        with self._writing(config, get_checkpoint_id(config), partial(self._of_writes, writes, task_id, task_path)) as work:
            self._wait(work)

    async def aput_writes(
        self, config: RunnableConfig, writes: Sequence[tuple[str, Any]], task_id: str, task_path: str = ""
    ) -> None:
        with self._writing(config, get_checkpoint_id(config), partial(self._of_writes, writes, task_id, task_path)) as work:
            await run_on(self._client, work)

    def delete_thread(self, thread_id: str) -> None:
        self.prune([thread_id], strategy="delete")

    async def adelete_thread(self, thread_id: str) -> None:
        await self.aprune([thread_id], strategy="delete")

    def prune(self, thread_ids: Sequence[str], *, strategy: str = "keep_latest") -> None:
        self._wait(partial(self._prune, thread_ids, strategy))

    async def aprune(self, thread_ids: Sequence[str], *, strategy: str = "keep_latest") -> None:
        await self._after_queued_writes(partial(self._prune, thread_ids, strategy))

    def copy_thread(self, source_thread_id: str, target_thread_id: str) -> None:
        self._wait(partial(self._copy, source_thread_id, target_thread_id))

    async def acopy_thread(self, source_thread_id: str, target_thread_id: str) -> None:
        await self._after_queued_writes(partial(self._copy, source_thread_id, target_thread_id))

    def get_next_version(self, current: Any, channel: None = None) -> Any:
        """Return the next channel version. It is text if `current` is text, as in a thread that came from another saver."""
        if isinstance(current, str):
            return checkpoint_entries.next_text_version(current)
        return super().get_next_version(current, channel)

    async def _after_queued_writes[Result](self, work: Work[Result]) -> Result:
        await let_queued_writes_start()
        return await run_on(self._client, work)

    @contextmanager
    def _writing(
        self,
        config: RunnableConfig,
        checkpoint_id: str | None,
        serialize: Callable[[RunnableConfig], tuple[CheckpointEntry, set[str]]],
    ) -> Iterator[Work[RunnableConfig]]:
        """Yield a function that stores an entry.

        The write counts as pending even while the entry is being serialized, so reads in this process wait for it.
        """
        with pending_writes(self._prefix + _place(config).thread_id).writing(checkpoint_id or "") as finish:
            entry, unchanged = serialize(config)

            async def work(client: Client) -> RunnableConfig:
                try:
                    return await self._put(config, entry, unchanged, client)
                finally:
                    finish()  # Finish in the client's loop, because a synchronous read may be blocking the caller's loop.

            yield work

    def _wait[Result](self, work: Work[Result]) -> Result:
        if isinstance(self._client, SyncClient):
            return sync.with_client(self._client, work)
        if self._loop is None or not self._loop.is_running() or self._loop_thread == threading.get_ident():
            raise UsageError("this saver has a Client: use the async calls (ainvoke, aget_state), or give it a SyncClient")
        # The caller is a synchronous node of a graph that runs asynchronously.
        return asyncio.run_coroutine_threadsafe(work(self._client), self._loop).result()

    # ------------------------------------------------------------------ in the client's event loop

    def _thread(self, client: Client, thread_id: str) -> Thread:
        self._loop = asyncio.get_running_loop()
        self._loop_thread = threading.get_ident()
        return self._threads(client, f"{self._prefix}{thread_id}")

    async def _read[Result](self, thread: Thread, take: Callable[[Records], Awaitable[Result]]) -> tuple[Result, int]:
        """Call `Thread.read` after the writes that this process has queued are stored."""
        return await pending_writes(thread.session).read_after(partial(thread.read, take), lambda: str(uuid6()))

    async def _get(self, config: RunnableConfig, client: Client) -> CheckpointTuple | None:
        thread_id, ns = _place(config)
        wanted = get_checkpoint_id(config)
        parents = config["configurable"].get("checkpoint_map") or {}
        # For a subgraph (namespace "parent|node:task"), the search can stop at the parent checkpoint that started it.
        oldest = wanted or (parents.get(ns.rpartition(":")[0].rpartition("|")[0], "") if ":" in ns else "")

        thread = self._thread(client, thread_id)

        async def first(records: Records) -> tuple[CheckpointEntry | None, CheckpointEntry | None]:
            found = await anext((one async for one in checkpoints(records, ns, oldest) if not wanted or one.id == wanted), None)
            return found, found and await checkpoint_entries.Resolver(thread).complete(found)

        is_subgraph = ns and parents  # A subgraph writes with the `View` of the graph run that called it.
        for _ in range(2):  # Try twice, because a concurrent `prune` may move the channel values.
            (found, entry), n = await (thread.read(first) if is_subgraph else self._read(thread, first))
            if entry or not found:
                break
        else:
            raise _values_trimmed(thread_id)
        if not is_subgraph:
            config["configurable"][VIEW] = {self._prefix + thread_id: (new_id(), n)}
        if entry:
            self._shared.remember(thread, entry)
        return self._tuple(thread_id, entry) if entry else None

    async def _put(self, config: RunnableConfig, entry: CheckpointEntry, unchanged: set[str], client: Client) -> RunnableConfig:
        thread_id, ns = _place(config)
        view = config["configurable"].get(VIEW, {}).get(self._prefix + thread_id)
        mark = max([entry.id, *(config["configurable"].get("checkpoint_map") or {}).values()])
        thread = self._thread(client, thread_id)
        entry = await self._shared.share(client, thread, entry, unchanged)
        if span := await checkpoint_entries.append_for_run(thread, entry, View(*view) if view else None, mark):
            self._shared.remember(thread, entry._replace(references=checkpoint_entries.located(entry.references, span)))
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
        thread_id, wanted = _place(config).thread_id, get_checkpoint_id(config)
        below = get_checkpoint_id(before) if before else None
        thread = self._thread(client, thread_id)

        async def matching(records: Records) -> Sequence[CheckpointEntry]:
            found = []
            resolver = checkpoint_entries.Resolver(thread)
            async for one in checkpoints(records, config["configurable"].get("checkpoint_ns"), wanted or ""):
                if (not wanted or one.id == wanted) and (not below or one.id < below):
                    matches = all(self._load(one.metadata).get(key) == value for key, value in like.items())
                    if matches and (complete := await resolver.complete(one)):  # Skip checkpoints with trimmed values.
                        found.append(complete)
                    if limit is not None and len(found) >= limit:
                        break
            return found[:limit]

        entries, _ = await self._read(thread, matching)
        return (self._tuple(thread_id, one) for one in entries)

    async def _deltas(self, config: RunnableConfig, channels: Sequence[str], client: Client) -> Histories:
        """Collect `DeltaChannel` histories in one pass.

        The base class's implementation is not used, because it calls `get_tuple`, which would start a new graph run with a new
        `View`.
        """
        thread_id, ns = _place(config)
        thread = self._thread(client, thread_id)

        async def walk(records: Records) -> Histories:
            resolver = checkpoint_entries.Resolver(thread)
            found = {channel: DeltaChannelHistory(writes=[]) for channel in channels}
            wanted = get_checkpoint_id(config)
            is_ancestor = False
            left = set(channels)
            async for one in checkpoints(records, ns):
                if wanted and one.id != wanted:
                    continue
                if is_ancestor:
                    references = {name: reference for name, reference in one.references.items() if name in left}
                    if not (complete := await resolver.complete(one._replace(references=references))):
                        raise _values_trimmed(thread_id)
                    saved = self._tuple(thread_id, complete)
                    for channel in [*left]:
                        writes = [(task, name, value) for task, name, value in saved.pending_writes or () if name == channel]
                        found[channel]["writes"][:0] = writes
                        if channel in saved.checkpoint["channel_values"]:
                            found[channel]["seed"] = saved.checkpoint["channel_values"][channel]
                            left.remove(channel)
                wanted = one.parent
                is_ancestor = True
                if not (wanted and left):
                    break
            if is_ancestor and wanted and left and self._has_deltas(one):
                text = f"thread {thread_id!r} has lost checkpoints that {sorted(left)} are built from"
                raise UsageError(f"{text}: delete the thread, and use no retention with a DeltaChannel")
            return found

        histories, _ = await thread.read(walk)
        return histories

    async def _prune(self, thread_ids: Sequence[str], strategy: str, client: Client) -> None:
        if isinstance(thread_ids, str) or strategy not in ("keep_latest", "delete"):
            raise UsageError('prune takes a list of thread ids, and strategy="keep_latest" or "delete"')

        async def latest(thread_id: str, records: Records) -> Sequence[CheckpointEntry]:
            kept = []
            resolver = checkpoint_entries.Resolver(self._thread(client, thread_id))
            needed: dict[str, str | None] = {}  # by namespace
            async for one in checkpoints(records, None):
                if needed.get(one.ns, one.id) == one.id:
                    if complete := await resolver.complete(one):
                        kept.append(complete)
                    elif not one.ns:
                        raise _values_trimmed(thread_id)
                    needed[one.ns] = one.parent if complete and self._has_deltas(one) else None
            return kept[::-1]

        for thread_id in thread_ids:
            thread = self._thread(client, thread_id)
            kept, n = ((), None) if strategy == "delete" else await self._read(thread, partial(latest, thread_id))
            if n != 0:
                await append(thread, self_contained(kept, time()), View(new_id(), n), replaces=True)

    async def _copy(self, source_id: str, target_id: str, client: Client) -> None:
        async def whole(records: Records) -> Sequence[ThreadRecord]:
            return [record async for record in records if record.value]

        target = self._thread(client, target_id)
        there, n = await target.read(whole)
        if there:
            raise UsageError(f"thread {target_id!r} is not empty: delete it first, or copy to another one")
        view = View(new_id(), n)
        copies: dict[RecordSpan, RecordSpan] = {}
        source, _ = await self._read(self._thread(client, source_id), whole)
        for record in reversed(source):
            entries = [relocated(one, copies) for one in checkpoint_entries.entries_of(record)]
            copies[record.span] = await append(target, entries, view, mark=record.mark)

    # ------------------------------------------------------------------ serialization

    def _of_checkpoint(
        self, checkpoint: Checkpoint, metadata: CheckpointMetadata, new_versions: ChannelVersions, config: RunnableConfig
    ) -> tuple[CheckpointEntry, set[str]]:
        dump = self.serde.dumps_typed
        metadata = get_checkpoint_metadata(config, metadata)
        rest, references, values, unchanged = (
            (checkpoint, {}, {}, set[str]()) if self._whole_checkpoints else split(checkpoint, new_versions, dump)
        )
        ns = _place(config).ns
        parent = get_checkpoint_id(config)
        return CheckpointEntry(ns, checkpoint["id"], (), dump(rest), dump(metadata), parent, references, values), unchanged

    def _of_writes(
        self, writes: Sequence[tuple[str, Any]], task_id: str, path: str, config: RunnableConfig
    ) -> tuple[CheckpointEntry, set[str]]:
        dump = self.serde.dumps_typed
        rows = [(path, task_id, WRITES_IDX_MAP.get(name, k), name, dump(value)) for k, (name, value) in enumerate(writes)]
        return CheckpointEntry(_place(config).ns, config["configurable"]["checkpoint_id"], rows), set()

    def _tuple(self, thread_id: str, entry: CheckpointEntry) -> CheckpointTuple:
        rows: dict[tuple[str, int], Any] = {}
        # If a task repeats a write, the first result wins. For errors, interrupts and resumes, the last write wins.
        for row in entry.writes:
            _, task_id, index, _, _ = row
            if index < 0 or (task_id, index) not in rows:
                rows[task_id, index] = row
        checkpoint = self._load(entry.checkpoint)
        checkpoint_entries.unify_versions(checkpoint)
        for name, reference in entry.references.items():
            checkpoint["channel_values"][name] = self._load(entry.values[reference.digest])
        return CheckpointTuple(
            _config(thread_id, entry.ns, entry.id),
            checkpoint,
            self._load(entry.metadata),
            _config(thread_id, entry.ns, entry.parent) if entry.parent else None,
            [(task_id, channel, self._load(value)) for _, task_id, _, channel, value in sorted(rows.values())],
        )

    def _has_deltas(self, entry: CheckpointEntry) -> bool:
        """Whether this checkpoint has only the changes of a `DeltaChannel`, and so needs its parent to rebuild the value."""
        return bool(self._load(entry.metadata).get("counters_since_delta_snapshot"))

    def _load(self, value: Any) -> Any:
        return self.serde.loads_typed(tuple(value))


def _values_trimmed(thread_id: str) -> UsageError:
    text = f"retention or a trim has removed channel values that a checkpoint of thread {thread_id!r} refers to"
    return UsageError(f"{text}: delete the thread to use it again, and shorten threads with prune instead of trim")


class _Place(NamedTuple):
    thread_id: str
    ns: str


def _place(config: RunnableConfig) -> _Place:
    """Return the thread id and the checkpoint namespace of a config."""
    if "thread_id" not in config.get("configurable", {}):
        raise UsageError('this saver reads one thread at a time: pass {"configurable": {"thread_id": …}}')
    return _Place(str(config["configurable"]["thread_id"]), config["configurable"].get("checkpoint_ns") or "")


def _config(thread_id: str, ns: str, checkpoint_id: str) -> RunnableConfig:
    return {"configurable": {"thread_id": thread_id, "checkpoint_ns": ns, "checkpoint_id": checkpoint_id}}
