"""Requests, answers and refusals of HTTP. Pure."""

from __future__ import annotations

import json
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
