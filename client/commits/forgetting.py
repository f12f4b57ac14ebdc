"""Forgets a session: deletes its messages, and its commits, states, results and failed calls. No worker is needed. Rules:

1. Each group's commit is first replaced by an empty, paused one, the *hold*. After the hold, no commit can build on the old
   state. The hold also keeps workers from reading the session while its messages are deleted.
2. Before the hold replaces a commit, that commit's sends are stored. They are committed, so they must not be lost. If the
   commit moves results to the results session, that message is also stored first. Otherwise a slow worker could store it after
   the deletion.
3. Messages, results, chunks and commits are *deleted* (``protocol.sequencing.mutations``), which makes the stores erase their
   bodies. The next chunks' numbers are taken first, so that a slow worker cannot add a chunk afterwards (``state_io``).
4. A last commit ends the hold. Its state is empty, and its cursor is the session's last deleted seq. Commit numbers do not
   restart. The handler's sender id is derived from a commit number, so no sender id is reused.
5. If anything else commits between the hold and the last commit, a new group appears, or the partitions are divided,
   everything is repeated.
6. A member's grants and read positions have no handlers, but caches, which notice only new messages. So messages first remove
   all entries, and the session is deleted only at a seq at which it has none. A cache that is behind that seq begins again.
7. The grants of the session end before its messages are deleted, but after its committed sends, which may be grants.
8. Nothing is changed if the session's work would go on afterwards (``unfinished_work``).
"""

import asyncio
import contextlib
from contextvars import ContextVar
from functools import partial

from trilogue.actors.net.request_strategies import retry_until
from trilogue.actors.protocol.errors import InvalidSender, SessionClosed, Unavailable, UsageError
from trilogue.actors.protocol.format.grants import GRANTS, GrantTable
from trilogue.actors.protocol.format.handler_sessions import LogKind, values_of
from trilogue.actors.protocol.format.stored_kinds import COMMIT_KIND, Eraser, kinds_of_groups
from trilogue.actors.protocol.ids import OUTBOX_ID_HEX_DIGITS, POSITIONS, check_session, check_writable, sender_id_of
from trilogue.actors.protocol.sequencing.mutations import ANY, MutationOutcome
from trilogue.actors.runtime.clocks import wall_us
from trilogue.client.commits.amending import Amendment, NumberedCommit, amend_commit
from trilogue.client.commits.chunked_log import CHUNKS_AT_ONCE_MAX, states_of
from trilogue.client.commits.commits import GroupSessionNames, HandlerCommit, ParkCause, Parked, Send
from trilogue.client.commits.failures.notes import kept_sessions
from trilogue.client.commits.partition_io import PartitionAccess, access_to
from trilogue.client.commits.unfinished_work import check_commit, check_forgettable
from trilogue.client.commits.value_review import review_for
from trilogue.client.parts import ClientParts

running_session: ContextVar[str | None] = ContextVar("running_session", default=None)
"""The session whose async handler runs in this context."""


def check_not_own_session(session: str) -> None:
    """Refuse to forget the session of the calling handler, which would cancel that handler halfway and stay paused."""
    if running_session.get() == session:
        raise UsageError(f"the handler of session {session!r} cannot forget it through a client: use ctx.forget()")


async def forget(parts: ClientParts, session: str) -> int:
    """Implement `Client.forget`."""
    if not (check_session(session).startswith(GRANTS) and session.endswith("~")):
        check_not_own_session(check_writable(session))
    links = parts.links
    await links.layout()
    links.routes.trust.need_all_rights("forget a session")
    try:
        return await retry_until(links.deadline(), partial(links.across, lambda _: _Forgetting(parts, session).attempt()))
    except Unavailable as error:
        raise Unavailable(f"session {session!r} may be partly forgotten, and paused: repeat the call ({error})") from None


async def delete_past(access: PartitionAccess, names: GroupSessionNames, session: str, cursor: int, number: int) -> None:
    """Delete what precedes commit `number`, with which a handler has forgotten its own session, and that commit too.

    The handler's worker then writes the next commit. If it fails to, the session starts again, as any session without a commit.
    """
    commits = names.commits(session)
    if (await access.history.heads([commits]))[commits] == number:  # Otherwise a later commit may have granted it anew.
        await access.parts.grants.end(session)
    await access.delete(session, cursor, cursor)
    heads = await access.history.heads([*_beside_commits(names, session), *kept_sessions(names, session)])
    # Read the commits' head second. If it is unchanged, nothing in those sessions is newer than the forgetting.
    if (await access.history.heads([commits]))[commits] == number:
        for name in filter(heads.get, heads):
            await access.delete(name, heads[name])
        await access.delete(commits, number)


def _beside_commits(names: GroupSessionNames, session: str) -> list[str]:
    """Return the group's sessions that are deleted before the commits. The copies of failed calls follow those."""
    kinds = [kind for kind in kinds_of_groups(Eraser.FORGET) if kind is not COMMIT_KIND and not kind.is_copy]
    return [name for kind in kinds for name in names.sessions_of(kind, session)]


