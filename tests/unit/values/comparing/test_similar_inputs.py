"""Inputs of a step that differ only where Python's hashes are equal, or only after a change in place, count as different."""

from decimal import Decimal

import numpy as np
import pandas as pd
import pytest

from trilogue.values.comparing.fingerprints import Fingerprints

pytestmark = pytest.mark.environments("pythons")

CONTAINERS = {
    "list": lambda one: [one] * 5_000,
    "set": lambda one: {one, *range(1, 5_000)},
    "rows": lambda one: [{"a": one} for _ in range(500)],
    "array": lambda one: np.full((2_500, 2), one, object),
    "frame": lambda one: pd.DataFrame({"a": [one, "x", 1]}),
}


@pytest.mark.parametrize("container", CONTAINERS)
@pytest.mark.parametrize(("one", "other"), [(-1, -2), (-1.0, -2.0), (Decimal(-1), Decimal(-2)), (0, "")])
def test_items_with_equal_hashes_differ(container, one, other):
    fingerprints = Fingerprints()
    first, same, second = (fingerprints.of(CONTAINERS[container](item), is_whole=True) for item in (one, one, other))
    assert first.matches(same)
    assert not first.matches(second)


@pytest.mark.parametrize("items", [[1, 2], [1.0, 2.0], [True, False], ["a", 1]], ids=str)
def test_the_array_of_a_series_differs_after_a_change_in_place(items):
    fingerprints, array = Fingerprints(), pd.Series(items).array.copy()
    before = fingerprints.of(array, is_whole=True)
    assert before.matches(fingerprints.of(array.copy(), is_whole=True))
    array[0] = array[1]
    assert not before.matches(fingerprints.of(array, is_whole=True))
