"""The stored form of a value: msgpack data, plus a type annotation (a `Mark`) if the type cannot be inferred when loading.

A mark is None or ``[tag, detail, {index or field: mark}]``. The tag names the type, and is None if the hint implies it. There
are three layouts:

    plain       msgpack of the data; there is no mark
    shadowed    a msgpack map32 whose first key occurs twice: first with the mark, then with its real value. The last value
                wins, so a reader that does not support marks sees only the data
    sealed      the byte 0xc1, which msgpack never uses, then ``[data, mark]``. A reader that does not support marks fails
                instead of losing types

A durable collection (``collections``) that is stored within a value has the form of a list or a dict. If its hint does not
declare its class, its detail has the key "durable".

These tags name no class. A release that does not know one of them refuses the value:

    ndarray     a numpy array (``arrays``)
    table       a table or a column of Arrow, pandas or Polars (``tables``)
    pandas      a scalar of pandas (``pandas_scalars``)
    declared    the detail is ``[class, mark]``, and the data is encoded as if a hint had declared that class
    input       an argument that only its parameter's validators can convert; the detail is its mark without a hint

A value records where it has secrets, so that a view can mask them without the value's type hint:

- A secret is stored as its plain value. Masking keeps it off screens and out of logs, and is no encryption.
- In the value codec, a secret that no hint declares has one of the `TAGS`. Otherwise a serializer has written it, and the mark
  of that output has its `Places` under `SECRETS_KEY`. They are removed with the ``names``, so no digest depends on them.
- In JSON text, a secret stands between two `FENCE`s of white space. To every other reader, it is the same JSON.
"""

import json
import re
import zlib
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from io import BytesIO
from typing import Any, Final, Literal, NamedTuple, Self

import msgpack

from trilogue.actors.protocol.errors import UsageError

Mark = Any
PRIMITIVES: Final = frozenset({type(None), bool, int, float, str, bytes})
SEALED: Final = b"\xc1"
ARRAY: Final = "ndarray"
TABLE: Final = "table"
PANDAS: Final = "pandas"
DECLARED: Final = "declared"
INPUT: Final = "input"
VALIDATED: Final = "validated"
"""The tag of a migrated field whose models have lost their marks, but have passed their validators. It is never stored.

Its detail is the field's own mark.
"""
OVERLAY: Final = -1
"""The key of the ``overlay`` among the marks of a class's fields."""
FORMER: Final = ""
"""The key of a model's former validators (``class_changes.migrations``) among its unknown fields."""
UNEXPECTED_FIELD: Final = "got an unexpected field"
VALUE_BYTES_MAX: Final = (64 << 20) + (64 << 10)
"""The encoded size of a call's arguments, a result or a state's plain fields: 64 MiB of data, and some room for its framing."""
BIN32: Final = b"\xc6"
LARGE_BYTES_MIN: Final = 1 << 18
"""From this size, avoiding a copy is worth some work."""
_SEALED_BIN32: Final = SEALED + b"\x92" + BIN32
_MAP32: Final = b"\xdf"
MARKED_STARTS: Final = (SEALED, _MAP32)
_UNCOMPRESSED_MARK_BYTES_MAX: Final = 256
_MARK_BYTES_MAX: Final = 64 << 20
_READ_BYTES: Final = 16 << 10  # The default buffer of 1 MiB is slow to create.

pack_small: Callable[[Any], bytes] = msgpack.Packer(strict_types=True).pack
"""Like `pack_exact`, but it is faster and keeps its largest buffer. It runs no Python code, so threads can share it."""


class BadValue(UsageError):
    """A value cannot be stored or loaded. As the error propagates, each enclosing container prepends its key to `path`."""

    path = ""
    is_unexpected_field = False  # If so, another version of the class may accept the value.

    def within(self, part: str) -> Self:
        """Prepend a field name or an index to the error's path, and return this error."""
        self.path = part + self.path
        return self

    def __str__(self) -> str:
        path = self.path if len(self.path) <= 300 else f"{self.path[:300]}…"
        return f"{path}: {self.args[0]}" if path else str(self.args[0])


class Mismatch(BadValue):
    """A value does not have the declared type."""


def has_unexpected_field(error: BaseException | None) -> bool:
    while error is not None and not (isinstance(error, BadValue) and error.is_unexpected_field):
        error = error.__context__
    return error is not None


