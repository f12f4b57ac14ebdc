"""HTTP request, response and error types, and body decoding. No I/O."""

import codecs
import json
import re
import zlib
from collections.abc import Awaitable, Callable, Mapping, MutableMapping, Sequence
from enum import StrEnum
from http import HTTPStatus
from typing import Any, Final, NamedTuple
from urllib.parse import parse_qsl

from trilogue.actors.protocol.ids import check_key
from trilogue.actors.protocol.provenance import no_constant

type Scope = MutableMapping[str, Any]
type Receive = Callable[[], Awaitable[MutableMapping[str, Any]]]
type Send = Callable[[MutableMapping[str, Any]], Awaitable[None]]
type Header = tuple[bytes, bytes]
JSON: Final = "application/json"
NO_STORE: Final = b"cache-control", b"no-store"
COMMENT: Final = b":\n\n"  # The keep-alive of an event stream.
ONE_LINE: Final = bytes.maketrans(b"\r\n", b"  ")  # Makes JSON fit into an event. It has line breaks only as white space.
NUMBER: Final = re.compile(rb"0|[1-9][0-9]{0,15}")
QUERY_PARAMETERS_MAX: Final = 1_024
BEARER: Final = b"www-authenticate", b"Bearer"
RETRY_SOON: Final = b"retry-after", b"1"
WRITE_NOW: Final = "trilogue.write_now"
"""The scope's key for a function that continues a streamed response without waiting, or else returns False (``server``)."""


class Request(NamedTuple):
    """An HTTP request. `name` is the part of the path after the route. Header names are lower case."""

    method: str
    name: str
    query: bytes
    headers: dict[bytes, bytes]
    body: bytes = b""


class HttpResponse(NamedTuple):
    status: int
    headers: Sequence[Header] = ()
    body: bytes = b""


PROBLEM_TYPE_PREFIX: Final = "urn:trilogue:problem:"


class ProblemType(StrEnum):
    """The last part of an error's `type` (docs/reference/http.md#errors). Programs compare these, so they never change."""

    INVALID_REQUEST = "invalid-request"
    INVALID_ARGUMENTS = "invalid-arguments"
    INVALID_TOKEN = "invalid-token"
    FORBIDDEN = "forbidden"
    STALE_EPOCH = "stale-epoch"
    NOT_FOUND = "not-found"
    NO_RESULT = "no-result"
    METHOD_NOT_ALLOWED = "method-not-allowed"
    REQUEST_TIMEOUT = "request-timeout"
    KEY_REUSED = "key-reused"
    PRODUCER_SEQ_REUSED = "producer-seq-reused"
    PRODUCER_GAP = "producer-gap"
    SESSION_CLOSED = "session-closed"
    SESSION_MISMATCH = "session-mismatch"
    TRIMMED = "trimmed"
    OVERTAKEN = "overtaken"
    TOO_LARGE = "too-large"
    UNSUPPORTED_MEDIA_TYPE = "unsupported-media-type"
    CALL_REJECTED = "call-rejected"
    MESSAGE_REFUSED = "message-refused"
    TOO_MANY_REQUESTS = "too-many-requests"
    CALL_FAILED = "call-failed"
    NOT_SUPPORTED = "not-supported"
    UPGRADE_NEEDED = "upgrade-needed"
    UNAVAILABLE = "unavailable"
    CHECK_FAILED = "check-failed"
    CALL_TIMEOUT = "call-timeout"


_USUAL_TYPES: Final = {
    400: ProblemType.INVALID_REQUEST,
    401: ProblemType.INVALID_TOKEN,
    403: ProblemType.FORBIDDEN,
    404: ProblemType.NOT_FOUND,
    405: ProblemType.METHOD_NOT_ALLOWED,
    408: ProblemType.REQUEST_TIMEOUT,
    409: ProblemType.SESSION_MISMATCH,
    410: ProblemType.TRIMMED,
    412: ProblemType.OVERTAKEN,
    413: ProblemType.TOO_LARGE,
    415: ProblemType.UNSUPPORTED_MEDIA_TYPE,
    422: ProblemType.CALL_REJECTED,
    429: ProblemType.TOO_MANY_REQUESTS,
    431: ProblemType.TOO_LARGE,
    500: ProblemType.CALL_FAILED,
    501: ProblemType.NOT_SUPPORTED,
    503: ProblemType.UNAVAILABLE,
    504: ProblemType.CALL_TIMEOUT,
}


