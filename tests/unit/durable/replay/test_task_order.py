"""A method's tasks have an order that does not depend on their addresses."""

import asyncio
import contextlib
from asyncio import as_completed, wait
from dataclasses import dataclass

import pytest

from trilogue import App, Context
from trilogue.testing import TestSystem

pytestmark = pytest.mark.real_clock

app = App("orders")
NUMBERS = [*range(20)]
orders = []


async def echo(number):
    return number


def tasks():
    return [asyncio.create_task(echo(number)) for number in NUMBERS]


async def done_of(given):
    done, _ = await wait(given)
    return [one.result() for one in done]


async def popped():
    done, _ = await wait(tasks())
    return [done.pop().result() for _ in NUMBERS]


async def completed(given):
    return [await one for one in as_completed(given)]


async def cancelled_by_group():
    cancelled = []

    async def hold(number):
        try:
            await asyncio.Event().wait()
        finally:
            cancelled.append(number)

    with contextlib.suppress(ExceptionGroup):
        async with asyncio.TaskGroup() as group:
            for number in NUMBERS:
                group.create_task(hold(number))
            await asyncio.sleep(0)
            raise LookupError
    return cancelled


async def completed_before():
    await wait(given := tasks())
    return await completed(given)


async def own_set_of_gathers():
    return [number for [number] in await asyncio.gather(*{asyncio.gather(echo(number)) for number in NUMBERS})]


IN_ORDER = {
    "wait for a list": lambda: done_of(tasks()),
    "wait for a set": lambda: done_of({*tasks()}),
    "wait for shields": lambda: done_of(map(asyncio.shield, tasks())),
    "pop": popped,
    "as_completed for a generator": lambda: completed(echo(number) for number in NUMBERS),
    "task group": cancelled_by_group,
}
REPEATABLE = {
    "own set": lambda: asyncio.gather(*{*tasks()}),
    "own set of gathers": own_set_of_gathers,
    "as_completed for a set of coroutines": lambda: completed({*map(echo, NUMBERS)}),
    "as_completed for finished tasks": completed_before,
}


@app.actor
@dataclass
class Lister:
    async def run(self, ctx: Context, shape: str, has_factory: bool) -> None:
        factory = (lambda loop, work, **options: asyncio.Task(work, loop=loop, **options)) if has_factory else None
        asyncio.get_running_loop().set_task_factory(factory)
        orders.append(await (IN_ORDER | REPEATABLE)[shape]())
        for number in range(2):
            await ctx.sleep(f"later {number}", 60)


@pytest.fixture(scope="module")
def system():
    with TestSystem(app, replays=False) as system:
        yield system


def orders_of(system, shape, has_factory=False):
    orders.clear()
    system.client.actor(Lister, "1").run.start(shape, has_factory)
    system.advance(minutes=3)
    return orders


@pytest.mark.parametrize("has_factory", [True, False])
@pytest.mark.parametrize("shape", IN_ORDER)
def test_asyncio_keeps_the_order_of_creation(system, shape, has_factory):
    assert orders_of(system, shape, has_factory) == [NUMBERS] * 3


@pytest.mark.parametrize("shape", REPEATABLE)
def test_each_attempt_has_the_same_order(system, shape):
    first, *replayed = orders_of(system, shape)
    assert (sorted(first), replayed) == (NUMBERS, [first] * 2)
