"""A start that is stuck in trilogue's own work says what it waits for. The time of the user's own code does not count."""

import asyncio
import threading
import time
from dataclasses import dataclass

import pytest

from bounded_system import system_with
from trilogue import App
from trilogue.actors.protocol.limits import tuned
from trilogue.actors.replication.replicated_log import ReplicatedLog
from trilogue.actors.session.actor import SessionActor
from trilogue.actors.store.actor import StoreActor
from trilogue.client import UsageError
from trilogue.durable.workers import worker
from trilogue.testing import HandlerFailed, NotSettled, TestSystem, in_process, workers

pytestmark = pytest.mark.real_clock
IMPATIENT = tuned(test_blocked_ms=10)

LIMIT_S = 3600


@dataclass
class Counter:
    def one(self) -> int:
        return 1


@pytest.fixture
def app():
    app = App("counting")
    app.actor(Counter)
    return app


@pytest.fixture
def hurry(monkeypatch):
    """Return a coroutine function that lets the test's next waits count as more than the limit, and returns after them."""
    note_wait, waiters = workers.WorkerRunner.note_wait, []

    def noted(runner, waited_s):
        note_wait(runner, LIMIT_S if waiters else 0)
        if waiters and not (waiter := waiters.pop()).done():
            waiter.set_result(None)

    async def hurry():
        for _ in range(2):
            waiters.append(waiter := asyncio.get_running_loop().create_future())
            await waiter

    monkeypatch.setattr(workers.WorkerRunner, "note_wait", noted)
    return hurry


@pytest.mark.parametrize("step", ["check_class_names", "publish_classes"])
def test_a_stuck_worker_names_its_wait_and_can_be_started_again(app, hurry, monkeypatch, step):
    async def stuck_here(*_):
        await hurry()
        await asyncio.Event().wait()

    with system_with(IMPATIENT, timeout_s=LIMIT_S) as opened:
        with monkeypatch.context() as patch:
            patch.setattr(worker, step, stuck_here)
            with pytest.raises(NotSettled, match=r"(?s)^the worker of counting has not started within 3600 s.*in stuck_here"):
                opened.start(app)
        opened.start(app)
        assert opened.client.actor(Counter, "a").one() == 1


def test_a_start_that_needs_a_timer_names_a_frozen_clock(app, monkeypatch):
    """The worker finds no writer, and would look again after a delay."""
    monkeypatch.setattr(ReplicatedLog, "take", lambda *_: None)
    monkeypatch.setattr(time, "monotonic", lambda: 1000.0)
    with system_with(IMPATIENT, timeout_s=LIMIT_S) as opened:
        opened._workers.start_s_max = 0.1
        with pytest.raises(NotSettled, match=r"time.monotonic\(\) is frozen"):
            opened.start(app)


def test_the_set_up_of_a_resource_may_take_any_time(app, hurry):
    @app.resource
    async def slow():
        await hurry()

    with system_with(IMPATIENT, app, timeout_s=LIMIT_S) as opened:
        assert opened.client.actor(Counter, "a").one() == 1


def test_a_slow_tear_down_does_not_hide_why_a_start_has_failed(app, hurry, monkeypatch):
    @app.resource
    async def slow():
        yield
        await hurry()

    async def refuse(*_):
        raise UsageError("the name is taken")

    monkeypatch.setattr(worker, "publish_classes", refuse)
    with pytest.raises(HandlerFailed, match="the name is taken"):
        system_with(IMPATIENT, app, timeout_s=LIMIT_S)


def test_without_a_timeout_a_start_may_take_any_time(app, hurry, monkeypatch):
    monkeypatch.setattr(worker, "check_class_names", lambda *_: hurry())
    with system_with(IMPATIENT, app, timeout_s=None) as opened:
        assert opened.client.actor(Counter, "a").one() == 1


@pytest.mark.parametrize(("actor", "name"), [(StoreActor, "the store"), (SessionActor, "the SessionActor of partition 0")])
def test_an_actor_that_never_listens_is_named(monkeypatch, actor, name):
    reached, wait = threading.Event(), in_process.wait

    async def never(_):
        reached.set()
        await asyncio.Event().wait()

    def wait_until_stuck(futures, timeout_s):
        assert timeout_s == 5
        reached.wait()
        return wait(futures, 0)

    monkeypatch.setattr(actor, "ready", never)
    monkeypatch.setattr(in_process, "wait", wait_until_stuck)
    with pytest.raises(NotSettled, match=f"{name} has not started within 5 s"):
        TestSystem(timeout_s=0.01)
