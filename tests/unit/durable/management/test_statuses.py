"""All views give a call the same status. Real workers on a virtual clock."""

import asyncio
import math
import re
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import urlencode

import pytest

from asgi import AsgiRequest
from in_process_system import in_system
from trilogue import gateway as gateway_package
from trilogue.client.client import parts_of
from trilogue.cluster import App, Context, RetryPolicy, TerminalError, retried
from trilogue.cluster.gateway import Gateway
from trilogue.cluster.health.groups import problems_of_group, stuck_sessions
from trilogue.cluster.metrics.definitions import OF_GROUPS
from trilogue.durable.management import group_status, operator_commands
from trilogue.durable.management.statuses import UNFINISHED
from trilogue.durable.management.timeline.building import timeline_of
from trilogue.durable.management.timeline.reading import read_past

app = App("g")
PATIENT = RetryPolicy(first_delay_s=600, max_delay_s=600)
attempted: set[str] = set()
WANTED = {
    "work": "running",
    "hang": "hung",
    "nap": "suspended",
    "fail_in_step": "failing",
    "fail": "retrying",
    "retry_work": "retrying",
    "retry_fail_in_step": "retrying",
    "retry_hang": "hung",
    "refuse": "parked",
    "pause": "paused",
}
HELD_UP = {key: status for key, status in WANTED.items() if status not in ("running", "suspended")}


def broken():
    raise OSError("no route")


@app.actor
@dataclass
class Order:
    @retried(PATIENT)
    def fail(self) -> None:
        broken()

    @retried(RetryPolicy(first_delay_s=8))
    async def run(self, ctx: Context, key: str) -> None:
        if key.startswith("retry_") and key not in attempted:
            attempted.add(key)
            broken()
        match key.removeprefix("retry_"):
            case "work" | "pause":
                for k in range(100):
                    await ctx.once(f"part {k}", asyncio.sleep, 4)
            case "hang":
                await ctx.once("book", asyncio.sleep, 600)
            case "nap":
                await ctx.sleep("nap", 600)
            case "fail_in_step":
                await ctx.once("book", broken, retry=PATIENT)
            case "refuse":
                raise TerminalError("no")


async def ids(system, status):
    return {one.id for one in await app.calls(system.client, status=status)}


async def timeline(system, key):
    return timeline_of(await read_past(parts_of(system.client), "g", f"Order/{key}", None, 20), math.inf)


async def console_views(system):
    """Return the statuses in the console's list of actors, on its first page, and in its list of calls."""
    gateway = Gateway(client=system.new_client)
    await gateway.open()

    async def get(route, **query):
        return (await AsgiRequest(gateway, "GET", f"/console/api/{route}?{urlencode(query, doseq=True)}")).json

    try:
        marks = (await get("marks", **{"class": "Order", "id": [*WANTED]}))["marks"]
        return (
            {session.removeprefix("Order/"): status for session, status in marks.items()},
            {one["id"]: one["status"] for one in (await get("system"))["attention"]},
            {one["id"]: one["status"] for one in (await get("calls"))["calls"]},
        )
    finally:
        await gateway.close()


@pytest.mark.part("programs")
@in_system
async def test_all_views_agree_on_each_status(system):
    attempted.clear()
    async with system.working(app) as worker:
        for key in WANTED:
            order = system.client.actor(Order, key)
            await (order.fail.send() if key == "fail" else order.run.send(key))
        await asyncio.sleep(1)
        await operator_commands.order(system.client, "g", "Order/pause", "pause")
        await asyncio.sleep(25)

        calls = await app.calls(system.client)
        assert {one.id: one.status for one in calls} == WANTED
        assert {type(one.status) for one in calls} == {str}
        timelines = {key: await timeline(system, key) for key in WANTED}
        assert {key: one["status"] for key, one in timelines.items()} == WANTED
        assert {key: one["entries"][0]["status"] for key, one in timelines.items()} == WANTED | {"pause": "waiting"}
        entries = [timelines[key]["entries"][0] for key in ("fail", "retry_work")]
        assert [(one["retry_ms"] is None, one["running_s"] is None) for one in entries] == [(False, True), (True, False)]
        assert await console_views(system) == (HELD_UP, HELD_UP, WANTED)

        found = await group_status.status(system.client, "g")
        listed = {(one["session"], one["status"]) for kind in ("hung", "failing", "parked") for one in found[kind]}
        assert listed == {(f"Order/{key}", status) for key, status in HELD_UP.items()}
        stuck = {(session, one["kind"]) for one in stuck_sessions(found) for session in one["sessions"]}
        assert stuck == listed - {("Order/pause", "paused")}
        [hung_retry] = [one for one in problems_of_group(found) if "retry_hang" in one.sentence]
        assert "handlers status" in hung_retry.kind.fails
        metrics = {one.name: one.value(found) for one in OF_GROUPS}
        assert [metrics[f"handler_{kind}_sessions"] for kind in ("hung", "retrying", "parked")] == [2, 5, 6]

        for status in UNFINISHED:
            assert await ids(system, status) == {key for key in WANTED if WANTED[key] == status}

        worker.cancel()
        await asyncio.sleep(1)
        waiting = {"work", "hang", "fail_in_step"}
        assert await ids(system, "waiting") == waiting
        assert {(await timeline(system, key))["status"] for key in waiting} == {"waiting"}
        marks, attention, _ = await console_views(system)
        assert marks == attention
        assert waiting.isdisjoint(marks)


def test_the_console_offers_each_status_as_a_filter():
    script = (Path(gateway_package.__file__).parent / "console/page/calls.js").read_text()
    assert re.findall(r'"(\w+)"', re.search(r"const STATUSES = .*", script)[0]) == [*UNFINISHED]
