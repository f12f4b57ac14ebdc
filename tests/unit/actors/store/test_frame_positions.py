"""Rewriting a segment updates the positions of its frames in batches and leaves other frames in place."""

from array import array
from random import Random

import pytest

from trilogue.actors.journal.control_records import Position
from trilogue.actors.store.frame_positions import _MOVED_AT_ONCE, FramePositions

FRAMES = 3 * _MOVED_AT_ONCE + 10
Moved = tuple[int, int, int, int]


def places(base: int = 1) -> FramePositions:
    """Return consecutive 80-byte frames in segment 1. The frames below `base` are backfilled."""
    made = FramePositions()
    if base > 1:
        made.join(base, [], base)
    made.take_run(base, 1, array("Q", [80 * k for k in range(base, FRAMES + 1)]), array("I", [80] * (FRAMES + 1 - base)))
    for index in range(base - 1, 0, -1):
        made.fill(index, Position(1, 80 * index, 80), index)
    assert [made.at(index) for index in (1, FRAMES)] == [Position(1, 80, 80), Position(1, 80 * FRAMES, 80)]
    return made


def move(made: FramePositions, moves: list[Moved]) -> list[Position | None]:
    for ready in list(made.prepare(1, moves)):
        made.move(ready)
    return [made.at(index) for index in range(1, FRAMES + 1)]


@pytest.mark.parametrize("base", [1, 2000])
@pytest.mark.parametrize("order", ["a row", "with gaps", "twice", "backwards"])
def test_compaction_changes_the_positions_of_only_the_frames_in_the_rewritten_segment(base: int, order: str) -> None:
    moves: list[Moved] = [(index, 80 * index, 40 * index, 40) for index in range(5, FRAMES - 5)]
    if order == "with gaps":
        moves = Random(1).sample(moves, len(moves) // 2)
    elif order == "twice":  # The segment also contains a superseded frame.
        moves = [one for index, old, new, size in moves for one in ((index, old + 8, new + 8, size), (index, old, new, size))]
    elif order == "backwards":
        moves = moves[::-1]
    moved = {index for index, *_ in moves}
    assert move(places(base), moves) == [
        Position(1, 40 * index, 40) if index in moved else Position(1, 80 * index, 80) for index in range(1, FRAMES + 1)
    ]


def test_compaction_does_not_overwrite_the_position_of_a_concurrently_moved_frame() -> None:
    made = places()
    move(made, [(100, 8000, 8, 16)])
    found = move(made, [(index, 80 * index, 40 * index, 40) for index in range(1, FRAMES + 1)])
    assert found[99] == Position(1, 8, 16)
    assert found[98:101:2] == [Position(1, 40 * 99, 40), Position(1, 40 * 101, 40)]


def test_new_positions_for_frames_that_the_store_does_not_hold_are_ignored() -> None:
    made = places()
    before = move(made, [])
    assert move(made, [(index, 80 * index, 40, 40) for index in range(FRAMES + 1, FRAMES + 5)]) == before
