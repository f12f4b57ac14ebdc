"""A method that is not async runs in the worker's event loop, but in none of the worker's tasks."""

import asyncio
from dataclasses import dataclass

from in_process_system import in_system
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


@in_system
async def test_a_method_that_cancels_the_current_task_does_not_stop_its_worker(system):
    async with system.working(app):
        assert [await system.client.actor(Canceller, "a").cancel() for _ in range(5)] == [1, 2, 3, 4, 5]
