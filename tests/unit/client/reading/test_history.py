"""History, heads and subscriptions are in order, have no gaps, and include every acked message."""

import asyncio
import gc
from typing import Any
from unittest.mock import ANY

import pytest

from fake_session_actor import in_loop, page_of, system, until
from trilogue import wire
from trilogue.actors.protocol.format.refusals import Code
from trilogue.actors.protocol.limits import WINDOW_MESSAGES, tuned
from trilogue.client import (
    ClientClosed,
    InvalidRange,
    InvalidSession,
    Limits,
    ProtocolError,
    Unavailable,
    UsageError,
)
from trilogue.client.outbox.heads import Heads


def numbers(messages: list[Any]) -> list[int]:
    assert all(message.body == b"%d" % message.seq for message in messages)
    return [message.seq for message in messages]


def test_the_last_seq_cache_keeps_the_highest_seq_for_a_bounded_number_of_sessions() -> None:
    heads = Heads(sessions_max=8)
    for k in range(100):
        heads.note(f"room-{k}", 5)
        heads.note(f"room-{k}", 3)
    assert [heads.of(f"room-{k}") for k in range(96, 100)] == [5, 5, 5, 5]
    assert sum(heads.of(f"room-{k}") > 0 for k in range(100)) <= 9


@in_loop
async def test_history_fetches_pages_until_the_limit_or_the_end() -> None:
    async with system(25) as (client, actor):
        actor.page_messages = 7
        assert numbers(await client.history("room")) == list(range(1, 26))
        assert numbers(await client.history("room", after=10, limit=9)) == list(range(11, 20))
        assert numbers(await client.history("room", last=3)) == [23, 24, 25]
        assert numbers(await client.history("room", last=20)) == list(range(6, 26))
        assert numbers(await client.history("room", last=100)) == list(range(1, 26))
        assert await client.history("room", after=25) == []
        assert await client.history("an empty room") == await client.history("an empty room", last=5) == []
        message = (await client.history("room", limit=1))[0]
        assert (message.sender, message.unique_key) == ("ann", "room_1")


@in_loop
async def test_history_without_a_limit_returns_everything_up_to_the_head_at_the_call() -> None:
    async with system(1_500) as (client, actor):
        actor.page_messages = 400
        assert numbers(await client.history("room")) == list(range(1, 1_501))
        assert numbers(await client.history("room", after=1_200)) == list(range(1_201, 1_501))
        assert await client.history("room", after=2_000) == []


@in_loop
@pytest.mark.parametrize("limits", [tuned(returned_items_max=20), tuned(returned_bytes_max=40)], ids=["count", "size"])
async def test_history_without_a_limit_raises_beyond_its_bounds(limits: Limits) -> None:
    async with system(25, limits=limits) as (client, actor):
        actor.page_messages = 7
        with pytest.raises(InvalidRange, match=r"25 messages of session 'room'.*last=.*limit="):
            await client.history("room")
        assert numbers(await client.history("room", after=5)) == list(range(6, 26))
        assert numbers(await client.history("room", limit=20)) == list(range(1, 21))


@in_loop
@pytest.mark.guarantee("G7")
async def test_a_page_with_a_gap_is_requested_again_and_never_returned() -> None:
    async with system(5) as (client, actor):
        whole = actor.runs
        pages = [lambda *asked: [run for run in whole(*asked) if run[4] != 3], lambda *asked: [], whole]
        actor.runs = lambda *asked: pages.pop(0)(*asked)  # type: ignore[method-assign]
        assert numbers(await client.history("room")) == [1, 2, 3, 4, 5]
        assert pages == []


