"""The real handler worker, with probes: it reports its timers, failures and progress, and can crash at each crash point."""

import asyncio
import contextlib
import heapq
import math
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple, cast

from trilogue.actors.protocol.delivery.feed_filters import FeedFilters
from trilogue.actors.protocol.delivery.feeds import WorkerSlot
from trilogue.actors.protocol.errors import ClientClosed, TrilogueError
from trilogue.actors.protocol.format.grants import GRANTS
from trilogue.actors.protocol.format.records import SESSION, Run
from trilogue.actors.protocol.ids import RESERVED
from trilogue.actors.protocol.limits import FixedLimits
from trilogue.actors.protocol.messages import Message
from trilogue.actors.protocol.sequencing.conditional_writes import RunOutcome
from trilogue.actors.runtime.clocks import wall_us
from trilogue.actors.runtime.tasks import Tasks
from trilogue.client.calls.caller import Caller
from trilogue.client.calls.waiting import Listening
from trilogue.client.client import Client, parts_of
from trilogue.client.commit_io.forgetting import running_session
from trilogue.client.commit_io.partition_io import PartitionAccess, partition_for, retry_forever
from trilogue.client.parts import ClientParts
from trilogue.cluster.steps.ray_steps import own_ray_work
from trilogue.commits.calls.call_messages import OutgoingCall
from trilogue.commits.commit import SPAN_US, GroupSessionNames, HandlerCommit, Parked, unpack
from trilogue.commits.commit_codec import commit_of
from trilogue.commits.long_calls import Suspension
from trilogue.durable.bookkeeping.failure_review import review_failures
from trilogue.durable.handlers.group import Group
from trilogue.durable.handlers.limit import GrantedUse, waiting_thread
from trilogue.durable.handlers.resources import Resources
from trilogue.durable.handlers.tracebacks import stack_of
from trilogue.durable.replay.children.issuing import StopOutcome
from trilogue.durable.replay.step_runs import StepRun
from trilogue.durable.workers.awaiting.call_outcomes import CallOutcomes
from trilogue.durable.workers.calls.call_table import SuspensionPolicy
from trilogue.durable.workers.calls.handler_call import HandlerCall
from trilogue.durable.workers.calls.step_work import StepWork
from trilogue.durable.workers.partition.session_io import SessionIO
from trilogue.durable.workers.rules.dispatcher import Dispatcher
from trilogue.durable.workers.rules.effects import (
    CallHandlerEffect,
    Effect,
    HandledSession,
    LoadAlarmsEffect,
    SendEffect,
    WriteBookmarksEffect,
    WriteCommitEffect,
    WriteEffect,
)
from trilogue.durable.workers.rules.pending_events import runs_up_to
from trilogue.durable.workers.value_transfers import ValueRead
from trilogue.durable.workers.worker import HandlerWorker, _PartitionWorker
from trilogue.testing.crashes import SUSPENSION, Crashed, CrashPlan, Moment
from trilogue.testing.loops import WorkerLoop
from trilogue.testing.replays import Replays
from trilogue.testing.virtual_limits import VirtualUses, use_virtual_clock
from trilogue.wire import LimitSettings


class AwaitedResult(NamedTuple):
    """A stored call that a handler awaits. Its timeout ends at the virtual time `due_us`."""

    call: OutgoingCall
    seq: int
    due_us: float


