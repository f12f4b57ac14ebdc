"""Reads and writes the chunks of a ``commits.chunked_log``, and loads states, journals and timers from them.

- Chunks are numbered like commits, so a writer knows the seq of each one that it has stored.
- *Taken numbers.* If a writer does not know the session's last seq, or finds its number taken, it reads that seq. It continues
  only if its commit is still the newest after that. So once forgetting has replaced the commit, and has taken as many numbers
  as a writer sends at once, no chunk can follow. A write's first chunks go singly, so that one taken number stops them.
- A reader that misses a chunk has an outdated commit, unless that commit is still the newest.
- After a division, a writer continues in the session's new partition, as it does after an unknown outcome.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from functools import partial
from itertools import islice
from typing import Any, Final

from trilogue.actors.protocol.errors import Unavailable, UsageError
from trilogue.actors.protocol.format.handler_sessions import LogKind
from trilogue.client.commit_io.partition_io import PartitionAccess, partition_for
from trilogue.client.connection.routes import Divided
from trilogue.client.reading.bulk import SeqRange
from trilogue.commits import chunked_log
from trilogue.commits.chunked_log import CHUNKS_AT_ONCE_MAX, Append, ChunkReader, RecordReader, states_of
from trilogue.commits.commit import NO_LOGS, GroupSessionNames, HandlerCommit, unpack
from trilogue.commits.commit_codec import commit_of
from trilogue.commits.state_log import StateReader, StoredState, inline
from trilogue.commits.timers import UnreadTimers
from trilogue.values.collections.references import State

READ_CHUNKS_MAX: Final = 512
TURN_BYTES: Final = 128 << 10  # A reader lets the event loop run after it has applied this much.
type Attempts = Callable[[Callable[[], Awaitable[Any]]], Awaitable[Any]]
"""Runs a request. A worker passes `retry_forever`."""
INDEXED_IN_LOOP_RECORDS_MAX: Final = 20_000  # More are indexed in a thread, so that the event loop keeps running.


def once(request: Callable[[], Awaitable[Any]]) -> Awaitable[Any]:
    return request()


async def write_chunks(
    access: PartitionAccess,
    names: GroupSessionNames,
    session: str,
    number: int,
    appends: Mapping[LogKind, Append],
    attempts: Attempts = once,
) -> Mapping[LogKind, Sequence[int]] | None:
    """Write the chunks for the commit after `number`, and return their seqs. Return None if there is a newer commit."""
    seqs: dict[LogKind, list[int]] = {}
    for kind, append in appends.items():
        head = append.former.last_seq or None
        chunks = append.chunks or iter(())
        while batch := [*islice(chunks, 1 if len(seqs.get(kind, ())) < CHUNKS_AT_ONCE_MAX else CHUNKS_AT_ONCE_MAX)]:
            while batch:
                log, commits = states_of(names, session, kind), names.commits(session)
                try:
                    if head is not None and (count := await access.write_new(log, head + 1, *batch)):
                        seqs.setdefault(kind, []).extend(range(head + 1, head + 1 + count))
                        head, batch = head + count, batch[count:]
                    if batch:
                        head = (await attempts(partial(access.heads, [log])))[log]
                        if (await attempts(partial(access.heads, [commits])))[commits] > number:
                            return None
                except Divided:
                    access, names = await partition_for(access.parts, names.group, session)
                    head = None
    return seqs


async def read_state(
    access: PartitionAccess, names: GroupSessionNames, session: str, packed: bytes, attempts: Attempts = once
) -> StoredState | None:
    """Load a commit's `packed` state, or None if that is outdated. Lost chunks leave a manifest, which `StateCodec` refuses."""
    if not chunked_log.is_manifest(packed):
        return inline(packed)
    reader = StateReader(packed)
    if await read_chunks(access, states_of(names, session), reader, attempts):
        return reader.stored()
    [(_, body)] = await attempts(partial(access.newest, [names.commits(session)]))
    return inline(packed) if body and commit_of(body).state == packed else None


