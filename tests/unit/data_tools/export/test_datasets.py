"""A dataset's read task yields the same blocks on every attempt, however slowly they are consumed."""

import asyncio
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pyarrow as pa
import pytest
from hypothesis import given
from hypothesis import strategies as st

from fake_session_actor import TOKEN, Cluster, FakeSessionActor, in_loop, until
from trilogue import wire
from trilogue.actors.protocol.errors import TrilogueError
from trilogue.actors.protocol.layout import Layout
from trilogue.actors.protocol.limits import tuned
from trilogue.client import Client
from trilogue.client.connection.discovery import find
from trilogue.client.reading.listing import SelectedSessions
from trilogue.data_tools.export.datasets import assign, nodes_of, plan
from trilogue.data_tools.export.manifest import RANGES
from trilogue.data_tools.export.read_tasks import Cutter, Part, read
from trilogue.wire import ReaderBatch

SMALL = tuned(part_rows_max=100)


@asynccontextmanager
async def system(**sizes: int) -> AsyncIterator[FakeSessionActor]:
    """Yield a fake SessionActor with the given number of messages in each session."""
    actor = FakeSessionActor(Cluster())
    for session, size in sizes.items():
        add_messages(actor, session, size)
    await actor.start()
    try:
        yield actor
    finally:
        await actor.server.close()


def add_messages(actor: FakeSessionActor, session: str, count: int) -> None:
    stored = actor.cluster.sessions.setdefault(session, [])
    stored += [(f"ann/{'0' * 32}", n, b"%d" % n) for n in range(len(stored) + 1, len(stored) + count + 1)]


async def part_of(actor: FakeSessionActor, sessions: list[str] | None = None) -> Part:
    """Return the planned `Part` for the only read task."""
    async with Client(address=actor.server.address, token=TOKEN) as client:
        [part], _ = await plan(
            client, await find(actor.server.address, TOKEN), sessions and SelectedSessions(frozenset(sessions)), Layout(1)
        )
    return part


async def run(part: Part, *, is_retry: bool = False) -> list[list[tuple[str, int]]]:
    """Run the read task in another thread, and return the (session, seq) rows of each block."""
    tables = await asyncio.to_thread(lambda: list(read(part, ["seq", "session"], is_retry=is_retry, limits=SMALL)))
    return [[(row["session"], row["seq"]) for row in table.to_pylist()] for table in tables]


def flat(found: list[list[tuple[str, int]]]) -> list[tuple[str, int]]:
    return [row for block in found for row in block]


@in_loop
@pytest.mark.guarantee("G3")
async def test_retried_task_yields_the_same_blocks() -> None:
    """This holds even if the page size has changed and new messages have arrived."""
    async with system(a=250, b=130, c=7) as actor:
        part = await part_of(actor)
        actor.page_messages = 30
        once = await run(part)
        assert [len(block) for block in once] == [100, 100, 100, 87]
        assert flat(once) == [(name, seq) for name, size in (("a", 250), ("b", 130), ("c", 7)) for seq in range(1, size + 1)]
        actor.page_messages = 70
        add_messages(actor, "a", 50)
        add_messages(actor, "bb", 50)
        assert await run(part, is_retry=True) == once


@in_loop
async def test_dataset_omits_messages_trimmed_before_it_was_created() -> None:
    async with system(a=20, b=20, c=20) as actor:
        actor.cluster.trimmed |= {"b": 8, "c": 21}
        part = await part_of(actor, ["a", "b", "c", "none"])
        trim(actor, {"b": 8, "c": 21})
        [block] = await run(part, is_retry=True)
        assert block == [("a", seq) for seq in range(1, 21)] + [("b", seq) for seq in range(8, 21)]
        assert await run(part._replace(ranges=RANGES.empty_table())) == [[]]


@in_loop
@pytest.mark.guarantee("G8")
async def test_read_task_skips_newly_trimmed_messages_only_on_its_first_attempt() -> None:
    """A retry fails instead."""
    async with system(a=20, b=20) as actor:
        part = await part_of(actor)
        trim(actor, {"b": 8})
        assert flat(await run(part)) == [("a", seq) for seq in range(1, 21)] + [("b", seq) for seq in range(8, 21)]
        with pytest.raises(TrilogueError, match=r"run again.*session 'b' begins with seq 8 by now.*create the dataset again"):
            await run(part, is_retry=True)


