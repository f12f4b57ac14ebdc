"""Cursors and exports from before a restore continue correctly, or are refused. A restore starts a copy of the store here."""

import asyncio
import contextlib
import shutil
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest import mock

import pyarrow.parquet as pq
import pytest

from asgi import AsgiRequest
from in_process_system import TOKEN, System, in_system
from local_system.gateway import SECRET, token_of
from trilogue.actors.protocol.errors import WrongCluster
from trilogue.actors.protocol.replication import takeover
from trilogue.cli.operations.messages import PatternTail
from trilogue.client import Client, InvalidRange, Rights, new_token
from trilogue.client.client import parts_of
from trilogue.client.reading.cursors import cursor_text, parse_cursor
from trilogue.cluster.gateway import Gateway
from trilogue.data_tools.export.comparison import compare
from trilogue.data_tools.export.datasets import plan_after
from trilogue.data_tools.export.exporting import ExportSelection, export
from trilogue.data_tools.export.formats import read_manifest
from trilogue.data_tools.export.manifest import MANIFEST
from trilogue.data_tools.export.target import ExportTarget

pytestmark = pytest.mark.guarantee("G17")
GROWN = pytest.mark.parametrize("count", [1, 12], ids=["shorter", "grown past it"])


@pytest.fixture
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory outside the store's."""
    return tmp_path_factory.mktemp("outside")


async def say(system: System, word: str, count: int) -> list[bytes]:
    bodies = [b"%b %d" % (word.encode(), k) for k in range(count)]
    for body in bodies:
        await system.client.send("room", body)
    return bodies


async def back_up(system: System, folder: Path) -> None:
    await asyncio.sleep(10)  # The store is at rest then.
    shutil.copytree(system.root, folder / "backup")


@contextlib.asynccontextmanager
async def restored(former: System, folder: Path, name: str = "restored") -> AsyncIterator[System]:
    """Stop the `former` system, and start one from the backup."""
    await former.close()
    system = System()
    await system.start(shutil.copytree(folder / "backup", folder / name))
    async with system.new_client() as system.client:
        yield system


def as_a_backup() -> Any:
    """Make new writers take the partition records for those that `trilogue backup` writes."""
    return mock.patch.object(takeover, "BACKUP_WRITER", "")


async def read(client: Client, cursor: str | None) -> tuple[list[bytes], str]:
    async with client.follow("room", cursor, live=False) as messages:
        return [one.body async for one in messages], messages.cursor


async def dataset_cursor(system: System, after: str | None = None) -> str:
    _, _, cursor = await plan_after(None, after and parse_cursor(after), ",".join(system.known.addresses), TOKEN)
    return cursor


async def tail_cursor(system: System, cursor: str | None = None) -> str:
    tail = PatternTail(lambda *_: None, lambda _: None)
    await tail.run(system.known, "room*", cursor, None, follow=False, since=None)
    return tail.cursor


async def cursors_after(system: System, word: str) -> list[str]:
    """Send three messages, and return a cursor after them from each kind of reader."""
    async with system.client.follow("room", "now") as live:
        await asyncio.sleep(1)
        for _ in await say(system, word, 3):
            await anext(live)
    stored = [(await read(system.client, start))[1] for start in ("start", "now")]
    return [live.cursor, *stored, await dataset_cursor(system), await tail_cursor(system)]


async def assert_refused(system: System, cursor: str) -> None:
    with pytest.raises(InvalidRange, match="restore"):
        await anext(system.client.follow("room", cursor))
    for reader, source in ((read, system.client), (dataset_cursor, system), (tail_cursor, system)):
        with pytest.raises(InvalidRange, match="restore"):
            await reader(source, cursor)


def without_marks(cursor: str) -> str:
    return cursor_text("c", [one.position for one in parse_cursor(cursor).positions])


# ---------------------------------------------------------------------- cursors of patterns and datasets


