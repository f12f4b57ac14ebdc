"""Runs a handler without a worker, on a host that only reads.

**A rebuild's replay** runs the current handler on one session's stored events.

- The commit's `Trail` determines which events are replayed. It records where the state began, which messages had no effect, and
  when timers fired.
- A replay produces only a state. Its sends and timers are discarded. A step does not run: it can only return a result that an
  old commit still holds, and only for the arguments that it had. The same holds for an awaited call.
- Exactly the events that originally took effect must be replayed. If that is impossible, the session is *refused*.

**A trial** finds out whether a worker with this code would park one unfinished event, as for a deploy's check.

- It is the worker's own attempt at the event. It passes once the attempt asks its host to run a step, to send a call or to keep
  waiting, because the replay has been judged by then.
- An event without a journal is only decoded, with its state. Its method does not run, because that may act without steps.
- If the attempt fails, the worker's own rules say whether its last retry would park the session.
"""

import asyncio
import sys
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext, suppress
from contextvars import Context as Variables
from functools import cached_property, partial
from itertools import takewhile
from types import CodeType
from typing import Any, Final, NamedTuple, NoReturn, Self

from trilogue.actors.protocol.errors import NoResult, TrilogueError, Unavailable
from trilogue.actors.protocol.format.grants import AFTER_MAX
from trilogue.actors.protocol.format.handler_sessions import class_of
from trilogue.actors.protocol.format.marks import Setbacks
from trilogue.actors.protocol.format.records import ERASED, Run, part_of
from trilogue.actors.protocol.messages import Message
from trilogue.actors.protocol.provenance import original_times_us
from trilogue.actors.runtime.clocks import wall_us
from trilogue.client.calls import tracer
from trilogue.client.calls.caller import Caller
from trilogue.client.calls.waiting import Listening, StallWatchers
from trilogue.client.commit_io.chunk_io import journal_of
from trilogue.client.commit_io.forgetting import running_session
from trilogue.client.commit_io.partition_io import PartitionAccess, with_partition_for
from trilogue.client.connection.queries import SEQ_MAX
from trilogue.client.connection.routes import Divided
from trilogue.client.reading.bulk import SeqRange
from trilogue.commits.calls.call_messages import OutgoingCall, with_cause
from trilogue.commits.commit import HandlerCommit, Parked
from trilogue.commits.commit_codec import commit_of
from trilogue.commits.origins import TIMERS_MAX, Trail, digest_with, trail_of
from trilogue.commits.timers import UnreadTimers, without
from trilogue.durable.bookkeeping.kept_outcomes import find_kept
from trilogue.durable.call_machine import CallMachine
from trilogue.durable.catalogue.entries import catalogue_of, owner_of
from trilogue.durable.handlers.context import Context
from trilogue.durable.handlers.event import Event
from trilogue.durable.handlers.limit import GrantedUse, limit_host
from trilogue.durable.handlers.resources import Resources
from trilogue.durable.management.replayed_answers import ReplayedAnswers
from trilogue.durable.replay import asyncio_internals, loop_hooks, recorder
from trilogue.durable.replay.attempt import Superseded
from trilogue.durable.replay.children.issuing import StopOutcome
from trilogue.durable.replay.journal import CallJournal, Kind
from trilogue.durable.replay.step_runs import StepRun
from trilogue.durable.retries import AWAITS_CODE, Difference
from trilogue.durable.workers.calls.event_requests import EventRequests
from trilogue.durable.workers.calls.handler_call import HandlerCall
from trilogue.durable.workers.calls.handler_tasks import note_task
from trilogue.durable.workers.rules.effects import CallHandlerEffect, CallResult, Claiming, HandledSession, PendingRun
from trilogue.durable.workers.rules.failed_events import Failures
from trilogue.durable.workers.value_transfers import ValueRead, first_read_of
from trilogue.values.collections.references import SplitState, State
from trilogue.wire import LimitSettings

IDLE_S: Final = 1.0
"""A method that has repeated its journal, and then waits this long for something other than its host, passes."""
TRIAL_S_MAX: Final = 60.0
UNWINDING_TURNS_MAX: Final = 32
"""The turns of the event loop that the tasks of an ended trial get before they are cancelled."""
ENDING_S_MAX: Final = 1.0
"""How long the tasks of an ended trial get to act on their cancellation."""


