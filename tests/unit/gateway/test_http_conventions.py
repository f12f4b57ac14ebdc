"""Idempotency keys on streams, problem types, traces, URLs behind a proxy, and connections that close."""

import asyncio
import contextlib
import json
import re
from collections.abc import AsyncIterator, Callable, Iterator
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import httpx
import pytest
from fastapi import FastAPI
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.trace import NoOpTracerProvider

from asgi import AsgiRequest, producer
from in_process_system import System, in_system
from local_system.gateway import KEY_FILE, token_of
from trilogue.client import DEFAULT_LIMITS, disable_tracing, enable_tracing
from trilogue.client.direct.mutation_requests import MutationSender
from trilogue.cluster import App, TerminalError, exposed, read_only
from trilogue.cluster.gateway import Gateway
from trilogue.gateway.responses import ProblemType

app = App("shop")
TRACE_ID = "0af7651916cd43dd8448eb211c80319c"
TRACEPARENT = f"00-{TRACE_ID}-b7ad6b7169203331-01"
BODY_BYTES_MAX = DEFAULT_LIMITS.body_bytes_max


@app.actor
@dataclass
class Till:
    total: int = 0

    @exposed
    def add(self, amount: int, note: str = "") -> int:
        if amount < 0:
            raise TerminalError("negative")
        self.total += 100 // amount
        return self.total

    @exposed
    @read_only
    def show(self) -> int:
        return self.total


def bearer(name: str = "ann", **rights: Any) -> dict[str, str]:
    return {"authorization": f"Bearer {token_of(name, **rights)}"}


@contextlib.asynccontextmanager
async def opened(system: System, **options: Any) -> AsyncIterator[Gateway]:
    """Yield a gateway with a key. The session `s` exists, and `Till` is in the catalogue but has no worker."""
    async with system.working(app):
        pass
    gateway = Gateway(client=system.new_client, keys=[KEY_FILE], **options)
    await gateway.open()
    await AsgiRequest(gateway, "PUT", "stream/s", **bearer())
    yield gateway
    await gateway.close()


@contextlib.asynccontextmanager
async def serving(system: System, **options: Any) -> AsyncIterator[Callable[..., AsgiRequest]]:
    async with opened(system, **options) as gateway:
        yield partial(AsgiRequest, gateway, **bearer())


def problem_of(response: AsgiRequest) -> tuple[int, str]:
    assert response.headers["content-type"] == "application/problem+json"
    prefix, _, name = response.json["type"].rpartition(":")
    assert (prefix, response.json["status"]) == ("urn:trilogue:problem", response.status)
    return response.status, name


# ---------------------------------------------------------------------- Idempotency-Key on streams


@pytest.mark.part("web")
@in_system
async def test_a_post_repeated_with_its_key_is_stored_once_and_gets_the_same_response_from_any_gateway(system):
    async with serving(system) as http, serving(system) as other:
        first, racing = await asyncio.gather(*(one("POST", "stream/s", 1, idempotency_key="k") for one in (http, other)))
        await http("POST", "stream/s", 2)
        late = await other("POST", "stream/s", 1, idempotency_key='"k"', if_match="0" * 16)
        for one in (first, racing, late):
            del one.headers["trilogue-time"]
        assert [(one.status, one.headers) for one in (racing, late)] == [(204, first.headers)] * 2
        assert not any(name.startswith("producer") for name in first.headers)
        for changed in (http("POST", "stream/s", 3, idempotency_key="k"),
                        http("POST", "stream/s", 1, idempotency_key="k", stream_closed="true")):  # fmt: skip
            assert problem_of(await changed) == (409, "key-reused")
        assert (await http("POST", "stream/s", 3, idempotency_key="")).status == 400
        for _ in range(2):
            assert (await http("POST", "stream/s", 4, idempotency_key="last", stream_closed="true")).status == 204
        assert problem_of(await http("POST", "stream/s", 5, idempotency_key="new")) == (409, "session-closed")
    assert await system.bodies("s") == [b"1", b"2", b"4"]


