"""What a SessionActor or a gateway enforces when a token with rights writes to a durable actor. Pure.

- Each call of such a *restricted* caller is stored with a header, the *mark*. The caller cannot prevent that, and the worker
  decides by it. The headers of calls are not compared, so a repeat is recognized whether or not it was marked before.
- A call is recognized by its form alone. So it is also marked if it is stored before its class is deployed.
- Mutations are not marked. No caller stores a call as a mutation, so the worker treats each such call as restricted.
- A restricted caller cannot call under a name of the form `@GROUP/SESSION`, which is that of an actor or a handler.
- If a restricted caller uses an idempotency key first, the key is stored in a form that depends on the sender's name. Only
  calls under that name find it. The keys of unrestricted callers are stored as they are, and all callers find them.
- A new call with a key, of any caller, is stored with a header that identifies this *use* of the key (``handlers.keys``). It is
  a digest of the key's stored form and of the seq of its previous use. So a restored system gives a repeat of a lost call the
  same one, while a call that reuses an expired key gets another. A restricted caller cannot supply that header.
- Restricted callers reach only *exposed* methods. The exception is the system's owner, whose gateway gives the mark a value.
"""

import re
from collections.abc import Iterable, Mapping
from hashlib import blake2b
from itertools import repeat
from typing import Final

from trilogue.actors.protocol.errors import Forbidden, InvalidHeaders
from trilogue.actors.protocol.format.handler_sessions import is_call_body
from trilogue.actors.protocol.format.headers import HEADERS_BYTES_MAX, pack_headers, unpack_headers
from trilogue.actors.protocol.format.idempotency_keys import NO_MESSAGE, KnownKey, is_honoured
from trilogue.actors.protocol.ids import has_epochs

_MARK_NAME: Final = "trilogue-restricted"
_MARK_ENTRY: Final = pack_headers({_MARK_NAME: ""})[1:-1]  # Its name, whatever its value is.
_OWNER: Final = "owner"
_MARKS: Final = pack_headers({_MARK_NAME: ""}), pack_headers({_MARK_NAME: _OWNER})
_USE_NAME: Final = "trilogue-key"
_USE_DIGITS: Final = 16
_ONLY_USE: Final = pack_headers({_USE_NAME: "0" * _USE_DIGITS})[:-_USE_DIGITS]
_USE_ENTRY: Final = _ONLY_USE[1:]
_OWN_KEY_PREFIX: Final = "\N{BUST IN SILHOUETTE} "
# Every msgpack encoding of the start of a call: an array of at least five items, a kind from 1 to 4, and a text.
_CALL_START: Final = re.compile(
    rb"(?:[\x95-\x9f]|\xdc..|\xdd....)(?:|[\xcc\xd0]|[\xcd\xd1]\0|[\xce\xd2]\0{3}|[\xcf\xd3]\0{7})[\x01-\x04][\xa0-\xbf\xd9-\xdb]",
    re.DOTALL,
)
_AWAITED_STARTS: Final = b"\x96\x01", b"\x95\x01"


def is_call(session: str, body: bytes) -> bool:
    """Return whether a worker might read this message as a call. ``trilogue.client.calls`` defines the format."""
    return "/" in session and _CALL_START.match(body) is not None


def has_call(session: str, bodies: list[bytes]) -> bool:
    return "/" in session and any(map(_CALL_START.match, bodies))


def is_awaited_call(body: bytes) -> bool:
    """Return whether this is a call with a result, as a worker encodes it."""
    return body.startswith(_AWAITED_STARTS)


def only_calls_text(session: str) -> str:
    return f"session {session!r} belongs to a durable actor: anything but a call of a method needs the right to trim"


def name_refusal(sender: str) -> str:
    """Return why a restricted caller may not call under this name, or "" if it may."""
    if sender.startswith("@") and "/" in sender:
        return f"a token with rights may not call as {sender!r:.300}, because such names belong to actors: use another name"
    return ""


def not_exposed(label: str) -> Forbidden:
    return Forbidden(f"{label} is not exposed: mark it @exposed if members and tokens with rights may call it")


def marked(packed: bytes, is_owner: bool = False) -> bytes:
    """Return these packed headers with the mark. If they have no room for it, it replaces them."""
    try:
        others = {name: value for name, value in unpack_headers(packed).items() if name != _USE_NAME}
        return pack_headers(others | {_MARK_NAME: _OWNER if is_owner else ""}) if others else _MARKS[is_owner]
    except InvalidHeaders:
        return _MARKS[is_owner]


def is_of_owner(sender_id: str, packed: bytes) -> bool:
    """Return whether a stored call is from the system's owner. The headers of a mutation are its sender's choice."""
    return packed != b"" and not has_epochs(sender_id) and unpack_headers(packed).get(_MARK_NAME) == _OWNER


def with_marks(sessions: Iterable[str], bodies: list[bytes], headers: list[bytes] | None) -> list[bytes] | None:
    """Return the packed headers of these messages, with the mark on each call."""
    are_calls = [*map(is_call, sessions, bodies)]
    if not any(are_calls):
        return headers
    return [marked(packed) if is_one else packed for is_one, packed in zip(are_calls, headers or repeat(b""), strict=False)]


def is_restricted(sender_id: str, packed: bytes) -> bool:
    return (packed != b"" and _MARK_ENTRY in packed) or has_epochs(sender_id)  # Even an empty search is slow.


def own_key(sender: str, key: str) -> str:
    """Return the sender's own form of a call's key. The forms are stored, so this mapping must never change."""
    return _OWN_KEY_PREFIX + blake2b(f"{sender}\n{key}".encode(), digest_size=16).hexdigest()


def key_to_use(key: str, own: str, packed: bytes, known: Mapping[str, KnownKey], over_us: int) -> str:
    """Choose between a call's key and its own form. `known` and `over_us` are as for `is_honoured`."""
    if is_honoured(known.get(own), over_us):
        return own
    is_own = _MARK_ENTRY in packed and (key.startswith(_OWN_KEY_PREFIX) or not is_honoured(known.get(key), over_us))
    return own if is_own else key


def with_key_use(body: bytes, packed: bytes, key: str | None, known: Mapping[str, KnownKey], bytes_max: int) -> bytes:
    """Return a new message's packed headers, with the use of its key if it is a call and has room for that."""
    room_bytes = min(HEADERS_BYTES_MAX, bytes_max - len(body)) - len(packed)
    packed_map = packed or b"\x80"  # The first byte of a map with up to 15 items counts them.
    if key is None or room_bytes < len(_ONLY_USE) + _USE_DIGITS or packed_map[0] >= 0x8F or not is_call_body(body):
        return packed
    if packed and packed not in _MARKS and _USE_NAME in unpack_headers(packed):  # It was imported.
        return packed
    use = blake2b(f"{known.get(key, NO_MESSAGE).last_seq} {key}".encode(), digest_size=_USE_DIGITS // 2).hexdigest()
    return b"%c%s%s%s" % (packed_map[0] + 1, packed_map[1:], _USE_ENTRY, use.encode())


def key_use_of(sender_id: str, packed: bytes) -> str:
    """Return what identifies the use of a stored call's key, or "". The headers of a mutation are its sender's own."""
    return unpack_headers(packed).get(_USE_NAME, "") if _USE_ENTRY in packed and not has_epochs(sender_id) else ""


def has_only_key_use(packed: bytes) -> bool:
    """Return whether these are the headers of an unrestricted call that has a key, but no trace."""
    return packed.startswith(_ONLY_USE)
