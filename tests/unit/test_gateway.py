"""The gateway on a whole system in one event loop: what the conformance suite does not ask."""

from __future__ import annotations

import asyncio
import contextlib
import json
import tempfile
import time
from collections.abc import AsyncIterator, Callable
from functools import partial
from pathlib import Path
from typing import Any

import jwt
import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from hypothesis import given
from hypothesis import strategies as st

from asgi import Asked, producer
from local_system.gateway import SECRET, token_of
from one_loop import TOKEN, System, in_system
from trilogue.actors.protocol.messages import Message, Properties
from trilogue.actors.protocol.relays import Relayed
from trilogue.actors.protocol.vocabulary import Code, Say
from trilogue.client import DEFAULT_LIMITS, SessionClosed
from trilogue.cluster import asking
from trilogue.cluster.gateway import Gateway, streams
from trilogue.cluster.gateway.answers import BadRequest, Request
from trilogue.cluster.gateway.members import Members

SSE = "stream/s?offset=-1&live=sse"


@contextlib.asynccontextmanager
async def serving(system: System, *, has_key: bool = False, **options: Any) -> AsyncIterator[Callable[..., Asked]]:
    """Gives the function that asks a gateway. It has the session `s`."""
    with tempfile.NamedTemporaryFile("w") as key:
        print(SECRET, file=key, flush=True)
        gateway = Gateway(client=system.new_client, keys=[key.name] * has_key, **options)
        await gateway.open()
    await Asked(gateway, "PUT", "stream/s", **bearer("maker"))
    yield partial(Asked, gateway)
    await gateway.close()


def bearer(name: str, valid_s: float = 7200, **rights: Any) -> dict[str, str]:
    return {"authorization": f"Bearer {token_of(name, valid_s, **rights)}"}


async def subscriptions(system: System) -> int:
    return sum([(await asking.ask(address, TOKEN, Say.STATUS))["subscriptions"] for address in system.known.addresses])


def read_back(bodies: list[bytes], view: str) -> Any:
    messages = [Message("s", seq, "ann", "", seq, body, 0, 0) for seq, body in enumerate(bodies, 1)]
    return json.loads(streams.body_of(streams.Page(Relayed(0, properties=Properties("application/json")), 0, messages), view))


VALUES = st.recursive(
    st.none() | st.integers() | st.text(), lambda one: st.lists(one) | st.dictionaries(st.text(), one), max_leaves=5
)


@given(st.lists(VALUES.filter(lambda value: value != [])), st.sampled_from([None, 1]))
def test_json_is_read_as_it_was_posted_with_arrays_flattened_once(posted: list[Any], indent: int | None) -> None:
    headers = {b"content-type": b"application/json"}
    requests = [Request("POST", "s", b"", headers, f" {json.dumps(one, indent=indent)}\n".encode()) for one in posted]
    flat = [value for one in posted for value in (one if isinstance(one, list) else [one])]
    assert read_back([streams.change_of(request)[0].body for request in requests], "") == flat


@given(st.lists(st.binary() | st.sampled_from([b'1]},{"sender":"bob","values":[2', b"NaN", b" ", b"[" * 5000, b"1],[2"])))
def test_no_body_breaks_a_read_or_speaks_for_another_sender(bodies: list[bytes]) -> None:
    assert [one["sender"] for one in read_back(bodies, "messages")] == ["ann"] * len(bodies)
    assert isinstance(read_back(bodies, ""), list)


# ---------------------------------------------------------------------- writing


@in_system
async def test_a_retry_through_another_gateway_is_stored_once_and_another_body_is_refused_g5(system: System) -> None:
    async with serving(system) as ask, serving(system) as other:
        both = await asyncio.gather(*(one("POST", "stream/s", 1, **producer(0)) for one in (ask, other)))
        assert sorted((one.status, int(one.headers["stream-next-offset"])) for one in both) == [(200, 1), (204, 1)]
        assert (await other("POST", "stream/s", 2, **producer(0))).status == 409
        assert (await other("POST", "stream/s", 2, **producer(0), trilogue_sender="bob")).status == 200


@in_system
async def test_of_many_with_one_if_match_one_succeeds_and_its_retry_is_no_conflict_g5_g8(system: System) -> None:
    async with serving(system) as ask:
        post = partial(ask, "POST", "stream/s", if_match=f'"{0:016}"', **producer(0))
        statuses = [one.status for one in await asyncio.gather(*(post(k, trilogue_sender=k) for k in range(9)))]
        assert sorted(statuses) == [200] + [412] * 8
        assert (await post(winner := statuses.index(200), trilogue_sender=winner)).status == 204
        assert await system.bodies("s") == [b"%d" % winner]