@pytest.mark.part("web")
@in_system
async def test_a_key_hides_no_write_of_another_member_session_route_producer_or_life(system):
    async with serving(system) as http:
        post = partial(http, "POST", idempotency_key="k")
        assert (await post("stream/t", 1)).status == 404  # A refusal leaves the key unused.
        await http("PUT", "stream/t")
        for session in "st":
            await post(f"stream/{session}", 1)
        await post("stream/s", 1, **bearer("bob"))
        await post("stream/s", 2, **bearer("cy"))
        await post("batch/s", [1])
        for number in range(2):
            await post("stream/s", 1, **producer(number))
        assert await system.bodies("s") == [b"1", b"1", b"2", b"1", b"1", b"1"]
        assert await system.bodies("t") == [b"1"]
        await system.client.delete("t")
        await http("PUT", "stream/t")
        await post("stream/t", 5)
        assert await system.bodies("t") == [b"5"]


# ---------------------------------------------------------------------- problem types


@pytest.mark.part("web")
@in_system
async def test_errors_with_one_status_differ_in_their_type(system):
    async with serving(system) as http, system.working(app):
        await http("POST", "stream/s", 1, **producer(0, epoch=1))
        await http("POST", "batch/s", [1], idempotency_key="k")
        await http("POST", "actor/Till/a/add", {"amount": 1}, idempotency_key="k")
        expected = [
            (400, "invalid-request", http("GET", "stream/s?offset=x")),
            (400, "invalid-arguments", http("POST", "actor/Till/a/add", {"amount": []})),
            (400, "forbidden", http("POST", "stream/s", 1, **producer(0), **bearer(write=[]))),
            (400, "not-supported", http("PUT", "stream/t", stream_ttl=5)),
            (401, "invalid-token", http("GET", "me", authorization="")),
            (403, "forbidden", http("GET", "stream/s", **bearer(read=[]))),
            (403, "stale-epoch", http("POST", "stream/s", 1, **producer(0))),
            (404, "not-found", http("GET", "nothing")),
            (404, "no-result", http("GET", "result/Till/a/9")),
            (405, "method-not-allowed", http("PUT", "me")),
            (409, "key-reused", http("POST", "batch/s", [2], idempotency_key="k")),
            (409, "key-reused", http("POST", "actor/Till/a/add", {"amount": 2}, idempotency_key="k")),
            (409, "producer-seq-reused", http("POST", "stream/s", 2, **producer(0, epoch=1))),
            (409, "producer-gap", http("POST", "stream/s", 2, **producer(5, epoch=1))),
            (409, "session-mismatch", http("POST", "stream/s", b"a", content_type="text/plain")),
            (412, "overtaken", http("POST", "stream/s", 1, if_match="0" * 16)),
            (413, "too-large", http("POST", "stream/s", b"1" * (BODY_BYTES_MAX + 1))),
            (415, "unsupported-media-type", http("POST", "stream/s", 1, content_encoding="br")),
            (422, "call-rejected", http("POST", "actor/Till/b/add", {"amount": -1})),
            (500, "call-failed", http("POST", "actor/Till/b/add", {"amount": 0})),
        ]
        assert [problem_of(await request) for *_, request in expected] == [(status, name) for status, name, _ in expected]


def test_the_manual_lists_every_problem_type():
    page = (Path(__file__).parents[3] / "docs/reference/http.md").read_text()
    table = page.partition("## Errors")[2].partition("\n#")[0]
    assert {*re.findall(r"^\| `([a-z-]+)` \|", table, re.MULTILINE)} == {*ProblemType}


# ---------------------------------------------------------------------- traces


@contextlib.contextmanager
def traced(provider: Any) -> Iterator[None]:
    enable_tracing(provider)
    try:
        yield
    finally:
        disable_tracing()


@pytest.mark.parametrize("provider", [TracerProvider, NoOpTracerProvider])
@in_system
async def test_every_stored_call_continues_the_trace_of_its_request_and_no_other(system, provider):
    async with serving(system) as http, system.working(app):
        with traced(provider()):
            for query, prefer in ("", ""), ("", "respond-async"), ("?one_way=true", ""):
                trace = {"traceparent": TRACEPARENT, "tracestate": "a=b"}
                await http("POST", f"actor/Till/a/add{query}", {"amount": 1}, prefer=prefer, **trace)
            for other in {}, {"traceparent": "nonsense"}:
                assert (await http("POST", "actor/Till/a/add", {"amount": 1}, **other)).status == 200
    headers = [message.headers for message in await system.client.history("Till/a")]
    assert [TRACE_ID in one.get("traceparent", "") for one in headers] == [True] * 3 + [False] * 2
    assert [one.get("tracestate") for one in headers[:3]] == ["a=b"] * 3