class Raw(NamedTuple):
    """A stored value that was not decoded. It is written back as it is."""

    data: Any
    mark: Mark


type UnknownFields = dict[int, tuple[Any, dict[str, Raw]]]
"""The instances that have unknown fields, and those fields, by the `id` of the instance."""


@dataclass(slots=True, eq=False, kw_only=True)
class Memory:
    """State that is shared between decoding one value and encoding it again.

    It caches classes by their stored names. It also keeps *unknown fields*: stored fields that a class no longer defines.
    """

    items: Any = None
    """If the value is part of a state: the `Codecs` with which its durable collections decode their items when used."""
    may_import: bool = False
    """Whether a worker has written the data, so that the decoder may import the modules of its classes. `items` implies it."""
    pack_root: Callable[[Any], bytes] | None = None
    """If set, the encoder leaves durable collections in the data, and this function packs that."""
    sorts_sets: bool = False
    """Whether the items of sets are sorted, so that equal values have equal bytes in all processes."""
    package: str | None = None
    """If set, the data is untrusted.

    The decoder then instantiates only classes of this top-level package, and subclasses of the classes in type hints.
    """
    tags_all: bool = False
    """Whether even built-in types are named, so that a reader cannot take a value for the output of its serializer."""
    has_attributes: bool = field(default=False, init=False)
    """Whether an instance of a declared class may have had attributes that are not stored."""
    has_collections: bool = field(default=False, init=False)
    """Whether the decoder has built a durable collection that was stored within the value."""
    classes: dict[str, type] = field(default_factory=dict, init=False)
    draws: int = field(default=0, init=False)
    """How often the decoder has supplied a missing field whose value may differ the next time."""
    unknown: UnknownFields = field(default_factory=dict)
    """A state shares this table with all its durable collections, so that an instance can move between them."""


def over_limit_text(what: str, size_bytes: int) -> str:
    """Return the error text for a value above `VALUE_BYTES_MAX`. `what` is, for example, "the result of Model.fit"."""
    return (
        f"{what} would take {size_bytes:,} bytes ({size_bytes / (1 << 20):.1f} MiB), but the limit is 64 MiB: "
        "split the data into smaller parts, or keep it in a file or an object store and use its path"
    )


def pack_exact(data: Any) -> bytes:
    if type(data) is bytes and len(data) >= LARGE_BYTES_MIN:
        return BIN32 + len(data).to_bytes(4) + data
    packed: bytes = msgpack.Packer(strict_types=True, buf_size=256).pack(data)
    return packed


def unpack_plain(packed: bytes) -> Any:
    return msgpack.unpackb(packed, strict_map_key=False)


def pack_mark(mark: Mark) -> Mark:
    """Compress a large annotation. That pays, because a collection's items tend to have equal annotations."""
    packed = pack_exact(mark)
    return mark if len(packed) <= _UNCOMPRESSED_MARK_BYTES_MAX else zlib.compress(packed, 1)


def unpack_mark(stored: Mark) -> Mark:
    return unpack_plain(zlib.decompressobj().decompress(stored, _MARK_BYTES_MAX)) if type(stored) is bytes else stored


def join(data: Any, mark: Mark, *, sealed: bool = False, pack: Callable[[Any], bytes] = pack_exact) -> bytes:
    """Serialize data with its type annotation, if any.

    With an annotation, plain msgpack can read the result only if `data` is a non-empty dict and `sealed` is false.
    """
    if mark is None:
        return pack(data)
    if sealed or type(data) is not dict or not data:
        return SEALED + pack([data, pack_mark(mark)])
    entries = pack(data)
    header_bytes = 1 if len(data) < 16 else 3 if len(data) < 1 << 16 else 5
    shadow = pack_small(next(iter(data))) + pack_small(pack_mark(mark))
    return _MAP32 + (len(data) + 1).to_bytes(4) + shadow + memoryview(entries)[header_bytes:]


def split(packed: bytes, ext_hook: Callable[[int, bytes], Any] = msgpack.ExtType) -> tuple[Any, Mark]:
    first = packed[:1]
    if first == SEALED:
        if packed[:3] == _SEALED_BIN32 and (array := _array_in_place(packed)) is not None:
            return array
        data, mark = msgpack.unpackb(memoryview(packed)[1:], strict_map_key=False, ext_hook=ext_hook)
        return data, unpack_mark(mark)
    data = msgpack.unpackb(packed, strict_map_key=False, ext_hook=ext_hook)
    if first != _MAP32 or int.from_bytes(packed[1:5]) == len(data):
        return data, None
    reader = msgpack.Unpacker(BytesIO(packed), strict_map_key=False, read_size=_READ_BYTES)
    reader.read_map_header()
    reader.skip()
    return data, unpack_mark(reader.unpack())


