"""An `Inbox` delivers seqs 1, 2, 3, … regardless of the order in which runs arrive."""

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from trilogue.actors.protocol.messages import Message
from trilogue.client.reading.subscriptions import Inbox

OUTBOX_ID = "0" * 32


def run_of(first_seq: int, count: int) -> list[Message]:
    numbers = range(first_seq, first_seq + count)
    return [Message("room", seq, "alice", f"alice/{OUTBOX_ID}", seq, str(seq).encode(), 1, 5) for seq in numbers]


def seqs(messages: list[Message]) -> list[int]:
    assert all(message.body == str(message.seq).encode() for message in messages), "a body has the wrong seq"
    return [message.seq for message in messages]


@st.composite
def deliveries(draw: st.DrawFn) -> tuple[int, int, list[list[Message]]]:
    """Draw (after, head, runs): a session of `head` messages, split into overlapping runs and shuffled."""
    head = draw(st.integers(1, 40))
    runs: list[list[Message]] = []
    for _ in range(draw(st.integers(1, 3))):
        at = 1
        while at <= head:
            count = draw(st.integers(1, head - at + 1))
            runs.append(run_of(at, count))
            at += count
    random.Random(draw(st.integers())).shuffle(runs)
    return draw(st.integers(0, head)), head, runs


@given(deliveries())
@pytest.mark.guarantee("G7")
def test_shuffled_and_duplicated_runs_are_delivered_once_in_order(delivery: tuple[int, int, list[list[Message]]]) -> None:
    after, head, runs = delivery
    inbox = Inbox(after, 1000)
    handed_on = seqs([message for run in runs for message in inbox.add(run)])
    assert handed_on == list(range(after + 1, head + 1))
    assert inbox.missing is None


@given(deliveries(), st.data())
@pytest.mark.guarantee("G7")
def test_a_gap_is_reported_and_blocks_delivery_until_it_is_filled(
    delivery: tuple[int, int, list[list[Message]]], data: st.DataObject
) -> None:
    after, head, runs = delivery
    lost = data.draw(st.integers(1, head))
    inbox = Inbox(after, data.draw(st.sampled_from([1, 5, 1000])))  # Runs that exceed the buffer are also reported as missing.
    handed_on = seqs([one for run in runs if not run[0].seq <= lost <= run[-1].seq for one in inbox.add(run)])
    assert handed_on == list(range(after + 1, after + 1 + len(handed_on)))
    asked = 0
    while (missing := inbox.missing) is not None:
        hole_after, hole_upto = missing
        assert hole_after == inbox.at < hole_upto <= head
        handed_on += seqs(inbox.add(run_of(hole_after + 1, 1)))
        asked += 1
        assert asked <= head, "filling the gaps must terminate"
    assert handed_on == list(range(after + 1, inbox.at + 1))


def test_already_delivered_messages_are_dropped() -> None:
    inbox = Inbox(0, 10)
    assert seqs(inbox.add(run_of(1, 3))) == [1, 2, 3]
    assert inbox.add(run_of(1, 3)) == inbox.add(run_of(2, 1)) == []
    assert seqs(inbox.add(run_of(2, 4))) == [4, 5]


def test_the_buffer_of_out_of_order_messages_is_bounded() -> None:
    inbox = Inbox(0, 10)
    for first_seq in range(100, 200, 5):
        inbox.add(run_of(first_seq, 5))
    assert inbox.missing == (0, 99)
    assert seqs(inbox.add(run_of(1, 99))) == list(range(1, 110)), "two runs of 5 were kept, the others are asked for"
    assert inbox.missing == (109, 199)
