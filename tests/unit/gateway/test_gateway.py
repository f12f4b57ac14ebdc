"""Gateway behaviour that the conformance suite does not cover, tested on a whole system in one event loop."""

import asyncio
import contextlib
import gzip
import itertools
import json
import signal
import time
import zlib
from collections.abc import AsyncIterator, Callable
from functools import partial
from pathlib import Path
from signal import SIGINT, SIGTERM
from typing import Any

import httpx
import jwt
import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from fastapi import FastAPI
from hypothesis import given
from hypothesis import strategies as st

from asgi import AsgiRequest, as_owner, producer
from in_process_system import TOKEN, System, in_system
from local_system.gateway import KEY_FILE, SECRET, token_of
from trilogue import wire
from trilogue.actors.protocol.format.records import Properties
from trilogue.actors.protocol.format.refusals import Code
from trilogue.actors.protocol.limits import MIB
from trilogue.actors.protocol.messages import Message
from trilogue.actors.protocol.sequencing.mutations import MutationResult
from trilogue.client import DEFAULT_LIMITS, Limits, SessionClosed
from trilogue.cluster.gateway import Gateway
from trilogue.cluster.running import locate
from trilogue.gateway.auth.authentication import Members
from trilogue.gateway.responses import BadRequest, Request
from trilogue.gateway.sessions import streams
from unread import numbers_of

pytestmark = pytest.mark.environments("lowest-extras", "newest")

SSE = "stream/s?offset=-1&live=sse"


@contextlib.asynccontextmanager
async def serving(system: System, *, has_key: bool = False, **options: Any) -> AsyncIterator[Callable[..., AsgiRequest]]:
    """Yield a function that sends requests to a gateway, on which the session `s` exists."""
    gateway = Gateway(client=system.new_client, keys=[KEY_FILE] * has_key, **options)
    await gateway.open()
    await AsgiRequest(gateway, "PUT", "stream/s", member="maker", **(bearer("maker") if has_key else {}))
    yield partial(AsgiRequest, gateway)
    await gateway.close()


def bearer(name: str, valid_s: float = 7200, **rights: Any) -> dict[str, str]:
    return {"authorization": f"Bearer {token_of(name, valid_s, **rights)}"}


@in_system
async def test_reading_the_retention_settings_needs_the_watch_right(system: System) -> None:
    async with serving(system, has_key=True) as request:
        assert (await request("GET", "retention", **bearer("ann"))).status == 403
        response = await request("GET", "retention", **bearer("ann", watch=True))
        assert (response.status, json.loads(response.body)) == (200, {"rules": [], "keep_s": 0, "keep_bytes": 0})


async def subscriptions(system: System) -> int:
    return sum([(await locate.ask(address, TOKEN, wire.Status()))["subscriptions"] for address in system.known.addresses])


def read_back(bodies: list[bytes], view: str) -> Any:
    messages = [Message("s", seq, "ann", "", seq, body, 0, 0) for seq, body in enumerate(bodies, 1)]
    return json.loads(
        streams.body_of(streams.StreamPage(MutationResult(0, properties=Properties("application/json")), 0, messages), view)
    )


VALUES = st.recursive(
    st.none() | st.integers() | st.text(), lambda one: st.lists(one) | st.dictionaries(st.text(), one), max_leaves=5
)


@pytest.mark.part("web")
@given(st.lists(VALUES.filter(lambda value: value != [])), st.sampled_from([None, 1]))
def test_posted_json_is_read_back_unchanged_except_that_top_level_arrays_are_flattened(
    posted: list[Any], indent: int | None
) -> None:
    headers = {b"content-type": b"application/json"}
    requests = [Request("POST", "s", b"", headers, f" {json.dumps(one, indent=indent)}\n".encode()) for one in posted]
    flat = [value for one in posted for value in (one if isinstance(one, list) else [one])]
    assert read_back([streams.change_of(request)[0].body for request in requests], "") == flat


@given(st.lists(st.binary() | st.sampled_from([b'1]},{"sender":"bob","values":[2', b"NaN", b" ", b"[" * 5000, b"1],[2"])))
def test_no_message_body_can_corrupt_a_read_response_or_forge_another_sender(bodies: list[bytes]) -> None:
    assert [one["sender"] for one in read_back(bodies, "messages")] == ["ann"] * len(bodies)
    assert isinstance(read_back(bodies, ""), list)


