"""A worker that starts during an outage waits for the system, and can be stopped meanwhile."""

import asyncio

import pytest

from in_process_system import System, in_system
from trilogue.actors.protocol.delivery.feeds import WorkerSlot
from trilogue.client import Unavailable
from trilogue.client.commit_io.partition_io import PartitionAccess
from trilogue.cluster import App
from trilogue.durable.workers.worker import HandlerWorker

app = App("late")


@app.on("*")
def note(event, ctx):
    ctx.state["seq"] = event.seq


def begin_outage(monkeypatch):
    async def unavailable(*_):
        raise Unavailable("no store responds")

    monkeypatch.setattr(PartitionAccess, "newest", unavailable)


@pytest.mark.part("programs")
@in_system
async def test_a_worker_that_starts_during_an_outage_works_afterwards(system: System, caplog) -> None:
    ack = await system.client.send("s", b"")
    with pytest.MonkeyPatch.context() as patch:
        begin_outage(patch)
        asyncio.get_running_loop().call_later(120, patch.undo)
        async with asyncio.timeout(200), system.working(app):
            assert await app.state(system.client, "s", after=ack) == {"seq": 1}
    assert caplog.text.count("the worker waits for the system") == 1


@pytest.mark.part("programs")
@in_system
async def test_a_worker_can_be_stopped_while_it_waits_for_the_system(system: System) -> None:
    worker, ready = HandlerWorker(app.group, system.client, WorkerSlot("late", "w", 0, 1)), []
    asyncio.get_running_loop().call_later(60, worker.stop)
    with pytest.MonkeyPatch.context() as patch:
        begin_outage(patch)
        await worker.run(lambda: ready.append(True))
    assert ready == []
