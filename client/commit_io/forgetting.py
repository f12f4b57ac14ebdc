"""Forgets or deletes a session, so that the next owner of its name inherits nothing. No worker is needed.

- Each group's commit is first replaced by an empty, paused one, the *barrier*. After the barrier, no commit can build on the
  old state. The barrier also keeps workers from reading the session while its messages are deleted.
- Before the barrier replaces a commit, that commit's sends are stored. They are committed, so they must not be lost. If the
  commit moves results to the results session, that message is also stored first. Otherwise a slow worker could store it after
  the deletion.
- Messages, results, chunks and commits are *deleted* (``protocol.sequencing.mutations``), which makes the stores erase their
  bodies. The next chunks' numbers are taken first, so that a slow worker cannot add a chunk afterwards (``chunk_io``). The
  messages go after the results and the state, so a session that looks deleted has neither, even after a crash.
- A last commit ends the barrier. Its state is empty, and its cursor is the session's last deleted seq. Commit numbers do not
  restart. The handler's sender id is derived from a commit number, so no sender id is reused.
- If anything else commits between the barrier and the last commit, a new group appears, or the partitions are divided, the
  forgetting is repeated.
- A member's grants and read positions have no handlers, but caches, which notice only new messages. So messages first remove
  all entries, and the session is deleted only at a seq at which it has none. A cache that is behind that seq begins again.
- The grants of the session end before its messages are deleted, but after its committed sends, which may be grants.
- A refused removal changes nothing: the barriers that it has written are taken back.
- `delete` finds no state, so it deletes only messages. It needs the barriers all the same, because a worker may be about to
  commit a state from those messages. Only a forgetting deletes all commits, by which a restore recognizes it.

Forgetting and deleting are refused if the session's work would continue, or would stay half done:

- Neither may end a call or an event that has begun, because only its own code can compensate for its steps. A handler's event
  that is running gets a moment to end.
- Neither may leave an unfinished child of a failed call behind.
- `delete` removes only messages. So it refuses an actor, and a session for which a handler keeps a state or a timer, which the
  next owner of the name would inherit.
"""

import asyncio
import contextlib
import shlex
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextvars import ContextVar
from functools import partial
from typing import Any, Final, Literal

from trilogue.actors.net.request_strategies import retry_until
from trilogue.actors.protocol.errors import InvalidSender, SessionClosed, Unavailable, UsageError
from trilogue.actors.protocol.format.grants import GRANTS, GrantTable
from trilogue.actors.protocol.format.handler_sessions import LogKind, class_of, is_handled, values_of
from trilogue.actors.protocol.format.stored_kinds import COMMIT_KIND, Eraser, kinds_of_groups
from trilogue.actors.protocol.ids import CATALOGUE, OUTBOX_ID_HEX_DIGITS, POSITIONS, check_session, check_writable, sender_id_of
from trilogue.actors.protocol.sequencing.mutations import ANY, CREATE, Mutation, MutationOutcome, MutationResult
from trilogue.actors.runtime.clocks import wall_us
from trilogue.client.commit_io.amending import Amendment, NumberedCommit, amend_commit
from trilogue.client.commit_io.kept_failures import failures_of, read_work
from trilogue.client.commit_io.partition_io import PartitionAccess, access_to
from trilogue.client.commit_io.value_review import review_for
from trilogue.client.direct.mutation_requests import IMPOSSIBLE_HEAD
from trilogue.client.parts import ClientParts
from trilogue.commits.chunked_log import CHUNKS_AT_ONCE_MAX, states_of
from trilogue.commits.commit import (
    REMOVED,
    GroupSessionNames,
    HandlerCommit,
    ParkCause,
    Parked,
    Send,
    listed_seqs,
    pack,
    unpack,
)
from trilogue.commits.commit_codec import commit_of
from trilogue.commits.failures import kept_sessions

_NO_STATES: Final = b"", pack({})
EVENT_WAIT_S: Final = 2.0
EVENT_POLL_S: Final = 0.02
# See ``replay.journal`` and ``replay.recorder``.
_RETURNED, _CALLED, _STORED = 2, 7, 8
_INLINE_CALLS: Final = "\0awaited calls"
_BYTES: Final = "application/octet-stream"
running_session: ContextVar[str | None] = ContextVar("running_session", default=None)
"""The session whose async handler runs in this context."""


async def check_no_actor(parts: ClientParts, session: str) -> None:
    if "/" in session and class_of(session) in await _groups_by_class(parts):
        raise _kept(session, "it is an actor, whose state and results would stay")


