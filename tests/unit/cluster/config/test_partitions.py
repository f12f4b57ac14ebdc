"""The check of free space before a division, and the advice to add partitions."""

import pytest

from trilogue.cluster.config.partitions import space_problem
from trilogue.cluster.health.problems import saturation

GIB = 1 << 30


def store(number, free_gib, host="10.0.0.1", url="", frames=1_000):
    return {
        "name": f"store-{number}", "address": f"{host}:{number}", "url": url, "journal": {"bytes": 10 * GIB},
        "disk_bytes_free": free_gib and int(free_gib * GIB), "partitions": {0: {"last_index": frames}},
    }  # fmt: skip


@pytest.mark.parametrize(
    ("stores", "short"),
    [
        ([store(k, 31) for k in range(3)], ""),
        ([store(k, 29) for k in range(3)], "store-0"),  # Three copies share one disk.
        ([store(k, 11, host=f"10.0.0.{k}") for k in range(3)], ""),
        ([store(k, 11 if k < 2 else 9, host=f"10.0.0.{k}") for k in range(3)], "store-2"),
        ([store(k, 11, host=f"10.0.0.{k}", frames=10_000_000) for k in range(3)], "store-0"),  # Each child has every frame.
        ([store(k, 15, url=f"redis://cache:6379/{k}") for k in range(3)], "store-0"),
        ([store(k, None, url=f"redis://cache:6379/{k}") for k in range(3)], ""),
    ],
)
def test_a_division_needs_room_for_a_second_set_of_logs(stores, short) -> None:
    assert space_problem(stores, 3, 4).partition(" has no room")[0] == short


@pytest.mark.parametrize(("cores", "advice"), [(0.5, ""), (0.97, "trilogue up --data /data --partitions 4`")])
def test_more_partitions_are_advised_when_a_session_actor_uses_its_whole_core(cores, advice) -> None:
    actors = {f"session-{k}": {"role": "session", "partition": k, "busy_cores": k * cores} for k in range(2)}
    text = "".join(one.text for one in saturation({"actors": actors, "partitions": [{}, {}], "data": "/data"}))
    assert text.partition("run `")[2] == advice
    assert text.startswith("partition 1 ") == bool(advice)
