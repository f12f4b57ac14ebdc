"""Which disks a writer avoids, given the durations of their writes."""

from typing import Any

import pytest

from trilogue.actors.protocol.replication.slow_disks import DiskHistory, SlowDisks

pytestmark = pytest.mark.quick


class Disks:
    """The stores a to d, whose writes take 1 ms unless a test says otherwise."""

    def __init__(self, replicas: str = "abc") -> None:
        self.replicas = [*replicas]
        self.verdicts = SlowDisks()
        self._histories = {store: DiskHistory() for store in "abcd"}
        self._now_ms = 0
        self.run(20)

    def run(self, seconds: int, circumstances: Any = None, **write_ms: int) -> list[str]:
        """Return the avoided stores after each second."""
        avoided = []
        for _ in range(seconds):
            self._now_ms += 1_000
            for store, history in self._histories.items():
                history.add(1_000 * write_ms.get(store, 1), **(circumstances or {}))
            self.verdicts.judge(self._now_ms, {store: one.report for store, one in self._histories.items()}, self.replicas)
            avoided.append("".join(sorted(self.verdicts.avoided(self.replicas))))
        return avoided


@pytest.mark.parametrize(
    ("replicas", "write_ms", "slow"),
    [
        ("abc", {"a": 200}, "a"),
        ("abc", {"a": 20}, "a"),
        ("ab", {"b": 50}, "b"),
        ("abc", {"a": 50, "b": 300}, "ab"),
        ("abc", {"a": 400, "b": 50, "c": 50, "d": 50}, "a"),
        ("abc", {"a": 9}, ""),
        ("abc", {"a": 400, "b": 200, "c": 300}, ""),
        ("a", {"a": 400}, ""),
    ],
)
def test_disk_is_judged_against_the_other_replicas(replicas: str, write_ms: dict[str, int], slow: str) -> None:
    assert Disks(replicas).run(30, **write_ms) == [""] * 11 + [slow] * 19


def test_hiccups_and_a_common_slowdown_move_nothing() -> None:
    disks = Disks()
    for _ in range(5):
        assert not any(disks.run(10, a=900) + disks.run(5))
    assert not any(disks.run(60, a=200, b=200, c=200, d=200) + disks.run(2, a=200) + disks.run(20))


@pytest.mark.parametrize("excuse", [{"in_backfill": True}, {"wakeup_us": 25_000}, {"write_bytes": 6_000_000}])
def test_excused_writes_count_neither_against_a_store_nor_for_it(excuse: dict[str, Any]) -> None:
    disks = Disks()
    assert not any(disks.run(60, excuse, a=100))
    disks.run(15, a=100)
    assert set(disks.run(60, excuse, a=100)) == {"a"}


def test_slow_store_stays_out_until_it_is_fast_even_with_a_new_writer() -> None:
    disks = Disks()
    disks.run(15, a=200)
    disks.replicas = [*"bcd"]
    disks.verdicts = SlowDisks()
    assert set(disks.run(1) + disks.run(600, a=200) + disks.run(60, a=10)) == {"a"}
    assert disks.run(10)[-1] == ""


def test_spare_is_avoided_after_one_slow_sample() -> None:
    disks = Disks()
    assert disks.run(1, d=200) + disks.run(1) == ["d", ""]


def test_each_relapse_keeps_a_store_out_for_longer() -> None:
    disks = Disks()
    assert [(disks.run(12, a=200) + disks.run(300)).count("a") for _ in range(4)] == [8, 60, 120, 240]
