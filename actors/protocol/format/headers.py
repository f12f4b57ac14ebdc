"""A message's headers: a small map from text to text.

- A sender validates the map and *packs* it as msgpack. All code between the sender and the reader handles only the packed
  bytes. For a message without headers, these bytes are empty.
- The packed headers count towards every limit that the body counts towards.
- If any message of a run has headers, the run has one extra item that lists them. Other runs do not have this item.
- A repeated key must have no headers or those of its original, apart from the trace context (`drops_headers`). A sender's own
  retry under the same number is compared by its body alone.
- *Import mark.* An import marks a message of `Client.write` by packing its headers, even if there are none, as msgpack's
  longest kind of map. No sender may use that encoding, and every release reads the same headers from it (``provenance``).
"""

from collections import deque
from collections.abc import Mapping, Sequence
from itertools import batched, chain
from typing import Annotated, Any, Final

import msgpack
import msgspec

from trilogue.actors.protocol.errors import InvalidHeaders, ProtocolError
from trilogue.actors.protocol.format.idempotency_keys import digest_of
from trilogue.actors.protocol.ids import plain_text

HEADERS_MAX: Final = 64
HEADER_NAME_BYTES_MAX: Final = 255
HEADERS_BYTES_MAX: Final = 8_192
"""The maximum total size of one message's header names and values, in UTF-8."""
CLIENT_HEADER: Final = "trilogue-id"
"""The JavaScript client gives this header to each of its messages."""
CHECKED_AT_ONCE_MAPS: Final = 64
"""So many decoded maps fit the processor's cache, and Python reuses their memory."""

_LONG_MAP: Final = b"\xdf"
_DIGEST_MARK: Final = b"\0"  # No packed map begins with it.
_TRACE_CONTEXT: Final = frozenset({"traceparent", "tracestate"})
_pack_checked: Final = msgspec.msgpack.Encoder().encode
_LONG_ARRAY: Final = b"\xdd"
_decode_maps: Final = msgspec.msgpack.Decoder(
    list[Annotated[dict[Annotated[str, msgspec.Meta(min_length=1)], str], msgspec.Meta(min_length=1, max_length=HEADERS_MAX)]]
).decode

Headers = Mapping[str, str]
type BatchHeaders = Headers | Sequence[Headers | None] | None
"""One set of headers for all messages of a call, or a list with one set per message."""


class HeadedBody:
    """A body with its packed headers, while the message is queued. `len()` returns their combined size."""

    __slots__ = ("body", "headers")

    def __init__(self, body: bytes, headers: bytes) -> None:
        self.body = body
        self.headers = headers

    def __len__(self) -> int:
        return len(self.body) + len(self.headers)


type Content = bytes | HeadedBody


def pack_headers(headers: Headers | None) -> bytes:
    """Validate and pack the headers of one message. Raises `InvalidHeaders`."""
    if headers is None:
        return b""
    if type(headers) is not dict and not isinstance(headers, Mapping):
        raise InvalidHeaders(f"headers must be a mapping from str to str, not {type(headers).__name__}")
    if len(headers) > HEADERS_MAX:
        raise InvalidHeaders(f"a message has {len(headers)} headers, but may have {HEADERS_MAX} at most")
    if type(headers) is dict and "" not in headers:
        for name, value in headers.items():
            if type(name) is not str or type(value) is not str:
                break
        else:
            try:
                if len(packed := _pack_checked(headers)) <= HEADER_NAME_BYTES_MAX:  # Then no part exceeds its limit.
                    return packed if headers else b""
            except UnicodeEncodeError:
                pass
    size = 0
    for name, value in headers.items():
        if not 0 < (name_bytes := _size_of(name, "a header's name")) <= HEADER_NAME_BYTES_MAX:
            raise InvalidHeaders(f"the header name {name!r:.40} has {name_bytes} bytes: use 1 to {HEADER_NAME_BYTES_MAX}")
        size += name_bytes + (
            len(value) if type(value) is str and value.isascii() else _size_of(value, f"the value of the header {name!r}")
        )
    if size > HEADERS_BYTES_MAX:
        text = f"the headers' names and values have {size} bytes, but may have {HEADERS_BYTES_MAX} at most"
        raise InvalidHeaders(f"{text}: put large values into the body")
    return _pack_checked({plain_text(name): plain_text(value) for name, value in headers.items()}) if headers else b""


