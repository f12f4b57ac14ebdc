"""The value codec, which preserves values and their types. If an item cannot be stored, it raises a `BadValue` naming it.

`ValueCodec` supports any type hint. It pickles nothing and imports nothing. docs/state.md lists the supported types.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import msgpack

from trilogue.client.values.decoder import Decoder, validated
from trilogue.client.values.encoder import Encoder
from trilogue.client.values.hints import Hint
from trilogue.client.values.value_format import BadValue, Mark, Memory, Mismatch, join, split


class ValueCodec:
    """Serializes values of one type hint. `name` is the root of the field path in error messages.

    With `msgpack_compatible`, any value that msgpack supports is stored in a form that plain msgpack can load. Tuples inside
    lists and dicts are then restored as lists.
    """

    def __init__(self, hint: Any = Any, name: str = "value", *, msgpack_compatible: bool = False) -> None:
        self.hint = Hint(hint)
        self._name = name
        self._msgpack_compatible = msgpack_compatible

    def dump(self, value: Any, memory: Memory | None = None) -> bytes:
        """Serialize the value, or raise `BadValue`.

        `load` saves stored fields that a class no longer defines in `memory`. Pass that object to store them again.
        """
        memory = memory or Memory()
        try:
            return self._dump(value, Encoder(memory, False, self._msgpack_compatible))
        except Exception:  # Retry on the slower path, which handles huge integers and invalid text, or reports the error.
            with self._naming():
                return self._dump(value, Encoder(memory, True, self._msgpack_compatible))

    def load(self, packed: bytes, memory: Memory | None = None) -> Any:
        """Deserialize a value, or raise `BadValue`.

        Stored fields that the value's classes no longer have are saved in `memory`.
        """
        try:
            data, mark = split(packed)
        except (ValueError, TypeError, msgpack.UnpackException) as error:
            raise BadValue(f"the stored bytes cannot be read ({error!r})").within(self._name) from None
        return self.decode(data, mark, memory or Memory())

    def decode(self, data: Any, mark: Mark, memory: Memory) -> Any:
        """Decode `data` with its type annotation `mark`, both as returned by `split`. Raises `BadValue`."""
        try:
            return Decoder(memory).decode(data, mark, self.hint)
        except Exception as error:
            with self._naming():
                if isinstance(error, Mismatch) and not self.hint.is_any and not error.path.startswith("."):
                    return validated(data, self.hint)
                raise

    def _dump(self, value: Any, encoder: Encoder) -> bytes:
        data, mark = encoder.encode(value, self.hint)
        return join(data, mark, sealed=self._msgpack_compatible and not encoder.is_msgpack)

    @contextmanager
    def _naming(self) -> Iterator[None]:
        try:
            yield
        except BadValue as error:
            raise error.within(self._name) from None
        except RecursionError:
            raise BadValue("the value contains itself, or is nested too deeply").within(self._name) from None
        except Exception as error:
            raise BadValue(f"{type(error).__name__}: {error}").within(self._name) from error
