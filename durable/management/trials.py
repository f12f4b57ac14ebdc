"""Tries this program's code on one unfinished event, and finds out whether a worker would park it.

- A *trial* is the worker's own attempt at the event, on a host that only reads. It passes once the attempt asks that host to
  run a step, to send a call or to keep waiting, because the replay has been judged by then.
- An event without a journal is only decoded, with its state. Its method does not run, because that may act without steps.
- If the attempt fails, the worker's own rules say whether its last retry would park the session.
"""

import asyncio
import sys
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from contextvars import Context as Variables
from functools import cached_property, partial
from types import CodeType
from typing import Any, Final, NamedTuple, NoReturn

from trilogue.actors.protocol.errors import NoResult, Unavailable
from trilogue.actors.protocol.format.handler_sessions import class_of
from trilogue.actors.protocol.messages import Message
from trilogue.actors.runtime.clocks import wall_us
from trilogue.client.calls import tracer
from trilogue.client.calls.caller import Caller
from trilogue.client.calls.early_results import Listening
from trilogue.client.commit_io.forgetting import running_session
from trilogue.client.commit_io.partition_io import PartitionAccess, with_partition_for
from trilogue.client.connection.queries import SEQ_MAX
from trilogue.client.connection.routes import Divided
from trilogue.commits.calls.call_messages import OutgoingCall
from trilogue.commits.commit import HandlerCommit, Parked
from trilogue.durable.bookkeeping.kept_outcomes import find_kept
from trilogue.durable.call_machine import CallMachine
from trilogue.durable.catalogue.entries import catalogue_of, owner_of
from trilogue.durable.handlers.context import Context
from trilogue.durable.handlers.event import Event
from trilogue.durable.handlers.limit import GrantedUse, limit_host
from trilogue.durable.handlers.resources import Resources
from trilogue.durable.handlers.running_call import UnreadablePart
from trilogue.durable.management.reading_host import ReadingHost, WatchedCall
from trilogue.durable.replay import asyncio_internals, loop_hooks
from trilogue.durable.replay.attempt import Superseded
from trilogue.durable.replay.journal import CallJournal, Kind
from trilogue.durable.replay.step_runs import StepRun
from trilogue.durable.workers.calls.event_requests import EventRequests
from trilogue.durable.workers.calls.handler_tasks import note_task
from trilogue.durable.workers.rules.effects import CallHandlerEffect, CallResult, Claiming, HandledSession
from trilogue.durable.workers.rules.failed_events import Failures
from trilogue.durable.workers.value_transfers import ValueRead, first_read_of
from trilogue.values.collections.references import State
from trilogue.wire import LimitSettings

IDLE_S: Final = 1.0
"""A method that has repeated its journal, and then waits this long for something other than its host, passes."""
TRIAL_S_MAX: Final = 60.0
UNWINDING_TURNS_MAX: Final = 32
"""The turns of the event loop that the tasks of an ended trial get before they are cancelled."""
ENDING_S_MAX: Final = 1.0
"""How long the tasks of an ended trial get to act on their cancellation."""


class StoredWork(NamedTuple):
    """A session's unfinished event as a worker would load it. `handled` has its message, unless it is a timer."""

    handled: HandledSession
    commit: HandlerCommit
    state: State
    journal: Sequence[bytes]


class _Decoded(BaseException):
    """The call of an event without a journal is decoded."""


class _NoMethods:
    """Stands in for an actor, whose method is looked up once the call is decoded."""

    def __getattr__(self, name: str) -> NoReturn:
        raise _Decoded


class _FreeUse:
    """A use of a named limit that counts nowhere, because a trial makes no request within it."""

    is_recent = True

    def __call__(self) -> None:
        """See `GrantedUse`."""

    refund = unpin = __call__

    def pin(self) -> bool:
        return True


class _TriedCall(WatchedCall):
    journal: CallJournal | None = None

    def __init__(self, effect: CallHandlerEffect, host: ReplayTrial) -> None:
        super().__init__(effect, host)
        self.answers: dict[str, bool] = {}

    def patched(self, name: str, asker: CodeType) -> bool:
        answer = self.answers[name] = super().patched(name, asker)
        return answer

    def own_requests(self) -> EventRequests:
        requests = super().own_requests()
        self.journal = requests.attempt.journal
        return requests

    def unwind(self) -> None:
        """End the call as a suspension does, so that its method does not continue beyond a `gather` or a `wait`."""
        branches = [] if (attempt := self.begun_attempt) is None else [*attempt.branches.by_task.values()]
        self.end()
        for branch in branches:
            if not (branch.is_inside or branch.is_joining):
                asyncio_internals.fail_join(branch, Superseded())


