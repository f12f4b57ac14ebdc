"""The actor class of the workload `growing-chat`, its worker, and the connection to it."""

import asyncio
import time
from collections.abc import AsyncIterator
from concurrent.futures import Future
from contextlib import ExitStack, asynccontextmanager
from dataclasses import dataclass, field

from trilogue.actors.protocol.errors import Unavailable
from trilogue.bench import limits
from trilogue.bench.load.chats import PAGE_TURNS, RECENT_TURNS, Chats, Turn
from trilogue.bench.load.driver import LoadTarget
from trilogue.bench.load.subprocesses import BenchSubprocess, Parent
from trilogue.client import DurableList
from trilogue.cluster.app import App
from trilogue.durable.handlers.actor_classes import read_only
from trilogue.durable.workers.worker_thread import WorkerThread

app = App("bench-growing-chat")


@app.actor
@dataclass
class Chat:
    """A chat that keeps all its turns."""

    turns: DurableList[Turn] = field(default_factory=DurableList)

    def say(self, turn: Turn) -> list[Turn]:
        """Append a turn, and return the last ones."""
        self.turns.append(turn)
        return self.turns[-RECENT_TURNS:]

    @read_only
    def page(self, first: int) -> list[Turn]:
        """Return the turns from the position `first`."""
        return self.turns[first : first + PAGE_TURNS]


async def run_worker(parent: Parent, target: LoadTarget) -> None:
    """Run a worker until this process is killed or its parent dies. Report the monotonic time in ns at which it was ready."""
    worker = WorkerThread(app.group, target.client())

    def report(ready: Future[None]) -> None:  # Runs in the worker's thread, so the time precedes all its work.
        if ready.exception() is None:
            parent.send(time.monotonic_ns())

    worker.ready.add_done_callback(report)
    await asyncio.wrap_future(worker.ready)
    await parent.receive()


@asynccontextmanager
async def connect(target: LoadTarget) -> AsyncIterator[Chats]:
    """Start a worker in a process of its own, and connect to its chats."""
    with ExitStack() as running:

        async def replace_worker() -> int:
            running.close()  # SIGKILL
            worker = running.enter_context(BenchSubprocess(run_worker, target))
            ready_ns: int | None = await asyncio.to_thread(next, worker.reports(limits.STUCK_S), None)
            if ready_ns is None:
                raise Unavailable(f"the worker was not ready within {limits.STUCK_S:.0f} s")
            return ready_ns

        await replace_worker()
        async with target.client() as client:
            yield Chats(
                say=lambda name, turn: client.actor(Chat, name).say(turn),
                page=lambda name, first: client.actor(Chat, name).page(first),
                replace_worker=replace_worker,
            )
