"""Real workers lose nothing, although the SessionActors send them only the sessions of their handlers."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import pytest

from in_process_system import System, in_system
from trilogue.actors.protocol.format.wire_messages import MessageType
from trilogue.actors.session.router import MessageRouter
from trilogue.client.client import parts_of
from trilogue.client.commits.partition_io import all_partitions
from trilogue.cluster import App
from trilogue.durable.bookkeeping.checkpoints import checkpoint_of
from trilogue.durable.workers import worker as worker_module
from trilogue.durable.workers.rules.dispatcher import Dispatcher


def app_of(handled: list[tuple[str, int]], *patterns: str) -> App:
    app = App("shop")
    for pattern in patterns:
        app.on(pattern)(lambda message, ctx: handled.append((message.session, message.seq)))
    return app


async def until(condition: Callable[[], object]) -> None:
    while not condition():  # noqa: ASYNC110
        await asyncio.sleep(0.01)


@pytest.fixture
def fed(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The session of each run that the feed has delivered."""
    sessions: list[str] = []
    consume = Dispatcher.consume_feed

    def watched(self, above, upto, runs, *more):
        runs = runs and [*runs]
        sessions.extend(run[1] for run in runs or ())
        consume(self, above, upto, runs, *more)

    monkeypatch.setattr(Dispatcher, "consume_feed", watched)
    return sessions


async def start_feeds(system: System, handled: list[tuple[str, int]]) -> None:
    """Return when the worker follows each partition's feed."""
    for k in range(8):
        await system.client.send(f"order/{k}", b"")
    await until(lambda: len(handled) == 8)


@in_system
async def test_unwanted_messages_do_not_reach_a_worker_but_its_checkpoints_pass_them(system: System, fed) -> None:
    async with system.working(app_of(handled := [], "order/*")):
        await start_feeds(system, handled)
        await asyncio.sleep(10)
        for k in range(8):
            await system.client.send(f"chat/{k}", b"")
        partitions = await all_partitions(parts_of(system.client), "shop")
        ends = [await access.committed() for access, _ in partitions]
        for (access, names), upto in zip(partitions, ends, strict=True):
            while checkpoint_of((await access.newest([names.checkpoints]))[0][1], 0).frame < upto:  # noqa: ASYNC110
                await asyncio.sleep(0.5)
        await system.client.send("order/last", b"")
        await until(lambda: ("order/last", 1) in handled)
    assert "order/last" in fed
    assert [session for session in fed if not session.startswith("order/")] == []


@in_system
async def test_a_deploy_with_a_new_handler_gets_the_messages_that_the_old_worker_was_spared(system: System) -> None:
    async with system.working(app_of(old := [], "order/*"), 0, 2) as old_worker:
        await start_feeds(system, old)
        for k in range(8):
            await system.client.send(f"chat/{k}", b"")
        await asyncio.sleep(10)
        async with system.working(app_of(new := [], "order/*", "chat/*"), 1, 2):
            for k in range(8):
                await system.client.send(f"chat/{k}", b"")
            old_worker.cancel()
            await until(lambda: len(new) >= 16)
    assert sorted(new) == [(f"chat/{k}", seq) for k in range(8) for seq in (1, 2)]


@in_system
async def test_added_partitions_filter_their_feeds_too(system: System, fed) -> None:
    async with system.working(app_of(handled := [], "order/*")):
        await start_feeds(system, handled)
        await system.divide(4)
        for count in (16, 24):
            for k in range(8):
                await system.client.send(f"chat/{k}", b"")
                await system.client.send(f"order/{k}", b"")
            await until(lambda count=count: len(handled) >= count)
    assert sorted(handled) == [(f"order/{k}", seq) for k in range(8) for seq in (1, 2, 3)]
    assert [session for session in fed if session.startswith("chat/")] == []


@in_system
async def test_a_session_actor_that_is_too_old_gets_no_patterns_and_sends_everything(system: System, fed) -> None:
    lengths: set[int] = set()

    def note(connection, message):
        if message[0] == MessageType.FEED:
            lengths.add(len(message))

    for actor in system.session_actors:
        router: MessageRouter = actor._router
        router.observer = note
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(worker_module, "FEED_FILTERS_SINCE", 1000)
        async with system.working(app_of(handled := [], "order/*")):
            await start_feeds(system, handled)
            await system.client.send("chat/1", b"")
            await until(lambda: "chat/1" in fed)
    assert (lengths, len(handled)) == ({7}, 8)
