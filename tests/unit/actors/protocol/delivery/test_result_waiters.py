"""The matching of waiting callers with an actor's commits. The simulation of calls covers the other interleavings."""

from __future__ import annotations

import msgpack

from trilogue.actors.protocol.delivery.result_waiters import ResultWaiters


def commit(cursor: int, results: dict[int, bytes]) -> list[list]:
    body = msgpack.packb([cursor, *[None] * 10, results])
    return [[1, "$trilogue/commits/bank/Account/ann~0", "$", 1, 1, 0, [0], [body]]]


def test_a_call_gets_its_result_while_another_caller_waits_for_a_later_seq() -> None:
    waiters = ResultWaiters(lambda _: True)
    waiters.listen("caller", {"Account": "bank"})
    waiters.wait_late("fetcher", "bank", "Account/ann", [9])
    assert waiters.committed(commit(1, {})) == ({}, [])
    waiters.acked("caller", [("Account/ann", "sender", 1, 1, 2, False)])
    assert waiters.committed(commit(2, {2: b"two"})) == ({"caller": [("Account/ann", 2, b"two")]}, [])
