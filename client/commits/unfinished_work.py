"""Refuses to forget or delete a session whose work would continue, or would stay half done. Rules:

1. Neither may end a call or an event that has begun, because only its own code can compensate for its steps. A handler's event
   that is running gets a moment to end.
2. Neither may leave an unfinished child of a failed call behind.
3. `delete` removes only messages. So it refuses an actor, and a session for which a handler keeps a state or a timer, which the
   next owner of the name would inherit.
"""

import asyncio
import shlex
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final, Literal

from trilogue.actors.protocol.errors import UsageError
from trilogue.actors.protocol.format.handler_sessions import class_of
from trilogue.actors.protocol.ids import CATALOGUE
from trilogue.client.commits.commit_codec import commit_of
from trilogue.client.commits.commits import GroupSessionNames, HandlerCommit, ParkCause, listed_seqs, pack, unpack
from trilogue.client.commits.failures.kept import failures_of, read_work
from trilogue.client.commits.partition_io import PartitionAccess, access_to
from trilogue.client.parts import ClientParts

_NO_STATES: Final = b"", pack({})
EVENT_WAIT_S: Final = 2.0
EVENT_POLL_S: Final = 0.02
# See ``replay.journal`` and ``replay.inline_form``.
_RETURNED, _CALLED, _STORED = 2, 7, 8
_INLINE_CALLS: Final = "\0awaited calls"


async def check_no_actor(parts: ClientParts, session: str) -> None:
    """Raise `UsageError` if `delete` was called for an actor."""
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
