"""The workloads are determined by the seed."""

from itertools import pairwise

import pytest

from trilogue.actors.protocol.ids import partition_of
from trilogue.bench import limits
from trilogue.bench.load.workload import at_random, in_rounds, over_partitions


def test_messages_are_determined_by_the_seed() -> None:
    one, two, other = (list(at_random(1000, 16, 64, seed).items(0, 1000)) for seed in (7, 7, 8))
    assert one == two != other
    assert {session for session, _ in one} == {f"session-{k}" for k in range(16)}


@pytest.mark.parametrize("body_bytes", [8, 9, 256, 5000])
def test_bodies_are_unique_and_have_the_requested_size(body_bytes: int) -> None:
    bodies = at_random(10_000, 4, body_bytes, seed=1).bodies(range(10_000))
    assert len(set(bodies)) == 10_000
    assert {len(body) for body in bodies} == {body_bytes}


def test_round_based_workload_never_sends_to_one_session_twice_in_a_row() -> None:
    sessions = 5 * limits.ROUND_SESSIONS // 2
    order = in_rounds(3, sessions, 32, seed=1).order.tolist()
    assert sorted(order) == sorted([*range(sessions)] * 3)
    assert all(one != other for one, other in pairwise(order))


def test_per_partition_workload_cycles_through_the_partitions_indefinitely() -> None:
    sessions = over_partitions(4, 10, 32, seed=1).sessions(0, 100)
    assert len(set(sessions)) == 12
    assert [partition_of(session, 4) for session in sessions] == [0, 1, 2, 3] * 25


def test_session_lookup_is_fast_for_a_very_large_message_number() -> None:
    """With `take(mode="wrap")` this would take hours."""
    assert at_random(10, 1, 32, seed=1).sessions(10**15, 10**15 + 1) == ["session-0"]
