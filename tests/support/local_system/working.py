"""A handler worker for a `BareSystem`, in the test's event loop."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import Any

from local_system.bare import BareSystem
from trilogue.actors.protocol.delivery.feeds import WorkerSlot
from trilogue.cluster import App
from trilogue.durable.workers.worker import HandlerWorker


@contextlib.asynccontextmanager
async def working(system: BareSystem, app: App, **options: Any) -> AsyncIterator[None]:
    """Run a new worker inside the block. It starts with nothing in memory."""
    async with system.client("worker", **options) as client, asyncio.TaskGroup() as tasks:
        ready, worker = asyncio.Event(), HandlerWorker(app.group, client, WorkerSlot(app.group.name, "w", 0, 1))
        tasks.create_task(worker.run(ready.set))
        await ready.wait()
        yield
        worker.stop()