# ---------------------------------------------------------------------- writing


@in_system
@pytest.mark.guarantee("G5")
async def test_a_retry_through_another_gateway_is_a_duplicate_only_with_the_same_body(system: System) -> None:
    async with serving(system) as http, serving(system) as other:
        both = await asyncio.gather(*(one("POST", "stream/s", 1, **producer(0)) for one in (http, other)))
        assert sorted((one.status, int(one.headers["stream-next-offset"])) for one in both) == [(200, 1), (204, 1)]
        assert (await other("POST", "stream/s", 2, **producer(0))).status == 409
        assert (await other("POST", "stream/s", 2, **producer(0), member="bob")).status == 200


@in_system
@pytest.mark.guarantee("G5", "G8")
async def test_exactly_one_of_many_posts_with_the_same_if_match_header_succeeds(system: System) -> None:
    async with serving(system) as http:
        post = partial(http, "POST", "stream/s", if_match=f'"{0:016}"', **producer(0))
        statuses = [one.status for one in await asyncio.gather(*(post(k, member=k) for k in range(9)))]
        assert sorted(statuses) == [200] + [412] * 8
        assert (await post(winner := statuses.index(200), member=winner)).status == 204
        assert await system.bodies("s") == [b"%d" % winner]


@in_system
@pytest.mark.guarantee("G8")
async def test_session_closed_over_http_refuses_sends_from_the_python_client(system: System) -> None:
    client = system.client
    await client.send("p", b"plain")
    async with serving(system) as http:
        assert (await http("GET", "stream/p")).body == b"plain"
        await http("PUT", "stream/p", stream_closed="true")
        assert (await http("GET", "stream/p")).json == ["plain"]
        for refused in (
            client.post("p", b"a"),
            client.post("p", b"b", key="k"),
            client.post("p", b"c"),
            client.write("p", b"", n=1),
        ):
            with pytest.raises(SessionClosed):
                await refused
        await http("DELETE", "stream/p")
        assert (await client.send("p", b"again")).seq == 2
        assert (await http("GET", "stream/p")).body == b"again"
        gone = await http("GET", f"stream/p?offset={0:016}")
        assert (gone.status, int(gone.headers["stream-first-offset"])) == (410, 1)


@in_system
async def test_a_deleted_session_differs_from_one_that_never_existed(system: System) -> None:
    async with serving(system) as http:
        for name in "full", "empty":
            await http("PUT", f"stream/{name}")
        for value in 1, 2:
            await http("POST", "stream/full", value)
        for name in "full", "empty":
            await http("DELETE", f"stream/{name}")
        for name, first in ("full", f"{2:016}"), ("empty", f"{0:016}"), ("never", None):
            for method, value in ("GET", b""), ("HEAD", b""), ("POST", 1), ("DELETE", b""):
                response = await http(method, f"stream/{name}", value)
                assert (response.status, response.headers.get("stream-first-offset")) == (404, first)


@in_system
async def test_native_write_under_the_sender_id_of_an_http_producer_is_refused(system: System) -> None:
    async with serving(system) as http:
        await http("POST", "stream/s", 1, **producer(0, epoch=3))
    [message] = await system.client.history("s")
    run = ["s", message.sender_id, 5, [1], [b"x"]]
    codes = {(await locate.ask(address, TOKEN, wire.Write([run])))[3][0][0] for address in system.known.addresses}
    assert codes == {Code.INVALID_SENDER, Code.NOT_HERE}


@in_system
async def test_requests_beyond_the_memory_limit_for_bodies_wait_and_are_all_stored(system: System) -> None:
    async with serving(system, limits=Limits(http_bodies_bytes_max=4000)) as http:
        await http("PUT", "stream/b", content_type="a/b")
        post = partial(http, "POST", "stream/b", content_type="a/b", content_length=1000)
        posts = [post(bytes([k]) * 1000, member=k % 8) for k in range(24)]
        await asyncio.sleep(0)
        assert sum(one.was_read for one in posts) == 4
        assert [one.status for one in await asyncio.gather(*posts)] == [204] * 24
    assert sorted(body[0] for body in await system.bodies("b")) == [*range(24)]


