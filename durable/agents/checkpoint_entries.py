"""The records of a LangGraph thread. Each record is a list of `CheckpointEntry`.

- The latest checkpoint is the one that was stored last, regardless of timestamps.
- The writes of a LangGraph task belong to a checkpoint, but may be stored before that checkpoint. So each record has a `mark`:
  the highest checkpoint id that this or any earlier record refers to. To find all writes of a checkpoint, a reader scans
  backwards until `mark` is below that checkpoint's id.
- A large channel value is stored outside its checkpoint, in the same record. The checkpoint has a `Reference` to the value. A
  later checkpoint may refer to the same copy. A reference names the record that has the bytes, never another reference.
- A record with references has format 2. Any other record has format 1, in which an entry has no fields after `parent`.
- LangGraph yields an interrupt before storing it, so the resuming graph run may start to write before the interrupt is stored.
  An interrupt changes no state, so this race does not count as a conflict.

A checkpoint can *share* a channel value (a field of the graph's state), which means that it refers to its parent checkpoint's
copy.

- Small values are always stored in the checkpoint.
- A large value is shared if its bytes are unchanged. Channel versions do not show this reliably: a node may return an equal
  value, or change a value in place. So versions are compared only if the serializer is not deterministic, as with encryption.
- A shared value is older than the checkpoints that refer to it, and retention deletes it first. So a value is stored again when
  its age reaches a small fraction of the retention period, and whenever it is found to be trimmed. Under a retention rule that
  keeps only the last messages, nothing is shared.
"""

import hashlib
import math
import secrets
from collections import defaultdict, deque
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from functools import partial
from time import monotonic, time
from types import MappingProxyType
from typing import Any, NamedTuple

from trilogue.actors.protocol.caches import BoundedCache
from trilogue.actors.protocol.retention_policy import RetentionPolicy
from trilogue.client import Client, ConflictingRetry
from trilogue.durable.agents.threads import RecordSpan, Thread, ThreadRecord, View

INTERRUPT, RESUME = "__interrupt__", "__resume__"  # These are LangGraph's names of the two channels.
FORMAT_1_FIELDS = 6  # The fields of a `CheckpointEntry` up to `parent`.
INLINE_BYTES_MAX = 1024
CACHED_CHECKPOINTS_MAX = 4096
SHARE_S_MAX = 24 * 3600.0  # Older values are stored again even without retention, because an operator may enable it later.
SHARE_OF_RETENTION_PERIOD = 0.1
SHARE_UNDER_SIZE_RETENTION_S_MAX = 10.0  # Short, because size-based retention may delete a message at any age.
RETENTION_REFRESH_S = 60.0
VERSION_DIGITS = 32


class Reference(NamedTuple):
    """The location of a channel's value."""

    digest: bytes
    stored_at_s: float
    version: Any
    span: RecordSpan | None = None  # The seq range of the record with the value; None for the checkpoint's own record.


class CheckpointEntry(NamedTuple):
    """A checkpoint, its pending writes, or both. Values are in serialized form."""

    ns: str
    id: str
    writes: Sequence[Any]  # each is (task_path, task_id, index, channel, value)
    checkpoint: Any = None
    metadata: Any = None
    parent: str | None = None
    references: Mapping[str, Reference] = MappingProxyType({})  # by channel
    values: Mapping[bytes, Any] = MappingProxyType({})  # by digest


async def append(
    thread: Thread, entries: Sequence[CheckpointEntry], view: View | None, *, mark: str = "", replaces: bool = False
) -> RecordSpan:
    """Store the entries as one record, in the lowest format that can hold them."""
    rows = [_row_of(one) for one in entries]
    version = 2 if any(one.references for one in entries) else 1
    return (await thread.append(rows, view, mark=mark, replaces=replaces, version=version)).span


def _row_of(entry: CheckpointEntry) -> tuple[Any, ...]:
    row = entry[:FORMAT_1_FIELDS]
    return (*row, dict(entry.references), [*entry.values.items()]) if entry.references else row


async def append_for_run(thread: Thread, entry: CheckpointEntry, view: View | None, mark: str) -> RecordSpan | None:
    """Store a graph run's entry, even if it races with an interrupt.

    Return None, and store nothing, if the entry is an interrupt that was already resumed.
    """
    try:
        return await append(thread, [entry], view, mark=mark)
    except ConflictingRetry:
        assert view is not None
        others, n = await thread.read(partial(_written_by_others, view))
        if others is None:
            raise
        if all(map(_is_interrupt, others)):
            return await append(thread, [entry], View(view.writer, n), mark=mark)
        channels = {name for one in others if (one.ns, one.id) == (entry.ns, entry.id) for name in _written_channels(one)}
        if _is_interrupt(entry) and RESUME in channels:
            return None
        raise


