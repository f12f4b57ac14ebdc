"""Which machines get new stores automatically."""

from collections import Counter

import pytest

from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.cluster.control.reconfiguration import Growth
from trilogue.cluster.files import ClusterRecord, Places, store_name

JOINED_MS, GONE_MS = DEFAULT_LIMITS.machine_joined_ms, DEFAULT_LIMITS.machine_gone_ms


def system(stores: dict[str, int], *, asked: bool = False) -> ClusterRecord:
    """Return a record with three copies and the given number of stores on each machine."""
    hosts = [machine for machine, count in stores.items() for _ in range(count)]
    places = Places({store_name(k): machine for k, machine in enumerate(hosts, 1)}, {})
    return ClusterRecord("c", 7, 4, 3, len(hosts), "now", 3, 3, 1, places=places, stores_asked=asked)


def lived(record: ClusterRecord, *times: tuple[str, int]) -> ClusterRecord:
    """Return the record after a sequence of phases, each given as (live machines, duration in ms)."""
    growth, began_ms = Growth(DEFAULT_LIMITS), 0
    for machines, ms in times:
        for now_ms in range(began_ms, began_ms + ms + 1, 5_000):
            record = growth.update(record, machines, now_ms)
            assert record.is_sound
        began_ms += ms
    return record


def stores_of(record: ClusterRecord) -> dict[str, int]:
    assert record.places is not None
    assert record.stores == len(record.places.hosts)
    return Counter(record.places.hosts.values())


def after(record: ClusterRecord, machines: str, ms: int) -> dict[str, int]:
    """Return each machine's store count after `machines` have been up for `ms`."""
    return stores_of(lived(record, (machines, ms)))


@pytest.mark.guarantee("G2")
def test_joined_machine_gets_stores_once_it_has_stayed_up() -> None:
    two = system({"a": 2, "b": 2})
    assert after(two, "abc", JOINED_MS - 5_000) == {"a": 2, "b": 2}
    assert after(two, "abc", JOINED_MS) == {"a": 2, "b": 2, "c": 2}
    assert after(system({"a": 2, "b": 2, "c": 2}), "abcd", JOINED_MS) == {"a": 2, "b": 2, "c": 2, "d": 1}


def test_new_machines_get_no_stores_if_the_system_has_enough() -> None:
    """They also get none if the number of stores was set explicitly."""
    four = system({"a": 1, "b": 1, "c": 1, "d": 1})
    assert after(four, "abcdefgh", 10 * JOINED_MS) == {"a": 1, "b": 1, "c": 1, "d": 1}
    assert after(system({"a": 2, "b": 2}, asked=True), "abc", 10 * JOINED_MS) == {"a": 2, "b": 2}


@pytest.mark.guarantee("G2")
def test_stores_of_a_permanently_lost_machine_are_replaced_on_other_machines() -> None:
    four = system({"a": 1, "b": 1, "c": 1, "d": 1})
    assert after(four, "abc", GONE_MS - 5_000) == {"a": 1, "b": 1, "c": 1, "d": 1}
    assert after(four, "abc", GONE_MS) == {"a": 2, "b": 2, "c": 2, "d": 1}
    assert after(four, "abce", GONE_MS) == {"a": 1, "b": 1, "c": 1, "d": 1, "e": 1}, "a new one comes in its place"


@pytest.mark.guarantee("G2")
def test_system_still_survives_any_machine_loss_after_machines_are_replaced_one_by_one() -> None:
    """Ray lists a lost machine for another minute. Each step has a new leading Supervisor, which knows only the record."""
    record = system({"a": 2, "b": 2, "c": 2})
    for listed, there in (("abcd", "bcd"), ("bcde", "cde"), ("cdef", "def")):
        record = lived(record, (listed, 60_000), (there, JOINED_MS - 60_000))
        assert [stores_of(record)[machine] for machine in there] == [2, 2, 2]
    assert record.gone == ("a", "b", "c")
    assert lived(record, ("adef", 0)).gone == ("b", "c"), "one that comes back is not gone"


def test_stores_stay_on_a_machine_that_is_briefly_absent() -> None:
    four = system({"a": 1, "b": 1, "c": 1, "d": 1})
    assert lived(four, ("abcde", GONE_MS), ("abce", GONE_MS - 5_000)) == four
