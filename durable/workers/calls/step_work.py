"""Calls the functions of a partition's steps: an async one in its call's task, and a plain one in a thread.

Two runs of one step never overlap in a worker: the later one waits, and its timeouts run meanwhile.
"""

import asyncio
import contextlib
import inspect
from collections.abc import AsyncIterator, Callable, Coroutine, Hashable, Mapping
from concurrent.futures import Future
from contextvars import Context
from functools import partial
from types import CoroutineType
from typing import Any, Final

from trilogue.actors.protocol.limits import Limits
from trilogue.durable.replay.asyncio_internals import is_async_work
from trilogue.durable.replay.attempt_timeouts import counted_by_timeouts
from trilogue.durable.replay.step_runs import StepRun, StepWrapper, current_run
from trilogue.durable.workers.calls.call_tasks import RunningCalls
from trilogue.durable.workers.calls.step_threads import StepThreads, ThreadJob
from trilogue.durable.workers.calls.unended_runs import UnendedRuns
from trilogue.durable.workers.limits.places import AwaitedPool
from trilogue.durable.workers.rules.effects import HandledSession
from trilogue.durable.workers.rules.scheduling.pools import PlaceTicket

LENT_THREADS_MAX: Final = 2_048  # Further threads keep their places while they wait for a named limit.


class StepWork:
    """`places` bounds the running plain steps, and `threads` has the worker's threads for each handler's pattern."""

    def __init__(
        self,
        calls: RunningCalls,
        places: AwaitedPool,
        threads: Mapping[str, StepThreads],
        unended: UnendedRuns,
        wrap: StepWrapper | None,
        warn: Callable[[str, str], None],
        limits: Limits,
    ) -> None:
        self._calls = calls
        self._warning_s = limits.earlier_run_warning_ms / 1000
        self._places = places
        self._threads = threads
        self._unended = unended
        self._wrap = wrap
        self._warn = warn
        self._tickets: dict[StepRun, PlaceTicket] = {}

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
        warning = asyncio.get_running_loop().call_later(
            self._warning_s, self._warn, f"earlier run {session.partition('/')[0]}", text, context=Context()
        )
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
                with counted_by_timeouts(waits=1):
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
                with counted_by_timeouts(waits=1):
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