@pytest.mark.part("web")
@in_system
async def test_a_post_of_two_mib_is_one_message(system: System) -> None:
    async with serving(system) as http:
        await http("PUT", "stream/b", content_type="a/b")
        post = partial(http, "POST", "stream/b", content_type="a/b")
        statuses = [(await post(bytes(2 * MIB + more), **producer(seq))).status for seq, more in ((0, 0), (0, 0), (1, 1))]
        assert statuses == [200, 204, 413]
        assert (await http("GET", "stream/b")).body == bytes(2 * MIB)
    await asyncio.gather(*(system.client.post("b", bytes(size)) for size in (MIB - 100, 2 * MIB, 2 * MIB)))
    assert [*map(len, await system.bodies("b"))] == [2 * MIB, MIB - 100, 2 * MIB, 2 * MIB]


@in_system
async def test_no_refusal_triggers_an_immediate_retry_in_the_official_producer_clients(system: System) -> None:
    """The official producers retry after any 403, and after a 409 whose Producer-Expected-Seq (default 0) is below theirs."""
    ann, clock = bearer("ann", trim=["*"]), asyncio.get_running_loop().time
    async with serving(system, has_key=True) as http:
        post = partial(http, "POST", "stream/s")
        for seq in range(2):
            await post(seq, **producer(seq), **ann)
        assert (await post(1, **producer(0), **bearer("eve", write=["other"]))).status == 400
        assert (await post(stream_closed="true", **producer(0), **bearer("eve"))).status == 400
        await post(9, **producer(9), **ann)
        began_s = clock()
        assert ((await post(9, **producer(9), **ann)).status, clock() - began_s > 0.9) == (409, True)
        refusals = [(1, await post(7, **producer(1), **ann)), (2, await post(b"x", content_type="a/b", **producer(2), **ann))]
        await post(stream_closed="true", **ann)
        for seq, refused in (*refusals, (2, await post(7, **producer(2), **ann))):
            assert (refused.status, int(refused.headers["producer-expected-seq"]) >= seq) == (409, True)


@in_system
async def test_a_stream_keeps_its_charset_while_server_sent_events_use_utf8(system: System) -> None:
    latin = "text/plain; charset=iso-8859-1"
    async with serving(system) as http:
        put, post = partial(http, "PUT", "stream/t"), partial(http, "POST", "stream/t", "ü".encode("latin-1"))
        assert (await put(content_type='Text/Plain; format=flowed; Charset="ISO-8859-1"')).headers["content-type"] == latin
        kinds = latin, "text/plain", "text/plain;charset=latin1", "text/plain; charset=utf-8", "text/html"
        assert [(await put(content_type=kind)).status for kind in kinds] == [200, 200, 200, 409, 409]
        assert [(await post(content_type=kind)).status for kind in kinds] == [204, 204, 204, 409, 409]
        await http("POST", "stream/t", stream_closed="true")
        assert [(await http(method, "stream/t")).headers["content-type"] for method in ("GET", "HEAD")] == [latin] * 2
        assert (await http("GET", "stream/t?view=messages")).json[0]["values"] == ["ü"]
        assert "data:üüü\n".encode() in (await http("GET", "stream/t?offset=-1&live=sse")).body


@in_system
async def test_content_encoding_is_decoded_or_refused(system: System) -> None:
    async with serving(system) as http:
        for encoding, body, status in (
            ("GZIP", gzip.compress(b"[1,") + gzip.compress(b"2]"), 204), ("deflate", zlib.compress(b"3"), 204),
            ("identity", b"4", 204), ("br", b"5", 415), ("gzip, gzip", gzip.compress(gzip.compress(b"5")), 415),
            ("gzip", b"5", 400), ("gzip", gzip.compress(b"5")[:-1], 400), ("gzip", gzip.compress(b"5") + b"6", 400),
            ("gzip", gzip.compress(b"5" * (2 * MIB + 1)), 413),
        ):  # fmt: skip
            assert (await http("POST", "stream/s", body, content_encoding=encoding)).status == status, (encoding, body[:9])
        assert (await http("GET", "stream/s")).json == [1, 2, 3, 4]


