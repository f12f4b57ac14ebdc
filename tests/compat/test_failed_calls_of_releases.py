"""Failed calls and handles outlast a rollback. No step silently gets a new key."""

import releases
from evaluating import EVALUATE_LINES, program, until
from left_data import left_by, one_store

PROGRAM = f"""
import asyncio, json, os, sys
from dataclasses import dataclass
from trilogue import App, Client, Context, RetryPolicy, SyncClient, retried
from trilogue.client.client import parts_of
from trilogue.client.commits.partition_io import partition_for
app, charges, bugs = App("shop"), [], {{"pay"}}

@app.actor
@dataclass
class Order:
    @retried(RetryPolicy(attempts=1))
    async def pay(self, ctx: Context, size: bytes = b"", waits: bool = False) -> str:
        await ctx.once("charge", charges.append, ctx.key)
        if "pay" in bugs:
            raise KeyError("trackng")
        if waits:
            await ctx.receive("go", str)
        await ctx.once("mail", charges.append, f"mail {{ctx.key}}")
        return ctx.key

    async def hold(self, ctx: Context) -> str:
        await ctx.once("hold", charges.append, f"hold {{ctx.id}}")
        return await ctx.receive("go", str)

@app.actor
@dataclass
class Cart:
    async def buy(self, ctx: Context) -> str:
        return await ctx.actor(Order, ctx.id).pay()

    async def watch(self, ctx: Context) -> str:
        hold = ctx.actor(Order, ctx.id).hold
        if not hasattr(hold, "start"):  # The code to which the deploy is rolled back.
            result = asyncio.ensure_future(hold())
            for name in ("first", "second", "third"):
                await ctx.receive(name, str)
            return await result
        handle = await hold.start()
        await ctx.receive("first", str)
        await handle.signal("go", "done")
        await ctx.receive("second", str)
        await ctx.receive("third", str)
        return await handle.result()

async def commit_of(session):
    async with Client() as client:
        access, names = await partition_for(parts_of(client), "shop", session)
        return (await access.newest_commit(names, session))[1]

def awaits(session, name):
    return f"signal 1 {{name}}".encode() in b"".join(asyncio.run(commit_of(session)).steps.values())

def ending(handle):
    try:
        return handle.result(300)
    except Exception as error:
        return f"{{type(error).__name__}}: {{error}}"

with SyncClient(connect_timeout_s=300) as client:
    order, cart = (lambda id: client.actor(Order, id)), (lambda id: client.actor(Cart, id))
    failed = lambda: sorted(f"{{one.class_name}}/{{one.id}} {{one.seq}}" for one in app.calls(client, status="failed"))
{EVALUATE_LINES}
"""
START, STOP = "(workers := app.start())", "workers.stop()"


def signal(side, id, name, awaited=None):
    assert side(f"cart({id!r}).watch.handle(1).signal({name!r}, '')") is True
    until(side, f"awaits('Cart/{id}', {awaited!r})" if awaited else f"ending(cart({id!r}).watch.handle(1)) == 'done'")


def test_a_failed_child_is_resumed_under_its_key_or_waits_for_a_version_that_knows_it(tmp_path):
    released = releases.install(releases.V0_8, tmp_path / "released")
    with one_store(tmp_path), program(PROGRAM, None) as new, program(PROGRAM, released) as old:
        for id, failing, resuming in (("1", new, old), ("2", old, new)):
            failing(f"bugs.add('pay'), charges.clear(), {START}")
            assert failing(f"ending(cart({id!r}).buy.start())") == "KeyError: 'trackng'"
            failing(STOP)
            [key] = failing("charges")
            resuming(f"bugs.clear(), charges.clear(), {START}")
            seq = resuming(f"cart({id!r}).buy.handle(1).resume().seq")
            if resuming is old:  # It cannot compute a key that derives from its cause.
                until(old, f"asyncio.run(commit_of('Order/{id}')).parked is not None")
                assert old(f"({STOP}, charges)[1]") == []
                new(f"bugs.clear(), charges.clear(), {START}")
            assert new(f"ending(cart({id!r}).buy.handle({seq}))") == key
            new(STOP)
            assert new("charges") == [f"mail {key}"]
        assert key == "shop/Order/2/1"


def test_a_journal_with_a_handle_continues_after_a_release_without_handles_has_advanced_it(tmp_path):
    def leave(code_of):
        with program(PROGRAM, code_of(releases.V0_8)) as later:
            later(START)
            for id in "bc":
                later(f"cart({id!r}).watch.start()")
                until(later, f"awaits('Order/{id}', 'go')")
                signal(later, id, "first", "second")
            later(STOP)
        with program(PROGRAM, code_of(releases.V0_6)) as old:
            old(START)
            signal(old, "b", "second", "third")
            old(STOP)

    with left_by(releases.V0_8, "handles", leave, tmp_path), program(PROGRAM, None) as new:
        new(START)
        signal(new, "c", "second", "third")
        for id in "bc":
            signal(new, id, "third")
        assert new("charges, [*client.heads(['Order/b', 'Order/c']).values()]") == [[], [1, 1]]
