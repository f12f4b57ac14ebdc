"""`post_many` has the effect of one `post` for each message, and reports all outcomes through one future."""

import asyncio
import contextlib
import copy
import gc
import itertools
import random
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from fake_session_actor import TOKEN, FakeSessionActor, in_loop, opened, system, systems, threaded_actor, until
from outbox_harness import Caller, MemoryFile, OutboxHarness
from trilogue import wire
from trilogue.actors.protocol.format.refusals import Code
from trilogue.actors.protocol.limits import OUTBOX_DISK_TRIES
from trilogue.client import (
    Client,
    ClientClosed,
    ConflictingKey,
    Forbidden,
    GivenUp,
    InvalidBatch,
    InvalidHeaders,
    InvalidKey,
    InvalidRange,
    InvalidSender,
    InvalidSession,
    Limits,
    MessageTooLarge,
    OutboxDiskFull,
    Overloaded,
    PostsFailed,
    ProofOfLoss,
    Rights,
    SessionClosed,
    Unsent,
)
from trilogue.client.outbox.bulk_input import read_messages

SMALL = Limits(outbox_messages_max=8, in_flight_messages_max=8, lanes_max=10)
GOOD = ("red", b"1")


async def failure_of(future: asyncio.Future[Any]) -> PostsFailed:
    with pytest.raises(PostsFailed) as raised:
        await future
    return raised.value


def kinds(failure: PostsFailed) -> list[Any]:
    """Return each message's seq, or the class of its error."""
    return [type(failure.errors[at]) if ack is None else ack.seq for at, ack in enumerate(failure.acks)]


def post_many(harness: OutboxHarness, *bodies: bytes, sessions: tuple[str, ...] = ("red",)) -> Caller:
    caller = Caller()
    many = read_messages([*zip(itertools.cycle(sessions), bodies)], "ann", None, None, harness.outbox.limits)
    harness.outbox.enqueue_many(harness.outbox.check_names(many), caller, now_us=1)
    harness.outbox.save()
    return caller


@in_loop
@pytest.mark.guarantee("G4")
async def test_the_acks_are_in_the_order_of_the_messages_and_equal_those_of_post() -> None:
    async with systems({"red": 2}) as (client, [actor, _]):
        for first in (3, 7):  # The second time, the sessions are known.
            before = client.post("red", b"a")
            many = client.post_many([("red", b"b"), ("blue", b"c"), ("red", b"d")])
            after = await client.send("red", b"e")
            acks = await many
            assert [ack._replace(n=0) for ack in (*acks[::2], after)] == [
                (await before)._replace(seq=first + k, n=0) for k in (1, 2, 3)
            ]
        assert (len(acks), acks[1].session, acks[-2].seq) == (3, "blue", 2)
        assert acks == [*acks] == copy.deepcopy(acks)
        assert actor.cluster.bodies("red")[2:] == [b"a", b"b", b"d", b"e"] * 2
        assert await client.post_many([]) == []
        assert (await client.post_many([GOOD], sender="eve"))[0].sender == "eve"
        assert client.waiting == 0


def test_one_submission_can_span_several_calls_and_end_inside_one() -> None:
    harness = OutboxHarness(limits=Limits(turn_runs_max=5))
    harness.log.cluster.sessions["red"] = [("bob", 0, b"")] * 10
    first = post_many(harness, b"1", b"2")
    [single] = harness.post(b"3")
    second = post_many(harness, b"4", b"5", b"6")
    assert harness.submitted() == [[b"1", b"2", b"3", b"4", b"5"], [b"6"]]
    harness.ack(0)
    assert [(ack.seq, ack.n) for ack in (*first.outcome, single.outcome)] == [(11, 1), (12, 2), (13, 3)]
    assert not second.done()
    assert harness.outbox.heads.of("red") == 15
    harness.ack(1)
    assert [(ack.seq, ack.n) for ack in second.outcome] == [(14, 4), (15, 5), (16, 6)]
    assert (harness.outbox.messages, harness.outbox.bytes) == (0, 0)


@in_loop
async def test_names_and_keys_may_have_a_subclass_of_str() -> None:
    class Name(str):
        def __str__(self):
            return "another text"

    async with system() as (client, actor):
        await client.post_many([(Name("red"), b"1")], keys=[Name("k")])
        assert actor.cluster.keys == {("red", "k"): 1}


@in_loop
async def test_bodies_are_copied_even_if_a_generator_reuses_its_buffer() -> None:
    buffer = bytearray(b"0")

    def messages() -> Iterator[tuple[str, Any]]:
        for digit in b"123":
            buffer[0] = digit
            yield "red", buffer

    async with system() as (client, actor):
        futures = [client.post_many(messages()), client.post_many([("red", memoryview(buffer))])]
        buffer[0] = 0
        await asyncio.gather(*futures)
        assert actor.cluster.bodies("red") == [b"1", b"2", b"3", b"3"]


