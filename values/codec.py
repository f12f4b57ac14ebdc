"""The value codec, which preserves values and their types. If an item cannot be stored, it raises a `BadValue` naming it.

`ValueCodec` supports any type hint. It pickles nothing, and imports a stored class only with `Memory.may_import`.
docs/guides/actors/values.md lists the supported types.
"""

import zlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import msgpack

from trilogue.values.decoder import Decoder
from trilogue.values.encoder import Encoder
from trilogue.values.large.size_bounds import NUMBERS, VALUE_BOUND_BYTES, FarTooLarge, checked_size, filled_in
from trilogue.values.type_hints.hints import Hint
from trilogue.values.value_format import BadValue, Mark, Memory, join, pack_exact, split


class ValueCodec:
    """Serializes values of one type hint. `name` is the root of the field path in error messages.

    With `msgpack_compatible`, any value that msgpack supports is stored in a form that plain msgpack can load. Tuples inside
    lists and dicts are then restored as lists.
    """

    def __init__(self, hint: Any = Any, name: str = "value", *, msgpack_compatible: bool = False) -> None:
        self.hint = hint if isinstance(hint, Hint) else Hint(hint)
        self._name = name
        self._msgpack_compatible = msgpack_compatible

    def dump(self, value: Any, memory: Memory | None = None, bound_bytes: int = VALUE_BOUND_BYTES) -> bytes:
        """Serialize the value, or raise `BadValue`. That is `FarTooLarge` if it is found to exceed `bound_bytes`.

        `load` saves stored fields that a class no longer defines in `memory`. Pass that object to store them again.
        """
        memory = memory or Memory()
        try:
            return self._dump(value, memory, False, bound_bytes)
        except FarTooLarge:
            raise
        except Exception:  # Retry on the slower path, which handles huge integers and invalid text, or reports the error.
            with self.naming():
                return self._dump(value, memory, True, bound_bytes)

    def load(self, packed: bytes, memory: Memory | None = None) -> Any:
        """Raises `BadValue`. Stored fields that the value's classes no longer have are saved in `memory`."""
        data, mark = self.split(packed)
        return self.decode(data, mark, memory or Memory())

    def split(self, packed: bytes, ext_hook: Callable[[int, bytes], Any] = msgpack.ExtType) -> tuple[Any, Mark]:
        try:
            return split(packed, ext_hook)
        except (ValueError, TypeError, zlib.error, msgpack.UnpackException) as error:
            raise BadValue(f"the stored bytes cannot be read ({error!r})").within(self._name) from None

    def decode(self, data: Any, mark: Mark, memory: Memory) -> Any:
        """Decode `data` with its type annotation `mark`, both as returned by `split`. Raises `BadValue`."""
        try:
            return Decoder(memory).decode_root(data, mark, self.hint)
        except Exception:
            with self.naming():
                raise

    def _dump(self, value: Any, memory: Memory, is_careful: bool, bound_bytes: int) -> bytes:
        encoder = Encoder(memory, is_careful, self._msgpack_compatible, True, bound_bytes)
        encoder.placeholders = {}
        data, mark = encoder.encode(value, self.hint)
        if encoder.needs_overlay:
            encoder.omits_unset = True
            encoder.built_bytes = 0
            data, mark = encoder.encode(value, self.hint)
        if data is encoder.checked:
            if mark is None and memory.pack_root is None and encoder.checked_packed is not None:
                return encoder.checked_packed
        elif type(data) not in NUMBERS:
            checked_size(data, bound_bytes)  # The encoder has not counted the strings that it passed on.
        is_sealed = self._msgpack_compatible and not encoder.is_msgpack
        packed = join(data, mark, sealed=is_sealed, pack=memory.pack_root or pack_exact)
        return filled_in(packed, encoder.placeholders) if encoder.placeholders else packed

    @contextmanager
    def naming(self) -> Iterator[None]:
        try:
            yield
        except BadValue as error:
            raise error.within(self._name) from None
        except RecursionError:
            raise BadValue("the value contains itself, or is nested too deeply").within(self._name) from None
        except Exception as error:
            raise BadValue(f"{type(error).__name__}: {error}").within(self._name) from error
