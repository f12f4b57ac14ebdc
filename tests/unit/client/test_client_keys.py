"""Idempotency keys in the client: a message that is sent twice is stored once, and later ones follow."""

import asyncio
import shutil
import threading
from pathlib import Path
from typing import Any

import pytest

from fake_session_actor import TOKEN, Cluster, FakeSessionActor, in_loop, opened, threaded_actor, until
from outbox_harness import Caller, MemoryFile, OutboxHarness
from trilogue import wire
from trilogue.actors.protocol.limits import OUTBOX_DISK_TRIES
from trilogue.client import Client, ConflictingKey, InvalidKey, Limits, OutboxDiskFull, Overloaded, SyncClient
from trilogue.client.outbox.parcels import MESSAGE_OVERHEAD_BYTES


def client_of(actor: FakeSessionActor, outbox: Path | None = None, sender: str = "ann") -> Client:
    return Client(sender, address=actor.server.address, token=TOKEN, outbox=outbox, close_timeout_s=0.0)


async def started() -> FakeSessionActor:
    actor = FakeSessionActor(Cluster())
    await actor.start()
    return actor


@in_loop
@pytest.mark.guarantee("G4", "G5")
async def test_a_send_with_a_repeated_key_returns_the_original_seq() -> None:
    actor = await started()
    async with client_of(actor) as ann, client_of(actor, sender="bob") as bob:
        first = await ann.send("room", b"pay 7", key="order-7")
        assert (first.seq, first.duplicate) == (1, False)
        again = await ann.send("room", b"pay 7", key="order-7")
        assert (again.seq, again.n, again.duplicate) == (1, 2, True)
        other = await bob.send("room", b"pay 7", key="order-7")
        assert (other.seq, other.n, other.sender, other.duplicate) == (1, 1, "bob", True)
        assert [(await one.send("room", b"next")).seq for one in (ann, bob)] == [2, 3]
        assert (await ann.send("another room", b"pay 7", key="order-7")).duplicate is False, "its scope is the session"
        assert actor.cluster.bodies("room") == [b"pay 7", b"next", b"next"]
    await actor.server.close()


@in_loop
@pytest.mark.guarantee("G5")
async def test_a_retry_after_a_lost_ack_is_not_reported_as_a_duplicate() -> None:
    """A message with a repeated key still is."""
    actor = await started()
    async with client_of(actor) as client:
        await client.send("room", b"0")
        actor.holding = True
        futures = [
            client.post("room", b"pay", key="order-7"),
            client.post("room", b"pay", key="order-7"),
            client.post("room", b"1"),
        ]
        await until(lambda: len(actor.received(wire.Submit)) == 2, "the submission")
        actor.holding = False
        actor.hang_up()
        assert [(ack.seq, ack.duplicate) for ack in await asyncio.gather(*futures)] == [(2, False), (2, True), (3, False)]
    await actor.server.close()


@in_loop
@pytest.mark.guarantee("G5")
async def test_a_message_resent_from_a_restored_outbox_is_a_duplicate(tmp_path: Path) -> None:
    actor, path, backup = await started(), tmp_path / "ann.db", tmp_path / "backup.db"
    async with client_of(actor, path) as client:
        await client.send("hall", b"0")
    shutil.copy(path, backup)
    for outbox, duplicate in ((path, False), (backup, True)):
        async with client_of(actor, outbox) as client:
            ack = await client.send("room", b"1")
            assert (ack.seq, ack.duplicate) == (1, duplicate)
    await actor.server.close()


@in_loop
@pytest.mark.guarantee("G4", "G8")
async def test_reusing_a_key_with_a_different_body_raises_without_leaving_a_seq_gap() -> None:
    actor = await started()
    async with client_of(actor) as client:
        await client.send("room", b"pay 7", key="order-7")
        futures = [client.post("room", body, key=key) for body, key in ((b"a", None), (b"pay 8", "order-7"), (b"b", "order-8"))]
        assert (await futures[0]).seq == 2
        with pytest.raises(ConflictingKey, match="used for another message"):
            await futures[1]
        assert (await futures[2]).seq == 3
        assert actor.cluster.bodies("room") == [b"pay 7", b"a", b"b"]
        assert client.waiting == 0
    await actor.server.close()


@in_loop
async def test_only_batches_with_idempotency_keys_have_a_key_field() -> None:
    actor = await started()
    async with client_of(actor) as client:
        await client.send("room", b"plain")
        futures = [client.post("room", b"%d" % k, key=f"k{k}" if k % 2 else None) for k in range(400)]
        await asyncio.gather(*futures)
        await client.send("room", b"plain again")
    assert [submit.batch.keys is None for submit in actor.received(wire.Submit)] == [True, False, True]
    await actor.server.close()


TIGHT = Limits(
    body_bytes_max=300, submit_bytes_max=900, in_flight_bytes_max=1000, outbox_bytes_max=1000, outbox_commit_bytes_max=1000
)
OVERHEAD = MESSAGE_OVERHEAD_BYTES


