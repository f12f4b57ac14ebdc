"""What a call provides to its handler's `Context`, and to the attempt, steps, waits and awaited calls of its current event."""

import asyncio
import contextvars
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import nullcontext
from types import CodeType
from typing import Any, Final

from trilogue.actors.protocol.errors import UsageError
from trilogue.actors.protocol.format.handler_sessions import Stall
from trilogue.actors.protocol.format.headers import Content
from trilogue.actors.protocol.ids import is_imported_id, sender_of
from trilogue.actors.protocol.messages import Message
from trilogue.client.calls import tracer
from trilogue.client.calls.early_results import Listening
from trilogue.client.calls.unfinished import Expressions
from trilogue.client.direct.value_store import ValueStore
from trilogue.commits.calls.call_messages import OutgoingCall
from trilogue.commits.calls.large_values import ValueRef
from trilogue.commits.calls.schedule_rules import PastRuns
from trilogue.durable.call_machine import RUNNING, CallPhase
from trilogue.durable.handlers.context import Context
from trilogue.durable.handlers.emitting import Emitter
from trilogue.durable.handlers.running_call import NO_START, CallStart, UnreadablePart
from trilogue.durable.replay.attempt import Attempt, Superseded
from trilogue.durable.replay.branches import Branch
from trilogue.durable.replay.children.awaited_calls import AwaitedCalls
from trilogue.durable.replay.children.handles import HandleSteps
from trilogue.durable.replay.code_changes import Patches, patching_code_of
from trilogue.durable.replay.journal import Kind
from trilogue.durable.replay.loop_hooks import Scope
from trilogue.durable.replay.once import Steps
from trilogue.durable.replay.recorder import Recorder
from trilogue.durable.replay.step_runs import RetryListener, StepRun
from trilogue.durable.replay.waits import WaitRunner
from trilogue.durable.states import changed_fields, constant_new_state
from trilogue.durable.workers.awaiting.left_children import StopHolds
from trilogue.durable.workers.calls.event_requests import EventKeys, EventRequests, HeldUndoing
from trilogue.durable.workers.calls.event_writers import EventWriters
from trilogue.durable.workers.calls.worker_services import Host
from trilogue.durable.workers.failure_reports import ChildStalls, awaits_repetition
from trilogue.durable.workers.rules.effects import CallHandlerEffect, CallResult, Claiming
from trilogue.durable.workers.rules.pending_events import repeating_text
from trilogue.durable.workers.value_transfers import ValueRead
from trilogue.values.comparing.surroundings import Surroundings

STOP_LOOK_S: Final = 0.02
STOP_LOOKS_MAX: Final = 100


