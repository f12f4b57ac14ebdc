"""The stored form of a call: the body of an ordinary message in the actor's session, `CLASS/ID`.

A body is the msgpack array ``[kind, method, {parameter: value}, is_json, detail]``. Each value is encoded with the value codec.
If `is_json` is true, the values and the result are JSON text instead. Later versions may append items to the array. `detail`
depends on the kind:

    CALL        None, or the sessions of the actors that wait for it, first caller first (a call whose result is stored).
                In a read-only call: None, or a map with the headers of its trace
    SEND        None, or [reply_to, on_error], each None or a `ReplyTarget`
    SCHEDULE    a `Schedule` (``schedules``)
    UNSCHEDULE  the schedule's name, or None for all schedules of the method

A call that a handler has made has a sixth item, its *cause*: a number from which its key derives (``handlers.keys``). Causes
are stored, so the functions that compute them must never change.

A *comparison* asks a worker whether two bodies are the same call (see ``repeats``). It is the array ``[COMPARE, body, body]``,
is sent like a read-only call, and is never stored.

The body of an actor's timer is a call without its cause. The `Party` that has set the schedule follows, and then the fields of
`Setting`. Only a worker writes timers. In a message, these items mean nothing.
"""

import contextlib
import json
from collections.abc import Callable, Mapping
from contextlib import suppress
from hashlib import blake2b
from numbers import Integral
from typing import Any, Final, NamedTuple
from uuid import UUID

import msgpack

from trilogue.actors.protocol.errors import InvalidSession, UsageError
from trilogue.actors.protocol.ids import check_session, is_handler_id, is_imported_id, plain_text
from trilogue.actors.protocol.sequencing.restricted_calls import key_use_of
from trilogue.values.class_changes.names import without_names
from trilogue.values.value_format import pack_exact, split

CALL: Final = 1
SEND: Final = 2
SCHEDULE: Final = 3
UNSCHEDULE: Final = 4
COMPARE: Final = 5

type ActorId = str | int | UUID
_ID_MAX: Final = 10**255
type Arguments = Mapping[str, bytes | str]
# Threads can share this packer, because it runs no Python code for these types.
_pack: Callable[[Any], bytes] = msgpack.Packer().pack
_new = tuple.__new__
_pack_any_text = msgpack.Packer(unicode_errors="surrogatepass").pack


class ReplyTarget(NamedTuple):
    """The method that receives a one-way call's result or error, in its `parameter`, which is "" if it has none."""

    session: str
    method: str
    parameter: str


class CallMessage(NamedTuple):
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
    fields = (kind, method, arguments, is_json, detail, cause) if cause else (kind, method, arguments, is_json, detail)
    return _pack(fields)


def unpack_call(body: bytes) -> CallMessage | None:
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
    return _pack((COMPARE, first, second))


def unpack_comparison(body: bytes) -> tuple[CallMessage, CallMessage] | None:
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
            text = f"an actor's id must be a str, an int or a UUID, not this {type(actor_id).__name__}"
            raise InvalidSession(f"{text}: pass str(id)")
    if not actor_id:
        raise InvalidSession(f"the id of an actor of {class_name} is empty: give it at least one character")
    return check_session("/".join((class_name, actor_id)))


def check_name(what: str, name: object) -> str:
    if not isinstance(name, str) or not 0 < len(name) <= 255:
        raise UsageError(f"{name!r} is not a valid {what} name: pass a string of 1 to 255 characters")
    return name if type(name) is str else plain_text(name)


class Party(NamedTuple):
    """A caller. `is_restricted` is true for a token with rights, and for a member of a gateway."""

    sender: str
    is_restricted: bool


OWN: Final = Party("", False)
"""The actor itself, as the party that has set a schedule."""


class Setting(NamedTuple):
    """What a timer keeps of the event that has set it. The order of the fields is the stored format."""

    stamp_us: int = 0  # That of the event (``setbacks``).
    cause: int = 0  # The keys of the schedule's calls derive from it (``handlers.keys``). It is 0 if it was not noted.
    # For a schedule that repeats, the time from which its occurrences are counted. For any other, its `at`, or 0.
    time_us: int = 0


def pack_timer(call: CallMessage, party: Party, setting: Setting) -> bytes:
    return _pack((*call[:CALL_ITEMS_MIN], party, *setting))


def party_of_timer(body: bytes) -> Party | None:
    match _further_items(body):
        case [[str(sender), bool(is_restricted), *_], *_]:
            return Party(sender, is_restricted)
    return None


def setting_of_timer(body: bytes) -> Setting:
    return Setting(*_further_items(body)[1 : 1 + len(Setting._fields)])


def cause_of_timer(body: bytes) -> int:
    """Return the cause of a timer that runs a method, or 0. The body may be that of a plain handler's timer."""
    if (call := unpack_call(body)) is None or call.kind != SEND:
        return 0
    return cause if type(cause := setting_of_timer(body).cause) is int else 0


def with_cause(body: bytes, cause: int) -> bytes:
    call = CallMessage(*msgpack.unpackb(body)[:CALL_ITEMS_MIN])
    return pack_timer(call, party_of_timer(body) or OWN, setting_of_timer(body)._replace(cause=cause))


def _further_items(body: bytes) -> list[Any]:
    items: list[Any] = msgpack.unpackb(body)[CALL_ITEMS_MIN:]
    return items


class StoredEvent(NamedTuple):
    """A message with its packed headers, or a timer. A timer has the seq 0, and the sender id of its own handler."""

    seq: int
    sender_id: str
    body: bytes
    headers: bytes = b""


def cause_of(*parts: str | int | bytes) -> int:
    """Return a positive number of 63 bits that stands for these parts."""
    return int.from_bytes(blake2b(_pack_any_text(parts), digest_size=8).digest()) >> 1 or 1


def cause_of_call(call: CallMessage, sender_id: str, headers: bytes) -> int:
    """Return the cause of a stored call that a handler has made, or that has an idempotency key. Otherwise return 0."""
    if is_handler_id(sender_id) or (sender_id.startswith("@") and is_imported_id(sender_id)):
        return call.cause
    if not headers or not (use := key_use_of(sender_id, headers)):
        return 0
    # The arguments count, because other work may get the key of a lost call, or of one that retention has removed.
    return cause_of("key", use, call.method, digest_of_arguments({name: _untyped(one) for name, one in call.arguments.items()}))


def _untyped(argument: bytes | str) -> bytes | str:
    """Return an argument without its types, which makes plain data equal whether Python or JSON has passed it."""
    with suppress(Exception):  # The reference to large arguments stands for itself.
        argument = pack_exact(json.loads(argument) if isinstance(argument, str) else split(argument)[0])
    return argument


def digest_of_arguments(arguments: Arguments) -> bytes:
    """Return a digest that is equal for equal arguments, in whichever order they were given or encoded."""
    from trilogue.values.comparing.digests import describe  # It imports pydantic, which is slow to load.

    if canonical := describe(arguments)[0]:
        return canonical
    values = sorted((name, without_names(one) if isinstance(one, bytes) else one) for name, one in arguments.items())
    return blake2b(_pack_any_text(values), digest_size=8).digest()
