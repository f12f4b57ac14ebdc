"""Frees the chunks of a large state or step result whose commit was never written (``commits.chunked_log``). Rules:

1. A log's next beginning frees such chunks anyway. So the sweeper trims only logs of which the newest commit lists nothing.
2. That commit must be stored after the last chunk, so that the chunk's writer has lost its commit number.
3. The session must have no message or step left, because a writer tries the next number if its commit was only amended. For
   the same reason, the commit must have no signal, cancellation or due timer.
"""

import asyncio
from contextlib import aclosing
from typing import Final

from trilogue.actors.protocol.format.handler_sessions import LogKind, described_by
from trilogue.actors.protocol.format.records import Run
from trilogue.actors.protocol.ids import RESERVED
from trilogue.client.commit_io.partition_io import PartitionAccess
from trilogue.client.reading.bulk import SeqRange, SessionBounds
from trilogue.commits.chunked_log import all_states, manifest_of
from trilogue.commits.commit import NO_LOGS, GroupSessionNames
from trilogue.commits.commit_codec import commit_of
from trilogue.commits.timers import first_due_us

FIRST_PAUSE_S: Final = 60.0
PAUSE_S: Final = 600.0
PAUSE_PER_LISTED_LOG_S: Final = 0.01
PAUSE_PER_READ_LOG_S: Final = 0.05


async def sweep(access: PartitionAccess, names: GroupSessionNames) -> int:
    """Trim the group's abandoned logs in the partition, and return how many logs it has."""
    listed = 0
    for kind in LogKind.STATE, LogKind.JOURNAL:
        async with aclosing(access.named(all_states(names, kind))) as logs:
            async for log in logs:
                listed += 1
                name, first_seq, last_seq = log
                if first_seq <= last_seq:
                    if await _is_abandoned(access, names, kind, log):
                        await access.history.trim(name, last_seq + 1)
                    await asyncio.sleep(PAUSE_PER_READ_LOG_S)
    return listed


async def _is_abandoned(access: PartitionAccess, names: GroupSessionNames, kind: LogKind, log: SessionBounds) -> bool:
    name, _, last_seq = log
    if (session := described_by(name)).startswith(RESERVED):  # The digest of a long name does not lead to its session.
        return False
    heads = await access.heads([session, commits := names.commits(session)])
    if (newest := await _run_at(access, commits, heads[commits])) is None:
        return False
    commit = commit_of(newest.bodies[0])
    if manifest_of(commit.state if kind is LogKind.STATE else (commit.logs or NO_LOGS).journal).ranges:
        return False
    if commit.cursor < heads[session] or commit.steps or commit.signals or commit.cancelled:
        return False
    if first_due_us(commit.timers) <= newest.stored_at_us:
        return False
    chunk = await _run_at(access, name, last_seq)
    return chunk is not None and chunk.stored_at_us < newest.stored_at_us


async def _run_at(access: PartitionAccess, session: str, seq: int) -> Run | None:
    [runs] = await access.read([SeqRange(session, seq - 1, seq)]) if seq else [[]]
    return runs[0] if runs and runs[0].bodies[0] else None
