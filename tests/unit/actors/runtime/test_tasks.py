"""Background tasks and timers: shared work runs once, failures are reported, and all tasks are cancelled together."""

import asyncio

import pytest

from fake_session_actor import in_loop
from trilogue.actors.protocol.errors import ClientClosed, Unavailable
from trilogue.actors.runtime.tasks import Tasks, Timer, for_each


def tasks_that_live() -> Tasks:
    def died(name: str, error: BaseException) -> None:
        raise AssertionError(name) from error

    return Tasks(died)


@in_loop
async def test_shared_work_runs_once_and_survives_cancellation_of_its_first_waiter() -> None:
    tasks, begun = tasks_that_live(), 0

    async def work() -> int:
        nonlocal begun
        begun += 1
        await asyncio.sleep(1.0)
        return begun

    first, *others = [asyncio.create_task(tasks.share("work", work)) for _ in range(3)]
    await asyncio.sleep(0.5)
    first.cancel()
    assert await asyncio.gather(*others) == [1, 1]
    assert first.cancelled()
    assert await tasks.share("work", work) == 2, "finished work runs again"


@in_loop
async def test_error_of_shared_work_reaches_every_waiter() -> None:
    async def fail() -> None:
        raise Unavailable("not now")

    tasks = tasks_that_live()
    found = await asyncio.gather(*(tasks.share("work", fail) for _ in range(3)), return_exceptions=True)
    assert [str(error) for error in found] == ["not now"] * 3


@in_loop
async def test_failed_task_is_reported_and_cancelled_task_is_not() -> None:
    told: list[str] = []
    tasks = Tasks(lambda name, error: told.append(f"{name}: {error}"))

    async def die() -> None:
        raise KeyError("a bug")

    tasks.spawn(die(), "mayfly")
    tasks.spawn(asyncio.sleep(60.0), "sleeper").cancel()
    await asyncio.sleep(0.0)
    await asyncio.sleep(0.0)
    assert told == ["mayfly: 'a bug'"]


@in_loop
async def test_ending_a_task_group_cancels_all_its_tasks() -> None:
    """Callers that wait for shared work get the error that ended the group."""
    tasks = tasks_that_live()
    sleeper = tasks.spawn(asyncio.sleep(60.0), "sleeper")
    waiting = asyncio.create_task(tasks.share("work", lambda: asyncio.sleep(60.0)))
    await asyncio.sleep(0.0)
    await tasks.end(ClientClosed("closed"))
    assert sleeper.cancelled()
    for late in (waiting, tasks.share("work", lambda: asyncio.sleep(60.0))):
        with pytest.raises(ClientClosed, match="closed"):
            await late


@in_loop
async def test_timer_fires_once_at_the_earliest_requested_time() -> None:
    clock = asyncio.get_running_loop().time
    begun, rung = clock(), list[float]()
    timer = Timer(lambda: rung.append(round(clock() - begun)))
    for seconds in (5.0, 2.0, 7.0):
        timer.after(seconds)
    await asyncio.sleep(10.0)
    assert (rung, timer.is_set) == ([2], False)
    timer.after(1.0)
    timer.stop()
    await asyncio.sleep(10.0)
    assert rung == [2]


@pytest.mark.parametrize(("ends_at_error", "finished"), [(True, []), (False, [1, 2, 3])])
@in_loop
async def test_for_each_raises_the_first_error_and_leaves_no_work_running(ends_at_error: bool, finished: list[int]) -> None:
    running, done = set[int](), list[int]()

    async def work(item: int) -> None:
        running.add(item)
        try:
            assert len(running) <= 2
            for _ in range(1 + 10 * item):
                await asyncio.sleep(0)
            if item == 0:
                raise KeyError(item)
            done.append(item)
        finally:
            running.remove(item)

    with pytest.raises(KeyError):
        await for_each(range(4), work, 2, ends_at_error=ends_at_error)
    assert (done, running) == (finished, set())