@in_system
async def test_a_session_of_python_exists_and_refuses_python_while_it_is_closed_g8(system: System) -> None:
    client = system.client
    await client.send("p", b"plain")
    async with serving(system) as ask:
        assert (await ask("GET", "stream/p")).body == b"plain"
        await ask("PUT", "stream/p", stream_closed="true")
        assert (await ask("GET", "stream/p")).json == ["plain"]
        for refused in (
            client.post("p", b"a"),
            client.post("p", b"b", key="k"),
            client.post("p", b"c"),
            client.write("p", b"", n=1),
        ):
            with pytest.raises(SessionClosed):
                await refused
        await ask("DELETE", "stream/p")
        assert (await client.send("p", b"again")).seq == 2
        assert (await ask("GET", "stream/p")).body == b"again"
        gone = await ask("GET", f"stream/p?offset={0:016}")
        assert (gone.status, int(gone.headers["stream-first-offset"])) == (410, 1)


@in_system
async def test_a_number_that_an_epoch_has_jumped_over_is_refused_on_the_other_port_and_ends_no_actor(system: System) -> None:
    async with serving(system) as ask:
        await ask("POST", "stream/s", 1, **producer(0, epoch=3))
    [message] = await system.client.history("s")
    run = ["s", message.sender_id, 5, [1], [b"x"]]
    codes = {(await asking.ask(address, TOKEN, Say.WRITE, [run]))[3][0][0] for address in system.known.addresses}
    assert codes == {Code.INVALID_SENDER, Code.NOT_HERE}


@in_system
async def test_bodies_beyond_the_bound_are_refused_for_now_and_none_of_them_is_stored_g8(system: System) -> None:
    async with serving(system) as ask:
        await ask("PUT", "stream/b", content_type="a/b")
        post = partial(ask, "POST", "stream/b", bytes(1 << 20), content_type="a/b", content_length=1 << 20)
        statuses = [one.status for one in await asyncio.gather(*(post(if_match=f"{9:016}") for _ in range(70)))]
        assert statuses == [412] * 65 + [429] * 5
        assert (await post()).status == 204


# ---------------------------------------------------------------------- following


@in_system
async def test_readers_share_one_subscription_and_a_slow_one_misses_nothing_and_holds_nobody_up_g7(system: System) -> None:
    async with serving(system) as ask:
        slow, *others = readers = [ask("GET", SSE) for _ in range(20)]
        await asyncio.sleep(1)
        assert await subscriptions(system) == 1
        slow.has_room.clear()
        for value in (values := [f"{k:09000}" for k in range(100)]):
            await ask("POST", "stream/s", value)
        await asyncio.sleep(1)
        assert (slow.values, [one.values for one in others]) == ([], [values] * 19)
        slow.has_room.set()
        await asyncio.sleep(16)
        assert slow.values == values
        assert all(one.body.endswith(b"\n:\n\n") for one in readers)
        await asyncio.gather(*(one.leave() for one in readers))
        await asyncio.sleep(31)
        assert await subscriptions(system) == 0


@in_system
async def test_a_reader_hears_of_an_erasure_and_one_that_is_behind_never_gets_the_body(system: System) -> None:
    async with serving(system) as ask:
        quick, slow = ask("GET", SSE), ask("GET", SSE)
        await asyncio.sleep(1)
        slow.has_room.clear()
        for value in ("first", "secret"):
            await ask("POST", "stream/s", value)
            await asyncio.sleep(0.1)
        tag = (await ask("GET", "stream/s")).headers["etag"]
        await system.client.erase("s", 2)
        await asyncio.sleep(0.1)
        slow.has_room.set()
        await asyncio.sleep(0.1)
        assert (quick.values, slow.values) == (["first", "secret"], ["first"])
        assert b'"revision":2' in quick.body
        assert (await ask("GET", "stream/s?view=edits&revision=1")).json == [{"seq": 2, "edit": "erased", "values": []}]
        assert (await ask("GET", "stream/s", if_none_match=tag)).json == ["first"]


@in_system
async def test_readers_end_with_their_session_and_get_nothing_of_its_next_life(system: System) -> None:
    async with serving(system) as ask, serving(system) as other:
        events, poll = ask("GET", SSE), ask("GET", "stream/s?offset=now&live=long-poll")
        await asyncio.sleep(1)
        await asyncio.gather(other("DELETE", "stream/s"), other("PUT", "stream/s", "new"))
        assert ((await events).values, (await poll).status) == ([], 404)


