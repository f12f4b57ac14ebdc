"""The handler simulation: no seeded run violates a guarantee, and each planted bug is detected."""

from __future__ import annotations

import pytest
from handled.bugs import BUGS, first_anomaly
from handled.seeded_run import FAULTS, play
from soak import play_handlers_chunk

EFFECTS = [
"ReadMessagesEffect", "DelayEffect", "TrimSessionEffect", "ResumeCallEffect", "CheckCommitEffect", "CancelCallEffect",
]  # fmt: skip
MUST_OCCUR = [*EFFECTS, "written: code 20", "written: code 0, duplicate"]


def test_handler_effects_happen_exactly_once_under_faults() -> None:
    """Each message, timer and send takes effect once, and the result of a step never changes."""
    played = play_handlers_chunk(0, 400)
    assert played.failed == []
    assert [name for name in (*(f"fault: {fault}" for fault in FAULTS), *MUST_OCCUR) if not played.covered[name]] == []


@pytest.mark.parametrize("name", BUGS)
def test_each_planted_bug_is_detected(name: str) -> None:
    found = first_anomaly(BUGS[name])
    assert found is not None
    assert play(found[0])[0] == [], "the same seed must pass without the bug"
