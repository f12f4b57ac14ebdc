"""Paging backwards, in Python and over HTTP, and the refusal of unknown parameters."""

import itertools
import random
from datetime import timedelta

import pytest

from in_process_system import in_system
from members import holder, keyed_gateway
from trilogue.client import HistoryTrimmed, InvalidRange


@in_system
async def test_history_reads_as_if_the_session_ended_before_a_seq(system):
    async def seqs(**options):
        return [one.seq for one in await system.client.history("room", **options)]

    assert await seqs(before=5) == await seqs(before=5, last=2) == []
    await system.client.send_batch("room", [b"x"] * 9)
    for before, count in itertools.product((1, 2, 6, 10, 99), (1, 3, 20)):
        below = [*range(1, min(before, 10))]
        assert await seqs(before=before) == await seqs(before=before, since=timedelta(hours=1)) == below
        assert await seqs(before=before, last=count) == below[-count:]
        assert await seqs(before=before, after=2, limit=count) == below[2:][:count]
    await system.client.trim("room", before=4)
    assert await seqs(before=6, last=5) == await seqs(before=6, last=5, since=timedelta(hours=1)) == [4, 5]
    assert await seqs(before=4, last=5) == []
    with pytest.raises(HistoryTrimmed):
        await seqs(before=6)
    for wrong in ({"before": 0}, {"before": "6"}, {"before": 6, "limit": 2}, {"before": 6, "last": 2, "after": 1}):
        with pytest.raises(InvalidRange):
            await seqs(**wrong)
    await system.client.delete("room")
    await system.client.send_batch("room", [b"x"] * 2)
    assert await seqs(before=11) == await seqs(before=11, last=5) == [10]


@pytest.mark.part("web")
@in_system
async def test_http_pages_backwards_without_gaps_whatever_the_sizes(system):
    choices = random.Random(1)
    for _ in range(40):
        await system.client.send("room", b"x" * choices.choice([1, 1, 1, 200_000, 700_000]))
    await system.client.trim("room", before=6)
    async with keyed_gateway(system.new_client) as gateway:
        ann = holder(gateway, "ann", read=["*"])
        for size in ("&last=7", "&last=1", ""):
            seqs, before = [], 99
            while before:
                page = await ann("GET", f"stream/room?view=messages&before={before}{size}")
                assert 0 < len(page.json) <= int(size[6:] or 99)
                assert len(page.body) < 5_000_000
                seqs[:0], before = [one["seq"] for one in page.json], page.headers.get("stream-before")
            assert seqs == [*range(6, 41)]
        newest = await ann("GET", "stream/room?view=messages&last=1")
        assert ([one["seq"] for one in newest.json], int(newest.headers["stream-next-offset"])) == ([40], 40)
        for wrong in ("before=0", "last=0", "before=x", "last=2&offset=-1", "before=9&limit=2", "last=2&view=edits"):
            assert (await ann("GET", f"stream/room?{wrong}")).status == 400, wrong


@pytest.mark.part("web")
@in_system
async def test_a_few_large_messages_shorten_no_page(system):
    for bodies in [b"1"] * 131, *[[b"x" * 700_000]] * 3, [b"1"] * 16:
        await system.client.send_batch("room", bodies)
    async with keyed_gateway(system.new_client) as gateway:
        ann = holder(gateway, "ann", read=["*"])
        pages = [await ann("GET", f"stream/room?view=messages&last=50&before={before}") for before in (151, 101, 51)]
    assert [(len(page.json), page.headers.get("stream-before")) for page in pages] == [(50, "101"), (50, "51"), (50, None)]


@in_system
async def test_every_route_refuses_a_parameter_that_it_does_not_know(system):
    paths = {"result/": "result/A/1/1", "message/": "message/room/1", "grants/": "grants/ann", "token/": "token/bob"}
    async with keyed_gateway(system.new_client) as gateway:
        ann = holder(gateway, "ann", read=["*"], write=["*"], trim=["*"], grant=["*"], watch=True)
        await ann("PUT", "stream/room", [1])
        routes = {route: methods for route, methods in gateway._routes.items() if route not in ("actor/", "/console/api/")}
        requests = [(method, paths.get(route, route.replace("/", "/room"))) for route in routes for method in routes[route]]
        requests.remove(("POST", "result/A/1/1"))
        more = [("POST", "actor/A/1/run"), ("POST", "result/A/1/1/cancel"), ("GET", "result/A/1/1/events")]
        for method, path in [*requests, *more, ("POST", "result/A/1/1/signals/go")]:
            refused = await ann(method, f"{path}?colour=red", b"" if method in ("GET", "HEAD") else [1])
            assert refused.status == 400, (method, path)
            assert method == "HEAD" or any(word in refused.json["detail"] for word in ("parameter", "query")), (method, path)
        assert await system.bodies("room") == [b"1"]
        for query in ("view=messages&colour=red", "limt=5", "after=3", "Live=sse", "joined=yes"):
            assert (await ann("GET", f"stream/room?offset=-1&{query}")).status == 400, query
        assert (await ann("GET", "stream/room?offset=-1&colour=red")).json == [1]  # Durable Streams demands this.
