"""Which pieces of a backup a run copies again."""

import pytest

from trilogue.data_tools.backups.copying import merges, touched
from trilogue.data_tools.backups.manifest import ChainEnd, Piece


def piece(size, last=0):
    return Piece("", size, "", ChainEnd(last))


@pytest.mark.parametrize(
    ("ranges", "positions"),
    [
        (None, {0, 1, 2}),
        ([], set()),
        ([[10, 10]], {0}),
        ([[10, 11]], {0, 1}),
        ([[1, 1], [21, 99]], {0, 2}),
        ([[31, 40]], set()),
    ],
)
def test_a_piece_is_copied_again_if_any_of_its_frames_was_rewritten(ranges, positions):
    assert touched([piece(1, 10), piece(1, 20), piece(1, 30)], ranges) == positions


@pytest.mark.parametrize(("partitions", "new_bytes"), [(1, 1000), (4, 10**6), (64, 10**5), (64, 10**7)])
def test_hundreds_of_runs_keep_the_files_few_and_the_merges_cheap(partitions, new_bytes):
    logs = {log: [piece(4 * 10**6)] * (256 // partitions) for log in range(partitions)}
    for _ in range(300):
        total = sum(one.size for pieces in logs.values() for one in pieces)
        chosen = merges(logs)
        assert sum(merge.size for merge in chosen) <= total / 50
        for merge in sorted(chosen, key=lambda merge: -merge.positions.start):
            logs[merge.log][merge.positions.start : merge.positions.stop] = [piece(merge.size)]
        for pieces in logs.values():
            pieces.append(piece(new_bytes // partitions))
    assert sum(map(len, logs.values())) <= total / 2_000_000 + 12 * partitions
