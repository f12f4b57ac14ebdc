"""Implements the calls of an actor reference that read or change the actor's newest commit. No worker is needed."""

import asyncio
import contextlib
import secrets
from collections.abc import Collection, Mapping, Sequence
from functools import partial
from itertools import starmap
from typing import Final

from trilogue.actors.net.request_strategies import retry_until
from trilogue.actors.protocol.errors import CallTimeout, Forbidden, NoResult, Unavailable, UsageError
from trilogue.actors.protocol.format.headers import pack_headers
from trilogue.actors.protocol.messages import Message
from trilogue.actors.protocol.sequencing.restricted_calls import is_restricted
from trilogue.client.calls.events import CallProgress
from trilogue.client.calls.interface import MethodInterface
from trilogue.client.calls.pending_schedules import PendingSchedule, by_due_time, method_of, pending_schedule
from trilogue.client.commit_io import kept_failures, resuming
from trilogue.client.commit_io.cancelling import SignalRequest, cancel_call, signal_call
from trilogue.client.commit_io.chunk_io import entries_of_kind, journal_of, with_timers
from trilogue.client.commit_io.event_reader import EventReader, check_call_is_known, progress_of
from trilogue.client.commit_io.partition_io import PartitionAccess, with_partition_for
from trilogue.client.parts import ClientParts
from trilogue.commits.calls.call_messages import SCHEDULE, SEND, UNSCHEDULE, CallMessage, OutgoingSignal, unpack_call
from trilogue.commits.calls.continuations import Choice
from trilogue.commits.calls.schedule_rules import has_run, is_same_schedule, replacing_error
from trilogue.commits.calls.schedules import schedule_of
from trilogue.commits.commit import KEPT_MESSAGE, GroupSessionNames, HandlerCommit
from trilogue.commits.timers import UnreadTimers

PAGE_MESSAGES: Final = 32
RESTRICTED_POLL_S: Final = 1.0
WAITING_MESSAGES_MAX: Final = 64
"""A listing of schedules looks for changes among this many of the newest waiting messages."""


async def first_unfinished(session: str, method: str, access: PartitionAccess, names: GroupSessionNames) -> int:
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


