"""Atomic batches (`send_batch`) and deletions (`delete`)."""

import asyncio
import copy
import itertools
from typing import Any

import msgspec
import pytest

from in_process_system import TOKEN, System, in_system
from raw_messages import received
from trilogue import wire
from trilogue.actors.protocol.errors import ProtocolError
from trilogue.actors.protocol.sequencing.mutations import APPEND, Mutation, mutation_of
from trilogue.actors.replication.replicated_log import ReplicatedLog
from trilogue.actors.session.mutation_requests import MutationRequests
from trilogue.client import (
    DEFAULT_LIMITS,
    Client,
    ConflictingKey,
    Forbidden,
    InvalidBatch,
    InvalidHeaders,
    InvalidKey,
    InvalidRange,
    InvalidSession,
    Limits,
    MessageTooLarge,
    Prefix,
    Rights,
    SessionClosed,
    Unavailable,
    UnexpectedSeq,
    new_token,
)
from trilogue.client.client import parts_of

pytestmark = pytest.mark.quick

ABC = [b"a", b"b", b"c"]
IMPATIENT = Limits(request_timeout_ms=1_000)


def outcomes(acks: list[Any]) -> list[tuple[int, bool]]:
    return [(ack.seq, ack.duplicate) for ack in acks]


async def close(system: System, session: str) -> None:
    await parts_of(system.client).mutations.once(Mutation(session, APPEND, closes=True), "alice")


@in_system
@pytest.mark.guarantee("G19")
async def test_each_of_several_concurrent_batches_gets_consecutive_seqs(system: System) -> None:
    """The acks match the stored messages."""
    batches = [[b"%d.%d" % (number, k) for k in range(number)] for number in range(1, 9)]
    results = await asyncio.gather(*(system.client.send_batch("s", bodies) for bodies in batches))
    stored = await system.client.history("s")
    for bodies, acks in zip(batches, results, strict=True):
        messages = stored[acks[0].seq - 1 :][: len(bodies)]
        assert [one.body for one in messages] == bodies
        assert [ack[:5] for ack in acks] == [one[:5] for one in messages]
        assert {(ack.copies, ack.epoch, ack.duplicate) for ack in acks} == {(1, 1, False)}


@in_system
@pytest.mark.guarantee("G19")
async def test_only_one_of_several_concurrent_batches_with_the_same_expected_seq_is_stored(system: System) -> None:
    results = await asyncio.gather(*(system.client.send_batch("s", ABC, expected_seq=0) for _ in "xyz"), return_exceptions=True)
    refusals = [copy.copy(one) for one in results if isinstance(one, UnexpectedSeq)]
    assert [(one.session, one.expected_seq, one.last_seq) for one in refusals] == [("s", 0, 3)] * 2
    with pytest.raises(UnexpectedSeq, match="ends at seq 3, not at 4"):
        await system.client.send_batch("s", ABC, expected_seq=4, key="k")
    assert outcomes(await system.client.send_batch("s", [b"d"], expected_seq=3, key="k")) == [(4, False)]
    assert await system.bodies("s") == [*ABC, b"d"]


@pytest.mark.parametrize("key", [None, "k"])
@in_system
@pytest.mark.guarantee("G19")
async def test_a_batch_resent_after_a_lost_response_gets_the_same_seqs(system: System, key: str | None) -> None:
    async with system.new_client(IMPATIENT) as client:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(MutationRequests, "_respond", lambda *_: None)
            with pytest.raises(Unavailable, match="may be stored"):
                await client.send_batch("s", ABC, expected_seq=0, key=key)
        await client.send_batch("s", [b"d"])
        repeater = client if key is None else system.client
        assert outcomes(await repeater.send_batch("s", ABC, expected_seq=0, key=key)) == [(1, True), (2, True), (3, True)]
        assert outcomes(await client.send_batch("s", ABC)) == [(5, False), (6, False), (7, False)]


@in_system
@pytest.mark.guarantee("G19")
async def test_the_key_of_a_batch_stays_valid_until_the_session_is_deleted(system: System) -> None:
    """Edits, trims and closing the session do not affect the key."""
    client, repeated = system.client, [(1, True), (2, True), (3, True)]
    await client.send_batch("s", ABC, key="k")
    await client.replace("s", 1, b"x")
    await client.erase("s", 2)
    for other in (ABC[:2], [*ABC, b"d"], [b"a", b"b", b"x"], [b"x", b"b", b"c"]):
        with pytest.raises(ConflictingKey):
            await client.send_batch("s", other, key="k")
    assert outcomes(await client.send_batch("s", ABC, key="k")) == repeated
    await client.trim("s", before=3)
    await close(system, "s")
    assert outcomes(await client.send_batch("s", ABC, key="k")) == repeated
    with pytest.raises(SessionClosed):
        await client.send_batch("s", ABC)
    await client.delete("s")
    for is_repeat in (False, True):
        [ack] = await client.send_batch("s", [b"new"], key="k", expected_seq=3)
        assert (ack[:5], ack.duplicate) == ((await client.history("s", last=1))[0][:5], is_repeat)


