"""A grant that begins after a seq shows nothing of the earlier messages, on any route."""

import asyncio
import contextlib
from dataclasses import dataclass

import pytest

from in_process_system import in_system
from members import begun, holder, keyed_gateway, member
from sync_events import SyncView
from trilogue import App, CallFailed, Context
from trilogue.actors.protocol.format.grants import PartialGrant, change_bodies
from trilogue.actors.protocol.format.records import RUN
from trilogue.client import Prefix, UsageError
from trilogue.client.client import parts_of
from trilogue.data_tools.backups.repeating import StoredGrants
from unread import numbers_of

app = App("partial")


@app.actor
@dataclass
class Door:
    def admit(self, ctx: Context, name: str, after: int) -> str:
        ctx.grant(name, ctx.id, after=after)
        return "secret"

    def mute(self, ctx: Context, name: str) -> None:
        ctx.grant(name, ctx.id, write=False)

    async def greet(self, ctx: Context, name: str, after: int) -> None:
        ctx.send(ctx.id, b"somebody joins")
        ctx.grant(name, ctx.id, after=after)


@contextlib.asynccontextmanager
async def room(system, after=3):
    """Yield the requests of Ann and of a writer. The room has three secrets, and Ann's grant begins after `after`."""
    async with keyed_gateway(system.new_client) as gateway:
        bob = holder(gateway, "bob", read=["*"], write=["*"], trim=["*"], grant=["*"])
        await bob("PUT", "stream/room")
        await bob("POST", "batch/room", ["secret"] * 3)
        # A stored grant may begin beyond the last seq, for example after an import, although `grant` refuses that.
        await parts_of(system.client).grants.change("ann", {"room": PartialGrant("write", after)})
        yield member(gateway, "ann"), bob


async def until(is_done):
    async with asyncio.timeout(60):
        while not is_done():  # noqa: ASYNC110
            await asyncio.sleep(0.005)


def view_of(request):
    view = SyncView()
    view.feed(request.body)
    return view


@in_system
async def test_every_read_begins_after_the_hidden_messages(system):
    async with room(system) as (ann, bob):
        [listed] = (await ann("GET", "sessions")).json["sessions"]
        assert listed == {"session": "room", "first_seq": 4, "last_seq": 3, "at": None}
        await bob("POST", "batch/room", ["four", "five"])
        await bob("PUT", "message/room/2", "secret too")
        await bob("PUT", "message/room/5", "FIVE")
        early = "since=2020-01-01T00:00Z"
        for query in ("", "offset=-1", "since=1h", early, "last=9", "before=9", "offset=-1&live=long-poll", f"offset={3:016}"):
            assert (await ann("GET", f"stream/room?{query}")).json == ["four", "FIVE"], query
        assert (await ann("GET", f"stream/room?{early}&joined=true")).json == ["four", "FIVE"]
        assert "stream-before" not in (await ann("GET", "stream/room?last=2")).headers
        assert (await ann("GET", "stream/room?before=4")).json == []
        for query in (f"offset={0:016}", f"offset={2:016}&live=sse"):
            gone = await ann("GET", f"stream/room?{query}")
            assert (gone.status, int(gone.headers["stream-first-offset"])) == (410, 3)
        assert (await ann("GET", "stream/room?offset=now&live=sse", last_event_id=f"{1:016}")).status == 410
        assert [one["seq"] for one in (await ann("GET", "stream/room?view=edits")).json] == [5]
        assert {one["seq"] for one in (await ann("GET", "follow?pattern=*&changes=true")).json["messages"]} == {4, 5}
        assert (await ann("GET", "/console/api/messages?session=room")).status == 403
        assert (await ann("POST", "read", {"room": 1})).status == 204
        assert numbers_of((await ann("GET", "unread-counts")).json) == {"room": 2}
        assert numbers_of(await system.client.unread_counts("ann", read=[])) == {"room": 2}
        assert numbers_of(await system.client.unread_counts("ann", read=[Prefix("")])) == {"room": 4}
        assert len((await member(ann.args[0], "ann", read=["room"])("GET", "stream/room")).json) == 5


@pytest.mark.parametrize("after", [3, 4])
@in_system
async def test_open_streams_carry_no_hidden_message_or_edit_even_if_it_comes_later(system, after):
    async with room(system, after) as (ann, bob):
        paths = (
            "sync",
            "stream/room?offset=-1&live=sse",
            "stream/room?offset=now&live=sse",
            "follow?pattern=*&live=sse&changes=true",
        )
        sync, *others = [await begun(ann("GET", path)) for path in paths]
        await until(lambda: view_of(sync).is_ready)
        assert [view_of(sync).rows["room"][name] for name in ("first_seq", "last", "unread")] == [4, None, 0]
        await bob("PUT", "message/room/3", "secret too")
        await until(lambda: view_of(sync).rows["room"]["revision"] == 2)
        await bob("POST", "batch/room", ["secret"] * (after - 3) + ["open"])
        await bob("PUT", "message/room/1", "secret again")
        await until(lambda: view_of(sync).rows["room"]["revision"] == 3)
        await bob("POST", "stream/room", "last")
        await until(lambda: all(b"last" in one.body for one in others) and view_of(sync).rows["room"]["last_seq"] == after + 2)
        assert view_of(sync).rows["room"]["unread"] == 2
        for stream in (sync, *others):
            assert b"secret" not in (await stream.leave()).body