def _kept(session: str, reason: str) -> UsageError:
    advice = "use `forget` to remove everything (over HTTP, DELETE with ?forget=true), or `trim` to remove only messages"
    return UsageError(f"{session!r} cannot be deleted, because {reason} for the next owner of its name: {advice}")


async def removable_commit(
    access: PartitionAccess, names: GroupSessionNames, session: str, verb: Literal["deleted", "forgotten"]
) -> tuple[int, bytes | None]:
    """Return the number and the body of the group's newest commit. Raises `UsageError` if the rules forbid the removal."""
    clock = asyncio.get_running_loop().time
    end_s = clock() + EVENT_WAIT_S
    while True:
        [(number, body)] = await access.newest([names.commits(session)])
        if not body:
            return number, body
        commit = commit_of(body)
        is_placed = commit.parked is not None and commit.parked.cause == ParkCause.MOVING
        if verb == "deleted" and (commit.state not in _NO_STATES or commit.timers or commit.is_forgotten or is_placed):
            raise _kept(session, f"what the app {names.group} has stored for it would stay")
        if commit.claim is None or clock() >= end_s or await _is_actor(access.parts, names, session):
            await _check_work(access, names, session, commit, verb)
            return number, body
        await asyncio.sleep(EVENT_POLL_S)


async def _check_work(
    access: PartitionAccess, names: GroupSessionNames, session: str, commit: HandlerCommit, verb: str
) -> None:
    has_worked = bool(commit.steps or commit.call_seqs) or commit.claim is not None
    if has_worked or commit.has_begun(commit.cursor + 1):
        if is_actor := await _is_actor(access.parts, names, session):
            reason, target = "it has a call that has begun", shlex.quote(session)
        else:
            reason, target = f"the app {names.group} has begun an event of it", shlex.join([names.group, session])
        remedy = f"stop it with `trilogue handlers skip --stop {target}` or `cancel(running=True)`"
        if commit.unfinished_timer:
            remedy = f"a scheduled call cannot be stopped, so stop its children, and use `trilogue handlers skip {target}`"
        if has_worked or is_actor:
            raise UsageError(f"{session!r} cannot be {verb}, because {reason}: {remedy}, and repeat this once it has ended")
    actor = await failures_of(access, names, session)
    for failure in filter(None, map(actor.newest_failure, actor.chains())):
        work = await read_work(access, names, session, failure) if failure.has_children else None
        if work and (child := await _unfinished_child(access.parts, work.steps, work.entries, work.call_seqs)) is not None:
            skip = f"trilogue handlers skip --stop {shlex.quote(child)}"
            stop = f"`handle({failure.seq}).cancel(running=True)`, or the child with `{skip}`"
            text = f"{session!r} cannot be {verb}, because the child that a failed call has started in {child!r} would go on"
            raise UsageError(f"{text}: stop the failed call with {stop}")


async def _groups_by_class(parts: ClientParts) -> dict[str, str]:
    [(_, body)] = await access_to(parts, CATALOGUE).newest([CATALOGUE])
    return {name: group for name, (group, *_) in (unpack(body) if body else {}).items()}


async def _is_actor(parts: ClientParts, names: GroupSessionNames, session: str) -> bool:
    return "/" in session and (await _groups_by_class(parts)).get(class_of(session)) == names.group


async def _unfinished_child(
    parts: ClientParts, steps: Mapping[str, bytes], entries: Sequence[bytes], call_seqs: Sequence[Any]
) -> str | None:
    """Return the actor of a call in this journal that has not ended."""
    groups = await _groups_by_class(parts)
    for child, seq in _without_outcomes(steps, entries, call_seqs):
        if not isinstance(seq, int):  # It is about to be sent.
            return child
        if (group := groups.get(class_of(child))) is not None:
            access = access_to(parts, child)
            _, commit = await access.newest_commit(access.names_of(group), child)
            if seq > commit.cursor and seq not in commit.cancelled:
                return child
    return None


def _without_outcomes(
    steps: Mapping[str, bytes], entries: Sequence[bytes], call_seqs: Sequence[Any]
) -> Iterator[tuple[str, object]]:
    """Yield the actor and the seq of each call whose outcome the journal lacks."""
    first, listed = listed_seqs(call_seqs)
    seqs, actors = dict(enumerate(listed, first)), dict[int, str]()
    if _INLINE_CALLS in steps:
        calls, *_ = unpack(steps[_INLINE_CALLS])
        actors = {index: child for index, (child, _, _, outcome, *_) in enumerate(calls) if outcome is None}
    for kind, subject, _, value, *_ in map(unpack, entries):
        if kind == _CALLED:
            actors[subject] = value[0]
        elif kind == _STORED:
            seqs[subject] = value
        elif kind == _RETURNED:
            actors.pop(subject, None)
    return ((child, seqs.get(index)) for index, child in actors.items())