class WatchedCall(HandlerCall):
    error: BaseException | None = None  # That with which the attempt has failed, whether or not it parks the event.

    def end(self, *arguments: Any, **options: Any) -> CallResult:
        self.error = self.error or options.get("error")
        return super().end(*arguments, **options)


class ReadingHost:
    """A `Host` and its services, which change nothing. A subclass decides what happens where a worker would begin work."""

    def __init__(self, access: PartitionAccess, resources: Resources) -> None:
        self.loop = asyncio.get_running_loop()
        self.limits = access.limits
        self.resources = resources
        self.stall_watchers = StallWatchers()
        self._access = access

    @property
    def step_work(self) -> Self:
        return self

    called = step_work

    @property
    def setbacks(self) -> Setbacks:
        return self._access.links.routes.restores.setbacks

    @property
    def salt(self) -> int:
        return self._access.links.routes.restores.salt

    def warn(self, key: str, text: str) -> None:
        """Ignore the warning, which the workers report."""

    async def is_newest(self, handled: HandledSession) -> bool:
        return True

    def retrying(self, handled: HandledSession) -> AbstractAsyncContextManager[None]:
        return nullcontext()

    def listen_for(self, call: OutgoingCall) -> Listening | None:
        return None

    async def stop(self, call: OutgoingCall, seq: int) -> StopOutcome:
        """Leave the call to the worker, which stops it."""
        return StopOutcome()


class Refusal(BaseException):
    """The session cannot be rebuilt. This is a `BaseException`, so that a handler does not mistake it for a failed step."""


class _ReplayedCall(WatchedCall):
    host: Replay

    def lack_seqs(self) -> None:
        self.host.lack_outcome()

    def patched(self, name: str, asker: CodeType) -> bool:
        if not (self.stored_steps or self._effect.journal):
            self.host.check_no_journal(self.event.seq or self.cursor, name)
        return super().patched(name, asker)

    def reason_of(self, failure: Parked) -> str:
        """Say why the event has failed. The advice for a parked call is left out, because this one has ended long ago."""
        if not isinstance(error := self.error, Difference):
            return failure.reason.splitlines()[-1].removesuffix(f". {AWAITS_CODE}")
        text = f"{error.reason}. Recorded: {error.recorded}. Now: {error.present}"
        remedy = "keep the former code for past calls, with `ctx.patched`, or repair the state with a method"
        return f"{text}. A stored result holds only for the request that has produced it: {remedy}"