@pytest.mark.sampled("web")
@pytest.mark.parametrize(("method", "route"), [("POST", "stream/s"), ("PUT", "stream/new"), ("POST", "batch/s")])
@pytest.mark.parametrize(
    ("spare_bytes", "own", "kept"),
    [
        (9_000, {}, ["traceparent", "tracestate"]),
        (100, {}, ["traceparent"]),
        (0, {}, []),
        (9_000, {f"h{number}": "" for number in range(63)}, ["traceparent"]),
        (9_000, {f"h{number}": "" for number in range(64)}, []),
        (9_000, {"h": "v" * 8_191}, []),
    ],
)
@in_system
async def test_a_write_keeps_as_much_of_its_trace_as_fits(system, method, route, spare_bytes, own, kept):
    text = "a" * (50_000 - spare_bytes - 2)
    body = [text[16:]] if route.startswith("batch") else text
    trace = {"traceparent": TRACEPARENT, "tracestate": "a=" + "b" * 200}
    async with serving(system, limits=replace(DEFAULT_LIMITS, body_bytes_max=50_000)) as http:
        with traced(NoOpTracerProvider()):
            assert (await http(method, route, body, message_headers=json.dumps(own), **trace)).status < 300
    (message,) = await system.client.history(route.partition("/")[2])
    assert message.headers == own | {name: trace[name] for name in kept}


@in_system
async def test_a_trace_makes_no_call_too_large(system):
    async with serving(system, limits=replace(DEFAULT_LIMITS, body_bytes_max=5_000)) as http:

        async def statuses(**headers: str) -> list[int]:
            calls = ({"amount": 1, "note": "a" * size} for size in range(4_900, 5_000, 5))
            return [(await http("POST", "actor/Till/a/add?one_way=true", call, **headers)).status for call in calls]

        plain = await statuses()
        with traced(TracerProvider()):
            assert await statuses(traceparent=TRACEPARENT) == plain
    assert {*plain} == {202, 413}


# ---------------------------------------------------------------------- behind a proxy


@in_system
async def test_a_request_whose_path_differs_from_the_repeated_one_is_refused(system):
    async with serving(system) as http:
        for route in ("stream/a/b", "actor/Till/a/b/add", "../elsewhere"):
            response = await http("PUT", route, trilogue_path="/v1/stream/a%2F%2Fb")
            assert (response.status, "a proxy has changed the path" in response.json["detail"]) == (400, True)
        assert (await http("GET", "stream/a/b")).status == 404
        assert (await http("PUT", "stream/%C3%A4/b", trilogue_path="/v1/stream/%C3%A4%2Fb")).status == 201


@in_system
async def test_the_location_of_a_new_session_is_the_url_that_the_client_has_used(system):
    https = {"x_forwarded_proto": "https"}
    cases = [
        ({}, "http://inner:81"),
        (https, "https://inner:81"),
        ({"x_forwarded_proto": "HTTPS, http", "x_forwarded_host": "a.example, b"}, "https://a.example"),
        ({**https, "host": "a.example", "x_forwarded_port": 8443}, "https://a.example:8443"),
        ({**https, "host": "a.example", "x_forwarded_port": 443}, "https://a.example"),
        ({**https, "x_forwarded_prefix": "/chat/"}, "https://inner:81/chat"),
        ({"forwarded": 'for=192.0.2.1;Proto=https;host="[::1]:8443", proto=http;host=b'}, "https://[::1]:8443"),
        ({"x_forwarded_for": "192.0.2.1"}, ""),
        ({"x_forwarded_proto": "javascript", "x_forwarded_prefix": "//b.example"}, ""),
        ({**https, "x_forwarded_host": "a.example/b?"}, ""),
    ]
    async with serving(system) as http:
        for number, (headers, base) in enumerate(cases):
            response = await http("PUT", f"stream/%C3%A4/{number}", **{"host": "inner:81", **headers})
            assert response.headers["location"] == f"{base}/v1/stream/%C3%A4/{number}"


