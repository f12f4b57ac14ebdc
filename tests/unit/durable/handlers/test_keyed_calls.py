"""The `ctx.key` of a call with an idempotency key derives from that key. A second system stands for a restored one."""

import asyncio
from dataclasses import dataclass

import pytest

from in_process_system import in_system
from members import holder, keyed_gateway
from trilogue import App, Context, exposed
from trilogue.actors.protocol.format.headers import pack_headers, unpack_headers
from trilogue.actors.protocol.sequencing.restricted_calls import marked
from trilogue.client.client import parts_of
from trilogue.commits.calls.call_messages import CALL, pack_call
from trilogue.testing import TestSystem

pytestmark = pytest.mark.real_clock

app = App("bank")
failed_keys = []


@app.actor
@dataclass
class Account:
    async def pay(self, ctx: Context, amount: int = 1, to: dict[str, str] | None = None) -> list[str]:
        step = await ctx.once("pay", str, ctx.step_key)
        return [ctx.key, step, str(ctx.uuid()), await ctx.actor(Account, "child").key()]

    @exposed
    def key(self, ctx: Context) -> str:
        return ctx.key

    def fail_once(self, ctx: Context) -> str:
        failed_keys.append(ctx.key)
        if len(failed_keys) == 1:
            raise KeyError("once")
        return ctx.key


@pytest.fixture
def system():
    with TestSystem(app) as system:
        yield system


def pay(system, key, *arguments, id="ann"):
    return system.client.actor(Account, id).pay.options(key=key)(*arguments)


def are_distinct(*results):
    return len({part for result in results for part in result}) == sum(map(len, results))


def test_a_call_has_the_same_keys_and_draws_under_any_seq(system):
    first = pay(system, "k", 5)
    with TestSystem(app) as other:
        pay(other, "earlier", 5)
        assert pay(other, "k", 5) == first


def test_other_keys_actors_and_arguments_give_other_keys(system):
    with TestSystem(app) as other:
        with_other_amount = pay(other, "k", 6)
    assert are_distinct(pay(system, "k", 5), pay(system, "l", 5), pay(system, "k", 5, id="bob"), with_other_amount)


def test_each_reuse_of_an_expired_key_is_new_work(system):
    results = []
    for _ in range(4):
        results.append(pay(system, "monthly", 5))
        assert pay(system, "monthly", 5) == results[-1]
        system.advance(days=30)
    assert are_distinct(*results)


def test_a_repeat_in_json_has_the_key_of_its_original(system):
    async def repeat(other):
        async with other.async_client() as client:
            body = pack_call(CALL, "pay", {"to": '{"name":"n", "bank":"b"}', "amount": "5"}, True)
            return await parts_of(client).caller.call("bank", "Account/ann", body, "k", 60)

    key, *_ = pay(system, "k", 5, {"bank": "b", "name": "n"})
    with TestSystem(app) as other:
        assert key.encode() in asyncio.run(repeat(other))


@in_system
async def test_members_with_one_key_get_different_keys_and_cannot_supply_another_call_s(system):
    async with system.working(app), keyed_gateway(system.new_client) as gateway:
        keys = []
        for name in ("ann", "bob"):
            http = holder(gateway, name, read=["*"], write=["*"])
            keys.append((await http("POST", "actor/Account/a/key", {}, idempotency_key="k")).json)
        first, _ = await system.client.history("Account/a")
    assert len({*keys}) == 2
    assert all(key.startswith("bank/Account/a/c") for key in keys)
    assert "trilogue-key" in first.headers.keys() - unpack_headers(marked(pack_headers(first.headers))).keys()


def test_a_resumed_call_keeps_its_key(system):
    failed_keys.clear()
    system.allow_failures()
    system.replays = False
    handle = system.client.actor(Account, "ann").fail_once.options(key="k").start()
    system.settle()
    assert [handle.resume().result()] * 2 == failed_keys


def test_a_message_that_only_begins_like_a_call_gets_no_header(system):
    system.client.send("chat/1", b"\x95\x01\xa1a\x01\x02\x03", key="k")
    assert not system.client.history("chat/1")[0].headers