async def read_chunks(access: PartitionAccess, states: str, reader: ChunkReader, attempts: Attempts) -> bool:
    """Pass the reader its whole log, and return False if a chunk is missing or wrong."""
    applied_bytes = 0
    for seq, last in reader.manifest.ranges:
        while seq <= last:
            [runs] = await attempts(partial(access.read, [SeqRange(states, seq - 1, min(last, seq - 1 + READ_CHUNKS_MAX))]))
            if not runs:
                return False
            for run in runs:
                if run.first_seq != seq:
                    return False
                seq += len(run.bodies)
                for chunk in run.bodies:
                    reader.add(chunk)
                    applied_bytes += len(chunk)
                    if applied_bytes >= TURN_BYTES:
                        applied_bytes = 0
                        await asyncio.sleep(0)
    return reader.finish()


async def current_state(
    access: PartitionAccess, names: GroupSessionNames, session: str, commit: HandlerCommit
) -> tuple[HandlerCommit, State]:
    """Return `commit` or a later one, and its state. Raises `Unavailable`."""
    while (stored := await read_state(access, names, session, commit.state)) is None:
        _, commit = await access.newest_commit(names, session)
    return commit, stored.state


async def read_log(
    access: PartitionAccess, names: GroupSessionNames, session: str, kind: LogKind, packed: bytes, attempts: Attempts = once
) -> RecordReader | None:
    """Read the log of the manifest `packed`. Return None if chunks are missing."""
    reader = RecordReader(packed)
    return reader if await read_chunks(access, states_of(names, session, kind), reader, attempts) else None


async def load_log(
    access: PartitionAccess, names: GroupSessionNames, session: str, commit: HandlerCommit, attempts: Attempts = once
) -> HandlerCommit | None:
    """Return the commit with its `unread_log` read, or unchanged if chunks are missing. Return None if it is outdated."""
    unread = chunked_log.unread_log(commit)
    assert unread is not None
    kind, packed = unread
    if (reader := await read_log(access, names, session, kind, packed, attempts)) is not None:
        finish = partial(chunked_log.with_records, commit, kind, reader.records)
        return await asyncio.to_thread(finish) if len(reader.records) > INDEXED_IN_LOOP_RECORDS_MAX else finish()
    [(_, body)] = await attempts(partial(access.newest, [names.commits(session)]))
    logs = commit_of(body).logs if body else None
    return commit if logs is not None and packed in (logs.journal, logs.timers) else None


async def with_timers(access: PartitionAccess, names: GroupSessionNames, session: str, commit: HandlerCommit) -> HandlerCommit:
    """Return the commit with its timers read. Raises `Unavailable` if it is outdated, and `UsageError` if they are lost."""
    if not isinstance(commit.timers, UnreadTimers):
        return commit
    if (loaded := await load_log(access, names, session, commit)) is None:
        raise Unavailable(f"a worker kept changing the timers of {session!r} concurrently: try again")
    if loaded is commit:
        raise UsageError(chunked_log.MISSING_TIMERS)
    return loaded


async def journal_of(
    access: PartitionAccess, names: GroupSessionNames, session: str, commit: HandlerCommit
) -> Sequence[bytes] | None:
    """Return the logged entries of a commit's unfinished event, or None if they have been trimmed."""
    if commit.logs is None or not commit.logs.journal:
        return ()
    reader = await read_log(access, names, session, LogKind.JOURNAL, commit.logs.journal)
    return None if reader is None else reader.records


def entries_of_kind(commit: HandlerCommit, logged: Sequence[bytes], kind: int) -> Iterator[Sequence[Any]]:
    """Yield ``[kind, subject, place, value]`` for the entries of one kind, from the log or the commit (``replay.journal``)."""
    yield from (unpack(one) for one in logged if one[1] == kind)  # The kind follows the array's first byte.
    match unpack(commit.steps[""]) if "" in commit.steps else ():
        case [_, _, _, inline, *_]:  # See ``replay.recorder``.
            yield from (one for one in inline if one[0] == kind)


async def trim_spent(access: PartitionAccess, names: GroupSessionNames, session: str) -> None:
    """Trim the chunks that the newest commit lists as spent. A cached commit may be newer than a backup that was restored."""
    _, commit = await access.newest_commit(names, session)
    for kind, before in (commit.logs or NO_LOGS).spent.items():
        await access.history.trim(states_of(names, session, LogKind(kind)), before)
