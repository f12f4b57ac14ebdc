"""Reads and trims the chunks of record logs (``record_logs``), under the rules of ``state_io``."""

import asyncio
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any, Final

from trilogue.actors.protocol.errors import Unavailable, UsageError
from trilogue.actors.protocol.format.handler_sessions import LogKind
from trilogue.client.commits.chunked_log import states_of
from trilogue.client.commits.commit_codec import commit_of
from trilogue.client.commits.commits import NO_LOGS, GroupSessionNames, HandlerCommit, unpack
from trilogue.client.commits.partition_io import PartitionAccess
from trilogue.client.commits.record_logs import MISSING_TIMERS, RecordReader, unread_log, with_records
from trilogue.client.commits.state_io import Attempts, once, read_chunks
from trilogue.client.commits.timers import UnreadTimers

INDEXED_IN_LOOP_RECORDS_MAX: Final = 20_000  # More are indexed in a thread, so that the event loop keeps running.


async def read_log(
    access: PartitionAccess, names: GroupSessionNames, session: str, kind: LogKind, packed: bytes, attempts: Attempts = once
) -> RecordReader | None:
    """Read the log of the manifest `packed`. Return None if chunks are missing."""
    reader = RecordReader(packed)
    return reader if await read_chunks(access, states_of(names, session, kind), reader, attempts) else None


async def load_log(
    access: PartitionAccess, names: GroupSessionNames, session: str, commit: HandlerCommit, attempts: Attempts = once
) -> HandlerCommit | None:
    """Return the commit with the records of its `unread_log`, or None if it is outdated.

    If chunks of the newest commit are missing, return `commit` itself.
    """
    unread = unread_log(commit)
    assert unread is not None
    kind, packed = unread
    if (reader := await read_log(access, names, session, kind, packed, attempts)) is not None:
        finish = partial(with_records, commit, kind, reader.records)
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
        raise UsageError(MISSING_TIMERS)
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
        case [_, _, _, inline, *_]:  # See ``replay.inline_form``.
            yield from (one for one in inline if one[0] == kind)


async def trim_spent(access: PartitionAccess, names: GroupSessionNames, session: str) -> None:
    """Trim the chunks that the newest commit lists as spent. A cached commit may be newer than a backup that was restored."""
    _, commit = await access.newest_commit(names, session)
    for kind, before in (commit.logs or NO_LOGS).spent.items():
        await access.history.trim(states_of(names, session, LogKind(kind)), before)
