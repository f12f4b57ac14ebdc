"""A call writes the same commits whenever its attempt builds its parts: at its start, on first use, or at any moment between.

Each random method begins with steps in a row, and continues with what needs those parts.
"""

import asyncio
import contextlib
import inspect
import re
from collections import Counter
from dataclasses import dataclass, field
from functools import partial, wraps
from random import Random

import msgpack
import pytest
from lone_call import LoneCall

from sizes import full_size
from source_patches import patched
from trilogue.cluster import App, Context, signal_queue
from trilogue.commits.long_calls import CallSignal, stop_of
from trilogue.durable.replay.attempt import Attempt

pytestmark = pytest.mark.part("gate")

CI_SEEDS = range(22)
AT_START, ON_FIRST_USE = 1, 0
EXPECTED_ERRORS = re.compile("Declined|was already used|was stopped")  # Any other would end all variants alike.

app = App("straight")


class Declined(Exception):
    pass


@dataclass
class Script:
    """The parts of one method, and the outside world of its call."""

    parts: list
    runs: Counter = field(default_factory=Counter)

    async def work(self, name, duration_s=0.5):
        self.runs[name] += 1
        await asyncio.sleep(duration_s)
        return name

    async def decline_once(self, name):
        await self.work(name)
        if self.runs[name] == 1:
            raise Declined(name)


@app.resource
def outside():
    raise NotImplementedError("each run passes its own Script")


@app.actor
@dataclass
class Other:
    def note(self, name: str) -> int:
        raise NotImplementedError("the host gives the outcomes")


@app.actor
@dataclass
class Subject:
    @signal_queue("go")
    async def run(self, ctx: Context) -> list[str]:
        script = ctx.resource(outside)
        try:
            return [repr(await part(ctx, script, f"{part.__name__} {number}")) for number, part in enumerate(script.parts)]
        except asyncio.CancelledError:
            await ctx.once("undo", script.work, "undo")
            raise


async def echo(value):
    return value


# ---------------------------------------------------------------------- the parts that leave an attempt straight


async def step(ctx, script, name):
    return await ctx.once(name, script.work, name)


async def bare_step(ctx, script, name):
    return await ctx.once(name, echo, name)


async def plain_step(ctx, script, name):
    return await ctx.once(name, dict, key=name)


async def changing_step(ctx, script, name):
    return await ctx.once(name, list.append, [], name)


async def large_step(ctx, script, name):
    return len(await ctx.once(name, echo, name * 3_000))


async def drawing_step(ctx, script, name):
    return await ctx.once(name, echo, ctx.random.random())


async def step_in_except(ctx, script, name):
    try:
        raise Declined
    except Declined:
        return await step(ctx, script, name)


async def send(ctx, script, name):
    ctx.actor(Other, "b").note.send(name)
    return await step(ctx, script, name)


# ---------------------------------------------------------------------- the others


async def task(ctx, script, name):
    beside = asyncio.create_task(plain_step(ctx, script, f"{name} beside"))
    return await step(ctx, script, name), await beside


async def gather(ctx, script, name):
    return await asyncio.gather(*(part(ctx, script, f"{name} {part.__name__}") for part in (step, bare_step, child)))


async def task_group(ctx, script, name):
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(step(ctx, script, f"{name} {number}")) for number in range(2)]
    return [one.result() for one in tasks]


async def timeout(ctx, script, name):
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(1.1):
            await step(ctx, script, name)
            await ctx.once(f"{name} slow", script.work, name, 5)
    return await bare_step(ctx, script, f"{name} afterwards")


async def wait_for(ctx, script, name):
    with contextlib.suppress(TimeoutError):
        return await asyncio.wait_for(step(ctx, script, name), 0.6)


async def pause(ctx, script, name):
    await asyncio.sleep(6)
    return await step(ctx, script, name)


async def sleep(ctx, script, name):
    await ctx.sleep(name, 2)
    return ctx.now


async def receive(ctx, script, name):
    return await ctx.receive("go", int, timeout=3)


async def child(ctx, script, name):
    return await ctx.actor(Other, "a").note(name)


async def caught_failure(ctx, script, name):
    try:
        return await ctx.once(name, script.decline_once, name)
    except Declined:
        return await step(ctx, script, f"{name} instead")


async def failure(ctx, script, name):
    return await ctx.once(name, script.decline_once, name)


async def repetition(ctx, script, name):
    """The last name is refused, also if its first use was in the straight part."""
    return [await bare_step(ctx, script, one) for one in (name, f"{name} between", name)]


async def send_before_child(ctx, script, name):
    results = [await bare_step(ctx, script, one) for one in (name, f"{name} again")]
    ctx.actor(Other, "b").note.send(name)
    return results, await child(ctx, script, name)


async def nested_steps(ctx, script, name):
    return await ctx.once(name, step, ctx, script, f"{name} inner")


async def tasks_in_step(ctx, script, name):
    async def work():
        return await asyncio.gather(*(step(ctx, script, f"{name} {number}") for number in range(2)))

    return await ctx.once(name, work)