@in_system
async def test_a_new_beginning_reaches_open_streams(system):
    def shown():
        row = view_of(sync).rows.get("room", {})
        return row.get("first_seq"), row.get("unread"), row.get("last") and row["last"]["seq"]

    async with room(system, 1) as (ann, _):
        sync, events = [await begun(ann("GET", path)) for path in ("sync", "stream/room?offset=-1&live=sse")]
        await until(lambda: shown() == (2, 2, 3))
        await system.client.grant("ann", "room", after=3)
        await events
        await until(lambda: shown() == (4, 0, None))
        await system.client.grant("ann", "room", after=0)
        assert len((await ann("GET", "stream/room")).json) == 3
        await until(lambda: shown() == (1, 3, 3))
        await sync.leave()


@pytest.mark.part("web")
@in_system
async def test_actors_and_back_ends_give_and_list_such_grants(system):
    async with room(system) as (ann, bob), system.working(app):
        await system.client.post_many([("hall", b"1")] * 7 + [("news", b"1")] * 2)
        await system.client.actor(Door, "hall").admit("ann", 7)
        await until_granted(system, "hall")
        assert (await bob("POST", "grants/ann", {"Door/hall": {"level": "write", "after": 1}})).status == 204
        assert (await bob("POST", "grants/ann", {"news": {"level": "read", "after": 2}})).status == 204
        levels = {"Door/hall": ("write", 1), "hall": ("write", 7), "news": ("read", 2), "room": ("write", 3)}
        expected = {session: {"level": level, "after": after} for session, (level, after) in levels.items()}
        assert await system.client.grants("ann") == (await bob("GET", "grants/ann")).json == expected
        assert (await ann("GET", "grants/ann")).json == expected
        assert [(await ann("POST", f"stream/{name}", 1)).status for name in ("room", "news")] == [204, 403]
        for path in ("result/Door/hall/1", "result/Door/hall/1/events"):
            assert "not a call of ann" in (await ann("GET", path)).json["detail"]
        for wrong in (-1, True, "3", 1.5, None, 2**53):
            assert (await bob("POST", "grants/ann", {"room": {"level": "read", "after": wrong}})).status == 400
            with pytest.raises(UsageError):
                await system.client.grant("ann", "room", after=99 if wrong is None else wrong)
        assert (await bob("POST", "grants/ann", {"room": {"level": "read", "after": 1, "until": 9}})).status == 400
        await system.client.delete("room")
        assert "room" not in await system.client.grants("ann")


async def until_granted(system, session):
    while session not in await system.client.grants("ann"):  # noqa: ASYNC110
        await asyncio.sleep(0.01)


def test_a_restore_repeats_a_later_beginning_but_widens_nothing():
    def stored(*changes):
        grants = StoredGrants()
        for seq, body in enumerate((body for change in changes for body in change_bodies(change)), 1):
            grants.take([RUN, "grants", "id", seq, seq, seq, [seq], [body]])
        return grants

    first = {"a": "write", "b": PartialGrant("write", 5), "c": "read"}
    later = stored(first, {"a": PartialGrant("write", 9), "b": "read", "c": PartialGrant("write", 2)})
    assert later.taken_from(stored(first)) == {"a": ("write", 9), "b": ("read", 5), "c": ("read", 2)}


@pytest.mark.part("web")
@in_system
async def test_changing_the_level_of_a_grant_keeps_its_history_hidden(system):
    async def grant_is(level, after):
        async with asyncio.timeout(60):
            while (await system.client.grants("ann"))["room"] != {"level": level, "after": after}:  # noqa: ASYNC110
                await asyncio.sleep(0.005)

    async with room(system, 2) as (ann, bob), system.working(app):
        await system.client.grant("ann", "room", write=False)
        await grant_is("read", 2)
        assert (await bob("POST", "grants/ann", {"room": "write"})).status == 204
        await grant_is("write", 2)
        await system.client.actor(Door, "room").mute("ann")
        await grant_is("read", 2)
        assert [one["seq"] for one in (await ann("GET", "stream/room?view=messages")).json] == [3]
        for turn in range(72):  # These changes are compacted, so a new client begins with a snapshot.
            await system.client.grant("ann", "room", write=turn % 2 == 1)
            async with system.new_client() as other:
                assert await other.grants("ann") == {"room": {"level": ("read", "write")[turn % 2], "after": 2}}
        await system.client.revoke("ann", "room")
        await system.client.grant("ann", "room")
        assert await system.client.grants("ann") == {"room": "write"}


@pytest.mark.part("web")
@in_system
async def test_a_grant_cannot_hide_messages_that_do_not_exist_yet(system):
    async with room(system, 1) as (_, bob), system.working(app):
        door = system.client.actor(Door, "room")
        for after in (5, 1_799_000_000):
            with pytest.raises(UsageError, match="beyond the last seq"):
                await system.client.grant("ann", "room", after=after)
            changes = {"other": "read", "room": {"level": "read", "after": after}}
            assert (await bob("POST", "grants/ann", changes)).status == 400
            for method in (door.admit, door.greet):
                with pytest.raises(CallFailed, match="beyond the last seq"):
                    await method("ann", after)
        await door.greet("eve", 4)  # The handler's own message is the fourth.
        assert await system.client.grants("ann") == {"room": {"level": "write", "after": 1}}
