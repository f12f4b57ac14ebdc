"""What a call no longer needs is freed at once. The garbage collector is off in these tests."""

import asyncio
import contextlib
import gc
import weakref
from dataclasses import dataclass
from types import SimpleNamespace

import numpy as np
import pytest

from trilogue import App, CallFailed, Context, RetryPolicy, read_only, retried
from trilogue.durable.replay.attempt import Attempt
from trilogue.durable.replay.recorded_errors import release_frames
from trilogue.durable.workers.calls.handler_call import HandlerCall
from trilogue.testing import TestSystem

pytestmark = pytest.mark.real_clock

app = App("memory")
made = []


def load():
    array = np.full(10_000, len(made))
    made.append(weakref.ref(array))
    return array


def alive():
    return sum(one() is not None for one in made)


def fail(*_):
    array = load()
    raise ValueError(len(array))


async def fail_later(*_):
    array = load()
    await asyncio.sleep(1)
    raise ValueError(len(array))


async def hang(*_):
    await asyncio.Event().wait()


async def caught(ctx, name, array):
    try:
        await ctx.once(name, fail_later, array)
    except ValueError as error:
        last = error
    await ctx.once(f"after {name}", asyncio.sleep, 1)
    return str(last)


async def timed_out(ctx, name, array):
    async with asyncio.timeout(1):
        await ctx.once(name, hang, array)


async def raised(ctx, name, array):
    await ctx.once(name, asyncio.sleep, 0)
    raise KeyError(len(array))


async def compensated(ctx, name, array):
    try:
        await ctx.receive(name)
    except asyncio.CancelledError:
        await ctx.once(name, asyncio.sleep, 0, len(array))
        raise


async def emitted(ctx, name, array):
    ctx.emit(len(array))
    await ctx.actor(Job, name).plain()


async def exchanged(ctx, name, array):
    await ctx.actor(Job, name).echo(bytes(100 * len(array)))


WORKS = {
    "returns": lambda ctx, name, array: ctx.once(name, len, array),
    "fails in a thread": lambda ctx, name, array: ctx.once(name, lambda: fail(array)),
    "fails in the loop": lambda ctx, name, array: ctx.once(name, fail_later, array),
    "fails each retry": lambda ctx, name, array: ctx.once(name, fail, array, retry=RetryPolicy(attempts=2, timeout_s=600)),
    "times out by its policy": lambda ctx, name, array: ctx.once(name, hang, array, retry=RetryPolicy(attempts=1, timeout_s=1)),
    "times out in wait_for": lambda ctx, name, array: asyncio.wait_for(ctx.once(name, hang, array), 1),
    "sleeps": lambda ctx, name, array: ctx.sleep(name, 86_400),
    **{one.__name__: one for one in (caught, timed_out, raised, compensated, emitted, exchanged)},
}


class Holder:
    def __init__(self, array):
        self.array = array


@dataclass
class Batch:
    array: object


WRAPPERS = {
    "bare": lambda array: array,
    "view": lambda array: array[::2],
    "buffer": memoryview,
    "list": lambda array: [array],
    "dict": lambda array: {"pixels": array},
    "closure": lambda array: lambda: array,
    "method": lambda array: array.sum,
    "namespace": lambda array: SimpleNamespace(array=array),
    "object": Holder,
    "dataclass": Batch,
}


@app.actor
@dataclass
class Job:
    async def alone(self, ctx: Context, work: str, name: str = "step") -> None:
        array = load()
        await WORKS[work](ctx, name, array)

    async def gathered(self, ctx: Context, work: str) -> None:
        tasks = [asyncio.create_task(self.alone(ctx, work, name)) for name in "ab"]
        try:
            await asyncio.gather(*tasks, asyncio.sleep(0, load()))
        except Exception:
            await asyncio.wait(tasks)
            raise

    @retried(RetryPolicy(attempts=2, timeout_s=600))
    async def grouped(self, ctx: Context, work: str) -> None:
        array = load()
        async with asyncio.TaskGroup() as group:
            for name in "ab":
                group.create_task(self.alone(ctx, work, f"{name}{len(array)}"))

    async def scan(self, ctx: Context, wrapper: str) -> int:
        for number in range(5):
            await ctx.once(f"score {number}", id, WRAPPERS[wrapper](load()))
        await ctx.once("end", asyncio.sleep, 0)
        return alive()

    async def skip_errors(self, ctx: Context) -> int:
        for number in range(5):
            with contextlib.suppress(ValueError):
                await ctx.once(f"one {number}", fail)
            await asyncio.gather(ctx.once(f"other {number}", fail_later), return_exceptions=True)
        await ctx.once("end", asyncio.sleep, 0)
        return alive()

    def echo(self, data: bytes) -> bytes:
        return data

    def plain(self) -> None:
        fail()

    @read_only
    async def look(self) -> None:
        await asyncio.wait_for(fail_later(), 600)


@pytest.fixture
def system():
    made.clear()
    with TestSystem(app) as system:
        system.allow_failures()
        gc.disable()
        try:
            yield system
        finally:
            gc.enable()


def remaining_calls(system):
    system.settle()
    return sum(type(one) in (HandlerCall, Attempt) for one in gc.get_objects(0))


@pytest.mark.part("programs")
@pytest.mark.parametrize("method", ["alone", "gathered", "grouped"])
@pytest.mark.parametrize("work", WORKS)
def test_a_call_holds_nothing_once_it_has_ended_or_is_suspended(system, method, work):
    before = remaining_calls(system)
    handle = getattr(system.client.actor(Job, "1"), method).start(work)
    system.advance(minutes=1)
    assert made
    assert (remaining_calls(system) - before, alive()) == (0, 0)
    handle.cancel(running=True)
    system.advance(minutes=1)  # The stop of a failed call may need a retry.
    assert (remaining_calls(system) - before, alive(), handle.done()) == (0, 0, True)


@pytest.mark.parametrize("method", ["plain", "look"])
def test_a_failed_call_without_steps_holds_nothing(system, method):
    with pytest.raises(CallFailed):
        getattr(system.client.actor(Job, "1"), method)()
    system.settle()
    assert (len(made), alive()) == (1, 0)


@pytest.mark.parametrize("wrapper", WRAPPERS)
def test_a_finished_step_does_not_keep_its_arguments(system, wrapper):
    assert system.client.actor(Job, "1").scan(wrapper) == 0


def test_a_running_call_does_not_keep_the_variables_of_its_failed_steps(system):
    handle = system.client.actor(Job, "1").skip_errors.start()
    system.settle()
    assert (handle.result(), len(made)) == (0, 10)


def test_releasing_an_error_leaves_the_code_that_has_caught_it_running():
    def reader():
        try:
            fail()
        except ValueError as error:
            yield error
        yield "still running"

    made.clear()
    release_frames(next(running := reader()))
    assert (alive(), next(running)) == (0, "still running")


@app.actor
@dataclass
class Source:
    def make(self) -> np.ndarray:
        return np.zeros(10)


def test_a_sync_client_keeps_no_result(system):
    source = system.client.actor(Source, "a")
    result = weakref.ref(source.make())
    source.make()
    assert result() is None
