"""A worker notices if asyncio or the collector differ from what the replay assumes."""

import asyncio
import gc
from dataclasses import dataclass

import pytest
from uvloop import Loop  # The fixtures replace it with a virtual loop, but only after this import.

from in_process_system import in_system
from trilogue import App
from trilogue.actors.protocol.delivery.feeds import WorkerSlot
from trilogue.client import UsageError
from trilogue.durable.replay import assumptions, loop_hooks
from trilogue.durable.workers.worker import HandlerWorker

LOOPS = {"asyncio": asyncio.SelectorEventLoop, "uvloop": Loop}


def failed_in(new_loop):
    async def main():
        loop_hooks.install(asyncio.get_running_loop())
        failed = await assumptions.failed_assumptions()
        for _ in range(10):
            await asyncio.sleep(0)
        assert asyncio.all_tasks() == {asyncio.current_task()}
        return failed

    with asyncio.Runner(loop_factory=new_loop) as runner:
        return runner.run(main())


def rename(monkeypatch, function):
    monkeypatch.setattr(function, "__code__", function.__code__.replace(co_name="renamed", co_qualname="renamed"))


@pytest.mark.real_clock  # These loops are real.
@pytest.mark.parametrize("loop", LOOPS)
def test_all_assumptions_hold_and_their_trials_leave_nothing_behind(loop, caplog):
    assert failed_in(LOOPS[loop]) == []
    gc.collect()
    assert caplog.text == ""


def test_all_assumptions_hold_with_eager_tasks():
    def new_loop():
        loop = Loop()
        loop.set_task_factory(lambda loop, work, **options: asyncio.Task(work, loop=loop, **options | {"eager_start": True}))
        return loop

    assert failed_in(new_loop) == []


@pytest.mark.parametrize(
    ("function", "failed"),
    [
        (asyncio.Semaphore.acquire, "a wait for a Lock or a Semaphore"),
        (asyncio.Queue.put, "a wait for a Queue"),
        (asyncio.wait, "the tasks of asyncio.wait"),
    ],
)
def test_a_renamed_function_of_asyncio_fails_its_assumption(monkeypatch, function, failed):
    rename(monkeypatch, function)
    assert failed_in(Loop) == [failed]


def test_another_shield_fails_its_assumption(monkeypatch):
    monkeypatch.setattr(asyncio, "shield", lambda _: asyncio.Future())
    assert failed_in(Loop) == ["which tasks asyncio.shield protects"]


def test_a_gather_that_does_not_mark_its_own_tasks_fails_its_assumption(monkeypatch):
    gather = asyncio.gather
    monkeypatch.setattr(asyncio, "gather", lambda *works, **options: gather(*map(asyncio.ensure_future, works), **options))
    assert failed_in(Loop) == ["the tasks that a failed asyncio.gather leaves"]


def test_a_collector_that_hides_exceptions_fails_its_assumption(monkeypatch):
    referents = gc.get_referents
    monkeypatch.setattr(gc, "get_referents", lambda *some: [one for one in referents(*some) if not isinstance(one, Exception)])
    assert failed_in(Loop) == ["which exception a task is handling"]


def test_a_loop_whose_methods_cannot_be_replaced_fails_the_assumption_about_timers():
    assert failed_in(Loop.__base__) == ["the timers of sleeps and timeouts"]


@pytest.mark.parametrize("is_tracked", [False, True])
def test_another_collector_fails_its_assumption(monkeypatch, is_tracked):
    monkeypatch.setattr(gc, "is_tracked", lambda _: is_tracked)
    assert failed_in(Loop) == ["whether a frame has finished (gc.is_tracked)"]


@in_system
async def test_no_worker_starts_in_a_process_whose_assumption_has_failed(system):
    app = App("job")

    @app.actor
    @dataclass
    class Echo:
        async def say(self, text: str) -> str:
            return text

    with pytest.MonkeyPatch.context() as process:
        process.setattr(assumptions, "_failed_in_process", None)
        for is_first in (True, False):
            with pytest.MonkeyPatch.context() as monkeypatch:
                if is_first:
                    rename(monkeypatch, asyncio.Queue.join)
                with pytest.raises(UsageError, match="a replay cannot see a wait for a Queue"):
                    await HandlerWorker(app.group, system.client, WorkerSlot("job", "w", 0, 1)).run(pytest.fail)
