"""Deadlines and cancellation report the true outcome, and do not block later messages."""

import asyncio
import contextlib
import shutil
from functools import partial
from pathlib import Path

import pytest

import fake_session_actor
from fake_session_actor import TOKEN, Cluster, FakeSessionActor, in_loop, until
from trilogue import wire
from trilogue.client import Ack, Client, GivenUp, InvalidRange, SyncClient, TrilogueError, Unsent
from trilogue.client.outbox.sqlite_file import OutboxFile

SOON_S = 0.02


system = partial(fake_session_actor.system, sender="ann", close_timeout_s=0.0)


async def shut(client: Client, actor: FakeSessionActor) -> None:
    """Make the actor stop accepting submissions."""
    await client.send("room", b"0")
    actor.wait("a store is missing")
    await until(lambda: client.trouble, "the reason")


def given_up_in(path: Path | str) -> list[int]:
    with contextlib.closing(OutboxFile(str(path))) as file:
        return [n for batch in file.load().batches.values() for n in batch.given_up]


async def fails(future: asyncio.Future[Ack]) -> GivenUp:
    with pytest.raises(GivenUp) as reported:
        await future
    return reported.value


@in_loop
@pytest.mark.guarantee("G4", "G8")
async def test_a_message_that_expires_unsent_is_dropped_without_blocking_later_messages() -> None:
    async with system() as (client, actor):
        await shut(client, actor)
        future = client.post("room", b"1", deadline_s=SOON_S)
        behind = client.post("room", b"2")
        error = await fails(future)
        assert not error.may_be_stored
        assert "had no answer within 0.02 s, and was given up: it is not stored, and never will be" in str(error)
        assert not behind.done()
        actor.open()
        assert (await behind).seq == 2
        assert actor.cluster.bodies("room") == [b"0", b"2"]
        assert not actor.cluster.skips
        assert client.waiting == 0


@in_loop
@pytest.mark.guarantee("G5", "G8")
async def test_a_message_stored_before_its_deadline_can_be_acked_after_the_deadline() -> None:
    async with system() as (client, actor):
        actor.holding = True
        future = client.post("room", b"1", deadline_s=SOON_S)
        await asyncio.sleep(2 * SOON_S)
        actor.release()
        ack = await future
        assert (ack.seq, ack.n) == (1, 1)
        assert actor.cluster.bodies("room") == [b"1"]
        assert not actor.cluster.skips
        assert (await client.send("room", b"2")).seq == 2


@in_loop
@pytest.mark.guarantee("G8")
async def test_an_unacked_message_is_reported_as_maybe_stored_until_its_outcome_is_known() -> None:
    async with system() as (client, actor):
        actor.holding = True
        future = client.post("room", b"1", deadline_s=SOON_S)
        error = await fails(future)
        assert error.may_be_stored
        assert "it may have been stored, once" in str(error)
        behind = client.post("room", b"2")
        actor.release()
        assert (await behind).seq == 2
        assert actor.cluster.bodies("room") == [b"1", b"2"], "it had been stored, once"


@in_loop
@pytest.mark.guarantee("G8")
async def test_a_message_lost_in_transit_is_reported_as_not_stored_after_its_deadline() -> None:
    async with system() as (client, actor):
        await client.send("room", b"0")
        actor.silent = True
        future = client.post("room", b"1", deadline_s=SOON_S)
        await asyncio.sleep(2 * SOON_S)
        actor.silent = False
        actor.hang_up()
        assert not (await fails(future)).may_be_stored
        assert actor.cluster.bodies("room") == [b"0"]
        assert (await client.send("room", b"2")).n == 3


@in_loop
async def test_the_deadline_of_an_acked_message_has_no_effect() -> None:
    async with system() as (client, actor):
        acks = await asyncio.gather(*(client.send("room", b"%d" % k, deadline_s=SOON_S) for k in range(20)))
        assert [ack.seq for ack in acks] == list(range(1, 21))
        await asyncio.sleep(2 * SOON_S)
        assert not any(submit.given_up for submit in actor.received(wire.Submit))
        await client.flush()


@in_loop
async def test_the_deadline_of_a_message_still_applies_after_the_future_of_its_post_is_cancelled() -> None:
    async with system() as (client, actor):
        await shut(client, actor)
        future = client.post("room", b"1", deadline_s=SOON_S)
        future.cancel()
        await asyncio.sleep(2 * SOON_S)
        actor.open()
        await until(lambda: client.waiting == 0, "the skip")
        assert actor.cluster.bodies("room") == [b"0"]
        with pytest.raises(GivenUp):
            await client.flush()


@in_loop
async def test_flush_waits_for_all_outcomes_before_it_raises_that_of_an_expired_message() -> None:
    async with system() as (client, actor):
        await shut(client, actor)
        future = client.post("room", b"1", deadline_s=SOON_S)
        client.post("room", b"2")
        flush = asyncio.create_task(client.flush())
        await fails(future)
        assert not flush.done()
        actor.open()
        with pytest.raises(GivenUp):
            await flush
        await client.flush()


