"""What a running call provides to its handler's `Context` and to the replay.

Each of three classes builds on the one before: `CommitDraft` has the call's next commit, `EventKeys` the keys of its current
event, and `CallServices` that event's attempt, steps, waits and awaited calls.
"""

import asyncio
import contextvars
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import nullcontext
from types import CodeType
from typing import Any, Final

from trilogue.actors.protocol.errors import MessageTooLarge, UsageError
from trilogue.actors.protocol.format.handler_sessions import Stall
from trilogue.actors.protocol.format.headers import Content
from trilogue.actors.protocol.format.marks import NO_SETBACKS, Setbacks
from trilogue.actors.protocol.ids import is_imported_id, sender_of
from trilogue.actors.protocol.messages import Message
from trilogue.client.calls import tracer
from trilogue.client.calls.unfinished import Expressions
from trilogue.client.calls.waiting import Listening
from trilogue.client.direct.value_store import ValueStore
from trilogue.commits.calls.call_messages import Arguments, CallMessage, OutgoingCall, cause_of_call, setting_of_timer
from trilogue.commits.calls.continuations import Continuation
from trilogue.commits.calls.large_values import ValueRef
from trilogue.commits.calls.schedule_rules import PastRuns
from trilogue.commits.state_log import INLINE_BYTES_MAX, commit_bytes_of
from trilogue.durable.call_machine import RUNNING, CallPhase
from trilogue.durable.handlers.context import SEND_OVERHEAD_BYTES, Context
from trilogue.durable.handlers.emitting import Emitter
from trilogue.durable.handlers.event import Event, EventWithHeaders
from trilogue.durable.handlers.keys import SendCauses, call_key, position_of
from trilogue.durable.handlers.running_call import NO_START, CallStart, MethodRunner, UnreadablePart
from trilogue.durable.handlers.timer_table import TimerTable
from trilogue.durable.replay.attempt import Attempt, Superseded
from trilogue.durable.replay.branches import Branch
from trilogue.durable.replay.call_values import CallValues
from trilogue.durable.replay.children.awaited_calls import AwaitedCalls
from trilogue.durable.replay.children.handles import HandleSteps
from trilogue.durable.replay.children.issuing import bytes_of_send
from trilogue.durable.replay.code_changes import Patches, patching_code_of
from trilogue.durable.replay.journal import Kind
from trilogue.durable.replay.loop_hooks import Scope
from trilogue.durable.replay.once import Steps
from trilogue.durable.replay.recorder import Recorder
from trilogue.durable.replay.step_runs import RetryListener, StepRun
from trilogue.durable.replay.waits import WaitRunner
from trilogue.durable.states import changed_fields, constant_new_state, long_fields
from trilogue.durable.workers.awaiting.left_children import StopHolds
from trilogue.durable.workers.calls.event_requests import EventRequests, HeldUndoing
from trilogue.durable.workers.calls.event_writers import EventWriters
from trilogue.durable.workers.calls.worker_services import Host
from trilogue.durable.workers.failure_reports import ChildStalls, awaits_repetition
from trilogue.durable.workers.rules.effects import CallHandlerEffect, CallResult, Claiming
from trilogue.durable.workers.rules.pending_events import repeating_text
from trilogue.durable.workers.value_transfers import ValueRead
from trilogue.values.collections.references import SplitState, State, root_of
from trilogue.values.comparing.surroundings import Surroundings
from trilogue.values.value_format import VALUE_BYTES_MAX, over_limit_text

_ADVICE_ON_SIZE = "declare the fields that grow as DurableList or DurableDict"
STOP_LOOK_S: Final = 0.02
STOP_LOOKS_MAX: Final = 100


