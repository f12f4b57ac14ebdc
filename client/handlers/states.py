"""How a handler's state becomes the bytes in a commit, and back."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import cache
from typing import Any

import msgpack

from trilogue.actors.protocol.errors import UsageError
from trilogue.client.handlers.commits import pack, unpack


class StateCodec:
    """Loads and saves the state of one session. Each call of a handler has its own."""

    __slots__ = ("_kind", "_load", "_save")

    def __init__(self, kind: type) -> None:
        self._kind = kind
        self._save, self._load = _codec_of(kind)

    def load(self, packed: bytes) -> Any:
        """Return the state in a commit, or a new state if `packed` is empty."""
        return self._load(packed) if packed else self._kind()

    def save(self, state: Any) -> tuple[bytes, Any]:
        """Return the bytes to commit, and the state that the next event sees."""
        packed = self._save(state)
        return packed, self._load(packed)


def check_state_class(kind: type) -> None:
    """Raise `UsageError` if states of this class cannot be stored."""
    try:
        StateCodec(kind).save(kind())
    except Exception as error:
        text = "take dict, a dataclass or a pydantic model, with a default for each field"
        raise UsageError(f"state={kind!r} cannot be kept ({str(error).splitlines()[0]}): {text}") from None


@cache
def _codec_of(kind: type) -> tuple[Callable[[Any], bytes], Callable[[bytes], Any]]:
    """How a state of this class is packed, and unpacked. Fields that a packed state lacks get their defaults."""
    if kind is dict:
        return pack, unpack
    from pydantic import TypeAdapter
    from pydantic_core import to_jsonable_python

    adapter: TypeAdapter[Any] = TypeAdapter(kind)

    def plain(value: Any) -> Any:
        if hasattr(value, "get_secret_value"):  # pydantic would keep its stars
            return value.get_secret_value()
        return [*value] if isinstance(value, set | frozenset | deque) else to_jsonable_python(value)

    def save(state: Any) -> bytes:
        fields = adapter.dump_python(state, by_alias=False, round_trip=True, warnings="error")
        packed: bytes = msgpack.packb(fields, default=plain, buf_size=256)
        return packed

    return save, lambda packed: adapter.validate_python(unpack(packed), strict=False, by_alias=False, by_name=True)
