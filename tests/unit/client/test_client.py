"""The client against a fake SessionActor that injects failures."""

import asyncio
import functools
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import fake_session_actor
from fake_session_actor import TOKEN, Cluster, FakeSessionActor, in_loop, until
from raw_messages import raw
from trilogue import wire
from trilogue.actors.protocol.format.refusals import Code
from trilogue.client import (
    Client,
    ClientClosed,
    ConflictingRetry,
    InvalidSender,
    InvalidSession,
    Limits,
    MessageTooLarge,
    NotAuthorized,
    OutboxDiskFull,
    OutboxInUse,
    Overloaded,
    ProofOfLoss,
    Unavailable,
    Unsent,
    UsageError,
)
from trilogue.client.outbox.sqlite_file import OutboxFile

SMALL = Limits(outbox_messages_max=4, in_flight_messages_max=2)
system = partial(fake_session_actor.system, sender="ann")


@in_loop
async def test_an_ack_has_the_session_seq_sender_and_epoch() -> None:
    async with system() as (client, _):
        first, second = await client.send("room", b"1"), await client.send("room", b"2", sender="bob")
    assert (first.session, first.seq, first.sender, first.n, first.copies, first.epoch) == ("room", 1, "ann", 1, 3, 1)
    assert first.sender_id.startswith("ann/")
    assert (second.seq, second.sender, second.n, second.duplicate) == (2, "bob", 2, False)


@in_loop
async def test_among_dropped_futures_each_that_is_held_awaited_or_has_a_callback_gets_its_ack() -> None:
    called, held, tasks = {}, {}, {}

    async def awaits(k):
        return await client.post(f"room-{k}", b"")

    async with system() as (client, _):
        for k in range(0, 60, 4):
            client.post(f"room-{k}", b"")
            client.post(f"room-{k + 1}", b"").add_done_callback(lambda done, k=k + 1: called.update({k: done.result()}))
            held[k + 2] = client.post(f"room-{k + 2}", b"")
            tasks[k + 3] = asyncio.create_task(awaits(k + 3))
        await until(lambda: len(called) == 15 and all(one.done() for one in (held | tasks).values()), "all acks")
    acks = called | {k: one.result() for k, one in (held | tasks).items()}
    assert {k: (ack.session, ack.seq) for k, ack in acks.items()} == {k: (f"room-{k}", 1) for k in range(60) if k % 4}


@in_loop
async def test_posts_in_one_loop_iteration_form_one_submission() -> None:
    async with system() as (client, actor):
        await client.send("room", b"0")
        acks = await asyncio.gather(*(client.post("room", b"%d" % k) for k in range(50)))
        assert [ack.seq for ack in acks] == list(range(2, 52))
        assert [*map(len, actor.submitted())] == [1, 50]


@in_loop
async def test_an_idle_client_sends_immediately_and_batches_the_following_sends() -> None:
    async with system() as (client, actor):
        await client.send("room", b"0")
        acks = await asyncio.gather(*(client.send("room", b"%d" % k) for k in range(1, 51)))
        assert [ack.seq for ack in acks] == list(range(2, 52))
        assert [*map(len, actor.submitted())] == [1, 1, 49]
        assert actor.cluster.bodies("room") == [b"%d" % k for k in range(51)]


@in_loop
async def test_bad_input_raises_a_clear_error_and_queues_nothing() -> None:
    async with system() as (client, actor):
        wrong: list[tuple[Any, Any, Any, type[Exception], str]] = [
            ("", b"", None, InvalidSession, "at least one character"),
            ("x" * 256, b"", None, InvalidSession, "255 at most"),
            ("\ud800", b"", None, InvalidSession, "lone surrogate"),
            (b"room", b"", None, InvalidSession, "not bytes"),
            (["room"], b"", None, InvalidSession, "not list"),
            ("room", b"", "a\nb", InvalidSender, "control character"),
            ("room", b"", "", InvalidSender, "at least one character"),
            ("room", "text", None, TypeError, r"\.encode\(\)"),
            ("room", 5, None, TypeError, "not int"),
            ("room", bytes(2**21 + 1), None, MessageTooLarge, "2097152 at most"),
        ]
        for session, body, sender, error, says in wrong:
            with pytest.raises(error, match=says):
                client.post(session, body, sender=sender)
            with pytest.raises(error, match=says):
                await client.send(session, body, sender=sender)
        assert client.waiting == 0
        assert (await client.send("room", bytearray(b"mutable"))).seq == 1
        assert (await client.send("room", memoryview(b"view"))).seq == 2
        assert (await client.send("room", bytes(2**20))).seq == 3
        assert actor.cluster.bodies("room")[:2] == [b"mutable", b"view"]


