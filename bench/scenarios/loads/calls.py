"""The actor class that `bench calls` measures, its worker, and the connection to it."""

import asyncio
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass

from trilogue.bench.load.counters import Counters
from trilogue.bench.load.driver import LoadTarget
from trilogue.bench.load.subprocesses import Parent
from trilogue.cluster.app import App
from trilogue.durable.handlers.actor_classes import read_only
from trilogue.durable.workers.worker_thread import WorkerThread

app = App("bench-calls")


@app.actor
@dataclass
class Counter:
    """A durable counter."""

    count: int = 0

    def add(self, amount: int) -> int:
        """Add to the count, and return its new value."""
        self.count += amount
        return self.count

    @read_only
    def value(self) -> int:
        """Return the count."""
        return self.count


async def run_worker(parent: Parent, target: LoadTarget, served: App = app) -> None:
    """Run a worker, as `app.run()` does, until this process is killed or its parent dies. Report the PID once it is ready."""
    worker = WorkerThread(served.group, target.client())
    await asyncio.wrap_future(worker.ready)
    parent.send(os.getpid())
    await parent.receive()


@asynccontextmanager
async def connect(target: LoadTarget) -> AsyncIterator[Counters]:
    """Connect to the counters. Each call builds its own actor reference, as a web server's request handler would."""
    async with target.client() as client:
        yield Counters(lambda name: client.actor(Counter, name).add(1), lambda name: client.actor(Counter, name).value())
