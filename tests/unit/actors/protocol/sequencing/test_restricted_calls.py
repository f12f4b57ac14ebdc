"""A SessionActor must recognize every message that a worker would run as a call."""

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from trilogue.actors.protocol.sequencing.restricted_calls import is_call
from trilogue.commits.calls.call_messages import unpack_call

pytestmark = pytest.mark.quick

ARRAYS = [b"\x95", b"\xdc\x00\x05", b"\xdd\x00\x00\x00\x05"]
INTEGERS = [b"", *(bytes([first + k]) + bytes(2**k - 1) for first in (0xCC, 0xD0) for k in range(4))]
TEXTS = [b"\xa1", b"\xd9\x01", b"\xda\x00\x01", b"\xdb\x00\x00\x00\x01"]


@given(st.sampled_from(ARRAYS), st.sampled_from(INTEGERS), st.integers(0, 8), st.sampled_from(TEXTS))
def test_each_encoding_of_a_call_is_recognized_exactly_if_a_worker_decodes_it(array, integer, kind, text):
    body = array + integer + bytes([kind]) + text + b"m\x80\xc2\xc0"
    assert is_call("Wallet/a", body) == (unpack_call(body) is not None) == (1 <= kind <= 4)


def test_other_messages_and_sessions_are_no_calls():
    assert not is_call("room", msgpack.packb([1, "m", {}, False, None]))
    for body in (b"", b"text", b'{"a": 1}', msgpack.packb([1, "m"]), msgpack.packb([1, 2, 3, 4, 5])):
        assert not is_call("room/7", body)
