"""Exports, imports and datasets continue after divisions of the partitions."""

import asyncio
import json
from unittest import mock

import duckdb
import pytest

from division_load import SESSIONS, each_growth
from in_process_system import TOKEN, in_system
from trilogue.actors.protocol.errors import WrongCluster
from trilogue.actors.protocol.ids import partition_of
from trilogue.actors.protocol.layout import Layout
from trilogue.actors.protocol.limits import Limits, tuned
from trilogue.client.reading.cursors import parse_cursor
from trilogue.cluster import import_messages
from trilogue.data_tools.export import exporting, read_tasks
from trilogue.data_tools.export.comparison import compare
from trilogue.data_tools.export.datasets import plan_after
from trilogue.data_tools.export.manifest import ExportManifest
from trilogue.data_tools.importing.requests import Requests

SMALL = tuned(part_rows_max=8, export_file_rows_max=16)


@pytest.fixture
def patch(monkeypatch):
    return monkeypatch


async def fill(system, count=3, body=b"new"):
    await asyncio.gather(*(system.client.post(session, body) for session in SESSIONS for _ in range(count)))


async def export(system, partition=None):
    chosen = exporting.ExportSelection([], partition)
    return await exporting.export(system.known, str(system.root / "export"), chosen, lambda _: None, SMALL)


def exported(system):
    return duckdb.sql(f"select session, seq, body from '{system.root}/export/**/*.parquet' order by all").fetchall()


async def stored(system):
    histories = [await system.client.history(session) for session in SESSIONS]
    return [(one.session, one.seq, one.body) for history in histories for one in history]


async def problems(system):
    return [one["kind"] for one in (await compare(system.known, str(system.root / "export"), mock.Mock()))["problems"]]


@pytest.mark.case("twice", marks=pytest.mark.part("core"))
@each_growth
@in_system
async def test_an_export_continues_with_edits_and_deletions(system, counts):
    await fill(system)
    await export(system)
    for step, partitions in enumerate(counts):
        await system.client.replace(SESSIONS[20], 1, b"before %d" % step)
        await system.divide(partitions)
        assert await problems(system) == ["differs"]
        for session in SESSIONS[2:]:
            await system.client.replace(session, 2, b"after %d" % step)
        await system.client.delete(SESSIONS[step])
        await fill(system)
        await export(system, partition=0)  # The other partitions' edits in the shared files stay due.
        await export(system)
        assert exported(system) == await stored(system)
        assert await problems(system) == []
        report = await export(system)
        assert (report["messages"], report["edited"], report["deleted"]) == (0, 0, 0)
    min((system.root / "export").glob("*/part-000001-*")).unlink()
    assert await problems(system) == ["missing"]


@pytest.mark.part("programs")
@pytest.mark.parametrize("partition", [None, 1])
@in_system
async def test_an_export_that_a_division_interrupts_finishes(system, patch, partition):
    await fill(system)
    publish, divisions = exporting._ExportRun.publish, [6]

    async def publish_and_divide(*arguments):
        await publish(*arguments)
        if divisions:
            await system.divide(divisions.pop())

    patch.setattr(exporting._ExportRun, "publish", publish_and_divide)
    patch.setattr(exporting, "client_of", lambda _: system.new_client(Limits(records_sessions_max=2)))
    report = await export(system, partition)
    wanted = [row for row in await stored(system) if partition in (None, partition_of(row[0], 2))]
    assert (exported(system), report["messages"]) == (wanted, len(wanted))
    assert await problems(system) == []


def test_an_export_with_more_partitions_than_the_system_is_refused():
    with pytest.raises(WrongCluster, match="of 4 partitions, but the system has 2"):
        ExportManifest("c", 4, 1).continued_in("c", Layout(2), "there")


@in_system
async def test_an_import_that_a_division_interrupts_finishes(system, patch):
    rows = [{"session": session, "sender": "ann", "body": f"{number}"} for session in SESSIONS for number in range(3)]
    (source := system.root / "rows.jsonl").write_text("\n".join(map(json.dumps, rows)))
    place, loop, divisions = Requests.place, asyncio.get_running_loop(), [6]

    async def divide_and_place(requests, placement):
        if placement.session == SESSIONS[12] and divisions:
            await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(system.divide(divisions.pop()), loop))
        return await place(requests, placement)

    patch.setattr(Requests, "place", divide_and_place)
    report = await asyncio.to_thread(import_messages, source, address=",".join(system.known.addresses), token=TOKEN)
    assert (report.stored, divisions) == (len(rows), [])
    assert await stored(system) == [(session, number + 1, b"%d" % number) for session in SESSIONS for number in range(3)]


async def rows_in(blocks):
    return [tuple(row.values()) async for block in blocks for row in block.select(["session", "seq", "body"]).to_pylist()]


@pytest.mark.sampled("core")
@each_growth
@pytest.mark.parametrize("has_cursor", [False, True])
@in_system
async def test_a_dataset_has_the_same_rows_in_the_same_order(system, patch, counts, has_cursor):
    limits = Limits(records_sessions_max=1)
    patch.setattr(read_tasks, "Client", lambda **_: system.new_client(limits))

    async def plan(cursor):
        parts, _, cursor = await plan_after(None, cursor and parse_cursor(cursor), ",".join(system.known.addresses), TOKEN)
        return parts, cursor

    def blocks_of(part):
        return read_tasks._blocks(part, True, SMALL)

    await fill(system)
    _, first = await plan(None)
    for _ in range(4):
        await fill(system, 2, bytes(40_000))
    parts, cursor = await plan(first if has_cursor else None)
    before = [await rows_in(blocks_of(part)) for part in parts]
    assert sum(map(len, before)) == (8 if has_cursor else 11) * len(SESSIONS)
    begun = [blocks_of(part) for part in parts]
    first_rows = [(await anext(blocks)).num_rows for blocks in begun]
    for partitions in counts:
        await system.divide(partitions)
    await fill(system, 1)
    assert [await rows_in(blocks) for blocks in begun] == [rows[at:] for rows, at in zip(before, first_rows, strict=True)]
    assert [await rows_in(blocks_of(part)) for part in parts] == before
    later, _ = await plan(cursor)
    assert sorted([row for part in later for row in await rows_in(blocks_of(part))]) == [(one, 12, b"new") for one in SESSIONS]
