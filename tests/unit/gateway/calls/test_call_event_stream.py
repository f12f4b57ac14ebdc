"""A call's events as server-sent events."""

import asyncio
import json
from dataclasses import dataclass
from functools import partial
from typing import Any

import pytest

from asgi import AsgiRequest
from in_process_system import in_system
from local_system.gateway import token_of
from members import holder, keyed_gateway
from trilogue import App, Context, RetryPolicy, exposed, retried
from trilogue.cluster.gateway import Gateway

app = App("writing")
ALL = {"read": ["*"], "write": ["*"]}
TEXTS = ["a\n\nevent: end\r\ndata:{}\n\n", " 😀\u2028", None, {"a": [2**70]}]
END = {"event": "end", "data": {}}
drafts: list[str] = []


@app.actor
@dataclass
class Writer:
    @exposed
    async def write(self, ctx: Context, values: list[Any], waits: bool = False) -> None:
        for value in values:
            ctx.emit(value)
        if waits:
            ctx.emit(await ctx.receive("more", Any))

    async def measure(self, ctx: Context) -> None:
        ctx.emit([float("nan"), float("inf")])

    @retried(RetryPolicy(attempts=2, first_delay_s=0.01))
    async def draft(self, ctx: Context) -> None:
        async def model() -> None:
            ctx.emit(drafts.pop(0))
            await asyncio.sleep(1)
            if drafts:
                raise ConnectionError

        await ctx.once("model", model)


def events_in(response: AsgiRequest) -> list[dict[str, Any]]:
    """Parse a stream as a browser would, without its comments."""
    found = []
    for block in response.body.decode().replace("\r", "\n").split("\n\n")[:-1]:
        fields = {name: text.removeprefix(" ") for name, _, text in (line.partition(":") for line in block.split("\n"))}
        if "data" in fields:
            found.append({**fields, "data": json.loads(fields["data"], parse_constant=pytest.fail)})
    return found


def values_in(response: AsgiRequest) -> list[Any]:
    return [event["data"]["value"] for event in events_in(response) if "value" in event["data"]]


@pytest.mark.part("web")
@in_system
async def test_a_stream_has_each_event_and_resumes_by_id_or_position(system):
    gateway = Gateway(client=system.new_client, origins=["http://app.example"])
    http, path = partial(AsgiRequest, gateway), "result/Writer/a/events/2/events"
    async with system.working(app):
        writer = system.client.actor(Writer, "a/events")
        await writer.write(["of another call"])
        handle = await writer.write.start(TEXTS, waits=True)
        live = http("GET", path, origin="http://app.example")
        await asyncio.sleep(30)
        assert (values_in(live), live.task.done()) == (TEXTS, False)
        assert live.body.count(b"\n:\n") >= 30 // 5
        assert (live.headers["content-type"], live.headers["access-control-allow-origin"]) == (
            "text/event-stream",
            "http://app.example",
        )
        await handle.signal("more", "last")
        expected = [
            {"id": str(at), "data": {"position": at, "step": "", "value": value}}
            for at, value in enumerate([*TEXTS, "last"], 1)
        ]
        assert events_in(await live) == [*expected, END]
        assert events_in(await http("GET", f"{path}?after=3")) == [*expected[3:], END]
        assert events_in(await http("GET", f"{path}?after=1", last_event_id=4)) == [*expected[4:], END]
        assert events_in(await http("GET", f"{path}?after=99")) == [END]
        await system.client.actor(Writer, "b").measure()
        assert values_in(await http("GET", "result/Writer/b/1/events")) == [["NaN", "Infinity"]]
        for wrong, headers, status, cause in [
            (f"{path}?after=-1", {}, 400, "after must be"),
            (f"{path}?offset=1", {}, 400, "no parameter 'offset'"),
            (path, {"last_event_id": "x"}, 400, "Last-Event-ID"),
            (path, {"last_event_id": "1-r7"}, 400, "restored"),
            ("result/Writer/b/2/events", {}, 404, "has no call 2"),
            ("result/Writer/b/events", {}, 404, "SEQ/events"),
        ]:
            response = await http("GET", wrong, **headers)
            assert (response.status, cause in response.json["detail"]) == (status, True), response.body
    await gateway.close()


@in_system
async def test_a_repeated_step_discards_its_events(system):
    drafts[:] = "wrong", "right"
    async with system.working(app), keyed_gateway(system.new_client) as gateway:
        await system.client.actor(Writer, "a").draft.start()
        response = await holder(gateway, "ann", **ALL)("GET", "result/Writer/a/1/events")
    first, discard, second, _ = (event["data"] for event in events_in(response))
    assert (first["value"], first["step"], second["value"]) == ("wrong", "model", "right")
    assert (discard["discards"], "value" in discard) == ([first["position"]], False)


@pytest.mark.part("web")
@pytest.mark.parametrize("cause", ["token", "connection", "shutdown"])
@in_system
async def test_an_interrupted_stream_has_no_end_and_leaves_nothing_behind(system, cause):
    async with system.working(app), keyed_gateway(system.new_client) as gateway:
        await system.client.actor(Writer, "a").write.start([1], waits=True)
        token = token_of("ann", 60 if cause == "token" else 7_200)
        stream = AsgiRequest(gateway, "GET", "result/Writer/a/1/events", authorization=f"Bearer {token}")
        await asyncio.sleep(10)
        assert (await AsgiRequest(gateway, "GET", "/healthz")).json["readers"] == 1
        if cause == "connection":
            stream.leave()
        elif cause == "shutdown":
            gateway.end_streams()
        await asyncio.wait_for(stream.task, 60 if cause == "token" else 1)
        await asyncio.sleep(1)
        assert [event["data"] for event in events_in(stream)] == [{"position": 1, "step": "", "value": 1}]
        assert (await AsgiRequest(gateway, "GET", "/healthz")).json["readers"] == 0
        assert [task for task in asyncio.all_tasks() if task.get_name() == "trilogue-call-events"] == []


@pytest.mark.part("web")
@in_system
async def test_streams_count_as_live_reads_and_keep_to_the_member_s_rate(system):
    values = [f"{at:01000}" for at in range(1_500)]
    async with system.working(app), keyed_gateway(system.new_client) as gateway:
        writer = system.client.actor(Writer, "a")
        await writer.write(values[:750])
        await holder(gateway, "bob", **ALL)(
            "POST", "actor/Writer/a/write?one_way=true", {"values": values[750:], "waits": True}
        )
        ann = holder(gateway, "ann", **ALL, trim=["*"], connections_max=1, bytes_per_s=20_000)
        slow = ann("GET", "result/Writer/a/1/events")
        await asyncio.sleep(10)
        assert 0 < len(values_in(slow)) < 500
        assert values_in(await slow) == values[:750]
        first, second = (ann("GET", "result/Writer/a/2/events") for _ in range(2))
        await asyncio.sleep(60)
        assert (values_in(first), second.status) == (values[750:], 0)
        assert (await ann("POST", "result/Writer/a/2/cancel")).json == {"cancelled": True}
        assert [events_in(await one)[-1] for one in (first, second)] == [END, END]