@pytest.mark.parametrize("in_a_file", [False, True])
def test_a_key_counts_against_the_outbox_byte_limit_until_its_message_is_settled(in_a_file: bool) -> None:
    file = MemoryFile()
    bench = OutboxHarness(file.open(TIGHT) if in_a_file else None, TIGHT)

    def hand_over(body: bytes, key: str | None = None) -> None:
        bench.outbox.enqueue("red", body, "ann", Caller(), now_us=1, key=key)

    for k in range(3):
        hand_over(b"pay", "ü" * 100 + str(k))
    assert (bench.outbox.messages, bench.outbox.bytes) == (3, 3 * (3 + OVERHEAD + 201))
    hand_over(b"p" * 300)
    with pytest.raises(Overloaded, match="4 messages, 976 bytes"):
        hand_over(b"pay", "k" * 6)
    hand_over(b"pay", "k" * 5)
    assert bench.outbox.bytes == 1000
    if in_a_file:
        file.commit_all()
    bench.submitted()
    bench.ack(0)
    assert bench.outbox.bytes == 1000 - 2 * (3 + OVERHEAD + 201)
    bench.serve()
    assert (bench.outbox.messages, bench.outbox.bytes) == (0, 0)


def test_outbox_byte_count_for_keys_stays_correct_after_a_refusal_or_restart() -> None:
    outbox = (file := MemoryFile()).open()
    outbox.enqueue("red", b"pay 7", "ann", Caller(), now_us=1, key="order-7")
    outbox.save()
    file.commit()
    taken = outbox.bytes
    assert taken == len(b"pay 7") + OVERHEAD + len("order-7")
    outbox.enqueue("red", b"pay 8", "ann", Caller(), now_us=1, key="order-8")
    outbox.save()
    for _ in range(OUTBOX_DISK_TRIES):
        file.commit(OutboxDiskFull("no room"))
        outbox.retry()
    assert outbox.bytes == taken
    assert file.open().bytes == taken


def test_the_sync_client_counts_the_key_bytes_of_queued_posts(tmp_path: Path) -> None:
    nowhere: Any = {"address": "127.0.0.1:1", "token": TOKEN, "close_timeout_s": 0.0, "limits": TIGHT}
    with SyncClient("ann", outbox=tmp_path / "ann.db", **nowhere) as client:
        arrived, go_on = threading.Event(), threading.Event()
        given_up = client.post("room", b"0")
        given_up.add_done_callback(lambda _: (arrived.set(), go_on.wait(10)))  # Blocks the client's thread.
        canceller = threading.Thread(target=client.cancel, args=(given_up,))
        canceller.start()
        assert arrived.wait(10)
        room = 1000 - client.waiting * (1 + OVERHEAD)
        client.post("room", b"x" * 200, key="k" * 200)
        client.post("room", b"x" * 200, key="k" * 200)
        room -= 2 * (400 + OVERHEAD)
        with pytest.raises(Overloaded):
            client.post("room", b"pay", key="k" * (room - OVERHEAD - 2))
        client.post("room", b"pay", key="k" * (room - OVERHEAD - 3))
        go_on.set()
        canceller.join()
        client.saved()


@in_loop
@pytest.mark.guarantee("G5", "G10")
async def test_keys_survive_a_restart_in_the_outbox_file(tmp_path: Path) -> None:
    actor, path = await started(), tmp_path / "ann.db"
    async with client_of(actor, path) as client:
        await client.send("room", b"0")
        actor.wait("a store is missing")
        await until(lambda: client.trouble, "the reason")
        for body, key in ((b"1", "one"), (b"2", None), (b"1", "one"), (b"3", "three")):
            client.post("room", body, key=key).add_done_callback(lambda future: future.exception())
        await client.saved()
    actor.waiting_text = None
    async with client_of(actor, path) as client:
        await client.flush()
        assert actor.cluster.bodies("room") == [b"0", b"1", b"2", b"3"]
        [((session, sender_id, n), seq)] = actor.cluster.aliases.items()
        assert (session, sender_id[:4], n, seq) == ("room", "ann/", 4, 2)
        assert (await client.send("room", b"3", key="three")).seq == 4
    await actor.server.close()


@pytest.mark.parametrize("key", ["", "x" * 256, "\ud800", 7, b"bytes"])
def test_a_key_must_be_a_valid_string_of_1_to_255_bytes(key: Any) -> None:
    @in_loop
    async def refused() -> None:
        actor = await started()
        async with client_of(actor) as client:
            with pytest.raises(InvalidKey):
                client.post("room", b"1", key=key)
            assert client.waiting == 0
        await actor.server.close()

    refused()


def test_the_sync_client_supports_keys() -> None:
    with threaded_actor() as actor, opened(actor) as client:
        assert client.post("room", b"1", key="one").result(10).duplicate is False
        assert client.send("room", b"1", key="one").duplicate is True
        with pytest.raises(InvalidKey):
            client.post("room", b"1", key="")
