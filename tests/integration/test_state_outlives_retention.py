"""Retention keeps the newest states, timers, read positions and recent results, also during an upgrade."""

import asyncio
from pathlib import Path

import pytest

from local_system.bare import NEW, PATIENCE_S, BareSystem
from local_system.working import working
from trilogue.actors.protocol.limits import Limits, tuned
from trilogue.client import Client, HistoryTrimmed
from trilogue.client.client import parts_of
from trilogue.client.commit_io.partition_io import PartitionAccess
from trilogue.cluster import App, Context, Event
from trilogue.durable.management import operator_commands

pytestmark = pytest.mark.part("programs")

LOOKS_OFTEN = tuned(retention_look_ms=50, member_grace_ms=500)
KEEPS_NOTHING = NEW._replace(keep_bytes=1, copies=1, min_copies=1)
COMMITS, RESULTS = "$trilogue/commits/shop/cart~0", "$trilogue/results/shop/cart~0"


async def first_available(client: Client, session: str) -> int:
    try:
        return (await client.history(session))[0].seq
    except HistoryTrimmed as trimmed:
        return trimmed.first_available


async def expire_everything(client: Client) -> None:
    """Wait until retention has processed every message that is stored now."""
    seq = (await client.send("filler", b"")).seq
    while await first_available(client, "filler") <= seq:
        await client.send("filler", b"")
        await asyncio.sleep(0.05)


def shop() -> App:
    app = App("shop")

    @app.on("cart")
    def cart(event: Event, ctx: Context) -> None:
        if event.timer:
            ctx.send("reminders", b"%d items" % ctx.state["items"])
            return
        ctx.state["items"] = ctx.state.get("items", 0) + 1
        ctx.send("audit", event.body)
        if event.body == b"last":
            ctx.later(seconds=1, name="remind")

    return app


def test_retention_keeps_the_newest_handler_state_and_deletes_older_states(tmp_path: Path) -> None:
    """It also keeps that state's timer, read positions and recent results."""

    async def work() -> None:
        app = shop()
        async with asyncio.timeout(PATIENCE_S), system.client("ann") as client:
            async with working(system, app):
                for body in (b"first", b"second", b"last"):
                    await app.state(client, "cart", after=await client.send("cart", body))
            await client.read("cart", 2)
            await PartitionAccess(parts_of(client), 0).note(RESULTS, b"a result")
            await asyncio.to_thread(take_over, "session-1", 1, LOOKS_OFTEN)
            await expire_everything(client)
            assert [await first_available(client, one) for one in ("cart", COMMITS, RESULTS)] == [4, 3, 1]
            async with system.client("ann") as other:
                assert (await parts_of(other).positions.load("ann")).of("cart") == 2

            await asyncio.to_thread(take_over, "session-2", 2, tuned(retention_look_ms=50, key_honoured_ms=1_100))
            while await first_available(client, RESULTS) == 1:  # noqa: ASYNC110
                await asyncio.sleep(0.05)
            async with client.subscribe("reminders") as reminders, working(system, app):
                assert (await anext(reminders)).body == b"3 items"
            assert await client.heads(["audit"]) == {"audit": 3}
            assert await operator_commands.remove(client, "shop") == 1
            assert await app.state(client, "cart") == {}

    def take_over(session: str, epoch: int, limits: Limits) -> None:
        system.kill(f"session-{epoch - 1}")
        system.record, system.limits = KEEPS_NOTHING, limits
        system.start(session)
        system.take(session, epoch=epoch)

    with BareSystem(tmp_path, stores=1, sessions=3, record=KEEPS_NOTHING._replace(keep_bytes=0)) as system:
        system.start("store-1", "session-0")
        system.take("session-0")
        asyncio.run(work())
