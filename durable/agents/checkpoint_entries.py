"""The records of a LangGraph thread. Each record is a list of `CheckpointEntry`. Rules:

1. The latest checkpoint is the one that was stored last, regardless of timestamps.
2. The writes of a LangGraph task belong to a checkpoint, but may be stored before that checkpoint. So each record has a `mark`:
   the highest checkpoint id that this or any earlier record refers to. To find all writes of a checkpoint, a reader scans
   backwards until `mark` is below that checkpoint's id.
3. A large channel value is stored outside its checkpoint, in the same record. The checkpoint has a `Reference` to the value. A
   later checkpoint may refer to the same copy. A reference names the record that has the bytes, never another reference.
4. A record with references has format 2. Any other record has format 1, in which an entry has no fields after `parent`.
5. LangGraph yields an interrupt before storing it, so the resuming graph run may start to write before the interrupt is stored.
   An interrupt changes no state, so this race does not count as a conflict.
"""

from collections import defaultdict, deque
from collections.abc import AsyncIterator, Mapping, Sequence
from functools import partial
from types import MappingProxyType
from typing import Any, NamedTuple

from trilogue.client import ConflictingRetry
from trilogue.durable.agents.threads import RecordSpan, Thread, ThreadRecord, View

INTERRUPT, RESUME = "__interrupt__", "__resume__"  # These are LangGraph's names of the two channels.
FORMAT_1_FIELDS = 6  # The fields of a `CheckpointEntry` up to `parent` (rule 4).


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
    """Store a graph run's entry, even if it races with an interrupt (rule 5).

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
    """Decode a record."""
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
