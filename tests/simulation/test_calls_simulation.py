"""The simulation of calls to durable actors: no seeded run violates a guarantee, and each planted bug is detected."""

import pytest
from called.bugs import BUGS
from called.seeded_run import FAULTS, play
from handled.bugs import first_anomaly
from soak import play_seeds

pytestmark = pytest.mark.part("programs")

MUST_OCCUR = ["ack: duplicate", "ack: repeated key", "calls skipped", "lookup: results", "lookup: trimmed"]


@pytest.mark.guarantee("G12", "G13")
def test_each_call_takes_effect_once() -> None:
    """Its callers get the committed result."""
    played = play_seeds("calls", 0, 30)
    assert played.failed == []
    assert [name for name in (*(f"fault: {fault}" for fault in FAULTS), *MUST_OCCUR) if not played.covered[name]] == []


@pytest.mark.long
@pytest.mark.parametrize("name", BUGS)
def test_each_bug_planted_in_calls_is_detected(name: str) -> None:
    found = first_anomaly(BUGS[name], play=play)
    assert found is not None
    assert play(found[0])[0] == [], "the same seed must pass without the bug"
