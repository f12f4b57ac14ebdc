"""A moved message shows the time that it showed before."""

import time

import pytest

from asgi import AsgiRequest
from in_process_system import System, in_system
from trilogue.actors.protocol.format.headers import pack_headers
from trilogue.actors.protocol.ids import producer_id_of
from trilogue.actors.protocol.sequencing.placements import PlacedMessage, Placement
from trilogue.client import ConflictingRetry
from trilogue.cluster import App
from trilogue.cluster.gateway import Gateway
from trilogue.data_tools.importing.requests import Requests

WRITER = "alice/" + "0" * 32


@in_system
async def test_a_recent_write_shows_its_time_after_an_import_and_its_numbers_continue(system: System) -> None:
    client, app, hour_ago_us = system.client, App("times"), time.time_ns() // 1000 - 3_600_000_000
    headers = [{}, {"a": "b"}, {"secret": "c"}, {}]
    placed = [PlacedMessage(WRITER, hour_ago_us, b"old", pack_headers(one or None)) for one in headers]
    await Requests(client).place(Placement("s", producer_id_of("import", "a", 0), 0, 1, placed))
    await client.erase("s", 3)
    await client.replace("s", 4, b"edited")
    with pytest.raises(ConflictingRetry):
        await client.write("s", b"old", n=1)
    assert (await client.write("s", b"new", n=5)).seq == 5
    assert [one.headers for one in await client.history("s")] == [{}, {"a": "b"}, {}, {}, {}]
    gateway = Gateway(client=system.new_client)
    await gateway.open()
    rows = (await AsgiRequest(gateway, "GET", "stream/s?view=messages")).json
    await gateway.close()
    assert [row.get("sent_at") for row in rows] == [hour_ago_us // 1000] * 4 + [None]

    app.on("s")(lambda event, ctx: ctx.send("times", b"%d" % event.sent_at_us))
    async with system.working(app), client.subscribe("times", after=0) as times:
        assert [int((await anext(times)).body) for _ in range(2)] == [hour_ago_us] * 2
