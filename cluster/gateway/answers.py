"""Requests, answers and refusals of HTTP. Pure."""

from __future__ import annotations

import json
import zlib
from collections.abc import Sequence
from http import HTTPStatus
from typing import Any, Final, NamedTuple

Header = tuple[bytes, bytes]
JSON: Final = "application/json"
NO_STORE: Final = b"cache-control", b"no-store"
RETRY_SOON: Final = b"retry-after", b"1"


class Request(NamedTuple):
    """`name` is what follows the route in the path. The names of `headers` are in lower case."""

    method: str
    name: str
    query: bytes
    headers: dict[bytes, bytes]
    body: bytes = b""


class Answer(NamedTuple):
    """A whole answer."""

    status: int
    headers: Sequence[Header] = ()
    body: bytes = b""


class BadRequest(Exception):
    """The request is at fault, and gets this `answer`. Nothing was done."""

    def __init__(self, status: int, detail: str, *headers: Header) -> None:
        super().__init__(detail)
        self.answer = problem(status, detail, *headers)


def problem(status: int, detail: str, *headers: Header) -> Answer:
    """A refusal, as RFC 9457 has it. `detail` says what to do next."""
    body = json_of({"status": status, "title": HTTPStatus(status).phrase, "detail": detail})
    return Answer(status, [(b"content-type", b"application/problem+json"), NO_STORE, *headers], body + b"\n")


def json_answer(value: Any, status: int = 200) -> Answer:
    """An answer that no cache keeps."""
    return Answer(status, [(b"content-type", JSON.encode()), NO_STORE], json_of(value))


_WINDOW_BITS: Final = {b"gzip": 31, b"x-gzip": 31, b"deflate": 15}
_MEMBERS_MAX: Final = 1024  # of a gzip body: each one costs a copy of the rest


def too_large(bytes_max: int) -> BadRequest:
    """The refusal of a body above the limit."""
    return BadRequest(413, f"a message has {bytes_max} bytes at most: send it in parts, or keep it elsewhere")


def encoding_of(headers: dict[bytes, bytes]) -> bytes:
    """Return a request's Content-Encoding, or nothing for a plain body. Raises `BadRequest` if it is not supported."""
    names = [name.strip() for name in headers.get(b"content-encoding", b"").lower().split(b",")]
    encoding = b",".join(name for name in names if name not in (b"", b"identity"))
    if encoding and encoding not in _WINDOW_BITS:
        detail = "this Content-Encoding is not supported: use gzip or deflate, or none"
        raise BadRequest(415, detail, (b"accept-encoding", b"gzip, deflate"))
    return encoding


def decoded(body: bytes, encoding: bytes, bytes_max: int) -> bytes:
    """Undo a Content-Encoding, without ever holding more than `bytes_max` of output. Raises `BadRequest`."""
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


def _no_constant(name: str) -> None:
    raise ValueError(f"{name} is no JSON")


_encode: Final = json.JSONEncoder(separators=(",", ":")).encode
_decode: Final = json.JSONDecoder(parse_constant=_no_constant).decode


def json_of(value: Any) -> bytes:
    """The value as JSON, on one line."""
    return _encode(value).encode()


def value_of(body: bytes) -> Any:
    """The value of JSON in UTF-8, as strictly as a browser reads it. Raises `BadRequest`."""
    try:
        return _decode(body.decode())
    except (ValueError, RecursionError) as error:
        raise BadRequest(400, f"the body is not JSON: {error}") from None