@in_loop
@pytest.mark.guarantee("G5", "G8")
async def test_keys_and_headers_apply_by_position_and_a_refusal_spares_the_other_messages() -> None:
    async with system() as (client, actor):
        await client.post_many([GOOD, GOOD], keys=["a", "b"], headers=[None, {"x": "1"}])
        await client.post_many([GOOD], headers={"y": "2"})
        assert [submit.batch.headers for submit in actor.received(wire.Submit)] == [
            [b"", b"\x81\xa1x\xa11"],
            [b"\x81\xa1y\xa12"],
        ]
        failure = await failure_of(client.post_many([GOOD, ("red", b"other"), ("red", b"new")], keys=["a", "b", None]))
        assert kinds(failure) == [1, ConflictingKey, 4]
        assert [ack and ack.duplicate for ack in failure.acks] == [True, None, False]
        assert "1 of 3 messages got no ack" in str(failure)
        assert "messages[1], with ConflictingKey" in str(failure)
        assert kinds(copy.deepcopy(failure)) == kinds(failure)


@in_loop
async def test_a_refusal_that_nobody_awaits_is_raised_by_flush_and_not_logged(caplog: pytest.LogCaptureFixture) -> None:
    async with system() as (client, actor):
        actor.refuse = lambda session, *_: (Code.CLOSED, "closed", 0) if session == "blue" else None
        client.post_many([GOOD, ("blue", b"2")])
        with pytest.raises(SessionClosed):
            await client.flush()
    gc.collect()
    assert not caplog.text


BAD_CALLS = [
    ([GOOD, ("red", "text")], {}, TypeError, r"messages\[1\]: a body must be bytes"),
    ([GOOD, GOOD, ("red",)], {}, TypeError, r"messages\[2\]: pass a pair"),
    (GOOD, {}, TypeError, r"messages\[0\]: pass a pair"),
    ([GOOD, {"session": "red", "body": b"1"}], {}, TypeError, r"messages\[1\]: pass a pair"),
    (("ab", b"1"), {}, TypeError, r"messages\[0\]: pass a pair"),
    ({"red": b"1"}, {}, TypeError, "not dict"),
    ([GOOD, ("", b"")], {}, InvalidSession, r"messages\[1\]"),
    ([GOOD, ([], b"")], {}, InvalidSession, r"messages\[1\]"),
    ([GOOD, ("$trilogue/x", b"")], {}, InvalidSession, r"messages\[1\]"),
    ([GOOD, ("red", bytes(SMALL.body_bytes_max + 1))], {}, MessageTooLarge, r"messages\[1\]"),
    ([GOOD, ("red", bytes(SMALL.body_bytes_max))], {"headers": {"a": "b"}}, MessageTooLarge, r"messages\[1\]"),
    ([GOOD, GOOD], {"keys": ["a", ""]}, InvalidKey, r"messages\[1\]"),
    ([GOOD, GOOD], {"keys": "ab"}, InvalidKey, "must be a list"),
    ([GOOD, GOOD], {"keys": ["a"]}, InvalidKey, "1 items, not 2"),
    ([GOOD, GOOD], {"headers": [None, {"a": 1}]}, InvalidHeaders, r"messages\[1\]"),
    ([GOOD, GOOD], {"headers": [None]}, InvalidHeaders, "1 items, not 2"),
    ([GOOD], {"sender": ""}, InvalidSender, "empty"),
    ([GOOD], {"deadline_s": 0}, InvalidRange, "deadline_s"),
    ([GOOD] * 9, {}, InvalidBatch, "more than 8 messages"),
    (itertools.repeat(GOOD), {}, InvalidBatch, "more than 8 messages"),
]


def test_bad_input_is_named_and_enqueues_nothing() -> None:
    async def check_async(address: str) -> None:
        async with Client("ann", address=address, token=TOKEN, limits=SMALL) as client:
            check(client)

    def check(client: Any) -> None:
        for messages, options, error, text in BAD_CALLS:
            with pytest.raises(error, match=text):
                client.post_many(messages, **options)
            assert client.waiting == 0

    with threaded_actor() as actor, opened(actor, limits=SMALL) as client:
        client.send(*GOOD)
        check(client)
        asyncio.run(check_async(actor.server.address))
        assert actor.cluster.bodies("red") == [b"1"]


def test_a_forbidden_or_stopped_session_refuses_the_whole_call() -> None:
    harness = OutboxHarness()
    harness.outbox.rights = lambda: Rights("ann", write=("red",))
    with pytest.raises(Forbidden, match=r"messages\[1\]"):
        post_many(harness, b"1", b"2", sessions=("red", "blue"))
    harness.outbox.rights = lambda: None
    post_many(harness, b"1")
    harness.serve()
    harness.log.cluster.sessions.clear()
    caller = post_many(harness, b"1", b"2")
    harness.serve()
    assert kinds(caller.outcome) == [ProofOfLoss, ProofOfLoss]
    with pytest.raises(ProofOfLoss, match=r"messages\[0\]"):
        post_many(harness, b"1", b"2", sessions=("blue", "red"))
    assert harness.outbox.messages == 0


