"""When a replica that delays commits counts as stalled or trailing."""

import pytest

from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.replication.ensemble import StallDetector

pytestmark = pytest.mark.quick

TICK_MS = 50


class Commits:
    """Writes one frame after another to the replicas a, b and c. `stalled` has all that were ever marked so."""

    def __init__(self) -> None:
        self.detector = StallDetector(Limits())
        self.stalled: set[str] = set()
        self._now_ms = self._frame = 0

    def write(self, frames: int = 1, **confirms_after_ms: int) -> None:
        for _ in range(frames):
            began_ms = self._now_ms
            for waited_ms in range(0, max(confirms_after_ms.values(), default=TICK_MS), TICK_MS):
                stored = {store: self._frame + (waited_ms >= confirms_after_ms.get(store, 0)) for store in "abc"}
                self.detector.update(self._now_ms, [], stored, began_ms)
                self.stalled.update(self.detector.stalled)
                self._now_ms += TICK_MS
            self._frame += 1


@pytest.mark.parametrize(
    ("usual_ms", "late_ms", "stalled"),
    [(50, 900, ""), (50, 1_100, "c"), (500, 2_000, ""), (500, 3_000, "c"), (4_000, 5_100, "c")],
)
def test_patience_follows_recent_commits_within_bounds(usual_ms: int, late_ms: int, stalled: str) -> None:
    commits = Commits()
    commits.write(3, a=usual_ms, b=usual_ms, c=usual_ms)
    commits.write(c=late_ms)
    assert commits.stalled == set(stalled)


def test_replicas_that_are_late_in_turn_are_kept() -> None:
    commits = Commits()
    for store, late_ms in zip("abcab", (400, 1_500, 300, 2_500, 1_200), strict=True):
        commits.write(**{store: late_ms})
    assert not commits.stalled


def test_last_replica_to_recover_from_a_common_stall_is_kept() -> None:
    commits = Commits()
    commits.write(a=2_000, b=2_000, c=4_000)
    assert not commits.stalled


def test_patience_shrinks_again_once_commits_are_fast() -> None:
    commits = Commits()
    commits.write(a=900)
    commits.write(500)
    commits.write(c=1_100)
    assert commits.stalled == {"c"}


def test_replica_that_is_always_last_is_marked_only_after_a_long_time() -> None:
    commits = Commits()
    commits.write(50, c=200)
    assert not commits.detector.trailing
    commits.write(60, c=200)
    assert ([*commits.detector.trailing], commits.stalled) == (["c"], set())


def test_time_as_a_spare_does_not_count_as_a_slow_commit() -> None:
    detector = StallDetector(Limits())
    detector.update(60_000, [], {"a": 1, "b": 1}, 0)
    assert detector.patience_ms == 1_000


@pytest.mark.parametrize(("frames_behind", "trailing"), [(1, []), (7, ["c"])])
def test_with_several_frames_in_flight_a_small_steady_lag_is_harmless(frames_behind: int, trailing: list[str]) -> None:
    detector = StallDetector(Limits())
    for tick in range(10, 1_000):
        detector.update(tick * TICK_MS, [], {"a": 4 * tick, "b": 4 * tick, "c": 4 * tick - frames_behind}, tick * TICK_MS)
    assert ([*detector.trailing], detector.stalled) == (trailing, {})
