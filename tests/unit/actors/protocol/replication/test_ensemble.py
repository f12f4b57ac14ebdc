"""The choice of a partition's replicas, rule by rule."""

from collections.abc import Collection
from itertools import pairwise
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from sizes import examples
from trilogue.actors.protocol.replication.ensemble import (
    ReplicationOptions,
    choose_replicas,
    is_replaced,
    laggards,
    merged,
    unreachable_replicas_max,
    with_range,
)
from trilogue.actors.protocol.replication.partition_record import Range, Replica
from writer_harness import A, B, C, D, E, damaged, emptied

pytestmark = pytest.mark.quick

ORDER = tuple(member.name for member in (A, B, C, D, E))
STRICT = ReplicationOptions(copies=3, min_copies=3, order=ORDER)
REDUCED = ReplicationOptions(copies=3, min_copies=2, order=ORDER)
ABC = (A, B, C)


def wanted(
    members: tuple[Replica, ...],
    up: Collection[Replica],
    failed: Collection[Replica] = (),
    slow: Collection[Replica] = (),
    *,
    options: ReplicationOptions = STRICT,
) -> set[Replica] | None:
    """Call `replacement` with replicas in place of keys, and return the result as a set."""
    keys = {member.key for member in failed}, {member.key for member in slow}
    found = choose_replicas(options, members, {member.key: member for member in up}, *keys, {}, ())
    return None if found is None else set(found)


# ---------------------------------------------------------------------- replacing lost replicas


def test_one_replica_grows_when_enough_stores_are_there() -> None:
    assert wanted((A,), up=(A, B)) is None
    assert wanted((A,), up=(A, B), options=REDUCED) == {A, B}
    assert wanted((A,), up=(A, B, C, D)) == {A, B, C}


def test_outdated_options_do_not_take_a_log_back_to_one_copy() -> None:
    outdated = ReplicationOptions(copies=1, min_copies=1, order=ORDER[:2])
    assert wanted(ABC, up=ABC, options=outdated) is None
    assert wanted(ABC, up=(A, B), failed=(C,), options=outdated) is None
    assert wanted((A,), up=(B,), failed=(A,), options=outdated) == {B}


def test_healthy_ensemble_is_not_changed() -> None:
    assert wanted(ABC, up=(A, B, C, D, E)) is None


@pytest.mark.guarantee("G11")
def test_failed_replica_is_replaced_by_a_connected_store() -> None:
    assert wanted(ABC, up=(A, B, D), failed=[C]) == {A, B, D}


def test_replica_that_has_not_connected_yet_is_not_replaced() -> None:
    assert wanted(ABC, up=(A, B, D)) is None


def test_replica_with_a_full_disk_is_replaced_although_it_is_connected() -> None:
    assert wanted(ABC, up=(A, B, C, D), failed=[C]) == {A, B, D}


def test_failed_spare_is_not_chosen() -> None:
    assert wanted(ABC, up=(A, B, D), failed=[C, D]) is None
    assert wanted(ABC, up=(A, B, D, E), failed=[C, D]) == {A, B, E}


def test_spares_are_chosen_in_the_configured_order_not_in_connection_order() -> None:
    assert wanted(ABC, up=(E, B, D, A), failed=[C]) == {A, B, D}
    assert wanted(ABC, up=(A, D, B, E), failed=[C], options=STRICT._replace(order=tuple(reversed(ORDER)))) == {A, B, E}


def test_store_missing_from_the_configured_order_is_chosen_last() -> None:
    unlisted = Replica("store-x", "uuid-x", 1)
    assert wanted(ABC, up=(unlisted, B, E, A), failed=[C]) == {A, B, E}
    assert wanted(ABC, up=(unlisted, B, A), failed=[C]) == {A, B, unlisted}


def test_store_that_truncated_its_damaged_log_is_the_first_choice_to_replace_its_earlier_incarnation() -> None:
    options = STRICT._replace(order=tuple(reversed(ORDER)))
    assert wanted(ABC, up=(A, B, damaged(C), D), failed=[C], options=options) == {A, B, damaged(C)}


def test_remaining_replicas_keep_their_order() -> None:
    up = {member.key: member for member in (C, A, D)}
    assert choose_replicas(STRICT, ABC, up, {B.key}, set(), {}, ()) == (A, C, D)


# ---------------------------------------------------------------------- slow replicas


def test_slow_replica_is_replaced_only_if_a_spare_is_available() -> None:
    assert wanted(ABC, up=(A, B, C), slow=[C]) is None
    assert wanted(ABC, up=(A, B, C), slow=[C], options=REDUCED) is None, "a slow replica must not reduce the copies"
    assert wanted(ABC, up=(A, B, C, D), slow=[C]) == {A, B, D}


