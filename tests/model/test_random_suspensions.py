"""A random call ends as it does without suspensions, and no later, between whichever two callbacks its worker tries one.

Each wait of a plan ends at a time of its own, so the plan has one right history. Several calls follow it at once, and compete
for their class's only permit.
"""

import asyncio
import itertools
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from random import Random
from typing import NamedTuple

import pytest

from sizes import full_size
from trilogue import App, CallFailed, Context, RetryPolicy, retried, signal_queue
from trilogue.durable.workers.calls.call_tasks import RunningCalls
from trilogue.durable.workers.calls.call_waits import Suspensions
from trilogue.testing import TestSystem

CI_SEEDS = (*range(9), 62)  # The last one replays a deeply nested join.
CALLS = 3
HOUR_S = 3600
YEAR_S = 365 * 24 * HOUR_S
WORK_ITERATIONS = 40  # A step keeps the permit for this many iterations of the event loop.
LEAVES = "sleep", "receive", "step"
JOINS = "sequence", "gather", "nested", "group", "race", "failure", "reminder", "undone"

app = App("suspensions")
# A stopped `gather` leaves the tasks beside it running.
pytestmark = pytest.mark.part("gate")


class Part(NamedTuple):
    kind: str
    name: str
    delay_s: float
    depth: int
    parts: tuple[Part, ...] = ()

    def all(self):
        return [self, *(one for part in self.parts for one in part.all())]


def plan_of(seed):
    random, names = Random(seed), map(str, itertools.count())

    def part(levels):
        kind = random.choice(JOINS if levels else LEAVES)
        parts = tuple(part(random.randrange(levels)) for _ in range(2 if levels else 0))
        return Part(kind, next(names), random.uniform(1, 2 * HOUR_S), random.randint(1, 9), parts)

    return part(3)


@dataclass
class World:
    plan: Part
    system: TestSystem
    random: Random | None  # It decides when suspensions are tried. Without it, none is.
    history: list = field(default_factory=list)
    countdowns: dict = field(default_factory=dict)  # By session: the callbacks until the tries begin.
    calls: RunningCalls | None = None
    loop: asyncio.AbstractEventLoop | None = None
    suspensions: int = 0

    def stirred(self, session):
        """A call that is tried all the time would never be in memory when something happens to it."""
        if self.random is not None:
            self.countdowns[session] = self.random.choice([0, 0, self.random.randrange(30), -1, -1])

    def between_callbacks(self, look):
        running = self.calls._table.running
        for handled, one in [*running.items()]:
            if (left := self.countdowns.get(handled.session, -1)) > 0:
                self.countdowns[handled.session] -= 1
            elif left == 0:
                look(self.calls.suspensions, one, 0)
                self.suspensions += handled not in running


world: World


async def work(id, name):
    for _ in range(WORK_ITERATIONS):
        await asyncio.sleep(0)
    world.history.append((world.system.now, id, name))


async def cancel(*tasks):
    for task in tasks:
        if not task.cancelling():
            task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


async def fail_after(ctx, part):
    await follow(ctx, part)
    raise LookupError(part.name)


async def follow(ctx, part):
    try:
        await (wait(ctx, part) if part.kind in LEAVES else join(ctx, part, *part.parts))
    finally:
        world.stirred(ctx.session)


async def wait(ctx, part):
    await ctx.sleep(part.name, part.delay_s)
    if part.kind == "receive":
        await ctx.receive(part.name, timeout=3 * part.delay_s if part.depth % 2 else None)
    elif part.kind == "step":
        await ctx.once(part.name, work, ctx.id, part.name)


async def join(ctx, part, first, second):
    def start(one, how=follow):
        return asyncio.create_task(how(ctx, one))

    match part.kind:
        case "sequence":
            await follow(ctx, first)
            await follow(ctx, second)
        case "gather":
            await asyncio.gather(start(first), start(second))
        case "group":
            async with asyncio.TaskGroup() as group:
                group.create_task(follow(ctx, first))
                group.create_task(follow(ctx, second))
        case "nested" | "failure":
            joined = start(first, fail_after if part.kind == "failure" else follow)
            other = start(second)
            for _ in range(part.depth):
                joined = asyncio.gather(joined)
            with suppress(LookupError):
                await (asyncio.gather(joined, other) if part.kind == "failure" else joined)
            await ctx.once(part.name, work, ctx.id, part.name)
            await other
        case "race":
            tasks = start(first), start(second)
            try:
                await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            except asyncio.CancelledError:
                await cancel(*tasks)
                raise
            await cancel(*tasks)
        case "reminder":
            reminder = asyncio.create_task(ctx.sleep(part.name, YEAR_S))
            await follow(ctx, first)
            for _ in range(part.depth):
                await asyncio.sleep(0)
            await cancel(reminder)
            await follow(ctx, second)
        case "undone":
            try:
                await follow(ctx, first)
                await follow(ctx, second)
            except asyncio.CancelledError:
                await ctx.once(part.name, work, ctx.id, f"undo {part.name}")
                if part.depth % 2:
                    await ctx.sleep(part.name, part.delay_s / 500)  # A stopped call in memory slows the virtual clock.
                raise