@in_loop
async def test_invalid_ranges_are_refused() -> None:
    async with system(5) as (client, actor):
        absurd: list[dict[str, Any]] = [
            {"after": -1}, {"after": 2**63}, {"after": 1.5}, {"after": "1"}, {"after": True}, {"limit": 0}, {"limit": -5},
            {"limit": 1_000_001}, {"limit": 2.0}, {"last": 0}, {"last": -1}, {"last": False}, {"last": 5, "after": 1},
        ]  # fmt: skip
        for asked in absurd:
            with pytest.raises(InvalidRange):
                await client.history("room", **asked)
        for after in (-1, 1.5, True):
            with pytest.raises(InvalidRange):
                client.subscribe("room", after=after)  # type: ignore[arg-type]
        for session in ("", "x" * 256):
            with pytest.raises(InvalidSession):
                await client.history(session)
            with pytest.raises(InvalidSession):
                client.subscribe(session)
        with pytest.raises(UsageError, match=r"heads\(\['room'\]\)"):
            await client.heads("room")
        assert not actor.received(wire.History)


@in_loop
async def test_last_seqs_of_many_sessions_are_requested_in_chunks() -> None:
    async with system(5, limits=Limits(heads_sessions_max=2)) as (client, actor):
        await client.send("hall", b"1")
        assert await client.heads(["room", "hall", "nowhere", "room"]) == {"room": 5, "hall": 1, "nowhere": 0}
        assert len(actor.received(wire.Heads)) == 2
        assert await client.heads([]) == {}


@in_loop
async def test_the_client_requests_a_head_again_if_the_reported_head_is_below_an_acked_seq() -> None:
    async with system(5) as (client, actor):
        assert (await client.send("room", b"6")).seq == 6
        behind = [4, 5]
        actor.answer_head = lambda session, head: behind.pop() if behind else head
        assert await client.heads(["room"]) == {"room": 6}
        behind = [5]
        assert numbers(await client.history("room", last=1)) == [6]
        assert behind == []


@in_loop
async def test_a_transient_refusal_is_retried_and_a_permanent_one_raises() -> None:
    async with system(2) as (client, actor):
        actor.refuse_requests = [(Code.UNAVAILABLE, "busy"), (Code.NOT_HERE, "elsewhere")]
        assert numbers(await client.history("room")) == [1, 2]
        actor.refuse_requests = [(Code.INVALID_RANGE, "too far")]
        with pytest.raises(InvalidRange, match="too far"):
            await client.history("room")


@in_loop
async def test_a_request_that_times_out_reports_the_reason() -> None:
    async with system(2, limits=Limits(request_timeout_ms=50)) as (client, actor):
        actor.waiting_text = "store-3 is missing"
        actor.hang_up()
        with pytest.raises(Unavailable, match="store-3 is missing"):
            await client.history("room")


@in_loop
async def test_closing_the_client_fails_a_pending_request_immediately() -> None:
    async with system(2) as (client, actor):
        actor.waiting_text = "store-3 is missing"
        waiting = asyncio.create_task(client.history("room"))
        await until(lambda: "store-3 is missing" in client.trouble, "the reason")
        began = asyncio.get_running_loop().time()
        await client.close()
        with pytest.raises(ClientClosed):
            await waiting
        assert asyncio.get_running_loop().time() - began < 1.0


@in_loop
@pytest.mark.guarantee("G7")
async def test_a_subscription_delivers_history_and_then_new_messages() -> None:
    async with system(3) as (client, _):
        seen: list[int] = []
        async with client.subscribe("room", after=1) as messages:
            await client.send("room", b"4")
            async for message in messages:
                seen.append(message.seq)
                if message.seq == 4:
                    break
        assert seen == [2, 3, 4]


@in_loop
async def test_a_subscription_without_a_start_seq_delivers_only_new_messages() -> None:
    async with system(3) as (client, _):
        async with client.subscribe("room", after=None) as messages:
            await client.send("room", b"4")
            assert (await anext(messages)).seq == 4
        seen = []
        async for message in client.subscribe("room", after=2):
            seen.append(message.seq)
            if len(seen) == 2:
                break
        assert seen == [3, 4]


@in_loop
@pytest.mark.guarantee("G7")
async def test_messages_delivered_before_the_subscribe_response_are_not_lost() -> None:
    async with system(3) as (client, actor):
        actor.answer_head = lambda session, head: head - 1  # Simulates a message stored while the response is in flight.
        async with client.subscribe("room", after=None) as messages:
            assert (await anext(messages)).seq == 3


