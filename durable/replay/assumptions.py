"""Tries out what the replay assumes about asyncio, because another Python or event loop would break it silently.

Each trial runs like a handler, with its own branches. It takes a few turns of the event loop, and waits for no timer.
"""

import asyncio
import contextlib
import platform
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextvars import Context
from functools import partial
from typing import Any, Final

from trilogue.actors.protocol.errors import UsageError
from trilogue.durable.replay import asyncio_internals as internals
from trilogue.durable.replay.asyncio_internals import Waiting
from trilogue.durable.replay.branches import Branch
from trilogue.durable.replay.loop_hooks import Scope
from trilogue.durable.replay.recorded_errors import sees_finished_frames

SETTLING_TURNS: Final = 2
NEVER_S: Final = 86_400
ORDERED_TASKS: Final = 8

_failed_in_process: list[str] | None = None


class _Trial:
    def __init__(self) -> None:
        self.creators: dict[asyncio.Task[Any], str] = {}  # The module that has created each task.
        self.branches = Scope(asyncio.current_task(), self._note).enter().own_branches()

    def _note(self, task: asyncio.Task[Any], module: str) -> bool:
        self.creators[task] = module
        return True

    async def start(self, work: Callable[[], Awaitable[object]] | None = None) -> tuple[asyncio.Task[Any], Branch]:
        """Start a branch, and let it run until it waits. Without `work`, it waits for ever."""
        task = asyncio.create_task(_run(work or _never))
        branch = self.branches.by_task[task]
        for _ in range(SETTLING_TURNS):
            await asyncio.sleep(0)
        return task, branch

    async def waiting_in(self, work: Callable[[], Awaitable[object]]) -> Waiting:
        """Return what a branch waits for in this work."""
        return internals.waiting_of((await self.start(work))[1], self.branches)


async def _run(work: Callable[[], Awaitable[object]]) -> None:
    await work()


async def _never() -> None:
    await asyncio.get_running_loop().create_future()


async def _sees_new_tasks(trial: _Trial) -> bool:
    task, _ = await trial.start()
    return trial.creators[task] == __name__


async def _sees_awaited_future(trial: _Trial) -> bool:
    future = asyncio.get_running_loop().create_future()
    _, branch = await trial.start(lambda: future)
    return internals.awaited_by(branch) is future


async def _sees_timers(trial: _Trial) -> bool:
    _, sleeping = await trial.start(partial(asyncio.sleep, NEVER_S))
    _, limited = await trial.start(lambda: asyncio.wait_for(_never(), NEVER_S))
    return [timer.is_sleep for timer in (*sleeping.timers, *limited.timers)] == [True, False]


async def _sees_locks(trial: _Trial) -> bool:
    lock = asyncio.Lock()
    await lock.acquire()
    return {await trial.waiting_in(one.acquire) for one in (lock, asyncio.Semaphore(0))} == {Waiting.LOCK}


async def _sees_queues(trial: _Trial) -> bool:
    empty, full = asyncio.Queue[None](), asyncio.Queue[None](1)
    full.put_nowait(None)
    return {await trial.waiting_in(one) for one in (empty.get, partial(full.put, None), full.join)} == {Waiting.QUEUE}


async def _sees_join(join: Callable[[asyncio.Task[Any]], Awaitable[object]], trial: _Trial) -> bool:
    child, _ = await trial.start()
    task, branch = await trial.start(partial(join, child))
    is_seen = internals.is_in_join(branch) and internals.waiting_of(branch, trial.branches) is Waiting.BRANCHES
    return is_seen and internals.depend_only_on([task], [child])


async def _sees_wait_for(trial: _Trial) -> bool:
    child, _ = await trial.start()
    task, _ = await trial.start(partial(asyncio.wait_for, child, NEVER_S))
    return internals.depend_only_on([task], [child])


async def _sees_task_group(trial: _Trial) -> bool:
    children: list[asyncio.Task[None]] = []

    async def join() -> None:
        async with asyncio.TaskGroup() as group:
            children.append(group.create_task(_never()))

    task, branch = await trial.start(join)
    return internals.waiting_of(branch, trial.branches) is Waiting.BRANCHES and internals.depend_only_on([task], children)


async def _survives_failed_group(trial: _Trial) -> bool:
    async def fail() -> None:
        raise LookupError

    async def clean_up() -> None:
        with contextlib.suppress(asyncio.CancelledError):
            await _never()
        with contextlib.suppress(ExceptionGroup):
            async with asyncio.TaskGroup() as group:
                group.create_task(fail())
        await asyncio.sleep(0)

    task, _ = await trial.start(clean_up)
    task.cancel()
    await asyncio.wait([task])
    return not task.cancelled() and task.cancelling() == 1


