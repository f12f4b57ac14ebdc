"""Messages that a correct sender would not build."""

from typing import Any

import msgpack

from trilogue import wire


def raw(kind: type[wire.Message], *fields: Any) -> Any:
    """Return the array of such a message, with these fields. A request's id follows its other fields."""
    return [kind.__struct_config__.tag, *fields]


def received(message: Any) -> Any:
    """Return what a receiver decodes from a message or an array. Raises `ValueError` if it is malformed."""
    return wire.message_decoder()(msgpack.packb(message) if isinstance(message, list) else wire.encoder.encode(message))
