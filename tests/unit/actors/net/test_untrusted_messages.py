"""A restricted token cannot make an actor build millions of objects for one message."""

from typing import Any

import msgpack
import pytest

from raw_messages import raw
from trilogue import wire
from trilogue.actors.net.framing import unpack_array
from trilogue.actors.protocol.errors import ProtocolError
from trilogue.actors.protocol.limits import DEFAULT_LIMITS


def chain_of_arrays() -> list[Any]:
    """Return arrays of which none ends before the last item."""
    inner: list[Any] = []
    for _ in range(20):
        inner = [*[1] * 9_999, inner]
    return inner


@pytest.mark.parametrize(
    "item",
    [
        [[[]] * 4_000] * 100,
        [[{}] * 4_000] * 100,
        [[1] * 4_000] * 200,
        dict.fromkeys(map(str, range(20_000))),
        chain_of_arrays(),
    ],
    ids=["arrays", "maps", "numbers", "keys", "nesting"],
)
def test_a_message_with_too_many_items_is_refused_unless_the_peer_has_all_rights(item: Any) -> None:
    payload = memoryview(msgpack.packb(raw(wire.Write, [item])))
    with pytest.raises(ProtocolError):
        unpack_array(payload)
    assert wire.message_decoder()(payload) == wire.Write([item])


def test_the_most_messages_that_a_submission_may_have_are_accepted() -> None:
    columns = [[item] * DEFAULT_LIMITS.turn_runs_max for item in ("session", "ann", "/0", 1, 0, 0, 5, b"", "key", b"")]
    message = raw(wire.Submit, 1, columns, "secret", 0, columns[3])
    assert unpack_array(memoryview(msgpack.packb(message))) == message
