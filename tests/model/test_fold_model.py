"""The models of folding keep all numbers and positions in every interleaving, and need each of their rules."""

import fold_model
import pytest
import span_model
from state_space import Violation

from sizes import full_size


@pytest.mark.guarantee("G5")
@pytest.mark.parametrize("folds_max", [2, full_size(3)])
@pytest.mark.parametrize("role", fold_model.ROLES)
def test_a_copy_of_any_mix_of_folded_frames_answers_like_the_original_log(role: str, folds_max: int) -> None:
    states = fold_model.explore(role, folds_max=folds_max)
    whole = [one for one in states if len(one.copy) == len(fold_model.SCRIPT) + folds_max]
    remaining = {len(fold_model.folds_in(one.copy)) for one in whole if one.copy != one.log}
    assert remaining >= {1, 2}, "some folds must have been superseded, and others kept"


@pytest.mark.parametrize("rule", fold_model.RULES)
def test_the_model_of_folding_fails_when_any_one_rule_is_left_out(rule: str) -> None:
    role, _ = fold_model.RULES[rule]
    with pytest.raises(Violation):
        fold_model.explore(role, rule)


def test_a_store_that_is_backfilled_with_spans_gets_the_current_log_and_judges_marks_correctly() -> None:
    whole = [one for one in span_model.explore() if one.was_damaged and not one.lacked]
    assert {len(one.chain) for one in whole} == {*range(4, span_model.FRAMES + 1)}


@pytest.mark.parametrize("rule", span_model.RULES | span_model.ASSUMED)
def test_the_model_of_spans_fails_when_any_one_rule_is_left_out(rule: str) -> None:
    with pytest.raises(Violation):
        span_model.explore(rule)
