"""The handler simulation: no seeded run violates a guarantee, and each planted bug is detected."""

import pytest
from handled.backlog_run import play_with_backlog
from handled.bugs import BACKLOG_BUGS, BUGS, LOG_BUGS, SHARES_BUGS, first_anomaly
from handled.logged_run import play_logged
from handled.seeded_run import FAULTS, play
from handled.shared_run import play_shared
from soak import play_seeds

pytestmark = pytest.mark.part("programs")

EFFECTS = [
"ReadMessagesEffect", "DelayEffect", "TrimSessionEffect", "ResumeCallEffect", "CheckCommitEffect", "CancelCallEffect",
]  # fmt: skip
MUST_OCCUR = [*EFFECTS, "written: code 20", "written: code 0, duplicate"]


def test_handler_effects_happen_exactly_once_under_faults() -> None:
    """Each message, timer and send takes effect once, and the result of a step never changes."""
    played = play_seeds("handlers", 0, 400)
    assert played.failed == []
    assert [name for name in (*(f"fault: {fault}" for fault in FAULTS), *MUST_OCCUR) if not played.covered[name]] == []


@pytest.mark.long
@pytest.mark.parametrize("name", BUGS)
def test_each_planted_bug_is_detected(name: str) -> None:
    found = first_anomaly(BUGS[name])
    assert found is not None
    assert play(found[0])[0] == [], "the same seed must pass without the bug"


def test_effects_happen_exactly_once_on_workers_that_divide_partitions() -> None:
    played = play_seeds("shares", 0, 300)
    assert played.failed == []
    assert [name for name in ("fault: join", *MUST_OCCUR) if not played.covered[name]] == []


@pytest.mark.long
@pytest.mark.parametrize("name", SHARES_BUGS)
def test_each_planted_bug_of_shares_is_detected(name: str) -> None:
    found = first_anomaly(SHARES_BUGS[name], play=play_shared)
    assert found is not None
    assert play_shared(found[0])[0] == [], "the same seed must pass without the bug"


def test_effects_happen_exactly_once_while_sessions_wait_for_their_turns() -> None:
    assert play_seeds("backlog", 0, 200).failed == []


@pytest.mark.long
@pytest.mark.parametrize("name", BACKLOG_BUGS)
def test_each_planted_bug_of_the_backlog_is_detected(name: str) -> None:
    found = first_anomaly(BACKLOG_BUGS[name], play=play_with_backlog)
    assert found is not None
    assert play_with_backlog(found[0])[0] == [], "the same seed must pass without the bug"


def test_effects_happen_exactly_once_with_timers_and_steps_in_record_logs() -> None:
    played = play_seeds("logs", 0, 150)
    assert played.failed == []
    wanted = "LoadLogEffect", "TrimLogsEffect", "chunks of timers", "chunks of journal"
    assert [name for name in wanted if not played.covered[name]] == []


@pytest.mark.long
@pytest.mark.parametrize("name", LOG_BUGS)
def test_each_planted_bug_of_record_logs_is_detected(name: str) -> None:
    found = first_anomaly(LOG_BUGS[name], play=play_logged)
    assert found is not None
    assert play_logged(found[0])[0] == [], "the same seed must pass without the bug"
