"""Message edits (`replace`, `erase`, `edits`) and read positions (`read`, `unread`)."""

import asyncio

import pytest

from in_process_system import TOKEN, System, in_system
from trilogue.client import Client, Forbidden, InvalidRange, Limits, Prefix, Rights, new_token
from unread import numbers_of


@in_system
@pytest.mark.guarantee("G3", "G7")
async def test_every_read_call_returns_edited_messages_at_their_original_seqs(system: System) -> None:
    client = system.client
    await asyncio.gather(*(client.post("s", b"%d" % k) for k in range(1, 6)))
    for seq, body in ((2, b"x"), (4, b"y"), (2, b"z")):
        await client.replace("s", seq, body)
    await client.erase("s", 4)
    await client.erase("s", 4)
    wanted = [(1, b"1", ""), (2, b"z", "replaced"), (3, b"3", ""), (4, b"", "erased"), (5, b"5", "")]
    for messages in (
        await client.history("s"),
        await client.history("s", last=5),
        [one async for one in client.sync({"s": 0})],
    ):
        assert [(one.seq, one.body, one.edit) for one in messages] == wanted
    assert (await client.table("s", after=1))["body"].to_pylist() == [b"z", b"3", None, b"5"]
    assert [(one.revision, one.seq, one.body) for one in await client.edits("s")] == [(3, 2, b"z"), (4, 4, None)]
    assert [one.seq for one in await client.edits("s", after=3)] == [4]
    await client.trim("s", before=2)
    for seq in (1, 4, 6):
        with pytest.raises(InvalidRange):
            await client.replace("s", seq, b"")
    await client.erase("s", 1)
    assert [one.seq for one in await client.edits("s", after=4)] == [1]


@in_system
async def test_an_erase_wins_over_a_concurrent_replace(system: System) -> None:
    await system.client.send("s", b"a")
    await asyncio.gather(system.client.erase("s", 1), system.client.replace("s", 1, b"b"), return_exceptions=True)
    assert await system.bodies("s") == [b""]


@pytest.mark.part("programs")
@pytest.mark.parametrize(("count", "size"), [(10, 1 << 20), (300, 3)])
@in_system
@pytest.mark.guarantee("G7")
async def test_all_edits_of_a_run_are_read_even_if_they_fill_several_pages(system: System, count: int, size: int) -> None:
    client, bodies = system.client, [b"%*d" % (size, k) for k in range(count)]
    await asyncio.gather(*(client.post("s", b"") for _ in bodies))
    for seq, body in enumerate(bodies, 1):
        await client.replace("s", seq, body)
    found = (
        await system.bodies("s"),
        (await client.table("s"))["body"].to_pylist(),
        [one.body for one in await client.edits("s")],
    )
    assert [one == bodies for one in found] == [True] * 3


@in_system
async def test_the_on_change_callback_runs_after_subscribing_and_after_an_edit(system: System) -> None:
    changes = asyncio.Queue[str]()
    await system.client.send("s", b"a")
    async with system.client.subscribe("s", on_change=changes.put_nowait):
        assert await changes.get() == "s"
        await system.client.erase("s", 1)
        assert await changes.get() == "s"


@in_system
async def test_a_token_can_access_only_its_own_read_positions_and_edit_only_its_own_messages(system: System) -> None:
    await system.client.send("s", b"of alice")
    await system.client.read("s", 0)
    token = new_token(TOKEN, Rights("eve", read=[Prefix("")], write=[Prefix("")]))
    async with Client("eve", address=",".join(system.known.addresses), token=token) as eve:
        await eve.erase("s", (await eve.send("s", b"own")).seq)
        await eve.read("s", 1)
        assert (numbers_of(await eve.unread_counts(read=[Prefix("")])), [one.seq for one in await eve.edits("s")]) == (
            {"s": 0},
            [2],
        )
        for call in (
            eve.erase("s", 1),
            eve.erase("s", 1, sender="alice"),
            eve.unread_counts("alice", read=[Prefix("")]),
            eve.read("s", 1, member="alice"),
        ):
            with pytest.raises(Forbidden):
                await call


@in_system
async def test_unread_count_is_the_number_of_messages_after_the_read_position(system: System) -> None:
    """A read position never decreases."""
    client = system.client
    await asyncio.gather(*(client.post("s", b"", sender="bob") for _ in range(5)))
    for junk in (b"\xff", b"[1]", b'{"": 1, "x": "y", "z": true}'):
        await client.send("~read/alice", junk)
    for session, seq in (("s", 3), ("s", 1), ("new", 0), ("left", 0), ("left", None)):
        await client.read(session, seq)
    with pytest.raises(InvalidRange, match="ends at 5"):
        await client.read("s", 6)
    assert (
        numbers_of(await client.unread_counts(read=[Prefix("")])),
        numbers_of(await client.unread_counts("bob", read=[Prefix("")])),
    ) == (
        {"s": 2, "new": 0},
        {},
    )


@pytest.mark.part("programs")
@in_system
async def test_read_positions_stay_correct_when_three_clients_compact_them_concurrently(system: System) -> None:
    async def change(name: str) -> None:
        async with system.new_client(Limits(positions_messages_max=8, positions_message_sessions_max=10)) as client:
            for k in range(40):
                await client.read(f"{name}{k}", 0)
                await client.read(f"{name}{k}", None if k % 4 else 0)

    assert numbers_of(await system.client.unread_counts(read=[Prefix("")])) == {}
    await asyncio.gather(change("a"), change("b"), change("c"))
    assert numbers_of(await system.client.unread_counts(read=[Prefix("")])) == {
        f"{name}{k}": 0 for name in "abc" for k in range(0, 40, 4)
    }
    assert len(await system.bodies("~read/alice")) < 20