class CommitDraft:
    """The state, timers, sends and results of a call's events. `RunningCall` documents the public attributes."""

    # Without slots, CPython gives each object with this many attributes a dictionary of its own, which slows every call.
    __slots__ = (
        "_done_forgets",
        "_done_sends",
        "_done_state",
        "_effect",
        "_values",
        "cursor",
        "event",
        "forgets",
        "handled",
        "host",
        "limits",
        "results",
        "runner",
        "sender_id",
        "sends",
        "sends_bytes",
        "session",
        "timers",
    )

    event: Event

    def __init__(self, effect: CallHandlerEffect, host: Host) -> None:
        commit = effect.commit
        self._effect = effect
        self.handled = handled = effect.handled
        self.host = host
        self.limits = host.limits
        self.session = handled.session
        self.runner: MethodRunner | None = handled.handler.runner
        self.cursor = commit.cursor
        self.sender_id = ""
        self.timers = TimerTable(commit.timers, host.limits)
        self.forgets = False
        self.sends: list[tuple[str, Content]] = []
        self.results: dict[int, bytes] = {}
        self.sends_bytes = 0
        self._values: CallValues | None = None
        # What the finished events have produced.
        self._done_state: State = commit.state if effect.state is None else effect.state
        self._done_sends: list[tuple[str, Content]] = []  # Also has the awaited calls of the current event.
        self._done_forgets = False

    @property
    def committed_state(self) -> State:
        return self._done_state

    def large_values(self) -> CallValues:
        if self._values is None:
            self._values = CallValues(self.session)
        return self._values

    def _finish_event(self, state: State) -> bool:
        """Add the current event to the next commit, and return whether that commit should take no further event."""
        timers = self.timers
        try:
            is_full = self.check_size(state, self.sends_bytes + (timers.commit_bytes if timers.is_used else 0))
        except MessageTooLarge:
            is_full = None
        if is_full is None:  # Outside of the handler above, a further error does not quote the first.
            self.make_room(state)
        self.cursor = self.event.seq or self.cursor
        self._done_state = state
        self._done_forgets = self.forgets
        if self.sends:
            if self.runner is None or not is_imported_id(self.sender_id):  # ``rules.pending_events``
                self._leave(self.sends)
            self.sends = []
        if timers.is_used:
            timers.finish_event()
        return (is_full and self.sends_bytes > 0) or self.forgets or self._values is not None

    def _leave(self, sends: Sequence[tuple[str, Content]]) -> None:
        self._done_sends += sends
        if tracer.spans is not None:
            tracer.spans.sent(sends)

    def check_size(self, state: State, other_bytes: int) -> bool:
        """Return whether a commit with this state would be half full. Raises `MessageTooLarge`."""
        limits = self.limits
        if type(state) is not bytes or 2 * (state_bytes := len(state)) > limits.commit_bytes_max:
            state_bytes = commit_bytes_of(state, limits)
            if 2 * len(state if isinstance(state, bytes) else state.root) > limits.commit_bytes_max:
                self._check_plain_fields(state)
        size = state_bytes + other_bytes
        sends = len(self._done_sends) + len(self.sends) if self._done_sends or self.sends else 0
        is_full = 2 * size > limits.commit_bytes_max or 2 * sends > limits.commit_sends_max
        if is_full:
            self._check_room(size, sends)
        return is_full

    def plain_fields_too_large(self, size_bytes: int) -> MessageTooLarge:
        text = over_limit_text(f"the plain fields of {self.session!r}", size_bytes)
        return MessageTooLarge(f"{text}, or {_ADVICE_ON_SIZE}")

    def _check_plain_fields(self, state: State) -> None:
        """Refuse plain fields that are too large, and warn when lists or dicts have made them large."""
        size_bytes, former_bytes = len(root_of(state)), len(root_of(self._done_state))
        what, commit_bytes = f"the plain fields of {self.session!r}", self.limits.commit_bytes_max
        if size_bytes > VALUE_BYTES_MAX:
            raise self.plain_fields_too_large(size_bytes)
        if 2 * former_bytes <= commit_bytes and (fields := ", ".join(long_fields(state))):
            text = f"every call loads and saves {what}, which take {size_bytes:,} bytes, mostly in {fields}"
            self.host.warn(f"large state {self.handled.handler.pattern}", f"{text}: {_ADVICE_ON_SIZE}")

    def _check_room(self, size_bytes: int, sends: int) -> None:
        limits = self.limits
        if size_bytes > limits.commit_bytes_max and sends <= limits.commit_sends_max:
            text = f"state, timers, steps, sends and results take {size_bytes:,} bytes"
            advice = "send less with ctx.send, or pass the data to an actor's method, which takes 64 MiB"
            if sends > 1 and 2 * sum(map(bytes_of_send, self.sends)) > size_bytes:
                advice = "send less in one event, or await the calls with asyncio.gather, which sends them in turns"
            raise MessageTooLarge(f"{text}, but a commit holds {limits.commit_bytes_max:,}: {advice}")
        if sends > limits.commit_sends_max:
            text = f"{sends:,} sends exceed the limit of {limits.commit_sends_max:,} per commit"
            advice = "a timer" if self.runner is None else "a scheduled call, or await the calls with asyncio.gather"
            raise MessageTooLarge(f"{text}: send the others from {advice}")

    def make_room(self, state: State) -> None:
        """Detach results and arguments until they fit into a commit with this state. Raises `MessageTooLarge`."""
        values, limits = self.large_values(), self.limits
        state_bytes, moved_bytes = commit_bytes_of(state, limits), 0
        room_bytes = limits.commit_bytes_max - state_bytes - self.timers.commit_bytes
        self.sends_bytes -= values.make_room(self.sends_bytes - room_bytes, self.results, self._done_sends, self.sends)
        if self.sends_bytes > room_bytes and state_bytes > INLINE_BYTES_MAX:
            moved_bytes = max(0, state_bytes - commit_bytes_of(SplitState(b"", {}), limits))  # Only a manifest remains.
        self.check_size(state, self.sends_bytes + self.timers.commit_bytes - moved_bytes)
        values.logs_state = moved_bytes > 0

    def _room_bytes(self) -> int:
        used_bytes = commit_bytes_of(self._done_state, self.limits) + self.sends_bytes
        return self.limits.commit_bytes_max - used_bytes - (self.timers.commit_bytes if self.timers.is_used else 0)

    def _recount_sends(self) -> None:
        sends = (*self._done_sends, *self.sends)
        self.sends_bytes = sum(map(len, self.results.values())) if self.results else 0
        for session, content in sends:
            self.sends_bytes += len(session) + len(content) + 2 * SEND_OVERHEAD_BYTES

    def early_room(self) -> tuple[int, int]:
        used_bytes = commit_bytes_of(self._done_state, self.limits) + self.timers.commit_bytes
        used_bytes += sum(map(bytes_of_send, self._done_sends)) + sum(map(len, self.results.values()))
        return self.limits.commit_bytes_max - used_bytes, self.limits.commit_sends_max - len(self._done_sends)


