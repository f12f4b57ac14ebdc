"""Serializes a handler's state for commits. Stored fields that the state's classes lack are preserved.

Every `trilogue` command imports this module. The value codec needs pydantic, which is slow to load, so the codec is imported on
first use.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache, partial
from typing import TYPE_CHECKING, Any

import msgpack

from trilogue.actors.protocol.errors import UsageError
from trilogue.client.values.value_format import BadValue, Memory, join, pack_exact, split

if TYPE_CHECKING:
    from trilogue.client.values.codec import ValueCodec
    from trilogue.client.values.shortcuts import Shortcut
    from trilogue.client.values.state_watch import CallWatch, StateWatch

_unpack = msgpack.unpackb


class StateCodec:
    """Loads and saves the state of one session. Each handler call has its own instance.

    `warn` receives a key and a text for each probable mistake in the state's classes.
    """

    __slots__ = ("_kind", "_memory", "_owners", "_warn", "_watch")

    def __init__(self, kind: type, warn: Callable[[str, str], None] | None = None) -> None:
        self._warn = warn
        self._kind = kind
        self._memory: Memory | None = None
        self._owners: dict[Any, Any] | None = None  # None if the state has no unknown fields
        self._watch: CallWatch | None = None

    def load(self, packed: bytes) -> Any:
        """Decode a commit's state, or create a new state if `packed` is empty. A `UsageError` names the invalid field."""
        kind, state = self._kind, None
        try:
            if packed and (0x80 <= packed[0] <= 0x8F or packed[0] == 0xDE):  # A plain msgpack map has no type annotations.
                data = _unpack(packed, strict_map_key=False)
                if kind is dict:
                    return data
                state = _shortcut_of(kind).load(data)
            elif packed and kind is not dict and _shortcut_of(kind).unset is not None:
                state = _shortcut_of(kind).decode(*split(packed))
        except Exception:
            pass  # Fall back to the full codec, which also reports errors.
        if state is None:
            try:
                state = self._load(packed) if packed else kind()
            except BadValue as error:
                raise UsageError(f"the state cannot be loaded: {error}") from error.__cause__
        if self._warn is not None and kind is not dict and (self._memory is not None or _watch_of(kind).is_needed):
            has_attributes = self._memory.has_attributes if self._memory else not packed and _watch_of(kind).has_initializers
            self._watching(len(packed)).loaded(state, has_attributes)
        return state

    def save(self, state: Any) -> tuple[bytes, Any]:
        """Return the bytes to commit, and the state that the next event sees. A `UsageError` names the unstorable field."""
        saved = None
        try:
            if self._kind is dict:
                packed = _pack_plain(state)
                return packed, _unpack(packed, strict_map_key=False)
            if self._owners is None:
                dump, load, unset = shortcut = _shortcut_of(self._kind)
                if unset is None:
                    packed = pack_exact(dump(state))
                    saved = packed, load(_unpack(packed, strict_map_key=False))
                else:
                    packed = join(dump(state), mark := unset.mark_of(state))
                    saved = packed, shortcut.decode(_unpack(packed, strict_map_key=False), mark)
                if self._watch is None:
                    return saved
        except Exception:
            pass  # Fall back to the full codec, which also reports errors.
        packed, following = saved or self._save(state)
        has_attributes = saved is None and self._memory is not None and self._memory.has_attributes
        if self._warn is not None and (has_attributes or self._watch is not None):
            load_again = partial(StateCodec(self._kind).load, packed)
            self._watching(len(packed)).saved(state, following, has_attributes, load_again)
        return packed, following

    def _save(self, state: Any) -> tuple[bytes, Any]:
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

    def _watching(self, size_bytes: int) -> CallWatch:
        if self._watch is None:
            assert self._warn is not None
            self._watch = _watch_of(self._kind).call(self._warn, size_bytes)
        return self._watch


def has_changed(kind: type, state: Any, committed: bytes) -> bool:
    """Return whether `state` differs from the committed state from which it was loaded.

    Different bytes alone do not prove a change, because another version of the class may have written the committed state.
    """
    if (packed := StateCodec(kind).save(state)[0]) == committed:
        return False
    from trilogue.client.values.equality import are_equal

    first = StateCodec(kind).load(committed)
    if are_equal(first, state) or StateCodec(kind).save(first)[0] == packed:
        return False
    return are_equal(first, StateCodec(kind).load(committed))  # Two loads differ if a default is new each time, such as a UUID.


def check_state_class(kind: type, warn: Callable[[str], None] | None = None) -> None:
    """Raise `UsageError` if states of this class cannot be stored. `warn` receives each probable mistake in its classes."""
    try:
        packed, following = StateCodec(kind).save(state := kind())
    except Exception as error:
        text = "use dict, a dataclass or a pydantic model, with a default for each field"
        raise UsageError(f"state={kind!r} cannot be kept ({str(error).splitlines()[0]}): {text}") from None
    if warn is not None and kind is not dict:
        from trilogue.client.values.state_watch import mistakes_in_definition

        for text in mistakes_in_definition(kind, state, following, partial(StateCodec(kind).load, packed)):
            warn(text)


@cache
def _watch_of(kind: type) -> StateWatch:
    from trilogue.client.values.state_watch import StateWatch

    return StateWatch(kind)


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
