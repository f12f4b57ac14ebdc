"""Failed calls on real files: retention, backups, `verify` and a full disk."""

import asyncio
import shutil
import threading
from contextlib import contextmanager, suppress
from datetime import timedelta

import pytest

from backed_up import in_process
from backed_up.in_process import started
from local_system.bare import NEW, PATIENCE_S, BareSystem
from local_system.small_disk import small_disk
from local_system.waiting import eventually
from local_system.working import working
from shops import paying
from shops.paying import Order, app, world
from trilogue import SyncClient
from trilogue.actors.protocol.limits import Limits, tuned
from trilogue.actors.protocol.retention_policy import RetentionRule
from trilogue.client import HistoryTrimmed, Unavailable
from trilogue.client.client import parts_of
from trilogue.client.commit_io.partition_io import all_partitions
from trilogue.client.sync import with_client
from trilogue.commits.failures import Shelf
from trilogue.durable.bookkeeping import failure_review

trilogue, back_up = in_process.trilogue, in_process.back_up
MIB = 1 << 20
new_world = paying.new_world


def fail(client, id, *arguments):
    handle = client.actor(Order, id).pay.start(*arguments)
    with pytest.raises(KeyError):
        handle.result(PATIENCE_S)
    return handle


def failed(client):
    return app.calls(client, status="failed")


@pytest.mark.parametrize(
    "retention",
    [{"keep_bytes": 500_000}, {"keep_s": 1}, {"keep_rules": (RetentionRule("*", 1, 0),)}],
    ids=["by size", "by age", "by a rule"],
)
def test_a_call_whose_message_and_result_have_expired_is_listed_and_resumed(tmp_path, retention):
    async def is_gone(client, session):
        await client.send("filler", bytes(100_000))
        with suppress(HistoryTrimmed):
            return not await client.history(session, after=0)
        return True

    async def work():
        async with asyncio.timeout(PATIENCE_S), system.client("ann") as client:
            async with working(system, app):
                for id in ("1", "2"):
                    with pytest.raises(KeyError):
                        await client.actor(Order, id).pay(f"note {id}", 100_000)
            await client.trim("Order/2", before=2)
            await asyncio.sleep(1.2)
            last = await client.send("last", b"")
            while not await is_gone(client, last.session):  # noqa: ASYNC110
                await asyncio.sleep(0.05)
            assert await is_gone(client, "Order/1")
            calls = await app.calls(client, status="failed")
            assert [(one.id, one.seq) for one in calls] == [("1", 1), ("2", 1)]
            world.error = None
            # Retention could now remove a continuation before it runs, like any call.
            system.record = system.record._replace(keep_bytes=0, keep_s=0, keep_rules=())
            await asyncio.to_thread(system.restart, "store-1")
            system.kill("session-0")
            system.start("session-1")
            await asyncio.to_thread(system.take, "session-1", epoch=1)
            async with working(system, app):
                for id in ("1", "2"):
                    handle = await client.actor(Order, id).pay.handle(1)
                    assert (await (await handle.resume()).result()).text == f"note {id}"

    record, limits = NEW._replace(copies=1, min_copies=1, **retention), tuned(retention_look_ms=50, key_honoured_ms=1_100)
    with BareSystem(tmp_path, stores=1, sessions=2, record=record, limits=limits) as system:
        system.start("store-1", "session-0")
        system.take("session-0")
        asyncio.run(work())
    assert world.charges == ["shop/Order/1/1", "shop/Order/2/1"]


@contextmanager
def failing_steadily(client):
    def fail_some(id):
        while not is_over.is_set():
            fail(client, id, id, 40_000)

    is_over = threading.Event()
    threads = [threading.Thread(target=fail_some, args=(id,)) for id in "abcdef"]
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        is_over.set()
        for thread in threads:
            thread.join()


def test_each_failure_in_a_backup_of_a_busy_system_has_its_work(trilogue, back_up):
    places = [f"backup-{number}" for number in range(3)]
    with started("data", partitions=2) as client, app.start(), failing_steadily(client):
        for place in places:
            count = len(world.charges) + 12
            eventually(lambda: len(world.charges) > count, PATIENCE_S, "more calls have failed")  # noqa: B023
            back_up(place)
    assert trilogue("verify", "--data", "data")["ok"]
    world.error = None
    for place in places:
        assert trilogue("verify", "--backup", place)["ok"]
        trilogue("restore", place, "--data", f"restored-{place}")
        world.effects.clear()
        with started(f"restored-{place}") as client:
            calls = failed(client)
            assert len(calls) >= 6
            for id in "abcdef":
                seqs = [one.seq for one in calls if one.id == id]
                assert seqs == [*range(1, len(seqs) + 1)]
            seqs = app.resume(client, calls)
            with app.start():
                results = [
                    client.actor(Order, one.id).pay.handle(seq).result().text for one, seq in zip(calls, seqs, strict=True)
                ]
            assert (results, failed(client)) == ([one.id for one in calls], [])
        assert not {*world.charges} & {f"shop/Order/{one.id}/{one.seq}" for one in calls}
        assert len(world.charges) <= 6, "only the calls that were running at the cut"


def test_a_full_disk_lists_failures_refuses_to_resume_them_and_is_freed_by_their_expiry(tmp_path):
    async def review(client):
        for partition in await all_partitions(parts_of(client), "shop"):
            await failure_review.review_failures(*partition, ages=dict.fromkeys(Shelf, timedelta(0)))

    def is_noticed():
        # A compaction may still free several MiB, before the store has looked at its disk.
        if shutil.disk_usage(data).free > 2 * MIB:
            with suppress(OSError), (data / "other").open("ab", buffering=0) as file:
                while True:
                    file.write(bytes(MIB))
        return " is full " in client.state.trouble

    def fill():
        eventually(is_noticed, PATIENCE_S, "the store notices")

    data = tmp_path / "data"
    with (
        small_disk(data, size_bytes=80 * MIB, free_bytes=80 * MIB - 1),
        started(data, listen="127.0.0.1:0") as client,
        SyncClient("operator", limits=Limits(request_timeout_ms=1_000)) as operator,
        app.start(),
    ):
        for id in range(80):
            fail(client, str(id), "note", 250_000)
        fill()
        assert len(failed(operator)) == 80
        with pytest.raises(Unavailable, match="the disk of store-1 is full"):
            operator.actor(Order, "0").pay.handle(1).resume()
        world.error = None
        assert len(failed(operator)) == 80
        (data / "other").unlink()
        eventually(lambda: not client.state.trouble, PATIENCE_S, "the store has space")
        assert client.actor(Order, "0").pay.handle(1).resume().result(PATIENCE_S).text == "note"
        assert (len(world.charges), len(failed(operator))) == (80, 79)

        fill()
        with_client(operator, review)
        assert client.send("room", b"again", deadline_s=PATIENCE_S).seq == 1
        assert failed(operator) == []
