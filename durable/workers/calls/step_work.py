"""Calls the functions of a partition's steps: an async one in its call's task, and a plain one in a thread.

Two runs of one step never overlap in a worker: the later one waits, and its timeouts run meanwhile. A cancelled run counts
until its thread and its Ray work have ended too.

`ThreadPoolExecutor` is unsuitable: a hung step would keep its place in the pool, and keep the process from exiting. So:

- A step takes the thread that has become idle last, so there are only as many threads as steps have run at once. Each handler
  has its own pool. Otherwise one with few steps would, in time, open a connection in each thread of a busy one.
- If none is idle, a new thread starts. The ``scheduler`` bounds the running steps, without the threads of cancelled ones. A
  handler's `concurrency` bounds all its threads, because each may hold a connection.
- An idle thread stays until the worker ends. Otherwise its thread-local connections would wait for a garbage collection.
"""

import asyncio
import contextlib
import inspect
import threading
from collections.abc import AsyncIterator, Callable, Coroutine, Hashable, Mapping
from concurrent.futures import Future
from contextlib import suppress
from contextvars import Context, copy_context
from dataclasses import dataclass, field
from functools import partial
from queue import SimpleQueue
from types import CoroutineType
from typing import Any, Final

from trilogue.actors.protocol.limits import Limits
from trilogue.durable.replay.asyncio_internals import is_async_work
from trilogue.durable.replay.attempt_timeouts import counted_by_timeouts
from trilogue.durable.replay.step_runs import StepRun, StepWrapper, current_run
from trilogue.durable.workers.calls.call_tasks import RunningCalls
from trilogue.durable.workers.permits import AwaitedPool
from trilogue.durable.workers.rules.effects import HandledSession
from trilogue.durable.workers.rules.parties import PlacePool, PlaceTicket

IDLE_THREADS_MAX: Final = 256
LENT_THREADS_MAX: Final = 2_048  # Further threads keep their places while they wait for a named limit.


class ThreadJob:
    """One call of a function, with a copy of its creator's context variables. `ended` holds no value, so it may be kept."""

    def __init__(self, function: Callable[[], Any]) -> None:
        self.ended: Future[None] = Future()
        self.ended.set_running_or_notify_cancel()
        self._function: Callable[[], Any] | None = partial(copy_context().run, function)
        self._result: Any = None
        self._error: BaseException | None = None

    def run(self) -> None:
        assert self._function is not None
        try:
            self._result = self._function()
        except BaseException as error:
            self._error = error
        self._function = None
        del self  # The error's traceback has this frame.

    def take(self) -> Any:
        try:
            if self._error is not None:
                raise self._error
            return self._result
        finally:
            self._result = self._error = None


class StepThreads:
    """Runs jobs in daemon threads. With `threads_max`, a job must hold a place of `cap` until it has ended."""

    def __init__(self, threads_max: int | None) -> None:
        self.cap = None if threads_max is None else AwaitedPool(PlacePool(threads_max))
        self._lock = threading.Lock()
        self._idle: list[SimpleQueue[ThreadJob | None]] = []  # The inbox of each idle thread.
        self._is_closed = False

    def start(self, job: ThreadJob) -> None:
        with self._lock:
            inbox = self._idle.pop() if self._idle else None
        if inbox is None:
            inbox = SimpleQueue()
            Context().run(threading.Thread(target=self._serve, args=(inbox,), name="trilogue-step", daemon=True).start)
        inbox.put(job)

    def close(self) -> None:
        with self._lock:
            self._is_closed = True
            while self._idle:
                self._idle.pop().put(None)

    def _serve(self, inbox: SimpleQueue[ThreadJob | None]) -> None:
        while (job := inbox.get()) is not None:
            job.run()
            with self._lock:  # The thread is idle before its job ends, so that the call's next step finds it.
                if self._is_closed or len(self._idle) >= IDLE_THREADS_MAX:
                    inbox.put(None)
                else:
                    self._idle.append(inbox)
            job.ended.set_result(None)
            del job


class UnendedRuns:
    """`by_step` has at most one run for each `WorkingStep.key`. It is bounded by the worker's tasks, threads and Ray work."""

    def __init__(self) -> None:
        self.by_step: dict[Hashable, StepRun] = {}
        self._changes: dict[Hashable, asyncio.Event] = {}

    async def change_of(self, key: Hashable) -> None:
        """Wait until the step's run has ended, or only its leftovers remain."""
        await self._changes.setdefault(key, asyncio.Event()).wait()

    def end(self, key: Hashable, run: StepRun) -> None:
        """Note that the run's function is no longer awaited. Forget the run once it has no leftovers."""
        if key in self._changes:
            self._changes.pop(key).set()
        if leftovers := [*run.leftovers]:
            with suppress(RuntimeError):  # The garbage collector closes the runs of a worker that has ended.
                loop = asyncio.get_running_loop()
                leftovers[0].add_done_callback(lambda _: self._end_soon(loop, key, run))
        else:
            del self.by_step[key]

    def _end_soon(self, loop: asyncio.AbstractEventLoop, key: Hashable, run: StepRun) -> None:
        with suppress(RuntimeError):  # The worker has ended.
            loop.call_soon_threadsafe(self.end, key, run, context=Context())


