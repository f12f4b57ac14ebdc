"""`Client.table` returns a session's complete history in order, read from the stores."""

import asyncio
from collections import deque
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from fake_session_actor import TOKEN, FakeSessionActor, NotYet, in_loop, system, until
from trilogue import wire
from trilogue.actors.protocol.errors import HistoryTrimmed
from trilogue.actors.protocol.format.refusals import Code
from trilogue.client import Client, InvalidRange, InvalidSession, Limits, SyncClient, Unavailable
from trilogue.client.client import parts_of
from trilogue.client.reading.bulk import ReadPlanner, SeqRange, checked_pages
from trilogue.cluster import App
from trilogue.commits.commit import GroupSessionNames, HandlerCommit, pack


def numbers(table: Any) -> list[int]:
    assert table["body"].to_pylist() == [b"%d" % seq for seq in table["seq"].to_pylist()]
    return list(table["seq"].to_pylist())


@in_loop
async def test_table_returns_the_requested_range_of_messages() -> None:
    async with system(250) as (client, actor):
        actor.page_messages = 7
        assert numbers(await client.table("room")) == list(range(1, 251))
        assert numbers(await client.table("room", after=10, limit=9)) == list(range(11, 20))
        assert numbers(await client.table("room", after=240, limit=900)) == list(range(241, 251))
        assert numbers(await client.table("room", after=250)) == []
        empty = await client.table("an empty room")
        assert (empty.num_rows, empty.schema.names) == (0, (await client.table("room", limit=1)).schema.names)
        assert {*(await client.table("room"))["sender"].to_pylist()} == {"ann"}


@in_loop
async def test_table_includes_every_message_acked_to_this_client() -> None:
    async with system(3) as (client, _):
        await client.send("room", b"4")
        assert (await client.table("room"))["seq"].to_pylist() == [1, 2, 3, 4]


@in_loop
@pytest.mark.guarantee("G7")
async def test_pages_with_a_gap_or_the_wrong_session_are_requested_again() -> None:
    async with system(5) as (client, actor):
        whole = actor.runs
        pages: list[Any] = [
            lambda *asked: [run for run in whole(*asked) if run[4] != 3],
            lambda *asked: [],
            lambda *asked: [[run[0], "other", *run[2:]] for run in whole(*asked)],
            whole,
        ]
        actor.runs = lambda *asked: pages.pop(0)(*asked)  # type: ignore[method-assign]
        assert numbers(await client.table("room")) == [1, 2, 3, 4, 5]
        assert pages == []


@in_loop
async def test_a_read_is_retried_after_a_store_disconnects() -> None:
    async with system(5) as (client, actor):
        whole, troubles = actor.answer, [Code.UNAVAILABLE, Code.CORRUPT]

        def with_troubles(connection: Any, asked: Any) -> Any:
            if isinstance(asked, wire.Pages) and troubles:
                troubles.pop()
                connection.close("this store ends")
            return whole(connection, asked)

        actor.answer = with_troubles  # type: ignore[method-assign]
        assert numbers(await client.table("room")) == [1, 2, 3, 4, 5]
        assert troubles == []
        assert len(actor.received(wire.Holders)) == 3


@in_loop
async def test_table_raises_unavailable_if_no_store_holds_the_whole_partition() -> None:
    async with system(5, limits=Limits(request_timeout_ms=100)) as (client, actor):
        whole = actor.answer
        actor.answer = lambda connection, asked: (  # type: ignore[method-assign]
            [1, []] if isinstance(asked, wire.Holders) else whole(connection, asked)
        )
        with pytest.raises(Unavailable, match="no store holds all of partition 0"):
            await client.table("room")


SOON = Limits(hedge_ms=50)


@asynccontextmanager
async def two_stores(**settings: Any) -> AsyncIterator[tuple[Client, FakeSessionActor, FakeSessionActor]]:
    """Yield a client, a SessionActor that also acts as a store, and a second store that HOLDERS lists first."""
    async with system(5, **settings) as (client, actor):
        other = FakeSessionActor(actor.cluster)
        await other.start(writes=False)
        whole = actor.answer
        actor.answer = lambda connection, asked: (  # type: ignore[method-assign]
            [1, [other.server.address, actor.server.address]] if isinstance(asked, wire.Holders) else whole(connection, asked)
        )
        try:
            yield client, actor, other
        finally:
            await other.server.close()


