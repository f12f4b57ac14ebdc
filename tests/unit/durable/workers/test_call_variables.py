"""Each call has its own context variables."""

import asyncio
import decimal
from contextvars import ContextVar
from dataclasses import dataclass, field

import numpy as np
import pytest

from in_process_system import in_system
from trilogue import App, Context, read_only

app = App("variables")
user = ContextVar("user")


def look_and_change(what):
    seen = f"{user.get('nobody')} {decimal.getcontext().prec}"
    if what == "precision":
        decimal.getcontext().prec = 3
    else:
        user.set(np.zeros(2) if what == "array" else "ann")
    return seen


@app.resource
def defaults() -> None:
    user.set("worker")
    decimal.setcontext(decimal.Context(prec=40))


@app.actor
@dataclass
class Plain:
    seen: list[str] = field(default_factory=list)

    def run(self, what: str) -> str:
        self.seen.append(look_and_change(what))
        return self.seen[-1]

    @read_only
    def read(self, what: str) -> str:
        return look_and_change(what)


@app.actor
@dataclass
class Async(Plain):
    async def run(self, what: str) -> str:
        await asyncio.sleep(0)
        return super().run(what)

    async def after_step(self, ctx: Context) -> int:
        await ctx.once("step", look_and_change, "precision")
        return decimal.getcontext().prec


@in_system
async def test_the_precision_of_a_step_does_not_reach_its_method(system):
    async with system.working(app):
        assert await system.client.actor(Async, 1).after_step() == 40


@pytest.mark.parametrize("what", ["precision", "variable", "array"])
@in_system
async def test_calls_see_what_resources_have_set_and_nothing_of_each_other(system, what):
    actors = [system.client.actor(cls, k) for cls in (Plain, Async) for k in range(3)]
    async with system.working(app):
        calls = (method(what) for actor in actors for method in (actor.run, actor.read) for _ in range(4))
        assert {*await asyncio.gather(*calls)} == {"worker 40"}
    for cls in (Plain, Async):
        assert not (await app.rebuild(system.client, cls)).refused
        assert (await app.state(system.client, f"{cls.__name__}/2")).seen == ["worker 40"] * 4
