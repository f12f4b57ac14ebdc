"""The log model grows from one replica to three under faults, and needs the rules of an ensemble change for that."""

from collections import Counter

import pytest
from log_model import Broken
from one_copy_model import REPORTS_OLDEST, GrowingSchedule

SEEDS = 200


@pytest.mark.guarantee("G1", "G2")
def test_no_frame_is_lost_and_no_ack_overstates_its_copies_while_one_copy_grows_to_three() -> None:
    happened: Counter[str] = Counter()
    for seed in range(SEEDS):
        schedule = GrowingSchedule(seed)
        schedule.play()
        assert schedule.is_grown(), seed
        happened += schedule.happened
    assert min(happened[what] for what in ("takeovers while growing", "commits while copying", "damage")) > SEEDS / 2
    assert happened["frames given up"] == 0


@pytest.mark.parametrize("rule", [REPORTS_OLDEST, "both_ensembles", "copy_first", "whole_first", "no_answer_is_no_no"])
def test_growing_from_one_copy_fails_when_a_rule_is_left_out(rule: str) -> None:
    with pytest.raises(Broken):  # noqa: PT012
        for seed in range(1_000):
            GrowingSchedule(seed, rule).play()
