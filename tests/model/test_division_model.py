"""The model of a division keeps each acked message once in every interleaving, and needs each of its rules."""

import pytest
from division_model import MESSAGES, RULES, explore
from state_space import Violation


@pytest.mark.guarantee("G2", "G3", "G5")
def test_a_division_keeps_each_acked_message_once_whether_it_ends_or_is_abandoned() -> None:
    ends = {(one.steps[-1], len(one.own)) for one in explore() if one.acked == MESSAGES and one.takeovers}
    assert ends >= {("abandoned", 0), ("done", 0), ("done", 1), ("done", 2)}


@pytest.mark.parametrize("rule", RULES)
def test_the_model_of_a_division_fails_when_any_one_rule_is_left_out(rule: str) -> None:
    with pytest.raises(Violation):
        explore(rule)
