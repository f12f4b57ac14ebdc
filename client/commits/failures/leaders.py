"""Finds the *leader* of a continuation: an earlier continuation of its chain that has not ended.

If an operator has resumed a child, its parent's continuation waits behind the leader, and only gets that one's outcome. So the
parent's signals, its stop and its timeout concern the leader.
"""

from __future__ import annotations

from functools import partial
from typing import NamedTuple

from trilogue.actors.protocol.format.records import Run, headers_of
from trilogue.client.calls.call_messages import OutgoingCall
from trilogue.client.calls.continuations import Continuation, continuation_of, unpack_continuation
from trilogue.client.calls.parties import StoredEvent
from trilogue.client.commits.commits import GroupSessionNames
from trilogue.client.commits.failures.kept import failures_of, runs_in
from trilogue.client.commits.failures.notes import NoteKind
from trilogue.client.commits.partition_io import PartitionAccess, with_partition_for
from trilogue.client.parts import ClientParts
from trilogue.client.reading.bulk import SeqRange


class ChainAhead(NamedTuple):
    """What precedes a continuation in its chain."""

    leader: int | None = None
    has_begun: bool = False  # Whether the leader has.
    outcome: bytes | None = None  # Set if the chain is settled.


async def look_ahead(parts: ClientParts, call: OutgoingCall, seq: int) -> ChainAhead:
    """Return what precedes the stored call `seq`, which is nothing unless it is a continuation. Raises `Unavailable`."""
    if (chain := unpack_continuation(call.continued)) is None:
        return ChainAhead()
    return await with_partition_for(parts, call.group, call.session, partial(_look_ahead, call.session, seq, chain))


async def _look_ahead(
    session: str, seq: int, chain: Continuation, access: PartitionAccess, names: GroupSessionNames
) -> ChainAhead:
    _, commit = await access.newest_commit(names, session)
    if commit.cursor + 1 >= seq:
        return ChainAhead()
    actor = await failures_of(access, names, session)
    if (last := actor.last_end(chain)) is not None and last.kind == NoteKind.SETTLED:
        return ChainAhead(outcome=last.outcome)
    seqs = actor.seqs_of(chain)
    if not any(commit.cursor < one < seq for one in seqs):  # The operator's note follows its message.
        async for run in runs_in(access, [SeqRange(session, commit.cursor, seq - 1)]):
            seqs |= _seqs_in(run, chain)
    leader = min((one for one in seqs if commit.cursor < one < seq and one not in commit.cancelled), default=None)
    return ChainAhead(leader, leader is not None and commit.has_begun(leader))


def _seqs_in(run: Run, chain: Continuation) -> set[int]:
    headers = headers_of(run) or [b""] * len(run.bodies)
    events = (StoredEvent(run.first_seq + at, run.sender_id, body or b"", headers[at]) for at, body in enumerate(run.bodies))
    return {one.seq for one in events if (found := continuation_of(one)) is not None and found.origin == chain.origin}
