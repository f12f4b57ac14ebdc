"""The stored form of a call's *outcome*, and the exception that a failed call raises in its caller.

An outcome is one byte that gives its kind, followed by:

    VALUE   the return value, in the value codec
    JSON    the return value as JSON text
    ERROR   the msgpack array of a `Failure`
"""

from __future__ import annotations

import contextlib
from functools import lru_cache
from typing import Any, Final, NamedTuple, cast

import msgpack

from trilogue.actors.protocol.errors import CallFailed
from trilogue.client.values.exceptions import bare_instance, lineage_of, loaded_classes, text_of
from trilogue.client.values.value_format import BadValue

VALUE: Final = b"\x00"
JSON: Final = b"\x01"
ERROR: Final = b"\x02"
ARE_EQUAL: Final = JSON + b"true"
"""The outcome of a comparison (see ``call_messages``) if the two calls are equal."""
MESSAGE_CHARACTERS_MAX: Final = 2_000
ATTRIBUTES_BYTES_MAX: Final = 4_096
_NEVER_INHERITED: Final = (StopIteration, StopAsyncIteration, BaseExceptionGroup)  # Python gives these a special meaning.


class Failure(NamedTuple):
    """An exception that ended a call.

    `classes` names the exception's class and its base classes. `attributes` holds the exception's encoded `vars`.
    """

    type_name: str
    message: str
    traceback: str = ""
    classes: list[str] = []  # noqa: RUF012
    attributes: bytes = b""

    def to_outcome(self) -> bytes:
        """Encode the failure as an outcome."""
        packed: bytes = msgpack.packb(self, unicode_errors="replace")
        return ERROR + packed

    def __str__(self) -> str:
        return f"{self.type_name}: {self.message}" if self.message else self.type_name


def describe_error(error: BaseException) -> Failure:
    """Describe an exception, without its traceback. Attributes that cannot be stored are left out."""
    attributes: dict[str, Any] = {}
    for name, value in vars(error).items():
        with contextlib.suppress(BadValue):
            if not name.startswith("_") and len(_any_codec().dump({**attributes, name: value})) <= ATTRIBUTES_BYTES_MAX:
                attributes[name] = value
    packed = _any_codec().dump(attributes) if attributes else b""
    return Failure(type(error).__name__, text_of(error, MESSAGE_CHARACTERS_MAX), "", lineage_of(error), packed)


def failure_in(outcome: bytes) -> Failure | None:
    """Return the failure that an outcome describes, or None if the call has returned a value."""
    return Failure(*msgpack.unpackb(outcome[1:])[: len(Failure._fields)]) if outcome[:1] == ERROR else None


def error_of_failure(failure: Failure) -> CallFailed:
    """Build the `CallFailed` that the caller gets.

    It also inherits from the original exception's class. If that class is not loaded, its nearest loaded base class is used.
    """
    error: Any = CallFailed(failure.message)
    for original in loaded_classes(failure.classes):
        if not issubclass(original, _NEVER_INHERITED):
            with contextlib.suppress(TypeError):  # The class cannot be subclassed.
                error = bare_instance(_combined(cast(Any, original)), (failure.message,))
                break
    if failure.attributes:
        with contextlib.suppress(BadValue):
            vars(error).update(_any_codec().load(failure.attributes))
    vars(error).update(type_name=failure.type_name, message=failure.message, traceback=failure.traceback, _failure=failure)
    if failure.traceback:
        error.add_note(f"The actor's worker reported:\n{failure.traceback}")
    return cast(CallFailed, error)


@lru_cache(maxsize=1_024)
def _combined(original: Any) -> type[CallFailed]:
    """Return a subclass of both `CallFailed` and `original`.

    It bypasses the constructor and `__str__` of `original`, because they may need data that is not available.
    """
    members = {
        "__module__": original.__module__,
        "__str__": lambda self: self._failure.message,
        "__repr__": lambda self: f"{original.__name__}({self._failure.message!r})",
        "__reduce__": lambda self: (error_of_failure, (self._failure,)),
    }
    return type(original.__name__, (original,) if issubclass(original, CallFailed) else (CallFailed, original), members)


@lru_cache(maxsize=1)
def _any_codec() -> Any:
    from trilogue.client.values.codec import ValueCodec  # This module imports pydantic, which is slow to load.

    return ValueCodec(Any, "error")
