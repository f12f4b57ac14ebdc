"""Stops the encoding of a value that is far above its limit, before that costs much time or memory.

A small value in memory may be huge when encoded, because it may hold one object many times. All sizes here are lower bounds,
and the bounds are twice the limits. So the exact checks of the encoded bytes still decide about every value near a limit.

msgpack would copy the bytes of large arrays and tables twice. So the encoder puts a random *placeholder* into the data. After
packing, the real bytes replace it in a single copy.
"""

from collections.abc import Sequence
from itertools import chain
from operator import countOf
from typing import Any, Final
from uuid import uuid4

from msgpack import ExtType

from trilogue.actors.protocol.errors import MessageTooLarge
from trilogue.actors.protocol.limits import FixedLimits
from trilogue.actors.runtime.huge_pages import joined
from trilogue.values.value_format import BIN32, VALUE_BYTES_MAX, BadValue, over_limit_text, pack_exact, pack_small

STATE_BYTES_MAX: Final = FixedLimits.state_bytes_max
VALUE_BOUND_BYTES: Final = 2 * VALUE_BYTES_MAX
STATE_BOUND_BYTES: Final = 2 * STATE_BYTES_MAX
"""The bound for the items of durable collections, and for a state that has them in place."""
_SMALL_BYTES_MAX: Final = 16 << 10  # `pack_small` keeps its largest buffer.
_REMEMBERED_BYTES_MIN: Final = 256
_BULK_ITEMS_MIN: Final = 16
_FLATTENED_ITEMS_MAX: Final = 1 << 18
_FLOAT_BYTES: Final = 7  # Beyond its first byte. It is one less than in msgpack, because a result for HTTP counts as JSON.
NUMBERS: Final = frozenset({type(None), bool, int, float})
_SINGLE_BYTES: Final = frozenset({type(None), bool})
_CONTAINERS: Final = frozenset({list, dict, tuple, ExtType})
_STRINGS: Final = frozenset({str, bytes, bytearray, memoryview})
type Placeholders = dict[bytes, Sequence[memoryview]]


class FarTooLarge(BadValue):
    """A value takes at least `size_bytes`. The code that knows what the value is for raises `MessageTooLarge` instead."""

    def __init__(self, size_bytes: int) -> None:
        super().__init__(over_limit_text("the value", size_bytes))
        self.size_bytes = size_bytes


class CollectionsTooLarge(FarTooLarge):
    """The durable collections of a state take at least `size_bytes`."""


def arguments_too_large(session: str, method: str, size_bytes: int) -> MessageTooLarge:
    return MessageTooLarge(over_limit_text(f"the arguments of the call of {method} to {session!r}", size_bytes))


def result_too_large(session: str, seq: int, size_bytes: int) -> MessageTooLarge:
    return MessageTooLarge(over_limit_text(f"the result of call {seq} to {session!r}", size_bytes))


def checked_size(data: Any, bound_bytes: int) -> int:
    """Return a lower bound of the packed size of data, or raise `FarTooLarge`. It copies nothing."""
    try:
        size_bytes = _size_of(data if type(data) in _CONTAINERS else (data,), bound_bytes, {})
    except RecursionError:
        return _SMALL_BYTES_MAX  # msgpack decides whether it is nested too deeply.
    if size_bytes > bound_bytes:
        raise FarTooLarge(size_bytes)
    return size_bytes


def pack_bounded(data: Any, bound_bytes: int = VALUE_BOUND_BYTES) -> bytes:
    """Like `pack_exact`, but it raises `FarTooLarge` before it packs too much."""
    if type(data) in NUMBERS or (type(data) is dict and not data):
        size_bytes = 0
    elif type(data) not in _STRINGS or (size_bytes := len(data)) > bound_bytes:
        size_bytes = checked_size(data, bound_bytes)
    return pack_small(data) if size_bytes < _SMALL_BYTES_MAX else pack_exact(data)


def pack_primitive(value: Any) -> bytes | None:
    """Return the stored form of a number or a short string, which loads as an equal value. Otherwise return None."""
    if (cls := type(value)) in NUMBERS or ((cls is str or cls is bytes) and len(value) < _SMALL_BYTES_MAX):
        try:
            return pack_small(value)
        except OverflowError, ValueError:  # Only the full codec can store huge integers and invalid text.
            pass
    return None


def pack_item(data: Any) -> bytes:
    return pack_bounded(data, STATE_BOUND_BYTES)


def _size_of(container: Any, bound_bytes: int, known: dict[int, int]) -> int:
    """`known` has the sizes of the larger containers by their `id`, so that each is visited once."""
    if (size := len(container)) > bound_bytes:
        return size
    if type(container) is dict:
        container = [*container, *container.values()]
    if size >= _BULK_ITEMS_MIN and (inner := _size_in_bulk(container, bound_bytes, known)) is not None:
        return size + inner
    for item in container:
        cls = type(item)
        if cls in _STRINGS:
            size += len(item)
        elif cls is float:
            size += _FLOAT_BYTES
        elif cls in _CONTAINERS:
            if not (known and (inner := known.get(id(item)))):
                inner = _size_of(item, bound_bytes, known)
                if inner >= _REMEMBERED_BYTES_MIN:
                    known[id(item)] = inner
                elif size > bound_bytes:
                    break
            size += inner
    return size


def _size_in_bulk(items: Sequence[Any], bound_bytes: int, known: dict[int, int]) -> int | None:
    """Return what the items take beyond one byte each, without a loop in Python, or None if they are too diverse for that."""
    first = type(items[0])
    classes = {first} if countOf(map(type, items), first) == len(items) else {*map(type, items)}  # Counting is faster.
    if classes == {float}:
        return _FLOAT_BYTES * len(items)
    if classes == {int}:
        return max(0, sum(map(int.bit_length, items)) // 8 - len(items))
    if classes <= _SINGLE_BYTES:
        return 0
    if classes <= _STRINGS:
        return sum(map(len, items))
    if classes == {dict} and sum(map(len, items)) <= _FLATTENED_ITEMS_MAX:
        return _size_of_rows(items, bound_bytes, known)
    return None


def _size_of_rows(rows: Sequence[dict[Any, Any]], bound_bytes: int, known: dict[int, int]) -> int:
    """Return what the keys and the values take. Rows with equal keys are measured by columns, which tend to have one type."""
    names, values = [*set().union(*rows)], [*chain.from_iterable(map(dict.values, rows))]
    if len(names) * len(rows) != len(values) or {*map(type, names)} != {str}:
        return _size_of([*chain.from_iterable(rows)], bound_bytes, known) + _size_of(values, bound_bytes, known)
    columns = (values[at :: len(names)] for at in range(len(names)))
    return len(rows) * _size_of(names, bound_bytes, known) + sum(_size_of(one, bound_bytes, known) for one in columns)


def placeholder_for(buffers: Sequence[memoryview], placeholders: Placeholders) -> bytes:
    placeholders[placeholder := uuid4().bytes] = buffers
    return placeholder


def filled_in(packed: bytes, placeholders: Placeholders) -> bytes:
    """Return what msgpack would have made of the real bytes. The encoder may have discarded some of the placeholders."""
    positions = sorted((at, one) for one in placeholders if (at := packed.find(pack_small(one))) >= 0)
    parts: list[bytes | memoryview] = []
    start = 0
    for at, placeholder in positions:
        buffers = placeholders[placeholder]
        parts += memoryview(packed)[start:at], BIN32, sum(map(len, buffers)).to_bytes(4), *buffers
        start = at + len(pack_small(placeholder))
    return joined((*parts, memoryview(packed)[start:]))