@dataclass
class Observations:
    """A record of what the workers of one test system have done. The record is kept when a worker crashes."""

    on_retry: Callable[[int], None]  # Receives the time at which a retry is due, or an awaited call times out.
    plan: CrashPlan = field(default_factory=CrashPlan)
    replays: Replays = field(default_factory=Replays)
    alarms_us: list[int] = field(default_factory=list)  # A heap of the times at which timers and retries may be due.
    spans: set[int] = field(default_factory=set)  # The ten-minute intervals that have an alarm.
    parked: dict[tuple[str, str], Parked] = field(default_factory=dict)  # By app and session.
    # Maps a real system's timestamps to virtual ones. It is None for an in-memory system.
    virtual_us: dict[int, int] | None = None
    waits: dict[asyncio.Timeout, AwaitedResult] = field(default_factory=dict)
    sleepers: dict[asyncio.Future[None], int] = field(default_factory=dict)  # The waits in memory, with their due times.
    step_delays: Counter[HandledSession] = field(default_factory=Counter)  # How many steps wait for their retries.
    suspended: dict[str, Suspension] = field(default_factory=dict)  # By session.
    warnings: dict[str, str] = field(default_factory=dict)  # The probable mistakes, by their keys.
    effects: int = 0
    progress: asyncio.Event = field(default_factory=asyncio.Event)
    applies_rates: bool = False
    rates: dict[str, VirtualUses] = field(default_factory=dict)  # By the limit's name.
    limit_waits: Counter[tuple[str, str]] = field(default_factory=Counter)  # By the session and the limit's name.
    limited_threads: Counter[int] = field(default_factory=Counter)  # The same waits by their threads, if they have any.

    def note_alarm(self, due_us: int) -> None:
        heapq.heappush(self.alarms_us, due_us)
        self.spans.add(due_us // SPAN_US)

    @property
    def limits_wait_for_clock(self) -> bool:
        """Whether a wait for a permit or a named limit may last until the test moves the clock or sends a signal."""
        return bool(self.step_delays or (self.limit_waits and (self.applies_rates or self.sleepers)))


class ProbedWorker(HandlerWorker):
    def __init__(self, group: Group, client: Client, seen: Observations, resources: Resources) -> None:
        # All workers have the same name. A new worker that finds a claim in its own name knows at once that the holder crashed.
        super().__init__(group, client, WorkerSlot(group.name, "test", 0, 1), own_ray_work)
        self.seen = seen
        self.replaced_resources = resources
        self.partitions: list[ProbedPartition] = []
        self.awaits_resources = False  # Whether it is setting up its resources, or tearing them down.

    def crash(self) -> None:
        """Stop at once: nothing more is committed or sent."""
        for partition in self.partitions:
            partition.end()
        self.stop(Crashed())

    async def _set_up_resources(self, stack: contextlib.AsyncExitStack) -> None:
        self.awaits_resources = True
        await super()._set_up_resources(stack)
        self.awaits_resources = False
        stack.callback(setattr, self, "awaits_resources", True)

    def _new_outcomes(self, parts: ClientParts) -> CallOutcomes:
        return _ProbedOutcomes(parts, self.tasks, self.seen)

    def _new_partition(self, access: PartitionAccess) -> _PartitionWorker:
        self.partitions.append(ProbedPartition(self, access))
        return self.partitions[-1]


class _ProbedOutcomes(CallOutcomes):
    def __init__(self, parts: ClientParts, tasks: Tasks, seen: Observations) -> None:
        super().__init__(parts, tasks)
        self._seen = seen

    async def _within(
        self, call: OutgoingCall, seq: int, timeout_s: float | None, *, is_announced: bool = False
    ) -> bytes | None:
        seen = self._seen
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(None) as limit:
                due_us = math.inf if timeout_s is None else wall_us() + math.ceil(1e6 * timeout_s)
                seen.waits[limit] = AwaitedResult(call, seq, due_us)
                if isinstance(due_us, int):
                    seen.on_retry(due_us)
                try:
                    return await super()._within(call, seq, None, is_announced=is_announced)
                finally:
                    seen.waits.pop(limit, None)
                    seen.effects += 1
        return None

    async def ask[T](self, request: Callable[[Caller], Awaitable[T]]) -> T:
        return await _job(super().ask(request))

    async def stop(self, call: OutgoingCall, seq: int) -> StopOutcome:
        return await _job(super().stop(call, seq))


class _VirtualDispatcher(Dispatcher):
    """On a real system, replaces each run's timestamp with the virtual time at which the run was first seen.

    Schedules count from this timestamp, and timers are ordered by it.
    """

    virtual_us: dict[int, int] | None = None
    on_imported_alarm: Callable[[int], None]

    def loaded(self, handled: HandledSession, number: int, body: bytes | None, head: int) -> None:
        super().loaded(handled, number, body, head)
        if (commit := handled.commit) is not None and commit.moved is not None and commit.alarm_us:
            self.on_imported_alarm(commit.alarm_us)

    def _keep(self, handled: HandledSession, run: Run, headers: Sequence[bytes]) -> None:
        if self.virtual_us is not None:
            run = run._replace(stored_at_us=self.virtual_us.setdefault(run.stored_at_us, wall_us()))
        super()._keep(handled, run, headers)


class _ProbedSteps(StepWork):
    """Has the steps' crash points, counts their delays, and counts the waits for threads as jobs."""

    partition: ProbedPartition

    async def run_step(self, handled: HandledSession, step: StepRun, function: Callable[[], Any]) -> Any:
        self.partition._pass("before_step", handled.session, step.name)
        work = super().run_step(handled, step, function)
        result = await self.partition._loop.in_turn(f"step {handled.session} {step.name}", work)
        self.partition._pass("after_step", handled.session, step.name)
        return result

    @contextlib.asynccontextmanager
    async def retrying(self, handled: HandledSession) -> AsyncIterator[None]:
        async with super().retrying(handled):
            try:
                with _counted(self.partition._seen.step_delays, handled):
                    yield
            finally:
                self.partition._seen.effects += 1

    async def _in_thread(self, handled: HandledSession, step: StepRun, function: Callable[[], Any]) -> Any:
        return await _job(super()._in_thread(handled, step, function))

    async def _join(self, leftovers: set[Future[None]]) -> None:
        await _job(super()._join(leftovers))


class _ProbedIO(SessionIO):
    partition: ProbedPartition

    async def _load(self, loads: list[Any], access: PartitionAccess, names: GroupSessionNames) -> int:
        count = await super()._load(loads, access, names)
        # Record the loaded commits too, because some were never observed. An operator may have written them, or a worker may
        # have crashed before it got the ack.
        for load in loads:
            if load.handled.commit is not None:
                self.partition._note(load.handled, load.handled.commit)
        return count


class ProbedPartition(_PartitionWorker):
    _loop: WorkerLoop
    _worker: ProbedWorker
    _dispatcher: _VirtualDispatcher
    _io: _ProbedIO
    step_work: _ProbedSteps
    _dispatcher_class = _VirtualDispatcher
    _io_class = _ProbedIO
    _steps_class = _ProbedSteps
    _has_retried = False
    _reviewed_us = 0
    suspensions = SuspensionPolicy(linger_s_per_entry=0, brief_wait_us=0)

    def __init__(self, worker: ProbedWorker, access: PartitionAccess) -> None:
        super().__init__(worker, access)
        self._seen = worker.seen
        self.step_work.partition = self._io.partition = self
        self._dispatcher.virtual_us = worker.seen.virtual_us
        self._dispatcher.on_imported_alarm = worker.seen.note_alarm
        self._waits = Counter[HandledSession]()  # How many calls each session awaits.
        self._callees = Counter[tuple[str, str]]()  # How many calls each session awaits from each other session.
        self._sleeps = Counter[HandledSession]()  # How many of each session's branches sleep, or wait for a signal.
        self._rewritten: set[tuple[str, str]] = set()  # The sessions and names of the commits that an amendment has beaten.
        self._checked = 0  # The dispatcher has seen all work in the frames up to this one.

    # ------------------------------------------------------------------ progress

    @property
    def is_idle(self) -> bool:
        return self.waits_for_handlers and not self._dispatcher.busy

    @property
    def waits_for_handlers(self) -> bool:
        dispatcher = self._dispatcher
        if self._has_ended or self._is_scheduled or self._later_calls or not self._has_retried:
            return False
        if not dispatcher.progress.has_seen(0) or dispatcher.progress.due_us <= self.now_us():
            return False
        return not any(handled.is_blocked for handled in dispatcher.busy.values())

    @property
    def only_waits(self) -> bool:
        """Whether each busy session awaits a call, a signal, a time on the virtual clock, or a limit that waits for those."""
        waits = self._waits, self._sleeps, self._seen.step_delays
        others = (one for one in self._dispatcher.busy.values() if not any(counts[one] for counts in waits))
        return self.waits_for_handlers and all(self._seen.limits_wait_for_clock and self._is_queued(one) for one in others)

    def _is_queued(self, handled: HandledSession) -> bool:
        if (one := self._calls._table.running.get(handled)) is None or not one.machine.has_begun:
            return True
        return bool(one.machine.queue) or (one.places.permit is not None and not one.places.permit.is_held)

    def lend_permits(self) -> bool:
        """Lend the permits that queued calls would lend after some real time, and return whether there were any."""
        return sum(map(self._calls.lending.lend, [*self._calls._table.running.values()])) > 0

    @property
    def sleepers(self) -> list[str]:
        """The sessions whose calls sleep or wait for a signal, without being suspended."""
        return [handled.session for handled in self._sleeps]

    @property
    def awaited(self) -> list[tuple[str, str]]:
        return [*self._callees]

    def suspend_calls(self) -> bool:
        """Suspend the calls that would be suspended after some real time, and return whether there were any."""
        running = self._calls._table.running
        count = len(running)
        for one in [running[handled] for handled in self._sleeps if handled in running]:
            self._calls.suspensions.look(one, 0)
        return len(running) < count

    def report_failing_steps(self) -> bool:
        """Begin the reports of failing steps that would follow after some real time, and return whether there were any."""
        calls = (one.call._requests for one in self._calls._table.running.values())
        return sum(requests.failing.commit_now() for requests in calls if requests and requests.failing) > 0

    @property
    def waits(self) -> int:
        return self._waits.total()

    async def has_outcome(self, wait: AwaitedResult) -> bool:
        """Return whether an awaited call has ended, so that its outcome is on the way."""
        try:
            access, names = await partition_for(parts_of(self._worker.client), wait.call.group, wait.call.session)
            [(_, body)] = await access.newest([names.commits(wait.call.session)])
        except ClientClosed:  # The worker has crashed or stopped meanwhile.
            return True
        return body is not None and commit_of(body).cursor >= wait.seq

    async def has_seen_log(self) -> bool:
        """Return whether the dispatcher has seen every committed message.

        The feed omits frames that have no work for the group, so this method reads the remaining frames from the log.
        """
        filters = FeedFilters([self._patterns])
        try:
            upto = await self._access.committed()
            while (above := max(self._checked, self._dispatcher.progress.seen_frame or 0)) < upto:
                last, runs = await self._access.frames(above, upto)
                if any(filters[run[SESSION]] for run in runs) and not self._dispatcher.progress.has_seen(last):
                    return False
                self._checked = last
        except ClientClosed:  # The worker has crashed or stopped meanwhile.
            return False
        return True

    def clock_moved(self) -> None:
        self._schedule()

    async def review_failures(self) -> None:
        if self.now_us() >= self._reviewed_us + 1000 * FixedLimits.failures_review_ms:
            self._reviewed_us = self.now_us()
            with contextlib.suppress(ClientClosed):  # The worker has crashed or stopped meanwhile.
                await review_failures(self._access, self._names)

    def warn(self, key: str, text: str) -> None:
        self._seen.warnings.setdefault(key, text)
        super().warn(key, text)

    def describe_work(self) -> list[str]:
        stacks = {handled: stack_of(one.task) + _failing(one.call) for handled, one in [*self._calls._table.running.items()]}
        return [
            f"{self._names.group}: session {handled.session!r} "
            + (f"waits at\n{stacks[handled]}" if handled in stacks else "is busy")
            for handled in [*self._dispatcher.busy.values()]
        ]

    async def _retry_parked(self) -> None:
        await super()._retry_parked()
        self._has_retried = True

    def _run_effects(self) -> None:
        try:
            super()._run_effects()
        except Crashed:
            return
        self._seen.progress.set()

    # ------------------------------------------------------------------ effects

    def _do(self, effect: Effect) -> None:
        seen = self._seen
        seen.effects += 1
        if isinstance(effect, LoadAlarmsEffect):
            # Skip the intervals without alarms. Loading all of them would cost 144 lookups for each day that the clock
            # advances.
            span = min((span for span in seen.spans if effect.first <= span <= effect.last), default=None)
            self.tasks.spawn(self._load_alarms(effect, span), "trilogue-answer")
            return
        if isinstance(effect, CallHandlerEffect):
            runs = runs_up_to(effect.runs, effect.commit.cursor + 1) if seen.plan.is_exploring else effect.runs
            effect = effect._replace(runs=runs)
        elif isinstance(effect, WriteEffect):
            self._pass_write(effect, "before_commit", "before_send")
            if isinstance(effect, SendEffect) and effect.session.startswith(self._names.all_alarms):
                *_, alarms = effect.send
                for due_us, _ in map(unpack, alarms):
                    seen.note_alarm(due_us)
            elif isinstance(effect, WriteCommitEffect) and seen.replays.precedes(effect):
                self.tasks.spawn(self._write_after_replay(effect), "trilogue-replay")
                return
        elif isinstance(effect, WriteBookmarksEffect):
            seen.spans.add(effect.span)
        super()._do(effect)

    async def _write_after_replay(self, write: WriteCommitEffect) -> None:
        await self._seen.replays.replay(self._access, self._names, write.handled, self.resources)
        self._seen.effects += 1
        if not self._has_ended:
            super()._do(write)

    async def _load_alarms(self, effect: LoadAlarmsEffect, span: int | None) -> None:
        if span is None:
            self._now().progress.alarms_loaded(effect, effect.last, [])
        else:
            found = await retry_forever(partial(self._access.alarms, self._names, span, span))
            self._now().progress.alarms_loaded(effect, *found)

    def _written(self, write: WriteEffect, outcome: RunOutcome | TrilogueError) -> None:
        if self._has_ended:
            return
        if isinstance(write, WriteCommitEffect) and isinstance(outcome, RunOutcome) and (outcome.code or outcome.duplicate):
            if write.commit.claim is None:
                self._rewritten.add(_commit_key(write))
        elif isinstance(outcome, RunOutcome) and not outcome.code:
            if isinstance(write, WriteCommitEffect):
                self._note(write.handled, write.commit)
            try:
                self._pass_write(write, "after_commit", "after_send")
            except Crashed:
                return
        super()._written(write, outcome)

    def _note(self, handled: HandledSession, commit: HandlerCommit) -> None:
        if commit.suspension is None:
            self._seen.suspended.pop(handled.session, None)
        else:
            self._seen.suspended[handled.session] = commit.suspension
        if commit.parked is None or commit.parked.is_paused:
            self._seen.parked.pop((self._names.group, handled.session), None)
        else:
            self._seen.parked[self._names.group, handled.session] = commit.parked
            if commit.parked.needs_choice:  # It shows the difference itself.
                self._seen.replays.differences.pop((self._names.group, handled.session), None)
            if commit.parked.retry_us:
                self._seen.on_retry(commit.parked.retry_us)

    # ------------------------------------------------------------------ crash points

    def _pass_write(self, write: WriteEffect, commit: Moment, send: Moment) -> None:
        if isinstance(write, SendEffect):
            if not write.session.startswith(RESERVED) or write.session.startswith(GRANTS):
                self._pass(send, write.handled.session, write.session)
        elif isinstance(write, WriteCommitEffect) and write.commit.claim is None:  # With a claim, the call is still running.
            if write.handled.commit is not None and write.handled.commit.failure_note is not None:  # It only drops that note.
                return
            if (key := _commit_key(write)) in self._rewritten:
                self._rewritten.remove(key)
                if commit == "before_commit":  # Whether a signal beats a commit is a race, which must not add a point.
                    return
            self._pass(commit, *key)

    def _pass(self, at: Moment, session: str, name: str = "") -> None:
        if not self._has_ended and self._seen.plan.crashes_at(at, self._names.group, session, name):
            self._worker.crash()
        if self._has_ended:
            raise Crashed

    # ------------------------------------------------------------------ waits other than asyncio's sleeps

    async def outcome_of(self, handled: HandledSession, call: OutgoingCall, seq: int, listening: Listening | None) -> bytes:
        return await self._loop.in_turn(f"call {call.session} {seq}", self._counted_wait(handled, call, seq, listening))

    async def _counted_wait(self, handled: HandledSession, call: OutgoingCall, seq: int, listening: Listening | None) -> bytes:
        with _counted(self._waits, handled), _counted(self._callees, (handled.session, call.session)):
            return await super().outcome_of(handled, call, seq, listening)

    async def _until_woken(self, handled: HandledSession, woken: asyncio.Future[None], due_us: int) -> None:
        seen = self._seen
        if 0 < due_us <= self.now_us():  # The clock may have moved while the call gave up its permit.
            return
        seen.sleepers[woken] = due_us
        try:
            with _counted(self._sleeps, handled):
                await asyncio.wait([woken])
        finally:
            del seen.sleepers[woken]
            seen.effects += 1

    async def use_limit(self, settings: LimitSettings, cost: int) -> GrantedUse:
        seen = self._seen
        if seen.applies_rates:
            use_virtual_clock(self._worker.permits, settings, seen.rates)
        with contextlib.ExitStack() as counts:
            counts.enter_context(_counted(seen.limit_waits, (running_session.get() or "", settings.name)))
            if (thread := waiting_thread.get()) is not None:
                counts.enter_context(_counted(seen.limited_threads, thread))
            seen.effects += 1
            try:
                return await super().use_limit(settings, cost if seen.applies_rates else 0)
            finally:
                seen.effects += 1

    async def read_value[T](self, handled: HandledSession, wanted: ValueRead[T]) -> T | None:
        return await _job(super().read_value(handled, wanted))

    async def is_newest(self, handled: HandledSession) -> bool:
        return await _job(super().is_newest(handled))

    async def heads(self, sessions: Sequence[str]) -> dict[str, int]:
        return await _job(super().heads(sessions))

    async def history(self, session: str, upto: int, last: int | None) -> list[Message]:
        return await _job(super().history(session, upto, last))


async def _job[T](work: Awaitable[T]) -> T:
    """Await work that ends without the test's help."""
    loop = cast(WorkerLoop, asyncio.get_running_loop())
    loop.jobs += 1
    try:
        return await work
    finally:
        loop.jobs -= 1


def _failing(call: HandlerCall) -> str:
    failing = call._requests and call._requests.failing and call._requests.failing.listed()
    steps = failing.steps if failing else ()
    return "".join(f"  step {one.name!r} has failed {one.attempts:,} time(s): {one.error}\n" for one in steps)


def _commit_key(write: WriteCommitEffect) -> tuple[str, str]:
    return write.handled.session, "" if write.commit.suspension is None else SUSPENSION


@contextlib.contextmanager
def _counted[T](counts: Counter[T], key: T) -> Iterator[None]:
    counts[key] += 1
    try:
        yield
    finally:
        counts[key] -= 1
        if not counts[key]:
            del counts[key]