def check_not_own_session(session: str) -> None:
    """Refuse to forget the session of the calling handler, which would cancel that handler halfway and stay paused."""
    if running_session.get() == session:
        raise UsageError(f"the handler of session {session!r} cannot forget it through a client: use ctx.forget()")


async def forget(parts: ClientParts, session: str) -> int:
    if not (check_session(session).startswith(GRANTS) and session.endswith("~")):
        check_not_own_session(check_writable(session))
    links = parts.links
    await links.layout()
    links.routes.trust.need_all_rights("forget a session")
    try:
        return await _patiently(parts, _Removal(parts, session, "forgotten").forget)
    except Unavailable as error:
        raise Unavailable(f"session {session!r} may be partly forgotten, and paused: repeat the call ({error})") from None
    finally:
        parts.caller.originals.drop_session(session)


async def delete(parts: ClientParts, deletion: Mutation, sender: str) -> MutationResult:
    """Apply a DELETE, and end the session's grants. Raises `UsageError`. After `Unavailable`, repeat the call."""
    session = deletion.session
    await parts.links.layout()
    if parts.links.routes.trust.rights is not None:
        # Such a token reads no commits, so the SessionActor decides. A trial shows its refusal before the grants end.
        await parts.mutations.once(deletion._replace(if_head=IMPOSSIBLE_HEAD), sender)
        return await parts.grants.delete_with_grants(deletion, sender)
    removal = _Removal(parts, session, "deleted")
    await _patiently(parts, partial(removal.begin_deletion, deletion.if_head))
    result = await parts.grants.delete_with_grants(deletion, sender)
    await _patiently(parts, partial(removal.end_deletion, result.properties.after))
    return result


async def _patiently[T](parts: ClientParts, work: Callable[[], Awaitable[T]]) -> T:
    return await retry_until(parts.links.deadline(), partial(parts.links.across, lambda _: work()))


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


