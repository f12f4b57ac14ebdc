"""Waits for the outcomes of the calls that a worker's handlers await, and ends their deadlocks.

If the actors `A/1` and `B/1` each await a call to the other, neither call can begin. One of them times out and is cancelled, so
its caller gets an error, and both continue.

- *Timeout.* A call that has not begun when its timeout ends is cancelled (``commit_io.cancelling``), and then never runs.
- Once a commit shows that a call has begun, it is awaited without a limit, and without further requests. Any cycle of waiting
  actors includes a call that has not begun, so the timeout ends every deadlock.
- *Looks.* The default timeout ends only when two *looks* in a row have found the called actor stuck at the same call, without
  being queued (``sleeping_calls``) in between. Looks are half a timeout apart, or more while the call itself is the queued one.
  An actor that is working, or awaits one that is, is not stuck (``sleeping_calls``, *working*).
- *Foreign calls.* A call that another event has made is never cancelled. So if two looks find its actor in a cycle, the worker
  warns.
- *Resumed calls.* If a call has failed, and was resumed, its outcome is that of its present run (``commit_io.kept_failures``).
  A continuation that has a journal, or that shares its chain with another unfinished run, is awaited like a foreign call.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Collection, Mapping
from contextvars import Context
from functools import partial
from itertools import count, filterfalse, islice
from typing import Final

from trilogue.actors.protocol.errors import NoResult, Unavailable
from trilogue.actors.protocol.format.handler_sessions import class_of
from trilogue.actors.protocol.layout import Layout
from trilogue.actors.runtime.clocks import wall_us
from trilogue.actors.runtime.tasks import Tasks
from trilogue.client.calls.caller import Caller
from trilogue.client.calls.waiting import Listening, StallWatchers
from trilogue.client.commit_io.amending import CommitConflict
from trilogue.client.commit_io.cancelling import Verdict, call_off, cancel_calls
from trilogue.client.commit_io.kept_failures import PresentRun, find_present_run, present_run
from trilogue.client.commit_io.partition_io import PartitionAccess, retry_forever, with_partition_for
from trilogue.client.parts import ClientParts
from trilogue.commits.calls.call_messages import OutgoingCall
from trilogue.commits.calls.continuations import continuable, is_lost
from trilogue.commits.calls.outcomes import SKIPPED_OUTCOME, Cancellation, cancelled_outcome, is_cancellation, is_error
from trilogue.commits.commit import SIGNALLED, GroupSessionNames, HandlerCommit
from trilogue.commits.commit_codec import commit_of
from trilogue.durable.bookkeeping.failure_eviction import Warn
from trilogue.durable.bookkeeping.kept_outcomes import find_kept, of_chain
from trilogue.durable.catalogue.entries import catalogue_of, owner_of
from trilogue.durable.replay.children.issuing import StopOutcome
from trilogue.durable.workers.awaiting.sleeping_calls import ActorLook, look_at_actors

CANCEL_AGAIN_S: Final = 1.0
"""The interval between attempts to cancel a call. An attempt fails if the called actor commits at the same moment."""
CANCEL_AGAIN_S_MAX: Final = 60.0
"""The interval doubles up to this if an attempt fails for a reason that may last."""
PASSING_S: Final = 0.05
LOOK_AGAIN_S_MAX: Final = 600.0
CYCLE_LOOK_FIRST_S: Final = 60.0
CYCLE_LOOK_S_MAX: Final = 86_400.0
LOOKS_AT_ONCE_MAX: Final = 1_000
LOOKS_PER_S_MAX: Final = 1_000  # The first looks of a large fan-out are spread, so that they do not block the worker.


def _is_final(outcome: bytes) -> bool:
    return not is_error(outcome) or is_cancellation(outcome) or is_lost(outcome)


def _may_have_failed(newest: tuple[int, bytes | None], verdicts: Mapping[int, Verdict]) -> list[int]:
    _, body = newest
    results = commit_of(body).results if body and Verdict.BEGUN in verdicts.values() else {}
    return [seq for seq, one in verdicts.items() if one is Verdict.BEGUN and not (seq in results and _is_final(results[seq]))]


async def _without_room(commit: HandlerCommit, seq: int) -> StopOutcome:
    """Name the call that keeps the actor from passing its cancelled ones. If there is none, give the actor some time."""
    first = next(one for one in count(commit.cursor + 1) if one not in commit.cancelled)
    if first > commit.cursor + 1:
        await asyncio.sleep(PASSING_S)
    return StopOutcome(False, first if first < seq else seq - 1)


class _Round[T]:
    """The calls to one actor that wait for an answer, and the answers that were not fetched yet."""

    def __init__(self) -> None:
        self.seqs: dict[object, int] = {}
        self.answers: dict[object, T | None] = {}
        self.turn = asyncio.Lock()


class _ByActor[T]:
    """Lets concurrent calls to one actor share a run of `work`, which takes the group, the session and the seqs."""

    def __init__(self, work: Callable[[str, str, Collection[int]], Awaitable[Mapping[int, T]]]) -> None:
        self._work = work
        self._rounds: dict[tuple[str, str], _Round[T]] = {}

    async def answer(self, call: OutgoingCall, seq: int) -> T | None:
        actor, ticket = (call.group, call.session), object()
        shared = self._rounds.setdefault(actor, _Round())
        shared.seqs[ticket] = seq
        try:
            async with shared.turn:
                if ticket not in shared.answers:
                    await asyncio.sleep(0)  # Let the other calls of a `gather` join.
                    asked = {one: wanted for one, wanted in shared.seqs.items() if one not in shared.answers}
                    found = await self._work(*actor, {*asked.values()})
                    shared.answers |= {one: found.get(wanted) for one, wanted in asked.items() if one in shared.seqs}
                return shared.answers[ticket]
        finally:
            del shared.seqs[ticket]
            shared.answers.pop(ticket, None)
            if not shared.seqs:
                del self._rounds[actor]


class _Looks:
    def __init__(self, parts: ClientParts, tasks: Tasks) -> None:
        self._parts = parts
        self._tasks = tasks
        self._wanted: dict[str, asyncio.Future[ActorLook]] = {}

    def at(self, session: str) -> Awaitable[ActorLook]:
        if not self._wanted:
            Context().run(self._tasks.spawn, self._look(), "trilogue-looks")
        if session not in self._wanted:
            self._wanted[session] = asyncio.get_running_loop().create_future()
        return asyncio.shield(self._wanted[session])

    async def _look(self) -> None:
        def once(layout: Layout) -> Awaitable[dict[str, ActorLook]]:
            return look_at_actors(PartitionAccess(self._parts, 0, layout), sessions, wall_us())

        while sessions := [*islice(self._wanted, LOOKS_AT_ONCE_MAX)]:
            found = await retry_forever(partial(self._parts.links.across, once))
            for session in sessions:
                self._wanted.pop(session).set_result(found.get(session, ActorLook()))


class _StoppableCommits:
    """Reads the commits of the actors whose calls are being stopped. Those of one group and partition share their requests."""

    def __init__(self, tasks: Tasks) -> None:
        self._tasks = tasks
        self._wanted: dict[tuple[int, str], dict[asyncio.Future[tuple[int, bytes | None]], str]] = {}

    def newest(self, access: PartitionAccess, names: GroupSessionNames, session: str) -> Awaitable[tuple[int, bytes | None]]:
        if (place := (access.log, names.group)) not in self._wanted:
            self._wanted[place] = {}
            Context().run(self._tasks.spawn, self._read(access, names.group), "trilogue-stops")
        read: asyncio.Future[tuple[int, bytes | None]] = asyncio.get_running_loop().create_future()
        self._wanted[place][read] = names.commits(session)
        return read

    async def _read(self, access: PartitionAccess, group: str) -> None:
        while wanted := self._wanted.pop((access.log, group)):
            self._wanted[access.log, group] = {}
            names = sorted({*wanted.values()})
            try:
                found = dict(zip(names, await access.newest(names), strict=True))
            except Exception as error:  # Each waiter decides what follows.
                for read in filterfalse(asyncio.Future.done, wanted):
                    read.set_exception(error)
            else:
                for read in filterfalse(asyncio.Future.done, wanted):
                    read.set_result(found[wanted[read]])


class CallOutcomes:
    def __init__(self, parts: ClientParts, tasks: Tasks) -> None:
        self._parts = parts
        self._next_look_s = 0.0
        self._looks = _Looks(parts, tasks)
        self._overdue = _ByActor(self._cancel)  # Separate commits would conflict.
        self._unwanted = _ByActor(self._stop)
        self._stoppable = _StoppableCommits(tasks)
        self._expired = _ByActor(self._find_kept)
        self._requests = asyncio.Semaphore(parts.links.limits.outcome_actors_at_once_max)

    async def outcome_of(self, call: OutgoingCall, seq: int, listening: Listening | None, warn: Warn) -> bytes:
        """Wait for the outcome of the stored call `seq`. `listening` is as in ``calls.waiting``. Raises `NoResult`."""
        early = None if listening is None else self._parts.caller.early_outcome(call.session, seq, listening)
        if early:
            return early
        try:
            outcome = await (self._unlimited(call, seq, warn) if call.is_foreign else self._limited(call, seq, early, warn))
        except NoResult:
            kept = None if call.is_foreign else await self._expired.answer(call, seq)
            if (later := kept if kept is not None and _is_final(kept) else await self._follow(call, seq, kept, warn)) is None:
                raise
            return later
        if early is not None or _is_final(outcome):  # An announced outcome is new, so nothing has continued its call.
            return outcome
        return await self._follow(call, seq, outcome, warn) or outcome

    async def _limited(self, call: OutgoingCall, seq: int, early: bytes | None, warn: Warn) -> bytes:
        first_s = self._first_look_s(call) if call.has_default_timeout else call.timeout_s
        began_us = wall_us()
        outcome = await self._within(call, seq, first_s, is_announced=early is not None)
        return outcome if outcome is not None else await self._wait_longer(call, seq, began_us, warn)

    async def _unlimited(self, call: OutgoingCall, seq: int, warn: Warn) -> bytes:
        """Wait for the outcome of a call that must not be cancelled. Raises `NoResult`."""
        interval_s, cyclic_at = CYCLE_LOOK_FIRST_S, None
        while (outcome := await self._within(call, seq, interval_s)) is None:
            look = await self._looks.at(call.session)
            if look.is_in_cycle and look.cursor == cyclic_at:
                text = f"a method waits for call {seq} to {call.session!r}, one of several actors that await each other"
                advice = "no timeout ends a wait for a call from `handle`, or for one that is continued, so stop one of them"
                warn(f"cycle {call.session}", f"{text}: {advice}")
            cyclic_at = look.cursor if look.is_in_cycle else None
            interval_s = min(2 * interval_s, CYCLE_LOOK_S_MAX)
        return outcome

    async def _follow(self, call: OutgoingCall, ended: int, error: bytes | None, warn: Warn) -> bytes | None:
        """Return the outcome of a call whose run `ended` has this error or no outcome, or None if it has none."""
        seq = ended
        while (run := await self._present_run(call, seq)).settled is None and run.seq > ended:
            ended = run.seq
            with contextlib.suppress(NoResult):
                if not is_cancellation(later := await self._unlimited(call, ended, warn)):
                    if _is_final(later):
                        return later
                    error = later
        if run.settled is not None:
            return run.settled.outcome
        if (failure := run.failure) is None:
            return await self._expired.answer(call, of_chain(seq)) or error
        if error is None:  # The call was skipped, or another event has made it one-way.
            return None if call.is_foreign else continuable(SKIPPED_OUTCOME, failure.continuation.packed())
        return continuable(error, failure.continuation.packed()) if failure.may_continue else error

    async def _present_run(self, call: OutgoingCall, seq: int) -> PresentRun:
        async with self._requests:
            return await retry_forever(partial(find_present_run, self._parts, call.group, call.session, seq))

    def _first_look_s(self, call: OutgoingCall) -> float:
        """Return the delay of the first look, which spreads those of a large fan-out."""
        assert call.timeout_s is not None
        interval_s, now_s = call.timeout_s / 2, asyncio.get_running_loop().time()
        self._next_look_s = min(max(self._next_look_s, now_s) + 1 / LOOKS_PER_S_MAX, now_s + interval_s)
        return interval_s + int(self._next_look_s - now_s)

    async def _wait_longer(self, call: OutgoingCall, seq: int, began_us: int, warn: Warn) -> bytes:
        """Continue a wait whose timeout has ended, or whose first look is due."""
        outcome, again_s = await self._until_stuck(call, seq, began_us) if call.has_default_timeout else None, CANCEL_AGAIN_S
        while outcome is None:
            if call.continued is not None and (outcome := await self._continued_outcome(call, seq, warn)) is not None:
                break
            verdict = await self._overdue.answer(call, seq)
            if verdict is Verdict.CANCELLED:
                return cancelled_outcome(Cancellation.TIMED_OUT)
            again_s = CANCEL_AGAIN_S if verdict is None else min(2 * again_s, CANCEL_AGAIN_S_MAX)
            outcome = await self._within(call, seq, None if verdict is Verdict.BEGUN else again_s)
        return outcome

    async def _continued_outcome(self, call: OutgoingCall, seq: int, warn: Warn) -> bytes | None:
        """Return the outcome of a continuation, or None at once if it may time out (*resumed calls*)."""
        run = await self._present_run(call, seq)
        while run.settled is None and not run.has_ended and run.seq < seq:
            with contextlib.suppress(NoResult):
                await self._unlimited(call, run.seq, warn)
            run = await self._present_run(call, seq)
        if run.settled is not None and run.settled.outcome is not None:
            return run.settled.outcome
        return await self._unlimited(call, seq, warn) if run.has_journal or len(run.unfinished) > 1 else None

    async def _until_stuck(self, call: OutgoingCall, seq: int, looked_us: int) -> bytes | None:
        """Return the outcome, or None if the default timeout ends first (*looks*)."""
        assert call.timeout_s is not None
        interval_s, stuck_at, outcome = call.timeout_s / 2, None, None
        while outcome is None:
            before_us, looked_us = looked_us, wall_us()
            look = await self._looks.at(call.session)
            cursor, is_queued = look.cursor, look.queued_us > before_us
            is_stuck = not is_queued and not look.is_behind_work(seq)
            if is_stuck and cursor == stuck_at:
                return None
            stuck_at = cursor if is_stuck else None
            may_last = look.awaits_code if seq > cursor + 1 else is_queued or (look.awaits_code and not is_stuck)
            interval_s = min(2 * interval_s, LOOK_AGAIN_S_MAX) if may_last else call.timeout_s / 2
            outcome = await self._within(call, seq, interval_s)
        return outcome

    async def _within(
        self, call: OutgoingCall, seq: int, timeout_s: float | None, *, is_announced: bool = False
    ) -> bytes | None:
        """Return the outcome, or None after the timeout. `is_announced` says that the SessionActor knows of this wait.

        The worker of `trilogue.testing` overrides this to use its virtual clock.
        """
        caller = self._parts.caller
        try:
            if is_announced:  # Such waits share one timer.
                return await caller.announced_outcome(call.group, call.session, seq, timeout_s)
            async with asyncio.timeout(timeout_s):
                return await retry_forever(partial(caller.untraced_outcome, call.group, call.session, seq, None))
        except TimeoutError:
            return None

    async def _cancel(self, group: str, session: str, seqs: Collection[int]) -> Mapping[int, Verdict]:
        cancel = partial(cancel_calls, session=session, seqs=seqs, why=Cancellation.TIMED_OUT)
        try:
            async with self._requests:
                return await with_partition_for(self._parts, group, session, cancel)
        except Unavailable:
            return {}

    @property
    def stall_watchers(self) -> StallWatchers:
        return self._parts.caller.stall_watchers

    def listen_for(self, call: OutgoingCall) -> Listening | None:
        return self._parts.caller.listen(call.group, call.session)

    async def ask[T](self, request: Callable[[Caller], Awaitable[T]]) -> T:
        return await retry_forever(partial(request, self._parts.caller))

    async def group_of(self, session: str) -> str | None:
        entry = (await catalogue_of(self._parts)).entries.get(class_of(session))
        return None if entry is None else owner_of(entry)

    async def stop(self, call: OutgoingCall, seq: int) -> StopOutcome:
        async def once(access: PartitionAccess, names: GroupSessionNames) -> StopOutcome:
            async with self._requests:
                run = await present_run(access, names, call.session, seq)
                run, verdict = await call_off(access, names, call.session, seq, run, stops=True)
            if verdict is Verdict.NO_ROOM:
                return await _without_room(run.commit, run.seq)
            return StopOutcome(verdict is Verdict.CANCELLED)

        if call.continued is None and (outcome := await self._unwanted.answer(call, seq)) is not None:
            return outcome
        return await retry_forever(partial(with_partition_for, self._parts, call.group, call.session, once))

    async def _stop(self, group: str, session: str, seqs: Collection[int]) -> Mapping[int, StopOutcome]:
        """Stop those of these calls that are unfinished. The result omits those that may have failed."""
        left, outcomes = {*seqs}, dict[int, StopOutcome]()

        async def once(access: PartitionAccess, names: GroupSessionNames) -> None:
            async with self._requests:
                newest = await self._stoppable.newest(access, names, session)
                found = await cancel_calls(access, names, session, left, Cancellation.REQUESTED, stops=True, newest=newest)
            for seq in found.keys() - _may_have_failed(newest, found):
                outcomes[seq] = StopOutcome(found[seq] is Verdict.CANCELLED)
            if refused := [seq for seq, verdict in found.items() if verdict is Verdict.NO_ROOM]:
                await access.wake(names, session, SIGNALLED)  # A call that is on hold does not notice its cancellation.
                _, commit = await access.newest_commit(names, session)
                outcomes.update(dict.fromkeys(refused, await _without_room(commit, min(refused))))
            left.difference_update(found)
            if left:
                await access.wake(names, session)  # This pauses a busy worker briefly, so that the next attempt wins.
                raise CommitConflict(f"a worker kept changing {session!r} concurrently")

        await retry_forever(partial(with_partition_for, self._parts, group, session, once))
        return outcomes

    async def _find_kept(self, group: str, session: str, seqs: Collection[int]) -> Mapping[int, bytes]:
        find = partial(find_kept, session=session, seqs=seqs)
        async with self._requests:
            return await retry_forever(partial(with_partition_for, self._parts, group, session, find))
