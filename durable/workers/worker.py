"""The worker polls all partitions for new messages, and executes the ``dispatcher``'s effects for the shares that it owns.

- Handlers run in the worker's event loop: plain functions inline, async functions as tasks. The calls of prompt sessions
  (``scheduler``) run at once. Under load, others wait for their partition's turn (``partition.pacing``).
- *Stopping.* A stopping worker starts no new call or step. It waits up to `worker_end_ms` for running calls and their commits
  and sends, and then abandons the remaining calls. Its shares move to other workers immediately. Only the sessions that it has
  claimed must wait for it.
- Any internal error stops the worker. The next worker resumes from the stored state.
- *Divisions.* After a division, the worker starts again on each new partition, under a new claim token. Its former partitions
  lose all shares, as if it stopped, but their running calls have no time limit. Their dispatchers keep the former names of the
  internal sessions. Each remaining read and write gets the current name as it is executed. A task that needs the ended log just
  ends.
"""

import asyncio
import contextlib
import logging
import math
import secrets
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextvars import copy_context
from functools import partial
from itertools import chain
from typing import Any, Final

from trilogue import wire
from trilogue.actors.net.connection import Connection, Refused
from trilogue.actors.net.request_strategies import retry_until
from trilogue.actors.protocol.delivery.contests import Begun
from trilogue.actors.protocol.delivery.feed_filters import pack_patterns
from trilogue.actors.protocol.delivery.feeds import FeedOwnership, WorkerSlot
from trilogue.actors.protocol.delivery.shares import unpack_shares
from trilogue.actors.protocol.errors import ClientClosed, TrilogueError, Unavailable
from trilogue.actors.protocol.format.grants import GRANTS
from trilogue.actors.protocol.format.marks import Setbacks
from trilogue.actors.protocol.format.records import unpack_items
from trilogue.actors.protocol.layout import Layout
from trilogue.actors.protocol.limits import tuned
from trilogue.actors.protocol.messages import Message
from trilogue.actors.protocol.sequencing.conditional_writes import RunOutcome
from trilogue.actors.runtime.clocks import wall_us
from trilogue.actors.runtime.event_log import HANDLER_LOGS
from trilogue.actors.runtime.tasks import Tasks, Timer
from trilogue.client.calls.waiting import Listening
from trilogue.client.client import Client, parts_of
from trilogue.client.commit_io.cancelling import STOP_NOTICE
from trilogue.client.commit_io.forgetting import running_session
from trilogue.client.commit_io.partition_io import PartitionAccess, retry_forever
from trilogue.client.connection.routes import Divided
from trilogue.client.parts import ClientParts
from trilogue.commits.calls.call_messages import OutgoingCall
from trilogue.commits.commit import WRITER, Claim
from trilogue.commits.failures import NAME_CHARACTERS_MAX
from trilogue.durable.bookkeeping.session_lists import retry_parked
from trilogue.durable.catalogue.publishing import check_class_names, publish_classes
from trilogue.durable.handlers.group import Group
from trilogue.durable.handlers.limit import GrantedUse, limit_host, warn_if_held
from trilogue.durable.handlers.resources import Resources, opened
from trilogue.durable.replay import loop_hooks, recorded_errors
from trilogue.durable.replay.assumptions import check_assumptions
from trilogue.durable.replay.step_runs import StepWrapper
from trilogue.durable.retries import is_expected
from trilogue.durable.workers.awaiting.call_outcomes import CallOutcomes
from trilogue.durable.workers.awaiting.left_children import StopHolds, first_chain_of
from trilogue.durable.workers.calls.call_table import SuspensionPolicy
from trilogue.durable.workers.calls.call_tasks import Isolation, RunningCalls
from trilogue.durable.workers.calls.handler_call import HandlerCall, may_wait
from trilogue.durable.workers.calls.handler_tasks import PlainScope
from trilogue.durable.workers.calls.read_only_calls import ReadOnlyServer
from trilogue.durable.workers.calls.simple_calls import run_if_simple
from trilogue.durable.workers.calls.step_work import StepThreads, StepWork, UnendedRuns
from trilogue.durable.workers.failure_keeper import FailureKeeper
from trilogue.durable.workers.failure_reports import HOW_TO_RESUME, or_briefly
from trilogue.durable.workers.group_start import Notices, begin_group, check_renames, retention_warnings
from trilogue.durable.workers.partition.pacing import BRIEF_COMMIT_BYTES_MAX, SHARED_TURN_MS, OnWritten, PartitionTurns, Sends
from trilogue.durable.workers.partition.recovery import Contested, recover
from trilogue.durable.workers.partition.session_io import SessionIO
from trilogue.durable.workers.partition.upkeep import PartitionUpkeep, UpkeepJob
from trilogue.durable.workers.permits import AwaitedPool, Permits
from trilogue.durable.workers.rules.dispatcher import Dispatcher
from trilogue.durable.workers.rules.effects import (
    CallHandlerEffect,
    CallResult,
    CancelCallEffect,
    Claiming,
    Effect,
    EndDelaysEffect,
    HandledSession,
    ResumeCallEffect,
    SendEffect,
    SignalCallEffect,
    WarnEffect,
    WriteCheckpointEffect,
    WriteCommitEffect,
    WriteEffect,
)
from trilogue.durable.workers.rules.partition_progress import NEVER
from trilogue.durable.workers.value_transfers import StateLoader, ValueRead, ValueTransfers, first_read_of
from trilogue.values.class_changes.classes import note_handler_in
from trilogue.wire import LimitSettings