class CommittedCalls:
    def __init__(self, parts: ClientParts) -> None:
        self._parts = parts

    async def is_done(self, group: str, session: str, seq: int) -> bool:
        if self._parts.links.routes.trust.rights is None:
            return (await kept_failures.find_present_run(self._parts, group, session, seq)).has_ended
        await check_call_is_known(self._parts, session, seq)
        try:  # Most tokens may not read commits, and a SessionActor responds only once the call has ended.
            with contextlib.suppress(NoResult):
                await self._parts.caller.untraced_outcome(group, session, seq, RESTRICTED_POLL_S)
        except CallTimeout:
            return False
        return True

    async def progress(self, group: str, session: str, seq: int) -> CallProgress:
        return await progress_of(self._parts, group, session, seq)

    async def unfinished(self, group: str, session: str, method: str) -> int:
        read = partial(with_partition_for, self._parts, group, session, partial(first_unfinished, session, method))
        return await retry_until(self._parts.links.deadline(), read)

    async def cancel(self, group: str, session: str, seq: int, running: bool) -> bool:
        self._parts.links.routes.trust.need_all_rights("cancel calls")
        return await cancel_call(self._parts, group, session, seq, running=running)

    async def signal(
        self, group: str, session: str, seq: int, signal: OutgoingSignal, *, is_from_handler: bool = False
    ) -> bool | None:
        self._parts.links.routes.trust.need_all_rights("signal calls")
        name, value, key, is_queued = signal
        request = SignalRequest(seq, name, key or secrets.token_hex(), value, is_queued, is_from_handler=is_from_handler)
        return await signal_call(self._parts, group, session, request)

    async def resume(self, group: str, session: str, seq: int, choice: Choice | None) -> int:
        if choice is not None:
            await resuming.check_not_parked(self._parts, group, session, seq)
        [resumed] = await resuming.resume_calls(self._parts, group, session, [lambda actor: actor.failure_of(seq)], choice)
        if isinstance(resumed, NoResult):
            raise NoResult(f"call {seq} cannot be resumed: {resumed}")
        return resumed

    async def resumed_as(self, group: str, session: str, seq: int) -> int | None:
        with contextlib.suppress(Forbidden, UsageError):  # Most tokens may not read commits.
            if (run := await kept_failures.find_present_run(self._parts, group, session, seq)).seq > seq:
                return run.seq
        return None

    async def continuations(self, calls: Mapping[tuple[str, str], Collection[int]]) -> dict[tuple[str, int], bytes]:
        return await resuming.find_continuations(self._parts, calls)

    def events(self, group: str, session: str, seq: int, after: int) -> EventReader:
        return EventReader(self._parts, group, session, seq, after)

    async def schedules(self, group: str, session: str, method: str, timeout_s: float | None) -> list[PendingSchedule]:
        history = self._parts.history
        head = (await history.heads([session]))[session]
        commit = await self._commit(group, session)
        waiting = [] if commit.parked else await history.left(session, max(commit.cursor, head - WAITING_MESSAGES_MAX), head)
        calls = ((message.seq, unpack_call(message.body)) for message in waiting)
        if changes := [seq for seq, call in calls if call and call.kind >= SCHEDULE and call.method == method]:
            with contextlib.suppress(NoResult):
                await self._parts.caller.untraced_outcome(group, session, changes[-1], timeout_s)
            commit = await self._commit(group, session)
        if isinstance(commit.timers, UnreadTimers):
            read = partial(with_partition_for, self._parts, group, session, partial(_newest_with_timers, session))
            commit = await retry_until(self._parts.links.deadline(), read)
        timers = {name: timer for name, timer in commit.timers.items() if method_of(name) == method}
        found = []
        for schedule in filter(None, starmap(pending_schedule, by_due_time(timers))):
            whole = await self._parts.caller.large.resolved(session, schedule.call)
            found.append(schedule._replace(call=whole or schedule.call._replace(arguments={})))
        return found

    async def check_schedule(self, group: str, session: str, body: bytes, method: MethodInterface) -> None:
        call, links = unpack_call(body), self._parts.links
        assert call is not None
        with contextlib.suppress(Unavailable, Forbidden, TimeoutError):  # The worker checks it in any case.
            async with asyncio.timeout(links.limits.answer_s):
                await links.layout()
                if self._parts.caller.is_restricted:  # Its schedules have names of their own, and it cannot park the actor.
                    return
                if not (schedule := schedule_of(call.detail)).repeats:
                    past_runs = (await self._commit(group, session)).past_runs
                    has_run(past_runs, f"{call.method}:{schedule.name}", call, max(schedule.at_us, 1))
                    return
                head = (await self._parts.history.heads([session]))[session]
                commit = await with_partition_for(self._parts, group, session, partial(_newest_with_timers, session))
                if head - commit.cursor <= WAITING_MESSAGES_MAX:
                    waiting = await self._parts.history.left(session, commit.cursor, head)
                    old = _unnamed_repeating(call.method, commit, waiting)
                    if old is not None and not is_same_schedule(old, call, method.has_equal_arguments):
                        raise replacing_error(session, call.method)

    async def _commit(self, group: str, session: str) -> HandlerCommit:
        _, commit = await with_partition_for(
            self._parts, group, session, lambda access, names: access.newest_commit(names, session)
        )
        return commit


def _unnamed_repeating(method: str, commit: HandlerCommit, waiting: Sequence[Message]) -> CallMessage | None:
    """Return the method's repeating schedule without a name, as it will be after the waiting messages."""
    found = unpack_call(commit.timer_body(f"{method}:")) if f"{method}:" in commit.timers else None
    for message in waiting:
        call = unpack_call(message.body)
        if call is None or call.method != method or is_restricted(message.sender_id, pack_headers(message.headers)):
            continue
        if call.kind == UNSCHEDULE and call.detail is None:
            found = None
        elif call.kind == SCHEDULE and found is None:
            with contextlib.suppress(UsageError):
                found = call if (schedule := schedule_of(call.detail)).repeats and not schedule.name else None
    return found


async def _newest_with_timers(session: str, access: PartitionAccess, names: GroupSessionNames) -> HandlerCommit:
    _, commit = await access.newest_commit(names, session)
    return await with_timers(access, names, session, commit)
