"""Reduces a value to its *contents*: plain data that is the same for equal values, in every process.

- What storage may change does not count: the order of a set or a dict, the class of a sequence or a number, a table's chunks.
- A record counts by its class's name and the fields that it compares. A field that is None counts as absent.
- A value that cannot be stored has no contents, and neither has a record with such a field: it is a client of some kind.

A *preview* shows the beginning of a value in an error. It is stored, so it is short, and leaves out what looks like a secret.

The encoded arguments of a call need their contents too, because equal dicts or tables may be encoded differently.
"""

import math
import re
from collections import OrderedDict, deque
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from fractions import Fraction
from functools import lru_cache
from hashlib import blake2b
from itertools import islice
from operator import itemgetter
from typing import Any, Final

import msgpack
import pydantic
from zlib_ng.zlib_ng import crc32

from trilogue.values.codec import ValueCodec
from trilogue.values.collections.references import DURABLE_CLASSES
from trilogue.values.comparing.equality import fields_of
from trilogue.values.libraries.arrays import has_objects, is_array, is_numpy, is_numpy_scalar
from trilogue.values.libraries.pandas_scalars import is_pandas_scalar
from trilogue.values.scalars import SCALARS
from trilogue.values.tables.kinds import kind_of
from trilogue.values.type_hints.hints import CLASSES_CACHED_MAX
from trilogue.values.value_format import PRIMITIVES, TABLE, BadValue, Mark, Memory, may_have_secrets, pack_exact, split

UNSTORABLE: Final = msgpack.ExtType(0, b"")
"""Stands for the contents of a value that has none."""
ITEM_BYTES: Final = 512  # Reading this much text or binary data takes about as long as reading one item.
SLICE_ITEMS: Final = 1 << 16  # What must be copied to be read is copied in slices.
_DECODED_ITEMS: Final = 16  # Reading an item of a durable collection takes about as long as reading this many others.
_OWN_CONTENTS: Final = frozenset({type(None), bool, int, str, bytes})
_SECRETS: Final = (pydantic.SecretStr, pydantic.SecretBytes)
_BY_TEXT: Final = (*SCALARS, pydantic.AnyUrl)
PREVIEW_CHARACTERS_MAX: Final = 100
TEXT_CHARACTERS_MAX: Final = 40
ITEMS_MAX: Final = 6
DEPTH_MAX: Final = 3
_HIDDEN: Final = "<hidden>"
_SECRET_NAME: Final = re.compile(
    r"passw|pwd|secret|token|credential|auth(?!or(?!i))|cookie|(api|access|private).?key|card", re.I
)
# A URL may have a password or a signed query. The other patterns are the beginnings of common keys and tokens.
_SECRET_TEXT: Final = re.compile(
    r"(?<=://).*|(?<=\b[Bb]earer ).*|(?<=\bBasic ).*|\b(?:[srp]k[-_]|gh[a-z]_|xox|eyJ|AKIA).*", re.S
)
_UNTYPED: Final = ValueCodec(Any)
_TABLE: Final = pack_exact(TABLE)
_PAIRS: Final = pack_exact("pairs")


class _GivenUp(Exception):
    """The value contains itself, or has more items than may be read."""


