"""The rules by which a store counts as full, sizes its reserve, and is replaced."""

import pytest

from trilogue.actors.protocol.replication.disk_space import (
    DiskUsage,
    SpaceReport,
    full_disk_in,
    is_full,
    reserve_bytes,
    segment_bytes_on,
    stores_to_do_without,
    stores_without_room,
    window_bytes,
)

pytestmark = pytest.mark.quick

MIB = 1 << 20
GIB = 1 << 30
FULL = SpaceReport("the disk is full", MIB, 100 * GIB, 0)


def with_room(free_bytes: int | None) -> SpaceReport:
    return SpaceReport("", GIB, 0, free_bytes)


@pytest.mark.parametrize(
    ("error", "shown"),
    [
        ("it waits: the disk of store-2 is full (/srv/a (b)/store-2 on db-1): trim", "the disk of store-2 is full (on db-1)"),
        ("the Redis server of store-3 is full (redis://10.0.0.3:6379/0): trim", "the Redis server of store-3 is full"),
        ("cannot reach 10.0.0.3:7001", ""),
    ],
)
def test_web_users_learn_of_a_full_disk_without_its_path_or_address(error: str, shown: str) -> None:
    assert full_disk_in(error) == shown


def test_an_empty_store_has_a_small_reserve() -> None:
    assert reserve_bytes(1000 * GIB, 64 * MIB, used_bytes=5000, logs=64) == 4 * MIB


@pytest.mark.parametrize("total_bytes", [100 * MIB, 200 * MIB, GIB, 1000 * GIB])
@pytest.mark.parametrize("logs", [1, 8, 256])
def test_the_reserve_holds_a_segment_and_leaves_most_of_the_disk(total_bytes: int, logs: int) -> None:
    segment_bytes = segment_bytes_on(total_bytes, 64 * MIB)
    assert segment_bytes + 4 * MIB < reserve_bytes(total_bytes, segment_bytes, total_bytes, logs) < total_bytes // 6


def test_only_a_small_disk_gets_smaller_segments() -> None:
    assert [segment_bytes_on(size, 64 * MIB) // MIB for size in (50 * MIB, 256 * MIB, 2 * GIB, 0)] == [4, 8, 64, 64]
    assert segment_bytes_on(50 * MIB, 1000) == 1000


def test_a_store_stays_full_until_twice_the_margin_is_free() -> None:
    usages = [DiskUsage(100 * GIB, free * MIB) for free in (-5, 63, 64, 127, 128)]
    assert [is_full(one, was_full=False) for one in usages] == [True, True, False, False, False]
    assert [is_full(one, was_full=True) for one in usages] == [True, True, True, True, False]


def test_the_window_narrows_as_space_runs_out_but_never_closes() -> None:
    windows = [window_bytes(DiskUsage(100 * GIB, free), 8) // MIB for free in (50 * GIB, 4 * GIB, 256 * MIB, 0, -GIB)]
    assert windows == [1024, 128, 8, 2, 2]
    assert window_bytes(DiskUsage(100 * MIB, 0), 256) == MIB


def test_the_stores_on_one_disk_divide_its_free_space_among_their_windows() -> None:
    alone, shared = (DiskUsage(100 * GIB, 4 * GIB, stores) for stores in [("a",), ("a", "b", "c", "d")])
    assert [window_bytes(alone, 8), window_bytes(shared, 8)] == [128 * MIB, 32 * MIB]


def test_a_store_on_the_disk_of_a_full_replica_does_not_replace_it() -> None:
    """Their reports differ for a moment whenever space is freed."""
    roomy = with_room(1_000 * GIB)
    reports = {"a": FULL, "beside": roomy, "elsewhere": roomy, "unknown": roomy}
    assert stores_without_room(reports, ["a"], {"a": "one", "beside": "one", "elsewhere": "two"}) == {"a", "beside"}


def test_a_full_replica_is_replaced_only_by_a_store_with_room_for_its_data() -> None:
    assert stores_without_room({"a": FULL, "spare": with_room(101 * GIB)}, ["a"]) == {"a", "spare"}
    assert stores_without_room({"a": FULL, "spare": with_room(200 * GIB)}, ["a"]) == {"a"}
    assert stores_without_room({"a": FULL, "spare": with_room(None)}, ["a"]) == {"a"}


def test_several_spares_share_the_data_of_a_full_replica() -> None:
    assert stores_without_room({"a": FULL, "x": with_room(70 * GIB), "y": with_room(70 * GIB)}, ["a"]) == {"a"}


def test_a_small_spare_is_usable_while_no_replica_is_full() -> None:
    assert stores_without_room({"a": with_room(GIB), "former": FULL, "spare": with_room(MIB)}, ["a"]) == {"former"}


@pytest.mark.parametrize(
    ("working", "min_copies", "dispensable"),
    [("abc", 2, "ax"), ("abc", 3, "x"), ("bc", 2, "ax"), ("bc", 3, "")],
)
def test_a_store_without_room_serves_only_to_reach_min_copies(working: str, min_copies: int, dispensable: str) -> None:
    assert stores_to_do_without(frozenset("ax"), [*working], min_copies) == {*dispensable}