class Replay(ReadingHost):
    """The replay of one session from seq `after`. For an actor, `answers` is told about each event."""

    def __init__(
        self,
        access: PartitionAccess,
        handled: HandledSession,
        after: int,
        resources: Resources,
        answers: ReplayedAnswers | None = None,
    ) -> None:
        super().__init__(access, resources)
        self.after = after
        self.handled = handled
        self.answers = answers
        self._done = HandlerCommit(after)  # The cursor and the timers so far.
        self._state: State = b""
        self._timers_done = 0
        self._digest = 0
        self._has_erased = False  # Whether `_digest` assumes that an erased message was skipped.
        self._now_us = 0
        self._number = 0
        self._refusal: str | None = None  # The reason is kept here, because a handler may catch `Refusal`.
        self._needs_steps = False
        # Each event's last commit with steps, by (cursor, timer, due_us). Its `journal_end` is that of the commit after it.
        self._steps: dict[tuple[int, str, int], HandlerCommit] = {}
        self._unfinished: tuple[int, str, int] | None = None  # The event that has steps in commit `_steps_upto`.
        self._large_results: set[tuple[str, int]] = set()  # The event's calls whose results only the children have.
        self._steps_upto = 0  # The last commit whose steps are in `_steps`.
        self._last_read: HandlerCommit | None = None  # That commit.
        self._trimmed_upto = 0  # The commits that have finished the messages up to this seq may be gone.

    async def advance(self, commit: HandlerCommit, number: int) -> State:
        """Replay up to `commit`, which has this number and a trail. Return the state, or raise `Refusal`."""
        assert commit.trail is not None
        trail = trail_of(commit.trail)
        self._number = number
        if (fired := trail.timers) is None:
            raise Refusal(f"more than {TIMERS_MAX} of its timers have fired, and no record of them is kept")
        if self.answers is not None:
            await self.answers.results.follow(commit)
        causes = dict[int, int](trail.causes)
        for at, name, due_us in fired[self._timers_done :]:
            await self._replay_messages(at, trail)
            await self._replay_timer(name, due_us, causes.get(self._timers_done, 0))
            self._timers_done += 1
        await self._replay_messages(commit.cursor, trail)
        if self._digest != trail.more_skipped:
            now = "fail now or are erased" if self._has_erased else "fail now"
            raise Refusal(f"the messages that {now} are not the ones that failed or were skipped originally")
        return self._state

    async def _replay_timer(self, name: str, due_us: int, cause: int) -> None:
        timers = self._done.timers
        if not due_us:  # The timer was skipped.
            self._done = self._done._replace(timers=without(timers, name))
            return
        if name not in timers:
            raise Refusal(f"its timer {name!r} fired after message {self._done.cursor}, but the replay has not set that timer")
        body = self._done.timer_body(name)
        body = body if self.handled.handler.runner is None else with_cause(body, cause)
        self._done = self._done._replace(timers={**timers, name: (due_us, body)})
        if (failure := await self._call(name, due_us, None)) is not None:
            raise Refusal(f"its timer {name!r} fails now: {failure}")

    async def _replay_messages(self, upto: int, trail: Trail) -> None:
        session, runs = self.handled.session, list[Run]()
        while (seq := self._done.cursor + 1) <= upto:
            if (last := next((last for first, last in trail.skipped if first <= seq <= last), None)) is not None:
                await self._skip_to(min(last, upto))
                continue
            if trail.more_skipped and self.answers is not None and await self.answers.has_failed(seq):
                await self._skip_unlisted(seq)
                continue
            while runs and runs[-1].first_seq + len(runs[-1].bodies) <= seq:
                runs.pop()
            if not runs:
                last = min(upto, seq - 1 + self.limits.page_messages_max)
                runs = (await self._access.read([SeqRange(session, seq - 1, last)]))[0][::-1]
            if not runs or (run := runs[-1]).first_seq > seq:
                raise Refusal(f"its message {seq} was trimmed")
            if run.kind == ERASED:
                if not trail.more_skipped or seq < trail.skipped[-1][1]:
                    raise Refusal(f"its message {seq} was erased")
                self._has_erased = True
                await self._skip_unlisted(seq)
                continue
            one = part_of(run, seq, 1)
            times = original_times_us(run.sender_id, one.sent_at_us, run.stored_at_us, one.headers)
            pending = PendingRun(seq, run.sender_id, run.stored_at_us, one.bodies, 0, one.headers, times)
            failure = await self._call("", run.stored_at_us, pending)
            if failure is not None:
                if not trail.more_skipped or seq < trail.skipped[-1][1]:
                    raise Refusal(f"its message {seq} fails now: {failure}")
                await self._skip_unlisted(seq)

    async def _skip_unlisted(self, seq: int) -> None:
        """Skip a message that the trail can have only in its digest."""
        self._digest = digest_with(self._digest, seq, seq)
        await self._skip_to(seq)

    async def _skip_to(self, seq: int) -> None:
        if self.answers is not None:
            await self.answers.skipped(self._done.cursor + 1, seq)
        self._done = self._done._replace(cursor=seq)

    async def _call(self, timer: str, at_us: int, run: PendingRun | None) -> str | None:
        """Replay one event. Return None if it took effect, or the reason if it failed."""
        self._now_us = at_us
        self._refusal = None
        self._needs_steps = False
        key = self._done.cursor, timer, at_us if timer else 0
        commit, journal = await self._with_steps(self._steps.get(key))
        effect = CallHandlerEffect(self.handled, commit, timer, [run] if run else (), CallMachine(), Claiming.NEVER)
        effect = effect._replace(state=self._state, journal=journal)
        effect.machine.call_seqs = commit.call_seqs
        call = _ReplayedCall(effect, self)
        if (read := first_read_of(effect)) is not None:
            await call.load_arguments(read)
        loop_hooks.install(asyncio.get_running_loop())
        task = asyncio.current_task()
        assert task is not None
        earlier_cancellations = task.cancelling()
        result = await asyncio.create_task(self._run(call))  # As in a worker, the event has its own context variables.
        if task.cancelling() > earlier_cancellations:  # `run` has swallowed the cancellation.
            raise asyncio.CancelledError
        if self._needs_steps and self._steps_upto < self._number:
            await self._load_steps()
            return await self._call(timer, at_us, run)
        if result.is_restart:
            return await self._call(timer, at_us, run)
        if self._refusal is not None:
            raise Refusal(f"its {f'timer {timer!r}' if timer else f'message {commit.cursor + 1}'} {self._refusal}")
        if result.failure is not None:
            return call.reason_of(result.failure)
        self._done = HandlerCommit(result.cursor, timers=result.timers)
        self._state = result.state
        if isinstance(result.state, SplitState):
            result.state.forget_changes()
        if self.answers is not None:
            await self.answers.replayed(run, result)
        return None

    async def _run(self, call: HandlerCall) -> CallResult:
        limit_host.set(self)
        call.scope = loop_hooks.Scope(asyncio.current_task(), partial(note_task, call.handled)).enter()
        return await call.run()

    async def _with_steps(self, stored: HandlerCommit | None) -> tuple[HandlerCommit, Sequence[bytes]]:
        """Return the commit and the journal from which the next event starts. `stored` has its steps."""
        self._large_results = set()
        if stored is not None:
            names = self._access.names_of(self.handled.sender[1:].partition("/")[0])
            if (journal := await journal_of(self._access, names, self.handled.session, stored)) is not None:
                seqs = [*takewhile(lambda seq: isinstance(seq, int), stored.call_seqs)]  # The others were still being sent.
                commit = self._done._replace(steps=stored.steps, call_seqs=seqs)
                journal = recorder.with_end(stored.steps, journal, stored.journal_end)
                self._large_results = recorder.left_to_children(journal) if stored.journal_end else set()
                return commit, journal
        return self._done, ()

    async def _load_steps(self) -> None:
        """Collect the step records from the untrimmed commits.

        If several commits hold an event's steps, the last has them all.
        """
        async for run in self._access.runs(SeqRange(self.handled.name, self._steps_upto, self._number)):
            for number, commit in enumerate(map(commit_of, run.bodies), run.first_seq):
                earlier, self._unfinished = self._unfinished, None
                if number > self._steps_upto + 1:
                    self._trimmed_upto, self._last_read = commit.cursor, commit
                if commit.steps:
                    self._unfinished = commit.cursor, commit.steps_timer, _due_us_of_steps(commit)
                    self._steps[self._unfinished] = commit
                elif earlier is not None:
                    self._steps[earlier] = self._steps[earlier]._replace(journal_end=commit.journal_end)
                elif commit.journal_end and (event := _event_finished_by(commit, self._last_read)) is not None:
                    self._steps[event] = HandlerCommit(0, journal_end=commit.journal_end)
                self._steps_upto, self._last_read = number, commit
        self._steps_upto = self._number

    # ------------------------------------------------------------------ the host of the calls

    def _refuse(self, reason: str) -> NoReturn:
        self._refusal = reason
        raise Refusal(reason)

    def now_us(self) -> int:
        return self._now_us

    async def use_limit(self, settings: LimitSettings, cost: int) -> GrantedUse:
        self._refuse(f"uses the limit {settings.name} outside of a step, so a rebuild would call that service again")

    async def run_step(self, handled: HandledSession, step: StepRun, function: Callable[[], Any]) -> Any:
        self._needs_steps = True
        self._refuse(f"needs the result of step {step.name!r} (`ctx.once`), which is not stored any more, or never ran")

    async def keep(self, handled: HandledSession, result: CallResult) -> bool:
        if result.is_claim:  # A replay claims its session only to send a call that it awaits.
            self.lack_outcome()
        return True

    def lack_outcome(self) -> NoReturn:
        """Refuse the event, unless commits that are yet to be read have the outcome that it awaits."""
        self._needs_steps = True
        self._refuse("awaits a call whose outcome is not among the actor's stored commits, or that was never made")

    def check_no_journal(self, seq: int, patch: str) -> None:
        """Refuse the event with this seq, or a timer after it, unless its commit is known to lack an answer for the patch."""
        if self._steps_upto < self._number or seq <= self._trimmed_upto:
            self._needs_steps = True
            self._refuse(f"needs the answer for the patch {patch!r}, which is not stored any more")

    async def outcome_of(self, handled: HandledSession, call: OutgoingCall, seq: int, listening: Listening | None) -> bytes:
        if (call.session, seq) not in self._large_results:  # Any other outcome lacks its place among the others.
            self.lack_outcome()
        parts = self._access.parts
        read = parts.caller.untraced_outcome(call.group, call.session, seq, self.limits.answer_s)
        try:
            return await Variables().run(asyncio.create_task, read)  # The handler's replay must not see its tasks.
        except TrilogueError as error:
            self._refuse(f"awaits a call whose large result could not be read: {error}")

    async def ask(self, request: Callable[[Caller], Awaitable[Any]]) -> NoReturn:
        self._needs_steps = True
        self._refuse("uses a handle whose answers are not stored any more")

    async def read_value[T](self, handled: HandledSession, wanted: ValueRead[T]) -> T | None:
        read = wanted.read(self._access.parts.values, wanted.actor, wanted.ref)
        try:
            value = await Variables().run(asyncio.create_task, read)  # The handler's replay must not see its tasks.
        except Unavailable as error:
            self._refuse(f"needs a large value, which could not be read: {error}")
        if value is None and wanted.actor != handled.session:  # Missing arguments fail the event when it is decoded.
            self._refuse("awaits a call whose large result is not stored any more")
        return value

    async def group_of(self, session: str) -> None:
        """Name no group, because a replay changes no other actor."""

    async def wait(self, handled: HandledSession, woken: asyncio.Future[None], due_us: int) -> None:
        self._needs_steps = True
        self._refuse("needs the outcome of a sleep or a signal, which is not stored any more, or never came")

    async def heads(self, sessions: Sequence[str]) -> dict[str, int]:
        return dict.fromkeys(sessions, AFTER_MAX)  # A rebuild grants nothing.

    async def history(self, session: str, upto: int, last: int | None) -> list[Message]:
        try:
            return await self._access.parts.history.newest(session, upto, last)
        except Unavailable as error:
            self._refuse(f"reads the history, which failed: {error}")