@in_system
async def test_the_reserved_routes_are_refused(system: System) -> None:
    async with serving(system) as http:
        for request in itertools.product(("PUT", "POST", "GET", "DELETE"), ("stream/__ds", "stream/__ds/subscriptions/a")):
            assert (await http(*request)).status == 400
        assert [(await http("PUT", f"stream/{name}")).status for name in ("__dsl", "a/__ds")] == [201, 201]


@in_system
async def test_a_close_request_is_refused_if_the_http_server_dropped_its_body(system: System) -> None:
    async with serving(system) as http:
        assert (await http("POST", "stream/s", stream_closed="true", upgrade="h2c", content_length=1)).status == 400
        assert "stream-closed" not in (await http("HEAD", "stream/s")).headers


@in_system
async def test_a_shutdown_signal_ends_the_live_responses_of_a_mounted_gateway(system: System) -> None:
    app, gateway, signals = FastAPI(), Gateway(client=system.new_client), []
    app.mount("/chat", gateway)
    handlers = {number: signal.signal(number, lambda number, _: signals.append(number)) for number in (SIGINT, SIGTERM)}
    try:
        transport = httpx.ASGITransport(app)
        async with httpx.AsyncClient(
            transport=transport, base_url="http://localhost/chat/v1/", headers=as_owner(TOKEN)
        ) as http:
            created = await asyncio.gather(*(http.put(f"stream/{name}") for name in "st"))
            assert [one.headers["location"] for one in created] == [f"http://localhost/chat/v1/stream/{name}" for name in "st"]
            reading = asyncio.create_task(http.get(SSE))
            await asyncio.sleep(1)
            signal.raise_signal(SIGTERM)
            assert (b"upToDate" in (await asyncio.wait_for(reading, 5)).content, signals) == (True, [SIGTERM])
    finally:
        for number, handler in handlers.items():
            signal.signal(number, handler)
        await gateway.close()


# ---------------------------------------------------------------------- live reads


@pytest.mark.part("web")
@in_system
@pytest.mark.guarantee("G7")
async def test_a_slow_reader_of_a_shared_subscription_neither_misses_messages_nor_delays_others(system: System) -> None:
    async with serving(system) as http:
        slow, *others = readers = [http("GET", SSE) for _ in range(20)]
        await asyncio.sleep(1)
        assert await subscriptions(system) == 1
        slow.has_room.clear()
        for value in (values := [f"{k:09000}" for k in range(100)]):
            await http("POST", "stream/s", value)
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
async def test_erasure_reaches_live_readers_and_hides_the_body_from_lagging_readers(system: System) -> None:
    async with serving(system) as http:
        quick, slow = http("GET", SSE), http("GET", SSE)
        await asyncio.sleep(1)
        slow.has_room.clear()
        for value in ("first", "secret"):
            await http("POST", "stream/s", value)
            await asyncio.sleep(0.1)
        tag = (await http("GET", "stream/s")).headers["etag"]
        await system.client.erase("s", 2)
        await asyncio.sleep(0.1)
        slow.has_room.set()
        await asyncio.sleep(0.1)
        assert (quick.values, slow.values) == (["first", "secret"], ["first"])
        assert b'"revision":2' in quick.body
        assert (await http("GET", "stream/s?view=edits&revision=1")).json == [{"seq": 2, "edit": "erased", "values": []}]
        assert (await http("GET", "stream/s", if_none_match=tag)).json == ["first"]


@in_system
async def test_readers_of_a_deleted_session_end_without_seeing_the_recreated_session(system: System) -> None:
    async with serving(system) as http, serving(system) as other:
        events, poll = http("GET", SSE), http("GET", "stream/s?offset=now&live=long-poll")
        await asyncio.sleep(1)
        await asyncio.gather(other("DELETE", "stream/s"), other("PUT", "stream/s", "new"))
        assert ((await events).values, (await poll).status) == ([], 404)


# ---------------------------------------------------------------------- rights and limits