@dataclass(eq=False)
class StepWork:
    _calls: RunningCalls
    _places: AwaitedPool  # It bounds the running plain steps.
    _threads: Mapping[str, StepThreads]  # The worker's threads for each handler's pattern.
    _unended: UnendedRuns
    _wrap: StepWrapper | None
    _warn: Callable[[str, str], None]
    _limits: Limits
    _tickets: dict[StepRun, PlaceTicket] = field(default_factory=dict)

    async def run_step(self, handled: HandledSession, step: StepRun, function: Callable[[], Any]) -> Any:
        """Return the function's result, once the call may work."""
        assert step.step is not None
        if (key := step.step.key) in self._unended.by_step:
            await self._await_earlier_run(handled.session, key, step)
        self._unended.by_step[key] = step
        waits = self._calls.waits
        try:
            one = waits.step_began(handled, step)
            try:
                if one is not None:
                    await waits.await_work(one, step)
                work = self._call_step(handled, step, function)
                return await (work if self._wrap is None else self._wrap(step, work))
            finally:
                if one is not None:
                    await waits.step_ended(one, step)
        finally:
            if step.leftovers:
                step.join = partial(self._join, step.leftovers)
            self._unended.end(key, step)

    @contextlib.asynccontextmanager
    async def retrying(self, handled: HandledSession) -> AsyncIterator[None]:
        """Mark the delay before a step's next run. With `lend_permits=False`, the call keeps its permit, as in a queue."""
        waits, permit = self._calls.waits, self._calls.permit_of(handled)
        keeps_permit = permit is not None and permit.is_lendable is False
        with contextlib.ExitStack() as until_permitted:
            async with waits.queued(handled, has_worked=True) if keeps_permit else waits.awaiting(handled):
                yield
                if permit is not None and permit.is_lendable is None:
                    until_permitted.callback(self._calls.lending.warn_of_late_permit(handled).cancel)

    async def _await_earlier_run(self, session: str, key: Hashable, step: StepRun) -> None:
        text = f"step {step.name!r} of {session!r} cannot run again until its earlier run has ended"
        text = f"{text}: give the step's work a timeout of its own, because a thread cannot be cancelled"
        warn = partial(self._warn, f"earlier run {session.partition('/')[0]}", text)
        warning = asyncio.get_running_loop().call_later(self._limits.earlier_run_warning_ms / 1000, warn, context=Context())
        try:
            while (earlier := self._unended.by_step.get(key)) is not None:
                if earlier.join is not None and earlier.leftovers:
                    step.join = earlier.join  # A compensation must not overtake that run either.
                    await earlier.join()
                    step.join = None
                else:
                    await self._unended.change_of(key)
        except asyncio.CancelledError as error:
            error.add_note(text)
            raise
        finally:
            warning.cancel()

    async def beside_thread[T](self, wait: Coroutine[Any, Any, T]) -> T:
        """Await a named limit on behalf of the running step, if any. If its thread waits, lend the thread's place meanwhile."""
        if (step := current_run.get()) is None:
            return await wait
        if (working := step.step) is not None and working.is_closed and not step.limit_entries and working.cancel():
            wait.close()
            await asyncio.sleep(0)  # If this is the step's own task, it gets its cancellation here.
            raise asyncio.CancelledError
        places = self._places
        ticket = self._tickets.get(step) if step.thread_waits else None
        if ticket is not None and places.pool.lent < LENT_THREADS_MAX:
            places.lend(ticket)
        step.limit_waits += 1
        try:
            return await wait
        finally:
            step.limit_waits -= 1
            if ticket is not None:
                places.pool.reclaim(ticket)

    async def _call_step(self, handled: HandledSession, step: StepRun, function: Callable[[], Any]) -> Any:
        ends_cancelled = False
        try:
            if is_async_work(function):
                step.has_begun = True
                result = function()
            elif handled.handler.concurrency is None:
                result = await self._in_thread(handled, step, function)
            else:
                result = await self._in_capped_thread(handled, step, function)
            return await result if type(result) is CoroutineType or inspect.isawaitable(result) else result
        except asyncio.CancelledError:
            ends_cancelled = True
            raise
        finally:
            if step.step is not None and step.step.own_cancellations:
                step.step.settle_own_cancellations(ends_cancelled=ends_cancelled)

    async def _in_capped_thread(self, handled: HandledSession, step: StepRun, function: Callable[[], Any]) -> Any:
        """The permits alone would not bound the threads: a call may run many steps at once, or leave a thread behind."""
        cap, ticket = self._threads[handled.handler.pattern].cap, PlaceTicket(self._calls.path_of(handled))
        assert cap is not None
        try:
            if not cap.pool.request(ticket):
                with counted_by_timeouts():
                    async with self._calls.waits.queued(handled):
                        await cap.wait(ticket)
            return await self._in_thread(handled, step, function)
        finally:
            if step.leftovers:
                ended = asyncio.gather(*map(asyncio.wrap_future, [*step.leftovers]), return_exceptions=True)
                ended.add_done_callback(lambda _: cap.release(ticket), context=Context())
            else:
                cap.release(ticket)

    async def _in_thread(self, handled: HandledSession, step: StepRun, function: Callable[[], Any]) -> Any:
        job, places = ThreadJob(function), self._places
        ticket = self._tickets[step] = PlaceTicket(self._calls.path_of(handled))
        try:
            if not places.pool.request(ticket):
                with counted_by_timeouts():
                    async with self._calls.waits.queued(handled):
                        await places.wait(ticket)
                        while (held := self._calls.held_call(handled)) is not None:
                            places.release(ticket)
                            await held.await_hold()
                            await places.take(ticket)
            step.has_begun, step.late_result = True, job.take
            self._threads[handled.handler.pattern].start(job)
            try:
                await asyncio.wrap_future(job.ended)
            except asyncio.CancelledError:
                step.add_leftover(job.ended)
                raise
        finally:
            places.release(self._tickets.pop(step))
        step.late_result = None
        return job.take()

    async def _join(self, leftovers: set[Future[None]]) -> None:
        while leftovers:  # A thread may start further work before it ends.
            for ended in [*leftovers][:1]:
                await asyncio.wait([asyncio.wrap_future(ended)])
