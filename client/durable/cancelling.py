"""Cancels stored calls that have not begun, so that they never run. No worker is needed.

The cancellation is the actor's next commit. A worker that begins the call must write that same commit number, so exactly one
of the two succeeds, whatever the clocks say.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from trilogue.client.calls.cancellations import Cancellation
from trilogue.client.durable.commits import GroupSessionNames, HandlerCommit, commit_of, pack
from trilogue.client.durable.partition_io import PartitionAccess

CANCELLED_CALLS_MAX: Final = 4_096
"""The most cancelled calls that wait in one actor's session. Further calls can be cancelled once the actor has passed these."""


async def cancel_calls(
    access: PartitionAccess, names: GroupSessionNames, session: str, seqs: Collection[int], why: Cancellation
) -> set[int]:
    """Try once to cancel these calls, and return those that are now certain never to run. Raises `Unavailable`."""
    name = names.commits(session)
    [(number, body)] = await access.newest([name])
    commit = HandlerCommit(0) if body is None else commit_of(body)
    waiting = [seq for seq in seqs if seq not in commit.cancelled and not commit.has_begun(seq)]
    added = dict.fromkeys(waiting[: max(0, CANCELLED_CALLS_MAX - len(commit.cancelled))], int(why))
    changed = commit._replace(cancelled={**commit.cancelled, **added})
    is_stored = bool(added) and await access.write_next(name, number + 1, pack(changed))
    return {*seqs} & (changed if is_stored else commit).cancelled.keys()