def _event_finished_by(commit: HandlerCommit, before: HandlerCommit | None) -> tuple[int, str, int] | None:
    """Return the last event that a commit has finished, as a key of `Replay._steps`."""
    if before is None or commit.cursor > before.cursor:
        return commit.cursor - 1, "", 0
    fired, earlier = ((one.trail and trail_of(one.trail).timers) or () for one in (commit, before))
    return tuple(fired[-1]) if len(fired) > len(earlier) else None


def _due_us_of_steps(commit: HandlerCommit) -> int:
    if isinstance(commit.timers, UnreadTimers):  # An unfinished timer is the first one.
        return commit.timers.first_us if commit.steps_timer else 0
    return commit.timer_due_us(commit.steps_timer) if commit.steps_timer in commit.timers else 0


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


class TriedCall(WatchedCall):
    journal: CallJournal | None = None  # With what the attempt has added, if the attempt has read it.

    def __init__(self, effect: CallHandlerEffect, host: ReplayTrial) -> None:
        super().__init__(effect, host)
        self.answers: dict[str, bool] = {}  # What `Context.patched` has answered, by the patches' names.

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
        self.call = TriedCall(self._effect, self)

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
            begun = None if self._halted.done() else self.call.begun_attempt
            if begun is not None:
                begun.end_look_ahead("the method waits outside of its steps", is_cut=True)
            obstacle = None if begun is None else begun.obstacle or begun.premises.obstacle()  # Its next request would get it.
            return None if obstacle is None else self._parking_of(self.call.result_of_failure(obstacle))
        finally:
            if not attempt.done():
                self.call.unwind()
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
        return (attempt := self.call.begun_attempt) is not None and not attempt.is_replaying

    async def _attempt(self) -> CallResult:
        call = self.call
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
        journal = self.call.journal or CallJournal()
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
