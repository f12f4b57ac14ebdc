"""A deleted session stays usable through failovers and restarts, and a deletion is safe during an upgrade."""

import asyncio
from pathlib import Path

from local_system.bare import NEW, PATIENCE_S, TOKEN, BareSystem
from local_system.working import working
from trilogue.client import Prefix, SyncClient
from trilogue.cluster import App, Context, Event
from unread import numbers_of

ONE_COPY = NEW._replace(copies=1, min_copies=1)


def client_of(system: BareSystem) -> SyncClient:
    return SyncClient("ann", address=",".join(system.addresses), token=TOKEN, connect_timeout_s=PATIENCE_S)


def forget_the_first_of_two_messages(system: BareSystem) -> None:
    app = App("g")

    @app.on("s")
    def handle(event: Event, ctx: Context) -> None:
        if event.seq == 1:
            ctx.forget()

    async def work() -> None:
        async with asyncio.timeout(PATIENCE_S), system.client("ann") as client:
            acks = await client.send_batch("s", [b"forgotten", b"waiting"])
            async with working(system, app):
                await app.state(client, "s", after=acks[-1])

    asyncio.run(work())


def test_a_new_writer_knows_what_was_deleted(tmp_path: Path) -> None:
    with BareSystem(tmp_path, stores=1, sessions=2, record=ONE_COPY) as system:
        system.start("store-1", *system.sessions)
        system.take("session-0")
        forget_the_first_of_two_messages(system)
        with client_of(system) as client:
            client.read("t", 0, member="reader")
            client.send("t", b"old", key="free")
            client.send("t", b"old", key="taken again")
            client.delete("t")
            client.send("t", b"new", key="taken again")
            system.kill("session-0")
            system.restart("store-1")
            system.take("session-1", epoch=1)
            assert numbers_of(client.unread_counts("reader", read=[Prefix("")])) == {"t": 1}
            acks = client.send("t", b"new", key="taken again"), client.send("t", b"old", key="free")
            assert [(ack.seq, ack.duplicate) for ack in acks] == [(3, True), (4, False)]
            assert [one.seq for one in client.history("t")] == client.table("t")["seq"].to_pylist() == [3, 4]
            assert next(client.subscribe("s")).body == b"waiting"
