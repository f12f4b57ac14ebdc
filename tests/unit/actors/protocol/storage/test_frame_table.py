"""`FrameTable` behaves like a plain list in which the frames of a span share one item."""

import random
from array import array
from itertools import count

import pytest

from trilogue.actors.protocol.storage.frame_table import FrameTable, TwoEndedArray

pytestmark = pytest.mark.quick


def some_frames(rng, values):
    table, plain = FrameTable(TwoEndedArray(array("Q")), TwoEndedArray(array("Q"))), []
    for _ in range(rng.randrange(5)):
        value, frames = next(values), rng.choice([1, 1, 2, 7])
        table.add(value, value + 1, frames)
        plain += [value] * frames
    return table, plain


def renumbered(plain, values):
    """Give equal neighbours one new value, so that the two halves of a cut span count as two spans."""
    names = [next(values) if at == 0 or value != plain[at - 1] else None for at, value in enumerate(plain)]
    for at, name in enumerate(names):
        names[at] = name or names[at - 1]
    return names


@pytest.mark.parametrize("seed", range(60))
def test_every_change_matches_a_plain_list(seed):
    rng, values = random.Random(seed), count(1, 2)
    table, plain = some_frames(rng, values)
    for _ in range(40):
        other, others = some_frames(rng, values)
        first = rng.randrange(len(plain) + 1)
        last = rng.randrange(first, len(plain) + 1) - 1
        match rng.choice(["behind", "before", "before", "behind", "cut", "part", "put", "merge"]):
            case "behind":
                table.put_behind(other)
                plain = plain + others
            case "before":
                table.put_before(other)
                plain = others + plain
            case "cut":
                table.cut(first)
                plain = plain[:first]
            case "part":
                table = table.part(first, last + 1)
                plain = plain[first : last + 1]
            case "put" if first <= last:
                table.put(first, last, value := next(values), value + 1)
                plain[first : last + 1] = [value] * (last + 1 - first)
            case "merge":
                starts = [at for at in range(len(plain)) if at == 0 or plain[at] != plain[at - 1]]
                cuts = sorted(rng.sample([*starts, len(plain)], min(4, len(starts) + 1) // 2 * 2))
                intervals = [(start, end - 1) for start, end in zip(cuts[::2], cuts[1::2], strict=True)]
                table.merge(intervals)
                for start, end in intervals:
                    plain[start : end + 1] = [plain[end]] * (end + 1 - start)
        assert len(table) == len(plain)
        assert [table.left[table.row_of(at)] for at in range(len(plain))] == plain
        assert [table.right[table.row_of(at)] - 1 for at in range(len(plain))] == plain
        plain = renumbered(plain, values)
        for at, value in enumerate(plain):
            table.left[table.row_of(at)], table.right[table.row_of(at)] = value, value + 1
            assert table.bounds(at) == (plain.index(value), plain.index(value) + plain.count(value) - 1)
        assert len(table.left) == len(set(plain))


def test_a_span_of_a_trillion_frames_takes_one_row():
    table = FrameTable(TwoEndedArray(array("Q")), TwoEndedArray(array("Q")))
    for value, frames in enumerate([1, 10**12, 1]):
        table.add(value, 0, frames)
    assert [table.row_of(at) for at in (0, 1, 10**12, 10**12 + 1)] == [0, 1, 1, 2]
    assert (len(table.part(5, 10**12 + 2)), len(table.left)) == (10**12 - 3, 3)