@pytest.mark.sampled("core", every=2)
@GROWN
@in_system
async def test_a_cursor_continues_only_if_the_backup_has_all_that_it_read(system: System, folder: Path, count: int) -> None:
    earlier = await cursors_after(system, "kept")
    await back_up(system, folder)
    later = await cursors_after(system, "lost")
    async with restored(system, folder) as again:
        new = await say(again, "new", count)
        for cursor in earlier:
            assert (await read(again.client, cursor))[0] == new
        for cursor in later:
            await assert_refused(again, cursor)


@pytest.mark.part("core")
@in_system
async def test_two_restores_of_one_backup_are_told_apart(system: System, folder: Path) -> None:
    """Both have the same epochs, and even the same bodies at the same seqs."""
    await say(system, "kept", 1)
    await back_up(system, folder)
    async with restored(system, folder, "first") as first:
        cursors = await cursors_after(first, "same")
        await export_to(first, folder / "export")
    async with restored(first, folder, "second") as second:
        await say(second, "same", 12)
        for cursor in cursors:
            await assert_refused(second, cursor)
        with pytest.raises(WrongCluster, match="restore"):
            await export_to(second, folder / "export")


@pytest.mark.part("programs")
@in_system
async def test_a_running_reader_is_refused_when_it_reaches_a_restored_system(system: System, folder: Path) -> None:
    await say(system, "kept", 1)
    await back_up(system, folder)
    async with system.client.follow("room", "now") as messages:
        await say(system, "lost", 1)
        await anext(messages)
        async with restored(system, folder) as again:
            await say(again, "new", 12)
            rerouted = mock.patch.object(parts_of(system.client).links, "link", parts_of(again.client).links.link)
            with rerouted, pytest.raises(InvalidRange, match="restore"):
                await anext(messages)


@in_system
async def test_http_refuses_a_restricted_members_cursor_after_a_restore(system: System, folder: Path) -> None:
    async def get(system: System, cursor: str) -> Any:
        gateway = Gateway(client=system.new_client, keys=[folder / "key"])
        await gateway.open()
        bearer = f"Bearer {token_of('ann', 7200, read=['room'])}"
        response = await AsgiRequest(gateway, "GET", f"follow?pattern=room&cursor={cursor}", authorization=bearer)
        await gateway.close()
        return response

    (folder / "key").write_text(SECRET)
    await back_up(system, folder)
    await say(system, "lost", 2)
    cursor = (await get(system, "start")).json["cursor"]
    async with restored(system, folder) as again:
        await say(again, "new", 12)
        refused = await get(again, cursor)
        assert (refused.status, "restore" in refused.json["detail"]) == (400, True)
        async with Client(address=",".join(again.known.addresses), token=new_token(TOKEN, Rights("bob", read=["room"]))) as bob:
            with pytest.raises(InvalidRange, match="restore"):
                await read(bob, cursor)


@in_system
async def test_a_cursor_without_marks_is_refused_only_if_it_lies_after_a_restore(system: System, folder: Path) -> None:
    await say(system, "kept", 1)
    _, earlier = await read(system.client, None)
    await back_up(system, folder)
    lost = await say(system, "lost", 3)
    bodies, later = await read(system.client, without_marks(earlier))
    assert (bodies, later.startswith("c2")) == (lost, True)
    with as_a_backup():
        async with restored(system, folder) as again:
            new = await say(again, "new", 12)
            bodies, newest = await read(again.client, without_marks(earlier))
            assert (bodies, (await read(again.client, newest))[0]) == (new, [])
            await assert_refused(again, without_marks(later))


# ---------------------------------------------------------------------- cursors of subscriptions


@pytest.mark.sampled("core", every=2)
@GROWN
@in_system
async def test_a_saved_subscription_cursor_notices_a_restore(system: System, folder: Path, count: int) -> None:
    async def take(system: System, name: str, count: int) -> list[bytes]:
        async with (
            Client("bob", address=",".join(system.known.addresses), token=TOKEN, outbox=folder / "bob.db") as bob,
            bob.subscribe("room", cursor=name) as messages,
        ):
            taken = [await anext(messages) for _ in range(count)]
            await messages.confirm(taken[-1])
        return [one.body for one in taken]

    await say(system, "kept", 2)
    await take(system, "earlier", 2)
    await back_up(system, folder)
    await say(system, "lost", 3)
    await take(system, "later", 5)
    async with restored(system, folder) as again:
        new = await say(again, "new", count)
        with pytest.raises(InvalidRange, match=r"'room' no longer has .* 'later' .* restore"):
            await take(again, "later", 1)
        await again.client.erase("room", 2)
        assert await take(again, "earlier", count) == new
        await again.client.trim("room", before=count + 3)
        assert await say(again, "last", 1) == await take(again, "earlier", 1)