def pack_plain_headers(maps: Sequence[Any]) -> list[bytes] | None:
    """Return `pack_headers` of each item, or None unless all are small dicts of text or None. This takes no call for each."""
    if not {*map(type, maps)} <= {dict, type(None)}:
        return None
    used = [*filter(None, maps)]
    names = {*chain.from_iterable(used)}
    values = [*chain.from_iterable(map(dict.values, used))]
    if not {*map(type, names), *map(type, values)} <= {str} or "" in names or max(map(len, used), default=0) > HEADERS_MAX:
        return None
    if sum(map(len, values)) > len(used) * HEADERS_BYTES_MAX:
        return None
    try:
        if max(map(len, map(str.encode, names)), default=0) > HEADER_NAME_BYTES_MAX:
            return None
        packed = [*map(_pack_checked, maps)] if len(used) == len(maps) else [_pack_checked(one) if one else b"" for one in maps]
    except UnicodeEncodeError:
        return None
    return packed if max(map(len, packed), default=0) <= HEADERS_BYTES_MAX else None


def _size_of(text: object, what: str) -> int:
    if not isinstance(text, str):
        raise InvalidHeaders(f"{what} must be a str, not {type(text).__name__}")
    try:
        return len(text.encode())
    except UnicodeEncodeError:
        raise InvalidHeaders(f"{what} is not valid UTF-8: it has a lone surrogate") from None


def unpack_headers(packed: bytes) -> dict[str, str]:
    return msgpack.unpackb(packed) if packed else {}


def compared_headers(packed: bytes) -> bytes:
    """Return a digest of the headers that a repeat must share with its original, in any order. Empty if none."""
    pairs = sorted(pair for pair in unpack_headers(packed).items() if pair[0] not in _TRACE_CONTEXT)
    return _DIGEST_MARK + digest_of(msgpack.packb(pairs)) if pairs else b""


def drops_headers(repeat: bytes, original: bytes | None) -> bool:
    """Return whether an ack would lose a repeat's headers.

    `original` is packed headers or their `compared_headers`, or None if they are gone.
    """
    if original is None or not repeat or repeat == original:
        return False
    return compared_headers(repeat) not in (b"", original if original.startswith(_DIGEST_MARK) else compared_headers(original))


def with_import_mark(packed: bytes) -> bytes:
    headers = unpack_headers(packed)
    return _LONG_MAP + len(headers).to_bytes(4) + b"".join(msgpack.packb(text) for pair in headers.items() for text in pair)


def has_import_mark(packed: bytes) -> bool:
    return packed.startswith(_LONG_MAP)


def erased_headers(packed: bytes) -> bytes:
    """Return what remains of an erased message's headers, which is at most the *import mark*."""
    return with_import_mark(b"") if has_import_mark(packed) else b""


def check_packed(column: list[Any]) -> None:
    """Raise `ProtocolError` unless each item is valid output of `pack_headers`. Readers can then trust the headers."""
    if {*map(type, column)} != {bytes}:
        raise ProtocolError("the headers of a submitted message are not packed")
    distinct = dict.fromkeys(column)
    distinct.pop(b"", None)
    try:
        for part in batched(distinct, CHECKED_AT_ONCE_MAPS, strict=False):
            maps = _decode_maps(b"".join([_LONG_ARRAY, len(part).to_bytes(4), *part]))
            if (*map(_pack_checked, maps),) != part:
                raise ValueError("they are not in their shortest encoding")
            if max(map(len, part)) > HEADER_NAME_BYTES_MAX and pack_plain_headers(maps) is None:
                deque(map(pack_headers, maps), 0)
    except ValueError as error:
        raise ProtocolError(f"a submitted message has invalid headers: {error}") from None


def body_in(content: Content) -> bytes:
    return content.body if isinstance(content, HeadedBody) else content


def content_of(body: bytes, packed: bytes) -> Content:
    return HeadedBody(body, packed) if packed else body


def joined(bodies: list[bytes], column: Sequence[bytes]) -> list[Any]:
    """Return the `Content` of each message of a run. `column` has their packed headers, or is empty."""
    return [*map(content_of, bodies, column)] if column else bodies


def split(contents: list[Any]) -> tuple[list[bytes], list[bytes]]:
    """Return the bodies and the packed headers of a list of `Content`. The second list is empty if no message has headers."""
    if HeadedBody not in map(type, contents):
        return contents, []
    bodies = [one.body if type(one) is HeadedBody else one for one in contents]
    return bodies, [one.headers if type(one) is HeadedBody else b"" for one in contents]


def run_columns(contents: list[Any], keys: list[str | None]) -> list[list[Any]]:
    """Return the lists of bodies, keys and headers with which a submitted run ends. Unused lists at the end are omitted.

    The forms are [bodies], [bodies, keys] and [bodies, keys, headers].
    """
    bodies, column = split(contents)
    if column:
        return [bodies, keys or [None] * len(bodies), column]
    return [bodies, keys] if keys else [bodies]
