"""Resumes failed calls, by storing their ``calls.continuations``.

- A failure's continuation is message 1 of a sender id that depends only on that failure, and on its cancelled continuations. So
  it is stored once, however many commands try, and wherever they are interrupted.
- A parent may continue the same failure meanwhile. The actor's worker runs the first continuation, and gives its outcome to the
  second.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from hashlib import blake2b
from typing import Final

from trilogue.actors.net.request_strategies import retry_until
from trilogue.actors.protocol.errors import NoResult, UsageError
from trilogue.actors.protocol.ids import OUTBOX_ID_HEX_DIGITS, partition_of, sender_id_of
from trilogue.actors.protocol.layout import Layout
from trilogue.client.commit_io import kept_failures
from trilogue.client.commit_io.kept_failures import erase, erase_withdrawn, failures_of_all, is_withdrawn, publish, read_work
from trilogue.client.commit_io.partition_io import PartitionAccess, with_partition_for
from trilogue.client.parts import ClientParts
from trilogue.commits.calls.call_messages import pack_call, unpack_call
from trilogue.commits.calls.continuations import Choice, Continuation, continuing
from trilogue.commits.calls.large_values import detach_arguments
from trilogue.commits.commit import GroupSessionNames, HandlerCommit, pack
from trilogue.commits.failures import SKIPPED, ActorFailures, FailureNote, Shelf

RESUMING_SENDER: Final = "operator"

type Picker = Callable[[ActorFailures], FailureNote | None]
"""Picks one of an actor's failures."""


async def resume_calls(
    parts: ClientParts, group: str, session: str, pickers: Sequence[Picker], choice: Choice | None = None
) -> list[int | NoResult]:
    """Resume these failures in order, and return each continuation's seq or why it has none. Repeat after `Unavailable`."""
    await parts.links.layout()
    parts.links.routes.trust.need_all_rights("resume calls")
    results: list[int | NoResult] = []

    async def once(access: PartitionAccess, names: GroupSessionNames) -> None:
        actor = await kept_failures.failures_of(access, names, session)
        while len(results) < len(pickers):
            results.append(await _resume(access, names, actor, pickers[len(results)](actor), choice))

    await retry_until(parts.links.deadline(), partial(with_partition_for, parts, group, session, once))
    return results


def _outbox_id(names: GroupSessionNames, continuation: Continuation, cancelled: Collection[int] = ()) -> str:
    request = pack((names.group, continuation.packed(), sorted(cancelled)))
    return blake2b(request, digest_size=OUTBOX_ID_HEX_DIGITS // 2).hexdigest()


async def was_resumed(access: PartitionAccess, names: GroupSessionNames, session: str, continuation: Continuation) -> bool:
    """Return whether an operator has ever resumed this failure. Unlike its notes, a sender's number never expires."""
    return await access.last_number(session, sender_id_of(RESUMING_SENDER, _outbox_id(names, continuation))) > 0


async def _resume(
    access: PartitionAccess, names: GroupSessionNames, actor: ActorFailures, failure: FailureNote | None, choice: Choice | None
) -> int | NoResult:
    session = actor.session
    if failure is not None and (seq := actor.next_seq(failure)) is not None:
        return seq
    if failure is None or not failure.is_kept(await kept_failures.log_time_us(access, names)):
        periods = f"errors are kept for {Shelf.ERRORS.kept_days} days, and refusals for {Shelf.REFUSALS.kept_days}"
        return NoResult(f"{session!r} keeps no such failed call: it has not failed, was cancelled, or has expired ({periods})")
    work = await read_work(access, names, session, failure)
    is_gone = await is_withdrawn(access, names, actor, failure.continuation)
    if is_gone or work is None or (call := unpack_call(work.body)) is None:
        return NoResult(f"the arguments or the journal of the failed call of {failure.method} to {session!r} were deleted")
    packed = failure.continuation.packed(choice)
    body = pack_call(*continuing(call, packed))
    if len(body) > access.limits.body_bytes_max:
        arguments, value = detach_arguments(call.arguments)
        await access.parts.values.write_arguments(session, value)
        body = pack_call(*continuing(call._replace(arguments=arguments), packed))
    outbox_id = _outbox_id(names, failure.continuation, actor.later_seqs(failure))
    ack = await access.writes.write(session, RESUMING_SENDER, 1, body, outbox_id, access.layout)
    await publish(access, names, session, note := failure.resumed_by(ack.seq))
    actor.add([note])
    if await is_withdrawn(access, names, actor, failure.continuation):  # Checking afterwards (``kept_failures``).
        await erase(access, session, [ack.seq] if ack.seq > (await access.history.extent(session)).deleted_upto else [])
        await erase_withdrawn(access, names, session)
    return ack.seq


async def parked_commit(parts: ClientParts, group: str, session: str) -> HandlerCommit | None:
    """Return the actor's newest commit, if it is parked until an operator acts. Raises `Forbidden` or `Unavailable`."""
    await parts.links.layout()
    parts.links.routes.trust.need_all_rights("resume calls")
    _, commit = await with_partition_for(parts, group, session, lambda access, names: access.newest_commit(names, session))
    return commit if commit.parked is not None and commit.needs_operator and not commit.parked.is_paused else None


async def parked_run(parts: ClientParts, group: str, session: str, seq: int) -> int | None:
    """Return the seq under which the call `seq` is parked, which is a later one if it was resumed. Return None if it is not."""
    commit = await parked_commit(parts, group, session)
    if commit is None or commit.unfinished_timer:
        return None
    run = await kept_failures.find_present_run(parts, group, session, seq)
    return run.seq if run.seq == commit.cursor + 1 else None


async def check_not_parked(parts: ClientParts, group: str, session: str, seq: int) -> None:
    """Raise `UsageError` if a choice for this call would be lost, because only a new continuation can carry one."""
    if await parked_run(parts, group, session, seq) is not None:
        advice = 'pass it from `app.calls(client, status="parked")` to `app.resume`, with the same choice'
        raise UsageError(f"call {seq} to {session!r} is parked: {advice}")


def _may_continue(actor: ActorFailures, failure: FailureNote) -> bool:
    is_wanted = not actor.is_called_off(failure) or actor.next_seq(failure) is not None
    return is_wanted and (failure.may_continue or failure.error_type == SKIPPED.type_name)  # A skip may lack the mark.


async def find_continuations(
    parts: ClientParts, calls: Mapping[tuple[str, str], Collection[int]]
) -> dict[tuple[str, int], bytes]:
    """Return the packed continuations of the failed calls that a parent continues. `calls` is by group and session."""

    async def under(layout: Layout) -> dict[tuple[str, int], bytes]:
        places: dict[tuple[int, str], list[str]] = {}
        for group, session in calls:
            places.setdefault((partition_of(session, layout.partitions), group), []).append(session)
        found: dict[tuple[str, int], bytes] = {}
        for (partition, group), sessions in places.items():
            access = PartitionAccess(parts, partition, layout)
            for actor in await failures_of_all(access, access.names_of(group), sessions):
                failures = filter(None, map(actor.failure_of, calls[group, actor.session]))
                found |= {(actor.session, one.seq): one.continuation.packed() for one in failures if _may_continue(actor, one)}
        return found

    return await parts.links.across(under)
