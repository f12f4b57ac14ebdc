"""Which stores get a writer's heartbeats."""

from collections import Counter

import pytest

from trilogue.actors.protocol.timing.failure_detector import HeartbeatTargets

pytestmark = pytest.mark.quick

STORES = "abcdefghijkl"


def test_replicas_get_every_heartbeat_and_the_other_stores_take_turns():
    targets = HeartbeatTargets()
    counts = Counter(store for _ in range(9) for store in targets.choose(STORES, "abc", is_blocked=False))
    assert counts == {store: 9 if store in "abc" else 1 for store in STORES}
    assert {*targets.choose(STORES, "abl", is_blocked=False)} > {*"abcl"}


def test_a_blocked_writer_addresses_every_connected_store():
    assert HeartbeatTargets().choose(STORES[1:], "abc", is_blocked=True) == [*STORES[1:]]