logger = logging.getLogger(f"{HANDLER_LOGS}.worker")
REVIEW_FIRST_S: Final = 15.0
LONG_AWAIT_US: Final = 60_000_000  # Such an actor may have slept, so its caller's running time begins again.
HELD_BACK_REPORT_S: Final = 2.0
_CLAIMS_FIRST: Final = Claiming.FIRST  # A global is faster to read than an enum's attribute.
_live_tokens: set[bytes] = set()  # The claim tokens of this process's running workers.


class HandlerWorker:
    # These are set by `run`.
    permits: Permits
    outcomes: CallOutcomes
    holds: StopHolds
    resources: Resources
    turns: PartitionTurns
    values: ValueTransfers

    def __init__(self, group: Group, client: Client, slot: WorkerSlot, wrap_step: StepWrapper | None = None) -> None:
        self.group = group
        for handler in group.handlers:  # Ray may have shipped the group, so that this process has not defined it.
            note_handler_in(handler.module)
        self.wrap_step = wrap_step
        self.threads = {one.pattern: StepThreads(one.concurrency) for one in group.handlers}
        self.unended_runs = UnendedRuns()
        self.client = client
        self.slot = slot
        self.tasks = Tasks(lambda _, error: None if isinstance(error, Divided) else self.stop(error))
        self.stopped = asyncio.Event()
        self.token = secrets.token_bytes(8)  # For new claims.
        self.isolation = Isolation()
        self.notices = Notices(group, slot.worker)
        self.replaced_resources: Resources = {}  # The values that a test provides instead of setting them up.
        self.failures = FailureKeeper(self.notices.warn)
        self.contested = Contested()
        self.inline_session: str | None = None  # The session whose non-async handler is running.
        self.trusts_claims_until_s = 0.0  # After a division, the other workers need time to reach the new partitions.
        self._partitions: list[_PartitionWorker] = []  # Including those of former layouts that still have work.
        self._error: BaseException | None = None
        self._has_noted_outage = False

    async def run(self, on_ready: Callable[[], object] = lambda: None) -> None:
        """Run until `stop` is called or an operator stops the group.

        Every message that is stored after `on_ready` is called will be handled.
        """
        self.group.prepare()
        async with contextlib.AsyncExitStack() as stack:
            if await self.unless_stopped(self._start(stack)):
                await self._work(on_ready)
        if self._error is not None:
            raise self._error

    async def unless_stopped(self, work: Awaitable[object]) -> bool:
        """Await `work` and return True, or interrupt it and return False if the worker is stopped first."""
        # The work stays in this task, because a resource may have to be torn down by the task that set it up.
        stopping = asyncio.ensure_future(self.stopped.wait())
        is_over = False
        try:
            async with asyncio.timeout(None) as limit:
                stopping.add_done_callback(lambda _: None if is_over else limit.reschedule(0))
                await work
        except TimeoutError:
            if not limit.expired():
                raise
        finally:
            is_over = True
            stopping.cancel()
        return not limit.expired()

    async def _start(self, stack: contextlib.AsyncExitStack) -> None:
        """Set up the resources, and create the group. During an outage, wait for the system."""
        client, group = self.client, self.group
        loop_hooks.install(asyncio.get_running_loop())
        await check_assumptions()
        patiently = partial(retry_until, math.inf, failed=self.note_outage)
        await patiently(partial(check_class_names, client, group))  # Check first, so that a refused worker creates no group.
        await patiently(partial(check_renames, client, group))
        await self._set_up_resources(stack)
        is_new = await patiently(partial(begin_group, client, group, self.notices.warn))
        # Publish only after the group exists, because class names are freed only by removing their group.
        await patiently(partial(publish_classes, client, group, is_new))
        for warning in await patiently(partial(retention_warnings, client, group)):
            logger.warning("%s", warning)

    async def _set_up_resources(self, stack: contextlib.AsyncExitStack) -> None:
        """The worker of `trilogue.testing` overrides this."""
        self.resources = await stack.enter_async_context(opened(self.group.resources, self.replaced_resources))

    def note_outage(self, problem: object) -> None:
        if not self._has_noted_outage:
            self._has_noted_outage = True
            logger.warning("%s: the worker waits for the system: %s", self.group.name, problem)

    async def _work(self, on_ready: Callable[[], object]) -> None:
        group, parts = self.group, parts_of(self.client)
        links = parts.links
        layout = await links.layout()
        self.permits = Permits(group, links, self.token, links.limits, self.tasks)
        self.turns = PartitionTurns(links.limits.worker_turn_ms / 1000)
        self.states = StateLoader(self.tasks, links.limits.cached_states_bytes_max)
        self.holds = StopHolds(self.client, group.name, self.tasks)
        self.outcomes = self._new_outcomes(parts)
        self.values = ValueTransfers(parts.values, self.tasks, links.limits)
        self.tasks.spawn(self._follow_divisions(parts, layout, self._start_partitions(parts, layout)), "trilogue-divisions")
        self.tasks.spawn(UpkeepJob("notices", self._report_held_back, HELD_BACK_REPORT_S).repeat(), "trilogue-held-back")
        try:
            on_ready()
            await self.stopped.wait()
            if self._error is None:
                await asyncio.gather(*(one.finish() for one in self._partitions))
        finally:
            for one in self._partitions:
                _live_tokens.discard(one.token)
                one.end()
            ending = asyncio.ensure_future(self.tasks.end(ClientClosed("the worker has stopped")))
            await asyncio.wait([ending], timeout=links.limits.settle_ms / 1000)  # a handler may ignore its cancellation
            self.permits.close()
            for pool in self.threads.values():
                pool.close()

    def _start_partitions(self, parts: ClientParts, layout: Layout) -> list[_PartitionWorker]:
        started = [self._new_partition(PartitionAccess(parts, number, layout)) for number in range(layout.partitions)]
        self._partitions += started
        _live_tokens.add(self.token)
        return started

    async def _follow_divisions(self, parts: ClientParts, layout: Layout, partitions: list[_PartitionWorker]) -> None:
        """Publish the notices in partition 0, and start again after each division."""
        while True:
            first = PartitionAccess(parts, 0, layout)
            publishing = self.tasks.spawn(self.notices.publish(first, first.names_of(self.group.name)), "trilogue-notices")
            layout = await parts.links.after(layout)
            publishing.cancel()
            if self.stopped.is_set():
                return
            self.token = secrets.token_bytes(8)
            self.trusts_claims_until_s = asyncio.get_running_loop().time() + parts.links.limits.feed_silent_ms / 1000
            self.tasks.spawn(self._retire(partitions), "trilogue-retire")
            partitions = self._start_partitions(parts, layout)

    async def _report_held_back(self) -> None:
        self.notices.hold_back(chain(self.permits.held_back(), *(one.scheduler.held_back() for one in self._partitions)))

    async def _retire(self, partitions: list[_PartitionWorker]) -> None:
        await asyncio.gather(*(one.retire() for one in partitions))
        for one in partitions:
            _live_tokens.discard(one.token)
            self._partitions.remove(one)

    def stop(self, error: BaseException | None = None) -> None:
        self._error = self._error or error
        self.stopped.set()

    def answers_to(self, questions: Iterable[Any]) -> list[tuple[Any, ...]]:
        """Note these contests, and return the items of the BEGUN request that answers them. Any thread may call this."""
        answers: list[tuple[Any, ...]] = []
        for ticket, session, number in questions:
            if number == STOP_NOTICE:
                self.holds.note(session)
            else:
                self.contested.note(session, number)
            answers += {(ticket, *one.begun_in(session)) for one in [*self._partitions]}
        return answers

    def on_contested(self, connection: Connection, message: wire.Contested) -> None:
        answers = self.answers_to(message.questions)

        async def respond() -> None:
            with contextlib.suppress(Unavailable, Refused):  # The next connection gets the questions again.
                await connection.request(wire.Begun(self.slot.group, self.slot.worker, answers))

        self.tasks.spawn(respond(), "trilogue-contest")

    def _new_outcomes(self, parts: ClientParts) -> CallOutcomes:
        """The worker of `trilogue.testing` overrides this."""
        return CallOutcomes(parts, self.tasks)

    def _new_partition(self, access: PartitionAccess) -> _PartitionWorker:
        """Start the work on one partition. The worker of `trilogue.testing` overrides this."""
        return _PartitionWorker(self, access)


