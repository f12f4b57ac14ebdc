"""Finds the sessions whose next event is *queued*: it waits only for its turn on a worker, a permit or a named limit."""

from collections.abc import Mapping
from typing import Final, NamedTuple

from trilogue.actors.protocol.errors import Forbidden
from trilogue.actors.protocol.globs import matches
from trilogue.client.commit_io.partition_io import PartitionAccess
from trilogue.commits.commit import HandlerCommit
from trilogue.durable.bookkeeping.checkpoints import checkpoint_of
from trilogue.durable.workers.rules.long_calls import is_due

BLOCKED_WORKER_S: Final = 30
"""A worker that one call has blocked for this long gives nobody a turn."""


class Served(NamedTuple):
    """The next event of a session, which a worker runs or could begin."""

    is_claimed: bool
    is_blocked: bool  # Whether a call has blocked one of the partition's workers for `BLOCKED_WORKER_S`.


async def served_among(
    access: PartitionAccess, group: str, commits: Mapping[str, HandlerCommit], now_us: int
) -> tuple[dict[str, Served], set[str]]:
    """Return the sessions of one partition whose next event a worker runs or could begin.

    Also return those whose class some of the group's running workers lack, as during a deploy.
    """
    try:
        workers, blocking = await access.workers_and_blocking_calls(group)
        [(_, body)] = await access.newest([access.names_of(group).checkpoints])
    except Forbidden:
        return {}, set()
    if not workers:
        return {}, set()
    is_blocked = any(one["for_s"] >= BLOCKED_WORKER_S for one in blocking)
    patterns = checkpoint_of(body, now_us).patterns

    def may_begin(commit: HandlerCommit) -> bool:
        if commit.parked is not None and commit.claim is None:
            return 0 < commit.parked.retry_us <= now_us
        return commit.suspension is None or is_due(commit, now_us)

    unknown = {session for session in commits if not any(matches(session, pattern) for pattern in patterns)}
    served = {
        session: Served(commit.claim is not None and commit.claim.worker in workers, is_blocked)
        for session, commit in commits.items()
        if may_begin(commit) and session not in unknown
    }
    return served, unknown
