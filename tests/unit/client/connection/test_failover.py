"""When a SessionActor dies, pauses or loses its partition, messages are still stored in order and once."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from fake_session_actor import TOKEN, Cluster, FakeSessionActor, in_loop, until
from trilogue import wire
from trilogue.actors.protocol.format.refusals import Code
from trilogue.client import DEFAULT_LIMITS, Client


@asynccontextmanager
async def owner_and_spare(partitions: int = 1) -> AsyncIterator[tuple[Client, FakeSessionActor, FakeSessionActor]]:
    """Yield a client, the owner of partition 0, and a spare that responds to WHERE. The client knows both."""
    cluster = Cluster(partitions)
    owner, spare = FakeSessionActor(cluster), FakeSessionActor(cluster)
    spare.is_spare = True
    addresses = [await owner.start(), await spare.start(writes=False)]
    try:
        async with Client("ann", address=",".join(addresses), token=TOKEN, close_timeout_s=0.0) as client:
            assert (await client.send("room", b"0")).epoch == owner.epoch
            yield client, owner, spare
    finally:
        await owner.server.close()
        await spare.server.close()


def looked(actor: FakeSessionActor) -> int:
    """Return the number of WHERE requests that the actor has received."""
    return len(actor.received(wire.Where))


@in_loop
@pytest.mark.guarantee("G4", "G5", "G11")
async def test_after_the_writer_is_killed_the_spare_acks_every_message_once_in_order() -> None:
    async with owner_and_spare() as (client, owner, spare):
        owner.holding = True  # The messages are stored, but their acks are lost with the owner.
        futures = [client.post("room", b"%d" % k) for k in range(1, 6)]
        await until(lambda: len(owner.received(wire.Submit)) == 2, "a submission")
        before = looked(spare)
        await owner.kill()
        futures += [client.post("room", b"%d" % k) for k in range(6, 11)]
        await until(lambda: looked(spare) >= before + 3, "look-ups in quick succession")
        spare.take_over()
        acks = await asyncio.gather(*futures)
        assert [ack.seq for ack in acks] == list(range(2, 12)), "stored messages keep their seqs"
        assert not any(ack.duplicate for ack in acks), "the client retried, not its caller"
        assert {ack.epoch for ack in acks} == {spare.epoch} == {owner.epoch + 1}
        assert spare.cluster.bodies("room") == [b"%d" % k for k in range(11)]


@in_loop
async def test_the_client_follows_five_consecutive_failovers() -> None:
    async with owner_and_spare() as (client, owner, witness):
        last = owner
        for k in range(1, 6):
            successor = FakeSessionActor(owner.cluster)
            await successor.start()
            await last.kill()
            assert (await client.send("room", b"%d" % k)).epoch == successor.epoch == owner.epoch + k
            last = successor
        assert owner.cluster.bodies("room") == [b"%d" % k for k in range(6)]
        assert not witness.received(wire.Submit)
        await last.server.close()


@in_loop
async def test_a_spare_at_the_address_of_the_dead_writer_is_not_mistaken_for_the_writer() -> None:
    async with owner_and_spare() as (client, owner, spare):
        await owner.kill()
        again = FakeSessionActor(owner.cluster)
        again.is_spare = True
        await again.start(owner.server.address, writes=False)
        future = client.post("room", b"1")
        await until(lambda: "it is a spare" in client.trouble, "the reason")
        reported = {client.trouble}
        before = looked(spare)
        await until(lambda: reported.add(client.trouble) or looked(spare) >= before + 2, "more look-ups")
        assert all("does not have partition 0: it is a spare" in trouble for trouble in reported), reported
        assert not again.received(wire.Submit)
        spare.take_over()
        assert (await future).epoch == spare.epoch
        await again.server.close()


@in_loop
async def test_the_same_process_is_tried_again_when_only_the_connection_was_lost() -> None:
    async with owner_and_spare() as (client, owner, spare):
        loop = asyncio.get_running_loop()
        lost_at = loop.time()
        owner.hang_up()
        assert (await client.send("room", b"1")).epoch == owner.epoch
        assert loop.time() - lost_at >= DEFAULT_LIMITS.old_route_ms / 1000, "the client waits for a spare first"
        assert not spare.received(wire.Submit)


@in_loop
async def test_late_acks_from_an_unresponsive_owner_are_ignored_after_a_takeover() -> None:
    async with owner_and_spare() as (client, owner, spare):
        old = owner.submitter
        assert old is not None
        owner.silent = True
        futures = [client.post("room", b"%d" % k) for k in range(1, 4)]
        before = looked(spare)
        await until(lambda: looked(spare) >= before + 2, "look-ups while it is silent")
        assert not old.closed, "the connection stays open until a takeover"
        spare.holding = True
        spare.take_over()
        await until(lambda: spare.received(wire.Submit), "the submission to the new owner")
        assert not owner.received(wire.Ping), "the client moves before the ping timeout"
        old.send(wire.Acked(owner.received(wire.Submit)[-1].id, owner.epoch, 3, 1, [902, 903, 904]))
        await until(lambda: old.closed, "the end of the old connection")
        assert not any(future.done() for future in futures)
        spare.release()
        assert [(ack.seq, ack.epoch) for ack in await asyncio.gather(*futures)] == [(k, spare.epoch) for k in (2, 3, 4)]


@in_loop
async def test_a_response_from_an_old_epoch_on_the_new_connection_is_ignored() -> None:
    async with owner_and_spare() as (client, owner, spare):
        spare.take_over()
        await owner.kill()
        await client.send("room", b"1")
        spare.holding = True
        future = client.post("room", b"2")
        await until(lambda: len(spare.received(wire.Submit)) == 2, "the submission")
        submit = spare.received(wire.Submit)[-1]
        assert spare.submitter is not None
        spare.submitter.send(wire.Acked(submit.id, owner.epoch, 3, 1, [903]))
        spare.submitter.send(wire.Refused(submit.id, owner.epoch, Code.DEPOSED, "old"))
        spare.release()
        assert (await future).seq == 3


@in_loop
async def test_a_hanging_connection_attempt_is_abandoned_after_a_takeover() -> None:
    accepted = asyncio.Event()
    writers = []  # A stream closes when its writer is collected.
    paused = await asyncio.start_server(lambda _, writer: writers.append(writer) or accepted.set(), "127.0.0.1", 0)
    spare = FakeSessionActor(Cluster())
    spare.is_spare = True
    spare.cluster.writers[0] = (1, "{}:{}".format(*paused.sockets[0].getsockname()))
    address = await spare.start(writes=False)
    async with Client("ann", address=address, token=TOKEN, close_timeout_s=0.0) as client:
        future = client.post("room", b"1")
        await accepted.wait()
        before = looked(spare)
        await until(lambda: looked(spare) >= before + 2, "look-ups while the attempt hangs")
        spare.take_over()
        assert (await future).epoch == spare.epoch == 2
    await spare.server.close()
    paused.close()


@in_loop
@pytest.mark.parametrize("greeting", [wire.Open(1, 9, 3, 1000), wire.Waiting(1, "it takes over", False)])
async def test_the_client_disconnects_from_an_actor_that_owns_another_partition(greeting: list[object]) -> None:
    async with owner_and_spare(partitions=2) as (client, owner, spare):
        spare.take_over()
        assert owner.submitter is not None
        owner.submitter.send(greeting)
        session = next(name for name in owner.cluster.sessions)
        assert (await client.send(session, b"1")).epoch == spare.epoch


@in_loop
async def test_the_client_stops_waiting_for_a_writer_that_is_replaced_before_it_opens() -> None:
    async with owner_and_spare() as (client, owner, spare):
        owner.wait("store-1, store-2 (unreachable)")
        await until(lambda: client.trouble, "the reason")
        assert "partition 0 does not answer yet: it waits: store-1, store-2 (unreachable)" in client.trouble
        future = client.post("room", b"1")
        before = looked(spare)
        await until(lambda: looked(spare) >= before + 2 and len(owner.received(wire.Ping)) >= 2, "a look with each ping")
        assert owner.submitter is not None
        assert not owner.submitter.closed
        spare.take_over()
        assert (await future).epoch == spare.epoch


@in_loop
async def test_a_subscriber_of_an_idle_session_sends_no_route_lookups() -> None:
    async with owner_and_spare() as (client, owner, spare), client.subscribe("room") as messages:
        assert (await anext(aiter(messages))).body == b"0"
        before = looked(owner) + looked(spare)
        await until(lambda: len(owner.received(wire.Ping)) >= 5, "pings")
        assert looked(owner) + looked(spare) == before
        owner.silent = True
        spare.take_over()
        await client.send("room", b"1")
        assert (await anext(aiter(messages))).body == b"1"
