"""The shortcuts for a step's constant arguments and results store what the general code stores."""

from functools import partial
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from trilogue.values.codec import ValueCodec
from trilogue.values.comparing.argument_digests import ArgumentDigest, digest_of_bare
from trilogue.values.comparing.fingerprints import is_bare
from trilogue.values.large.size_bounds import pack_primitive

pytestmark = pytest.mark.environments("pythons")

CONSTANTS = st.none() | st.booleans() | st.integers(-(2**63), 2**64 - 1) | st.floats() | st.text(max_size=50) | st.binary()


def work(*_):
    pass


@given(st.lists(CONSTANTS, max_size=16))
def test_bare_work_has_the_digest_that_a_reading_finds(arguments):
    bare = partial(work, *arguments)
    assert is_bare(bare)
    read = ArgumentDigest(bare)
    assert digest_of_bare(bare) == read.before_run == read.after_run()


def test_work_that_may_change_is_not_bare():
    captured = []
    others = partial(work, []), partial(work, key=1), partial(lambda: captured), partial(lambda log=captured: log)
    assert not any(map(is_bare, (*others, partial(captured.append, 1))))


@given(CONSTANTS)
def test_a_primitive_is_stored_as_the_codec_stores_it(value):
    codec = ValueCodec(Any, msgpack_compatible=True)
    packed = pack_primitive(value)
    assert packed == codec.dump(value)
    assert repr(codec.load(packed)) == repr(value)


@pytest.mark.parametrize("value", [2**64, "\ud800", bytearray(1), type("Name", (str,), {})("ann"), [1]], ids=ascii)
def test_other_values_are_left_to_the_codec(value):
    assert pack_primitive(value) is None