def test_slow_replica_is_not_replaced_by_a_slow_spare() -> None:
    assert wanted(ABC, up=(A, B, C, D), slow=[C, D]) is None


def test_slow_spare_is_chosen_if_there_is_no_other() -> None:
    assert wanted(ABC, up=(A, B, D, E), failed=[C], slow=[D]) == {A, B, E}
    assert wanted(ABC, up=(A, B, D), failed=[C], slow=[D]) == {A, B, D}


def test_failed_replica_is_replaced_before_a_slow_replica() -> None:
    assert wanted(ABC, up=(A, B, D), failed=[C], slow=[B]) == {A, B, D}


@pytest.mark.parametrize("options", [STRICT, REDUCED], ids=["strict", "reduced"])
@pytest.mark.guarantee("G1")
def test_single_spare_replaces_only_one_of_two_slow_replicas(options: ReplicationOptions) -> None:
    found = wanted(ABC, up=(A, B, C, D), slow=[B, C], options=options)
    assert found is not None
    assert len(found) == 3
    assert {A, D} < found


def test_spare_is_used_for_a_missing_replica_rather_than_for_a_slow_replica() -> None:
    assert wanted((A, B), up=(A, B, D), slow=[B], options=REDUCED) == {A, B, D}
    assert wanted((A, B), up=(A, B, D, E), slow=[B], options=REDUCED) == {A, D, E}


# ---------------------------------------------------------------------- an isolated writer


def test_writer_that_reaches_only_one_replica_changes_nothing() -> None:
    assert wanted(ABC, up=(A, D, E), failed=[B, C]) is None
    assert wanted(ABC, up=(D, E), failed=ABC) is None


@pytest.mark.guarantee("G11")
def test_failed_replica_counts_as_reachable_once_a_wiped_store_with_its_name_connects() -> None:
    assert wanted(ABC, up=(A, emptied(B), D, E), failed=[B, C]) == {A, emptied(B), D}
    assert wanted(ABC, up=(A, emptied(B), emptied(C)), failed=[B, C]) == {A, emptied(B), emptied(C)}


def test_replicas_with_full_disks_count_as_reachable() -> None:
    assert wanted(ABC, up=(A, B, C, D, E), failed=[B, C]) == {A, D, E}


@pytest.mark.guarantee("G11")
def test_new_replica_set_is_chosen_after_all_replicas_lost_their_data() -> None:
    restarted = (damaged(A), damaged(B), damaged(C))
    assert wanted(ABC, up=restarted, failed=ABC) == set(restarted)


def test_store_counts_as_replaced_when_a_store_with_its_name_but_a_new_identity_or_incarnation_connects() -> None:
    def up(*members: Replica) -> dict[str, Replica]:
        return {member.key: member for member in members}

    assert not is_replaced(A, up())
    assert not is_replaced(A, up(A, B))
    assert is_replaced(A, up(damaged(A)))
    assert is_replaced(A, up(emptied(A)))
    assert not is_replaced(A, up(emptied(B)))


# ---------------------------------------------------------------------- machines


def spread(
    members: tuple[Replica, ...], up: dict[Replica, str], settled: Collection[Replica] = (), **out: Any
) -> set[Replica] | None:
    """Call `replacement` for stores on the given machines."""
    keys = {kind: {member.key for member in out.get(kind, ())} for kind in ("failed", "slow")}
    machines = {member.key: machine for member, machine in up.items()}
    there = {member.key: member for member in up}
    found = choose_replicas(STRICT, members, there, *keys.values(), machines, {member.key for member in settled})
    return None if found is None else set(found)


@pytest.mark.guarantee("G2")
def test_lost_replica_is_replaced_by_a_store_on_a_machine_without_a_copy() -> None:
    assert spread(ABC, {A: "1", B: "2", D: "1", E: "4"}, failed=[C]) == {A, B, E}
    assert spread(ABC, {A: "1", B: "2", D: "1"}, failed=[C]) == {A, B, D}, "two copies on one machine are better than no third"
    assert spread(ABC, {A: "1", B: "2", D: "1", E: "4"}, failed=[C], slow=[E]) == {A, B, D}


@pytest.mark.guarantee("G11")
def test_unresponsive_replica_is_not_replaced_by_a_store_on_the_same_machine() -> None:
    """That store may have lost power too, and detecting this would take another second."""
    assert spread(ABC, {A: "1", B: "2", C: "3", D: "3", E: "1"}, slow=[C]) == {A, B, E}


