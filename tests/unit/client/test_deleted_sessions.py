"""After each kind of deletion, a session's name is usable again: for keys, unread counts, readers and handlers."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

import pytest

from asgi import AsgiRequest
from in_process_system import TOKEN, System, in_system
from trilogue.cli.operations import messages as commands
from trilogue.client import (
    Client,
    ConflictingKey,
    Forbidden,
    HistoryTrimmed,
    Message,
    NoResult,
    Prefix,
    Rights,
    UnexpectedSeq,
    new_token,
)
from trilogue.cluster import App, Context, Event, RetryPolicy
from trilogue.cluster.gateway import Gateway
from unread import numbers_of

Delete = Callable[[System], Awaitable[object]]


async def over_http(system: System, method: str, path: str) -> AsgiRequest:
    gateway = Gateway(client=system.new_client)
    await gateway.open()
    try:
        return await AsgiRequest(gateway, method, path, member="alice")
    finally:
        await gateway.close()


def forgets_at(seq: int) -> App:
    app = App("g")

    @app.on("s")
    def handle(event: Event, ctx: Context) -> None:
        if event.seq == seq:
            ctx.forget()

    return app


async def by_its_handler(system: System, upto: int = 3) -> None:
    async with system.working(forgets_at(upto)):
        while [one.seq for one in await system.client.history("s", last=100) if one.seq <= upto]:  # noqa: ASYNC110
            await asyncio.sleep(0.01)


each_deletion = pytest.mark.parametrize(
    "delete",
    [
        pytest.param(lambda system: system.client.delete("s"), id="delete"),
        pytest.param(lambda system: system.client.forget("s"), id="forget"),
        pytest.param(lambda system: over_http(system, "DELETE", "stream/s"), id="http"),
        pytest.param(by_its_handler, id="ctx.forget"),
    ],
)


async def tail(system: System, after: int | None) -> list[int]:
    """Return the printed seqs, and a negative number for a notice about trimmed messages."""
    printed: list[int] = []

    def print_page(page: list[Message]) -> None:
        printed.extend(one.seq for one in page)

    await commands.tail(system.known, "s", after, None, print_page, lambda first: printed.append(-first), follow=False)
    return printed


async def check_every_reader_gets(system: System, seqs: list[int]) -> None:
    client = system.client
    assert [one.seq for one in await client.history("s")] == seqs
    assert [one.seq for one in await client.history("s", limit=1)] == seqs[:1]
    assert (await client.table("s"))["seq"].to_pylist() == seqs
    assert (await client.table("s", limit=1))["seq"].to_pylist() == seqs[:1]
    assert [one.seq async for one in client.sync({"s": 0})] == seqs
    async with client.follow("s*", live=False) as following:
        assert [one.seq async for one in following] == seqs
    for sessions in ("s", {"s": 0, "other": 0}):
        async with client.subscribe(sessions) as subscription:
            assert [(await anext(subscription)).seq for _ in seqs] == seqs
    assert (await tail(system, None), await tail(system, 0)) == (seqs, seqs)
    if seqs:
        assert (await over_http(system, "GET", "stream/s")).body == b"".join(await system.bodies("s"))


@each_deletion
@in_system
async def test_a_read_without_a_position_gets_the_new_messages(system: System, delete: Delete) -> None:
    await system.client.send_batch("s", [b"old"] * 3)
    await delete(system)
    await check_every_reader_gets(system, [])
    async with system.client.subscribe("s") as waiting:
        await system.client.send_batch("s", [b"new"] * 2, expected_seq=0)
        assert (await anext(waiting)).seq == 4
    await check_every_reader_gets(system, [4, 5])
    with pytest.raises(UnexpectedSeq):
        await system.client.send_batch("s", [b"newer"], expected_seq=0)


@each_deletion
@in_system
async def test_a_position_in_the_deleted_part_raises(system: System, delete: Delete) -> None:
    client = system.client
    await client.send_batch("s", [b"old"] * 3)
    await delete(system)
    await client.send("s", b"new")
    reads = [anext(client.sync({"s": 2})), anext(client.subscribe({"s": 2})), tail(system, 2)]
    for after in (0, 2):
        reads += client.history("s", after), client.table("s", after), anext(client.subscribe("s", after))
    for read in reads:
        with pytest.raises(HistoryTrimmed, match="read on with after=3"):
            await read


@in_system
async def test_messages_that_were_trimmed_after_a_deletion_are_still_reported(system: System) -> None:
    client = system.client
    await client.send("s", b"old")
    await client.delete("s")
    await client.send_batch("s", [b"new"] * 3)
    await client.trim("s", before=4)
    for read in (client.history("s"), client.table("s"), anext(client.subscribe("s")), anext(client.sync({"s": 0}))):
        with pytest.raises(HistoryTrimmed, match="messages 2 to 3 are gone"):
            await read
    assert await tail(system, None) == [-4, 4]


@pytest.mark.part("programs")
@in_system
async def test_a_subscription_with_a_new_cursor_starts_in_many_deleted_sessions(system: System, tmp_path_factory) -> None:
    names = [f"room-{k}" for k in range(100)]
    for step in (b"old", None, b"new"):
        await asyncio.gather(*(system.client.send(name, step) if step else system.client.delete(name) for name in names))
    outbox = tmp_path_factory.mktemp("reader") / "outbox.db"
    async with (
        Client("bob", outbox=outbox, address=",".join(system.known.addresses), token=TOKEN) as client,
        client.subscribe(dict.fromkeys(names, 0), cursor="shown") as subscription,
    ):
        assert {(await anext(subscription))[:2] for _ in names} == {(name, 2) for name in names}


@each_deletion
@in_system
async def test_keys_are_free_and_nothing_is_unread(system: System, delete: Delete) -> None:
    client = system.client
    await client.read("s", 0, member="bob")
    await client.send("s", b"old", key="same body")
    await client.send("s", b"old", key="other body")
    await client.send_batch("s", [b"old"], key="batch")
    await delete(system)
    assert numbers_of(await client.unread_counts("bob", read=[Prefix("")])) == {"s": 0}
    for is_repeat in (False, True):
        acks = [await client.send("s", b"old", key="same body"), await client.send("s", b"new", key="other body")]
        acks += await client.send_batch("s", [b"old"], key="batch")
        assert [(ack.seq, ack.duplicate) for ack in acks] == [(seq, is_repeat) for seq in (4, 5, 6)]
    assert numbers_of(await client.unread_counts("bob", read=[Prefix("")])) == {"s": 3}


@in_system
async def test_a_restricted_token_learns_about_deletions_only_in_its_sessions(system: System) -> None:
    await system.client.send("s", b"old")
    await system.client.delete("s")
    token = new_token(TOKEN, Rights("bob", read=["s"]))
    async with Client("bob", address=",".join(system.known.addresses), token=token) as bob:
        assert await bob.history("s") == []
        with pytest.raises(Forbidden):
            await anext(bob.sync({"t": 0}))


@pytest.mark.guarantee("G5", "G19")
@in_system
async def test_forgetting_with_waiting_messages_frees_only_the_keys_of_the_earlier_ones(system: System) -> None:
    client = system.client
    await client.read("s", 0, member="bob")
    await client.send("s", b"1", key="early")
    await client.send_batch("s", [b"2"], key="same")
    await client.send_batch("s", [b"3", b"4"], key="other")
    await client.send_batch("s", [b"5", b"6"], key="across")
    await client.send("s", b"7", key="late")
    await by_its_handler(system, 5)
    await check_every_reader_gets(system, [6, 7])
    assert numbers_of(await client.unread_counts("bob", read=[Prefix("")])) == {"s": 2}
    assert (await client.send("s", b"7", key="late")).duplicate
    assert (await client.send_batch("s", [b"5", b"6"], key="across"))[0].duplicate
    for is_repeat in (False, True):
        acks = [await client.send("s", b"8", key="early")]
        acks += await client.send_batch("s", [b"2"], key="same") + await client.send_batch("s", [b"10"], key="other")
        assert [(ack.seq, ack.duplicate) for ack in acks] == [(seq, is_repeat) for seq in (8, 9, 10)]
    with pytest.raises(ConflictingKey):
        await client.send_batch("s", [b"11"], key="other")


shop = App("shop")


@shop.actor
@dataclass
class Cart:
    items: int = 0

    def add(self, count: int) -> int:
        self.items += count
        return self.items

    def close(self, ctx: Context) -> int:
        ctx.forget()
        return self.items


@pytest.mark.part("programs")
@pytest.mark.parametrize("how", ["client", "call", "handle"])
@in_system
async def test_a_call_keeps_its_key_after_its_actor_is_forgotten(system: System, how: str) -> None:
    cart = system.client.actor(Cart, "c")
    async with system.working(shop):
        for turn, count in enumerate((1, 2, 2, 3)):
            add = cart.add.options(key=f"turn {turn}")
            assert await add(count) == count
            if how == "client":
                await system.client.forget("Cart/c")
            else:
                assert await (cart.close() if how == "call" else (await cart.close.start()).result()) == count
            with pytest.raises(ConflictingKey):
                await add(count + 1)
            with pytest.raises(NoResult):
                await add(count)


def recording() -> App:
    app = App("g")

    @app.on("s", retry=RetryPolicy(attempts=None))
    async def handle(event: Event, ctx: Context) -> None:
        ctx.state["seen"] = [*ctx.state.get("seen", []), [one.seq for one in await ctx.history()]]

    return app


@pytest.mark.parametrize("unhandled", [0, 2, 3_000])
@in_system
async def test_a_handler_skips_deleted_messages(system: System, unhandled: int) -> None:
    client, app = system.client, recording()
    async with system.working(app):
        pass
    await asyncio.gather(*(client.post("s", b"unhandled") for _ in range(unhandled)))
    await client.delete("s")
    ack = await client.send("s", b"new")
    async with system.working(app):
        assert await app.state(client, "s", after=ack) == {"seen": [[ack.seq]]}
