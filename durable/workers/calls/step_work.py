"""Calls the functions of a partition's steps: an async one in its call's task, and a plain one in a thread."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Mapping
from concurrent.futures import Future
from functools import partial
from types import CoroutineType
from typing import Any, Final, TypeVar

from trilogue.durable.replay.attempt_timeouts import counted_by_timeouts
from trilogue.durable.replay.step_runs import StepRun, StepWrapper, current_run
from trilogue.durable.workers.calls.call_tasks import RunningCalls
from trilogue.durable.workers.calls.step_threads import StepThreads, ThreadJob
from trilogue.durable.workers.limits.places import AwaitedPool
from trilogue.durable.workers.rules.effects import HandledSession
from trilogue.durable.workers.rules.scheduling.pools import PlaceTicket

T = TypeVar("T")

LENT_THREADS_MAX: Final = 2_048  # Further threads keep their places while they wait for a named limit.


class StepWork:
    """`places` bounds the running plain steps, and `threads` has the worker's threads for each handler's pattern."""

    def __init__(
        self, calls: RunningCalls, places: AwaitedPool, threads: Mapping[str, StepThreads], wrap: StepWrapper | None
    ) -> None:
        self._calls = calls
        self._places = places
        self._threads = threads
        self._wrap = wrap
        self._tickets: dict[StepRun, PlaceTicket] = {}

    async def run(self, handled: HandledSession, step: StepRun, function: Callable[[], Any]) -> Any:
        """Return the function's result, once the call may work."""
        async with self._calls.waits.waiting(handled, step):
            work = self._call_step(handled, step, function)
            try:
                return await (work if self._wrap is None else self._wrap(step, work))
            finally:
                if step.leftovers:
                    step.join = partial(self._join, step.leftovers)

    async def beside_thread(self, wait: Awaitable[T]) -> T:
        """Await something on behalf of the running step. If its thread waits for that, lend the thread's place meanwhile."""
        step, places = current_run.get(), self._places
        ticket = self._tickets.get(step) if step is not None and step.thread_waits else None
        if ticket is not None and places.pool.lent < LENT_THREADS_MAX:
            places.lend(ticket)
        try:
            return await wait
        finally:
            if ticket is not None:
                places.pool.reclaim(ticket)

    async def _call_step(self, handled: HandledSession, step: StepRun, function: Callable[[], Any]) -> Any:
        result = function() if inspect.iscoroutinefunction(function) else await self._in_thread(handled, step, function)
        return await result if type(result) is CoroutineType or inspect.isawaitable(result) else result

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
            self._threads[handled.handler.pattern].start(job)
            try:
                await asyncio.wrap_future(job.ended)
            except asyncio.CancelledError:
                step.add_leftover(job.ended)
                raise
        finally:
            places.release(self._tickets.pop(step))
        return job.take()

    async def _join(self, leftovers: set[Future[None]], timeout_s: float) -> bool:
        loop = asyncio.get_running_loop()
        end_s = loop.time() + timeout_s
        while leftovers and (left_s := end_s - loop.time()) > 0:  # A thread may start further work before it ends.
            for ended in [*leftovers][:1]:
                await asyncio.wait([asyncio.wrap_future(ended)], timeout=left_s)
        return not leftovers
