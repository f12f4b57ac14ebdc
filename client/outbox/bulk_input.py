"""Validates bodies and headers, and reads the arguments of `post_many`, in the caller's thread. Pure.

A body is copied as soon as it is read, because a generator may reuse its buffer. Counts and lengths are checked before anything
is copied, and an input is read only as far as an empty outbox could hold it. So an oversized call fails at once, and an endless
generator gets an error.
"""

import sys
from collections.abc import Callable, Iterable, Mapping, Sequence, Sized
from contextlib import suppress
from operator import add
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from trilogue.actors.protocol.errors import InvalidHeaders, InvalidKey, InvalidSender, TrilogueError, UsageError
from trilogue.actors.protocol.format.headers import BatchHeaders, Content, HeadedBody, Headers, pack_headers, pack_plain_headers
from trilogue.actors.protocol.ids import KEY_BYTES_MAX, are_plain, check_key, check_sender, plain_text
from trilogue.actors.protocol.limits import Limits
from trilogue.client.outbox.input_sizes import at_position, check_capacity, check_size

if TYPE_CHECKING:
    import pyarrow


type Messages = Iterable[tuple[str, bytes]] | pyarrow.Table | pyarrow.RecordBatch
"""Pairs of a session and a body, or a table with one row for each message."""
type Senders = str | Sequence[str | None] | None
"""One sender for all messages, or a list with the sender of each. None stands for the client's own."""
type Keys = Sequence[str | None] | None
"""A list with the idempotency key of each message, or None for a message that has none."""

PACKED_AT_ONCE_MESSAGES: Final = 1024


class ManyMessages(NamedTuple):
    """The messages of one `post_many`, as parallel lists. A list that would have only defaults is None."""

    sessions: Sequence[str]
    sender: str | None  # For each message that has none in `senders`.
    senders: Sequence[str | None] | None
    bodies: Sequence[bytes]
    headers: Sequence[bytes] | None  # Packed.
    keys: Sequence[str | None] | None
    sizes: Sequence[int]  # Of each body with its headers and its key.
    size_bytes: int  # The sum of `sizes`.


def with_headers(body: object, headers: Headers | None) -> Content:
    """Validate a body and its headers, and return them as one item. Raises `TypeError` or `InvalidHeaders`."""
    plain = body if type(body) is bytes else as_bytes(body)
    return HeadedBody(plain, packed) if (packed := pack_headers(headers)) else plain


def as_bytes(body: object) -> bytes:
    """Convert a bytes-like body to bytes. Raises `TypeError` for any other type."""
    if isinstance(body, bytes | bytearray | memoryview):
        return bytes(body)
    if isinstance(body, str):
        raise TypeError("a body must be bytes, not str: call body.encode()")
    raise TypeError(f"a body must be bytes, not {type(body).__name__}: encode it first")


def read_messages(messages: Messages, sender: Senders, keys: Keys, headers: BatchHeaders, limits: Limits) -> ManyMessages:
    """Return the validated messages. The outbox checks the names of their sessions, and those in a list of senders."""
    default, senders = (sender, None) if sender is None or isinstance(sender, str) else (None, sender)
    if default is not None:
        default = check_sender(default)
    arrow = sys.modules.get("pyarrow")  # It is slow to load, and a program that has a table has loaded it.
    if arrow is not None and isinstance(messages, arrow.Table | arrow.RecordBatch):
        from trilogue.client.outbox.arrow_input import read_table

        sessions, bodies, senders, keys, headers = read_table(messages, senders, keys, headers, limits)
    elif hasattr(messages, "columns"):  # Iterating over a DataFrame gives its columns, and not its rows.
        advice = "pass pyarrow.table(frame), with the columns session and body"
        raise TypeError(f"the messages must be pairs or an Arrow table, not {type(messages).__name__}: {advice}")
    else:
        sessions, bodies = _read_pairs(messages, limits)
    if senders is not None:
        _check_length("senders", senders, len(bodies), InvalidSender)
        senders = [*senders]
    sizes = [*map(len, bodies)]
    _check_sizes(sizes, limits)
    packed = _packed(headers, sizes, limits)
    if packed is not None:
        sizes = [*map(add, sizes, map(len, packed))]
        _check_sizes(sizes, limits)
    if keys is not None:
        _check_length("keys", keys, len(bodies), InvalidKey)
        keys = [*keys] if (is_plain := are_plain(keys, KEY_BYTES_MAX)) else [*map(plain_text, keys)]
        sizes = [*map(add, sizes, map(len, map(str.encode, keys)) if is_plain else _each(_key_bytes, keys))]  # type: ignore[arg-type]
    return ManyMessages(sessions, default, senders, bodies, packed, keys, sizes, sum(sizes))