class _Removal:
    """The steps of forgetting or deleting one session. Each public one raises `Unavailable` if it must be repeated."""

    def __init__(self, parts: ClientParts, session: str, verb: Literal["deleted", "forgotten"]) -> None:
        self._parts = parts
        self._session = session
        self._verb: Final = verb
        self._groups: list[str] = []  # Those that a deletion concerns.
        self._replaced: dict[str, bytes | None] = {}  # By group: the commit before the first barrier.
        self.access = access_to(parts, session)

    async def begin_deletion(self, if_head: int) -> None:
        """Check the deletion, and write a barrier for the groups that handle the session, or have handled it."""
        session = self._session
        access = self.access = access_to(self._parts, session)
        if not (head := (await access.heads([session]))[session]):
            return
        await check_no_actor(self._parts, session)
        checkpoints = {group: body for group, body in (await access.checkpoints()).items() if body != REMOVED}
        commits = await access.heads(access.names_of(group).commits(session) for group in checkpoints)
        self._groups = [
            group
            for group, body in checkpoints.items()
            if commits[access.names_of(group).commits(session)] or is_handled(session, body)
        ]
        if if_head in (ANY, head):
            await self._write_barriers(self._groups)

    async def end_deletion(self, upto: int) -> None:
        """End each barrier, also that of an interrupted call. `upto` is the session's last deleted seq."""
        access = self.access = access_to(self._parts, self._session)

        async def end(newest: NumberedCommit) -> HandlerCommit | None:
            return HandlerCommit(upto) if _is_barrier(newest.commit) and newest.commit.cursor <= upto else None

        for group in self._groups:
            if _is_barrier((await amend_commit(access, access.names_of(group), self._session, end)).commit):
                await self._take_back(group)

    async def forget(self) -> int:
        session = self._session
        access = self.access = access_to(self._parts, session)
        # Without messages, no group can have a state. The session may still have properties to delete.
        if not (await access.heads([session]))[session]:
            if await access.parts.grants.end(session):  # A restore would undo this, unless a deletion leaves its mark.
                await access.parts.mutations.once(Mutation(session, CREATE, content_type=_BYTES, if_head=0), "operator")
            if (await access.parts.mutations.delete_as_forgotten(session, 0)).outcome == MutationOutcome.OVERTAKEN:
                raise Unavailable(f"session {session!r} was changed concurrently")
            await self._delete_values()
            return 0
        if session.startswith(GRANTS):
            return await self._delete(session, await self._revoke_grants())
        if session.startswith(POSITIONS):
            with contextlib.suppress(InvalidSender, SessionClosed):  # It is no member's, or cannot be changed.
                return await self._delete(session, await access.parts.positions.clear(session.removeprefix(POSITIONS)))
        groups = await access.groups()
        names = {group: access.names_of(group) for group in groups}
        barriers = await self._write_barriers([group for group, exists in groups.items() if exists])
        self._replaced.clear()  # Their chunks are deleted next.
        for group, one in names.items():
            growing = [states_of(one, session, kind) for kind in LogKind] if group in barriers else []
            for name in _beside_commits(one, session):
                await self._delete_chunks(name, may_grow=name in growing)
            if group in barriers and (last := barriers[group].number - 1):
                await access.delete(one.commits(session), IMPOSSIBLE_HEAD, last)
        await access.parts.grants.end(session)
        upto = (await access.parts.mutations.delete_as_forgotten(session)).properties.after
        for group, one in names.items():
            await self._delete(one.commits(session), barriers[group].number if group in barriers else ANY)
            heads = await access.heads(kept_sessions(one, session))  # These follow the commits, which a slow worker checks.
            for kept in filter(heads.get, heads):
                await self._delete(kept)
        for group, barrier in barriers.items():
            await amend_commit(access, names[group], session, partial(_end_barrier, group, barrier, upto))
        await self._delete_values()
        if await access.groups() != groups:
            raise Unavailable("an app was started or removed concurrently")
        return upto

    async def _delete_values(self) -> None:
        """Delete the session's large values, except those that later calls or other handlers refer to."""
        if (review := await review_for(self.access, self._session, honours_leases=False)) is not None:
            await review.free_all(values_of(self._session))

    async def _revoke_grants(self) -> int:
        """Return a seq at which the member has no grants."""
        grants, member = self.access.parts.grants, self._session[len(GRANTS) : -1]
        while (table := (await grants.read(self._session, GrantTable())).table).levels:
            await grants.change(member, dict.fromkeys(table.levels))
        return table.upto

    async def _write_barriers(self, groups: list[str]) -> dict[str, Amendment]:
        """Write a barrier for each group, or raise `UsageError`."""
        access = self.access
        for group in groups[1:]:  # A barrier checks its own group.
            await removable_commit(access, access.names_of(group), self._session, self._verb)
        try:
            return {group: await retry_until(access.links.deadline(), partial(self._write_barrier, group)) for group in groups}
        except UsageError:
            for group in groups:
                await self._take_back(group)
            raise

    async def _take_back(self, group: str) -> None:
        """Store the commit again that the group's barrier has replaced."""
        if group not in self._replaced:
            return
        access, names = self.access, self.access.names_of(group)
        number, commit = await access.newest_commit(names, self._session)
        if not _is_barrier(commit):
            return
        if (body := self._replaced[group]) is None:
            await access.history.trim(names.commits(self._session), number + 1)
        elif not await access.write_next(names.commits(self._session), number + 1, body):
            raise Unavailable(f"{group} changed the session concurrently")
        await access.wake(names, self._session)

    async def _write_barrier(self, group: str) -> Amendment:
        access, session = self.access, self._session
        names = access.names_of(group)
        _, body = newest = await removable_commit(access, names, session, self._verb)
        if group not in self._replaced or not (body and _is_barrier(commit_of(body))):  # A lost response may hide a barrier.
            self._replaced[group] = body

        async def change(newest: NumberedCommit) -> HandlerCommit:
            commit = newest.commit.renamed(names)
            sends = [*commit.writes(names, session), *(commit.parked.refused if commit.parked is not None else ())]
            sends = [(*numbers, contents) for (*numbers, _), contents in zip(sends, commit.contents_of(sends), strict=True)]
            await asyncio.gather(*(self._send(names.sender(session), send) for send in sends))
            head = (await access.heads([session]))[session]
            reason = f"it is being {self._verb}: if that was interrupted, repeat the command"
            return HandlerCommit(head, parked=Parked(reason, wall_us(), head, is_paused=True, cause=ParkCause.FORGETTING))

        barrier = await amend_commit(access, names, session, change, newest=newest)  # Its wake-up cancels a running call.
        # List the session as parked, so that the group's status shows the barrier if the removal is interrupted.
        await access.note(names.parked, session.encode())
        return barrier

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


def _is_barrier(commit: HandlerCommit) -> bool:
    return commit.parked is not None and commit.parked.cause == ParkCause.FORGETTING


async def _end_barrier(group: str, barrier: Amendment, upto: int, newest: NumberedCommit) -> HandlerCommit:
    if newest.number != barrier.number:
        raise Unavailable(f"{group} changed the session concurrently")
    return HandlerCommit(upto, late=barrier.commit.late)
