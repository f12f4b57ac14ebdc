"""The fixed list of tests that CI runs even if they are `long`. Each entry is a test's whole id, relative to `tests/`."""

from __future__ import annotations

GATE = frozenset({"fault/test_lost_node.py::test_the_store_and_the_session_actor_of_a_lost_node_are_replaced"})


def is_in_gate(test_id: str) -> bool:
    return test_id.removeprefix("tests/") in GATE
