"""The comparison of one bucket of a device's summary."""

from functools import reduce
from itertools import product
from operator import xor

from trilogue.gateway.sync.summary import compare, tag_of


def test_every_combination_of_added_changed_and_lost_rooms_comes_right() -> None:
    for states in product([(None, None), (1, 1), (1, 2), (None, 1), (1, None)], repeat=4):
        stored, current = (
            {name: tag_of(name, [state[side]]) for name, state in zip("abcd", states, strict=True) if state[side]}
            for side in (0, 1)
        )
        sessions, outdated = compare(7, reduce(xor, stored.values(), 0), current)
        kept = {name: tag for name, tag in stored.items() if not outdated or outdated.get("hash", tag >> 32) != tag >> 32}
        assert kept | {name: current[name] for name in sessions} == current
        if len(changed := [name for name in "abcd" if stored.get(name) != current.get(name)]) <= 1:
            assert [*sessions] == [name for name in changed if name in current]
