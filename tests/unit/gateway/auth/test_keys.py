"""Every gateway has a key, a removed key ends its tokens, and a name in a claim is text."""

import asyncio
import contextlib
import time
from functools import partial
from urllib.parse import quote

import jwt
import pytest

from asgi import AsgiRequest
from in_process_system import TOKEN, in_system
from local_system.gateway import SECRET, token_of
from members import begun, keyed_gateway
from trilogue.client import Client, Forbidden, Rights, new_token
from trilogue.cluster.gateway import Gateway, owner_token

STREAMS = "stream/s?offset=-1&live=sse", "sync", "follow?pattern=*&live=sse"


@contextlib.asynccontextmanager
async def opened(client, **options):
    gateway = Gateway(client=client, **options)
    await gateway.open()
    yield gateway
    await gateway.close()


def holding(gateway, token):
    return partial(AsgiRequest, gateway, authorization=f"Bearer {token}")


def claiming(gateway, **claims):
    return holding(gateway, jwt.encode({"sub": "eve", "exp": time.time() + 3600, "trilogue": claims}, SECRET))


async def open_streams(http):
    await http("PUT", "stream/s", [1])
    streams = [await begun(http("GET", path)) for path in STREAMS]
    poll = http("GET", "stream/s?offset=now&live=long-poll")
    await asyncio.sleep(3)
    assert [(one.status, one.task.done()) for one in streams] == [(200, False)] * len(streams)
    return streams, poll


async def check_ended(system, http, streams, poll):
    await asyncio.sleep(2)
    await system.client.send("s", b'"later"')
    assert [one.task.done() and b"later" not in one.body for one in streams] == [True] * len(streams)
    assert [poll.status, (await http("GET", "stream/s")).status] == [401, 401]


@in_system
async def test_a_default_gateway_serves_only_the_tokens_of_its_systems_owner(system, capsys):
    await system.client.send("payroll", b"5200")
    async with opened(system.new_client) as gateway, opened(system.new_client) as other:
        for token in ("", TOKEN, token_of("ann"), owner_token("another system's token"), owner_token(TOKEN, valid_s=-1)):
            for request in (("GET", "stream/payroll"), ("DELETE", "stream/payroll"), ("GET", "/console/api/system")):
                refused = await holding(gateway, token)(*request, trilogue_sender="ann")
                assert (refused.status, "trilogue tokens http" in refused.json["detail"]) == (401, True)
        for one in (gateway, other):
            assert (await holding(one, owner_token(TOKEN))("GET", "stream/payroll")).body == b"5200"
    printed = capsys.readouterr().err
    assert ("trilogue tokens http" in printed, "eyJ" in printed) == (True, False)


@in_system
async def test_a_gateway_with_a_key_file_accepts_no_token_of_the_owner(system):
    async with keyed_gateway(system.new_client) as gateway:
        for token in (owner_token(TOKEN), jwt.encode({"sub": "eve", "exp": time.time() + 60, "trilogue": "owner"}, SECRET)):
            assert (await holding(gateway, token)("GET", "me")).status == 401


def test_a_token_with_rights_cannot_make_an_owners_token():
    with pytest.raises(Forbidden):
        owner_token(new_token(TOKEN, Rights("eve", watch=True)))


@in_system
async def test_the_owner_can_take_another_name_but_no_longer_life(system):
    async with opened(system.new_client) as gateway:
        first = owner_token(TOKEN, valid_s=600)
        second = (await holding(gateway, first)("POST", f"token/{quote('Zoë B')}")).json["token"]
        assert (await holding(gateway, second)("GET", "me")).json["name"] == "Zoë B"
        assert (await holding(gateway, first)("POST", "token/")).status == 400
    assert len({jwt.decode(one, options={"verify_signature": False})["exp"] for one in (first, second)}) == 1


@pytest.mark.parametrize("content", [None, "", "revoked", "another secret, which is long enough"])
@in_system
async def test_a_removed_key_ends_its_tokens_and_their_streams_but_no_others(system, content):
    (leaked := system.root / "leaked").write_text(SECRET)
    (kept := system.root / "kept").write_text(SECRET[::-1])
    async with opened(system.new_client, keys=[leaked, kept]) as gateway:
        http = holding(gateway, token_of("ann"))
        streams, poll = await open_streams(http)
        bystander = await begun(holding(gateway, token_of("bob", secret=SECRET[::-1]))("GET", STREAMS[0]))
        leaked.unlink() if content is None else leaked.write_text(content)
        await check_ended(system, http, streams, poll)
        assert not bystander.task.done()
        leaked.write_text(SECRET)
        assert (await http("GET", "stream/s")).status == 200


@in_system
async def test_only_the_systems_newest_token_gives_a_key(system):
    async with opened(partial(Client, address=",".join(system.known.addresses), token=f"{TOKEN}\nretired")) as gateway:
        assert [(await holding(gateway, owner_token(one))("GET", "me")).status for one in (TOKEN, "retired")] == [200, 401]


@pytest.mark.parametrize("name", ["*", "a*", "?", "[a-z]", "[*]", "[!x]*"])
@in_system
async def test_a_name_in_a_claim_gives_only_that_name(system, name):
    own, others = f"inbox-{name}", ["inbox-a", "inbox-ann", "inbox-a/x"]
    for session in (own, f"{own}/x", *others):
        await system.client.send(session, b"1")
    async with keyed_gateway(system.new_client) as gateway:
        for entry, wanted in ((own, [own]), ({"prefix": f"{own}/"}, [f"{own}/x"])):
            eve = claiming(gateway, **dict.fromkeys(("read", "write", "trim", "grant"), (entry,)))
            assert [one["session"] for one in (await eve("GET", "sessions")).json["sessions"]] == wanted
            assert [one["session"] for one in (await eve("GET", "follow?pattern=*")).json["messages"]] == wanted
            assert (await eve("GET", f"stream/{quote(wanted[0])}")).status == 200
            for session in others:
                refused = [await eve(method, f"stream/{session}", 1) for method in ("GET", "POST", "DELETE")]
                refused.append(await eve("POST", "grants/eve", {session: "read"}))
                assert [one.status for one in refused] == [403] * 4


@in_system
async def test_a_pattern_or_a_malformed_claim_is_refused_with_the_right_form(system):
    async with keyed_gateway(system.new_client) as gateway:
        claims = [["room-*"], "room", [""], [{"prefix": 1}], [{"pattern": "*"}], [{"prefix": "r", "suffix": "x"}], [["room"]]]
        refused = [await claiming(gateway, read=one)("GET", "stream/room-1") for one in claims]
    assert [one.status for one in refused] == [403] + [401] * 6
    assert all('{"prefix": "room-"}' in one.json["detail"] for one in refused)


@in_system
async def test_the_log_names_the_right_form_at_the_first_token_with_a_pattern(system, caplog):
    async with keyed_gateway(system.new_client) as gateway:
        for entry, warnings in (("room", 0), ({"prefix": "room-"}, 0), ("room-*", 1), ("*", 1)):
            await claiming(gateway, read=[entry])("GET", "sessions")
            assert caplog.text.count('write {"prefix": "room-"}') == warnings
