"""The stored form of a call's *outcome*, and the exception that a failed call raises in its caller.

An outcome is one byte that gives its kind, followed by:

    VALUE   the return value, in the value codec
    JSON    the return value as JSON text
    ERROR   the msgpack array of a `Failure`

A method may fail with an error of an *inner call*, which the method has made itself. Such an error loses the classes with which
trilogue describes the caller's own call, such as `CallTimeout`. Otherwise the caller would, for example, fetch the result of
the wrong seq. Likewise, the cancellation of an inner call must not look like that of the method.
"""

import contextlib
from enum import IntEnum
from functools import lru_cache
from typing import Any, Final, NamedTuple, cast

import msgpack

from trilogue.actors.protocol import errors
from trilogue.actors.protocol.errors import CallFailed, CallTimeout, InvalidArguments, NoResult, TrilogueError, UsageError
from trilogue.actors.protocol.format import handler_sessions
from trilogue.values import exceptions
from trilogue.values.class_changes.classes import name_of
from trilogue.values.exceptions import any_codec, bare_instance, packed_args, packed_objects, printable_subclass
from trilogue.values.value_format import BadValue, Memory, split

VALUE: Final = b"\x00"
JSON: Final = b"\x01"
ERROR: Final = b"\x02"
LARGE: Final = ERROR + b"\xdc"
"""The first two bytes of an outcome that refers to a large value (``large_values``). No failure has this long array header."""
ARE_EQUAL: Final = JSON + b"true"
"""The outcome of a comparison (see ``call_messages``) if the two calls are equal."""
MESSAGE_CHARACTERS_MAX: Final = 2_000
ATTRIBUTES_BYTES_MAX: Final = 4_096
MEMBERS_BYTES_MAX: Final = 16_384
"""An exception group's further sub-exceptions are left out once the earlier ones have reached this size."""
_GROUP_DEPTH_MAX: Final = 8
_NEVER_INHERITED: Final = (StopIteration, StopAsyncIteration)  # Python gives these a special meaning.
_OWN_FIELDS: Final = ("type_name", "message", "traceback", "resumed_as")
_ABOUT_OWN_CALL: Final = (
    errors.ClientClosed,
    errors.ConflictingKey,
    errors.ConflictingRetry,
    errors.GivenUp,
    errors.NoResult,
    errors.NotAuthorized,
    errors.OutboxUnusable,
    errors.Overloaded,
    errors.ProofOfLoss,
    errors.ProtocolError,
    errors.SessionClosed,
    errors.SessionParked,
    errors.Unavailable,
)
"""The errors with which a client reports that its call has no outcome, or none yet."""
_IS_UNSENT: Final = "_is_unsent"