@pytest.mark.guarantee("G2")
def test_one_of_two_copies_on_the_same_machine_moves_to_another_machine_once_that_machine_is_stable() -> None:
    up = {A: "1", B: "2", D: "1", E: "3"}
    assert spread((A, B, D), up) is None, "a new store may disconnect again soon"
    assert spread((A, B, D), up, settled=[E]) == {A, B, E}
    assert spread((A, B, D), up, settled=[E], slow=[E]) is None
    assert spread((A, B, D), {**up, E: "2"}, settled=[E]) is None, "the spare would share a machine too"
    assert spread((A, B, E), {**up, C: "4"}, settled=[C, D]) is None, "all are on different machines"


# ---------------------------------------------------------------------- fewer copies


def test_partition_waits_if_no_spare_is_available() -> None:
    assert wanted(ABC, up=(A, B), failed=[C]) is None


def test_replica_set_shrinks_if_min_copies_allows_it() -> None:
    assert wanted(ABC, up=(A, B), failed=[C], options=REDUCED) == {A, B}


def test_replica_set_never_shrinks_below_min_copies() -> None:
    assert wanted((A, B), up=(A,), failed=[B], options=REDUCED) is None
    assert wanted((A, B), up=(A, D), failed=[B], options=REDUCED) == {A, D}


def test_reduced_replica_set_grows_back_as_soon_as_a_store_is_available() -> None:
    assert wanted((A, B), up=(A, B), options=REDUCED) is None
    assert wanted((A, B), up=(A, B, C), options=REDUCED) == {A, B, C}
    assert wanted((A, B), up=(A, B, C), slow=[C], options=REDUCED) == {A, B, C}, "a slow copy is better than none"


def test_draining_store_is_replaced_by_a_spare_and_is_never_chosen() -> None:
    leaving = STRICT._replace(leaving=frozenset({"store-a"}))
    assert wanted((A, B, C), up=(A, B, C, D), options=leaving) == {B, C, D}
    assert wanted((A, B, C), up=(A, B, C), options=leaving) is None, "a draining store stays until a spare exists"
    assert wanted((B, C, D), up=(A, B, C, D), options=leaving) is None
    assert wanted((B, C, D), up=(A, B, C), options=leaving) is None, "a draining store does not replace a lost replica"


# ---------------------------------------------------------------------- changing the number of copies


@pytest.mark.guarantee("G2")
def test_raising_the_number_of_copies_adds_spares_to_the_existing_replicas() -> None:
    five = ReplicationOptions(5, 3, ORDER)
    assert wanted(ABC, up=(A, B, C, D, E), options=five) == {A, B, C, D, E}
    assert wanted(ABC, up=(A, B, C, D), options=five) == {A, B, C, D}, "one extra copy is better than none"
    assert wanted((A, B, C, D), up=(A, B, C, D), options=five) is None


def test_surplus_replicas_are_removed_starting_with_the_lost_draining_slow_or_colocated_ones() -> None:
    all_five = (E, D, C, B, A)
    assert wanted(all_five, up=all_five) == {A, B, C}, "the configured order decides"
    assert wanted(all_five, up=all_five, slow=[A]) == {B, C, D}
    assert wanted(all_five, up=all_five, options=STRICT._replace(leaving=frozenset({"store-b"}))) == {A, C, D}
    assert wanted(all_five, up=(B, C, D, E)) == {B, C, D}, "a disconnected replica is removed first"
    assert wanted(all_five, up=(A, B, D, E), failed=[C]) == {A, B, D}
    assert spread(all_five, {A: "1", B: "1", C: "1", D: "2", E: "3"}) == {A, D, E}


@pytest.mark.guarantee("G11")
def test_two_lost_replicas_of_five_are_replaced() -> None:
    """Two of five replicas may share a machine and fail together."""
    members, (x, y) = (A, B, C, D, E), (Replica(name, name, 1) for name in "xy")
    five = ReplicationOptions(5, 5, ORDER)
    assert wanted(members, up=(A, B, C, x, y), failed=[D, E], options=five) == {A, B, C, x, y}
    assert wanted(members, up=(A, B, x, y), failed=[C, D, E], options=five._replace(min_copies=3)) is None


# ---------------------------------------------------------------------- all rules at once

STORES = (A, B, C, D, E)


@st.composite
def situations(draw: Any) -> dict[str, Any]:
    """Generate an ensemble and five store names, each with no store, the original store, a new incarnation, or another
    store."""
    min_copies = draw(st.integers(2, 3))
    copies = draw(st.integers(min_copies, 5))
    members = tuple(draw(st.lists(st.sampled_from(STORES), min_size=min_copies, max_size=5, unique=True)))
    there = [draw(st.sampled_from([None, store, store, damaged(store), emptied(store)])) for store in STORES]
    up = draw(st.permutations([member for member in there if member is not None]))
    anyone = [*members, *up]
    some = st.lists(st.sampled_from(anyone), unique=True, max_size=4)
    return {
        "members": members,
        "up": up,
        "failed": draw(some),
        "slow": draw(some),
        "options": ReplicationOptions(copies, min_copies, ORDER, frozenset(draw(st.lists(st.sampled_from(ORDER), max_size=2)))),
    }