@in_system
async def test_member_may_do_only_what_its_token_allows(system: System) -> None:
    ann, eve = bearer("ann"), bearer("eve", read=["s", "~*"], write=["s", "~*"])
    async with serving(system, has_key=True) as http:
        await http("POST", "stream/s", {"sender": "bob"}, **ann)
        await http("POST", "read", {"s": 0, "t": 0}, **ann)
        for request in (
            ("GET", "stream/t"), ("HEAD", "stream/t"), ("GET", "stream/t?view=edits"), ("PUT", "stream/t"),
            ("PUT", "message/s/1", 1), ("DELETE", "message/s/1"), ("GET", "stream/~read/ann"), ("POST", "read", {"t": 0}),
            ("POST", "stream/~read/eve", {"t": 0}), ("PUT", "stream/$trilogue/x"), ("DELETE", "stream/s"),
        ):  # fmt: skip
            assert (await http(*request, **eve)).status == 403, request
        assert (await http("POST", "stream/s", stream_closed="true", **eve)).status == 403
        assert numbers_of((await http("GET", "unread-counts", **bearer("ann", read=["s"]))).json) == {"s": 0}
        assert (await http("PUT", "message/s/1", 2, **ann)).status == 204
        assert (await http("DELETE", "message/s/1", **bearer("moderator", trim=["*"]))).status == 204
    assert [(one.sender, one.edit) for one in await system.client.history("s")] == [("ann", "erased")]


@in_system
async def test_only_the_creator_or_a_member_with_the_trim_right_can_close_a_stream(system: System) -> None:
    ann, bob, admin = bearer("ann"), bearer("bob"), bearer("admin", trim=["*"])
    await system.client.send("python", b"1")
    async with serving(system, has_key=True) as http, serving(system, has_key=True) as other:
        close = partial(other, "POST", stream_closed="true")
        assert [(await http("PUT", "stream/a", **who)).status for who in (ann, bob, *[ann] * 8)] == [201] + [200] * 9
        assert [(await close("stream/a", **who)).status for who in (bob, ann, ann)] == [403, 204, 204]
        assert (await http("DELETE", "stream/a", **ann)).status == 403
        await http("DELETE", "stream/a", **admin)
        assert (await http("PUT", "stream/a", 1, **bob)).status == 201
        assert (await close("stream/a", **ann)).status == 403
        assert (await close("stream/a", 2, **producer(0), **bob)).status == 200
        assert (await http("PUT", "stream/whole", 1, stream_closed="true", **ann)).status == 201
        # A class of this name may yet be deployed.
        assert (await http("PUT", "stream/Account/bob", stream_closed="true", **ann)).status == 403
        assert (await http("PUT", "stream/Account/bob", **ann)).status == 201
        assert [(await close("stream/Account/bob", **who)).status for who in (ann, admin)] == [403, 204]
        assert (await http("PUT", "stream/chat/1", stream_closed="true", **ann)).status == 201
        # Setting the content type of a session that already has messages needs the right to trim.
        assert (await http("PUT", "stream/python", stream_closed="true", **ann)).status == 409
        assert (await http("PUT", "stream/python", **admin)).status == 201
        assert [(await close("stream/python", **who)).status for who in (ann, admin)] == [403, 204]


@pytest.mark.part("web")
@in_system
async def test_member_above_its_rate_limits_is_throttled_without_affecting_others(system: System) -> None:
    clock = asyncio.get_running_loop().time
    async with serving(system, has_key=True) as http:
        eve, began_s = bearer("eve", requests_per_s=10, connections_max=4), clock()
        posts = [http("POST", "stream/s", k, **eve) for k in range(150)]
        assert (await http("GET", "me", **bearer("bob"))).status == 200
        assert not posts[-1].task.done()
        assert {one.status for one in await asyncio.gather(*posts)} == {204}
        assert clock() - began_s > 9  # The burst allowance is five seconds.
        for path, value, limit in (
            ("stream/s", "x" * 5000, "bytes_per_s"),
            ("read", dict.fromkeys(range(10_000)), "requests_per_s"),
        ):
            greedy, began_s = bearer(limit, **{limit: 500 if path != "read" else 10}), clock()
            assert [(await http("POST", path, value, **greedy)).status for _ in range(2)] == [204, 204]
            assert clock() - began_s > 4


