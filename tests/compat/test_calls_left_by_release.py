"""The failed and the waiting calls that a release's worker has left continue under this code."""

import pytest

import releases
from evaluating import EVALUATE_LINES, program, until
from left_data import left_by

pytestmark = [pytest.mark.part("gate"), pytest.mark.case(*releases.MIDDLE, marks=pytest.mark.part("programs"))]

PROGRAM = f"""
import asyncio, json, sys, time, uuid
from collections import defaultdict
from dataclasses import dataclass
from datetime import UTC, datetime
from trilogue import App, CallFailed, Context, RetryPolicy, SyncClient, retried
app, is_release, effects = App("hotel"), sys.argv[1] == "release", defaultdict(list)
room_keys = defaultdict(list)
fails_at_once = retried(RetryPolicy(attempts=1)) if is_release else lambda method: method

async def do(ctx, name, *arguments):
    await ctx.once(name, lambda *_: effects[ctx.id].append(name), *arguments)

def bug():
    if is_release:
        raise KeyError("floor")

def fresh():
    return datetime.now(UTC), time.time(), uuid.uuid4()

@app.actor
@dataclass
class Room:
    visits: int = 0

    def visit(self) -> None:
        self.visits += 1

    async def hold(self, ctx: Context, at: datetime | None = None, at_s: float = 0, token: uuid.UUID | None = None) -> str:
        room_keys[ctx.id].append(ctx.key)
        await do(ctx, "hold", at, at_s, token)
        return ctx.key

    @fails_at_once
    async def clean(self, ctx: Context, at: datetime | None = None, at_s: float = 0, token: uuid.UUID | None = None) -> str:
        room_keys[ctx.id].append(ctx.key)
        await do(ctx, "clean", at, at_s, token)
        bug()
        await do(ctx, "inspect")
        return ctx.key

    async def occupy(self, ctx: Context) -> str:
        await do(ctx, "occupy")
        return await ctx.receive("leave", str)

@app.actor
@dataclass
class Stay:
    visits: int = 0

    def visit(self) -> None:
        self.visits += 1

    async def finish(self, ctx: Context) -> str:
        word = await ctx.receive("go", str)
        await do(ctx, "bill")
        return word

    async def after_failed_step(self, ctx: Context) -> str:
        try:
            await ctx.once("upgrade", bug)
        except KeyError:
            await do(ctx, "apologise")
        return await self.finish(ctx)

    async def after_failed_child(self, ctx: Context) -> str:
        try:
            await ctx.actor(Room, ctx.id).clean()
        except CallFailed:
            await do(ctx, "apologise")
        return await self.finish(ctx)

    async def while_handling(self, ctx: Context) -> str:
        try:
            raise LookupError("no room")
        except LookupError:
            await do(ctx, "apologise")
            return await self.finish(ctx)

    async def with_stamps(self, ctx: Context) -> str:
        await do(ctx, "note", *fresh())
        for _ in range(2):
            await ctx.actor(Room, ctx.id).hold(*fresh())
        return await self.finish(ctx)

    async def with_handle(self, ctx: Context) -> str:
        handle = await ctx.actor(Room, ctx.id).occupy.start()
        await handle.signal("leave", await self.finish(ctx))
        return await handle.result()

    @fails_at_once
    async def draw(self, ctx: Context, fails: bool) -> list[bool]:
        drawn, recorded = [], []
        for turn in range(3):
            drawn.append([str(ctx.uuid()), ctx.random.random()])
            recorded.append(await ctx.once(f"card {{turn}}", list, drawn[-1]))
            if turn == 1:
                drawn.append(str(ctx.uuid()))  # No record follows this one in the release.
                bug() if fails else await self.finish(ctx)
                recorded.append(await ctx.once("spare", str, drawn[-1]))
        return [drawn == recorded, len({{*map(str, drawn)}}) == 4]

    @fails_at_once
    async def prepare(self, ctx: Context, has_stamps: bool) -> list[str]:
        await do(ctx, "greet")
        room, stamps = ctx.actor(Room, ctx.id), fresh if has_stamps else tuple
        return [await room.hold(*stamps()), await room.clean(*stamps()), ctx.key]

def listed(status):
    return sorted(one.id for one in app.calls(client, Stay, status=status))

def parked(id, *cls):
    return [one for one in app.calls(client, *cls, status="parked") if one.id == id]

def ending(id, handle):
    while not handle.done():
        if calls := parked(id):
            return [one.class_name for one in calls]
        time.sleep(0.05)
    return handle.result()

with SyncClient(connect_timeout_s=300) as client:
    stay, room = (lambda id: client.actor(Stay, id)), (lambda id: client.actor(Room, id))
{EVALUATE_LINES}
"""
WAITING = {
    "after_failed_step": ["apologise"],
    "after_failed_child": ["clean", "apologise"],
    "while_handling": ["apologise"],
    "with_stamps": ["note", "hold", "hold"],
    "with_handle": ["occupy"],
}
"""The methods that wait, with the steps that the release has run. Each actor has the name of its method."""
PARENTS = ["plain", "plain-visited", "stamped", "stamped-visited"]
"""The actors whose calls have failed with a child. Stamps are times and UUIDs, and a visit changes the states afterwards."""


