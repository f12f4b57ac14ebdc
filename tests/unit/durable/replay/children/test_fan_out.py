"""A `gather` that is larger than a commit leaves in turns: each call once, and in order."""

import asyncio
from dataclasses import dataclass, field

import pytest

from trilogue import App, CallFailed, Context, RetryPolicy, retried
from trilogue.testing import TestSystem, at_every_crash_point

pytestmark = pytest.mark.real_clock

app = App("job")


@app.actor
@dataclass
class Shelf:
    numbers: list[int] = field(default_factory=list)

    def add(self, number: int, text: str) -> int:
        self.numbers.append(number)
        return len(text)

    def double(self, number: int) -> int:
        return 2 * number


@app.actor
@dataclass
class Job:
    @retried(RetryPolicy(attempts=1))
    async def run(self, ctx: Context, sizes: list[int], shelves: int) -> list[int | str]:
        calls = [ctx.actor(Shelf, k % shelves).add(k, "x" * size) for k, size in enumerate(sizes)]
        outcomes = await asyncio.gather(*calls, return_exceptions=True)
        return [one if isinstance(one, int) else str(one) for one in outcomes]

    async def double(self, ctx: Context, count: int) -> int:
        return sum(await asyncio.gather(*(ctx.actor(Shelf, k % 9).double(k) for k in range(count))))

    async def regret(self, ctx: Context) -> int:
        tasks = [asyncio.create_task(ctx.actor(Shelf, 0).add(k, "x" * 600_000)) for k in range(6)]
        for _ in range(3):
            await asyncio.sleep(0)
        for task in tasks[1:-1]:  # The first has left, so its stop would race with it.
            task.cancel()
        await tasks[0]
        return await tasks[-1]

    def scatter(self, ctx: Context, count: int, size: int) -> None:
        for k in range(count):
            ctx.actor(Shelf, 0).add.send(k, "x" * size)


def numbers_on(system, shelf):
    return app.state(system.client, f"Shelf/{shelf}").numbers


@pytest.mark.part("programs")
def test_more_calls_or_bytes_than_a_commit_holds():
    with TestSystem(app) as system:
        assert system.client.actor(Job, "many").double(4_500) == 4_500 * 4_499
        assert system.client.actor(Job, "large").run([4_000] * 700, 7) == [4_000] * 700
        assert numbers_on(system, 3) == [*range(3, 700, 7)]


@pytest.fixture
def system():
    with TestSystem(app) as system:
        yield system


@pytest.mark.part("programs")
@at_every_crash_point
def test_calls_in_several_turns_count_once_through_every_crash(system):
    assert system.client.actor(Job, "1").run([400_000] * 5, 1) == [400_000] * 5
    assert numbers_on(system, 0) == [0, 1, 2, 3, 4]


def test_a_call_that_no_commit_can_hold_keeps_its_place():
    with TestSystem(app) as system:
        assert system.client.actor(Job, "1").run([1, 1_000_000, 2], 1) == [1, 1_000_000, 2]
        assert numbers_on(system, 0) == [0, 1, 2]


def test_a_call_that_is_cancelled_before_its_turn_never_leaves():
    with TestSystem(app) as system:
        assert system.client.actor(Job, "1").regret() == 600_000
        assert numbers_on(system, 0) == [0, 5]


@pytest.mark.parametrize(("count", "size"), [(5_000, 1), (4_000, 220)])
def test_too_many_one_way_calls_get_advice_that_an_actor_can_follow(count, size):
    with TestSystem(app) as system, pytest.raises(CallFailed, match=r"await the calls with asyncio\.gather"):
        system.client.actor(Job, "1").scatter(count, size)