STRAIGHT = [step, bare_step, plain_step, changing_step, large_step, drawing_step, step_in_except, send]
OTHERS = [task, gather, task_group, timeout, wait_for, pause, sleep, receive, child, caught_failure, failure, send_before_child]
OTHERS += nested_steps, tasks_in_step, repetition


def run(seed, crash_at=0, on_point=lambda: None):
    """Run the seed's method. Consecutive seeds cover all first uses of the parts, first without a stop, and then with one."""
    random = Random(seed)
    parts = [*random.choices(STRAIGHT, k=random.randint(1, 3)), OTHERS[seed % len(OTHERS)]]
    parts += random.choices(STRAIGHT + OTHERS, k=random.randint(0, 2))
    # A call must not wait while it holds a send.
    parts = [step if part is send and {sleep, receive} & {*parts[at:]} else part for at, part in enumerate(parts)]
    signals = [(random.uniform(0.1, 5), CallSignal(1, "go", b"token", msgpack.packb(seed)))]
    if seed // len(OTHERS) % 2:
        signals.append((random.uniform(0.1, 2.5), stop_of(1)))
    call = LoneCall(app.group, "Subject/1", {outside: Script(parts)}, signals, crash_at, on_point)
    reports = call.run()
    failures = [one[-1] for one in reports if isinstance(one, tuple) and one[-1]]
    assert all(EXPECTED_ERRORS.search(one) for one in failures), f"seed {seed}: {failures}"
    return reports, call.points


class Builder:
    """Builds the parts of each attempt at its moment number `at`. The moments surround all that the attempt and its host do."""

    def __init__(self, monkeypatch):
        self.attempt, self.at, self.moments, self.straight_moments = None, ON_FIRST_USE, 0, 0
        for name, method in inspect.getmembers(Attempt, inspect.isfunction):
            if not name.startswith("_") and name != "build_parts" and not inspect.iscoroutinefunction(method):
                monkeypatch.setattr(Attempt, name, self._between_moments(method))
        monkeypatch.setattr(Attempt, "__init__", self._noting(Attempt.__init__))

    def _noting(self, initialize):
        def initialize_and_note(attempt, *arguments, **options):
            initialize(attempt, *arguments, **options)
            self.attempt, self.moments = attempt, 0
            self.pass_moment()

        return initialize_and_note

    def _between_moments(self, method):
        @wraps(method)
        def call(*arguments, **options):
            self.pass_moment()
            result = method(*arguments, **options)
            self.pass_moment()
            return result

        return call

    def pass_moment(self):
        if self.attempt is not None and self.attempt.is_straight:
            self.moments += 1
            self.straight_moments = max(self.straight_moments, self.moments)
            if self.moments == self.at:
                self.attempt.build_parts()

    def run(self, seed, crash_at, at):
        self.attempt, self.at, self.straight_moments = None, at, 0
        return run(seed, crash_at, self.pass_moment)


def check(builder, seed):
    """Try every moment without a crash. With each crash, try the first use, and one random moment before it."""
    random, compared = Random(seed), partial(builder.run, seed)
    expected = _, points = compared(0, AT_START)
    assert compared(0, ON_FIRST_USE) == expected, f"seed {seed}, on first use"
    moments = builder.straight_moments
    for at in range(2, moments + 1):
        assert compared(0, at) == expected, f"seed {seed}, at moment {at}"
    for crash_at in range(1, points + 1):
        expected = compared(crash_at, AT_START)
        for at in ON_FIRST_USE, random.randint(1, moments):
            assert compared(crash_at, at) == expected, f"seed {seed}, with a crash at point {crash_at}, at moment {at}"
    return moments


@pytest.fixture
def builder(monkeypatch):
    app.group.prepare()
    return Builder(monkeypatch)


@pytest.mark.part("programs")
@pytest.mark.parametrize("seeds", [CI_SEEDS, full_size(range(22, 250))], ids=str)
def test_a_call_writes_the_same_commits_whenever_its_parts_are_built(builder, seeds):
    moments = [check(builder, seed) for seed in seeds]
    assert sum(moments) > 20 * len(seeds)


def test_steps_in_a_row_build_no_parts(builder):
    call = LoneCall(app.group, "Subject/1", {outside: Script(STRAIGHT)}, [])
    *_, (_, cursor, *_) = call.run()
    assert cursor == 1
    assert builder.attempt.is_straight


@pytest.mark.long
@pytest.mark.parametrize(
    ("seed", "right", "wrong"),
    [
        (19, "order.enqueue(step, step.entry)", "pass"),
        (15, "journal.in_order() if is_replay else ()", "journal.in_order()"),
    ],
)
def test_parts_that_misread_the_straight_past_are_detected(builder, seed, right, wrong):
    with patched(Attempt, "build_parts", [(right, wrong)]), pytest.raises(AssertionError, match=r"^seed"):
        check(builder, seed)
