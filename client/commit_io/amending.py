"""The one path by which anything but a session's worker changes its commit. No worker is needed.

An *amendment* is the session's next commit. A worker that makes progress must write that same commit number, so exactly one of
the two succeeds, whatever the clocks say.
"""

from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple

from trilogue.actors.protocol.errors import Unavailable
from trilogue.actors.protocol.format.handler_sessions import may_be_actor
from trilogue.actors.protocol.format.idempotency_keys import with_amended_calls
from trilogue.actors.runtime.clocks import wall_us
from trilogue.client.commit_io.chunk_io import write_chunks
from trilogue.client.commit_io.partition_io import PartitionAccess
from trilogue.commits.chunked_log import LogsWrite
from trilogue.commits.commit import AT_ONCE, SIGNALLED, GroupSessionNames, HandlerCommit
from trilogue.commits.commit_codec import commit_of, pack_commit

BACKSTOP_US: Final = 10_000_000
"""If a signal's sender crashes between its commit and its wake-up, the worker finds the signal after this time."""


class CommitConflict(Unavailable):
    """Another writer has stored the session's next commit first."""


class NumberedCommit(NamedTuple):
    """A session's commit with its number. If the session has none, `commit` is empty and `size_bytes` is 0."""

    number: int
    commit: HandlerCommit
    size_bytes: int


class Amendment(NamedTuple):
    """The session's newest commit after `amend_commit`, and whether that call has written it."""

    number: int
    commit: HandlerCommit
    has_changed: bool


type Change = Callable[[NumberedCommit], Awaitable[HandlerCommit | None]]
"""Returns the successor of the newest commit, or None to leave the session as it is."""


async def amend_commit(
    access: PartitionAccess,
    names: GroupSessionNames,
    session: str,
    change: Change,
    *,
    wakes: bool = True,
    signals: bool = False,
    newest: tuple[int, bytes | None] | None = None,
) -> Amendment:
    """Try once to apply `change` to the session's newest commit. Raises `CommitConflict`, or another `Unavailable`.

    With `wakes`, a wake-up follows the write. It makes the worker reload the session. After a conflict, it pauses the session
    briefly, so that the next attempt wins.

    With `signals`, a commit that has any is also followed by a wake-up, which pauses the session only after a conflict.

    `newest` is the commit's number and body, if the caller has just read them.
    """
    name = names.commits(session)
    [(number, body)] = [newest] if newest else await access.newest([name])
    commit = commit_of(body) if body else HandlerCommit(0)
    changed = await change(NumberedCommit(number, commit, len(body or b"")))
    if changed is None:
        if signals and commit.signals:  # An earlier attempt may have failed after its write.
            await access.wake(names, session, SIGNALLED)
        return Amendment(number, commit, has_changed=False)
    # A commit that was deleted has an unknown cursor.
    ended = range(commit.cursor + 1, changed.cursor + 1) if may_be_actor(session) and (body or not number) else range(0)
    changed = changed._replace(late=with_amended_calls(changed.late or commit.late, ended))
    if has_signalled := signals and changed.signals is not commit.signals:
        await access.wake(names, session, wall_us() + BACKSTOP_US)
    if changed.logs is not None and (
        changed.timers is not commit.timers or changed.steps != commit.steps or changed.logs.new_entries
    ):
        write = LogsWrite(changed, access.limits)
        seqs = await write_chunks(access, names, session, number, write.appends)
        changed = None if seqs is None else write.stored(seqs)
    is_stored = changed is not None and await access.write_next(name, number + 1, pack_commit(changed))
    if wakes or has_signalled:
        await access.wake(names, session, SIGNALLED if has_signalled and is_stored else AT_ONCE)
    if changed is None or not is_stored:
        raise CommitConflict(f"a worker of {names.group} kept changing session {session!r} concurrently: try again")
    return Amendment(number + 1, changed, has_changed=True)
