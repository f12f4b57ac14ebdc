"""The stored form of a call: the body of an ordinary message in the actor's session, `CLASS/ID`.

A body is the msgpack array ``[kind, method, {parameter: value}, is_json, detail]``. Each value is encoded with the value codec.
If `is_json` is true, the values and the result are JSON text instead. Later versions may append items to the array. `detail`
depends on the kind:

    CALL        None, or the sessions of the actors that wait for it, first caller first (a call whose result is stored).
                In a read-only call: None, or a map with the headers of its trace
    SEND        None, or [reply_to, on_error], each None or a `ReplyTarget`
    SCHEDULE    a `Schedule` (``schedules``)
    UNSCHEDULE  the schedule's name, or None for all schedules of the method

A call that a handler has made has a sixth item, its *cause*: a number from which its key derives (``handlers.keys``).

A *comparison* asks a worker whether two bodies are the same call (see ``repeats``). It is the array ``[COMPARE, body, body]``,
is sent like a read-only call, and is never stored.
"""

import contextlib
from collections.abc import Mapping
from numbers import Integral
from typing import Any, Final, NamedTuple
from uuid import UUID

import msgpack

from trilogue.actors.protocol.errors import InvalidSession, UsageError
from trilogue.actors.protocol.ids import check_session, plain_text

CALL: Final = 1
SEND: Final = 2
SCHEDULE: Final = 3
UNSCHEDULE: Final = 4
COMPARE: Final = 5

type ActorId = str | int | UUID
_ID_MAX: Final = 10**255
type Arguments = Mapping[str, bytes | str]
_pack = msgpack.Packer().pack  # Threads can share this packer, because it runs no Python code for these types.
_new = tuple.__new__


class ReplyTarget(NamedTuple):
    """The method that receives a one-way call's result or error.

    `parameter` is the name of the parameter that gets the value, or "" if the method has no parameter.
    """

    session: str
    method: str
    parameter: str


class CallMessage(NamedTuple):
    """A decoded call."""

    kind: int
    method: str
    arguments: Arguments
    is_json: bool = False
    detail: Any = None
    cause: int = 0

    @property
    def chain(self) -> list[str]:
        """The actors that wait for a call which a handler awaits, beginning with the outermost."""
        return [*map(str, self.detail)] if type(self.detail) is list else []


class OutgoingCall(NamedTuple):
    """A call that a handler has made. `send` identifies it among the event's sends."""

    group: str
    session: str
    method: str
    arguments: Arguments
    timeout_s: float | None
    send: object
    name: str = ""
    has_default_timeout: bool = False
    is_foreign: bool = False  # True if another event has made it, so that no timeout may cancel it.
    continued: bytes | None = None  # Its packed `Continuation`, once it is known to continue a failed call.


class OutgoingSignal(NamedTuple):
    """A signal that a handle sends. `value` is in the value codec."""

    name: str
    value: bytes
    key: str | None
    is_queued: bool  # Whether the called method has a `signal_queue` for the name.


CALL_ITEMS_MIN: Final = CallMessage._fields.index("cause")
_WITH_CAUSE: Final = bytes(_pack([0] * (CALL_ITEMS_MIN + 1))[:1])


def pack_call(kind: int, method: str, arguments: Arguments, is_json: bool = False, detail: Any = None, cause: int = 0) -> bytes:
    """Encode a call as a message body."""
    body: bytes = _pack(
        (kind, method, arguments, is_json, detail, cause) if cause else (kind, method, arguments, is_json, detail)
    )
    return body


def unpack_call(body: bytes) -> CallMessage | None:
    """Decode a message body, or return None if it is not a call."""
    try:
        items = msgpack.unpackb(body)
    except ValueError, TypeError, msgpack.UnpackException:
        return None
    if type(items) is not list or (count := len(items)) < CALL_ITEMS_MIN:
        return None
    has_cause = count > CALL_ITEMS_MIN and type(items[CALL_ITEMS_MIN]) is int  # A timer has other items here.
    items[CALL_ITEMS_MIN + has_cause :] = () if has_cause else (0,)
    kind, method, arguments, is_json, _, _ = items
    if type(kind) is not int or type(method) is not str or type(arguments) is not dict or type(is_json) is not bool:
        return None
    return _new(CallMessage, items) if CALL <= kind <= UNSCHEDULE else None


def starts_of_call(kind: int, method: str) -> tuple[bytes, bytes]:
    """Return the bytes with which `pack_call` begins a call of this kind and method, without and with a cause."""
    start = pack_call(kind, method, {}).removesuffix(_pack({}) + _pack(False) + _pack(None))
    return start, _WITH_CAUSE + start[1:]


def kind_and_method(body: bytes) -> bytes:
    """Return a short key that is equal for calls of the same kind and method, without decoding the body."""
    return body[1 : 3 + (body[2] & 31)] if len(body) > 2 else b""  # The low bits of a short text's first byte are its length.


def pack_comparison(first: bytes, second: bytes) -> bytes:
    """Encode a comparison, which asks the worker whether two bodies are equal calls."""
    body: bytes = _pack((COMPARE, first, second))
    return body


def unpack_comparison(body: bytes) -> tuple[CallMessage, CallMessage] | None:
    """Return the two calls of a comparison, or None if the body is not a comparison."""
    with contextlib.suppress(ValueError, TypeError, msgpack.UnpackException):
        kind, *bodies = msgpack.unpackb(body)
        first, second = map(unpack_call, bodies)
        if kind == COMPARE and first and second:
            return first, second
    return None


def session_of(class_name: str, actor_id: object) -> str:
    """Return the session of an actor. An `int` or a `UUID` stands for its text.

    Raises `InvalidSession` if the id has another type, or is empty or too long.
    """
    if not isinstance(actor_id, str):
        if isinstance(actor_id, UUID):
            actor_id = str(actor_id)
        elif isinstance(actor_id, Integral) and not isinstance(actor_id, bool) and abs(int(actor_id)) < _ID_MAX:
            actor_id = str(int(actor_id))
        else:
            raise InvalidSession(
                f"an actor's id must be a str, an int or a UUID, not this {type(actor_id).__name__}: pass str(id)"
            )
    if not actor_id:
        raise InvalidSession(f"the id of an actor of {class_name} is empty: give it at least one character")
    return check_session("/".join((class_name, actor_id)))


def check_name(what: str, name: object) -> str:
    """Return the name of a call, a step, a wait or a timer, or raise `UsageError`."""
    if not isinstance(name, str) or not 0 < len(name) <= 255:
        raise UsageError(f"{name!r} is not a valid {what} name: pass a string of 1 to 255 characters")
    return name if type(name) is str else plain_text(name)