class _PartitionWorker:
    """Feeds a partition's dispatcher, and executes its calls and writes. It is the `CallHost` of the handler calls."""

    _dispatcher_class: Callable[..., Dispatcher] = Dispatcher
    _io_class = SessionIO
    _steps_class = StepWork
    suspensions = SuspensionPolicy()

    def __init__(self, worker: HandlerWorker, access: PartitionAccess) -> None:
        self._worker = worker
        self._names = names = access.names_of(worker.group.name)
        self.tasks = worker.tasks
        self.token = worker.token
        self.holds = worker.holds
        self.called = worker.outcomes
        self._access = access
        self._routes = access.links.routes
        self.limits = limits = self._access.limits
        self._brief_limits = tuned(limits, call_ms=min(limits.call_ms, SHARED_TURN_MS))
        group = worker.group
        self._patterns = pack_patterns(group.name, group.patterns)
        self._dispatcher = self._dispatcher_class(
            names,
            group.patterns,
            group.handler_of,
            limits,
            worker.slot.worker,
            worker.token,
            worker.states.cache,
            contested=worker.contested.numbers,
        )
        self.resources = worker.resources
        self._loop = self.loop = asyncio.get_running_loop()
        self._context = copy_context()  # No call may inherit another call's context variables.
        self._context.run(limit_host.set, self)
        read_only_context = self._context.copy()
        self._plain_context = self._context.copy()  # That of non-async handlers, whose tasks are watched.
        self._never_inline: set[int] = set()  # The ids of handlers that are not async, but whose calls have had to wait.
        self._plain_scope = PlainScope()
        self._plain_context.run(self._plain_scope.enter)
        self._effects: deque[Effect] = deque()
        self._later_calls: deque[CallHandlerEffect] = deque()  # Of sessions that are not prompt.
        self._finished: list[tuple[HandledSession, CallResult | None]] = []  # The inline calls of this turn.
        self._sends = Sends(self._send, self._written)
        self._io = self._io_class(access, names, worker, self._dispatcher, self._now, self._is_alive)
        self._events = self._io.events
        self._upkeep = PartitionUpkeep(access, group, self._dispatcher, worker.failures.floods)
        self._turns = worker.turns
        self._has_turn = False
        self._is_scheduled = self._has_ended = False
        self._is_in_loop = False  # True while the loop has a callback that will execute the effects.
        self._progress = asyncio.Event()  # Set whenever effects have been executed.
        self._timer = Timer(self._schedule)
        self.scheduler = self._dispatcher.scheduler
        self._calls = RunningCalls(self, self._dispatcher, self.tasks, worker.isolation, AwaitedPool(self.scheduler.slots))
        self._owning: asyncio.Task[None] | None = None  # A task that runs while this worker owns any share.
        places = AwaitedPool(self.scheduler.threads)
        self.step_work = self._steps_class(
            self._calls, places, worker.threads, worker.unended_runs, worker.wrap_step, self.warn, limits
        )
        self._executors = self._effect_table()
        read_only = ReadOnlyServer(
            group, access, self.tasks, self._dispatcher.cached_state, worker.permits, worker.resources, worker.states
        )
        access.links.link(access.log).on_asked = lambda *items: read_only_context.run(read_only.asked, *items)
        access.links.link(access.log).on_contested = worker.on_contested
        self._following = self.tasks.spawn(self._follow(), f"trilogue-feed-{names.partition}")
        for job in self._upkeep.jobs:
            self.tasks.spawn(job.repeat(), f"trilogue-upkeep-{job.name}")

    async def retire(self) -> None:
        """After a division, let the running calls finish, and then end."""
        self._following.cancel()
        self._set_shares(0, 0)
        while self._dispatcher.busy:
            await self._until(lambda: not self._dispatcher.busy, self.limits.worker_end_ms)
        self.end()

    async def finish(self) -> None:
        names = self._names
        leave = partial(self._access.links.ask, self._access.log, lambda _: None, wire.Dismiss(names.group, True))
        self.tasks.spawn(retry_forever(leave), "trilogue-leave")
        self._set_shares(0, 0)
        self._calls.hand_overs.leave()
        await self._until(lambda: not self._dispatcher.busy, self.limits.worker_end_ms)
        self._calls.hand_overs.abandon()
        await self._until(lambda: not self._dispatcher.busy, self.limits.settle_ms)

    def end(self) -> None:
        self._has_ended = True
        self._timer.stop()
        self._sends.clear()
        self._events.close()
        self._calls.close()

    async def _until(self, condition: Callable[[], bool], ms: int) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(ms / 1000):
                while not condition():
                    self._progress.clear()
                    await self._progress.wait()

    # ------------------------------------------------------------------ the feed

    async def _follow(self) -> None:
        dispatcher, limits = self._dispatcher, self.limits
        link, tenure = self._access.links.link(self._access.log), None
        while True:
            if dispatcher.shares and dispatcher.progress.feed_after is None:
                await self._until(lambda: dispatcher.progress.feed_after is not None, limits.feed_tick_ms)
            above = dispatcher.progress.feed_after
            ownership, upto, pages, shares, setbacks = await retry_forever(partial(self._poll_feed, above))
            if ownership == FeedOwnership.END or self._worker.stopped.is_set():
                self._worker.stop()
                return
            if setbacks:
                self._routes.restores.learn(setbacks)
            self._set_shares(unpack_shares(shares) if ownership == FeedOwnership.ON else 0, upto)
            if tenure != (tenure := (link.connection, dispatcher.shares)) and dispatcher.busy:
                # Another worker may have had these shares for a moment. Its last claims may still be in flight.
                dispatcher.doubt_commits()
                self._loop.call_later(self.limits.call_sweep_ms / 1000, lambda: self._now().doubt_commits())
            if above is None or ownership == FeedOwnership.OFF:
                continue
            if pages is None:
                self._now().consume_feed(above, upto, None)
            else:
                dispatcher.consume_feed(above, upto, chain.from_iterable(map(unpack_items, pages)), bool(pages))
                await asyncio.sleep(0)  # The effects are scheduled. In this task, an inline handler could cancel it.
                # Send the queued writes now, so that the stores process them while the worker handles other partitions.
                if not self._access.writes.send(self._access.log):
                    await asyncio.sleep(0)  # Let async handlers commit before the next poll for messages.

    def _set_shares(self, shares: int, upto: int) -> None:
        dispatcher = self._now()
        gained, lost = shares & ~dispatcher.shares, dispatcher.shares & ~shares
        if self._owning is not None and (gained or not shares):
            self._owning.cancel()
        if gained:
            self._io.is_marked.clear()
            self._owning = self.tasks.spawn(self._own(gained, upto), "trilogue-partition")
        elif not shares:
            self._io.is_marked.set()
        dispatcher.set_shares(shares)
        if lost:
            self._calls.hand_overs.shares_lost()

    async def _own(self, gained: int, backlog_upto: int) -> None:
        recovery = recover(self._access, self._names, self._dispatcher, gained, backlog_upto, self._io.is_marked)
        await asyncio.gather(recovery, self._retry_parked())
        await asyncio.sleep(REVIEW_FIRST_S)
        await self._retry_parked()  # The former worker may still have been parking a session.
        await self._upkeep.review_lists()

    async def _retry_parked(self) -> None:
        """Try the sessions again that wait for other code, which this worker may have."""
        await retry_forever(partial(retry_parked, self._access, self._names))

    async def _poll_feed(self, above: int | None) -> Any:
        link, slot = self._access.links.link(self._access.log), self._worker.slot
        may_have_shares = self._dispatcher.shares or self._loop.time() < self._worker.trusts_claims_until_s
        if link.connection is None and (slot.place - link.partition) % slot.places and not may_have_shares:
            await link.readable(self._access.links.deadline())
            # After a failover, let the worker that owned the partition poll first.
            await asyncio.sleep(self.limits.look_ms / 1000)
        request = wire.Feed(above, *slot, self._patterns)
        return await link.poll(self.limits.feed_wait_ms, request, urgent=True)

    # ------------------------------------------------------------------ effects

    def _now(self) -> Dispatcher:
        """Return the dispatcher with its clock updated, and schedule the execution of its effects."""
        if not self._is_scheduled:
            self._schedule()
        return self._dispatcher

    def _schedule(self) -> None:
        self._dispatcher.now_us = self.now_us()
        self._is_scheduled = True
        if not self._is_in_loop:
            self._is_in_loop = True
            self._loop.call_soon(self._run_scheduled, context=self._context)

    def _run_scheduled(self) -> None:
        self._is_in_loop = False
        self._run_effects()

    def _take_turn(self) -> None:
        self._dispatcher.now_us = self.now_us()
        self._is_scheduled = self._has_turn = True
        self._context.run(self._run_effects)
        self._has_turn = False
        self._access.writes.send(self._access.log)

    def _run_effects(self) -> None:
        if not self._is_scheduled or self._has_ended:
            return
        dispatcher = self._dispatcher
        self._is_scheduled = False
        try:
            dispatcher.progress.tick()
            if self._effects or dispatcher.effects:
                self._do_new_effects()
            if self._has_turn:
                self._do_later_calls()
        except Exception as error:
            self._worker.stop(error)
            return
        self._progress.set()
        due_us = dispatcher.progress.due_us
        if self._later_calls or not due_us:
            self._turns.request(self._take_turn)
        if self._effects:
            self._schedule()
        elif 0 < due_us < NEVER:
            wait_us = due_us - dispatcher.now_us if due_us > dispatcher.now_us else 0
            self._timer.at(self._loop.time() + wait_us / 1e6 + 0.001)

    def _do_new_effects(self) -> None:
        """Execute effects for the time of one turn at most, and queue the calls that must wait for a turn."""
        effects, clock, turns = self._effects, self._loop.time, self._turns
        began_s, is_free = clock(), turns.is_free and not self._has_turn
        effects.extend(self._dispatcher.effects)
        self._dispatcher.effects.clear()
        while effects:
            effect = effects.popleft()
            if type(effect) is CallHandlerEffect and not (effect.handled.is_prompt or is_free):
                self._later_calls.append(effect)
            else:
                self._do(effect)
                if clock() - began_s > turns.turn_s:
                    turns.request(self._take_turn)
                    break
        self._do_consequences()

    def _do_later_calls(self) -> None:
        while self._later_calls:
            effect = self._later_calls.popleft()
            if self._dispatcher.owns(effect.handled.session):
                self._do(effect)
            else:
                self._now().call_reported(effect.handled, None)
            if self._turns.is_over:
                break
        self._do_consequences()

    def _do_consequences(self) -> None:
        """Report the turn's inline calls, and execute the effects of that, so that their commits leave in the same turn.

        One short loop for each stage is much faster than one long loop, which exceeds the processor's caches.
        """
        dispatcher, finished = self._dispatcher, self._finished
        for handled, result in finished:
            self._report(dispatcher, handled, result)
        finished.clear()
        while new := dispatcher.effects[:]:
            dispatcher.effects.clear()
            for effect in new:
                if type(effect) is CallHandlerEffect:
                    self._later_calls.append(effect)
                else:
                    self._do(effect)

    def _effect_table(self) -> dict[type[Effect], Callable[[Any], object]]:
        return self._io.executors() | {
            CallHandlerEffect: self._call_handler,
            ResumeCallEffect: _resume_call,
            CancelCallEffect: lambda effect: self._calls.cancel(effect.handled),
            SignalCallEffect: lambda effect: self._calls.signalled(effect.handled),
            EndDelaysEffect: lambda effect: self._calls.end_delays(effect.handled),
            WriteCommitEffect: self._write_commit,
            SendEffect: self._sends.post,
            WriteCheckpointEffect: self._write_checkpoint,  # That of a former partition goes to its ended log, and fails.
            WarnEffect: lambda effect: self.warn(*effect),
        }

    def _do(self, effect: Effect) -> None:
        self._executors[type(effect)](effect)

    def _call_handler(self, effect: CallHandlerEffect) -> None:
        needs_task = (effect.handled.handler.is_async and may_wait(effect)) or effect.claiming is _CLAIMS_FIRST
        read = first_read_of(effect)
        if read is not None or (self.holds.noticed and self.holds.holder_of(first_chain_of(effect))):
            needs_task = True
        if self._never_inline and id(effect.handled.handler) in self._never_inline:
            needs_task = True
        if needs_task or not self._dispatcher.begin_call(effect):
            self._turns.task_started()
            party = self.scheduler.detach(effect)
            self._calls.start(*self._worker.permits.for_effect(effect, party), party, read)
        else:
            self._call_at_once(effect)

    def _write_commit(self, write: WriteCommitEffect, *, are_events_stored: bool = False) -> None:
        if not are_events_stored and write.handled.session in self._events.by_session:
            writer = self._events.by_session[write.handled.session]
            writer.then(partial(self._write_commit, write, are_events_stored=True), is_claim=write.commit.claim is not None)
            return
        access, session = self._access, write.handled.name
        if self._routes.layout is not access.layout and self._io.is_divided:
            access, names = self._io.partition_of(write.handled.session)
            session = names.renamed(session)
        access.writes.post(access.log, session, WRITER, write.number, [write.body], partial(self._written, write))

    def _send(self, send: SendEffect, notify: OnWritten) -> None:
        session, sender_id, first_n, bodies, handled, _ = send
        access = self._access
        if self._io.is_divided:
            access, names = self._io.partition_of(handled.session)
            session = names.renamed(session)
        access.writes.post(access.layout.log_of(session), session, sender_id, first_n, bodies, partial(notify, send))

    def _write_checkpoint(self, write: WriteCheckpointEffect) -> None:
        access, notify = self._access, partial(self._written, write)
        post = partial(access.writes.post, access.log, write.session, WRITER, write.number, [write.body], notify)

        async def list_first() -> None:
            await self._upkeep.suspended.add(write.suspended)
            post()

        if write.suspended:
            self.tasks.spawn(list_first(), "trilogue-suspended")
        else:
            post()

    def _written(self, write: WriteEffect, outcome: RunOutcome | TrilogueError) -> None:
        try:
            if isinstance(outcome, RunOutcome):
                known = outcome
            elif isinstance(outcome, Unavailable):
                known = None
            elif isinstance(outcome, Divided):
                if not isinstance(write, WriteCheckpointEffect):
                    self._now().write_diverted(write)
                return
            else:
                raise outcome
            if isinstance(write, WriteCommitEffect):
                self._now().commit_written(write, known)
            elif isinstance(write, SendEffect):
                self._now().sent(write, known)
                if known is not None and not known.code and write.session.startswith(GRANTS):
                    self._access.parts.grants.written(write.session, known.number, len(write.bodies))
            else:
                self._now().checkpoint_written(write, known)
        except Exception as error:
            self._worker.stop(error)

    def _is_alive(self, claim: Claim, connected: set[str]) -> bool:
        if claim.worker == self._worker.slot.worker:  # A restarted container has the same worker name, so compare the tokens.
            return claim.token in _live_tokens
        return claim.worker in connected or self._loop.time() < self._worker.trusts_claims_until_s

    # ------------------------------------------------------------------ calls

    def new_call(self, effect: CallHandlerEffect) -> HandlerCall:
        call = HandlerCall(effect, self, self._dispatcher.begin_message, self._events, self.holds)
        # A call that blocks the loop gets only the time of one turn, unless its source has the worker to itself. A large
        # commit takes longer than such a turn, so more commits would only add to the delay.
        handled = effect.handled
        if self._turns.is_shared(handled.source_key) and not handled.yields and handled.commit_bytes <= BRIEF_COMMIT_BYTES_MAX:
            call.limits = self._brief_limits
        return call

    def report(self, handled: HandledSession, result: CallResult | None) -> None:
        self._report(self._now(), handled, result)

    def begun_in(self, session: str) -> Begun:
        return self._dispatcher.begun_in(session)

    def call_queued(self, handled: HandledSession, is_queued: bool) -> None:
        self.scheduler.set_queued(handled, is_queued)
        if self.scheduler.backlog.sources and not self._has_ended:
            self._now()

    def still_running(self, handled: HandledSession) -> None:
        self._now().still_running(handled)

    async def committed(self, handled: HandledSession) -> None:
        number = handled.number
        await self._until(lambda: handled.number != number or not handled.is_blocked, self.limits.settle_ms)

    def _call_at_once(self, effect: CallHandlerEffect) -> None:
        """Run a non-async handler inline, because creating a task would cost as much as all other work for the commit."""
        handled = self._plain_scope.handled = effect.handled
        began_s, variables = self._loop.time(), self._plain_context.copy()
        self._worker.inline_session = handled.session
        if (result := variables.run(run_if_simple, effect, self)) is not None:
            self._turns.is_shared(handled.source_key)
        else:
            running = self.new_call(effect).run()
            try:
                variables.run(running.send, None)
            except StopIteration as end:
                result = end.value
            else:  # It waits for `heads`. Without a result, it runs again, and then in a task.
                variables.run(running.close)
                self._never_inline.add(id(handled.handler))
        self._plain_scope.handled = self._worker.inline_session = None
        self._finished.append((handled, result))
        if (took_s := self._loop.time() - began_s) > self.limits.feed_tick_ms / 1000:
            text = f"the handler of session {effect.handled.session!r} has blocked its worker for {took_s:.1f} s"
            self.warn("slow", f"{text}: unless the machine is overloaded, make the handler async, and do slow work in ctx.once")

    def _report(self, dispatcher: Dispatcher, handled: HandledSession, result: CallResult | None) -> None:
        if result is not None and (failure := result.failure) is not None and handled.commit is not None:
            what = f"timer {failure.timer!r}" if failure.timer else f"message {failure.seq}"
            cause = f" with {result.cause.type_name[:NAME_CHARACTERS_MAX]}" if result.cause else ""
            brief = or_briefly(f"{handled.sender} has failed at {what}{cause}")
            if (result.error is None or result.is_half_done) and not result.is_stopped:
                text = "%s has failed at %s (see `trilogue handlers status`): %s"
                logger.warning(text, handled.sender, what, failure.reason, extra=brief)
            elif result.error is not None and not is_expected(result.error):
                text = "%s has failed at %s; if no retry follows, its caller gets the error (%s): %s"
                logger.warning(text, handled.sender, what, HOW_TO_RESUME, failure.reason, extra=brief)
        dispatcher.call_reported(handled, result)
        if result is not None and result.error is not None:
            recorded_errors.release_frames(result.error)

    def warn(self, key: str, text: str) -> None:
        self._worker.notices.warn(key, text)

    @property
    def setbacks(self) -> Setbacks:
        return self._routes.restores.setbacks

    @property
    def salt(self) -> int:
        return self._routes.restores.salt

    def now_us(self) -> int:
        return wall_us()

    async def is_newest(self, handled: HandledSession) -> bool:
        return await self._io.is_newest(handled)

    async def use_limit(self, settings: LimitSettings, cost: int) -> GrantedUse:
        session = running_session.get() or ""
        handled = self._dispatcher.busy.get(session)
        uses, party = self._worker.permits.uses_of(settings), "\n".join(self._calls.path_of(handled))
        wait = self._calls.limit_waits.wait_for_limit(handled, partial(uses.acquire, cost, party, session))
        return await self.step_work.beside_thread(wait)

    async def outcome_of(self, handled: HandledSession, call: OutgoingCall, seq: int, listening: Listening | None) -> bytes:
        warn_if_held("awaits an actor")
        self._now().call_awaits(handled)
        began_us = self.now_us()
        async with self._calls.waits.awaiting(handled, call.session):
            outcome = await self.called.outcome_of(call, seq, listening, self.warn)
        if self.now_us() - began_us >= LONG_AWAIT_US:
            self._dispatcher.call_permitted(handled, self.now_us())
        return outcome

    async def read_value[T](self, handled: HandledSession, wanted: ValueRead[T]) -> T | None:
        async with self._calls.waits.reading(handled):
            return await self._worker.values.read(wanted)

    async def wait(self, handled: HandledSession, woken: asyncio.Future[None], due_us: int) -> None:
        if not woken.done() and not 0 < due_us <= self.now_us():
            self._now().call_awaits(handled)
            with self._calls.waits.sleeping(handled):
                async with self._calls.waits.awaiting(handled):
                    try:
                        await self._until_woken(handled, woken, due_us)
                    finally:
                        woken.cancel()  # A branch that waits for its permit is not idle.

    async def _until_woken(self, handled: HandledSession, woken: asyncio.Future[None], due_us: int) -> None:
        await asyncio.wait([woken], timeout=max(0, due_us - self.now_us()) / 1e6 + 0.001 if due_us else None)

    def keep(self, handled: HandledSession, result: CallResult) -> Awaitable[bool]:
        stored: asyncio.Future[bool] = self._loop.create_future()
        if self._has_ended:
            stored.set_result(False)
        else:
            result.waiter = stored
            self._now().call_reported(handled, result)
        return stored

    async def heads(self, sessions: Sequence[str]) -> dict[str, int]:
        await asyncio.sleep(0)  # An inline call ends here, before it has asked for anything.
        return await retry_forever(partial(self._access.parts.history.heads, sessions))

    async def history(self, session: str, upto: int, last: int | None) -> list[Message]:
        return await retry_forever(partial(self._access.parts.history.newest, session, upto, last))


def _resume_call(effect: ResumeCallEffect) -> None:
    if not effect.waiter.done():
        effect.waiter.set_result(effect.is_stored)
