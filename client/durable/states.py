"""Serializes a handler's state for commits. Stored fields that the state's classes lack are preserved.

Every `trilogue` command imports this module. The value codec needs pydantic, which is slow to load, so the codec is imported on
first use.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from typing import TYPE_CHECKING, Any

import msgpack

from trilogue.actors.protocol.errors import UsageError
from trilogue.client.values.value_format import BadValue, Memory, pack_exact

if TYPE_CHECKING:
    from trilogue.client.values.codec import ValueCodec
    from trilogue.client.values.shortcuts import Shortcut

_unpack = msgpack.unpackb


class StateCodec:
    """Loads and saves the state of one session. Each handler call has its own instance.

    `warn` receives a key and a text for each probable mistake in the state's classes.
    """

    __slots__ = ("_kind", "_memory", "_owners", "_warn")

    def __init__(self, kind: type, warn: Callable[[str, str], None] | None = None) -> None:
        self._warn = warn
        self._kind = kind
        self._memory: Memory | None = None
        self._owners: dict[Any, Any] | None = None  # None if the state has no unknown fields

    def load(self, packed: bytes) -> Any:
        """Decode a commit's state, or create a new state if `packed` is empty. A `UsageError` names the invalid field."""
        if not packed:
            return self._kind()
        if 0x80 <= packed[0] <= 0x8F or packed[0] == 0xDE:  # A plain msgpack map, which has no type annotations.
            try:
                data = _unpack(packed, strict_map_key=False)
                return data if self._kind is dict else _shortcut_of(self._kind).load(data)
            except Exception:
                pass  # Fall back to the full codec, which also reports errors.
        try:
            return self._load(packed)
        except BadValue as error:
            raise UsageError(f"the state cannot be loaded: {error}") from error.__cause__

    def save(self, state: Any) -> tuple[bytes, Any]:
        """Return the bytes to commit, and the state that the next event sees. A `UsageError` names the unstorable field."""
        try:
            if self._kind is dict:
                packed = _pack_plain(state)
                return packed, _unpack(packed, strict_map_key=False)
            if self._owners is None:
                dump, load = _shortcut_of(self._kind)
                packed = pack_exact(dump(state))
                return packed, load(_unpack(packed, strict_map_key=False))
        except Exception:
            pass  # Fall back to the full codec, which also reports errors.
        memory = self._memory = self._memory or Memory()
        try:
            if self._owners:
                from trilogue.client.values.unknown_fields import pass_on_unknown_fields

                pass_on_unknown_fields(self._owners, state, memory)
            packed = _codec_of(self._kind).dump(state, memory)
            return packed, self._load(packed)
        except (BadValue, RecursionError) as error:
            raise UsageError(f"the state cannot be kept: {error}") from error.__cause__

    def _load(self, packed: bytes) -> Any:
        memory = self._memory = self._memory or Memory()
        memory.unknown, self._owners = {}, None
        state = _codec_of(self._kind).load(packed, memory)
        if memory.unknown:
            from trilogue.client.values.unknown_fields import owners_in

            self._owners = owners_in(state, memory)
        return state


def has_changed(kind: type, state: Any, committed: bytes) -> bool:
    """Return whether `state` differs from the committed state from which it was loaded.

    Different bytes alone do not prove a change, because another version of the class may have written the committed state.
    """
    if (packed := StateCodec(kind).save(state)[0]) == committed:
        return False
    first, second = (StateCodec(kind).load(committed) for _ in range(2))
    is_comparable = first == second  # Two loads differ if a default is new each time, such as a random UUID.
    return bool(is_comparable and first != state and StateCodec(kind).save(first)[0] != packed)


def check_state_class(kind: type) -> None:
    """Raise `UsageError` if states of this class cannot be stored."""
    try:
        StateCodec(kind).save(kind())
    except Exception as error:
        text = "use dict, a dataclass or a pydantic model, with a default for each field"
        raise UsageError(f"state={kind!r} cannot be kept ({str(error).splitlines()[0]}): {text}") from None


@cache
def _codec_of(kind: type) -> ValueCodec:
    from trilogue.client.values.codec import ValueCodec

    return ValueCodec(Any, "state", msgpack_compatible=True) if kind is dict else ValueCodec(kind, "state")


@cache
def _shortcut_of(kind: type) -> Shortcut:
    from trilogue.client.values.shortcuts import shortcut_for

    return shortcut_for(_codec_of(kind).hint)


def _pack_plain(state: Any) -> bytes:
    packed: bytes
    try:
        packed = pack_exact(state)
    except TypeError:
        packed = msgpack.packb(state, strict_types=True, default=_tuple_as_list, buf_size=1024)
    return packed


def _tuple_as_list(value: Any) -> list[Any]:
    if type(value) is not tuple:
        raise TypeError
    return [*value]
