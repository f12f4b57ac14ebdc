"""Restricted callers get the text of refusals, and of no other error, on each route to a call's outcome."""

import asyncio
import json
from dataclasses import dataclass
from functools import partial

import pytest

from asgi import AsgiRequest
from in_process_system import TOKEN, in_system
from local_system.gateway import KEY_FILE, token_of
from trilogue.actors.net.tokens import token_with_patterns
from trilogue.client import CallFailed, CallStalled, Client, Rights
from trilogue.cluster import App, Context, TerminalError, exposed, read_only
from trilogue.cluster.gateway import Gateway

app = App("vault")
SECRET = "hunter2"


class Declined(TerminalError):
    pass


def throw(kind):
    error = OSError(13, f"https://bank.example/?key={SECRET}", SECRET)
    error.token = SECRET
    refusal = Declined("card declined")
    refusal.code = 51
    if kind == "refusal":
        raise refusal from error
    raise ExceptionGroup(SECRET, [error, refusal]) if kind == "group" else error


@app.actor
@dataclass
class Safe:
    @exposed
    async def fail(self, ctx: Context, kind: str) -> None:
        if kind == "child":
            await ctx.actor(Safe, "child").fail("error")
        throw(kind)

    @exposed
    async def stall(self, ctx: Context) -> None:
        await ctx.once("charge", list)
        throw("error")

    @exposed
    @read_only
    def peek(self, kind: str) -> None:
        throw(kind)

    @exposed
    def nothing(self) -> None:
        pass


KINDS = "error", "refusal", "group", "child"


def restricted(system):
    token = token_with_patterns(TOKEN, Rights("ann", read=["*"], write=["*"]))
    return Client("ann", address=",".join(system.known.addresses), token=token)


def everything_in(error):
    return repr([error, vars(error), getattr(error, "filename", None)])


async def error_of(work):
    with pytest.raises(CallFailed) as raised:
        await work
    return raised.value


@pytest.mark.part("web")
@pytest.mark.parametrize("kind", KINDS)
@in_system
async def test_a_token_with_rights_gets_only_the_text_of_a_refusal(system, kind):
    async with system.working(app), restricted(system) as client:
        others = await system.client.actor(Safe, "a").fail.start(kind)
        assert SECRET in everything_in(await error_of(others.result()))
        safe = client.actor(Safe, "a")

        async def fetched():
            return await (await safe.fail.handle(others.seq)).result()

        errors = [await error_of(safe.fail(kind)), await error_of(safe.peek(kind)), await error_of(fetched())]
        for _ in range(40):  # The result moves to the archive.
            await safe.nothing()
        for error in (*errors, await error_of(fetched())):
            assert SECRET not in everything_in(error)
            assert error.traceback == ""
            if kind == "group":
                error, refusal = error.exceptions
                assert str(refusal) == "card declined"
            if kind == "refusal":
                assert (isinstance(error, Declined), str(error), error.code) == (True, "card declined", 51)
            else:
                assert isinstance(error, PermissionError)
                assert "only an operator" in str(error)


@pytest.mark.sampled("web", every=2)
@pytest.mark.parametrize("kind", KINDS)
@in_system
async def test_a_member_gets_only_the_text_of_a_refusal(system, kind):
    gateway = Gateway(client=system.new_client, keys=[KEY_FILE])
    await gateway.open()
    http = partial(AsgiRequest, gateway, authorization=f"Bearer {token_of('ann')}")
    async with system.working(app):
        responses = [
            await http("POST", "actor/Safe/a/fail", {"kind": kind}),
            await http("POST", "actor/Safe/a/peek", {"kind": kind}),
            await http("GET", "result/Safe/a/1"),
            await http("GET", "/console/api/timeline?class=Safe&id=a"),
        ]
    await gateway.close()
    assert [one.status for one in responses] == [422 if kind == "refusal" else 500] * 3 + [200]
    for text in (json.dumps(one.json) for one in responses):
        assert SECRET not in text
        assert ("card declined" if kind == "refusal" else "only an operator") in text


@in_system
async def test_the_letter_about_a_restricted_callers_scheduled_call_has_no_text_of_its_error(system):
    async with system.working(app), restricted(system) as client:
        await client.actor(Safe, "a").fail.schedule(after=1)("error")
        await asyncio.sleep(5)
        _, letter = await client.history("Safe/a")
    assert b"PermissionError" in letter.body
    assert SECRET.encode() not in letter.body


@pytest.mark.part("web")
@in_system
async def test_a_restricted_caller_learns_of_a_stall_within_seconds_but_not_of_its_text(system):
    gateway, clock = Gateway(client=system.new_client, keys=[KEY_FILE]), asyncio.get_running_loop().time
    await gateway.open()
    http = partial(AsgiRequest, gateway, authorization=f"Bearer {token_of('ann')}")
    async with system.working(app), restricted(system) as client:
        began_s = clock()
        responses = [await http("POST", "actor/Safe/a/stall", {}), await http("GET", "result/Safe/a/1")]
        with pytest.raises(CallStalled) as raised:
            await client.actor(Safe, "b").stall()
        assert clock() - began_s < 3 * 5  # On the virtual clock.
    await gateway.close()
    stall = {"type": "PermissionError", "message": ""}
    assert [(one.status, one.json["seq"], one.json["stalled"]) for one in responses] == [(504, 1, stall), (202, 1, stall)]
    assert raised.value.type_name == "PermissionError"
    assert SECRET not in everything_in(raised.value)
