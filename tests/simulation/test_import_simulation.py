"""An import that is interrupted and repeated under the simulated faults stores each row once, at its seq."""

import pytest
from real_shells.imports import ImportRun
from real_shells.seeded_run import play

from trilogue.actors.protocol.sequencing import placements, sequencer


@pytest.mark.guarantee("G16")
def test_interrupted_imports_store_each_row_once_at_its_seq() -> None:
    assert play(0, kind=ImportRun).anomalies == []


@pytest.mark.long
def test_simulation_detects_an_import_that_ignores_the_head_of_a_session() -> None:
    def append_anywhere(placement, head, *more):
        moved = placement._replace(after=head, first_seq=head + 1) if head else placement
        return placements.decide_placement(moved, head, *more)

    outcome = play(0, patches=[(sequencer, "decide_placement", append_anywhere)], kind=ImportRun)
    assert "moved: session contested" in outcome.anomalies
