"""A gateway's producers and live streams continue through divisions of the partitions."""

from functools import partial

import pytest

from asgi import AsgiRequest, producer
from division_load import SESSIONS, each_growth, under_load, until
from in_process_system import in_system
from trilogue.cluster.gateway import Gateway


@pytest.mark.case("twice", marks=pytest.mark.part("web"))
@each_growth
@in_system
async def test_producers_and_live_streams_continue(system, counts):
    gateway = Gateway(client=system.new_client)
    await gateway.open()
    http, sessions = partial(AsgiRequest, gateway, member="alice"), SESSIONS[:8]
    for session in sessions:
        await http("PUT", f"stream/{session}")
    streams = [http("GET", f"stream/{session}?offset=-1&live=sse") for session in sessions]

    async def produce(session, number):
        assert (await http("POST", f"stream/{session}", number, **producer(number))).status in (200, 204)
        assert (await http("GET", f"stream/{session}?view=edits")).status == 200

    done = await under_load(system, counts, *(partial(produce, session) for session in sessions))
    for session, stream, count in zip(sessions, streams, done, strict=True):
        assert (await http("POST", f"stream/{session}", count - 1, **producer(count - 1))).status == 204
        await until(lambda stream=stream, count=count: len(stream.values) >= count)
        assert stream.values == (await http("GET", f"stream/{session}")).json == [*range(count)]
        await stream.leave()
    await gateway.close()
