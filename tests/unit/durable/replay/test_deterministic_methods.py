"""A deterministic method is never parked, whatever it passes to its steps and children, or lets their functions capture."""

import asyncio
from dataclasses import dataclass, field
from datetime import datetime
from functools import partial, wraps
from itertools import count
from unittest.mock import MagicMock
from uuid import uuid4

import numpy as np
import pandas as pd
import polars as pl
import pyarrow as pa
import pytest

from trilogue import App, Context, DurableDict, DurableList
from trilogue.testing import TestSystem

pytestmark = pytest.mark.real_clock

app = App("deterministic")
attempts = count()


@dataclass
class Gateway:
    requests: list[str] = field(default_factory=list)

    def quote(self):
        return 1

    def charge(self):
        self.requests.append("charge")


def counted(function):
    calls = []

    def wrapper(*arguments):
        return len(calls) and function(*arguments)

    wrapper.calls = calls
    return wrapper


def work(*_):
    pass


gateway, decorated, mock = Gateway(), counted(work), MagicMock(return_value=None)
well_decorated = wraps(work)(counted(work))


@app.resource
def cache():
    return {"worker": str(uuid4())}


@app.resource
def address():
    return f"postgres://{uuid4()}"


def shuffled(size):
    """Return an equal dict in another order each time, as a set's order makes it in another process."""
    return dict.fromkeys(map(str, np.random.default_rng(next(attempts)).permutation(size)), "x" * 20)


def chunked(size):
    cut = next(attempts) % size
    return pa.table({"a": pa.chunked_array([np.arange(cut), np.arange(cut, size)])})


@app.actor
@dataclass
class Child:
    def take(self, value) -> None:
        pass


@app.actor
@dataclass
class Job:
    began: datetime = field(default_factory=datetime.now)
    items: DurableList[dict] = field(default_factory=DurableList)
    index: DurableDict[str, set[str]] = field(default_factory=DurableDict)
    done: int = 0

    def _work(self, *_):
        pass

    async def run(self, ctx: Context, kind: str) -> str:
        await getattr(self, f"_{kind}")(ctx)
        await ctx.sleep("pause", 60)
        await ctx.once("last", self._work)
        return "done"

    async def _tables(self, ctx):
        for k, table in enumerate([pd.DataFrame({"a": ["x", None]}), pl.DataFrame({"a": [1.5]}), chunked(10), np.eye(300)]):
            loaded = await ctx.once(f"load {k}", lambda table=table: table)
            await ctx.once(f"use {k}", work, table, loaded)
            await ctx.actor(Child, "1").take(loaded)

    async def _collections(self, ctx):
        self.items.extend({"n": n} for n in range(5_000))
        self.index["a"] = {*"abcdef"}
        await ctx.once("pass", work, self.items, self.index, [*range(5_000)], shuffled(50))
        await ctx.once("read", lambda: self.items[7]["n"])
        await ctx.once("method", partial(self._work, 1))

    async def _large_arguments(self, ctx):
        await ctx.actor(Child, "1").take(shuffled(60_000))
        await ctx.actor(Child, "1").take(chunked(300_000))

    async def _small_arguments(self, ctx):
        await ctx.actor(Child, "1").take.start(shuffled(50))
        await ctx.actor(Child, "1").take(shuffled(50))

    async def _clients(self, ctx):
        await ctx.once("quote", gateway.quote)
        await ctx.once("look", work, gateway, mock, ctx, ctx.resource(cache), ctx.resource(address), ctx.actor(Child, "1"))
        for k, function in enumerate([gateway.charge, mock, decorated, well_decorated]):
            await ctx.once(f"call {k}", function)
        await ctx.once("count", lambda: [one.calls.append(1) for one in (decorated, well_decorated)])

    async def _pool(self, ctx):
        async def one(k):
            await asyncio.sleep(0.001 * (next(attempts) % 3))
            await ctx.once(f"work {k}", self._work, k)
            self.done += 1

        await asyncio.gather(*map(one, range(6)))


def finish(system, app, handle):
    system.settle()
    system.start(app)  # The new worker has other resources.
    system.advance(60)
    return handle.result()


@pytest.mark.sampled("programs", every=6)
@pytest.mark.parametrize("kind", ["tables", "collections", "large_arguments", "small_arguments", "clients", "pool"])
def test_a_deterministic_method_is_not_parked(kind):
    with TestSystem(app) as system:
        assert finish(system, app, system.client.actor(Job, "1").run.start(kind)) == "done"


def test_the_variables_around_a_method_do_not_count():
    app, world, is_down = App("local"), {"price": 10}, False

    def look_up():
        return world["price"]

    async def helper(ctx):
        await ctx.once("helper", lambda: is_down)

    @app.actor
    @dataclass
    class Shop:
        async def run(self, ctx: Context) -> int:
            await helper(ctx)
            price = await ctx.once("function", look_up) + await ctx.once("lambda", lambda: world["price"])
            await ctx.sleep("pause", 60)
            return price

    with TestSystem(app) as system:
        handle = system.client.actor(Shop, "1").run.start()
        system.settle()
        world["price"], is_down = 25, True
        assert finish(system, app, handle) == 20
