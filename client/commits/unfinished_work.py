"""Refuses to forget or delete a session whose work would go on afterwards. Rules:

1. Neither may leave an unfinished child behind, be it of the session's present event or of a failed call.
2. Nor may an actor's call be running, because its step cannot be taken back. `forget` ends a call that only waits.
3. `delete` keeps an actor's commit, so that may have neither a call that has begun nor a schedule.
"""

import shlex
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from typing import Any, Final

from trilogue.actors.protocol.errors import Unavailable, UsageError
from trilogue.actors.protocol.format.handler_sessions import class_of
from trilogue.actors.protocol.ids import CATALOGUE, RESERVED
from trilogue.client.commits.commit_codec import commit_of
from trilogue.client.commits.commits import GroupSessionNames, HandlerCommit, listed_seqs, unpack
from trilogue.client.commits.failures.kept import failures_of, read_work
from trilogue.client.commits.partition_io import PartitionAccess, access_to
from trilogue.client.commits.record_io import journal_of
from trilogue.client.parts import ClientParts

# See ``replay.journal`` and ``replay.inline_form``.
_RETURNED, _CALLED, _STORED = 2, 7, 8
_INLINE_CALLS: Final = "\0awaited calls"


async def check_deletable(parts: ClientParts, session: str) -> None:
    """Raise `UsageError` if the rules forbid `delete`. SessionActors refuse a restricted token, which reads no commits."""

    async def check(_: object) -> None:
        access = access_to(parts, session)
        async for names, commit in _commits_of(access, session):
            await check_commit(access, names, session, commit, "deleted")
            if (commit.steps or commit.has_begun(commit.cursor + 1) or commit.timers) and await _is_actor(
                parts, names, session
            ):
                if commit.steps or commit.has_begun(commit.cursor + 1):
                    raise await _refusal(parts, names, session, commit, "deleted", "it has a call that has begun")
                advice = "cancel them first, or use `forget`, which also deletes them and the state"
                raise UsageError(f"{session!r} cannot be deleted, because its schedules would go on: {advice}")

    await parts.links.layout()
    if parts.links.routes.trust.rights is None and not session.startswith(RESERVED):
        await parts.links.across(check)


async def check_forgettable(access: PartitionAccess, session: str) -> None:
    """Raise `UsageError` if the rules forbid `forget`."""
    async for names, commit in _commits_of(access, session):
        await check_commit(access, names, session, commit, "forgotten")


async def check_commit(
    access: PartitionAccess, names: GroupSessionNames, session: str, commit: HandlerCommit, verb: str
) -> None:
    """Raise `UsageError` if this commit has an actor's running call, or if a call or a failed call has an unfinished child."""
    if commit.call_seqs:
        if (entries := await journal_of(access, names, session, commit)) is None and commit.claim is not None:
            raise Unavailable(f"a worker kept changing {session!r} concurrently")
        if (child := await _unfinished_child(access.parts, commit.steps, entries or (), commit.call_seqs)) is not None:
            raise await _refusal(access.parts, names, session, commit, verb, f"its call to {child!r} would go on")
    if commit.claim is not None and await _is_actor(access.parts, names, session):
        raise await _refusal(access.parts, names, session, commit, verb, "it is running a call")
    actor = await failures_of(access, names, session)
    for failure in filter(None, map(actor.newest_failure, actor.chains())):
        work = await read_work(access, names, session, failure) if failure.has_children else None
        if work and (child := await _unfinished_child(access.parts, work.steps, work.entries, work.call_seqs)) is not None:
            skip = f"trilogue handlers skip --stop {shlex.quote(child)}"
            stop = f"`handle({failure.seq}).cancel(running=True)`, or the child with `{skip}`"
            text = f"{session!r} cannot be {verb}, because the child that a failed call has started in {child!r} would go on"
            raise UsageError(f"{text}: stop the failed call with {stop}")


async def _refusal(
    parts: ClientParts, names: GroupSessionNames, session: str, commit: HandlerCommit, verb: str, reason: str
) -> UsageError:
    target = shlex.join([session] if await _is_actor(parts, names, session) else [names.group, session])
    remedy = f"stop the call with `trilogue handlers skip --stop {target}` or `cancel(running=True)`"
    if commit.unfinished_timer:
        remedy = f"a scheduled call cannot be stopped, so stop its children, and use `trilogue handlers skip {target}`"
    return UsageError(f"{session!r} cannot be {verb}, because {reason}: {remedy}, and repeat this once it has ended")


async def _commits_of(access: PartitionAccess, session: str) -> AsyncIterator[tuple[GroupSessionNames, HandlerCommit]]:
    groups = [access.names_of(group) for group, exists in (await access.groups()).items() if exists]
    for names, (_, body) in zip(groups, await access.newest([one.commits(session) for one in groups]), strict=True):
        if body:
            yield names, commit_of(body)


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