class Failure(NamedTuple):
    """An exception that ended a call.

    `classes` names the exception's class and its base classes. `attributes` holds the exception's encoded `vars`. `args` is
    None if the message is the only argument. `fields` has the encoded attributes that are not in `vars`, such as `errno`.
    `group` is None, or an exception group's ``[message, [outcome of a sub-exception …]]``.
    """

    type_name: str
    message: str
    traceback: str = ""
    classes: list[str] = []  # noqa: RUF012
    attributes: bytes = b""
    args: bytes | None = None
    fields: dict[str, bytes] | None = None
    group: list[Any] | None = None

    def to_outcome(self) -> bytes:
        items = [*self]
        while items[-1] is None:
            items.pop()
        packed: bytes = msgpack.packb(items, unicode_errors="replace")
        return ERROR + packed

    def __str__(self) -> str:
        return f"{self.type_name}: {self.message}" if self.message else self.type_name

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle the failure as an outcome, which a release with fewer fields can read too."""
        return failure_in, (self.to_outcome(),)


def unsent_call(text: str) -> InvalidArguments:
    """Return the error for a call that was refused in its caller. If that caller is a method, this is an inner call."""
    error = InvalidArguments(text)
    setattr(error, _IS_UNSENT, True)
    return error


def is_unsent(error: BaseException) -> bool:
    return _IS_UNSENT in vars(error)


def failure_behind(error: BaseException) -> Failure | None:
    failure = getattr(error, "_failure", None) if isinstance(error, CallFailed) else None
    return failure if isinstance(failure, Failure) else None


def describe_error(error: BaseException, depth: int = 0, members_bytes_max: int = MEMBERS_BYTES_MAX) -> Failure:
    """Describe an exception, without its traceback. Attributes that cannot be stored are left out."""
    if (inner := failure_behind(error)) is not None:
        type_name, classes = inner.type_name, _without(inner.classes, (*_ABOUT_OWN_CALL, UsageError))
    else:
        hidden = (*_ABOUT_OWN_CALL, InvalidArguments) if is_unsent(error) else _ABOUT_OWN_CALL
        type_name, classes = type(error).__name__, _without(exceptions.lineage_of(error), hidden)
    message = exceptions.text_of(error, MESSAGE_CHARACTERS_MAX)
    is_plain = [one if type(one) is str else None for one in exceptions.args_of(error)] == [message]
    if inner is not None and type_name == handler_sessions.CANCELLED_TYPE:
        type_name, message = CallFailed.__name__, f"the method has awaited another call, which was cancelled ({message})"
    attributes, fields = _attributes(error)
    group = None
    if isinstance(error, BaseExceptionGroup) and depth < _GROUP_DEPTH_MAX:
        outcomes: list[bytes] = []
        for member in exceptions.members_of(error):
            if (left_bytes := members_bytes_max - sum(map(len, outcomes))) > 0:
                outcomes.append(describe_error(member, depth + 1, left_bytes).to_outcome())
        group = [exceptions.text_of(error.message, MESSAGE_CHARACTERS_MAX), outcomes]
    return Failure(type_name, message, "", classes, attributes, None if is_plain else packed_args(error), fields or None, group)


def _attributes(error: BaseException) -> tuple[bytes, dict[str, bytes]]:
    """Return `Failure.attributes` and `Failure.fields`. A private attribute is kept only if a property has its name."""
    found = {name: one for name, one in exceptions.fields_of(error).items() if name not in _OWN_FIELDS}
    attributes: dict[str, Any] = {}
    others: dict[str, Any] = {}
    for name, value in found.items():
        if name.startswith("_"):
            if isinstance(getattr(type(error), name.removeprefix("_"), None), property):
                others[name] = value
        elif name not in vars(error):
            others[name] = value
        else:
            with contextlib.suppress(BadValue):
                if len(any_codec().dump({**attributes, name: value})) <= ATTRIBUTES_BYTES_MAX:
                    attributes[name] = value
    fields: dict[str, bytes] = {}
    for name, packed in exceptions.packed_fields(others).items():
        if sum(map(len, fields.values())) + len(packed) <= ATTRIBUTES_BYTES_MAX:
            fields[name] = packed
    fields |= packed_objects({name: one for name, one in found.items() if name in others or not name.startswith("_")})
    return any_codec().dump(attributes) if attributes else b"", fields


def _without(classes: list[str], hidden: tuple[type, ...]) -> list[str]:
    removed = {name for name in classes if any(issubclass(cls, hidden) for cls in exceptions.loaded_classes([name]))}
    if name_of(errors.CallTimeout) in removed:
        removed |= {name_of(TimeoutError), name_of(OSError)}
    return [name for name in classes if name not in removed]


def is_error(outcome: bytes) -> bool:
    return outcome[:1] == ERROR and outcome[:2] != LARGE


def failure_in(outcome: bytes) -> Failure | None:
    if not is_error(outcome):
        return None
    return Failure(*msgpack.unpackb(outcome[1:])[: len(Failure._fields)])


def error_of_failure(failure: Failure, *, is_replayed: bool = False) -> CallFailed:
    """Build the `CallFailed` that the caller gets.

    It also inherits from the original exception's class. If that class is not loaded, its nearest loaded base class is used.
    For `is_replayed`, see `classes_for`.
    """
    args = exceptions.unpacked_args(failure.args, failure.message)
    failures = map(failure_in, failure.group[1] if failure.group else ())
    members = [error_of_failure(one, is_replayed=is_replayed) for one in failures if one]
    error: Any = None
    for original in (*exceptions.classes_for(_inherited(failure), is_replayed=is_replayed), CallFailed):
        is_group = issubclass(original, BaseExceptionGroup)
        if not issubclass(original, _NEVER_INHERITED) and (members or not is_group):
            with contextlib.suppress(Exception):  # The class cannot be subclassed.
                given = (failure.group[0], members) if failure.group and is_group else args
                error = bare_instance(_combined(cast(Any, original)), given, failure.message)
                break
    if failure.attributes:
        vars(error).update(_loaded_attributes(failure.attributes))
    exceptions.restore_fields(error, failure.fields or {})
    vars(error).update(type_name=failure.type_name, message=failure.message, traceback=failure.traceback, _failure=failure)
    vars(error).setdefault("resumed_as", None)
    if failure.traceback:
        error.add_note(f"The actor's worker reported:\n{failure.traceback}")
    return cast(CallFailed, error)


def _inherited(failure: Failure) -> list[str]:
    """Return the classes that the caller's error may have. A stored failure may still have those of an inner call."""
    is_inner = name_of(CallFailed) in failure.classes
    classes = _without(failure.classes, (*_ABOUT_OWN_CALL, UsageError) if is_inner else _ABOUT_OWN_CALL)
    return [name for name in classes if name not in (name_of(CallFailed), name_of(TrilogueError))]


def _loaded_attributes(packed: bytes) -> dict[str, Any]:
    """Decode `Failure.attributes`, leaving out those whose classes are not loaded."""
    data, mark = split(packed)
    _, _, tables = mark or (None, None, None)
    _, marks = tables or (None, None)
    attributes = {}
    for at, (name, one) in enumerate(data.items()):
        with contextlib.suppress(BadValue):
            attributes[name] = any_codec().decode(one, marks.get(at) if marks else None, Memory())
    return attributes


@lru_cache(exceptions.SUBCLASSES_CACHED_MAX)
def _combined(original: Any) -> Any:
    bases = (original,) if issubclass(original, CallFailed) else (CallFailed, original)
    return printable_subclass(bases, lambda self: self._failure.message, lambda self: (error_of_failure, (self._failure,)))


class Cancellation(IntEnum):
    TIMED_OUT = 1
    REQUESTED = handler_sessions.REQUESTED
    STOPPED = 3  # It had begun. A commit has a stop for such a call instead (``commits.long_calls``).


_NOT_BEGUN: Final = Failure(CallTimeout.__name__, "the call had not begun when its caller's timeout ended")
_OUTCOMES: Final[dict[int, bytes]] = {
    Cancellation.TIMED_OUT: _NOT_BEGUN.to_outcome(),
    Cancellation.REQUESTED: handler_sessions.CANCELLED_OUTCOME,
    Cancellation.STOPPED: handler_sessions.STOPPED_OUTCOME,
}
SKIPPED_OUTCOME: Final = Failure(NoResult.__name__, "an operator has skipped the call").to_outcome()
"""What a parent records for a skipped call, which stores no outcome."""


def cancelled_outcome(why: int) -> bytes:
    return _OUTCOMES.get(why) or Failure(CallFailed.__name__, "the call was cancelled").to_outcome()


def is_cancellation(outcome: bytes) -> bool:
    """Return whether this is the outcome of a call that was cancelled, and not of a method that awaited such a call."""
    return outcome in _OUTCOMES.values()