class _Forgetting:
    """The steps of forgetting one session."""

    def __init__(self, parts: ClientParts, session: str) -> None:
        self._session = session
        self.access = access_to(parts, session)

    async def attempt(self) -> int:
        """Run all steps, and return the last forgotten seq. Raises `Unavailable` if they must be repeated."""
        access, session = self.access, self._session
        # Without messages, no group can have a state. The session may still have properties to delete.
        if not (await access.heads([session]))[session]:
            await access.parts.grants.end(session)
            await self._delete(session, if_head=0)
            await self._delete_values()
            return 0
        if session.startswith(GRANTS):
            return await self._delete(session, await self._revoke_grants())
        if session.startswith(POSITIONS):
            with contextlib.suppress(InvalidSender, SessionClosed):  # It is no member's, or cannot be changed.
                return await self._delete(session, await access.parts.positions.clear(session.removeprefix(POSITIONS)))
        await check_forgettable(access, session)
        groups = await access.groups()
        names = {group: access.names_of(group) for group in groups}
        holds = {
            group: await retry_until(access.links.deadline(), partial(self._hold, names[group]))
            for group, exists in groups.items()
            if exists
        }
        await access.parts.grants.end(session)
        upto = (await access.parts.mutations.delete_as_forgotten(session)).properties.after
        for group, one in names.items():
            growing = [states_of(one, session, kind) for kind in LogKind] if group in holds else []
            for name in _beside_commits(one, session):
                await self._delete_chunks(name, may_grow=name in growing)
            await self._delete(one.commits(session), holds[group].number if group in holds else ANY)
            heads = await access.heads(kept_sessions(one, session))  # These follow the commits, which a slow worker checks.
            for kept in filter(heads.get, heads):
                await self._delete(kept)
        for group, hold in holds.items():
            await amend_commit(access, names[group], session, partial(_end_hold, group, hold, upto))
        await self._delete_values()
        if await access.groups() != groups:
            raise Unavailable("an app was started or removed concurrently")
        return upto

    async def _delete_values(self) -> None:
        """Delete the session's large values, except those that later calls or other handlers refer to."""
        if (review := await review_for(self.access, self._session, honours_leases=False)) is not None:
            await review.free_all(values_of(self._session))

    async def _revoke_grants(self) -> int:
        """Return a seq at which the member has no grants (rule 6)."""
        grants, member = self.access.parts.grants, self._session[len(GRANTS) : -1]
        while (table := (await grants.read(self._session, GrantTable())).table).levels:
            await grants.change(member, dict.fromkeys(table.levels))
        return table.upto

    async def _hold(self, names: GroupSessionNames) -> Amendment:
        """Write the group's hold, and return it."""
        access = self.access
        session = self._session

        async def change(newest: NumberedCommit) -> HandlerCommit:
            commit = newest.commit.renamed(names)
            if commit.claim is not None or commit.call_seqs:  # A call may have begun since the first check.
                await check_commit(access, names, session, commit, "forgotten")
            sends = [*commit.writes(names, session), *(commit.parked.refused if commit.parked is not None else ())]
            sends = [(*numbers, contents) for (*numbers, _), contents in zip(sends, commit.contents_of(sends), strict=True)]
            await asyncio.gather(*(self._send(names.sender(session), send) for send in sends))
            head = (await access.heads([session]))[session]
            reason = "it is being forgotten: if that was interrupted, repeat `trilogue forget`"
            return HandlerCommit(head, parked=Parked(reason, wall_us(), head, is_paused=True, cause=ParkCause.FORGETTING))

        hold = await amend_commit(access, names, session, change)  # Its wake-up cancels a running call.
        # List the session as parked, so that the group's status shows the hold if forgetting is interrupted.
        await access.note(names.parked, session.encode())
        return hold

    async def _delete_chunks(self, states: str, *, may_grow: bool) -> None:
        access = self.access
        while may_grow:  # A worker that writes a snapshot stops at its end, or when this write gets the numbers first.
            head = (await access.heads([states]))[states]
            count = 1 if head < CHUNKS_AT_ONCE_MAX else CHUNKS_AT_ONCE_MAX
            may_grow = not all([await access.write_next(states, n, b"") for n in range(head + 1, head + 1 + count)])
        await self._delete(states)

    async def _send(self, sender: str, send: Send) -> None:
        """Store a commit's send under its recorded numbers, as a worker does. A send that its target refuses is dropped."""
        target, identity, first_n, bodies = send
        sender_id = sender_id_of(sender, f"{identity:0{OUTBOX_ID_HEX_DIGITS}x}")
        await self.access.write_run(target, sender_id, first_n, bodies)

    async def _delete(self, session: str, if_head: int = ANY) -> int:
        """Delete a session if its last seq is `if_head`, and return the seq up to which it is deleted."""
        result = await self.access.delete(session, if_head)
        if result.outcome not in (MutationOutcome.DONE, MutationOutcome.MISSING):
            raise Unavailable(f"session {session!r} was changed concurrently")
        return result.properties.after


async def _end_hold(group: str, hold: Amendment, upto: int, newest: NumberedCommit) -> HandlerCommit:
    """Return the commit that follows the hold."""
    if newest.number != hold.number:
        raise Unavailable(f"{group} changed the session concurrently")
    return HandlerCommit(upto, late=hold.commit.late)
