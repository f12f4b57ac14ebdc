"""HTTP request, response and error types, and body decoding. No I/O."""

from __future__ import annotations

import codecs
import json
import re
import zlib
from collections.abc import Awaitable, Callable, MutableMapping, Sequence
from http import HTTPStatus
from typing import Any, Final, NamedTuple
from urllib.parse import parse_qsl

from trilogue.actors.protocol.ids import check_key

Scope = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[MutableMapping[str, Any]]]
Send = Callable[[MutableMapping[str, Any]], Awaitable[None]]
Header = tuple[bytes, bytes]
JSON: Final = "application/json"
NO_STORE: Final = b"cache-control", b"no-store"
RETRY_SOON: Final = b"retry-after", b"1"


class Request(NamedTuple):
    """An HTTP request. `name` is the part of the path after the route. Header names are lower case."""

    method: str
    name: str
    query: bytes
    headers: dict[bytes, bytes]
    body: bytes = b""


class HttpResponse(NamedTuple):
    """A complete (not streamed) HTTP response."""

    status: int
    headers: Sequence[Header] = ()
    body: bytes = b""


class BadRequest(Exception):
    """A client error that changed nothing. `response` is the response to send."""

    def __init__(self, status: int, detail: str, *headers: Header) -> None:
        super().__init__(detail)
        self.response = problem(status, detail, *headers)


def problem(status: int, detail: str, *headers: Header, **more: Any) -> HttpResponse:
    """Return an RFC 9457 error response. `detail` tells the client what to do next, and `more` adds JSON fields."""
    body = json_of({"status": status, "title": HTTPStatus(status).phrase, "detail": detail, **more})
    return HttpResponse(status, [(b"content-type", b"application/problem+json"), NO_STORE, *headers], body + b"\n")


def json_response(value: Any, status: int = 200) -> HttpResponse:
    """Return an uncacheable JSON response."""
    return HttpResponse(status, [(b"content-type", JSON.encode()), NO_STORE], json_of(value))


_WINDOW_BITS: Final = {b"gzip": 31, b"x-gzip": 31, b"deflate": 15}
_MEMBERS_MAX: Final = 1024  # limit on concatenated gzip streams in a body; decoding each one copies the rest of the body


def too_large(bytes_max: int) -> BadRequest:
    """Return the 413 error for a body larger than `bytes_max`."""
    return BadRequest(413, f"a message has {bytes_max} bytes at most: send it in parts, or keep it elsewhere")


def encoding_of(headers: dict[bytes, bytes]) -> bytes:
    """Return a request's Content-Encoding, or b"" for a plain body. Raises `BadRequest` if it is not supported."""
    names = [name.strip() for name in headers.get(b"content-encoding", b"").lower().split(b",")]
    encoding = b",".join(name for name in names if name not in (b"", b"identity"))
    if encoding and encoding not in _WINDOW_BITS:
        detail = "this Content-Encoding is not supported: use gzip or deflate, or none"
        raise BadRequest(415, detail, (b"accept-encoding", b"gzip, deflate"))
    return encoding


def decoded(body: bytes, encoding: bytes, bytes_max: int) -> bytes:
    """Decompress a body according to its Content-Encoding, holding at most `bytes_max` of output. Raises `BadRequest`."""
    if not encoding or not body:
        return body
    output = bytearray()
    for _ in range(_MEMBERS_MAX):
        decoder = zlib.decompressobj(_WINDOW_BITS[encoding])
        try:
            output += decoder.decompress(body, bytes_max + 1 - len(output))
        except zlib.error:
            break
        if len(output) > bytes_max:
            raise too_large(bytes_max)
        if not decoder.eof:
            break
        if not (body := decoder.unused_data):
            return bytes(output)
    raise BadRequest(400, f"the body is not complete, valid {encoding.decode()}: check Content-Encoding")


def query_of(request: Request, known: Sequence[str] | None = None) -> list[tuple[str, str]]:
    """Parse the query. Raises `BadRequest` if it is invalid, or has a parameter that is not in `known` (if given)."""
    try:
        pairs = parse_qsl(request.query.decode(), keep_blank_values=True, errors="strict")
    except UnicodeDecodeError:
        raise BadRequest(400, "the query is not valid UTF-8") from None
    if known is not None and (unknown := [name for name, _ in pairs if name not in known]):
        raise BadRequest(400, f"there is no parameter {unknown[0]!r:.100} here: the parameters are {', '.join(known)}")
    return pairs


def idempotency_key_of(request: Request) -> str | None:
    """Return the Idempotency-Key, which may be quoted as an HTTP structured-field string. Raises `InvalidKey`."""
    if (raw := request.headers.get(b"idempotency-key")) is None:
        return None
    key = raw.decode(errors="surrogateescape").strip(" \t")
    quoted = re.fullmatch(r'"((?:[^"\\]|\\["\\])*)"', key)
    return check_key(re.sub(r"\\(.)", r"\1", quoted[1]) if quoted else key)


def _no_constant(name: str) -> None:
    raise ValueError(f"{name} is not valid JSON")


_BYTE_ORDER_MARKS: Final = codecs.BOM_UTF8, codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE
_encode: Final = json.JSONEncoder(separators=(",", ":")).encode
_decode: Final = json.JSONDecoder(parse_constant=_no_constant).decode


def json_of(value: Any) -> bytes:
    """Encode the value as compact, single-line JSON."""
    return _encode(value).encode()


def value_of(body: bytes) -> Any:
    """Parse UTF-8 JSON as strictly as a browser does. Raises `BadRequest`."""
    if body.startswith(_BYTE_ORDER_MARKS):
        raise BadRequest(400, "the body is not JSON, because it begins with a byte order mark: send UTF-8 without one")
    try:
        return _decode(body.decode())
    except (ValueError, RecursionError) as error:
        raise BadRequest(400, f"the body is not JSON: {error}") from None
