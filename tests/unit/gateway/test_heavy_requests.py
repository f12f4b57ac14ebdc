"""The costliest requests that the limits allow neither run on the gateway's event loop nor fill its processes."""

import asyncio
import contextlib
import gzip
import json
import os
import signal
import sys
from collections.abc import AsyncIterator, Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Annotated, Any

import psutil
import pydantic
import pytest

from asgi import AsgiRequest
from in_process_system import System, in_system
from local_system.gateway import KEY_FILE, token_of
from trilogue.cluster import App, exposed, read_only
from trilogue.cluster.gateway import Gateway

app = App("series")
DENSE = b"[%b[]]" % (b"[]," * 200_000)


@app.actor
@dataclass
class Series:
    @exposed
    def count(self, values: list[Any]) -> int:
        return len(values)

    @exposed
    def word(self, text: Annotated[str, pydantic.WithJsonSchema({"type": "string", "pattern": "^(?=a)(a+)+$"})]) -> str:
        return text

    @exposed
    @read_only
    def search(self, text: str | None = None) -> str | None:
        return text


@contextlib.asynccontextmanager
async def serving(system: System) -> AsyncIterator[tuple[Callable[..., AsgiRequest], ...]]:
    """Yield a gateway's HTTP clients for two members."""
    gateway = Gateway(client=system.new_client, keys=[KEY_FILE])
    await gateway.open()
    try:
        yield tuple(partial(AsgiRequest, gateway, authorization=f"Bearer {token_of(name)}") for name in ("ann", "bob"))
    finally:
        await gateway.close()
    assert children() == []


def children() -> list[psutil.Process]:
    return [one for one in psutil.Process().children() if one.status() != "zombie" and "serve_jobs" in one.cmdline()[-1]]


@contextlib.contextmanager
def parsed_sizes() -> Iterator[list[int]]:
    """Collect the length of each text that `json` parses in this thread."""
    sizes = [0]

    def note(frame: Any, event: str, _: Any) -> None:
        if event == "call" and frame.f_code is json.JSONDecoder.raw_decode.__code__:
            sizes.append(len(frame.f_locals["s"]))

    sys.setprofile(note)
    try:
        yield sizes
    finally:
        sys.setprofile(None)


@pytest.mark.part("web")
@in_system
async def test_no_route_parses_many_small_items_on_the_event_loop(system):
    async with system.working(app), serving(system) as (ann, _):
        with parsed_sizes() as sizes:
            responses = [
                await ann("PUT", "stream/s", DENSE),
                await ann("POST", "stream/s", gzip.compress(DENSE), content_encoding="gzip"),
                await ann("POST", "stream/s", DENSE[:-1]),
                await ann("PUT", "message/s/1", DENSE),
                await ann("POST", "batch/s", b"[%b]" % DENSE),
                await ann("POST", "read", b'{"s":%b}' % DENSE),
                await ann("GET", "stream/s?view=edits"),
                read := await ann("GET", "stream/s?limit=1"),
                call := await ann("POST", "actor/Series/a/count", b'{"values":%b}' % DENSE),
                wrong := await ann("POST", "actor/Series/a/count", b'{"value":%b}' % DENSE),
            ]
            events = ann("GET", "stream/s?offset=-1&live=sse")
            while b"event: control" not in events.body:  # noqa: ASYNC110
                await asyncio.sleep(0.1)
            await events.leave()
        assert [one.status for one in responses] == [201, 204, 400, 204, 200, 400, 200, 200, 200, 400]
        assert (read.body, call.json) == (DENSE, 200_001)
        assert b"data:%b\n" % DENSE in events.body
        assert "unexpected argument 'value'" in wrong.json["detail"]
        assert max(sizes) < 50_000


@pytest.mark.part("web")
@in_system
async def test_a_member_occupies_only_one_process_even_if_it_disconnects(system):
    async with serving(system) as (ann, bob):
        await ann("PUT", "stream/s", DENSE)
        [child] = children()
        child.suspend()
        queued = [ann("GET", "stream/s").leave(), *(ann("POST", "stream/s", DENSE) for _ in range(4))]
        for _ in range(20_000):  # The virtual clock cannot jump while a thread waits for a process.
            await asyncio.sleep(0)
        other = await bob("POST", "stream/s", DENSE[:-1])
        assert (other.status, [one.status for one in queued[1:]]) == (400, [0] * 4)
        child.resume()
        assert [(await one).status for one in queued[1:]] == [204] * 4


@pytest.mark.part("web")
@in_system
async def test_a_pattern_that_backtracks_is_stopped_and_charged_to_its_member(system):
    async with system.working(app), serving(system) as (ann, bob):
        clock = asyncio.get_running_loop().time
        for _ in range(2):
            refused = await ann("POST", "actor/Series/a/word", {"text": "a" * 60 + "!"})
            assert (refused.status, "takes more than" in refused.json["detail"]) == (413, True)
        began_s, slowed = clock(), ann("GET", "me")
        assert (await bob("POST", "actor/Series/a/word", {"text": "aa"})).json == "aa"
        assert slowed.status == 0
        assert ((await slowed).status, clock() > began_s + 1) == (200, True)


@pytest.mark.part("web")
@in_system
async def test_a_child_process_that_has_died_is_replaced(system):
    async with serving(system) as (ann, _):
        await ann("PUT", "stream/s", DENSE)
        [child] = children()
        os.kill(child.pid, signal.SIGKILL)
        os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOWAIT)  # noqa: ASYNC222
        assert (await ann("POST", "stream/s", DENSE)).status == 204


@in_system
async def test_a_query_has_a_limited_number_of_parameters_and_keeps_its_text(system):
    async with system.working(app), serving(system) as (ann, _):
        assert "parameters at most" in (await ann("GET", f"stream/s?{'a&' * 16_000}")).json["detail"]
        assert (await ann("GET", "actor/Series/a/search?text=%22a%20b%22")).json == '"a b"'