@in_loop
@pytest.mark.guarantee("G11")
async def test_an_unresponsive_store_is_bypassed_and_avoided_by_later_reads() -> None:
    async with two_stores(limits=SOON) as (client, actor, other):
        await client.table("room")
        assert len(other.received(wire.Pages)) == 1
        other.silent = True
        clock = asyncio.get_running_loop().time
        begun = clock()
        assert numbers(await client.table("room")) == [1, 2, 3, 4, 5]
        assert SOON.hedge_ms / 1000 <= clock() - begun < SOON.request_timeout_ms / 2000
        for _ in range(3):
            await client.table("room")
        assert (len(other.received(wire.Pages)), len(actor.received(wire.Pages))) == (2, 4)


@in_loop
async def test_only_the_first_of_a_clients_state_and_table_reads_waits_for_an_unresponsive_store() -> None:
    app = App("g")
    app.on("room", state=dict)(lambda event, ctx: None)
    async with two_stores(limits=SOON) as (client, actor, other):
        commits = GroupSessionNames("g", 0, 1).commits("room")
        actor.cluster.sessions[commits] = [(SENDER, 1, pack(HandlerCommit(5, pack({"seen": 5}))))]
        assert await app.state(client, "room") == {"seen": 5}
        other.silent = True
        clock = asyncio.get_running_loop().time
        waited = []
        for read in (partial(app.state, client), partial(app.state, client), client.table, partial(app.state, client)):
            begun = clock()
            assert await read("room")
            waited.append(clock() - begun >= SOON.hedge_ms / 1000)
        assert waited == [True, False, False, False]
        assert (len(other.received(wire.Pages)), len(actor.received(wire.Pages))) == (2, 4)


@in_loop
async def test_a_store_with_a_hanging_handshake_is_bypassed() -> None:
    async with two_stores(limits=SOON) as (client, _, other):
        stopped = asyncio.Event()

        async def silent(*_: Any) -> None:
            await stopped.wait()

        host, port = other.server.address.rsplit(":", 1)
        await other.server.close()
        server = await asyncio.start_server(silent, host, int(port))
        clock = asyncio.get_running_loop().time
        begun = clock()
        for _ in range(3):
            assert numbers(await client.table("room")) == [1, 2, 3, 4, 5]
        assert clock() - begun < SOON.handshake_timeout_ms / 2000
        stopped.set()
        server.close()


@in_loop
async def test_concurrent_reads_share_a_connection_that_closes_with_the_client() -> None:
    async with system(5) as (client, actor):
        await asyncio.gather(*(client.table("room") for _ in range(50)))
        assert len(actor.server.connections) == 2, "one link, and one request connection to the store"
        await client.close()
        await until(lambda: not actor.server.connections, "all connections have ended")


@in_loop
async def test_a_store_that_is_sending_a_slow_response_counts_as_responsive() -> None:
    async with two_stores(limits=SOON) as (client, actor, other):
        answer = other.answer

        def speak_for_a_while(connection: Any, asked: Any) -> Any:
            if isinstance(asked, wire.Pages):
                asyncio.get_running_loop().call_later(0.5, connection.reply, asked.id, answer(connection, asked))
                for k in range(50):
                    asyncio.get_running_loop().call_later(k / 100, connection.send, wire.Waiting(-1, "a part of it", False))
                raise NotYet
            return answer(connection, asked)

        other.answer = speak_for_a_while  # type: ignore[method-assign]
        assert numbers(await client.table("room")) == [1, 2, 3, 4, 5]
        assert (len(other.received(wire.Pages)), actor.received(wire.Pages)) == (1, [])


@in_loop
async def test_invalid_table_arguments_are_refused() -> None:
    async with system() as (client, _):
        with pytest.raises(InvalidSession):
            await client.table("")
        for wrong in ({"after": -1}, {"limit": 0}, {"limit": True}):
            with pytest.raises(InvalidRange):
                await client.table("room", **wrong)  # type: ignore[arg-type]


@in_loop
async def test_a_partitions_sessions_are_listed_in_name_order_across_pages() -> None:
    async with system(2) as (client, actor):
        names = sorted(f"room-{k}" for k in range(20))
        actor.cluster.sessions.update({name: [("ann", 1, b"")] for name in names})
        actor.page_messages = 3
        found = [one async for one in parts_of(client).tables.sessions(parts_of(client).tables.stores_of(0))]
        assert found == [("room", 1, 2), *((name, 1, 1) for name in names)]


