"""Failed calls and their continuations beside release 0.6.0, and after a rollback to it. No step silently gets a new key."""

import contextlib

import pytest

import releases
from evaluating import EVALUATE_LINES, program, until
from local_system.bare import NEW, TOKEN, BareSystem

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

    @retried(RetryPolicy(attempts=2, first_delay_s=0.01))
    async def insist(self, ctx: Context, size: int = 0, waits: bool = False) -> str:
        try:
            return await ctx.actor(Order, ctx.id).pay(bytes(size), waits)
        finally:
            bugs.clear()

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
LARGE_BYTES = 3_000_000


@pytest.fixture(scope="module")
def released(tmp_path_factory):
    return releases.install(releases.V0_6, tmp_path_factory.mktemp("released"))


@pytest.fixture
def running(released, tmp_path, monkeypatch):
    """Start a system of some code. Return it, a program of this code, and one of 0.6.0."""

    def start(code=None):
        system = stack.enter_context(BareSystem(tmp_path, stores=1, sessions=2, record=NEW._replace(copies=1, min_copies=1)))
        system.start("store-1", "session-0", code=code)
        monkeypatch.setenv("TRILOGUE_ADDRESS", ",".join(system.addresses))
        monkeypatch.setenv("TRILOGUE_TOKEN_FILE", str(tmp_path / "token"))
        (tmp_path / "token").write_text(TOKEN)
        system.take("session-0")
        system.until("session-0", state="open")
        return system, stack.enter_context(program(PROGRAM, None)), stack.enter_context(program(PROGRAM, released))

    with contextlib.ExitStack() as stack:
        yield start


def test_failures_are_kept_beside_an_old_worker_and_resumed_once_it_has_left(running):
    _, new, old = running()
    new(START)
    assert old("ending(cart('1').buy.start())") == "KeyError: 'trackng'"
    assert old("ending(order('1').pay.handle(1))") == "KeyError: 'trackng'", "this outcome has the further item"
    old(START)
    assert new("ending(order('2').pay.start())") == "KeyError: 'trackng'"
    assert new("failed()") == ["Cart/1 1", "Order/1 1", "Order/2 1"]
    assert new("order('2').pay.handle(1).resume()") == "VersionMismatch"
    old(STOP)
    new("bugs.clear()")
    until(new, "order('2').pay.handle(1).resume().result(300) == 'shop/Order/2/1'")
    assert new("ending(cart('1').buy.handle(1).resume())") == "shop/Order/1/1"
    assert (new("len(charges)"), old("charges"), new("failed()")) == (4, [], [])


def test_failures_are_kept_on_an_old_system_and_resumed_once_it_is_upgraded(running, released):
    system, new, _ = running(released)
    new(START)
    assert new("ending(order('1').pay.start())") == "KeyError: 'trackng'"
    assert new("failed()") == ["Order/1 1"]
    assert new("order('1').pay.handle(1).resume()") == "VersionMismatch"
    assert system.parse_errors() == []
    system.restart("store-1")
    system.restart("session-0")
    system.start("session-1")
    system.take("session-1", epoch=1)
    new("bugs.clear()")
    until(new, "order('1').pay.handle(1).resume().result(300) == 'shop/Order/1/1'")
    assert new("charges") == ["shop/Order/1/1", "mail shop/Order/1/1"]


def test_an_old_worker_fails_a_continuation_that_is_queued_or_under_way(running, capfd):
    _, new, old = running()
    new(START)
    sizes = {"small": 0, "large": LARGE_BYTES}
    for name, size in sizes.items():
        for id in (f"queued-{name}", f"begun-{name}"):
            assert new(f"ending(order({id!r}).pay.start(bytes({size}), True))") == "KeyError: 'trackng'"
    new("bugs.clear()")
    for name, size in sizes.items():
        assert new(f"order('begun-{name}').pay.handle(1).resume().seq") == 2
        until(new, f"awaits('Order/begun-{name}', 'go')")
        new("bugs.add('pay')")
        new(f"cart('child-{name}').insist.start({size}, True)")
        until(new, f"awaits('Order/child-{name}', 'go')")
    new(STOP)
    for name in sizes:
        assert new(f"order('queued-{name}').pay.handle(1).resume().seq") == 2
    old("bugs.clear()")
    capfd.readouterr()
    old(START)
    for name in sizes:
        for id in (f"queued-{name}", f"begun-{name}", f"child-{name}"):
            old(f"order({id!r}).pay.handle(2).signal('go', '')")
            assert old(f"ending(order({id!r}).pay.handle(2))").startswith(("InvalidArguments: ", "UsageError: "))
        until(old, f"awaits('Order/child-{name}', 'go')")
    # Release 0.6.0 makes a new call whenever a parent's policy retries it. It has logged both failures.
    assert sorted(old("charges")) == ["shop/Order/child-large/3", "shop/Order/child-small/3"]
    log = capfd.readouterr().err
    for name in sizes:
        assert f"@shop/Order/child-{name} has failed at message 2" in log
        assert f"@shop/Cart/child-{name} has failed at message 1" in log


def test_a_journal_with_a_handle_survives_a_rollback_and_the_next_deploy(running):
    _, new, old = running()

    def signal(side, id, name, awaited=None):
        assert side(f"cart({id!r}).watch.handle(1).signal({name!r}, '')") is True
        until(side, f"awaits('Cart/{id}', {awaited!r})" if awaited else f"ending(cart({id!r}).watch.handle(1)) == 'done'")

    new(START)
    for id in "abc":
        new(f"cart({id!r}).watch.start()")
        until(new, f"awaits('Order/{id}', 'go')")
        signal(new, id, "first", "second")
    new(STOP)
    old(START)
    for id in "ab":
        signal(old, id, "second", "third")
    signal(old, "a", "third")
    old(STOP)
    new(START)
    signal(new, "c", "second", "third")
    for id in "bc":
        signal(new, id, "third")
    assert (sorted(new("charges")), old("charges")) == (["hold a", "hold b", "hold c"], [])
    assert new("[*client.heads(['Order/a', 'Order/b', 'Order/c']).values()]") == [1, 1, 1]
