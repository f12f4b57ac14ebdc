"""Lets the page open a value that a response omits or shortens. Pure. Rules:

1. Such a value gets an `href`: a request for a response that has it, with the parameter `whole`.
2. That parameter is a digest of the stored value, which is searched in the filtered response. So a member gets only what it may
   see, and never another value that has taken the same place.
"""

import base64
import json
from collections.abc import Callable, Iterator, Mapping
from hashlib import blake2b
from typing import Any, Final
from urllib.parse import urlencode

import msgpack

from trilogue.actors.protocol.provenance import no_constant
from trilogue.commits.calls.readable import readable
from trilogue.durable.catalogue.secret_paths import Paths, hidden
from trilogue.durable.management.timeline.steps import Detached, ShownValue, returned_in
from trilogue.gateway.responses import BadRequest, HttpResponse, json_of, json_response, json_text_response
from trilogue.values.collections.references import SplitState
from trilogue.values.value_format import masked_json

WHOLE: Final = "whole"


def gone() -> BadRequest:
    return BadRequest(404, "this value is no longer stored")


def link_values(part: object, route: str, query: Mapping[str, object]) -> None:
    given = {name: value for name, value in query.items() if value is not None}
    for value, stored in _incomplete(part):
        value["href"] = f"{route}?{urlencode({**given, WHOLE: _digest_of(stored)})}"


def response_of(digest: str | None, view: Callable[..., object], *arguments: Any) -> HttpResponse | Detached:
    """Respond with what the view returns, or else with its value that has this digest. Raises `BadRequest`."""
    report = view(*arguments)
    if digest is None:
        return json_response(report)
    for _, stored in _incomplete(report):
        if _digest_of(stored) == digest:
            return stored if isinstance(stored, Detached) else whole_response(stored)
    raise gone()


def whole_response(stored: object, secrets: Paths | None = None) -> HttpResponse:
    return json_text_response(_json_of(stored, secrets))


def detached_response(detached: Detached, content: bytes) -> HttpResponse:
    if detached.is_outcome:
        return whole_response(returned_in(content))
    members = (json_of(name) + b":" + _json_of(stored) for name, stored in msgpack.unpackb(content).items())
    return json_text_response(b"{" + b",".join(members) + b"}")


def _json_of(stored: object, secrets: Paths | None = None) -> bytes:
    """Stored JSON keeps its text. What cannot be decoded is shown as it is stored."""
    try:
        if isinstance(stored, str):
            json.loads(stored, parse_int=str, parse_constant=no_constant)
            return masked_json(stored).encode()
        if isinstance(stored, bytes | SplitState):
            return json_of(hidden(readable(stored, names_members=True), secrets))
    except Exception:  # Anyone who may write to a session can store any bytes.
        if isinstance(stored, str | bytes):
            return json_of(masked_json(stored) if isinstance(stored, str) else {"base64": base64.b64encode(stored).decode()})
    raise BadRequest(422, "this value cannot be decoded")


def _incomplete(part: object) -> Iterator[tuple[ShownValue, bytes | str | Detached]]:
    if isinstance(part, ShownValue):
        if isinstance(part.stored, bytes | str | Detached):
            yield part, part.stored
    elif isinstance(part, dict | list):
        for item in part.values() if isinstance(part, dict) else part:
            yield from _incomplete(item)


def _digest_of(stored: bytes | str | Detached) -> str:
    if isinstance(stored, Detached):
        return stored.ref.digest.hex()
    return blake2b(stored if isinstance(stored, bytes) else stored.encode(errors="surrogatepass"), digest_size=16).hexdigest()
