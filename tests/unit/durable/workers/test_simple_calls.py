"""A method without `ctx` takes a shorter path through the worker. Its caller sees no difference to one with `ctx`."""

import asyncio
import contextlib
import decimal
import random
import re
import sys
from contextvars import ContextVar
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any
from unittest import mock

import pytest

from in_process_system import PARTITIONS, in_system
from trilogue import App, CallFailed, Context, DurableList
from trilogue.actors.protocol.ids import partition_of
from trilogue.commits.calls import call_messages
from trilogue.commits.commit import GroupSessionNames
from trilogue.commits.commit_codec import commit_of
from trilogue.durable.workers import worker
from trilogue.durable.workers.rules import dispatcher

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


@app.actor
@dataclass
class Tally:
    count: int = 0
    text: str = ""

    def add(self, amount: int, text: str = "") -> str:
        self.count += 100 // amount
        self.text = text
        return text * amount

    async def remind(self, ctx: Context, other: str) -> str:
        ctx.actor(self).add.schedule(at=datetime(2200, 1, 1, tzinfo=UTC), name="later")(1)
        return await ctx.actor(Tally, other).add(2, "awaited")

    def unschedule(self, ctx: Context) -> None:
        ctx.actor(self).add.unschedule()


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


async def commits_of_random_calls(system, seed, prefix):
    """Return the finished commits of six actors that get calls of all kinds, from a client and from each other."""
    dice, names = random.Random(seed), [f"{prefix}-{letter}" for letter in "abcdef"]
    for _ in range(60):
        name, other = dice.sample(names, 2)
        tally, kind = system.client.actor(Tally, name), dice.random()
        with contextlib.suppress(CallFailed):
            if kind < 0.8:
                await tally.add(dice.randrange(5), "x" * dice.choice([0, 10, 700, 20_000]))
            else:
                await (tally.remind(other) if kind < 0.87 else tally.unschedule())
    sessions = [f"Tally/{name}" for name in names]
    listed = [GroupSessionNames("twins", partition_of(one, PARTITIONS), PARTITIONS).commits(one) for one in sessions]
    messages = [one for name in listed for one in await system.client.history(name, last=1_000)]
    bodies = (re.sub(rb"~\d", b"~0", one.body.replace(prefix.encode(), b"???")) for one in messages)  # Only names may differ.
    commits = (commit for commit in map(commit_of, bodies) if commit.claim is None)
    return [commit._replace(failure_note=commit.failure_note is not None) for commit in commits]  # A note has times.


@pytest.fixture
def equal_causes(monkeypatch):
    """A cause derives from an actor's name and a time, which differ between twins."""
    monkeypatch.setattr(call_messages, "_pack_any_text", lambda _: b"")


@pytest.mark.part("programs")
@pytest.mark.usefixtures("equal_causes")
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize(("module", "name"), [(worker, "run_if_simple"), (dispatcher, "plain_commit_after")])
@in_system
async def test_random_calls_write_the_same_commits_with_and_without_a_short_path(system, module, name, seed):
    short, taken = getattr(module, name), []
    async with system.working(app):
        with mock.patch.object(module, name, lambda *call: taken.append(short(*call)) or taken[-1]):
            with_it = await commits_of_random_calls(system, seed, "yes")
        with mock.patch.object(module, name, return_value=None):
            without_it = await commits_of_random_calls(system, seed, "not")
    assert sum(one is not None for one in taken) > 5
    assert len(with_it) > 10
    assert with_it == without_it