@settings(max_examples=examples(400))
@given(situations())
def test_every_choice_of_replicas_obeys_all_rules(it: dict[str, Any]) -> None:
    members, up, failed = set(it["members"]), set(it["up"]), set(it["failed"])
    leaving = {member for member in (*members, *up) if member.name in it["options"].leaving}
    slow = set(it["slow"]) | leaving
    found = wanted(**it)
    if found is None:
        return
    replaced = {member for member in members if any(other.name == member.name and other != member for other in up)}
    assert found <= up, "all chosen stores are connected"
    assert not found & failed
    assert not (found - members) & leaving
    assert it["options"].min_copies <= len(found) <= it["options"].copies
    assert len({member.store for member in found}) == len({member.name for member in found}) == len(found)
    assert found != members
    assert len(members - up - replaced) <= unreachable_replicas_max(len(members)), "an isolated writer changes nothing"
    gone_slow = (members - found) - failed
    if len(members) > it["options"].copies:
        useful = members - failed - slow & up
        assert useful <= found or found <= useful, "the least useful replicas are removed"
        return
    assert gone_slow <= slow, "no other replica is dropped"
    if gone_slow:
        assert len(found) >= len(members), "a slow replica must not reduce the copies"
        assert not (found - members) & slow, "a slow store must not replace a slow replica"
    if len(found) < it["options"].copies:
        assert up - failed - members - leaving <= found, "every usable store was chosen"


@settings(max_examples=examples(300))
@given(situations())
def test_repeatedly_choosing_replicas_for_the_same_store_states_reaches_a_stable_ensemble(it: dict[str, Any]) -> None:
    """A failed replica is replaced first, then slow replicas. No store is added and removed forever."""
    for _ in range(len(STORES)):
        found = wanted(**it)
        if found is None:
            return
        it["members"] = tuple(found)
    raise AssertionError("the ensemble changes for ever")


# ---------------------------------------------------------------------- ranges


def test_new_frame_range_is_appended_if_the_last_range_has_committed_frames() -> None:
    assert with_range((Range(1, ABC),), 11, (A, B, D)) == (Range(1, ABC), Range(11, (A, B, D)))


def test_new_frame_range_replaces_a_last_range_with_the_same_start() -> None:
    ranges = (Range(1, ABC), Range(11, (A, B, D)))
    assert with_range(ranges, 11, (A, B, E)) == (Range(1, ABC), Range(11, (A, B, E)))
    assert with_range((Range(1, ABC),), 1, (A, B, D)) == (Range(1, (A, B, D)),)


def test_merged_frame_range_has_the_older_start_and_the_newer_replicas() -> None:
    ranges = (Range(1, ABC), Range(11, (A, B, D)), Range(21, (A, D, E)))
    assert merged(ranges) == (Range(1, ABC), Range(11, (A, D, E)))
    assert merged(merged(ranges)) == (Range(1, (A, D, E)),)


@given(st.lists(st.tuples(st.integers(0, 9), st.permutations(STORES)), max_size=8))
def test_ranges_stay_in_order_through_all_changes_and_merges(steps: list[tuple[int, list[Replica]]]) -> None:
    ranges: tuple[Range, ...] = (Range(1, ABC),)
    committed = 0
    for more, members in steps:
        committed += more
        ranges = with_range(ranges, max(ranges[-1].first - 1, committed) + 1, tuple(members[:3]))
        assert ranges[-1].members == tuple(members[:3])
        assert ranges[0].first == 1
        assert all(older.first < newer.first for older, newer in pairwise(ranges))
        if len(ranges) > 2:
            ranges = merged(ranges)


# ---------------------------------------------------------------------- lagging replicas


@pytest.mark.parametrize(
    ("stored", "who"),
    [
        ({}, ""),
        ({"a": 5}, ""),
        ({"a": 5, "b": 5, "c": 5}, ""),
        ({"a": 5, "b": 4, "c": 5}, "b"),
        ({"a": 9, "b": 4, "c": 5}, "b"),
        ({"a": 5, "b": 4, "c": 4}, ""),
        ({"a": -1, "b": 4, "c": 4}, "a"),
        ({"a": 5, "b": 4, "c": 4, "d": 5, "e": 6}, "bc"),
        ({"a": 5, "b": 4, "c": 3, "d": 5, "e": 6}, "c"),
        ({"a": 5, "b": 4, "c": 4, "d": 4, "e": 6}, ""),
    ],
)
def test_replicas_count_as_lagging_only_if_they_are_a_minority_behind_all_the_others(stored: dict[str, int], who: str) -> None:
    assert laggards(stored) == set(who)
