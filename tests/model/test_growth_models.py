"""The models of change logs and of shares keep their guarantees in every interleaving, and need each of their rules."""

import change_log_model
import pytest
import shares_model
from state_space import Violation

CALLS = 2  # Enough for both workers to compete, or for a snapshot to replace a chunk.
HANDLER_RULES = ("handler takes number", "delete if unchanged", "commit remains")


@pytest.mark.guarantee("G12")
@pytest.mark.parametrize(
    "event", ["operator commits", "operator forgets", pytest.param("handler forgets", marks=pytest.mark.long)]
)
def test_the_newest_commit_gives_the_whole_state_and_a_forgotten_one_leaves_nothing(event: str) -> None:
    states = change_log_model.explore(event, CALLS)
    assert any(one.event == "over" and None in one.chunks and len(one.newest.seqs) > 1 for one in states)


@pytest.mark.parametrize("rule", change_log_model.RULES)
def test_the_model_of_change_logs_fails_when_any_one_rule_is_left_out(rule: str) -> None:
    with pytest.raises(Violation):
        change_log_model.explore("handler forgets" if rule in HANDLER_RULES else "operator forgets", CALLS, rule)


@pytest.mark.guarantee("G12")
@pytest.mark.parametrize("job", ["call", pytest.param("timer", marks=pytest.mark.long)])
def test_the_next_owner_of_a_share_finds_every_unfinished_job(job: str) -> None:
    states = shares_model.explore(job)
    assert any(one.newest.lists_job and one.newest.parts[0] != one.newest.parts[1] for one in states)


@pytest.mark.long
@pytest.mark.parametrize("rule", shares_model.RULES)
def test_the_model_of_shares_fails_when_any_one_rule_is_left_out(rule: str) -> None:
    with pytest.raises(Violation, match=r"^skipped by "):
        shares_model.explore("timer", rule)
