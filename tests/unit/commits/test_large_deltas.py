"""Deltas of large states are exact, and omit what is unchanged."""

from random import Random

import msgpack
import pytest

from trilogue.commits.byte_delta import PatchedString, delta_bytes, patched
from trilogue.commits.large_delta import large_delta_of

SIZE = 300_000
A, B, C, D, E = (Random(seed).randbytes(SIZE) for seed in range(5))
NUMBERS = [k / 7 for k in range(20_000)]
ROWS = [Random(seed).randbytes(600) for seed in range(513)]


@pytest.mark.parametrize(
    ("old", "new", "changed_bytes"),
    [
        ({"n": 1, "a": A, "m": 1}, {"n": 1000, "a": A, "m": "more"}, 0),
        ({"a": A, "b": B[:20_000], "c": C}, {"a": D, "b": B[:20_000], "c": E}, 2 * SIZE),
        ({"a": A, "b": NUMBERS, "c": C}, {"a": D + D, "b": [*NUMBERS, 1], "c": E}, 3 * SIZE),
        ({"a": A, "b": B}, {"a": B, "b": A}, 0),
        ({"now": A, "past": [B]}, {"now": C, "past": [B, A]}, SIZE),
        ({"a": A, "best": None}, {"a": A, "best": A}, 0),
        ({"a": A}, {"a": A[:1000] + B[:50] + A[1050:200_000] + B[:50] + A[200_050:]}, 100),
        ({"a": A}, {"a": A[50_000:] + B[:50_000]}, 50_000),
        ({"a": bytes(SIZE), "n": 1}, {"a": bytes(1000) + b"x" + bytes(SIZE - 1001), "n": 2}, 0),
        ({"a": A, "rows": ROWS[:-1]}, {"a": B, "rows": ROWS}, SIZE + 600),
    ],
    ids=["shifted", "between", "list", "swapped", "moved", "copied", "edited", "window", "zeros", "rows"],
)
def test_a_delta_holds_only_what_has_changed(old, new, changed_bytes):
    old, new = msgpack.packb(old), msgpack.packb(new)
    delta = large_delta_of(old, new)
    assert patched(old, delta) == new
    assert delta_bytes(delta) < changed_bytes + 200


def test_a_series_of_deltas_is_exact_for_any_bytes():
    dice, string, old = Random(0), PatchedString(piece_bytes_min=500), b""
    for turn in range(400):
        new = old if turn % 5 else msgpack.packb([one[:20_000] for one in dice.choices([A, B, C, bytes(SIZE)], k=3)])
        at = dice.choice([dice.randrange(8), dice.randrange(len(new) + 1)])
        new = new[:at] + dice.randbytes(dice.randrange(40)) + new[at + dice.choice([0, 1, 9_000]) :]
        string.apply(delta := large_delta_of(old, new))
        assert patched(old, delta) == new
        assert turn % 13 or string.joined() == new
        old = new