async def _written_by_others(view: View, records: AsyncIterator[ThreadRecord]) -> list[CheckpointEntry] | None:
    """Return the entries stored since this graph run last read or wrote, or None if the record that it saw last was trimmed."""
    others: list[CheckpointEntry] = []
    async for record in records:
        if record.writer == view.writer or record.n == view.n:
            return others
        others += entries_of(record)
    return None


def _is_interrupt(entry: CheckpointEntry) -> bool:
    return not entry.checkpoint and _written_channels(entry) == {INTERRUPT}


def _written_channels(entry: CheckpointEntry) -> set[str]:
    return {channel for _, _, _, channel, _ in entry.writes}


def entries_of(record: ThreadRecord) -> list[CheckpointEntry]:
    entries = []
    for row in record.value:
        references, values = row[FORMAT_1_FIELDS:] or ({}, ())
        decoded = {
            name: Reference(*fields)._replace(span=span and RecordSpan(*span)) for name, (*fields, span) in references.items()
        }
        entries.append(CheckpointEntry(*row[:FORMAT_1_FIELDS])._replace(references=decoded, values=dict(values)))
    return entries


def values_of(record: ThreadRecord) -> dict[bytes, Any]:
    """Return the large channel values that are stored in a record, by digest."""
    return {digest: value for one in entries_of(record) for digest, value in one.values.items()}


def located(references: Mapping[str, Reference], own: RecordSpan) -> dict[str, Reference]:
    """Return the references with their locations filled in. One without a `span` points to its own record, at seqs `own`."""
    return {name: one._replace(span=one.span or own) for name, one in references.items()}


async def checkpoints(records: AsyncIterator[ThreadRecord], ns: str | None, oldest: str = "") -> AsyncIterator[CheckpointEntry]:
    """Yield the checkpoints of namespace `ns` (None: all) with their writes, newest first, down to the id `oldest`."""
    writes: defaultdict[tuple[str, str], list[Any]] = defaultdict(list)
    waiting: deque[CheckpointEntry] = deque()  # Checkpoints whose writes may not all have been read yet.
    seen = set()
    async for record in records:
        while waiting and record.mark < waiting[0].id:
            one = waiting.popleft()
            yield one._replace(writes=writes.pop((one.ns, one.id)))
        if record.mark < oldest:
            break
        for one in reversed(entries_of(record)):
            if ns in (None, one.ns):
                writes[one.ns, one.id][:0] = one.writes
                if one.checkpoint and (one.ns, one.id) not in seen:
                    seen.add((one.ns, one.id))
                    waiting.append(one._replace(references=located(one.references, record.span)))
    for one in waiting:
        yield one._replace(writes=writes[one.ns, one.id])


class Resolver:
    """Reads the channel values that checkpoints refer to, fetching each record once. Each saver call needs a new instance."""

    def __init__(self, thread: Thread) -> None:
        self._thread = thread
        self._read: dict[RecordSpan, Mapping[bytes, Any]] = {}

    async def complete(self, entry: CheckpointEntry) -> CheckpointEntry | None:
        """Return the checkpoint entry with its referenced channel values loaded, or None if any value was trimmed."""
        values = {}
        for digest, _, _, span in entry.references.values():
            assert span is not None
            if digest not in entry.values and span not in self._read:
                record = await self._thread.record_at(span)
                self._read[span] = values_of(record) if record else {}
            values[digest] = entry.values.get(digest) or self._read[span].get(digest)
        return entry._replace(values=values) if all(values.values()) else None


def self_contained(entries: Sequence[CheckpointEntry], now_s: float) -> list[CheckpointEntry]:
    """Prepare fully loaded entries for storage in a single record, in which each distinct channel value appears once."""
    result = []
    stored: set[bytes] = set()
    for one in entries:
        references = {name: reference._replace(stored_at_s=now_s, span=None) for name, reference in one.references.items()}
        values = {digest: value for digest, value in one.values.items() if digest not in stored}
        stored.update(values)
        result.append(one._replace(references=references, values=values))
    return result


def relocated(entry: CheckpointEntry, copies: Mapping[RecordSpan, RecordSpan]) -> CheckpointEntry:
    """Make the entry's references point into a copy of its thread. A reference to a trimmed record stays unresolvable."""
    references = {
        name: one._replace(span=one.span and copies.get(one.span, RecordSpan(0, 0))) for name, one in entry.references.items()
    }
    return entry._replace(references=references)


