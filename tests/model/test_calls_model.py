"""The model of calls keeps its guarantees in every interleaving, and needs each of its rules."""

import pytest
from calls_model import RULES, WORKERS, Model, explore
from state_space import Violation

CALLS = 3  # Enough to fill a commit, and to write another one after it.
WITHOUT = {
    "conditional": (Model.fetcher, "changed"),
    "result in commit": (Model.fetcher, "missing"),
    "reply after commit": (Model.fetcher, "changed"),
    "keep results": (Model.fetcher, "missing"),
    "archive before drop": (Model.fetcher, "missing"),
    "archive after load": (Model.fetcher, "missing"),
    "wait before lookup": (Model.fetcher, "stuck"),
    "commit before archive": (Model.fetcher, "missing"),
    "look again": (Model.fetcher, "missing"),
    "confirm writer": (Model.reader, "stale"),
    "fresh state": (Model.reader, "stale"),
}
"""For each rule, the observer that notices its absence, and the violation."""


@pytest.mark.guarantee("G12", "G13")
def test_a_call_returns_its_committed_result_in_every_interleaving() -> None:
    """This also holds for a client that fetches the result later."""
    states = explore(Model.fetcher, CALLS)
    finished = {one.newest.state for one in states if one.cursor == CALLS and one.archive and one.observer.step == "done"}
    assert len(finished) == len(WORKERS) ** CALLS


@pytest.mark.guarantee("G14")
def test_a_read_only_call_always_sees_the_effects_of_calls_that_have_returned() -> None:
    states = explore(Model.reader, 2)
    assert any(one.observer.step == "run" and one.observer.epoch < one.epoch for one in states)


@pytest.mark.parametrize("rule", RULES)
def test_the_model_of_calls_fails_when_any_one_rule_is_left_out(rule: str) -> None:
    observer, violation = WITHOUT[rule]
    with pytest.raises(Violation, match=f"^{violation}: "):
        explore(observer, CALLS, rule)
