"""The shortcut for a step's constant result stores what the general code stores."""

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from trilogue.values.codec import ValueCodec
from trilogue.values.large.size_bounds import pack_primitive

CONSTANTS = st.none() | st.booleans() | st.integers(-(2**63), 2**64 - 1) | st.floats() | st.text(max_size=50) | st.binary()


@given(CONSTANTS)
def test_a_primitive_is_stored_as_the_codec_stores_it(value):
    codec = ValueCodec(Any, msgpack_compatible=True)
    packed = pack_primitive(value)
    assert packed == codec.dump(value)
    assert repr(codec.load(packed)) == repr(value)


@pytest.mark.parametrize("value", [2**64, "\ud800", bytearray(1), type("Name", (str,), {})("ann"), [1]], ids=ascii)
def test_other_values_are_left_to_the_codec(value):
    assert pack_primitive(value) is None
