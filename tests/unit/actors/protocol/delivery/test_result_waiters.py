"""The matching of waiting callers with an actor's commits. The simulation of calls covers the other interleavings."""

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from trilogue.actors.protocol.delivery.result_waiters import ResultWaiters

pytestmark = pytest.mark.quick


def commit(cursor: int, results: dict[int, bytes], *more: object) -> list[list]:
    body = msgpack.packb([cursor, *[None] * 10, results, *more])
    return [[1, "$trilogue/commits/bank/Account/ann~0", "$", 1, 1, 0, [0], [body]]]


def test_a_call_gets_its_result_while_another_caller_waits_for_a_later_seq() -> None:
    waiters = ResultWaiters(lambda _: True)
    waiters.listen("caller", {"Account": "bank"})
    waiters.wait_late("fetcher", "bank", "Account/ann", [9])
    assert waiters.committed(commit(1, {})) == ({}, [])
    waiters.acked("caller", [("Account/ann", "sender", 1, 1, 2, False)])
    assert waiters.committed(commit(2, {2: b"two"})) == ({"caller": [("Account/ann", 2, b"two")]}, [])


@given(st.permutations(range(1, 7)), st.lists(st.sampled_from("abc"), min_size=7, max_size=7))
def test_each_call_gets_its_result_in_whatever_order_the_callers_are_acked(seqs: list[int], callers: list[str]) -> None:
    """A frame's acks are grouped by connection, so they can be out of seq order. Each commit here holds only one result."""
    waiters = ResultWaiters(lambda _: True)
    for seq in seqs:
        waiters.listen(callers[seq], {"Account": "bank"})
        waiters.acked(callers[seq], [("Account/ann", callers[seq], 1, 1, seq, False)])
    for seq in sorted(seqs):
        assert waiters.committed(commit(seq, {seq: b"%d" % seq})) == ({callers[seq]: [("Account/ann", seq, b"%d" % seq)]}, [])


@pytest.mark.parametrize("is_late", [False, True])
@pytest.mark.parametrize("ended_by", ["deletion", "next commit"])
def test_the_result_of_a_call_that_forgets_its_actor_waits_for_the_deletion(ended_by: str, is_late: bool) -> None:
    waiters = ResultWaiters(lambda _: True)
    [lookup] = waiters.wait_late("caller", "bank", "Account/ann", [2])
    if is_late:
        waiters.hold(lookup, 2, {2: b"bye"})
    else:
        assert waiters.committed(commit(2, {2: b"bye"}, *[None] * 5, True)) == ({}, [])
    assert waiters.deleted("Account/ann", 1) == ({}, [])
    ended = waiters.deleted("Account/ann", 2) if ended_by == "deletion" else waiters.committed(commit(2, {2: b"bye"}))
    assert ended == ({"caller": [("Account/ann", 2, b"bye")]}, [])
    assert (waiters.deleted("Account/ann", 2), waiters.actors) == (({}, []), {})
