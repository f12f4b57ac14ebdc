"""A client's submissions grow with its load, and an idle client submits at once."""

import asyncio
from functools import partial

import pytest

import fake_session_actor
from fake_session_actor import in_loop, until
from trilogue import wire
from trilogue.actors.protocol.limits import DEFAULT_LIMITS, Limits
from trilogue.actors.protocol.sequencing.sequencer import Sequencer
from trilogue.actors.protocol.sequencing.sequencer_events import LookupResultEvent, StoredSessionState
from trilogue.client.outbox.submit_pacing import Pacer

system = partial(fake_session_actor.system, sender="ann")


def sizes(actor):
    """Return the number of messages in each submission."""
    return [len(message.batch) for message in actor.received(wire.Submit)]


@in_loop
async def test_callers_that_start_at_different_times_are_batched_into_one_submission():
    async with system() as (client, actor):
        await client.send("warm-up", b"")

        async def caller(number):
            for _ in range(number):
                await asyncio.sleep(0)
            return [(await client.send(f"room-{number}", b"")).seq for _ in range(20)]

        assert await asyncio.gather(*map(caller, range(8))) == [list(range(1, 21))] * 8
        assert sizes(actor).count(8) >= 15


@in_loop
async def test_many_callers_are_divided_into_two_submissions_and_fewer_stay_in_one():
    async with system() as (client, actor):
        await client.send("warm-up", b"")
        for count in (150, 300):
            acks = await asyncio.gather(*(client.send(f"room-{count}-{k}", b"") for k in range(count)))
            assert {ack.seq for ack in acks} == {1}
        assert [size for size in sizes(actor) if size > 1] == [149, 150, 150]


@in_loop
async def test_a_program_that_posts_in_every_iteration_of_the_loop_gets_large_batches():
    async with system() as (client, actor):
        await client.send("room", b"")
        for _ in range(200):
            client.post("room", b"")
            await asyncio.sleep(0)
        await client.flush()
        assert sum(sizes(actor)) == 201
        assert len(sizes(actor)) <= 4


@in_loop
async def test_a_send_waits_for_an_unanswered_earlier_submission_only_for_the_batching_delay():
    async with system() as (client, actor):
        await client.send("room", b"")
        actor.holding = True
        clock = asyncio.get_running_loop().time
        began = clock()
        first = client.post("room", b"")
        await until(lambda: len(sizes(actor)) == 2, "the first message is submitted")
        second = asyncio.ensure_future(client.send("other", b""))
        await until(lambda: len(sizes(actor)) == 3, "the second message is submitted")
        assert DEFAULT_LIMITS.send_linger_ms <= round(1000 * (clock() - began)) < DEFAULT_LIMITS.post_linger_ms
        actor.release()
        assert [(await first).seq, (await second).seq] == [2, 1]


@pytest.mark.parametrize("urgent", [{"deadline_s": 5}, {}], ids=["deadline", "plain"])
@in_loop
async def test_only_an_urgent_message_is_submitted_before_a_backlog_of_posts_to_other_sessions(urgent):
    async with system(limits=Limits(turn_runs_max=100)) as (client, actor):
        await client.send("room", b"")
        for number in range(1_000):
            client.post(f"room-{number}", b"")
        client.post("late", b"", **urgent)
        await until(lambda: not client.waiting, "all are acked")
        sessions = [session for rows in actor.submitted()[1:] for session, _, _ in rows]
        assert sessions.index("late") == (0 if urgent else 1_000)


@in_loop
async def test_a_flood_of_posts_to_many_sessions_waits_for_one_batching_delay():
    async with system() as (client, actor):
        await client.send("room", b"")
        actor.holding = True
        client.post("room", b"")
        await until(lambda: len(sizes(actor)) == 2, "the first message is submitted")
        clock = asyncio.get_running_loop().time
        began = clock()
        for number in range(5_000):
            client.post(f"room-{number}", b"")
        await until(lambda: sum(sizes(actor)) == 5_002, "all are submitted")
        assert clock() - began < 1.5 * DEFAULT_LIMITS.post_linger_ms / 1000
        actor.release()


def test_the_batching_delay_is_bounded_even_while_messages_keep_coming():
    timers = []
    pacer = Pacer(1.0, 10.0, timers.append)
    pacer.submitted(100.0, has_waiting=False)
    pacer.responded(1, has_waiting=True)
    pacer.has_grown = True
    assert (pacer.is_ready(), pacer.delays(109.0), pacer.delays(110.0)) == (False, True, False)
    assert timers == [110.0]


def test_while_a_frame_is_in_flight_the_next_frame_is_written_only_if_it_is_full():
    sequencer = Sequencer(0, 1, DEFAULT_LIMITS)

    def submit(n, body):
        effects = sequencer.submit("client", wire.Submit(n, wire.Batch("room", "ann", "", n, 0, 0, 0, [body]), "secret"), 1)
        while effects:
            effects += sequencer.handle(LookupResultEvent(effects.pop().asked, [StoredSessionState(0, {}, True)], 1))

    assert not sequencer.is_frame_due(0)
    submit(1, b"small")
    assert (sequencer.is_frame_due(0), sequencer.is_frame_due(1)) == (True, False)
    submit(2, bytes(DEFAULT_LIMITS.frame_bytes_target))
    assert sequencer.is_frame_due(1)


def held_sends(pace_s, after_s):
    """Return for each of 20 submissions whether a send that follows it by `after_s` waits for its ack."""
    pacer = Pacer(0.025, 0.1)
    pacer.pace_s = pace_s
    held = []
    for now in range(20):
        pacer.submitted(now, has_waiting=False)
        pacer.awaited += 1
        held.append(pacer.delays(now + after_s))
    return held


def test_independent_callers_stop_waiting_for_each_other_only_while_syncs_are_slow():
    assert held_sends(pace_s=0.005, after_s=0.01) == [True] * 4 + [False] * 16
    assert all(held_sends(pace_s=0.005, after_s=0.001))
    assert all(held_sends(pace_s=0, after_s=0.01))
