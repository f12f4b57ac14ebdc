"""A method that is not async runs in the worker's event loop, but in none of the worker's tasks."""

import asyncio
from dataclasses import dataclass

import pytest

from in_process_system import in_system
from trilogue.client import CallFailed
from trilogue.cluster import App

app = App("inline")


@app.actor
@dataclass
class Canceller:
    calls: int = 0

    def cancel(self) -> int:
        if (task := asyncio.current_task()) is not None:
            task.cancel()
        self.calls += 1
        return self.calls

    def zeros(self, count: int) -> bytes:
        return bytes(count)


@in_system
async def test_a_method_that_cancels_the_current_task_does_not_stop_its_worker(system):
    async with system.working(app):
        assert [await system.client.actor(Canceller, "a").cancel() for _ in range(5)] == [1, 2, 3, 4, 5]


@pytest.mark.part("programs")
@in_system
async def test_a_result_that_is_too_large_gets_no_advice_about_the_state(system):
    async with system.working(app):
        with pytest.raises(
            CallFailed, match=r"the result of .* would take 70,000,\d+ bytes .* limit is 64 MiB: .* use its path(\n|$)"
        ):
            await system.client.actor(Canceller, "a").zeros(70_000_000)