def trim(actor: FakeSessionActor, gone: dict[str, int]) -> None:
    """Simulate trimming each session in `gone` below the given seq."""
    whole = actor.answer

    def without(connection: Any, asked: Any) -> Any:
        answer = whole(connection, asked)
        if isinstance(asked, wire.Pages):
            return [
                gone[one.session] if one.after + 1 < gone.get(one.session, 1) else page
                for one, page in zip(asked.wanted, answer, strict=False)
            ]
        return answer

    actor.answer = without  # type: ignore[method-assign]


@in_loop
async def test_connections_stay_alive_while_a_block_is_being_consumed() -> None:
    async with system(a=2000) as actor:
        actor.page_messages = 50
        part = await part_of(actor)

        them = read(part, ["seq"], is_retry=False, limits=SMALL)
        rows = (await asyncio.to_thread(next, them)).num_rows
        await until(lambda: len(actor.received(wire.Pages)) >= 6, "two blocks more, read while this one is looked at")
        assert rows + await asyncio.to_thread(lambda: sum(block.num_rows for block in them)) == 2000


@in_loop
async def test_task_closed_early_leaks_no_thread_or_connection() -> None:
    async with system(a=2000) as actor:
        actor.page_messages = 50
        part = await part_of(actor)

        def one() -> None:
            them = read(part, ["seq"], is_retry=False, limits=SMALL)
            next(them)
            them.close()  # type: ignore[attr-defined]

        await asyncio.to_thread(one)
        assert not [thread for thread in threading.enumerate() if thread.name == "trilogue-blocks"]


BODIES = st.lists(st.integers(0, 9), max_size=40)


@given(BODIES, st.lists(st.integers(1, 7)), st.integers(1, 9), st.integers(1, 30))
def test_dataset_blocks_are_split_the_same_way_however_the_messages_are_grouped_into_runs(
    sizes: list[int], cuts: list[int], rows: int, size_bytes: int
) -> None:
    expected: list[list[int]] = [[]]
    for size in sizes:
        if len(expected[-1]) == rows or sum(expected[-1]) >= size_bytes:
            expected.append([])
        expected[-1].append(size)
    cutter, tables, at = Cutter(tuned(part_rows_max=rows, part_bytes=size_bytes)), list[pa.Table](), 0
    for count in [*cuts, len(sizes)]:
        if bodies := [b"x" * size for size in sizes[at : at + count]]:
            tables += cutter.take([ReaderBatch("s", "a", "/" + "0" * 32, at + 1, at + 1, 1, 1, bodies)])
        at += count
    if (rest := cutter.rest()) is not None:
        tables.append(rest)
    assert [[len(body) for body in table["body"].to_pylist()] for table in tables] == expected
    assert [seq for table in tables for seq in table["seq"].to_pylist()] == [*range(1, len(sizes) + 1)]


# ---------------------------------------------------------------------- task placement


def assigned(hosts: dict[int, list[str]], nodes: dict[str, str]) -> dict[str, list[int]]:
    found = assign([Part("", "", partition, None) for partition in hosts], hosts, nodes)
    assert all(part.host == host for host, parts in found.items() for part in parts)
    return {host: [part.partition for part in parts] for host, parts in found.items()}


def test_partitions_are_spread_over_the_nodes_with_their_stores() -> None:
    nodes = {"a": "1", "b": "2", "c": "3"}
    everywhere = {partition: ["a", "b", "c"] for partition in range(6)}
    assert assigned(everywhere, nodes) == {"a": [0, 3], "b": [1, 4], "c": [2, 5]}
    assert assigned({0: ["a"], 1: ["a", "b"], 2: ["c", "b", "a"]}, nodes) == {"a": [0], "b": [1], "c": [2]}


def test_partition_with_no_replica_on_a_ray_node_can_be_read_anywhere() -> None:
    assert assigned({0: ["x"], 1: [], 2: ["a"]}, {"a": "1"}) == {"": [0, 1], "a": [2]}


def test_a_host_address_maps_to_a_ray_node_only_if_exactly_one_live_node_has_that_address() -> None:
    def node(host: str, name: str, alive: bool = True) -> dict[str, Any]:
        return {"NodeManagerAddress": host, "NodeID": name, "Alive": alive}

    found = nodes_of([node("a", "1"), node("b", "2"), node("b", "3"), node("c", "4"), node("c", "5", alive=False)])
    assert found == {"a": "1", "c": "4"}