@in_loop
async def test_the_sync_client_returns_the_same_table() -> None:
    async with system(5) as (client, actor):

        def plain() -> Any:
            with SyncClient(address=actor.server.address, token=TOKEN) as sync:
                return sync.table("room", after=2)

        assert (await asyncio.to_thread(plain)).equals(await client.table("room", after=2))


# ---------------------------------------------------------------------- planning requests and matching responses

SENDER = f"ann/{'0' * 32}"


def page_of(session, after, last):
    return wire.ReaderBatch(session, "ann", SENDER[3:], 1, after + 1, 7, 5, [b"%d" % seq for seq in range(after + 1, last + 1)])


def response_to(windows, room, gone):
    """Return a store's response with at most `room` messages. Those below `gone` count as trimmed."""
    pages = []
    for session, after, last in windows:
        if after + 1 < gone[session]:
            pages.append(gone[session])
        elif room > 0:
            pages.append(page_of(session, after, min(last, after + room)))
            room -= len(pages[-1])
        else:
            break
    return pages


@given(
    st.lists(st.tuples(st.integers(0, 60), st.integers(0, 60), st.just(0) | st.integers(0, 90)), min_size=1, max_size=4),
    st.integers(1, 2000),
    st.integers(1, 4),
    st.lists(st.integers(1, 30), min_size=1, max_size=5),
)
@pytest.mark.guarantee("G7")
def test_every_requested_message_is_returned_once_in_order_for_any_page_size(spans, page_bytes, ahead, rooms) -> None:
    plan, wanted, gone = ReadPlanner(page_bytes, sessions_max=3, passes_over_gone=True), [], {}
    for k, (after, count, first) in enumerate(spans):
        plan.add(SeqRange(session := f"s{k}", after, after + count))
        gone[session] = first
        wanted += [(session, b"%d" % seq) for seq in range(max(after + 1, first), after + count + 1)]
    taken, asked = [], deque()
    for step in range(10_000):
        while len(asked) < ahead and (windows := plan.next()):
            asked.append(windows)
        if not asked:
            break
        windows = asked.popleft()
        pages, rest = plan.match(windows, checked_pages(windows, response_to(windows, rooms[step % len(rooms)], gone)))
        taken += [(page.session, body) for page in pages for body in page.bodies]
        asked.extendleft([rest] if rest else [])
    assert (taken, [*asked]) == (wanted, [])


def test_the_read_planner_raises_on_trimmed_messages_unless_it_is_set_to_skip_them() -> None:
    asked = [SeqRange("s", 3, 9)]
    with pytest.raises(HistoryTrimmed) as trimmed:
        ReadPlanner(10_000, sessions_max=10).match(asked, [8])
    assert (trimmed.value.session, trimmed.value.first_available) == ("s", 8)
    assert ReadPlanner(10_000, sessions_max=10, passes_over_gone=True).match(asked, [8]) == ([], [("s", 7, 9)])


@pytest.mark.guarantee("G7")
def test_pages_after_a_short_one_are_discarded_and_requested_again() -> None:
    asked, pages = [SeqRange("s", 0, 9), SeqRange("t", 0, 1)], [page_of("s", 0, 3), page_of("t", 0, 1)]
    assert ReadPlanner(10_000, sessions_max=10).match(asked, pages) == (pages[:1], [("s", 3, 9), ("t", 0, 1)])


def test_a_page_that_is_not_the_start_of_its_window_is_refused() -> None:
    with_gap, ragged = (msgspec.structs.replace(page_of("s", 4, 6), seqs=seqs) for seqs in ([5, 7], [5]))
    for page in None, 5, page_of("s", 3, 9), page_of("s", 5, 9), page_of("s", 4, 10), page_of("t", 4, 9), with_gap, ragged:
        with pytest.raises(Unavailable, match="no record of session 's' after 4 was returned"):
            checked_pages([SeqRange("s", 4, 9)], [page])


def test_the_number_of_messages_per_request_adapts_to_the_observed_message_size() -> None:
    plan = ReadPlanner(10_000, sessions_max=10)
    plan.add(SeqRange("s", 0, 10_000))
    [first] = asked = plan.next()
    assert first.upto == 10_000 // 128
    plan.match(asked, [page_of(*first)])
    [second] = plan.next()
    assert (second.after, second.upto > 2 * first.upto) == (first.upto, True)


# ---------------------------------------------------------------------- columns
