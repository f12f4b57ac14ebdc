"""Every internal session has a kind, and rights, forgetting, removal and divisions treat it as its kind says."""

import asyncio
import random
from dataclasses import dataclass, field
from datetime import timedelta

import pytest

from in_process_system import in_system
from trilogue import App, Context, RetryPolicy, TerminalError, retried
from trilogue.actors.protocol.format.move_states import MoveStage, MoveState
from trilogue.actors.protocol.format.stored_kinds import STORED_KINDS, Eraser, Reach, stored_kind_of
from trilogue.client import CallFailed, Rights
from trilogue.client.client import parts_of
from trilogue.client.commit_io.kept_failures import record_drop
from trilogue.client.commit_io.partition_io import all_partitions, partition_for
from trilogue.data_tools.export.closing import move_states, set_move
from trilogue.durable.management import operator_commands

app = App("all")
SECRET = b"card 4111 1111"
LARGE = SECRET + random.Random(1).randbytes(2_200_000)


@app.actor
@dataclass
class Thing:
    items: list[bytes] = field(default_factory=list)

    def grow(self, ctx: Context) -> None:
        self.items += [random.Random(number).randbytes(50_000) for number in range(20)]
        for number in range(400):
            ctx.actor(self).ping.schedule(after=timedelta(days=1), name=str(number))(bytes(200))
        ctx.emit("grown")
        ctx.grant("ann", "room")

    def ping(self, padding: bytes = b"") -> bytes:
        return bytes(2_000)

    def take(self, data: bytes) -> None:
        pass

    def fail(self, data: bytes) -> None:
        raise KeyError("a bug")

    def refuse(self, data: bytes) -> None:
        raise TerminalError("no")

    @retried(RetryPolicy(attempts=1))
    def park(self) -> None:
        raise KeyError("a bug")

    async def ask(self, ctx: Context) -> None:
        await asyncio.gather(*(ctx.actor(Thing, "1").ping() for _ in range(40)))
        await ctx.sleep("rest", timedelta(days=1))

    async def nap(self, ctx: Context) -> None:
        await ctx.sleep("nap", 5)

    async def travel(self, ctx: Context) -> None:
        for number in range(20):
            await ctx.once(str(number), random.Random(number).randbytes, 20_000)
        await ctx.sleep("rest", timedelta(days=1))


async def use_every_feature(system):
    """Return the handle of the call that the first actor is left with."""
    client, thing = system.client, system.client.actor(Thing, "1")
    async with system.working(app):
        await thing.grow()
        await thing.take(LARGE)
        for method in thing.fail, thing.refuse:
            with pytest.raises((KeyError, TerminalError)):
                await method(SECRET)
        await client.actor(Thing, "2").ask.send()
        await asyncio.sleep(1)
        await client.actor(Thing, "3").park.send()
        await (await thing.nap.start()).signal("unwanted")
        await asyncio.sleep(10)
        travel = await thing.travel.start()
        await client.read("room", (await client.send("room", b"hello")).seq, member="ann")
        async with client.follow("room", name="index"):
            await asyncio.sleep(20)
    access, names = await partition_for(parts_of(client), "all", "Thing/1")
    await record_drop(access, names, 1)
    [(number, _)] = await access.newest([names.takeovers])
    await access.write_next(names.takeovers, number + 1, b"")
    await set_move(access.links, await move_states(access.links), MoveState(MoveStage.ARRIVED))
    return travel


async def internal_sessions(system) -> dict[str, bytes]:
    """Return the readable bytes of each internal session that has messages."""
    found = {}
    for access, _ in await all_partitions(parts_of(system.client), "all"):
        for prefix in "$", "~":
            async for name, first_seq, last_seq in access.named(prefix):
                if first_seq <= last_seq:
                    found[name] = b"".join(body for run in await access.whole(name, last_seq) for body in run.bodies)
    return found


def may_read(session: str, *patterns: str) -> bool:
    return bool(Rights("eve", read=patterns).may("read")(session))


@pytest.mark.part("programs")
@in_system
async def test_each_session_has_a_kind_and_goes_where_and_when_its_kind_says(system):
    travel = await use_every_feature(system)
    sessions = await internal_sessions(system)
    assert [name for name in sessions if stored_kind_of(name) is None] == [], "add these to STORED_KINDS"
    unused = {*STORED_KINDS} - {*map(stored_kind_of, sessions)}
    assert [kind.holds for kind in unused] == [], "make `use_every_feature` store these"

    with_arguments = [name for name, data in sessions.items() if SECRET in data]
    assert len(with_arguments) == 3
    for name in with_arguments:
        for patterns in ["$trilogue/commits/*"], ["$trilogue/*"], ["$trilogue/commits/all/*", "Thing/2"]:
            assert not may_read(name, *patterns), name
        assert may_read(name, "Thing/1", "$trilogue/commits/all/*"), name

    def of_thing(names) -> set[str]:
        return {name.rpartition("~")[0] for name in names if "/Thing/1~" in name}

    await system.divide(6)
    divided = await internal_sessions(system)
    assert of_thing(divided) == of_thing(sessions)
    assert {*map(stored_kind_of, divided)} == {*STORED_KINDS}

    async with system.working(app):
        await travel.cancel(running=True)
        with pytest.raises(CallFailed):
            await travel.result()
    await system.client.forget("Thing/1")
    left = await internal_sessions(system)
    assert of_thing(left) == {"$trilogue/commits/all/Thing/1"}
    assert [name for name, data in left.items() if SECRET in data] == []


@pytest.mark.part("programs")
@in_system
async def test_removing_a_group_leaves_only_what_belongs_to_no_group(system):
    await use_every_feature(system)
    await asyncio.sleep(30)
    await operator_commands.remove(system.client, "all")
    left = [name for name in await internal_sessions(system) if "all" in name.replace(":", "/").replace("~", "/").split("/")]
    assert {name.rpartition("~")[0] for name in left} == {"$trilogue/checkpoints/all"}, "these say that it is removed"


def test_whatever_describes_one_session_is_forgotten_with_it():
    assert [one.holds for one in STORED_KINDS if one.scope is Reach.SESSION and Eraser.FORGET not in one.erased_by] == []


def test_a_kind_of_a_later_release_needs_the_rights_to_the_actor_and_to_its_commits():
    name = "$trilogue/states/all:new/Thing/1~0"
    assert stored_kind_of(name) is None
    assert [may_read(name, *some) for some in (["*"], ["$trilogue/*"], ["*", "$trilogue/commits/*"])] == [False, False, True]