def split(
    checkpoint: Mapping[str, Any], changed: Mapping[str, Any], dump: Callable[[Any], tuple[str, bytes]]
) -> tuple[Mapping[str, Any], dict[str, Reference], dict[bytes, Any], set[str]]:
    """Take the large channel values out of a checkpoint.

    Return the remaining checkpoint, references to the large values, those values, and the channels whose version is unchanged.
    """
    small = {}
    references = {}
    values = {}
    unchanged = set()
    for name, value in checkpoint.get("channel_values", {}).items():
        kind, data = dump(value)
        if len(data) <= INLINE_BYTES_MAX:
            small[name] = value
            continue
        digest = hashlib.sha256(kind.encode() + b"\0" + data).digest()
        version = checkpoint.get("channel_versions", {}).get(name)
        references[name] = Reference(digest, time(), version)
        values[digest] = (kind, data)
        if name not in changed and version is not None and dump(None) != dump(None):
            unchanged.add(name)
    return ({**checkpoint, "channel_values": small} if references else checkpoint), references, values, unchanged


class SharedValues:
    """Caches the value references of recently read or stored checkpoints. Use it in the client's event loop."""

    def __init__(self) -> None:
        self._references = BoundedCache[tuple[str, str, str | None], Mapping[str, Reference]](CACHED_CHECKPOINTS_MAX)
        self._policy = RetentionPolicy()
        self._refreshed_at = -math.inf

    def remember(self, thread: Thread, entry: CheckpointEntry) -> None:
        """Cache where a checkpoint's values are stored, so that its children can share them. `Reference.span` must be set."""
        if entry.references:
            self._references.put((thread.session, entry.ns, entry.id), entry.references)

    async def share(self, client: Client, thread: Thread, entry: CheckpointEntry, unchanged: set[str]) -> CheckpointEntry:
        """Return the entry with references in place of the large values that its parent checkpoint already has."""
        parent = self._references.get((thread.session, entry.ns, entry.parent), {})
        by_digest = {one.digest: one for one in parent.values()}
        shared = {}
        for name, one in entry.references.items():
            same_version = name in unchanged and name in parent and parent[name].version == one.version
            if match := parent[name] if same_version else by_digest.get(one.digest):
                shared[name] = match._replace(version=one.version)
        if shared:
            age_s_max = await self._age_limit_s(client, thread.session)
            shared = {name: one for name, one in shared.items() if abs(time() - one.stored_at_s) < age_s_max}
        if not shared or not await thread.has(min(one.span.first for one in shared.values() if one.span)):
            return entry
        values = {one.digest: entry.values[one.digest] for name, one in entry.references.items() if name not in shared}
        return entry._replace(references={**entry.references, **shared}, values=values)

    async def _age_limit_s(self, client: Client, session: str) -> float:
        if monotonic() - self._refreshed_at > RETENTION_REFRESH_S:
            self._policy = await client.retention()
            self._refreshed_at = monotonic()
        keep_s = self._policy.keep_s
        keep_bytes = self._policy.keep_bytes
        if (rule := self._policy.rule_for(session)) is not None:
            if rule.last:
                return 0.0
            keep_s = rule.keep_s
            keep_bytes = 0
        limit_s = SHARE_UNDER_SIZE_RETENTION_S_MAX if keep_bytes else SHARE_S_MAX
        return min(limit_s, keep_s * SHARE_OF_RETENTION_PERIOD or math.inf)


def next_text_version(current: str) -> str:
    """Return a version that sorts after `current`.

    If `current` has the format of LangGraph's own savers (a padded counter, a dot and a random suffix), the result has it too,
    unless the counter would overflow.
    """
    counter = current.partition(".")[0]
    suffix = secrets.randbelow(10**16)
    if counter.isascii() and counter.isdigit() and counter.strip("9"):
        return f"{int(counter) + 1:0{len(counter)}}.{suffix:016}"
    stem, _, counter = current.rpartition("~")
    if not (len(counter) == VERSION_DIGITS and counter.isascii() and counter.isdigit()):
        stem = current
        counter = "0"
    return f"{stem}~{int(counter) + 1:0{VERSION_DIGITS}}"


def unify_versions(checkpoint: Mapping[str, Any]) -> None:
    """Convert integer channel versions to text if any version is text.

    The two types can be mixed, because LangGraph starts a new channel with an integer version.
    """
    if any(isinstance(version, str) for version in checkpoint.get("channel_versions", {}).values()):
        for versions in checkpoint["channel_versions"], *checkpoint.get("versions_seen", {}).values():
            versions.update({name: f"{one:0{VERSION_DIGITS}}" for name, one in versions.items() if isinstance(one, int)})