# ---------------------------------------------------------------------- exports


async def export_to(system: System, place: Path, *, keeps_marks: bool = True) -> list[bytes]:
    await export(system.known, str(place), ExportSelection([], None), lambda _: None)
    if not keeps_marks:
        target = ExportTarget.open(str(place))
        target.write(MANIFEST, replace(read_manifest(target), marks={}).as_json())
    return pq.read_table(place).sort_by("seq")["body"].to_pylist()


async def problems_of(system: System, place: Path) -> set[str]:
    return {one["kind"] for one in (await compare(system.known, str(place), mock.Mock()))["problems"]}


@pytest.mark.part("programs")
@GROWN
@pytest.mark.parametrize("keeps_marks", [True, False], ids=["with marks", "of an earlier release"])
@in_system
async def test_an_export_continues_only_if_the_backup_has_all_of_it(
    system: System, folder: Path, count: int, keeps_marks: bool
) -> None:
    kept = await say(system, "kept", 2)
    await export_to(system, folder / "earlier", keeps_marks=keeps_marks)
    await back_up(system, folder)
    await export_to(system, folder / "later", keeps_marks=keeps_marks)
    lost = await say(system, "lost", 3)
    assert await export_to(system, folder / "later", keeps_marks=keeps_marks) == kept + lost
    files = {path: path.read_bytes() for path in (folder / "later").rglob("*.parquet")}
    async with restored(system, folder) as again:
        new = await say(again, "new", count)
        assert await export_to(again, folder / "earlier") == kept + new
        assert await problems_of(again, folder / "earlier") == set()
        with pytest.raises(WrongCluster, match=r"cannot be continued: .* restore"):
            await export_to(again, folder / "later")
        assert "restored" in await problems_of(again, folder / "later")
    assert {path: path.read_bytes() for path in (folder / "later").rglob("*.parquet")} == files


@pytest.mark.sampled("core", every=2)
@pytest.mark.parametrize("change", ["erase", "delete"])
@in_system
async def test_an_export_is_refused_if_a_restore_took_back_only_a_change(system: System, folder: Path, change: str) -> None:
    await say(system, "kept", 2)
    await export_to(system, folder / "export")
    await back_up(system, folder)
    await (system.client.erase("room", 1) if change == "erase" else system.client.delete("room"))
    await export_to(system, folder / "export")
    async with restored(system, folder) as again:
        await say(again, "new", 12)
        with pytest.raises(WrongCluster, match="restore"):
            await export_to(again, folder / "export")


@pytest.mark.part("core")
@in_system
async def test_an_export_without_marks_gets_edits_at_frames_that_a_restore_reused(system: System, folder: Path) -> None:
    await say(system, "kept", 1)
    await back_up(system, folder)
    for _ in range(10):
        await system.client.trim("room", before=1)
    await export_to(system, folder / "export", keeps_marks=False)
    async with restored(system, folder) as again:
        await again.client.erase("room", 1)
        assert await export_to(again, folder / "export") == [None]


@pytest.mark.part("core")
@in_system
async def test_an_export_without_marks_and_data_files_is_judged_by_its_frames(system: System, folder: Path) -> None:
    await back_up(system, folder)
    await say(system, "lost", 3)
    await export_to(system, folder / "export", keeps_marks=False)
    for path in (folder / "export").glob("*/part-*"):
        path.unlink()
    assert await say(system, "more", 1) == await export_to(system, shutil.copytree(folder / "export", folder / "continued"))
    with as_a_backup():
        async with restored(system, folder) as again:
            await say(again, "new", 12)
            with pytest.raises(WrongCluster, match="restore"):
                await export_to(again, folder / "export")
