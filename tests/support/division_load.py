"""Load that runs while an in-process system is divided."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from itertools import count

import pytest

from in_process_system import System

each_growth = pytest.mark.parametrize("counts", [(6,), (4, 8)], ids=["once", "twice"])
SESSIONS = [f"s-{number:02d}" for number in range(24)]


async def until(condition: Callable[[], object]) -> None:
    while not condition():  # noqa: ASYNC110
        await asyncio.sleep(0.005)


async def under_load(system: System, counts: Sequence[int], *steps: Callable[[int], Awaitable[object]]) -> list[int]:
    """Call each step with 0, 1, 2, … before, during and after each division. Return how often each was called.

    The steps are at different stages when a division interrupts them, because they yield to the loop between their calls.
    """
    done, is_over = [0] * len(steps), False

    async def repeat(at: int) -> None:
        for number in count():
            if is_over:
                return
            await steps[at](number)
            done[at] += 1
            await asyncio.sleep(0.01 if (number + at) % 2 == 0 else 0)

    async def all_advance() -> None:
        before = [*done]
        await until(lambda: all(now >= then + 2 for now, then in zip(done, before, strict=True)))

    async with asyncio.TaskGroup() as group:
        for at in range(len(steps)):
            group.create_task(repeat(at))
        for partitions in counts:
            await all_advance()
            await system.divide(partitions)
        await all_advance()
        is_over = True
    return done


def numbers(count: int) -> list[bytes]:
    return [b"%d" % number for number in range(count)]