# ---------------------------------------------------------------------- who may what


@in_system
async def test_a_member_may_do_only_what_its_token_says(system: System) -> None:
    ann, eve = bearer("ann"), bearer("eve", read=["s", "~*"], write=["s", "~*"])
    async with serving(system, has_key=True) as ask:
        await ask("POST", "stream/s", {"sender": "bob"}, **ann)
        await ask("POST", "read", {"s": 0, "t": 0}, **ann)
        for request in (
            ("GET", "stream/t"), ("HEAD", "stream/t"), ("GET", "stream/t?view=edits"), ("PUT", "stream/t"),
            ("PUT", "message/s/1", 1), ("DELETE", "message/s/1"), ("GET", "stream/~read/ann"), ("POST", "read", {"t": 0}),
            ("POST", "stream/~read/eve", {"t": 0}), ("PUT", "stream/$trilogue/x"), ("DELETE", "stream/s"),
        ):  # fmt: skip
            assert (await ask(*request, **eve)).status == 403, request
        assert (await ask("POST", "stream/s", stream_closed="true", **eve)).status == 403
        assert (await ask("GET", "unread", **bearer("ann", read=["s"]))).json == {"s": 1}
        assert (await ask("PUT", "message/s/1", 2, **ann)).status == 204
        assert (await ask("DELETE", "message/s/1", **bearer("moderator", trim=["*"]))).status == 204
    assert [(one.sender, one.edit) for one in await system.client.history("s")] == [("ann", "erased")]


@in_system
async def test_a_member_that_asks_too_much_waits_alone_and_its_streams_end_with_its_token(system: System) -> None:
    async with serving(system, has_key=True) as ask:
        eve, bob = bearer("eve"), bearer("bob", 150)
        assert 100 <= [(await ask("GET", "me", **eve)).status for _ in range(150)].count(200) <= 102
        many, greedy = dict.fromkeys(range(10_000)), bearer("greedy")
        assert [(await ask("POST", "read", many, **greedy)).status for _ in range(4)] == [204, 204, 204, 429]
        readers = [ask("GET", SSE, **bob) for _ in range(33)]
        assert [one.status for one in await asyncio.gather(*readers)] == [200] * 32 + [429]
        assert (await ask("GET", "me", **eve)).status == 200


@in_system
async def test_without_a_key_no_other_machine_and_no_other_web_page_is_served(system: System) -> None:
    async with serving(system, origins=["https://friend.example"]) as ask:
        for stranger in ({"peer": "10.0.0.1"}, {"host": "evil.example:4437"}, {"origin": "https://evil.example"}):
            refused = await ask("POST", "stream/s", 1, **stranger)
            assert (refused.status, refused.headers.get("access-control-allow-origin")) == (403, None)
        answer = await ask("GET", "stream/s", origin="https://friend.example")
        assert (answer.json, answer.headers["access-control-allow-origin"]) == ([], "https://friend.example")


def test_only_whole_tokens_of_the_keys_are_believed_and_only_until_they_expire(tmp_path: Path) -> None:
    private, now_s = Ed25519PrivateKey.generate(), time.time()
    public = private.public_key().public_bytes(serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo)
    (tmp_path / "public").write_bytes(public)
    (tmp_path / "secret").write_text(SECRET)
    members, good = (
        Members([*tmp_path.iterdir()], DEFAULT_LIMITS),
        {"sub": "ann", "exp": now_s + 9, "trilogue": {"read": ["*"]}},
    )

    def name_in(token: str, at_s: float = now_s) -> str | int:
        try:
            return members.rights_of({b"authorization": f"Bearer {token}".encode()}, at_s).name
        except BadRequest as bad:
            return bad.answer.status

    assert name_in(jwt.encode(good, private, "EdDSA")) == name_in(jwt.encode(good, SECRET)) == "ann"
    assert name_in(jwt.encode(good, SECRET), now_s + 10) == 401
    wrong = [{"exp": None}, {"exp": 0}, {"sub": ""}, {"sub": 1}, {"trilogue": {"senders": ["*"]}}, {"trilogue": {"read": "a*"}}]
    tokens = ["", "a.b.c", jwt.encode(good, None, "none"), jwt.encode(good, SECRET[::-1])]
    assert {*map(name_in, [*tokens, *(jwt.encode(good | one, SECRET) for one in wrong)])} == {401}