@in_loop
async def test_a_client_without_a_default_sender_requires_one_in_each_call() -> None:
    async with system(sender=None) as (client, _):
        with pytest.raises(UsageError, match="sender=NAME"):
            client.post("room", b"")
        assert (await client.send("room", b"", sender="bob")).sender == "bob"


@in_loop
async def test_a_full_outbox_raises_overloaded_and_drain_waits_for_room() -> None:
    async with system(limits=SMALL) as (client, actor):
        actor.holding = True
        futures = [client.post("room", b"%d" % k) for k in range(4)]
        with pytest.raises(Overloaded, match="drain"):
            client.post("room", b"4")
        drained = asyncio.create_task(client.drain())
        await until(lambda: actor.received(wire.Submit), "a submission")
        assert not drained.done()
        actor.release()
        await drained
        assert client.waiting <= 2
        await asyncio.gather(*futures, client.post("room", b"4"))
        assert actor.cluster.bodies("room") == [b"0", b"1", b"2", b"3", b"4"]


@in_loop
async def test_cancelling_a_send_only_stops_the_waiting() -> None:
    async with system() as (client, actor):
        actor.holding = True
        sending = asyncio.create_task(client.send("room", b"1"))
        await until(lambda: actor.received(wire.Submit), "a submission")
        sending.cancel()
        await asyncio.gather(sending, return_exceptions=True)
        later = client.post("room", b"2")
        actor.release()
        assert (await later).seq == 2
        assert actor.cluster.bodies("room") == [b"1", b"2"]


@in_loop
@pytest.mark.guarantee("G4", "G5")
async def test_the_client_reconnects_without_losing_or_duplicating_messages() -> None:
    async with system() as (client, actor):
        await client.send("room", b"0")
        actor.holding = True
        futures = [client.post("room", b"%d" % k) for k in range(1, 6)]
        await until(lambda: len(actor.received(wire.Submit)) == 2, "a submission")
        actor.holding = False
        actor.hang_up()
        futures += [client.post("room", b"%d" % k) for k in range(6, 9)]
        acks = await asyncio.gather(*futures)
        assert [ack.seq for ack in acks] == list(range(2, 10))
        assert not any(ack.duplicate for ack in acks), "the client retried, not its caller"
        assert actor.cluster.bodies("room") == [b"%d" % k for k in range(9)]


@in_loop
async def test_the_client_follows_a_moved_partition() -> None:
    async with system() as (client, actor):
        await client.send("room", b"0")
        successor = FakeSessionActor(actor.cluster)
        await successor.start()
        actor.refuse = lambda session, sender_id, n: (Code.NOT_HERE, "it is elsewhere", n)
        ack = await client.send("room", b"1")
        assert (ack.seq, ack.epoch) == (2, successor.epoch)
        await successor.server.close()


@in_loop
async def test_the_client_finds_the_new_writer_when_the_configured_address_is_permanently_down() -> None:
    async with system() as (client, actor):
        await client.send("room", b"0")
        successor = FakeSessionActor(actor.cluster)
        await successor.start()
        actor.hang_up()
        await until(lambda: successor.server.connections, "a connection to the successor")
        await actor.server.close()
        successor.hang_up()
        assert (await client.send("room", b"1")).epoch == successor.epoch, "the look-up must use the successor's address"
        await successor.server.close()


@in_loop
async def test_the_client_submits_nothing_until_the_partition_is_open() -> None:
    async with system() as (client, actor):
        actor.waiting_text = "store-2 is missing"
        future = client.post("room", b"1")
        await until(lambda: "store-2 is missing" in client.trouble, "the reason")
        assert not actor.received(wire.Submit)
        actor.open()
        assert (await future).seq == 1
        assert client.trouble == ""


@in_loop
async def test_detected_data_loss_stops_the_partition_and_the_error_suggests_verify() -> None:
    async with system() as (client, actor):
        await client.send("room", b"1")
        actor.cluster.sessions.clear()
        with pytest.raises(ProofOfLoss, match="trilogue verify"):
            await client.send("room", b"2")
        with pytest.raises(ProofOfLoss):
            client.post("another room", b"3")