@in_loop
@pytest.mark.guarantee("G4")
async def test_hundreds_of_expired_messages_do_not_reorder_the_others() -> None:
    async with system() as (client, actor):
        await shut(client, actor)
        given = [client.post("room", b"x%d" % k, deadline_s=SOON_S) for k in range(300)]
        kept = [client.post("room", b"%d" % k) for k in range(1, 4)]
        more = [client.post("room", b"y%d" % k, deadline_s=SOON_S) for k in range(3)]
        last = client.post("room", b"4")
        for future in given + more:
            assert not (await fails(future)).may_be_stored
        actor.open()
        assert [ack.seq for ack in await asyncio.gather(*kept, last)] == [2, 3, 4, 5]


@pytest.mark.parametrize("deadline_s", [0, -1.0, float("nan"), float("inf")])
def test_a_deadline_is_a_positive_number_of_seconds(deadline_s: float) -> None:
    @in_loop
    async def refused() -> None:
        async with system() as (client, _):
            with pytest.raises(InvalidRange, match="deadline_s"):
                client.post("room", b"1", deadline_s=deadline_s)
            assert client.waiting == 0

    refused()


# ---------------------------------------------------------------------- cancellation


@in_loop
@pytest.mark.guarantee("G8")
async def test_cancel_withdraws_only_messages_that_were_not_sent() -> None:
    async with system() as (client, actor):
        acked = client.post("room", b"0")
        await acked
        assert not client.cancel(acked)
        actor.holding = True
        sent = client.post("room", b"1")
        await until(lambda: len(actor.received(wire.Submit)) == 2, "its submission")
        assert not client.cancel(sent)
        actor.wait("a store is missing")
        await until(lambda: client.trouble, "the reason")
        waiting, last = client.post("room", b"2"), client.post("room", b"3")
        assert not client.cancel(sent), "it was sent, and may have been stored"
        assert client.cancel(waiting)
        assert client.cancel(waiting), "a call that was interrupted can be made again"
        error = await fails(waiting)
        assert not error.may_be_stored
        assert "was cancelled" in str(error)
        actor.release()
        actor.open()
        assert [(await future).seq for future in (sent, last)] == [2, 3]
        assert actor.cluster.bodies("room") == [b"0", b"1", b"3"]


@in_loop
async def test_close_does_not_count_cancelled_messages_as_unsent() -> None:
    actor = FakeSessionActor(Cluster())
    await actor.start()
    client = Client("ann", address=actor.server.address, token=TOKEN, close_timeout_s=0.0)
    async with client:
        await shut(client, actor)
        future = client.post("room", b"1")
        assert client.cancel(future)
        await fails(future)
    with pytest.raises(Unsent):
        async with Client("ann", address=actor.server.address, token=TOKEN, close_timeout_s=0.0) as other:
            other.post("room", b"1")
    await actor.server.close()


# ---------------------------------------------------------------------- the outbox file


@in_loop
@pytest.mark.guarantee("G10")
async def test_the_next_client_does_not_send_abandoned_messages(tmp_path: Path) -> None:
    path = tmp_path / "ann.db"
    async with system(outbox=path) as (client, actor):
        await shut(client, actor)
        cancelled, passed = client.post("room", b"1"), client.post("room", b"2", deadline_s=1)
        kept = client.post("room", b"3")
        await client.saved()
        assert client.cancel(cancelled)
        for future in (cancelled, passed):
            assert not (await fails(future)).may_be_stored
        await client.close()
        with pytest.raises(TrilogueError):
            await kept
        cluster = actor.cluster
    assert given_up_in(path) == [2, 3]
    actor = FakeSessionActor(cluster)
    await actor.start()
    async with Client("ann", address=actor.server.address, token=TOKEN, outbox=path) as client:
        await client.flush()  # It raises nothing, because the previous client has reported them.
        assert cluster.bodies("room") == [b"0", b"3"]
    assert given_up_in(path) == []
    await actor.server.close()


@in_loop
@pytest.mark.guarantee("G10")
async def test_a_given_up_message_is_recorded_in_the_outbox_file_before_its_error_is_raised(tmp_path: Path) -> None:
    path = tmp_path / "ann.db"
    async with system(outbox=path) as (client, actor):
        await shut(client, actor)
        future = client.post("room", b"1")
        await client.saved()
        assert client.cancel(future)
        reported: list[list[int]] = []

        def look(_: object) -> None:
            for suffix in ("", "-wal"):  # Read a copy, because the file itself is locked.
                shutil.copy(f"{path}{suffix}", f"{path}-copy{suffix}")
            reported.append(given_up_in(f"{path}-copy"))

        future.add_done_callback(look)
        await fails(future)
        await until(lambda: reported, "the callback")
        assert reported == [[2]]


def test_the_sync_client_supports_deadlines_and_cancel(tmp_path: Path) -> None:
    nowhere = {"address": "127.0.0.1:1", "token": TOKEN, "close_timeout_s": 0.0}
    with SyncClient("ann", outbox=tmp_path / "ann.db", **nowhere) as client:  # type: ignore[arg-type]
        future = client.post("room", b"1", deadline_s=SOON_S)
        with pytest.raises(GivenUp) as reported:
            future.result(timeout=10)
        assert not reported.value.may_be_stored
        second = client.post("room", b"2")
        assert client.cancel(second)
        with pytest.raises(GivenUp):
            second.result(timeout=10)
        with pytest.raises(GivenUp):
            client.send("room", b"3", deadline_s=SOON_S)