def _array_in_place(packed: bytes) -> tuple[memoryview, Mark] | None:
    """Split a value that is one large array, without copying its data."""
    end = 7 + int.from_bytes(packed[3:7])
    mark = unpack_mark(unpack_plain(packed[end:]))
    return (memoryview(packed)[7:end], mark) if type(mark) is list and mark[:1] == [ARRAY] else None


def with_mark_packed(packed: bytes, pack: Callable[[Mark], Mark]) -> bytes:
    if packed[:1] not in MARKED_STARTS:
        return packed
    is_sealed = packed[:1] == SEALED
    reader = msgpack.Unpacker(BytesIO(packed), strict_map_key=False, read_size=_READ_BYTES, max_buffer_size=0)
    reader.read_bytes(2 if is_sealed else 5)
    reader.skip()  # The data, or the first key.
    start = reader.tell()
    stored = reader.unpack()
    end = reader.tell()
    del reader  # Its buffer may be as large as the data.
    if not is_sealed and packed[end : end + start - 5] != packed[5:start]:  # The first key does not occur twice.
        return packed
    mark = pack_exact(pack(unpack_mark(stored)))
    view = memoryview(packed)
    return packed if mark == packed[start:end] else b"".join((view[:start], mark, view[end:]))


MASK: Final = "**********"
TAGS: Final = ("SecretStr", "SecretBytes")
SECRETS_KEY: Final = -3
PLACES: Final = "hide"
"""The key of the `Places` in a mark's detail."""
FENCE: Final = "\r\t\r"
_FENCED: Final = re.compile(f"{FENCE}.*?{FENCE}", re.DOTALL)
_SIGNS: Final = [*map(pack_exact, (PLACES, *TAGS))]

type Places = Literal[True] | dict[int, Places]
"""True for all of the data, or else the places within the items of a list or the values of a dict, by position."""


def is_secret_class(cls: type) -> bool:
    return hasattr(cls, "get_secret_value")


def places_in(dumped: Any) -> Places:
    """Find the secrets in what pydantic has serialized for Python. One in a set or in a key hides its whole container."""
    if is_secret_class(type(dumped)) or (isinstance(dumped, dict | set | frozenset) and any(map(places_in, dumped))):
        return True
    items = dumped.values() if isinstance(dumped, dict) else dumped if isinstance(dumped, list | tuple | deque) else ()
    return {at: places for at, item in enumerate(items) if (places := places_in(item))}


def marks_for(places: Places) -> dict[int, Mark]:
    return {SECRETS_KEY: [None, {PLACES: places}, None]} if places else {}


def is_only_secret(mark: Mark) -> bool:
    return mark[0] is None and mark[1] is None and type(mark[2]) is dict and mark[2].keys() == {SECRETS_KEY}


def may_have_secrets(mark: Mark) -> bool:
    """Return False if the mark has no secret at any depth."""
    return mark is not None and any(map(pack_exact(mark).__contains__, _SIGNS))


def masked(data: Any, mark: Mark) -> Any:
    """Mask the secrets that this mark itself shows. The marks of the data's items may show more."""
    tag, _, marks = mark
    if tag in TAGS:
        return MASK
    return _masked(data, marks[SECRETS_KEY][1][PLACES]) if type(marks) is dict and SECRETS_KEY in marks else data


def _masked(data: Any, places: Places) -> Any:
    if places is True or type(data) not in (list, dict):
        return MASK
    items = data.values() if type(data) is dict else data
    shown = [_masked(item, places[at]) if at in places else item for at, item in enumerate(items)]
    return dict(zip(data, shown, strict=True)) if type(data) is dict else shown


def fenced(text: str) -> str:
    """Mark a JSON value as a secret. Null is none."""
    return text if text == "null" else f"{FENCE}{unfenced(text)}{FENCE}"


def unfenced(text: str) -> str:
    return text.replace(FENCE, "")


def masked_json(text: str) -> str:
    return _FENCED.sub(json.dumps(MASK), text)