@in_loop
@pytest.mark.guarantee("G5")
async def test_a_conflict_raises_and_the_sender_continues_under_a_new_id() -> None:
    async with system() as (client, actor):
        actor.refuse = lambda session, sender_id, n: (Code.CONFLICTING_RETRY, "copied?", n) if n == 1 else None
        with pytest.raises(ConflictingRetry, match="copied"):
            await client.send("room", b"1")
        actor.refuse = lambda session, sender_id, n: None
        ack = await client.send("room", b"2")
        assert ack.seq == 1
        assert len({submit.secret for submit in actor.received(wire.Submit)}) == 2


@in_loop
async def test_flush_waits_for_earlier_messages_and_raises_their_refusal() -> None:
    async with system() as (client, actor):
        await client.flush()
        futures = [client.post(f"room-{k % 3}", b"%d" % k) for k in range(30)]
        await asyncio.gather(client.flush(), client.flush())
        assert all(future.done() for future in futures)
        actor.refuse = lambda session, sender_id, n: (Code.MESSAGE_TOO_LARGE, "too large", n) if n == 31 else None
        refused, stored = client.post("room-0", b"x"), client.post("room-0", b"y")
        with pytest.raises(MessageTooLarge):
            await client.flush()
        assert isinstance(refused.exception(), MessageTooLarge)
        assert stored.result().seq == 11


@in_loop
async def test_closing_a_memory_outbox_with_pending_messages_raises_unsent() -> None:
    futures: list[asyncio.Future[Any]] = []

    async def work() -> None:
        async with system(close_timeout_s=0.0) as (client, actor):
            actor.holding = True
            futures.extend([client.post("room", b"1"), client.post("room", b"2")])

    with pytest.raises(Unsent, match="outbox=FILE") as raised:
        await work()
    assert raised.value.count == 2
    assert {type(future.exception()) for future in futures} == {Unsent}


@in_loop
async def test_closing_does_not_mask_an_exception_from_the_block() -> None:
    async def work() -> None:
        async with system(close_timeout_s=0.0) as (client, actor):
            actor.holding = True
            client.post("room", b"1")
            raise KeyError("the program's own")

    with pytest.raises(KeyError) as raised:
        await work()
    assert "1 message was not acked" in raised.value.__notes__[0]


@in_loop
async def test_calls_on_an_unopened_or_closed_client_raise() -> None:
    client = Client("ann", address="127.0.0.1:1", token=TOKEN)
    with pytest.raises(UsageError, match="async with"):
        client.post("room", b"")
    with pytest.raises(UsageError, match="async with"):
        await client.flush()
    async with system() as (client, _):
        with pytest.raises(UsageError, match="open already"):
            await client.__aenter__()
        waiting = asyncio.create_task(client.drain())
        await waiting
    for use in (client.flush, client.drain, client.saved, client.__aenter__):
        with pytest.raises(ClientClosed):
            await use()
    with pytest.raises(ClientClosed):
        client.post("room", b"")
    with pytest.raises(ClientClosed):
        client.subscribe("room")
    await client.close()


@in_loop
async def test_a_wrong_token_fails_immediately() -> None:
    actor = FakeSessionActor(Cluster())
    address = await actor.start()
    with pytest.raises(NotAuthorized, match="token"):
        await Client("ann", address=address, token="wrong").__aenter__()
    await actor.server.close()


@pytest.mark.parametrize("seconds", [-1, float("nan")])
@pytest.mark.parametrize("name", ["close_timeout_s", "connect_timeout_s"])
def test_a_negative_or_nan_timeout_is_refused(name: str, seconds: float) -> None:
    with pytest.raises(UsageError, match=f"{name}=.*0 or more"):
        Client("ann", **{name: seconds})  # type: ignore[arg-type]


@in_loop
async def test_an_unreachable_system_raises_with_advice() -> None:
    with pytest.raises(Unavailable, match=r"address= names.*trilogue status"):
        await Client("ann", address="127.0.0.1:1", token=TOKEN, connect_timeout_s=0.2).__aenter__()