class CallServices(EventKeys):
    """Implements `RunningCall`, which documents the public attributes, and the hosts of the replay."""

    __slots__ = (
        "_emitter",
        "_holds",
        "_recorder",
        "_stalls",
        "_surroundings",
        "_writers",
        "called",
        "chain",
        "context",
        "has_former_names",
        "has_read_step_key",
        "is_answered",
        "is_async",
        "is_refused",
        "machine",
        "now_us",
        "own_stall",
        "resources",
        "scope",
        "step_work",
        "stored_steps",
        "undoings",
        "unreadable",
        "warn",
    )

    def __init__(self, effect: CallHandlerEffect, host: Host, writers: EventWriters | None, holds: StopHolds | None) -> None:
        super().__init__(effect, host)
        self._writers = writers
        self._holds = holds
        self.context: Context | None = None  # Set while the handler runs.
        self._emitter: Emitter | None = None
        self._surroundings: Surroundings | None = None
        self._requests = self._cause_user = self._send_causes = None
        self._is_use_new = self.has_read_step_key = self.has_former_names = False
        self._stalls: ChildStalls | None = None
        self.own_stall: Stall | None = None  # The error with which the failed event waits for its running steps.
        self._recorder: Recorder | None = None  # Set if the first event's journal was needed before its attempt.
        self.origin = None
        self.own_sender = effect.handled.sender
        self.is_async: bool = effect.handled.handler.is_async
        self.is_answered = False
        self.unreadable: UnreadablePart | None = None
        self.is_refused = False
        self.chain: Sequence[str] = ()
        self.undoings: list[HeldUndoing] = []
        self.machine = effect.machine
        self.message = None
        self.now_us = host.now_us
        self.warn = host.warn
        self.resources = host.resources
        self.called = host.called
        self.step_work = host.step_work
        self.start = NO_START
        self.stored_steps = effect.commit.steps  # Those of the first event, until it has finished.
        self.scope: Scope | None = None

    @property
    def is_over(self) -> bool:
        return self.machine.is_over

    @property
    def past_runs(self) -> PastRuns:
        return self._effect.commit.past_runs

    @property
    def is_rebuilt(self) -> bool:
        return self._effect.claiming is Claiming.NEVER

    def has_newer(self) -> bool:
        seq = self.event.seq or self.cursor
        later = (run for run in reversed(self.handled.waiting) if run.first_seq + len(run.bodies) - 1 > seq)
        return any(sender_of(run.sender_id) != self.own_sender for run in later)

    def history(self, last: int | None) -> Awaitable[list[Message]]:
        return self.host.history(self.session, self.event.seq or self.cursor, last)

    @property
    def attempt(self) -> int:
        commit = self._effect.commit
        if self.cursor > commit.cursor:
            return 1
        return 1 + (self.handled.tries if commit.parked is None else commit.parked.attempts)

    def surroundings(self) -> Surroundings:
        if self._surroundings is None:
            handler = self.handled.handler
            self._surroundings = Surroundings(
                handler.function if handler.runner is None else handler.state, self.resources.values()
            )
        return self._surroundings

    def changed_fields(self) -> Collection[str]:
        assert self.context is not None
        return changed_fields(self.handled.handler.state, self.context.state, self._done_state or self.start.state)

    def whole_start(self) -> CallStart:
        state, arguments, afresh_us, _, _, _, has_used_cause = self.start
        if not (self._done_state or state):
            state = constant_new_state(self.handled.handler.state) or b""
        stamp_us, cause, salt = self.key_parts()
        has_used_cause = cause > 0 and (has_used_cause or self._cause_user is self.event)
        start = CallStart(state, arguments, afresh_us, stamp_us, cause, salt, has_used_cause)
        loaded = () if self._values is None else self._values.argument_names
        return start if self.runner is None or self.message is None else self.runner.with_defaults(start, self.message, loaded)

    def _own_scope(self) -> Scope:
        if self.scope is None:
            self.scope = Scope()
        return self.scope

    # ------------------------------------------------------------------ requests and events

    def own_requests(self) -> EventRequests:
        if self._requests is None:
            commit, recorder = self._effect.commit, self._recorder or self._new_recorder()
            has_begun = bool(self.stored_steps) or (commit.claim is not None and self.cursor == commit.cursor)
            may_lag = has_begun and commit.suspension is None
            attempt = Attempt(self, recorder, self._own_scope().own_branches(), may_lag=may_lag)
            self._requests = EventRequests(self, attempt)
            self.has_former_names = bool(attempt.journal.renamed)
            if attempt.journal.patches or patching_code_of(self.handled.handler.definition).stamp:
                self._follow_patches(attempt)
        return self._requests

    def _follow_patches(self, attempt: Attempt) -> Patches:
        commit, code = self._effect.commit, patching_code_of(self.handled.handler.definition)
        may_have_gone_on = commit.claim is not None or commit.suspension is not None
        attempt.patches = Patches(attempt, code, may_have_gone_on=may_have_gone_on, is_rebuilt=self.is_rebuilt)
        return attempt.patches

    def patched(self, name: str, asker: CodeType) -> bool:
        attempt = self.own_requests().attempt
        return (attempt.patches or self._follow_patches(attempt)).answer(attempt, name, asker)

    def recorded_name(self, step: str, former: Sequence[str]) -> str:
        requests = self.own_requests()
        self.has_former_names = True
        names = requests.own_steps().former_names = requests.former_names
        return names.of_step(step, former)

    def _new_recorder(self) -> Recorder:
        return Recorder(self.stored_steps, self._effect.journal, self._room_bytes, self.limits)

    @property
    def begun_attempt(self) -> Attempt | None:
        return None if self._requests is None else self._requests.attempt

    def drawing_branch(self) -> Branch:
        branches = self._own_scope().own_branches()
        is_shared = self._requests is not None and self._requests.attempt.journal.get(Kind.SHARED_SERIES, "")
        return branches.root if is_shared else branches.current()

    def steps(self) -> Steps:
        requests = self._requests or self.own_requests()
        steps = requests.steps or requests.own_steps()
        if self._is_use_new:
            self._record_use()
        if self._emitter is not None:
            self._emitter.follow(steps)
        return steps

    def work(self, step: StepRun, function: Callable[[], Any]) -> Awaitable[Any]:
        return (
            self.step_work.run_step(self.handled, step, function) if tracer.spans is None else self._traced_work(step, function)
        )

    async def _traced_work(self, step: StepRun, function: Callable[[], Any]) -> Any:
        with nullcontext() if tracer.spans is None else tracer.spans.step(step.name):
            return await self.step_work.run_step(self.handled, step, function)

    def retry_listener(self) -> RetryListener:
        return self.own_requests().own_failing()

    def end_delays(self) -> None:
        if self._requests is not None and self._requests.failing is not None:
            self._requests.failing.end_delays()

    def emitter(self) -> Emitter | None:
        if self._emitter is None and self._writers is not None and self.event.seq and not self.is_over:
            self._emitter = self._writers.emitter_of(self, self._effect, self.event.seq)
            if self._requests is not None and self._requests.steps is not None:
                self._emitter.follow(self._requests.steps)
        return self._emitter

    def waits(self) -> WaitRunner:
        return self.own_requests().own_waits()

    def wait(self, woken: asyncio.Future[None], due_us: int) -> Awaitable[None]:
        return self.host.wait(self.handled, woken, due_us)

    @property
    def event_us(self) -> int:
        waits = None if self._requests is None else self._requests.waits
        return self.event.at_us if waits is None else max(self.event.at_us, waits.woken_us)

    def signalled(self) -> None:
        """Act on the machine's new signals and its stop, if the handler has begun in a task."""
        has_begun = self.scope is not None and self.scope.has_task and self.scope.context is not None
        if has_begun and not self.is_over and (self._requests is not None or self.machine.phase is not RUNNING):
            self.own_requests().signalled()

    # ------------------------------------------------------------------ awaited calls

    def awaited_calls(self) -> AwaitedCalls:
        return self.own_requests().own_awaited(self.chain if self.runner is None else [*self.chain, self.session])

    def check_new_call(self, call: OutgoingCall) -> None:
        if self.runner is not None and self.event.seq and is_imported_id(self.sender_id):
            self.own_requests().refuse_unless_chosen(repeating_text(call))

    def lack_seqs(self) -> None:
        raise UsageError("the outcome of a call that an earlier attempt awaited is not stored any more")

    def handles(self, key: str) -> HandleSteps:
        requests = self.own_requests()
        requests.handles = requests.handles or HandleSteps(requests.attempt, self, self.awaited_calls(), key)
        return requests.handles

    def expressions(self) -> Expressions:
        scope = self.scope or self._own_scope()
        return (scope.branches or scope.own_branches()).expressions

    def note_undoing(self, error: BaseException, what: str, send: object | None) -> None:
        self.undoings.append(HeldUndoing(error, what, send))

    def send_early(self, sends: Sequence[tuple[str, Content]]) -> None:
        self.own_requests().awaited_positions += range(len(self._done_sends), len(self._done_sends) + len(sends))
        self._leave(sends)

    def outcome_of(self, call: OutgoingCall, seq: int, listening: Listening | None) -> Awaitable[bytes]:
        work = self.host.outcome_of(self.handled, call, seq, listening)
        if self.runner is not None and self.event.seq:
            if self._stalls is None:
                self._stalls = ChildStalls(self, self.own_requests().attempt, self.called.stall_watchers)
            work = self._stalls.watching(call.session, seq, work)
        spans = tracer.spans
        return work if spans is None else spans.until(spans.begin_result(call.session, call.method, seq), work)

    def read_outcome(self, call: OutgoingCall, ref: ValueRef) -> Awaitable[bytes | None]:
        return self.host.read_value(self.handled, ValueRead(call.session, ref, ValueStore.read))

    # ------------------------------------------------------------------ holds (``awaiting.left_children``)

    def hold_awaited(self) -> None:
        if self._holds is not None and self.runner is not None:
            self._holds.announce(self.session, self.machine)

    @property
    def is_held(self) -> bool:
        """Whether the current event must begin no work, because an actor that waits for it has a stop."""
        return self.machine.phase < CallPhase.STOPPING and self._holds is not None and bool(self._holds.holder_of(self.chain))

    async def await_hold(self) -> None:
        assert self._holds is not None
        await self._holds.wait(self.chain, lambda: self.machine.phase >= CallPhase.STOPPING)
        await contextvars.Context().run(asyncio.create_task, self._await_own_stop())  # The replay must not see its timers.
        if self.is_over:
            raise Superseded

    async def _await_own_stop(self) -> None:
        """The end of a hold may overtake the event's own stop. Find that, and give it time to cancel the held work."""
        await self.check_newest()
        for _ in range(STOP_LOOKS_MAX):
            if (phase := self.machine.phase) is not RUNNING:
                await asyncio.sleep(STOP_LOOK_S)
            if phase is not CallPhase.STOP_DUE:
                return

    # ------------------------------------------------------------------ commits

    @property
    def can_claim(self) -> bool:
        """Whether the call is running, is allowed to claim the session, and has not yet claimed it for this event."""
        return self.machine.needs_claim(self.cursor) and self._effect.claiming is not Claiming.NEVER

    async def claim(self) -> None:
        """Commit the finished events with a claim on the session. If that commit fails, the call is over."""
        if self.can_claim:
            await self.send_calls()

    async def send_calls(self) -> None:
        """See `AwaitingHost`. A commit that only repeats the claim is not written."""
        result = self._result()
        result.is_claim = True
        self.machine.commit_written(result.cursor, is_stored=await self.host.keep(self.handled, result))

    async def check_newest(self) -> None:
        if self.can_claim:
            await self.send_calls()
        elif not await self.host.is_newest(self.handled):
            await self.keep()  # This commit will conflict, so the dispatcher will reload the session.

    async def keep(self, deaths: int = 0) -> None:
        """See `AttemptHost`. The commit's claim counts this many `deaths`."""
        if not self.machine.is_over:
            result = self._result()
            result.deaths = deaths
            self.machine.commit_written(result.cursor, is_stored=await self.host.keep(self.handled, result))

    def _result(self) -> CallResult:
        sends, self._done_sends = self._done_sends, []
        results, self.results = self.results, {}
        if self.cursor + 1 in results:  # The method has returned, but its event may yet fail.
            self.results[self.cursor + 1] = results.pop(self.cursor + 1)
        timers = self.timers.finished() if self.timers.is_used else self._effect.commit.timers
        result = CallResult(self.cursor, self._done_state, timers, self.stored_steps, self._effect.timer, sends, results)
        if self._values is not None:
            result.values = self._values.take_writes(results, sends)
            result.logs_state = self._values.logs_state
        if self.machine.waits is not None:
            result.waits = self.machine.report()
        if (requests := self._requests) is not None:
            if self._is_use_new:
                self._record_use()
            result.steps, result.journal = requests.attempt.recorder.report()
            if not requests.attempt.is_straight:
                result.open_waits = requests.open_waits()
            if requests.failing is not None:
                result.failing = requests.failing.report()
            result.stall = self.own_stall or (None if self._stalls is None else self._stalls.report())
            if requests.awaited is not None:
                result.awaited_positions, requests.awaited_positions = {*requests.awaited_positions}, []
                if (last := self.handled.commit) is not None and last.parked is not None and last.parked.is_stalled:
                    result.is_repeating = awaits_repetition(requests.attempt.journal)
                result.seqs_logged = requests.awaited.turns.seqs_logged
                result.acted_on = requests.awaited.take_acted_on(has_returned=False) or ()
                self._recount_sends()
                return result
        result.forgets = self._done_forgets
        return result