class ReplayTrial(ReadingHost):
    def __init__(self, access: PartitionAccess, work: StoredWork, resources: Resources) -> None:
        super().__init__(access, resources)
        self._work = work
        self._halted: asyncio.Future[Exception | None] = self.loop.create_future()
        self._has_ended = asyncio.Event()
        self._tasks: set[asyncio.Task[Any]] = set()
        handled, commit, state, journal = work
        if not commit.steps:
            decoding = handled.handler._replace(function=self._decode, is_async=True)
            handled = HandledSession(handled.session, handled.name, handled.sender, decoding)
        timer, machine = commit.unfinished_timer, CallMachine()
        # A worker learns the seqs of the newest calls by sending them again. They have no outcomes yet, so any seq will do.
        machine.call_seqs = [seq if isinstance(seq, int) else SEQ_MAX for seq in commit.call_seqs]
        if commit.signals:
            machine.event_began(0 if timer else commit.cursor + 1)
            machine.signals_stored(commit.signals)
        runs = () if timer else work.handled.waiting
        self._effect = CallHandlerEffect(handled, commit, timer, runs, machine, Claiming.NEVER, 0, state, journal)
        self._call = _TriedCall(self._effect, self)

    @property
    def unreadable(self) -> UnreadablePart | None:
        """What the trial could not load, so that the method has not run."""
        return self._call.unreadable

    @property
    def error(self) -> BaseException | None:
        """The error with which the attempt has failed, whether or not that parks the event."""
        return self._call.error

    @property
    def journal(self) -> CallJournal | None:
        """The journal with what the attempt has added, if the attempt has read it."""
        return self._call.journal

    @property
    def patched(self) -> dict[str, bool]:
        """What `Context.patched` has answered, by the patches' names."""
        return self._call.answers

    async def run(self, idle_s: float = IDLE_S, timeout_s: float = TRIAL_S_MAX) -> Parked | None:
        """Return how the event would be parked, or None. Raises `Unavailable`, and `TimeoutError` if the replay hangs."""
        loop_hooks.install(self.loop)
        attempt = asyncio.create_task(self._attempt())
        self._tasks.add(attempt)
        try:
            await self._await_end(attempt, idle_s, timeout_s)
            if self._halted.done() and (error := self._halted.result()) is not None:
                raise error
            if attempt.done():
                return self._parking_of(attempt.result())
            begun = None if self._halted.done() else self._call.begun_attempt
            if begun is not None:
                begun.end_look_ahead("the method waits outside of its steps", is_cut=True)
            obstacle = None if begun is None else begun.obstacle or begun.premises.obstacle()  # Its next request would get it.
            return None if obstacle is None else self._parking_of(self._call.result_of_failure(obstacle))
        finally:
            if not attempt.done():
                self._call.unwind()
            self._has_ended.set()
            try:
                for _ in range(UNWINDING_TURNS_MAX):
                    if all(task.done() for task in self._tasks):
                        break
                    await asyncio.sleep(0)
            finally:
                for task in self._tasks:
                    task.cancel()
                    task.add_done_callback(lambda ended: ended.cancelled() or ended.exception())
            if running := [task for task in self._tasks if not task.done()]:
                await asyncio.wait(running, timeout=ENDING_S_MAX)
            self._tasks.clear()  # Their results may be large, and only a garbage collection frees a trial.

    async def _await_end(self, attempt: asyncio.Task[CallResult], idle_s: float, timeout_s: float) -> None:
        ends: list[asyncio.Future[Any]] = [attempt, self._halted]
        for _ in range(round(timeout_s / idle_s)):
            was_through = self._has_repeated_journal
            done, _ = await asyncio.wait(ends, timeout=idle_s, return_when=asyncio.FIRST_COMPLETED)
            if done or was_through:
                return
        raise TimeoutError(f"its replay has not ended within {timeout_s:g} s")

    @property
    def _has_repeated_journal(self) -> bool:
        return (attempt := self._call.begun_attempt) is not None and not attempt.is_replaying

    async def _attempt(self) -> CallResult:
        call = self._call
        if (read := first_read_of(self._effect)) is not None:
            await call.load_arguments(read)
        if self._effect.commit.call_seqs:
            await call.review_children()

        def follow(task: asyncio.Task[Any], module: str) -> bool:
            if not module.startswith("trilogue.actors."):  # A client's tasks outlive calls.
                self._tasks.add(task)
            return note_task(call.handled, task, module)

        limit_host.set(self)
        if tracer.spans is not None:
            tracer.spans.mute()
        running_session.set(call.session)
        call.scope = loop_hooks.Scope(asyncio.current_task(), follow).enter()
        return await call.run()

    async def _decode(self, event: Event, context: Context) -> NoReturn:
        """Only decode an event without a journal, because its method may act without steps."""
        if (handler := self._work.handled.handler).runner is not None:
            context.state = _NoMethods()
            with suppress(_Decoded):
                if (returned := handler.function(event, context)) is not None:
                    await returned
        await self._pass()

    def _parking_of(self, result: CallResult) -> Parked | None:
        """Return how the last retry of this failed attempt would park the session, if it would."""
        handled, commit, _, _ = self._work
        if result.failure is None:
            return None
        last = commit._replace(parked=result.failure._replace(attempts=sys.maxsize))
        failures = Failures(handled.sender[1:].partition("/")[0], self.limits)
        following = failures.after_failure(handled, last, commit._replace(parked=None), result, wall_us())
        return None if following is None else following.commit.parked

    # ------------------------------------------------------------------ where the attempt passes

    async def _pass(self, error: Exception | None = None) -> NoReturn:
        """End the trial, or with an `error` the whole check."""
        if not self._halted.done():
            self._halted.set_result(error)
        await self._has_ended.wait()
        raise Superseded  # As at a suspension. A cancellation would look like a stop to the method.

    async def run_step(self, handled: HandledSession, step: StepRun, function: Callable[[], Any]) -> Any:
        await self._pass()

    async def wait(self, handled: HandledSession, woken: asyncio.Future[None], due_us: int) -> None:
        await self._pass()

    async def keep(self, handled: HandledSession, result: CallResult) -> bool:
        if result.is_claim:  # A trial claims its session only to send a call.
            await self._pass()
        return True

    async def outcome_of(self, handled: HandledSession, call: OutgoingCall, seq: int, listening: Listening | None) -> bytes:
        if self._has_repeated_journal or call.session not in self._with_omitted_outcomes:
            await self._pass()
        return await self._read(partial(self._recorded_outcome, call, seq))

    @cached_property
    def _with_omitted_outcomes(self) -> set[str]:
        """The actors of the calls for whose outcomes the journal has had no room."""
        journal = self.journal or CallJournal()
        outcomes = ((call, journal.get(Kind.RETURNED, index)) for index, call in enumerate(journal.calls))
        return {call.session for call, outcome in outcomes if outcome is not None and outcome.value is None}

    # ------------------------------------------------------------------ reads

    async def _read[T](self, read: Callable[[], Awaitable[T]]) -> T:
        """Return what is read. The handler must neither see the read's tasks, nor take its failure for an outcome."""

        async def reading() -> T:
            return await read()

        try:
            return await Variables().run(asyncio.create_task, reading())
        except (Unavailable, Divided) as error:
            await self._pass(error)

    async def _recorded_outcome(self, call: OutgoingCall, seq: int) -> bytes:
        parts = self._access.parts
        with suppress(NoResult):
            return await parts.caller.untraced_outcome(call.group, call.session, seq, TRIAL_S_MAX)
        kept = await with_partition_for(parts, call.group, call.session, partial(find_kept, session=call.session, seqs=[seq]))
        if seq not in kept:
            raise NoResult(f"the outcome of call {seq} to {call.session!r} is not stored any more")
        return kept[seq]

    async def ask[T](self, request: Callable[[Caller], Awaitable[T]]) -> T:
        """Make a request. Those that change a call are made in steps, which do not run."""
        return await self._read(partial(request, self._access.parts.caller))

    async def read_value[T](self, handled: HandledSession, wanted: ValueRead[T]) -> T | None:
        return await self._read(partial(wanted.read, self._access.parts.values, wanted.actor, wanted.ref))

    async def heads(self, sessions: Sequence[str]) -> dict[str, int]:
        return await self._read(partial(self._access.parts.history.heads, sessions))

    async def history(self, session: str, upto: int, last: int | None) -> list[Message]:
        return await self._read(partial(self._access.parts.history.newest, session, upto, last))

    async def group_of(self, session: str) -> str | None:
        entry = (await catalogue_of(self._access.parts)).entries.get(class_of(session))
        return None if entry is None else owner_of(entry)

    def now_us(self) -> int:
        return wall_us()

    async def use_limit(self, settings: LimitSettings, cost: int) -> GrantedUse:
        return _FreeUse()
