"""Finds the oldest unfinished call of one method of an actor. No worker is needed."""

from typing import Final

from trilogue.actors.protocol.errors import NoResult
from trilogue.client.calls.call_messages import SEND, unpack_call
from trilogue.client.commits.commits import KEPT_MESSAGE, GroupSessionNames, HandlerCommit
from trilogue.client.commits.partition_io import PartitionAccess
from trilogue.client.commits.record_io import entries_of_kind, journal_of

PAGE_MESSAGES: Final = 32


async def first_unfinished(session: str, method: str, access: PartitionAccess, names: GroupSessionNames) -> int:
    """Return the seq of that call. Raises `NoResult` if there is none."""
    _, commit = await access.newest_commit(names, session)
    head = (await access.heads([session]))[session]
    for after in range(commit.cursor, head, PAGE_MESSAGES):
        bodies = {one.seq: one.body for one in await access.history.left(session, after, min(head, after + PAGE_MESSAGES))}
        if after == commit.cursor and after + 1 not in bodies:
            bodies[after + 1] = await _kept_body(access, names, session, commit)
        for seq in sorted(bodies.keys() - commit.cancelled.keys()):
            if (call := unpack_call(bodies[seq])) is not None and call.kind <= SEND and call.method == method:
                return seq
    raise NoResult(f"{session!r} has no unfinished call of {method}, unless it is a scheduled one, which has no handle")


async def _kept_body(access: PartitionAccess, names: GroupSessionNames, session: str, commit: HandlerCommit) -> bytes:
    """Return the message of a long call, which retention has removed from the session, or b""."""
    if not commit.steps or commit.steps_timer:
        return b""
    for entry in entries_of_kind(commit, await journal_of(access, names, session, commit) or (), KEPT_MESSAGE):
        match entry:
            case [_, _, _, [_, _, bytes(body), *_], *_]:
                return body
    return b""