@app.actor(concurrency=1)
@dataclass
class Subject:
    @retried(RetryPolicy(attempts=1))  # Without a timeout, which would count the waits in memory.
    @signal_queue("*")
    async def run(self, ctx: Context, has_bystander: bool) -> None:
        bystanders = [asyncio.create_task(ctx.sleep("bystander", YEAR_S)) for _ in range(has_bystander)]
        await follow(ctx, world.plan)
        await cancel(*bystanders)
        await ctx.once("end", work, ctx.id, "end")


@pytest.fixture(autouse=True)
def _only_the_world_suspends(monkeypatch):
    look, run, start, signalled = Suspensions.look, asyncio.Handle._run, RunningCalls.start, RunningCalls.signalled

    def run_and_try(handle):
        run(handle)
        if world.loop is handle._loop:
            world.between_callbacks(look)

    def note_start(calls, effect, *arguments):
        start(calls, effect, *arguments)
        world.calls, world.loop = calls, asyncio.get_running_loop()
        world.stirred(effect.handled.session)

    def note_signal(calls, handled):
        signalled(calls, handled)
        world.stirred(handled.session)

    monkeypatch.setitem(globals(), "world", World(None, None, None))
    monkeypatch.setattr(Suspensions, "look", lambda *_: None)
    monkeypatch.setattr(asyncio.Handle, "_run", run_and_try)
    monkeypatch.setattr(RunningCalls, "start", note_start)
    monkeypatch.setattr(RunningCalls, "signalled", note_signal)


def inputs_of(seed):
    """Return the times of the signals, and of a stop, whose name is None."""
    random = Random(f"inputs {seed}")
    inputs = [(random.uniform(0, 6 * HOUR_S), part.name) for part in plan_of(seed).all() if part.kind == "receive"]
    return sorted(inputs + [(random.uniform(0, 3 * HOUR_S), None)] * (seed % 2))


def outcome_of(handle):
    try:
        return handle.result() or "returned" if handle.done() else "unfinished"
    except CallFailed as error:
        return error.type_name


def history_of(seed, random):
    """Return when each step has run, and the outcomes after each input and at the end."""
    global world
    outcomes, now_s = [], 0
    with TestSystem(app, partitions=1, timeout_s=60) as system, ThreadPoolExecutor(CALLS) as threads:
        world, began = World(plan_of(seed), system, random), system.now
        handles = [system.client.actor(Subject, id).run.start(seed % 4 < 2) for id in range(CALLS)]
        for at_s, name in inputs_of(seed):
            system.advance(at_s - now_s)
            now_s = at_s
            [*threads.map(lambda one, name=name: one.signal(name) if name else one.cancel(running=True), handles)]
            system.settle()
            outcomes.append([*map(outcome_of, handles)])
        system.advance(days=2)
        outcomes.append([*map(outcome_of, handles)])
    return sorted((at - began, id, name) for at, id, name in world.history), outcomes


@pytest.mark.parametrize("seeds", [CI_SEEDS, full_size(range(9, 300))], ids=["few", "many"])
def test_no_suspension_changes_or_delays_what_a_call_does(seeds):
    suspensions = 0
    for seed in seeds:
        steps, outcomes = history_of(seed, None)
        assert "unfinished" not in outcomes[-1], f"seed {seed}"
        assert history_of(seed, Random(seed)) == (steps, outcomes), f"seed {seed}: {plan_of(seed)}"
        suspensions += world.suspensions
    assert suspensions > len(seeds)


def test_the_seeds_of_ci_use_every_kind_of_part():
    assert {part.kind for seed in CI_SEEDS for part in plan_of(seed).all()} == {*LEAVES, *JOINS}