@in_loop
async def test_a_slow_reader_holds_a_bounded_number_of_messages_and_gets_all() -> None:
    head = 3 * WINDOW_MESSAGES
    async with system(head) as (client, actor):
        async with client.subscribe("room") as messages:
            first = await anext(messages)
            [(_, at)] = actor.subscriptions.values()
            assert at <= WINDOW_MESSAGES, "no more than the credit was sent"
            seen = [first, *[await anext(messages) for _ in range(head - 1)]]
            assert numbers(seen) == list(range(1, head + 1))
        await until(lambda: not actor.subscriptions, "the end of the subscription there")


@in_loop
@pytest.mark.guarantee("G7")
async def test_a_subscription_resumes_without_a_gap_after_a_lost_connection() -> None:
    async with system(3) as (client, actor), client.subscribe("room") as messages:
        assert numbers([await anext(messages) for _ in range(3)]) == [1, 2, 3]
        actor.hang_up()
        await client.send("room", b"4")
        assert (await anext(messages)).seq == 4
        assert actor.received(wire.Subscribe)[-1].places == [("room", 3)], "it resumes after the last received seq"


@in_loop
@pytest.mark.guarantee("G7")
async def test_a_subscription_drops_duplicates_and_fetches_missing_messages() -> None:
    async with system(9) as (client, actor), client.subscribe("room", after=9) as messages:
        entry = actor.cluster.sessions["room"][0]
        actor.cluster.sessions["room"] += [(entry[0], n, b"%d" % n) for n in range(10, 15)]
        [((number, _), (connection, _))] = actor.subscriptions.items()
        runs = {run[4]: run for run in actor.runs("room", 9, 5)}
        for seqs in ([12, 13], [13], [12], [10], [10], [14]):
            connection.send(wire.Deliver([number], page_of([runs[seq] for seq in seqs])))
        assert numbers([await anext(messages) for _ in range(5)]) == [10, 11, 12, 13, 14]
        assert actor.received(wire.History)[0] == wire.History("room", 10, 1, id=ANY), "only the gap is requested"


@in_loop
async def test_a_subscription_ended_by_the_server_is_renewed_unless_the_error_is_permanent() -> None:
    async with system(1) as (client, actor), client.subscribe("room") as messages:
        assert (await anext(messages)).seq == 1
        for code in (Code.OVERLOADED, Code.NOT_HERE):
            [((number, _), (connection, _))] = actor.subscriptions.items()
            actor.subscriptions.clear()
            connection.send(wire.Ended(number, code, "for now"))
            await until(lambda: actor.subscriptions, "a new subscription")
        [((number, _), (connection, _))] = actor.subscriptions.items()
        connection.send(wire.Ended(number, Code.INVALID_RANGE, "permanent"))
        with pytest.raises(InvalidRange, match="permanent"):
            await anext(messages)


@in_loop
async def test_a_permanently_refused_subscription_raises_the_refusal() -> None:
    async with system(1) as (client, actor):
        actor.refuse_requests = [(Code.OVERLOADED, "later"), (Code.MALFORMED, "never")]
        with pytest.raises(ProtocolError, match="never"):
            await anext(client.subscribe("room"))


@in_loop
async def test_closing_a_subscription_ends_its_iteration_normally() -> None:
    """Closing the client makes the iteration raise `ClientClosed` instead."""
    async with system(1) as (client, actor):
        closed = client.subscribe("room")
        await anext(closed)
        await closed.aclose()
        await closed.aclose()
        assert [message async for message in closed] == []
        orphan = client.subscribe("room", after=1)
        waiting = asyncio.create_task(anext(orphan))  # type: ignore[arg-type]
        await until(lambda: actor.subscriptions, "the subscription")
    with pytest.raises(ClientClosed):
        await waiting


@in_loop
async def test_a_garbage_collected_subscription_unsubscribes() -> None:
    async with system(1) as (client, actor):
        messages = client.subscribe("room")
        await anext(messages)
        await until(lambda: actor.subscriptions, "the subscription")
        del messages
        gc.collect()
        await until(lambda: not actor.subscriptions, "its end")