@in_loop
@pytest.mark.guarantee("G10")
async def test_an_outbox_file_accepts_messages_offline_and_the_next_client_sends_them(
    tmp_path: Path,
) -> None:
    path = tmp_path / "a.db"
    async with Client("ann", outbox=path, address="127.0.0.1:1", token=TOKEN, close_timeout_s=0.0) as offline:
        left = [offline.post("room", b"%d" % k) for k in range(3)]
        await offline.saved()
        assert offline.waiting == 3
        assert "not reached" in offline.trouble
    assert {type(future.exception()) for future in left} == {ClientClosed}
    async with system(outbox=path) as (client, actor):
        assert (await client.send("room", b"3")).n == 4
        assert actor.cluster.bodies("room") == [b"0", b"1", b"2", b"3"]
        with pytest.raises(OutboxInUse):
            await Client("ann", outbox=path, address=actor.server.address, token=TOKEN).__aenter__()
    async with system(outbox=path) as (client, _):
        assert client.waiting == 0


@in_loop
async def test_messages_pass_through_an_outbox_file_and_are_all_stored(tmp_path: Path) -> None:
    async with system(outbox=tmp_path / "a.db") as (client, actor):
        await client.send("room", b"0")
        futures = [client.post(f"room-{k % 7}", b"%d" % k) for k in range(100)]
        await client.saved()
        await asyncio.gather(*futures)
        await client.flush()
        assert sum(map(len, actor.cluster.sessions.values())) == 101


@in_loop
async def test_waiting_for_messages_to_be_saved_raises_without_an_outbox_file() -> None:
    async with system() as (client, _):
        with pytest.raises(UsageError, match="outbox=FILE"):
            await client.saved()


@in_loop
async def test_a_malformed_response_closes_only_that_connection() -> None:
    async with system() as (client, actor):
        await client.send("room", b"0")
        for nonsense in (
            raw(wire.Acked, 1),
            wire.Acked(1, 1, 3, 1, [["room"]]),
            wire.Refused("x", 5, 0, ""),
            wire.Open(0, None, 3, 1),
        ):
            connection = actor.submitter
            assert connection is not None
            connection.send(nonsense)
            await until(functools.partial(getattr, connection, "closed"), f"the connection's end after {nonsense}")
            assert (await client.send("room", b"again")).seq


class FullDisk:
    """Makes outbox commits fail while `is_full` is set."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.is_full, self.refused, commit = False, 0, OutboxFile.commit

        def committed(file: OutboxFile, one: Any) -> None:
            if self.is_full:
                self.refused += 1
                raise OutboxDiskFull("the outbox's disk is full")
            commit(file, one)

        monkeypatch.setattr(OutboxFile, "commit", committed)


@in_loop
@pytest.mark.guarantee("G8")
async def test_the_client_recovers_from_a_full_outbox_disk_once_there_is_space(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk = FullDisk(monkeypatch)
    async with system(outbox=tmp_path / "a.db", limits=SMALL) as (client, actor):
        await client.send("room", b"1")
        disk.is_full = True
        futures = [client.post("room", b"lost") for _ in range(4)]
        drained = asyncio.create_task(client.drain())
        for refused in (*futures, client.saved()):
            with pytest.raises(OutboxDiskFull, match="not stored: send them again"):
                await refused
        await drained
        assert (client.state.standing, client.state.waiting) == ("connecting", 0)
        assert "disk is full" in client.state.trouble
        assert "disk is full" in client.trouble
        disk.is_full = False
        assert (await client.send("room", b"2")).seq == 2
        assert (client.state.standing, client.state.trouble) == ("online", "")
        assert actor.cluster.bodies("room") == [b"1", b"2"]


@in_loop
@pytest.mark.guarantee("G10")
async def test_closing_on_a_full_disk_reports_unsaved_messages_and_keeps_saved_ones(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk, path = FullDisk(monkeypatch), tmp_path / "a.db"
    nowhere = Client("ann", outbox=path, address="127.0.0.1:1", token=TOKEN, close_timeout_s=0.0)
    async with nowhere as client:
        client.post("room", b"saved")
        await client.saved()
        disk.is_full = True
        client.post("room", b"not saved")
        await until(lambda: disk.refused, "the first attempt")
        with pytest.raises(OutboxDiskFull, match="1 message could not be saved, and no copy is stored"):
            await client.close()
    disk.is_full = False
    async with system(outbox=path) as (client, actor):
        await client.flush()
        assert actor.cluster.bodies("room") == [b"saved"]