@in_loop
async def test_more_bytes_than_the_outbox_holds_are_an_invalid_call() -> None:
    large = ("red", bytes(2 << 20))
    async with system() as (client, _):
        for messages in ([large] * 32, itertools.repeat(large)):
            with pytest.raises(InvalidBatch, match="outbox_bytes_max"):
                client.post_many(messages)


@in_loop
async def test_after_a_full_outbox_drain_waits_until_the_call_fits() -> None:
    async with system(limits=SMALL) as (client, actor):
        actor.holding = True
        client.post_many([GOOD] * 2)
        with pytest.raises(Overloaded, match="enqueued nothing"):
            client.post_many([GOOD] * 7)
        assert client.waiting == 2
        draining = asyncio.create_task(client.drain())
        await until(lambda: actor.received(wire.Submit), "the submission")
        assert not draining.done()
        actor.release()
        await draining
        last = client.post_many([GOOD] * 7)
        await client.drain()
        assert client.waiting == 7, "a later drain needs room for only one message"
        assert (await last)[-1].seq == 9


@in_loop
async def test_emptying_the_cache_of_names_in_the_middle_of_a_call_loses_nothing() -> None:
    async with systems({}, limits=SMALL) as (client, [actor, _]):
        for start in range(0, 40, 4):
            names = [f"room-{k}" for k in range(start, start + 8)]
            assert [ack.session for ack in await client.post_many([(name, b"") for name in names])] == names
        assert sum(map(len, actor.cluster.sessions.values())) == 80


@in_loop
@pytest.mark.guarantee("G8")
async def test_a_deadline_says_of_each_message_whether_it_may_be_stored() -> None:
    async with systems({}, limits=Limits(settle_ms=10), close_timeout_s=0) as (client, actors):
        acks = await client.post_many([(f"room-{k}", b"") for k in range(8)])
        silent, waiting = (actor.submitted()[0][0][0] for actor in actors)
        actors[0].holding = True
        actors[1].wait("for a test")
        await until(lambda: client.trouble, "the partition's closing")
        future = client.post_many([(silent, b"1"), (waiting, b"2"), (silent, b"3")], deadline_s=0.05)
        failure = await failure_of(future)
        assert [error.may_be_stored for error in failure.errors.values()] == [True, False, True]
        actors[0].release()
        actors[1].open()
        await until(lambda: not client.waiting, "the late outcomes")
        assert (len(acks), actors[0].cluster.bodies(waiting)) == (8, [b""])


@in_loop
async def test_cancel_gives_up_all_messages_or_none_and_cancelling_the_future_none() -> None:
    async with system() as (client, actor):
        client.post_many([GOOD, GOOD]).cancel()
        unsent = client.post_many([("red", b"no"), ("blue", b"no")])
        assert [client.cancel(unsent), client.cancel(unsent)] == [True, True]
        assert kinds(await failure_of(unsent)) == [GivenUp, GivenUp]
        await until(lambda: not client.waiting, "the outcomes")
        assert actor.cluster.sessions.keys() == {"red"}
    async with system(limits=Limits(in_flight_messages_max=1)) as (client, actor):
        actor.holding = True
        partly_sent = client.post_many([GOOD, ("blue", b"2")])
        await until(lambda: actor.received(wire.Submit), "the first submission")
        assert not client.cancel(partly_sent)
        actor.release()
        assert len(await partly_sent) == 2


@in_loop
async def test_closing_reports_the_messages_that_are_left(caplog: pytest.LogCaptureFixture) -> None:
    async with system(close_timeout_s=0, limits=Limits(turn_runs_max=1)) as (client, actor):
        actor.refuse = lambda session, *_: (Code.OVERLOADED, "later", 0) if session == "blue" else None
        future = client.post_many([GOOD, ("blue", b"2")])
        client.post_many([("blue", b"3")])
        await until(lambda: client.waiting == 2, "the first ack")
        with pytest.raises(Unsent):
            await client.close()
        assert kinds(await failure_of(future)) == [1, Unsent]
        with pytest.raises(ClientClosed):
            client.post_many([GOOD])
    gc.collect()
    assert "never retrieved" not in caplog.text


def test_a_full_disk_refuses_the_unsaved_end_of_a_call() -> None:
    outbox = (file := MemoryFile()).open(Limits(outbox_commit_bytes_max=1024))
    harness = OutboxHarness(outbox)
    caller = post_many(harness, bytes(2000), bytes(2000), b"3")
    file.commit()
    for _ in range(OUTBOX_DISK_TRIES):
        file.commit(OutboxDiskFull("full"))
        outbox.retry()
    harness.serve()
    assert kinds(caller.outcome) == [1, OutboxDiskFull, OutboxDiskFull]


