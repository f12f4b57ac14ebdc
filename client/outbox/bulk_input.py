"""Reads and validates the arguments of `post_many`, in the caller's thread. Pure. Rules:

1. Each message gets the checks of `post`, and an error names the message's position.
2. A body is copied as soon as it is read, because a generator may reuse its buffer.
3. An input is read only as far as an empty outbox could hold it, so an endless generator gets an error.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from itertools import repeat
from typing import Any, TypeVar

from trilogue.actors.protocol.errors import InvalidHeaders, InvalidKey, TrilogueError, UsageError
from trilogue.actors.protocol.format.headers import BatchHeaders, Content, content_of, pack_headers
from trilogue.actors.protocol.ids import check_key
from trilogue.actors.protocol.limits import Limits
from trilogue.client.outbox.outbox import ManyMessages, as_bytes, at_position, check_capacity, check_size

T = TypeVar("T")

Keys = Sequence[str | None] | None
"""A list with the idempotency key of each message, or None for a message that has none."""


def read_messages(messages: Iterable[tuple[str, bytes]], keys: Keys, headers: BatchHeaders, limits: Limits) -> ManyMessages:
    """Return the validated messages. The outbox checks the names of their sessions."""
    sessions, bodies = _plain_columns(messages) or _copied_columns(messages, limits)
    contents: Sequence[Content] = bodies
    if isinstance(headers, list | tuple):
        _check_length("headers", headers, len(bodies), InvalidHeaders)
        contents = [*map(content_of, bodies, _each(pack_headers, headers))]
    elif packed := pack_headers(headers):  # type: ignore[arg-type]
        contents = [*map(content_of, bodies, repeat(packed))]
    if keys is not None:
        _check_length("keys", keys, len(bodies), InvalidKey)
        keys = _each(lambda key: key if key is None else check_key(key), keys)
    many = ManyMessages(sessions, contents, keys, has_headers=contents is not bodies)
    if max(many.sizes, default=0) > limits.body_bytes_max:
        _each(lambda size: check_size(size, limits), many.sizes)
    return many


def _plain_columns(messages: Iterable[tuple[str, bytes]]) -> tuple[list[str], list[bytes]] | None:
    """Return the sessions and bodies of a list of pairs that needs no copies, or None for any other input."""
    if isinstance(messages, list | tuple):
        with suppress(TypeError, ValueError):
            bodies = [body for _, body in messages]
            if {*map(type, bodies)} == {bytes}:
                return [session for session, _ in messages], bodies
    return None


def _copied_columns(messages: Iterable[tuple[str, bytes]], limits: Limits) -> tuple[list[str], list[bytes]]:
    """Return the sessions and bodies of any input (rules 2 and 3)."""
    if isinstance(messages, bytes | bytearray | memoryview | str | Mapping | set | frozenset):
        raise TypeError(f"the messages must be a list of pairs, not {type(messages).__name__}: pass [(session, body), …]")
    sessions: list[str] = []
    bodies: list[bytes] = []
    size = 0
    for position, message in enumerate(messages):
        try:
            session, body = message
        except (TypeError, ValueError):
            raise _no_pair(message, position) from None
        if type(body) is not bytes:
            if isinstance(message, Mapping | str | bytes):  # Its two keys, characters or bytes were unpacked.
                raise _no_pair(message, position)
            body = _checked(as_bytes, body, position)
        sessions.append(session)
        bodies.append(body)
        size += len(body)
        if position >= limits.outbox_messages_max or size > limits.outbox_bytes_max:
            _checked(lambda last: check_size(len(last), limits), body, position)
            check_capacity(position + 1, size, limits)
    return sessions, bodies


def _no_pair(message: object, position: int) -> Exception:
    return at_position(position, TypeError(f"pass a pair (session, body), not {message!r:.60}"))


def _check_length(name: str, items: object, messages: int, refusal: type[UsageError]) -> None:
    if not isinstance(items, list | tuple):
        raise refusal(f"{name} must be a list, not {type(items).__name__}: pass one item for each message")
    if len(items) != messages:
        raise refusal(f"the list of {name} has {len(items)} items, not {messages}: pass one for each message")


def _each(check: Callable[[Any], T], items: Iterable[Any]) -> list[T]:
    return [_checked(check, item, position) for position, item in enumerate(items)]


def _checked(check: Callable[[Any], T], item: object, position: int) -> T:
    try:
        return check(item)
    except (TrilogueError, TypeError) as error:
        raise at_position(position, error) from None
