"""What is kept of failed calls is freed after seven days, and a flood of them is bounded."""

from collections import Counter
from dataclasses import dataclass, field

import pytest

from trilogue import App, Context, TerminalError
from trilogue.client.client import parts_of
from trilogue.client.commits.failures.kept import keep_work
from trilogue.client.commits.failures.notes import all_kept, all_lists
from trilogue.client.commits.partition_io import all_partitions
from trilogue.client.sync import with_client
from trilogue.durable.workers.partition import failure_keeper

app = App("space")


@dataclass
class World:
    is_broken: bool = True
    charges: list = field(default_factory=list)


world = World()


@pytest.fixture(autouse=True)
def _new_world():
    vars(world).update(vars(World()))


@app.actor
@dataclass
class Order:
    async def pay(self, ctx: Context, data: bytes = b"") -> str:
        await ctx.once("charge", world.charges.append, ctx.key)
        if world.is_broken:
            raise KeyError("trackng")
        return ctx.key

    async def refuse(self, ctx: Context, data: bytes = b"", step_bytes: int = 0) -> str:
        await ctx.once("look", lambda: world.charges.append(ctx.key) or bytes(step_bytes))
        if world.is_broken:
            raise TerminalError("no money")
        return ctx.key

    async def decline(self, ctx: Context) -> str:
        return await self.refuse(ctx)


def failed(system, **selection):
    return app.calls(system.client, status="failed", **selection)


def stored(system):
    """Count the messages that failures take, by the kind of their session: "e", "ed", "e:" and so on."""

    async def count(client):
        counts = Counter()
        for access, names in await all_partitions(parts_of(client), app.group.name):
            for prefix, length in (all_kept(names), 2), (all_lists(names), 2):
                async for name, first_seq, last_seq in access.named(prefix):
                    counts[name.removeprefix(prefix)[:length].rstrip("/")] += last_seq + 1 - first_seq
        return +counts

    system.settle()
    return with_client(system.client, count)


@pytest.mark.parametrize("id", ["1", "long" * 50])
def test_notes_work_and_lists_are_freed_after_seven_days_and_younger_ones_stay(system, id):
    system.start(app)
    order = system.client.actor(Order, id)
    order.pay.start()
    order.refuse.start()
    system.advance(days=6)
    young = order.pay.start()
    system.advance(days=1, minutes=30)
    assert stored(system) == {"e": 2, "ed": 2, "e:": 2, "r": 1, "rd": 1, "r:": 1}
    system.advance(hours=1)
    assert stored(system) == {"e": 1, "ed": 1, "e:": 1}
    world.is_broken = False
    assert young.resume().result() == world.charges[-1]
    system.advance(days=8)
    assert stored(system) == {}


def test_work_whose_commit_was_never_written_is_freed_too(system, monkeypatch):
    async def keep_twice(*arguments):
        await keep_work(*arguments)
        return await keep_work(*arguments)

    monkeypatch.setattr(failure_keeper, "keep_work", keep_twice)
    system.start(app)
    system.client.actor(Order, "1").pay.start()
    assert stored(system) == {"e": 1, "ed": 2, "e:": 2}
    assert len(failed(system)) == 1
    system.stop(app)
    system.advance(days=8)
    system.start(app)
    assert stored(system) == {}