@pytest.mark.part("web")
@in_system
async def test_the_default_rate_limit_allows_200_requests_per_second(system: System) -> None:
    async with serving(system, has_key=True) as http:
        ann, began_s = bearer("ann"), asyncio.get_running_loop().time()
        assert {(await http("GET", "me", **ann)).status for _ in range(2000)} == {200}
        assert asyncio.get_running_loop().time() - began_s < 10  # 200 a second


@pytest.mark.part("web")
@in_system
async def test_readers_above_the_connection_limit_wait_in_a_bounded_queue_without_blocking_writes(system: System) -> None:
    async with serving(system, has_key=True, limits=Limits(http_queued_max=2)) as http:
        bob = bearer("bob", 100, connections_max=1)
        first, second, third, fourth = (http("GET", SSE, **bob) for _ in range(4))
        assert (await fourth).status == 429
        assert (await http("POST", "stream/s", 1, **bob)).status == 204
        assert (second.status, third.status) == (0, 0)
        await first.leave()
        assert [(await one).status for one in (second, third)] == [200, 200]  # They end when their token expires.
        assert second.values == [1]


@in_system
async def test_only_the_listed_origins_may_read_responses(system: System) -> None:
    async with serving(system, origins=["https://friend.example"]) as http:
        assert "access-control-allow-origin" not in (await http("GET", "stream/s", origin="https://evil.example")).headers
        answer = await http("GET", "stream/s", origin="https://friend.example")
        assert (answer.json, answer.headers["access-control-allow-origin"]) == ([], "https://friend.example")


def test_only_complete_unexpired_tokens_signed_by_a_configured_key_are_accepted(tmp_path: Path) -> None:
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
            return members.credentials_of({b"authorization": f"Bearer {token}".encode()}, at_s).rights.name
        except BadRequest as bad:
            return bad.response.status

    assert name_in(jwt.encode(good, private, "EdDSA")) == name_in(jwt.encode(good, SECRET)) == "ann"
    assert name_in(jwt.encode(good, SECRET), now_s + 10) == 401
    wrong = [{"exp": None}, {"exp": 0}, {"sub": ""}, {"sub": 1}, {"trilogue": {"senders": ["*"]}}, {"trilogue": {"read": "a*"}}]
    tokens = ["", "a.b.c", jwt.encode(good, None, "none"), jwt.encode(good, SECRET[::-1])]
    assert {*map(name_in, [*tokens, *(jwt.encode(good | one, SECRET) for one in wrong)])} == {401}


@in_system
async def test_message_headers_are_stored_and_returned_only_as_json(system: System) -> None:
    headers = {"set-cookie": 'a\r\n\r\nevent: control"},{"seq":9', "é": ""}
    async with serving(system) as request:
        assert (await request("POST", "stream/s", 1, message_headers=json.dumps(headers))).status == 204
        for bad in ("a=b", "[]", '{"a": 1}', '{"a": "\\ud800"}', json.dumps({"a": "x" * 9000})):
            refused = await request("POST", "stream/s", 2, message_headers=bad)
            assert (refused.status, "Message-Headers" in refused.json["detail"]) == (400, True)
        view, plain = await request("GET", "stream/s?view=messages"), await request("GET", "stream/s")
    assert ([one["headers"] for one in view.json], plain.json) == ([headers], [1])
    assert "set-cookie" not in view.headers
    assert [message.headers for message in await system.client.history("s")] == [headers]


@in_system
async def test_a_producers_retry_may_add_only_the_id_of_the_javascript_client(system: System) -> None:
    async with serving(system) as request:

        async def post(seq: int, headers: dict[str, str]) -> int:
            return (await request("POST", "stream/s", 1, message_headers=json.dumps(headers), **producer(seq))).status

        with_id = {"trilogue-id": "a"}
        assert [await post(0, one) for one in ({}, with_id, with_id | {"kind": "x"})] == [200, 204, 409]
        assert [await post(1, one) for one in (with_id, with_id, {"trilogue-id": "b"})] == [200, 204, 409]