async def _sees_shields(trial: _Trial) -> bool:
    (alone, _), (gathered, _) = await trial.start(), await trial.start()
    was_shielded = internals.is_shielded(alone)
    shield = asyncio.shield(alone)
    asyncio.shield(asyncio.gather(gathered, return_exceptions=True))
    return internals.shielded_by(shield) == [alone] and not was_shielded and all(map(internals.is_shielded, (alone, gathered)))


async def _orders_as_completed(trial: _Trial) -> bool:
    began: list[int] = []

    async def begin(number: int) -> None:
        began.append(number)

    for one in asyncio.as_completed(map(begin, range(ORDERED_TASKS))):
        await one
    return began == sorted(began)


async def _orders_wait(trial: _Trial) -> bool:
    futures = [asyncio.Future[None]() for _ in range(ORDERED_TASKS)]
    futures[0].set_result(None)
    _, pending = await asyncio.wait(futures, return_when=asyncio.FIRST_COMPLETED)
    return [*pending] == futures[1:]


async def _sees_generators(trial: _Trial) -> bool:
    lock = asyncio.Lock()
    await lock.acquire()

    async def items() -> AsyncIterator[bool]:
        yield await lock.acquire()

    task, _ = await trial.start(lambda: anext(items()))
    return internals.depend_only_on([task], [])


async def _sees_unwinding(trial: _Trial) -> bool:
    async def unwind() -> None:
        try:
            raise LookupError
        finally:
            await _never()

    (_, unwinding), (_, waiting) = await trial.start(unwind), await trial.start()
    held = [type(error) for branch in (unwinding, waiting) for error in internals.errors_held_by(branch)]
    return internals.is_unwinding(unwinding) and not internals.is_unwinding(waiting) and {*held} == {LookupError}


async def _sees_orphans(trial: _Trial) -> bool:
    failing, (given, _), older = asyncio.Future[None](), await trial.start(), {*trial.creators}
    asyncio.gather(failing, given, _never()).add_done_callback(asyncio.Future.exception)
    [created] = trial.creators.keys() - older
    was_left = internals.is_left_by_gather(created)
    failing.set_exception(LookupError())
    await asyncio.sleep(0)
    return internals.is_left_by_gather(created) and not was_left and not internals.is_left_by_gather(given)


async def _sees_failures(trial: _Trial) -> bool:
    async def fail() -> None:
        raise LookupError

    task, _ = await trial.start(fail)
    is_seen = not internals.has_returned(task) and internals.is_unseen(task)
    return task.exception() is not None and is_seen and not internals.is_unseen(task)


_TRIALS: Final[dict[str, Callable[[_Trial], Coroutine[Any, Any, bool]]]] = {
    "which code creates a task": _sees_new_tasks,
    "which future a task awaits": _sees_awaited_future,
    "the timers of sleeps and timeouts": _sees_timers,
    "a wait for a Lock or a Semaphore": _sees_locks,
    "a wait for a Queue": _sees_queues,
    "the tasks of asyncio.gather": partial(_sees_join, asyncio.gather),
    "the tasks of asyncio.wait": partial(_sees_join, lambda task: asyncio.wait([task])),
    "the task of asyncio.wait_for": _sees_wait_for,
    "the tasks of a TaskGroup": _sees_task_group,
    "the difference between a failed TaskGroup and a cancellation": _survives_failed_group,
    "which tasks asyncio.shield protects": _sees_shields,
    "the order of the tasks of asyncio.as_completed": _orders_as_completed,
    "the order of the sets of asyncio.wait": _orders_wait,
    "a wait inside an async generator": _sees_generators,
    "which exception a task is handling": _sees_unwinding,
    "the tasks that a failed asyncio.gather leaves": _sees_orphans,
    "whether a task's exception was retrieved": _sees_failures,
    "whether a frame has finished (gc.is_tracked)": lambda _: sees_finished_frames(),
}
"""The trials, by what the replay must be able to see."""


async def _passes(check: Callable[[_Trial], Awaitable[bool]]) -> bool:
    trial = _Trial()
    try:
        with contextlib.suppress(Exception):  # Changed internals can raise anything.
            return await check(trial)
        return False
    finally:
        for task in trial.creators:
            task.cancel()


async def failed_assumptions() -> list[str]:
    """Return what the replay cannot see in the running loop, which must have the hooks of ``loop_hooks``."""
    return [what for what, check in _TRIALS.items() if not await asyncio.create_task(_passes(check), context=Context())]


async def check_assumptions() -> None:
    """Raise `UsageError` if an assumption fails. The trials run once in a process."""
    global _failed_in_process
    if _failed_in_process is None:
        _failed_in_process = await failed_assumptions()
    if _failed_in_process:
        unseen = ", or ".join(_failed_in_process)
        text = f"with Python {platform.python_version()} and this event loop, a replay cannot see {unseen}"
        raise UsageError(f"{text}, so no worker starts: use a supported Python with its own asyncio, or upgrade trilogue")