@pytest.mark.parametrize("root_path", ["", "/edge"])
@in_system
async def test_results_and_the_openapi_document_have_the_prefix_of_the_proxy_once(system, root_path):
    async with opened(system) as gateway:
        (outer := FastAPI()).mount("/api", gateway)
        transport, headers = (
            httpx.ASGITransport(outer, root_path=root_path),
            {**bearer(), "x-forwarded-prefix": "/edge", "prefer": "respond-async"},
        )
        async with httpx.AsyncClient(transport=transport, base_url=f"http://a{root_path}/api/v1/", headers=headers) as http:
            stored = await http.post("actor/Till/a/add", json={"amount": 1})
            assert stored.headers["location"] == stored.json()["location"] == "/edge/api/v1/result/Till/a/1"
            assert (await http.get("openapi.json")).json()["servers"] == [{"url": "/edge/api"}]


# ---------------------------------------------------------------------- closed connections

SOON_S = 5


@pytest.mark.parametrize(
    ("method", "path"),
    [
        ("POST", "actor/Till/a/add"),
        ("POST", "actor/Till/a/show"),
        ("GET", "actor/Till/a/show"),
        ("GET", "result/Till/a/1"),
        ("GET", "stream/s?offset=now&live=long-poll"),
        ("GET", "stream/s?offset=now&live=sse"),
        ("GET", "follow?pattern=s*&live=sse"),
    ],
)
@in_system
async def test_a_waiting_request_ends_when_its_connection_closes(system, method, path):
    async with serving(system) as http:
        await http("POST", "actor/Till/a/add", {"amount": 1}, prefer="respond-async")
        one = bearer(connections_max=1)
        waiting = http(method, path, {"amount": 1} if path.endswith("add") else b"", prefer="wait=120", **one)
        await asyncio.wait([waiting.task], timeout=0.5)
        following = http("HEAD", "stream/s?offset=now&live=sse", **one) if "live" in path else http("GET", "me", **one)
        assert not (await asyncio.wait([waiting.task, following.task], timeout=0.5))[0]
        await asyncio.wait_for(asyncio.gather(waiting.leave().task, following.task), SOON_S)
        assert following.status == 200


@pytest.mark.part("web")
@in_system
async def test_a_call_runs_even_if_its_connection_closes_at_once(system):
    async with serving(system) as http:
        await asyncio.wait_for(http("POST", "actor/Till/a/add", {"amount": 1}, prefer="wait=120").leave().task, SOON_S)
        async with system.working(app):
            assert (await http("GET", "result/Till/a/1")).json == 100


@in_system
async def test_a_slow_write_frees_its_slot_and_is_still_stored(system):
    is_back, once = asyncio.Event(), MutationSender.once

    async def slowly(*arguments: Any) -> Any:
        await is_back.wait()
        return await once(*arguments)

    async with serving(system) as http:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(MutationSender, "once", slowly)
            write = http("POST", "stream/s", 1, **bearer(connections_max=1)).leave()
            await asyncio.wait_for(http("GET", "me", **bearer(connections_max=1)).task, SOON_S)
            is_back.set()
            await write
    assert await system.bodies("s") == [b"1"]


@in_system
async def test_a_queued_request_leaves_the_queue_when_its_connection_closes_and_otherwise_keeps_its_body(system):
    async with serving(system, limits=replace(DEFAULT_LIMITS, http_queued_max=2)) as http:
        one = bearer(connections_max=1)
        post = partial(http, "POST", "stream/s", content_length=1, **one)
        holder, gone, staying = http("GET", "actor/Till/a/show", prefer="wait=120", **one), post(1), post(2)
        assert (await post(3)).status == 429
        await asyncio.wait_for(gone.leave().task, SOON_S)
        last = post(4)
        holder.leave()
        assert [(await request).status for request in (staying, last)] == [204, 204]
    assert await system.bodies("s") == [b"2", b"4"]
