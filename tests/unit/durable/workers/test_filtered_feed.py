"""Real workers lose nothing, although the SessionActors send them only the sessions of their handlers."""

import asyncio
import contextlib
from dataclasses import replace

import pytest

from handling import until
from in_process_system import System, in_system
from trilogue.client.client import parts_of
from trilogue.client.commit_io.partition_io import all_partitions
from trilogue.cluster import App
from trilogue.durable.bookkeeping.checkpoints import checkpoint_of
from trilogue.durable.workers.rules.dispatcher import Dispatcher

ORDERS = [f"order/{k}" for k in range(8)]
KEEP_BYTES = 64 * 1024


def app_of(handled: list[tuple[str, int]], *patterns: str, **options) -> App:
    app = App("shop", **options)
    for pattern in patterns:
        app.on(pattern)(lambda message, ctx: handled.append((message.session, message.seq)))
    return app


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


@pytest.mark.part("programs")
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


@pytest.mark.part("programs")
@in_system
async def test_a_deploy_with_a_new_handler_gets_the_messages_that_the_old_worker_was_spared(system: System) -> None:
    async with system.working(app_of(old := [], "order/*"), 0, 2) as old_worker:
        await start_feeds(system, old)
        for k in range(8):
            await system.client.send(f"chat/{k}", b"")
        await asyncio.sleep(10)
        async with system.working(app_of(new := [], "order/*", "chat/*", backfill=["chat/*"]), 1, 2):
            for k in range(8):
                await system.client.send(f"chat/{k}", b"")
            old_worker.cancel()
            await until(lambda: len(new) >= 16)
    assert sorted(new) == [(f"chat/{k}", seq) for k in range(8) for seq in (1, 2)]


@pytest.mark.part("programs")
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


def app_with_timers(fired: list[str], delay_s: float = 1) -> App:
    app = App("shop")

    @app.on("order/*")
    def remind(event, ctx) -> None:
        if event.timer:
            fired.append(event.session)
        else:
            ctx.later(delay_s, name="reminder")

    return app


async def send_to_each(system: System, prefix: str, body: bytes = b"") -> None:
    for k in range(8):
        await system.client.send(f"{prefix}/{k}", body)


@pytest.mark.part("programs")
@in_system
async def test_a_worker_gets_the_alarms_of_its_handlers_whichever_group_its_slot_names(system: System) -> None:
    async with system.working(app_with_timers(fired := []), is_rival=True):
        for count in (8, 16):  # The first alarms may be loaded from the store.
            await send_to_each(system, "order")
            await until(lambda count=count: len(fired) >= count)
    assert sorted(fired) == sorted(ORDERS * 2)


@pytest.mark.part("programs")
@in_system
async def test_timers_and_messages_survive_a_takeover_behind_skipped_runs(system: System, fed) -> None:
    async with system.working(app_with_timers(fired := [], delay_s=3)):
        for count in (8, 16, 24):
            await send_to_each(system, "order")
            await send_to_each(system, "chat")
            await system.take_over()
            await send_to_each(system, "chat")
            await until(lambda count=count: len(fired) >= count)
    assert sorted(fired) == sorted(ORDERS * 3)
    assert "order/0" in fed
    assert [session for session in fed if session.startswith("chat/")] == []


@pytest.mark.part("programs")
@pytest.mark.parametrize("then", ["nothing", "takeover", "restart"])
@in_system
async def test_retention_passes_an_idle_worker_beside_unwanted_messages_and_parks_nothing(system: System, then: str) -> None:
    app = app_of(handled := [], "order/*")
    async with system.working(app) as worker, contextlib.AsyncExitStack() as later:
        await start_feeds(system, handled)
        await asyncio.sleep(10)
        if then == "restart":  # Its checkpoints stay behind the frames that retention deletes.
            worker.cancel()
        for actor in system.session_actors:
            actor._change(replace(actor._config, keep_bytes=KEEP_BYTES))
        ends = [await access.committed() for access, _ in await all_partitions(parts_of(system.client), "shop")]
        while any([(await one.status())["floor"] <= end for one, end in zip(system.session_actors, ends, strict=True)]):
            await send_to_each(system, "chat", bytes(KEEP_BYTES // 8))
            await asyncio.sleep(1)
        assert await system.bodies("order/0") == []
        if then == "takeover":
            await system.take_over()
        elif then == "restart":
            await later.enter_async_context(system.working(app))
        await send_to_each(system, "order")
        await until(lambda: len(handled) >= 16)
        for access, names in await all_partitions(parts_of(system.client), "shop"):
            assert await access.heads([names.parked]) == {names.parked: 0}
    assert sorted(handled) == [(session, seq) for session in ORDERS for seq in (1, 2)]