@in_system
@pytest.mark.guarantee("G4")
async def test_batches_and_deletions_are_ordered_after_earlier_posts(system: System) -> None:
    client = system.client
    posted = [client.post("s", body) for body in ABC]
    assert outcomes(await client.send_batch("s", [b"d"], expected_seq=3)) == [(4, False)]
    posted.append(client.post("s", b"e"))
    assert await client.delete("s")
    assert ([future.result().seq for future in posted], await system.bodies("s")) == ([1, 2, 3, 5], [])


@in_system
async def test_headers_can_be_given_for_the_whole_batch_or_per_message(system: System) -> None:
    await system.client.send_batch("s", ABC[:2], headers={"k": "v"})
    await system.client.send_batch("s", ABC, headers=[None, {"k": "1"}, {}])
    wanted = [{"k": "v"}, {"k": "v"}, {}, {"k": "1"}, {}]
    assert [one.headers for one in await system.client.history("s")] == wanted


@in_system
async def test_an_invalid_batch_is_refused(system: System) -> None:
    """A batch that is exactly at the size or count limit is stored."""
    client, half = system.client, bytes(DEFAULT_LIMITS.body_bytes_max // 2 - 16)
    for error, session, bodies, options in (
        (InvalidBatch, "s", [], {}),
        (InvalidBatch, "s", itertools.repeat(b""), {}),
        (MessageTooLarge, "s", [half, half + b"x"], {}),
        (TypeError, "s", b"abc", {}),
        (TypeError, "s", [b"a", "b"], {}),
        (InvalidSession, "$trilogue/s", ABC, {}),
        (InvalidRange, "s", ABC, {"expected_seq": -1}),
        (InvalidRange, "s", ABC, {"expected_seq": False}),
        (InvalidKey, "s", ABC, {"key": ""}),
        (InvalidHeaders, "s", ABC, {"headers": [{}]}),
    ):
        with pytest.raises(error):
            await client.send_batch(session, bodies, **options)
    for bodies in ([half, half], [b""] * 1_000):
        assert await client.send_batch("s", bodies, key=str(len(bodies))) != []
        assert (await client.send_batch("s", bodies, key=str(len(bodies))))[-1].duplicate
    assert await system.bodies("s") == [half, half, *[b""] * 1_000]


@pytest.mark.parametrize(
    "change", [{"n": 2}, {"action": 3}, {"body": b""}, {"closes": True}, {"batch": [b"a"]}, {"batch": [[b"a", b"x"]]},
               {"batch": [[b"", b""]] * 1_001}, {"batch": [[bytes(1 << 20), b""]] * 2}],
)  # fmt: skip
def test_a_malformed_batch_is_a_protocol_error(change: dict[str, Any]) -> None:
    valid = Mutation("s", APPEND, f"ann/e90c{'0' * 28}", 1, batch=[(b"a", b"")])
    assert mutation_of(received(wire.Relay(valid)).mutation, DEFAULT_LIMITS) == valid
    with pytest.raises((ProtocolError, msgspec.ValidationError)):
        mutation_of(received(wire.Relay(valid._replace(**change))).mutation, DEFAULT_LIMITS)


@in_system
async def test_a_writer_refuses_a_wrong_expected_seq_only_after_checking_that_it_is_still_the_writer(system: System) -> None:
    """If the writer may have been replaced, the caller gets `Unavailable` instead."""

    async def unconfirmed(_: ReplicatedLog) -> None:
        raise Unavailable("there is a newer writer")

    async with system.new_client(IMPATIENT) as client:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(ReplicatedLog, "confirm_epoch", unconfirmed)
            with pytest.raises(Unavailable):
                await client.send_batch("s", ABC, expected_seq=5)


@in_system
async def test_batches_need_the_write_right_and_deletions_need_the_trim_right(system: System) -> None:
    token = new_token(TOKEN, Rights("bob", write=[Prefix("b")], trim=["b2"]))
    async with Client(address=",".join(system.known.addresses), token=token) as bob:
        for session in ("b1", "b2"):
            await bob.send_batch(session, ABC, sender="bob")
        for call in (bob.send_batch("s", ABC, sender="bob"), bob.send_batch("b1", ABC, sender="ann"), bob.delete("b1")):
            with pytest.raises(Forbidden):
                await call
        assert await bob.delete("b2")
    assert [await system.bodies(session) for session in ("s", "b1", "b2")] == [[], ABC, []]


@in_system
async def test_a_deleted_session_is_empty_and_accepts_new_messages(system: System) -> None:
    """This holds even if it was closed. Its seqs continue where they ended."""
    client = system.client
    assert not await client.delete("s")
    await client.send_batch("s", ABC)
    await close(system, "s")
    with pytest.raises(UnexpectedSeq, match="ends at seq 3"):
        await client.delete("s", expected_seq=2)
    assert [await client.delete("s", expected_seq=3), await client.delete("s"), await system.bodies("s")] == [True, False, []]
    assert (await client.send("s", b"d")).seq == 4
    for hidden in ("$trilogue/s", "~read/alice"):
        with pytest.raises(InvalidSession):
            await client.delete(hidden)
