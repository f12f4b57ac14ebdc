"""The failed calls and the handles that earlier releases have left continue. No step silently gets a new key."""

import releases
from evaluating import EVALUATE_LINES, program, until
from left_data import left_by

PROGRAM = f"""
import asyncio, json, os, sys
from dataclasses import dataclass
from trilogue import App, Client, Context, RetryPolicy, SyncClient, retried
from trilogue.client.client import parts_of
from trilogue.client.commit_io.partition_io import partition_for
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


def test_a_failed_child_is_resumed_under_its_key_also_if_a_release_that_cannot_compute_it_has_parked_it(tmp_path):
    def leave(code_of):
        keys = []
        for id, release in ("1", releases.V0_9), ("2", releases.V0_8):
            with program(PROGRAM, code_of(release)) as failing:
                failing(START)
                assert failing(f"ending(cart({id!r}).buy.start())") == "KeyError: 'trackng'"
                failing(STOP)
                keys += failing("charges")
        with program(PROGRAM, code_of(releases.V0_8)) as old:
            old(f"bugs.clear(), {START}")
            seq = old("cart('1').buy.handle(1).resume().seq")
            until(old, "asyncio.run(commit_of('Order/1')).parked is not None")
            assert old(f"({STOP}, charges)[1]") == []
        return keys, seq

    with left_by(releases.V0_9, "failed-children", leave, tmp_path) as (keys, seq), program(PROGRAM, None) as new:
        new(f"bugs.clear(), {START}")
        assert new(f"[ending(cart('1').buy.handle({seq})), ending(cart('2').buy.handle(1).resume())]") == keys
        assert new("charges") == [f"mail {key}" for key in keys]
    assert keys[1] == "shop/Order/2/1"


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