class EventKeys(CommitDraft):
    """The keys' part of `CallServices`, which sets the attributes. `RunningCall` documents the public ones."""

    __slots__ = ("_cause_user", "_is_use_new", "_requests", "_send_causes", "message", "origin", "own_sender", "start")

    _cause_user: Event | None  # The last event whose method has used its cause.
    _is_use_new: bool  # True until the journal has been told of that use.
    _requests: EventRequests | None
    _send_causes: SendCauses | None
    message: CallMessage | None
    origin: Continuation | None
    own_sender: str
    start: CallStart

    def key_parts(self) -> tuple[int, int, int]:
        """Return the current event's stamp, cause and salt. It keeps those of its first request."""
        start = self.start
        if self._requests is not None and self._requests.attempt.journal.requested:
            return start.stamp_us, start.cause, start.salt
        event, origin, setbacks, moved = self.event, self.origin, self.host.setbacks, self._effect.commit.moved
        salt = self.host.salt
        if moved is not None and 0 < (event if origin is None else origin).seq <= moved.upto:
            setbacks, salt = Setbacks.of(moved.setbacks), moved.setbacks[2] if len(moved.setbacks) > 2 else 0
        stamp_us = cause = 0
        if origin is not None:
            stamp_us, cause = max(0, origin.stamp_or_cause), max(0, -origin.stamp_or_cause)
        elif not event.timer:
            headers = event.packed_headers if type(event) is EventWithHeaders else b""
            if self.message is not None and (self.message.cause or headers) and not start.cause:
                cause = cause_of_call(self.message, self.sender_id, headers)
        elif self.runner is not None:  # A plain handler's timer is never due in the past, so its time is as good as a stamp.
            stamp_us, cause, _ = setting_of_timer(event.body)
        if setbacks == NO_SETBACKS:
            stamp_us = 0
        elif not (origin or event).timer:
            stamp_us = setbacks.stamp_of(event.at_us, is_imported=is_imported_id(self.sender_id))
        cause = start.cause or cause
        return start.stamp_us or stamp_us, cause, 0 if cause else start.salt or salt

    def key(self) -> str:
        self._use_cause()
        stamp_us, cause, _ = self.key_parts()
        return self._key(stamp_us, cause)

    def position_key(self) -> str:
        stamp_us, _, _ = self.key_parts()
        return self._key(stamp_us, 0)

    def seed(self, *, is_drawn_from: bool = False) -> str:
        if is_drawn_from:
            self._use_cause()
        stamp_us, cause, salt = self.key_parts()
        key = self._key(stamp_us, cause)
        return key if cause else f"{key} {self.event.at_us}+{salt}" if salt else f"{key} {self.event.at_us}"

    def cause_of_send(self, kind: int, session: str, method: str, arguments: Arguments) -> int:
        if self._send_causes is None or self._send_causes.event is not self.event:
            self._send_causes = SendCauses(self.event, self.seed())
        return self._send_causes.next(kind, session, method, arguments)

    def _key(self, stamp_us: int, cause: int) -> str:
        place = f"c{cause:016x}" if cause else position_of(self.origin or self.event, stamp_us)
        return call_key(self.own_sender, place, self.start.afresh_us)

    def _use_cause(self) -> None:
        """Note that the method gets a value that may derive from its cause (`CallStart.stored`). Any thread may call this."""
        if self._cause_user is self.event or self.start.has_used_cause:
            return
        self._cause_user, self._is_use_new = self.event, True
        attempt = None if self._requests is None else self._requests.attempt
        if self.start.cause and attempt is not None and not attempt.is_straight and attempt.premises.unreached:
            self.start = self.start._replace(cause=0)  # A worker that knows no causes has come here first.

    def _record_use(self) -> None:
        self._is_use_new = False
        if self._requests is not None and (self.start.cause or self._requests.attempt.journal.requested):
            self._requests.record_start()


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
            owner = handler.function if handler.runner is None else handler.state
            self._surroundings = Surroundings(owner, self.resources.values())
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
        if tracer.spans is None:
            return self.step_work.run_step(self.handled, step, function)
        return self._traced_work(step, function)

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
