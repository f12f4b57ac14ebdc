"""Runs one call of a real `HandlerCall` in virtual time, without a worker. Equal inputs give equal reports, byte for byte."""

import asyncio
import contextlib
import inspect
import itertools
import selectors
from contextvars import Context

import msgpack

from trilogue.actors.protocol.format.marks import NO_SETBACKS
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.client.calls.waiting import StallWatchers
from trilogue.commits.calls.call_messages import CALL, pack_call
from trilogue.commits.calls.outcomes import VALUE
from trilogue.commits.commit import HandlerCommit
from trilogue.durable.call_machine import CallMachine
from trilogue.durable.replay import loop_hooks
from trilogue.durable.replay.children.issuing import StopOutcome
from trilogue.durable.workers.calls.handler_call import HandlerCall
from trilogue.durable.workers.rules.effects import CallHandlerEffect, HandledSession, PendingRun

WRITE_S = 0.25
WORK_S = 0.5  # Of a plain function, and of a child.
ATTEMPTS_MAX = 4
BEGIN_US = 1_800_000_000_000_000
SENDER_ID = "ann/" + "1" * 32


class _Selector(selectors.SelectSelector):
    now_s = 0.0

    def select(self, timeout=None):
        assert timeout is not None, "the call waits for ever"
        self.now_s += timeout
        return []


class _Task(asyncio.Task):
    """Sets of these tasks have the same order in each run."""

    def __init__(self, *arguments, loop, **options):
        self.serial = next(loop.serials)
        super().__init__(*arguments, loop=loop, **options)

    def __hash__(self):
        return self.serial


class _Loop(asyncio.SelectorEventLoop):
    def __init__(self, clock):
        self.clock = clock
        self.serials = itertools.count()
        super().__init__(clock)
        self.set_task_factory(lambda loop, work, **options: _Task(work, loop=loop, **options))
        self.set_exception_handler(lambda *_: None)  # A crash leaves tasks with errors that nothing retrieves.

    def time(self):
        return self.clock.now_s


class LoneCall:
    """The `Host` of one call of the method `run`. It stores what the call reports, and gives that to the next attempt.

    `signals` has pairs of a time and a signal or a stop. The worker crashes at its point number `crash_at`.
    """

    limits = DEFAULT_LIMITS
    setbacks = NO_SETBACKS
    salt = 0

    def __init__(self, group, session, resources, signals, crash_at=0, on_point=lambda: None):
        self.resources = resources
        self.step_work = self.called = self
        self.stall_watchers = StallWatchers()
        self.reports = []
        self.points = 0
        self._handled = HandledSession(session, "commits", f"@{group.name}/{session}", group.handler_of(session))
        self._signals = signals
        self._crash_at = crash_at
        self._on_point = on_point
        self._now_s = 0.0
        self._commit = HandlerCommit(0)
        self._log = []
        self._taken = set()

    def run(self):
        """Make attempts until one finishes the call. Return its commits and warnings."""
        for _ in range(ATTEMPTS_MAX):
            clock = _Selector()
            clock.now_s = self._now_s
            with asyncio.Runner(loop_factory=lambda clock=clock: _Loop(clock)) as runner:
                result = runner.run(self._attempt(), context=Context())
            if result is not None and (result.cursor or result.is_stopped):
                break
        return self.reports

    async def _attempt(self):
        loop = self._loop = asyncio.get_running_loop()
        loop_hooks.install(loop)
        machine = CallMachine()
        machine.event_began(1)
        machine.call_seqs = self._commit.call_seqs
        runs = [PendingRun(1, SENDER_ID, BEGIN_US, [pack_call(CALL, "run", {})], 0)]
        effect = CallHandlerEffect(self._handled, self._commit, "", runs, machine, journal=[*self._log])
        call = self._call = HandlerCall(effect, self)
        self._ended = loop.create_future()
        for at_s, signal in self._signals:
            if at_s > self._now_s:
                loop.call_at(at_s, self._signal, signal)
            elif signal.token not in self._taken:
                machine.signals_stored([signal])
        self._task = loop.create_task(self._handle(call))
        return await self._ended

    async def _handle(self, call):
        call.scope = loop_hooks.Scope(asyncio.current_task()).enter()
        result = await call.run()
        self._point()
        self._store(result)
        self._end(result)

    def _signal(self, signal):
        if not self._ended.done():
            self._call.machine.signals_stored([signal])
            self._call.signalled()

    def _end(self, result):
        if not self._ended.done():
            self._now_s = self._loop.time()
            self._call.machine.end()
            self._ended.set_result(result)

    def _point(self):
        if not self._ended.done():
            self._on_point()
            self.points += 1
            if self.points == self._crash_at:
                self._end(None)

    def _store(self, result):
        if self._ended.done():
            return False
        failure = result.failure and result.failure.reason.splitlines()[-1]
        written = result.cursor, result.state, result.steps, [*result.journal], result.sends, result.results
        self.reports.append((self._loop.time(), *written, result.waits, result.is_claim, failure))
        self._log += result.journal
        self._taken.update(result.waits.taken if result.waits else ())
        call_seqs = [*self._commit.call_seqs, *(1 + position for position in sorted(result.awaited_positions))]
        self._commit = self._commit._replace(steps=result.steps, call_seqs=call_seqs)
        self._call.machine.call_seqs = call_seqs
        return True

    # ------------------------------------------------------------------ the `Host`

    def now_us(self):
        return BEGIN_US + round(1e6 * self._loop.time())

    def warn(self, key, text):
        if not self._ended.done():
            self.reports.append(key)

    def keep(self, handled, result):
        def write():
            self._point()
            is_stored = self._store(result)
            self._point()
            if not stored.done():
                stored.set_result(is_stored and not self._ended.done())

        stored = self._loop.create_future()
        self._loop.call_later(WRITE_S, write, context=Context())
        return stored

    async def is_newest(self, handled):
        return not self._ended.done()

    async def run_step(self, handled, step, function):
        self._point()
        step.has_begun = True
        if not inspect.iscoroutinefunction(function):
            await asyncio.sleep(WORK_S)
        if self._ended.done():
            raise asyncio.CancelledError
        result = function()
        result = await result if inspect.isawaitable(result) else result
        self._point()
        return result

    def retrying(self, handled):
        return contextlib.nullcontext()

    async def wait(self, handled, woken, due_us):
        await asyncio.wait([woken], timeout=max(0, due_us - self.now_us()) / 1e6 if due_us else None)

    def listen_for(self, call):
        return None

    async def outcome_of(self, handled, call, seq, listening):
        await asyncio.sleep(WORK_S)
        self._point()
        return VALUE + msgpack.packb(seq)

    async def stop(self, call, seq):
        self.warn(f"stopped {call.session}", "")
        return StopOutcome()
