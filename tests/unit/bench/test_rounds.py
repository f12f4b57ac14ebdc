"""Comparisons in rounds, on a simulated machine whose speed drifts and jitters."""

import itertools
import random

import pytest

from trilogue.bench.harness.runner import Rounds, in_order
from trilogue.bench.output.report import Progress, RoundRatio, Steadiness

ROUNDS = 6
TURN_S = 1.0
DRIFTS = {
    "slowing": lambda now_s: 0.92**now_s,
    "quickening": lambda now_s: 1.08**now_s,
    "halving at once": lambda now_s: 1.0 if now_s < 7 else 0.5,
}


class Machine:
    def __init__(self, drift, seed=0, jitter=0.03):
        self.now_s = 0.0
        self._drift, self._random, self._jitter = drift, random.Random(seed), jitter

    def rate(self, strength):
        """Run a system for one turn."""
        self.now_s += TURN_S
        return 1000 * strength * self._drift(self.now_s) * self._random.uniform(1 - self._jitter, 1 + self._jitter)

    def compare(self, strength):
        rounds = Rounds(ROUNDS, 2, Progress(), clock=lambda: self.now_s)
        rates = rounds.run({"work": {"a": lambda: self.rate(strength), "b": lambda: self.rate(1)}})["work"]
        return RoundRatio.of(rates["a"], rates["b"]), Steadiness.of(ROUNDS, rates.values())


@pytest.mark.parametrize("drift", DRIFTS.values(), ids=DRIFTS)
def test_a_system_ties_with_itself_while_the_speed_drifts(drift):
    ratio, steadiness = Machine(drift).compare(1)
    assert ratio.is_tie
    assert ratio.text.startswith("inconclusive: ")
    assert ratio.median == pytest.approx(1, abs=0.05)
    assert "unsteady" in steadiness.warnings[0]

    machine = Machine(drift)  # One system after the other would differ by half or more.
    first, second = (sum(machine.rate(1) for _ in range(ROUNDS)) for _ in range(2))
    assert max(first / second, second / first) > 1.5


@pytest.mark.parametrize("drift", DRIFTS.values(), ids=DRIFTS)
@pytest.mark.parametrize("strength", [0.75, 1.3])
def test_a_known_difference_is_detected_while_the_speed_drifts(drift, strength):
    ratio, _ = Machine(drift).compare(strength)
    assert not ratio.is_tie
    assert ratio.low < strength < ratio.high
    assert ratio.median == pytest.approx(strength, rel=0.05)


def test_jitter_alone_is_rarely_taken_for_a_difference():
    results = [Machine(lambda _: 1, seed, jitter=0.1).compare(1) for seed in range(300)]
    assert sum(not ratio.is_tie for ratio, _ in results) <= 20  # 1 in 32 is expected.
    assert not any(steadiness.warnings for _, steadiness in results)


@pytest.mark.parametrize("count", [2, 3, 7])
def test_each_system_runs_before_each_other_in_half_of_the_rounds(count):
    systems = [*"abcdefg"[:count]]
    orders = [in_order(systems, number) for number in range(ROUNDS)]
    assert all(sorted(order) == systems for order in orders)
    assert len({order[0] for order in orders}) >= min(count, 3)
    for one, other in itertools.combinations(systems, 2):
        assert sum(order.index(one) < order.index(other) for order in orders) == ROUNDS // 2


def test_the_progress_has_the_round_and_the_time_left_and_the_warm_up_is_discarded():
    progress, shown = Progress(), []

    def turn():
        shown.append(progress.about)
        return len(shown)

    results = Rounds(2, 1, progress, clock=lambda: 90.0 * len(shown)).run({"work": {"a": turn}})
    assert results == {"work": {"a": [2, 3]}}
    assert shown == ["warm-up round: a: ", "round 1 of 2, about 3 min left: a: ", "round 2 of 2, about 2 min left: a: "]


def test_too_few_rounds_get_a_warning():
    assert Steadiness.of(2, [[1, 1]]).warnings == ["2 rounds cannot tell a difference from chance: use 5 or more."]
