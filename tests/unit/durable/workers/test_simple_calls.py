"""A method without `ctx` takes a shorter path through the worker. Its caller sees no difference to one with `ctx`."""

import asyncio
import decimal
import sys
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any

import pytest

from in_process_system import in_system
from trilogue import App, CallFailed, Context, DurableList

app = App("twins")
variable = ContextVar("variable", default=0)
runs = []
ACTIONS = {
    "returns": lambda twin: {"count": twin.count},
    "raises": lambda _: 1 / 0,
    "exits": lambda _: sys.exit(3),
    "returns an awaitable": lambda _: asyncio.Future(),
    "returns more than a commit": lambda _: bytes(1 << 20),
    "returns what cannot be stored": lambda _: sys,
    "keeps more than a commit": lambda twin: setattr(twin, "value", bytes(1 << 20)),
    "keeps much": lambda twin: setattr(twin, "value", bytes(600_000)),
    "keeps what cannot be stored": lambda twin: setattr(twin, "value", sys),
    "grows": lambda twin: twin.items.extend([bytes(1_000)] * 2_000),
    "sets variables": lambda _: variable.set(1) and setattr(decimal.getcontext(), "prec", 3),
}


@app.actor
@dataclass
class Twin:
    count: int = 0
    value: Any = None
    items: DurableList[bytes] = field(default_factory=DurableList)

    def short(self, action: str) -> Any:
        runs.append(action)
        self.count += 1
        return ACTIONS[action](self)

    def long(self, ctx: Context, action: str) -> Any:
        return self.short(action)

    def look(self) -> Any:
        return self.count, len(self.value or ""), len(self.items), variable.get(), decimal.getcontext().prec


@pytest.mark.parametrize("action", ACTIONS)
@in_system
async def test_the_outcome_and_the_state_are_the_same_and_the_method_runs_once(system, action):
    async def seen_with(method):
        twin = system.client.actor(Twin, method)
        try:
            outcome = await getattr(twin, method)(action)
        except CallFailed as error:
            outcome = str(error).replace(method, "")
        return outcome, await twin.look()

    runs.clear()
    async with system.working(app):
        assert await seen_with("long") == await seen_with("short")
    assert runs == [action] * 2