def test_a_restore_fails_the_pending_messages_as_those_of_post() -> None:
    harness = OutboxHarness(limits=Limits(in_flight_messages_max=1))
    harness.flow.was_restored = True
    caller = post_many(harness, b"1", b"2", b"3")
    harness.submitted()
    harness.ack()
    harness.log.cluster.sessions.clear()
    for _ in range(3):
        harness.submitted()
        harness.ack()
    assert kinds(caller.outcome) == [1, ProofOfLoss, ProofOfLoss]


def test_the_sync_client_keeps_the_order_and_counts_each_message() -> None:
    with threaded_actor() as actor, opened(actor, limits=SMALL) as client:
        actor.holding = True
        client.post("red", b"a")
        many = client.post_many(("red", body) for body in (b"b", b"c", b"d"))
        client.post("red", b"e")
        assert client.waiting == 5
        with pytest.raises(Overloaded):
            client.post_many([GOOD] * 4)
        actor.in_its_thread(actor.release)
        client.drain()
        assert [ack.seq for ack in client.post_many([GOOD] * 4, deadline_s=600).result()] == [6, 7, 8, 9]
        assert [ack.seq for ack in many.result()] == [2, 3, 4]
        assert client.post_many([]).result() == []
        assert actor.cluster.bodies("red")[:5] == [b"a", b"b", b"c", b"d", b"e"]


@in_loop
@pytest.mark.guarantee("G4", "G5", "G10")
@pytest.mark.parametrize("seed", range(6))
async def test_random_calls_match_a_model_through_refusals_reconnects_and_restarts(seed: int, tmp_path: Path) -> None:
    """The model is a list for each session. A message whose body ends in "!" is permanently refused."""
    rng = random.Random(seed)
    model: dict[str, list[bytes]] = {f"room-{k}": [] for k in range(5)}
    calls: list[tuple[asyncio.Future[Any], list[tuple[str, int | None]]]] = []
    numbers = itertools.count()

    def message() -> tuple[str, bytes, int | None]:
        session = rng.choice([*model])
        body = b"%d" % next(numbers) + (b"!" if rng.random() < 0.04 else b"")
        if body.endswith(b"!"):
            return session, body, None
        model[session].append(body)
        return session, body, len(model[session])

    def refuse(actor: FakeSessionActor, _: str, __: str, n: int) -> tuple[int, str, int] | None:
        [body] = (body for _, own_n, body in actor.submitted()[-1] if own_n == n)
        return (Code.CLOSED, "refused", 0) if body.endswith(b"!") else None

    async with systems({}) as (_, actors):
        limits = Limits(run_messages_max=128, in_flight_messages_max=rng.choice([7, 1000]))
        address = ",".join(actor.server.address for actor in actors)
        for is_last in (False, False, True):
            for actor in actors:
                actor.refuse = partial(refuse, actor)
                actor.release()
            client = Client("ann", outbox=tmp_path / "a.db", address=address, token=TOKEN, limits=limits, close_timeout_s=0)
            async with contextlib.AsyncExitStack() as stack:
                stack.enter_context(contextlib.suppress(SessionClosed))  # Closing reports the refusals.
                await stack.enter_async_context(client)
                for _ in range(10):
                    messages = [message() for _ in range(rng.randrange(12))]
                    pairs = [(session, body) for session, body, _ in messages]
                    future = client.post_many(rng.choice([list, iter])(pairs), headers=rng.choice([None, None, {"a": "b"}]))
                    calls.append((future, [(session, seq) for session, _, seq in messages]))
                    client.post(*message()[:2]).cancel()
                    actor = rng.choice(actors)
                    actor.holding = rng.random() < 0.3
                    rng.choice([actor.hang_up, actor.release, actor.release])()
                    await client.saved()
                if is_last:
                    for actor in actors:
                        actor.release()
                    await until(lambda client=client: not client.waiting, "all outcomes")
        assert {name: actors[0].cluster.bodies(name) for name in model} == model
    for at, (future, expected) in enumerate(calls):
        failure = future.exception()
        acks, errors = (failure.acks, failure.errors) if isinstance(failure, PostsFailed) else (future.result(), {})
        assert [*errors] == [position for position, ack in enumerate(acks) if ack is None]
        for position, (ack, (session, seq)) in enumerate(zip(acks, expected, strict=True)):
            if at < 20 and isinstance(errors.get(position), ClientClosed):
                continue  # The next client has sent it.
            assert isinstance(errors[position], SessionClosed) if seq is None else (ack.session, ack.seq) == (session, seq)