class ContentsReader:
    """Reads values, and counts their `items`. The objects whose ids are `skipped` count as unstorable."""

    __slots__ = ("_enclosing", "_items_max", "_skipped", "has_gaps", "items")

    def __init__(self, skipped: Collection[int] = ()) -> None:
        self.items = 0
        self.has_gaps = False  # Whether anything was unstorable.
        self._items_max = math.inf
        self._skipped = skipped
        self._enclosing: set[int] = set()

    def read(self, value: Any, items_max: float = math.inf) -> Any:
        """Return the value's contents. They are `UNSTORABLE` too if it has more than `items_max` items."""
        self._items_max = self.items + items_max
        try:
            return UNSTORABLE if id(value) in self._skipped else self.contents(value)
        except Exception:  # A program's objects may raise anything, and another thread may be changing them.
            self._enclosing.clear()
            self.has_gaps = True
            return UNSTORABLE

    def count(self, items: int) -> None:
        if self.items + items > self._items_max:
            raise _GivenUp
        self.items += items

    def contents(self, value: Any) -> Any:
        cls = type(value)
        if cls in _OWN_CONTENTS:
            if cls is str or cls is bytes:
                self.count(len(value) // ITEM_BYTES)
            return value
        if cls is float:
            return _of_float(value)
        if (address := id(value)) in self._enclosing:
            raise _GivenUp
        self._enclosing.add(address)
        contents = UNSTORABLE if address in self._skipped else self._of_object(value, cls)
        self._enclosing.remove(address)
        self.has_gaps |= contents is UNSTORABLE
        return contents

    def each(self, values: Iterable[Any]) -> list[Any]:
        items = [*values]
        return items if _OWN_CONTENTS.issuperset(map(type, items)) else [*map(self.contents, items)]

    def _of_object(self, value: Any, cls: type) -> Any:
        if cls in DURABLE_CLASSES:
            self.count(_DECODED_ITEMS * len(value))
            return self.contents(value._plain_copy())
        if issubclass(cls, list | tuple | deque):
            self.count(1 + len(value))
            return self._of_named_tuple(value) if cls is not list and hasattr(cls, "_field_defaults") else self.each(value)
        if issubclass(cls, dict):
            self.count(1 + 2 * len(value))
            pairs = [*zip(keys := self.each(value), self.each(value.values()), strict=True)]
            return {"dict": pairs if issubclass(cls, OrderedDict) else _sorted(pairs, keys)}
        if issubclass(cls, set | frozenset):
            self.count(1 + len(value))
            return {"set": sorted(map(packed, self.each(value)))}
        if is_array(cls):
            return {"array": [value.shape, self.of_array(value)]}
        if kind := kind_of(cls) or next(filter(None, map(kind_of, cls.__mro__)), ""):
            from trilogue.values.comparing.table_contents import table_contents  # It imports pyarrow, which is slow to load.

            return {"table": table_contents(value, kind, self)}
        if not issubclass(cls, Enum) and (fields := record_fields(value)) is not None:
            self.count(1 + len(fields))
            return self._of_record(cls, fields)
        return self._of_scalar(value, cls)

    def _of_record(self, cls: type, fields: Mapping[str, Any]) -> Any:
        named = {name: self.contents(fields[name]) for name in sorted(fields) if fields[name] is not None}
        return UNSTORABLE if UNSTORABLE in named.values() else {"record": [cls.__name__, named]}

    def _of_named_tuple(self, value: Any) -> Any:
        return self.each(value)

    def _of_scalar(self, value: Any, cls: Any) -> Any:
        if issubclass(cls, Enum):
            return _tagged("member", value.name or value.value)
        if is_numpy_scalar(cls):
            return self.contents(value.item())
        if issubclass(cls, bytearray | memoryview):
            return self.contents(bytes(value))
        for base in (int, float, str, bytes):
            if issubclass(cls, base):
                return self.contents(base.__getnewargs__(value)[0])
        if issubclass(cls, Decimal | Fraction):
            return _of_exact_number(value)
        if issubclass(cls, date | time | timedelta) or is_pandas_scalar(cls) or is_numpy(cls):
            return _tagged("time", _time_text(value))
        if issubclass(cls, _SECRETS):
            return _tagged("secret", ascii(value.get_secret_value()))
        if issubclass(cls, _BY_TEXT):
            return _tagged("text", value)
        if cls is re.Pattern:
            return _tagged("pattern", ascii((value.pattern, value.flags)))
        adapter = _adapter_of(cls)
        return UNSTORABLE if adapter is None else self.contents(adapter.dump_python(value, mode="json", warnings=False))

    def of_slices(self, length: int, read: Callable[[slice], Any]) -> list[int]:
        crc = 0
        for start in range(0, length, SLICE_ITEMS):
            crc = crc32(packed(read(slice(start, start + SLICE_ITEMS))), crc)
        return [length, crc]

    def of_array(self, array: Any) -> list[Any]:
        """Return the contents of a numpy array's items, in row-major order."""
        crc, items = 0, array.reshape(-1) if array.flags.c_contiguous else array.flat
        self.count(array.size if has_objects(array) else array.nbytes // ITEM_BYTES)
        for start in range(0, array.size, SLICE_ITEMS):
            part = items[start : start + SLICE_ITEMS]
            if has_objects(array):
                crc = crc32(packed(self.each(part.tolist())), crc)
            elif array.dtype.names:  # The padding between the fields may hold anything.
                crc = crc32(packed([self.of_array(part[name]) for name in array.dtype.names]), crc)
            else:
                crc = crc32(_one_form_of(part).tobytes(), crc)
        return ["O" if has_objects(array) else array.dtype.names or array.dtype.str, crc]


def record_fields(value: Any) -> dict[str, Any] | None:
    """Return the fields that a dataclass or a model compares, or None for any other value, such as a mock of one."""
    return fields_of(value) if is_record_class(type(value)) else None


def is_record_class(cls: type) -> bool:
    return hasattr(cls, "__dataclass_fields__") or issubclass(cls, pydantic.BaseModel)


def packed(contents: Any) -> bytes:
    data: bytes = msgpack.Packer(default=_of_huge, unicode_errors="surrogatepass", buf_size=256).pack(contents)
    return data


def checksum_of(contents: Any) -> int:
    return crc32(packed(shortened(contents)))


def shortened(contents: Any) -> Any:
    """Replace a long constant by its checksum, so that it is not copied."""
    if type(contents) is int and contents.bit_length() > ITEM_BYTES:
        contents = hex(contents)
    if type(contents) not in (str, bytes) or len(contents) <= ITEM_BYTES:
        return contents
    data = contents if type(contents) is bytes else contents.encode(errors="surrogatepass")
    return [type(contents).__name__, len(contents), crc32(data)]


def _sorted(pairs: list[tuple[Any, Any]], keys: list[Any]) -> list[tuple[Any, Any]]:
    return sorted(pairs, key=itemgetter(0) if {*map(type, keys)} in ({str}, {int}) else packed)


def _tagged(kind: str, value: object) -> str:
    return f"\0{kind} {value}"


def _of_huge(number: int) -> str:
    return _tagged("integer", hex(number))


def _of_float(number: float) -> Any:
    return int(number) if number.is_integer() else number if number == number else math.nan


def _of_exact_number(number: Decimal | Fraction) -> Any:
    if isinstance(number, Decimal) and not (number.is_finite() and abs(number.adjusted()) < ITEM_BYTES):
        return _tagged("number", number)
    numerator, denominator = number.as_integer_ratio()
    if denominator == 1:
        return numerator
    is_float = denominator.bit_count() == 1 and max(numerator.bit_length(), denominator.bit_length()) <= 53
    return numerator / denominator if is_float else _tagged("number", f"{numerator:x}/{denominator:x}")


def _time_text(value: Any) -> str:
    if isinstance(value, datetime) and value.tzinfo is not None:
        return value.astimezone(UTC).isoformat()
    return value.isoformat() if isinstance(value, date | time) else str(value)


def _one_form_of(numbers: Any) -> Any:
    """Processors differ in the bits of a NaN, and -0.0 equals 0.0."""
    if numbers.dtype.kind == "f":
        numbers = numbers + numbers.dtype.type(0)
        numbers[numbers != numbers] = math.nan
    return numbers


@lru_cache(CLASSES_CACHED_MAX)
def _adapter_of(cls: type) -> Any:
    """Return what serializes a class that tells pydantic how to, or None."""
    return pydantic.TypeAdapter(cls) if hasattr(cls, "__get_pydantic_core_schema__") else None


def preview_of(named: Iterable[tuple[str, Any]]) -> str:
    return joined((name, _shown(value, name, 0)) for name, value in named)


def shown_value(value: Any, name: str) -> str:
    """Show one value. Its name only tells whether it is a secret."""
    return _cut(_shown(value, name, 0))


def joined(named: Iterable[tuple[str, str]]) -> str:
    text = ""
    for name, shown in named:
        text += f"{', ' if text else ''}{name}{'=' if name else ''}{shown}"
        if len(text) > PREVIEW_CHARACTERS_MAX:
            return _cut(text)
    return text


def _cut(text: str) -> str:
    return text if len(text) <= PREVIEW_CHARACTERS_MAX else f"{text[: PREVIEW_CHARACTERS_MAX - 1]}…"


def visible_fields(record: Any) -> dict[str, Any]:
    cls = type(record)
    declared = getattr(cls, "__dataclass_fields__", None) or getattr(cls, "model_fields", {})
    return {name: one for name, one in (record_fields(record) or {}).items() if getattr(declared.get(name), "repr", True)}


def is_secret_name(name: str) -> bool:
    return _SECRET_NAME.search(name) is not None


def _shown(value: Any, name: str, depth: int) -> str:
    cls: Any = type(value)
    if value is ...:
        return "…"
    if value is None or cls is bool:
        return repr(value)
    if is_secret_name(name):
        return _HIDDEN
    if cls is int:
        return str(value) if value.bit_length() <= 3 * TEXT_CHARACTERS_MAX else "<int>"
    if cls is float:
        return repr(value)
    if issubclass(cls, Enum):
        return f"{cls.__name__}.{value.name}"
    if issubclass(cls, str):
        return repr(_shortened(value))
    if issubclass(cls, bytes | bytearray):
        return f"<{len(value):,} bytes>"
    if cls in SCALARS or (cls.__module__ == "numpy" and getattr(value, "shape", None) == ()):
        return _shortened(str(value))
    return _shown_parts(value, cls, depth + 1) if depth < DEPTH_MAX else "…"


def _shown_parts(value: Any, cls: type, depth: int) -> str:
    if cls in DURABLE_CLASSES or issubclass(cls, set | frozenset):  # Reading the one has a cost, and the other has no order.
        return f"<{cls.__name__} of {len(value):,}>"
    if issubclass(cls, dict):
        pairs = [*islice(value.items(), ITEMS_MAX)]
        items = [f"{_shown(key, '', depth)}: {_shown(one, key if type(key) is str else '', depth)}" for key, one in pairs]
        return f"{{{_joined(items, len(value))}}}"
    fields = dict(zip(value._fields, value, strict=True)) if issubclass(cls, tuple) and hasattr(cls, "_fields") else None
    if named := [*(fields or visible_fields(value)).items()]:
        shown = [f"{name}={_shown(one, name, depth)}" for name, one in named[:ITEMS_MAX]]
        return f"{cls.__name__}({_joined(shown, len(named))})"
    if issubclass(cls, list | tuple | deque):
        return f"[{_joined([_shown(one, '', depth) for one in [*islice(value, ITEMS_MAX)]], len(value))}]"
    return f"<{cls.__name__}>"


def _joined(items: list[str], count: int) -> str:
    return ", ".join(items if len(items) == count else [*items, f"… {count:,} in all"])


def _shortened(text: str) -> str:
    start = _SECRET_TEXT.sub("…", text[:TEXT_CHARACTERS_MAX])
    return start if len(text) <= TEXT_CHARACTERS_MAX or start.endswith("…") else f"{start}…"


def describe(arguments: Mapping[str, bytes | str]) -> tuple[bytes, str]:
    """Return a digest of the arguments' contents, or b"" if they have only one encoding, and a preview."""
    stored = {name: _split(value) for name, value in arguments.items()}
    preview = preview_of((name, ... if may_have_secrets(mark) else data) for name, (data, mark) in stored.items())
    if not any(_has_order(data) or (mark is not None and _has_layout(mark)) for data, mark in stored.values()):
        return b"", preview
    contents = [(name, _contents_of(*stored[name])) for name in sorted(stored)]
    return blake2b(packed(contents), digest_size=8).digest(), preview


def _split(value: bytes | str) -> tuple[Any, Mark]:
    with suppress(Exception):  # JSON text and the reference to large arguments stand for themselves.
        if type(value) is bytes:
            return split(value)
    return value, None


def _has_order(data: Any) -> bool:
    if type(data) is dict:
        return len(data) > 1 or _has_order([*data.values()])
    return type(data) is list and not PRIMITIVES.issuperset(map(type, data)) and any(map(_has_order, data))


def _has_layout(mark: Mark) -> bool:
    return _TABLE in (flat := pack_exact(mark)) or _PAIRS in flat


def _contents_of(data: Any, mark: Mark) -> Any:
    if mark is not None:
        with suppress(BadValue):  # Only its parameter's hint may be able to load it.
            reader = ContentsReader()
            contents = reader.read(_UNTYPED.decode(data, mark, Memory()))
            if not reader.has_gaps:
                return contents
    return ContentsReader().read(data)