def _read_pairs(messages: Iterable[tuple[str, bytes]], limits: Limits) -> tuple[list[str], list[bytes]]:
    """Return the sessions and the bodies."""
    if isinstance(messages, bytes | bytearray | memoryview | str | Mapping | set | frozenset):
        raise TypeError(f"the messages must be a list of pairs, not {type(messages).__name__}: pass [(session, body), …]")
    if isinstance(messages, Sized):
        check_capacity(len(messages), 0, limits)
    bodies: list[bytes]
    if isinstance(messages, list | tuple):
        with suppress(TypeError, ValueError):
            bodies = [body for _, body in messages]
            if {*map(type, bodies)} == {bytes}:
                return [session for session, _ in messages], bodies
    sessions: list[str] = []
    bodies = []
    size = 0
    for position, message in enumerate(messages):
        try:
            session, body = message
        except TypeError, ValueError:
            raise _no_pair(message, position) from None
        if type(body) is not bytes or len(body) > limits.body_bytes_max:
            if isinstance(message, Mapping | str | bytes):  # Its two keys, characters or bytes were unpacked.
                raise _no_pair(message, position)
            body = _checked(lambda one: _copy_of(one, limits), body, position)
        sessions.append(session)
        bodies.append(body)
        size += len(body)
        if position >= limits.outbox_messages_max or size > limits.outbox_bytes_max:
            check_capacity(position + 1, size, limits)
    return sessions, bodies


def _copy_of(body: object, limits: Limits) -> bytes:
    if isinstance(body, bytes | bytearray | memoryview):
        check_size(body.nbytes if isinstance(body, memoryview) else len(body), limits)
    return as_bytes(body)


def _no_pair(message: object, position: int) -> Exception:
    length = f" of length {len(message)}" if isinstance(message, list | tuple) else ""
    return at_position(position, TypeError(f"pass a pair (session, body), not {type(message).__name__}{length}"))


def _check_sizes(sizes: list[int], limits: Limits) -> None:
    if max(sizes, default=0) > limits.body_bytes_max:
        _each(lambda size: check_size(size, limits), sizes)
    check_capacity(len(sizes), sum(sizes), limits)


def _packed(headers: BatchHeaders, body_sizes: list[int], limits: Limits) -> list[bytes] | None:
    """Return the packed headers of each message, or None if the call has none."""
    if not isinstance(headers, list | tuple):
        shared = pack_headers(headers)  # type: ignore[arg-type]
        return [shared] * len(body_sizes) if shared else None
    _check_length("headers", headers, len(body_sizes), InvalidHeaders)
    packed: list[bytes] = []
    size = sum(body_sizes)
    for start in range(0, len(headers), PACKED_AT_ONCE_MESSAGES):
        part = headers[start : start + PACKED_AT_ONCE_MESSAGES]
        packed += pack_plain_headers(part) or _each(pack_headers, part, start)
        size += sum(map(len, packed[start:]))
        check_capacity(len(headers), size, limits)
    return packed


def _key_bytes(key: object) -> int:
    return 0 if key is None else len(check_key(key).encode())


def _check_length(name: str, items: object, messages: int, refusal: type[UsageError]) -> None:
    if not isinstance(items, list | tuple):
        raise refusal(f"the {name} must be a list, not {type(items).__name__}: pass one item for each message")
    if len(items) != messages:
        raise refusal(f"the list of {name} has {len(items)} items, not {messages}: pass one for each message")


def _each[T](check: Callable[[Any], T], items: Sequence[Any], start: int = 0) -> list[T]:
    with suppress(TrilogueError, TypeError):
        return [*map(check, items)]
    return [_checked(check, item, position) for position, item in enumerate(items, start)]


def _checked[T](check: Callable[[Any], T], item: object, position: int) -> T:
    try:
        return check(item)
    except (TrilogueError, TypeError) as error:
        raise at_position(position, error) from None
