"""The codec copies a large value as seldom as it can, and keeps nothing of it."""

import tracemalloc
from typing import Any

import numpy as np
import pytest

from trilogue.values.codec import ValueCodec
from trilogue.values.encoder import Encoder
from trilogue.values.methods.typed_value import TypedValue
from trilogue.values.type_hints.hints import ANY
from trilogue.values.value_format import BadValue, Memory, join

SIZE_BYTES = 4 << 20
WEIGHTS = np.arange(SIZE_BYTES // 8)


class Labelled(list):
    pass


def copies(function, value):
    """Return how many copies the function has left behind, and how many existed at once."""
    tracemalloc.start()
    try:
        function(value)
        return [round(one / SIZE_BYTES) for one in tracemalloc.get_traced_memory()]
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("value", [WEIGHTS, bytes(SIZE_BYTES), {"a": [WEIGHTS]}], ids=type)
def test_a_large_value_is_copied_once(value):
    codec = TypedValue(Any, "value")
    assert copies(codec.dump, value) == [0, 1]
    assert copies(codec.load, codec.dump(value)) == [0, 2 if type(value) is dict else 1]


def test_no_buffer_outlives_a_large_text():
    assert copies(TypedValue(str, "value").dump, "a" * SIZE_BYTES)[0] == 0


def test_large_arrays_have_the_form_of_small_ones():
    labelled = Labelled([WEIGHTS.view("M8[s]"), WEIGHTS.view("i4,i4")])
    labelled.weights = WEIGHTS[:40_000]
    value = {"a": WEIGHTS[::2], "b": labelled, "c": 1 << 70}
    assert ValueCodec().dump(value) == join(*Encoder(Memory(), is_careful=True).encode(value, ANY))


def test_an_array_may_take_64_mib():
    assert ValueCodec().dump(np.zeros(64 << 20, "u1"))
    with pytest.raises(BadValue, match=r"65\.0 MiB.*limit is 64 MiB"):
        ValueCodec().dump(np.zeros(65 << 20, "u1"))