class BadRequest(Exception):
    """A client error that changed nothing. `response` is the response to send."""

    def __init__(self, status: int, detail: str, *headers: Header, kind: ProblemType | None = None) -> None:
        super().__init__(detail)
        self.response = problem(status, detail, *headers, kind=kind)

    def __reduce__(self) -> tuple[Any, ...]:
        return BadRequest, (self.response.status, str(self)), {"response": self.response}


def problem(status: int, detail: str, *headers: Header, kind: ProblemType | None = None, **more: Any) -> HttpResponse:
    """Return an RFC 9457 error response. `detail` tells the client what to do next, and `more` adds JSON fields.

    Without a `kind`, the error has the usual type of its status.
    """
    uri = PROBLEM_TYPE_PREFIX + (kind or _USUAL_TYPES[status])
    body = json_of({"type": uri, "status": status, "title": HTTPStatus(status).phrase, "detail": detail, **more})
    return HttpResponse(status, [(b"content-type", b"application/problem+json"), NO_STORE, *headers], body + b"\n")


def json_response(value: Any, status: int = 200) -> HttpResponse:
    return json_text_response(json_of(value), status)


def json_text_response(text: bytes, status: int = 200) -> HttpResponse:
    return HttpResponse(status, [(b"content-type", JSON.encode()), NO_STORE], text)


_WINDOW_BITS: Final = {b"gzip": 31, b"x-gzip": 31, b"deflate": 15}
_MEMBERS_MAX: Final = 1024  # limit on concatenated gzip streams in a body; decoding each one copies the rest of the body


def too_large(bytes_max: int) -> BadRequest:
    return BadRequest(413, f"a request's body has {bytes_max} bytes at most: split its content, or keep that elsewhere")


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
        advice = f"the parameters are {', '.join(known)}" if known else "this request takes none"
        raise BadRequest(400, f"there is no parameter {unknown[0]!r:.100} here: {advice}")
    return pairs


def whole_number(name: str, text: bytes, most: int, least: int = 0) -> int:
    if not NUMBER.fullmatch(text) or not least <= int(text) <= most:
        raise BadRequest(400, f"{name} must be a whole number from {least} to {most}")
    return int(text)


def flag_of(query: Mapping[str, str], name: str) -> bool:
    if query.get(name, "false") not in ("true", "false"):
        raise BadRequest(400, f"{name} must be true or false")
    return query.get(name) == "true"


def idempotency_key_of(request: Request) -> str | None:
    """Return the Idempotency-Key, which may be quoted as an HTTP structured-field string. Raises `InvalidKey`."""
    if (raw := request.headers.get(b"idempotency-key")) is None:
        return None
    key = raw.decode(errors="surrogateescape").strip(" \t")
    quoted = re.fullmatch(r'"((?:[^"\\]|\\["\\])*)"', key)
    return check_key(re.sub(r"\\(.)", r"\1", quoted[1]) if quoted else key)


_SHORT_BODY_BYTES: Final = 256
_BYTE_S: Final = 25e-9
_ITEM_S: Final = 250e-9
_COMPRESSED_BYTE_S: Final = 200e-9
_EXPANSION_S: Final = 0.005
_BYTE_ORDER_MARKS: Final = codecs.BOM_UTF8, codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE
_encode: Final = json.JSONEncoder(separators=(",", ":")).encode
_decode: Final = json.JSONDecoder(parse_constant=no_constant).decode


def json_of(value: Any) -> bytes:
    return _encode(value).encode()


def parsing_s(body: bytes) -> float:
    """Estimate the longest time that `value_of` takes for this body (``heavy_work``)."""
    if len(body) <= _SHORT_BODY_BYTES:
        return len(body) * _ITEM_S
    return len(body) * _BYTE_S + sum(map(body.count, b",[{")) * _ITEM_S


def decoding_s(body: bytes, encoding: bytes) -> float:
    """Estimate the longest time that `decoded` takes for this body."""
    return len(body) * _COMPRESSED_BYTE_S + _EXPANSION_S if encoding and body else 0.0


def value_of(body: bytes) -> Any:
    """Parse UTF-8 JSON as strictly as a browser does. Raises `BadRequest`."""
    if body.startswith(_BYTE_ORDER_MARKS):
        raise BadRequest(400, "the body is not JSON, because it begins with a byte order mark: send UTF-8 without one")
    try:
        return _decode(body.decode())
    except (ValueError, RecursionError) as error:
        raise BadRequest(400, f"the body is not JSON: {error}") from None
