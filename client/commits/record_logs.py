"""The *record logs* of a session, which let a commit hold only the new records of its journal and its timers. Pure. Rules:

1. A record log is a ``chunked_log`` whose `cost_bytes` is the length of its stream. Each `LogKind` has a session of its own.
2. The *journal's* records are opaque entries of the unfinished event. The log ends with the first commit that has no steps.
3. The *timers'* records are [name, `PlacedTimer` or nil]. The log begins with a snapshot in chunks, and begins anew once it is
   twice as large as the timers. It ends with the first commit that holds the timers itself.
4. A commit that ends a log lists its chunks as *spent*. Later commits repeat that until a worker has trimmed them.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import chain
from typing import Any, Final

import msgpack

from trilogue.actors.protocol.format.handler_sessions import LogKind
from trilogue.actors.protocol.limits import Limits
from trilogue.client.commits.chunked_log import NO_LOG, Append, ChunkReader, manifest_of, packed_in_parts
from trilogue.client.commits.commits import NO_LOGS, HandlerCommit, RecordLogs
from trilogue.client.commits.timers import PlacedTimer, TimerIndex, UnreadTimers, first_due_us

MISSING_TIMERS: Final = "the timers cannot be loaded: a part of their log was deleted. Restore a backup, or forget the session"
MISSING_JOURNAL: Final = "the steps cannot be loaded: a part of their log was deleted. Restore a backup, or skip the event"


class LogsWrite:
    """Brings a commit's record logs up to date. Write the chunks of all `appends` that have any, and then call `stored`."""

    def __init__(self, commit: HandlerCommit, limits: Limits) -> None:
        self.commit = commit
        self.appends: dict[LogKind, Append] = {}
        logs, timers = commit.logs or NO_LOGS, commit.timers
        # The tails take only room that nothing else needs.
        room_bytes = max(0, min(limits.log_tail_bytes_max, (limits.commit_bytes_max - commit.size_without_logs()) // 2))
        if commit.steps and (logs.journal or logs.new_entries):
            entries = chain.from_iterable(map(packed_in_parts, logs.new_entries))
            self.appends[LogKind.JOURNAL] = Append(manifest_of(logs.journal), entries, room_bytes, limits)
        log = manifest_of(logs.timers)
        if type(timers) is UnreadTimers:
            self.appends[LogKind.TIMERS] = Append(log, _packed((name, None) for name in timers.dropped), room_bytes, limits)
        elif type(timers) is TimerIndex and timers:
            if logs.logged_timers is None or log.is_worn_out(timers.size_bytes, limits):
                self.appends[LogKind.TIMERS] = Append(NO_LOG, _packed(timers.by_name.items_from("")), 0, limits)
            else:
                changes = () if timers is logs.logged_timers else timers.by_name.changes_since(logs.logged_timers.by_name)
                self.appends[LogKind.TIMERS] = Append(log, _packed(changes), room_bytes, limits)

    @property
    def has_chunks(self) -> bool:
        """Whether anything must be stored before the commit."""
        return any(append.chunks is not None for append in self.appends.values())

    def stored(self, seqs: Mapping[LogKind, Sequence[int]]) -> HandlerCommit:
        """Return the commit to write. `seqs` are those of the written chunks."""
        former, timers = self.commit.logs or NO_LOGS, self.commit.timers
        manifests = {
            kind: append.manifest(seqs.get(kind, ()), append.former.cost_bytes + append.added_bytes).packed()
            for kind, append in self.appends.items()
        }
        spent = dict(former.spent)
        for kind, packed in (LogKind.JOURNAL, former.journal), (LogKind.TIMERS, former.timers):
            if packed and (kind in seqs or kind not in manifests):
                old, new = manifest_of(packed), manifest_of(manifests.get(kind, b""))
                if old.first_seq not in (0, new.first_seq):
                    spent[kind] = new.first_seq or old.last_seq + 1
        timers = UnreadTimers(timers.first_us) if type(timers) is UnreadTimers else timers or {}
        index = timers if type(timers) is TimerIndex else None
        logs = RecordLogs(manifests.get(LogKind.JOURNAL, b""), manifests.get(LogKind.TIMERS, b""), spent, index)
        return self.commit._replace(timers=timers, logs=logs if manifests or spent else None)


def _packed(records: Iterable[Any]) -> Iterator[bytes]:
    return map(msgpack.Packer(buf_size=1024).pack, records)  # A shared packer would keep the buffer of its largest record.


class RecordReader(ChunkReader):
    """Collects the `records` of a record log."""

    def __init__(self, packed: bytes) -> None:
        super().__init__(packed, use_list=False)
        self.records: list[Any] = []
        self.ends: list[int] = []  # The length of the stream up to and including each record.

    def _apply(self, record: Any) -> None:
        self.records.append(record)
        self.ends.append(self._unpacker.tell())


def index_of(records: Iterable[Any], earlier: TimerIndex | None = None) -> TimerIndex:
    """Return the timers after these records of their log. `earlier` has the timers before them."""
    changes = {name: timer and PlacedTimer(*timer) for name, timer in dict(records).items()}
    if earlier is None:
        return TimerIndex.of({name: timer for name, timer in changes.items() if timer is not None})
    for name, timer in changes.items():
        earlier = earlier.changed(name, timer)
    return earlier


def unread_log(commit: HandlerCommit) -> tuple[LogKind, bytes] | None:
    """Return the kind and the manifest of a log that must still be read before the commit's next event can run."""
    logs = commit.logs or NO_LOGS
    if type(commit.timers) is UnreadTimers:
        return LogKind.TIMERS, logs.timers
    return (LogKind.JOURNAL, logs.journal) if logs.journal and not logs.entries else None


def with_index(commit: HandlerCommit, index: TimerIndex) -> HandlerCommit:
    """Return a stored commit with the timers that its log has."""
    return commit._replace(timers=index, logs=(commit.logs or NO_LOGS)._replace(logged_timers=index))


def with_records(commit: HandlerCommit, kind: LogKind, records: Sequence[Any]) -> HandlerCommit:
    """Return a stored commit with all records of one of its logs."""
    if kind is LogKind.TIMERS:
        return with_index(commit, index_of(records))
    return commit._replace(logs=(commit.logs or NO_LOGS)._replace(entries=records))


def with_journal(commit: HandlerCommit, steps: Mapping[str, bytes], entries: Sequence[bytes]) -> HandlerCommit:
    """Return a commit whose unfinished event has another journal. The chunks of the former one are spent."""
    logs = commit.logs or NO_LOGS
    former = manifest_of(logs.journal)
    spent = {**logs.spent, LogKind.JOURNAL: former.last_seq + 1} if former.first_seq else logs.spent
    return commit._replace(steps=steps, logs=logs._replace(journal=b"", spent=spent, entries=(), new_entries=entries))


def without_records(commit: HandlerCommit) -> HandlerCommit:
    """Return a stored commit as it was before its logs were read."""
    logs = commit.logs or NO_LOGS
    timers = UnreadTimers(first_due_us(commit.timers)) if logs.timers else commit.timers
    return commit._replace(timers=timers, logs=logs._replace(logged_timers=None, entries=()))