@pytest.fixture(scope="module", params=releases.since(releases.V0_7))
def release(request):
    return request.param


@pytest.fixture(scope="module")
def room_keys(release, tmp_path_factory):
    """Run a system on the release's store, and return the keys of each room's calls. Up to 0.8.0, those are their seqs."""

    def leave(code_of):
        with program(PROGRAM, code_of(release), "release") as old:
            leave_calls(old)
            return old("room_keys")

    with left_by(release, "calls", leave, tmp_path_factory.mktemp("left")) as keys:
        yield keys or {id: [f"hotel/Room/{id}/1", f"hotel/Room/{id}/2"] for id in PARENTS}


@pytest.fixture(scope="module")
def new(room_keys):
    """Return a program of this code, whose worker has replaced the release's."""
    with program(PROGRAM, None, "current") as new:
        new("(workers := app.start())")
        yield new


def leave_calls(old):
    old("(workers := app.start())")
    for method in WAITING:
        old(f"stay({method!r}).{method}.start()")
    old("stay('waiting-draw').draw.start(False), stay('failed-draw').draw.start(True)")
    for id in PARENTS:
        old(f"stay({id!r}).prepare.start({'stamped' in id})")
    until(old, f"listed('suspended') == {sorted([*WAITING, 'waiting-draw'])}")
    until(old, f"listed('failed') == {sorted(['failed-draw', *PARENTS])}")
    until(old, f"all(effects[method] == steps for method, steps in {WAITING}.items())")
    for id in PARENTS:
        if "visited" in id:
            assert old(f"stay({id!r}).visit(), room({id!r}).visit()") == [None, None]
    old("workers.stop()")


def accept_difference(new, id, cls):
    """Check that the call is parked for a choice before any new work, and let it go on."""
    assert new(f"[one.needs_choice for one in parked({id!r}, {cls})], effects[{id!r}]") == [[True], []]
    new(f"app.resume(client, parked({id!r}, {cls}), anyway=True)")
    until(new, f"not parked({id!r}, {cls})")


@pytest.mark.parametrize("method", WAITING)
def test_a_waiting_call_takes_the_same_path_and_repeats_nothing(new, method):
    handle = f"stay({method!r}).{method}.handle(1)"
    assert new(f"{handle}.signal('go', 'thanks')") is True
    if method == "with_stamps":
        assert new(f"ending({method!r}, {handle})") == ["Stay"]
        accept_difference(new, method, "Stay")
    assert new(f"ending({method!r}, {handle})") == "thanks"
    assert new(f"effects[{method!r}]") == ["bill"]


def test_a_waiting_call_draws_the_same_values_and_then_further_ones(new):
    assert new("stay('waiting-draw').draw.handle(1).signal('go', '')") is True
    assert new("ending('waiting-draw', stay('waiting-draw').draw.handle(1))") == [True, True]


def test_a_resumed_call_draws_the_same_values_and_then_further_ones(new):
    assert new("ending('failed-draw', stay('failed-draw').draw.handle(1).resume())") == [True, True]


@pytest.mark.parametrize("id", PARENTS)
def test_a_resumed_parent_continues_its_failed_child_under_the_same_keys(new, room_keys, id):
    keys = [*room_keys[id], f"hotel/Stay/{id}/1"]
    ending = new(f"ending({id!r}, resumed := stay({id!r}).prepare.handle(1).resume())")
    if "stamped" in id:  # The parent passes other stamps in each attempt, and its child then passes them to a step.
        for cls in ("Stay", "Room"):
            if cls == "Stay" or ending != keys:  # Not every release has recorded enough to compare the child's step.
                assert ending == [cls]
                accept_difference(new, id, cls)
                ending = new(f"ending({id!r}, resumed)")
    assert ending == keys
    assert new(f"effects[{id!r}]") == ["inspect"]
    until(new, f"{id!r} not in [one.id for one in app.calls(client, status='failed')]")
