"""Encodes a value as data and a type annotation (see ``value_format``), or raises `BadValue` with the failing item's path."""

import contextlib
import copy
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from enum import Enum
from functools import lru_cache
from itertools import chain, repeat
from typing import Any, Final, Literal

import msgpack
import pydantic

from trilogue.values import value_format
from trilogue.values.advice import advice_for, mismatch_text
from trilogue.values.class_changes.classes import attributes_of, name_of, warn_if_transient
from trilogue.values.class_changes.held_names import declares_names, held_marks
from trilogue.values.class_changes.names import (
    FIELDS,
    bare_mark,
    is_named_tuple,
    may_have_names,
    names_of,
    needs_stand_in,
)
from trilogue.values.class_changes.stand_ins import stand_in_detail
from trilogue.values.collections.references import DURABLE, DURABLE_CLASSES
from trilogue.values.comparing.equality import are_equal
from trilogue.values.conversion import as_numpy, converted, validated
from trilogue.values.large import size_bounds
from trilogue.values.large.size_bounds import FarTooLarge, Placeholders
from trilogue.values.libraries import arrays
from trilogue.values.libraries.arrays import is_array
from trilogue.values.libraries.cells import as_declared, dump_cells, plain_form, plain_table
from trilogue.values.libraries.pandas_scalars import is_pandas_scalar, scalar_detail, scalar_json
from trilogue.values.overlay import overlay_of
from trilogue.values.scalars import SCALARS
from trilogue.values.tables.kinds import LIBRARY_PREFIXES, annotated_table, kind_of
from trilogue.values.type_hints import hints as type_hints
from trilogue.values.type_hints.hints import ANY, UNDECLARED, Hint, Option
from trilogue.values.type_hints.models import RecordSchema, hints_within, record_of
from trilogue.values.value_format import FORMER, PRIMITIVES, Mismatch, is_secret_class, marks_for, places_in

SECRETS: Final = (pydantic.SecretStr, pydantic.SecretBytes)
URLS: Final = (pydantic.AnyUrl, pydantic.HttpUrl, pydantic.AnyHttpUrl)
BUILT_IN: Final = (*PRIMITIVES, *type_hints.COLLECTIONS, OrderedDict, defaultdict, Counter, *SCALARS, *SECRETS, *URLS)
TAGS: Final[dict[type, str]] = {cls: cls.__name__ for cls in BUILT_IN}
FACTORIES: Final = {cls.__name__: cls for cls in BUILT_IN if cls.__name__ in ("Decimal", "Counter", "OrderedDict")} | {
    cls.__name__: cls for cls in (bool, int, float, str, bytes, *type_hints.COLLECTIONS)
}
BASES: Final = (OrderedDict, defaultdict, *type_hints.COLLECTIONS, int, float, str, bytes)
"""Subclasses of these types can be stored."""
_MSGPACK_BASES: Final = (*PRIMITIVES, dict, list, tuple)
type Encoded = tuple[Any, value_format.Mark]


def record_for(cls: type, option: Option) -> RecordSchema:
    return record_of(cls, option.source or cls if cls is option.cls else cls, option is not UNDECLARED)


def item_hints(cls: type, option: Option, count: int) -> Iterable[Hint]:
    if option.is_fixed:
        if (parts := option.fixed_parts(count)) is None:
            declared = len(option.parts) if option.repeated is None else f"at least {len(option.parts) - 1}"
            raise Mismatch(f"the tuple has {count} items, but {declared} are declared")
        return parts
    if cls is option.cls and hasattr(cls, "_fields"):
        return chain(type_hints.members_of(option.source).values(), repeat(ANY))
    return repeat(option.part(0))


def check(value: Any, hint: Hint, option: Option) -> None:
    is_literal = option.source is Literal and all(one.source is Literal for one in hint.options if one.cls is option.cls)
    if is_literal and value not in hint.literals:
        raise Mismatch(f"{value!r} is not one of {hint.literals}")
    for cls, validate in hint.checks:
        if isinstance(value, cls):
            try:
                validate(value)
            except pydantic.ValidationError as error:
                raise Mismatch(error.errors()[0]["msg"]) from None


def enum_data(member: Enum) -> Any:
    """Return the stored form of an enum member: its value, or its name if the value cannot be stored."""
    try:
        return member.value if type(member.value) in PRIMITIVES else Encoder(value_format.Memory()).encode(member.value, ANY)[0]
    except value_format.BadValue:
        return member.name


def _is_same(one: Any, other: Any) -> bool:
    """Whether two values are equal and have the same types throughout. Objects without `==` are compared by type only."""
    cls: Any = type(one)
    if cls is not type(other) or type(getattr(one, "tzinfo", None)) is not type(getattr(other, "tzinfo", None)):
        return False
    if type_hints.is_record(cls):
        return all(_is_same(getattr(one, name), getattr(other, name)) for name in record_for(type(one), Option(cls)).hints)
    if isinstance(one, list | tuple):
        return len(one) == len(other) and all(map(_is_same, one, other))
    if isinstance(one, dict):
        return _is_same([*one.items()], [*other.items()])
    if is_array(cls):  # The overlay restores the dtype. The data stays the serializer's output.
        return arrays.are_equal_arrays(one, other)
    if not type_hints.is_always_tagged(cls):  # As for an array, the serializer's output is preferred.
        with contextlib.suppress(value_format.BadValue):
            return Encoder(value_format.Memory()).encode(one, ANY) == Encoder(value_format.Memory()).encode(other, ANY)
    if not any("__eq__" in vars(base) for base in cls.__mro__[:-1]):
        return True
    equal = one == other
    return bool(equal.all() if hasattr(equal, "all") else equal)


@dataclass(slots=True, eq=False)
class Encoder:
    """Encodes one value. It raises `FarTooLarge` once the data that it has built exceeds `bound_bytes`."""

    memory: value_format.Memory
    is_careful: bool = False
    """Selects a slower mode, which also supports huge integers and invalid Unicode text."""
    tuples_as_lists: bool = False
    """Whether a tuple that is nested only in lists and dicts becomes a list."""
    may_declare: bool = False
    """Whether an undeclared instance that cannot be stored otherwise is stored as if its class were declared."""
    bound_bytes: int = size_bounds.STATE_BOUND_BYTES
    built_bytes: int = 0
    """A lower bound of the size of the data so far. Code that discards data must subtract its size."""
    checked: Any = None
    """The latest data that is known to be within the bound."""
    checked_packed: bytes | None = None
    """That data in packed form, unless it is large."""
    is_msgpack: bool = True
    """Whether msgpack alone would have accepted the value."""
    needs_overlay: bool = False
    """Whether a custom serializer has lost something that no enclosing class has put into its ``overlay`` yet."""
    omits_unset: bool = False
    """Whether custom serializers leave out unset fields. That replaces the overlay where no class encloses them."""
    placeholders: Placeholders | None = None
    """If set, large buffers are collected here, and the data has ``large.size_bounds`` for them."""

    def __post_init__(self) -> None:
        self.is_careful |= self.memory.tags_all

    def encode(self, value: Any, hint: Hint) -> Encoded:
        cls = type(value)
        if cls in hint.exact and not self.is_careful:
            return value, None
        if cls in DURABLE_CLASSES or cls in hint.durable:
            return self._collection(value, hint)
        if hint.is_any:
            if cls is value_format.Raw:
                return value.data, value.mark
            if cls in (bytearray, memoryview):
                self._count(memoryview(value).nbytes)
                return bytes(value), None
            if cls in (msgpack.ExtType, msgpack.Timestamp):
                return value, None
            if (cls is dict or cls is list) and not self.memory.tags_all and self._is_data(value):
                return value, None
            if cls is tuple and self.tuples_as_lists:
                value, cls = [*value], list
        elif hint.is_tagged:
            return self._tagged(value, hint)
        elif hint.is_custom and (output := self._serialized(value, hint)) is not None:
            return output[0], [None, None, secrets] if (secrets := self._secret_marks(value, hint)) else None
        if cls not in TAGS and cls.__module__[:6] in LIBRARY_PREFIXES and type_hints.is_always_tagged(cls):
            return self._pandas_scalar(value, hint) if is_pandas_scalar(cls) else self._table(value, hint)
        option = hint.by_class.get(cls) or hint.option_for(cls)
        if option is None:
            return self.encode(_converted(value, hint), hint)
        if option.cls is not cls and kind_of(option.cls) and annotated_table(cls) is option.cls:
            return self._table(plain_table(value, option.cls), hint)
        if hint.checks or hint.literals:
            check(value, hint, option)
        if cls in SCALARS:
            (data, detail) = SCALARS[cls].dump(value)
            marks = None
            self.is_msgpack = False
            self._count(len(data) if type(data) is str else 0)
        elif cls not in TAGS and arrays.is_numpy(cls) and not arrays.is_numpy_scalar(cls):
            return self._array(value, hint, option)
        else:
            built_bytes = self.built_bytes
            try:
                data, detail, marks = self._contents(value, cls, option)
            except (value_format.BadValue, RecursionError) as error:
                self.built_bytes = built_bytes
                if (encoded := self._otherwise(value, hint, option, error)) is None:
                    raise
                return encoded
        if hint.is_custom and cls in PRIMITIVES and value is not None and any(map(is_secret_class, hint.by_class)):
            marks = marks_for(True)  # Its reader's validators will make it a secret.
        is_implied = hint.implied.get(type(data)) is cls and not hint.is_custom and not self.memory.tags_all
        if is_implied and not (hint.is_ambiguous and cls in type_hints.COLLECTIONS):
            return data, None if detail is None and not marks else [None, detail, marks]
        tag = TAGS.get(cls)
        if tag is None:
            self.memory.classes[tag := name_of(cls)] = cls
            if option.cls is not cls:
                if added := stand_in_detail(cls):
                    detail = {**(detail or {}), **added}
                else:
                    warn_if_transient(cls)
        return data, [tag, detail, marks]

    def _otherwise(self, value: Any, hint: Hint, option: Option, error: Exception) -> Encoded | None:
        """Encode an instance whose contents have raised this error in another way, if there is one."""
        if option.cls in PRIMITIVES and type(value) not in PRIMITIVES:  # The hint does not ask for a subclass's attributes.
            return self.encode(_base_value(value, option.cls), hint)
        may_declare = option is UNDECLARED and self.may_declare and not isinstance(error, FarTooLarge | RecursionError)
        return self._as_declared(value) if may_declare else None

    def _count(self, size_bytes: int) -> None:
        self.built_bytes += size_bytes
        if self.built_bytes > self.bound_bytes:
            raise FarTooLarge(self.built_bytes)

    def _is_data(self, value: Any) -> bool:
        try:
            size_bytes = len(packed := size_bounds.pack_bounded(value, self.bound_bytes))
        except TypeError, ValueError, OverflowError:
            return False
        self._count(size_bytes - size_bytes // 8)  # See ``size_bounds`` on floats.
        self.checked = value
        self.checked_packed = packed if size_bytes < value_format.LARGE_BYTES_MIN else None
        return True

    def _cells(self, cells: list[Any]) -> tuple[list[Any], Any] | None:
        if self.is_careful:
            return None
        built_bytes = self.built_bytes
        if (dumped := dump_cells(cells, self._count)) is None:
            self.built_bytes = built_bytes
        return dumped

    def _tagged(self, value: Any, hint: Hint) -> Encoded:
        """Check the value against its hint, but encode it for a reader that lacks the hint, if that is possible."""
        if self.memory.items is not None:  # A state is not checked, because a stored one may have anything here.
            return self.encode(value, ANY)
        untagged, has_serializers = _untagged(hint)
        value = value if hint.option_for(type(value)) else _converted(value, hint)
        encoded = self.encode(value, untagged)
        memory = copy.copy(self.memory)
        memory.tags_all |= has_serializers
        with contextlib.suppress(value_format.BadValue):
            encoded = Encoder(memory, self.is_careful, may_declare=True, bound_bytes=self.bound_bytes).encode(value, ANY)
        return encoded

    def _collection(self, value: Any, hint: Hint) -> Encoded:
        view = value if type(value) in DURABLE_CLASSES else DURABLE[type(value)](value)
        option = hint.by_class.get(type(view)) or (UNDECLARED if hint.is_any else None)
        if option is None:
            return self.encode(view._plain_copy(), hint)
        if self.memory.items is None:
            data, detail, marks = self._contents(view._plain_copy(), view._plain, option)
        else:
            view = view._written_as(self.memory.items.declared(option.parts), self.memory.unknown)
            if self.memory.pack_root is not None:
                if self.is_careful:
                    view._flush()  # Raise an item's error here, where it gets the collection's path.
                return view, None
            data, detail, marks = view._inlined()
            self.is_msgpack &= not (detail or marks)
        if view._plain not in hint.durable:
            detail = {**(detail or {}), "durable": True}
        return data, None if detail is None and not marks else [None, detail, marks]

    def _array(self, value: Any, hint: Hint, option: Option) -> Encoded:
        self.is_msgpack = False
        if option.parts and not arrays.is_numpy(option.cls):  # As in `Iterable[str]`.
            return self.encode(value.tolist() if (items := plain_form(value, hint)) is value else items, hint)
        if option.parts and not hint.is_ambiguous:
            value = as_numpy(value, option)
        if not arrays.has_objects(value):
            buffer, detail = arrays.dump_array(value)
            return self._bytes_of(buffer), [value_format.ARRAY, detail, None]
        items, detail = arrays.dump_objects(value, self._count)
        outer, self.tuples_as_lists = self.tuples_as_lists, False
        try:
            data, marks = self._cells(items) or self._each(items, repeat(ANY))
        finally:
            self.tuples_as_lists = outer
        return data, [value_format.ARRAY, detail, marks]

    def _table(self, value: Any, hint: Hint) -> Encoded:
        from trilogue.values.tables.table_codec import dump_table

        if hint.option_for(type(value)) is None:
            return self.encode(_converted(value, hint), hint)
        self.is_msgpack = False
        named: list[Any] = []

        def encode(part: Any) -> list[Any]:
            if type(part) is list and (cells := self._cells(part)) is not None:
                return [cells[0], cells[1] and [None, None, cells[1]]]
            data, mark = self.encode(part, ANY)
            if may_have_names(mark):  # This mark is part of the table's data, by whose digest a replay recognizes a call.
                if needs_stand_in(mark):
                    return [data, mark]
                named.append(part)
            return [data, bare_mark(data, mark)]

        outer, self.tuples_as_lists = self.tuples_as_lists, False
        try:
            data = dump_table(value, encode, self._bytes_of)
        finally:
            self.tuples_as_lists = outer
        return data, [value_format.TABLE, kind_of(type(value)), held_marks(named) or None]

    def _pandas_scalar(self, value: Any, hint: Hint) -> Encoded:
        if (plain := as_declared(value, hint)) is not value:
            return self.encode(plain, hint)
        if (text := scalar_json(value)) is not None:
            if (option := hint.option_for(type(value))) is None:
                return self.encode(_converted(value, hint), hint)
            check(value, hint, option)
        self.is_msgpack = False
        return text, [value_format.PANDAS, scalar_detail(value), None]

    def _bytes_of(self, *buffers: memoryview) -> bytes:
        self._count(size_bytes := sum(map(len, buffers)))
        if self.placeholders is None or size_bytes < value_format.LARGE_BYTES_MIN:
            return b"".join(buffers)
        return size_bounds.placeholder_for(buffers, self.placeholders)

    def _as_declared(self, value: Any) -> Encoded | None:
        """Encode an undeclared instance with the hints and serializers of its class. Return None if that fails too."""
        cls: type = type(value)
        if not type_hints.has_own_schema(cls):
            return None
        if type_hints.is_record(cls) and (record := record_of(cls, cls, True)).others_of(value) and not record.initializers:
            return None  # Nothing would restore its other attributes.
        self.may_declare = False
        try:
            data, mark = self.encode(value, type_hints.hint_of(cls))
        except FarTooLarge:
            raise
        except value_format.BadValue:
            return None
        finally:
            self.may_declare = True
        self.is_msgpack = False
        self.memory.classes[name := name_of(cls)] = cls
        return data, [value_format.DECLARED, [name, mark], None]

    def _serialized(self, value: Any, hint: Hint) -> tuple[Any, Any] | None:
        output = (serialized(value, hint, omits_unset=True) if self.omits_unset else None) or serialized(value, hint)
        if output is not None and type(value) not in PRIMITIVES:
            self.memory.has_attributes = True
            self.needs_overlay |= overlay_of(value) != overlay_of(output[1])
        return output

    def _secret_marks(self, value: Any, hint: Hint) -> dict[int, value_format.Mark]:
        """Return the marks of the secrets in what `_serialized` has returned for this value."""
        if not _may_hold_secrets(hint):
            return {}
        if is_secret_class(type(value)):
            return marks_for(True)
        omits_unset = self.omits_unset and serialized(value, hint, omits_unset=True) is not None
        return marks_for(places_in(hint.adapter.dump_python(value, by_alias=False, exclude_unset=omits_unset, round_trip=True)))

    def _contents(self, value: Any, cls: type, option: Option) -> tuple[Any, Any, Any]:
        """Return (the value's data, extra type information such as a time zone, the type annotations of its items)."""
        if cls in PRIMITIVES:
            return self._primitive(value)
        if cls is list:
            data, marks = self._items(value, option, cls)
            return data, None, marks
        if cls is dict:
            return self._mapping(value, option)
        outer, self.tuples_as_lists = self.tuples_as_lists, self.tuples_as_lists and isinstance(value, dict | list)
        self.is_msgpack &= isinstance(value, _MSGPACK_BASES)
        try:
            if cls not in TAGS and type_hints.is_record(cls):
                return self._record(value, record_for(cls, option))
            if isinstance(value, Enum):
                return enum_data(value), names_of(value), None
            if cls in SECRETS or cls in URLS:
                return value.get_secret_value() if cls in SECRETS else str(value), None, None
            if arrays.is_numpy_scalar(cls):
                return value.item(), None, None
            return self._derived(value, cls, option)
        finally:
            self.tuples_as_lists = outer

    def _primitive(self, value: Any) -> tuple[Any, Any, Any]:
        if type(value) is int and not -(1 << 63) <= value < 1 << 64:
            self.is_msgpack = False
            return hex(value), None, None
        if type(value) is str and not self._is_data(value):
            self.is_msgpack = False
            return value.encode(errors="surrogatepass"), None, None
        return value, None, None

    def _derived(self, value: Any, cls: type, option: Option) -> tuple[Any, Any, Any]:
        """Encode a collection other than list and dict, or an instance of a subclass of a built-in type."""
        base: Any = next((one for one in BASES if issubclass(cls, one)), None)
        if base is None:
            advice = advice_for(cls) or "convert it to a dict or a dataclass"
            raise value_format.BadValue(f"a {cls.__module__}.{cls.__qualname__} cannot be stored: {advice}")
        detail: dict[str, Any] = {}
        if issubclass(base, dict):
            data, pairs, marks = self._mapping(dict((OrderedDict if base is OrderedDict else dict).items(value)), option)
            detail |= pairs or {}
        elif base in type_hints.COLLECTIONS:
            items = [*base.__iter__(value)]
            if self.memory.sorts_sets and base in (set, frozenset):
                built_bytes = self.built_bytes
                size_bounds.checked_size(items, self.bound_bytes)  # The keys are copies.
                items.sort(key=lambda item: repr(self.encode(item, option.part(0))))
                self.built_bytes = built_bytes
            data, marks = self._items(items, option, cls)
        else:
            data, marks = _base_value(value, base), None
        if base is deque and value.maxlen is not None:
            detail["maxlen"] = value.maxlen
        if base is defaultdict:
            detail["factory"] = _factory_name(value.default_factory)
        if cls not in TAGS:
            if base is tuple and is_named_tuple(cls):
                detail[FIELDS] = [*value._fields]
            attributes = attributes_of(value)
            if base is defaultdict:
                del attributes["default_factory"]
            if attributes:
                try:
                    detail["attributes"] = self._attributes(attributes)
                except value_format.BadValue as error:
                    if base not in PRIMITIVES:
                        raise
                    text = f"the attribute {cls.__qualname__}{error.path:.100} cannot be stored"
                    raise value_format.BadValue(f"{text}: declare `{base.__name__}`, or use `{base.__name__}(value)`") from None
            if getattr(value, "__dict__", None) is value:
                detail["is_own_dict"] = True
        return data, detail or None, marks

    def _attributes(self, attributes: dict[str, Any]) -> list[Any]:
        outer, self.placeholders = self.placeholders, None  # Attributes are part of a mark, which may be compressed.
        try:
            return [*self._fields(attributes, dict.fromkeys(attributes, ANY))]
        finally:
            self.placeholders = outer

    def _items(self, items: Sequence[Any], option: Option, cls: type) -> Encoded:
        self._count(len(items))
        if not (option.is_fixed or self.is_careful) and option.parts and option.parts[0].exact.issuperset(map(type, items)):
            return items, None
        return self._each(items, item_hints(cls, option, len(items)))

    def _each(self, items: Iterable[Any], hints: Iterable[Hint], keys: Sequence[Any] = ()) -> tuple[list[Any], Any]:
        data: list[Any] = []
        marks = {}
        try:
            for item, hint in zip(items, hints, strict=False):
                one, mark = self.encode(item, hint)
                if mark is not None:
                    marks[len(data)] = mark
                data.append(one)
        except value_format.BadValue as error:
            raise error.within(f"[{keys[len(data)] if keys else len(data)!r}]") from None
        return data, marks or None

    def _mapping(self, value: dict[Any, Any], option: Option) -> tuple[Any, Any, Any]:
        """Encode a dict. Type annotations go in two tables, one for keys and one for values, both indexed by item position."""
        self._count(len(value))
        key_hint = option.part(0)
        hint = option.part(1)
        members = {} if option.parts else type_hints.members_of(option.source)
        has_plain_keys = not self.is_careful and key_hint.exact.issuperset(map(type, value))
        if has_plain_keys and not members and hint.exact.issuperset(map(type, value.values())):
            return value, None, None
        names = [*value]
        outer, self.tuples_as_lists = self.tuples_as_lists, False
        keys, key_marks = (names, None) if has_plain_keys else self._each(names, repeat(key_hint), names)
        self.tuples_as_lists = outer
        items, marks = self._each(value.values(), (members.get(key, hint) for key in names) if members else repeat(hint), names)
        both = [key_marks, marks] if key_marks or marks else None
        if has_plain_keys or (PRIMITIVES.issuperset(map(type, keys)) and len({*keys}) == len(keys)):
            return dict(zip(keys, items, strict=True)), None, both
        self.is_msgpack = False
        return [keys, items], {"pairs": True}, both

    def _fields(self, fields: dict[str, Any], hints: dict[str, Hint]) -> tuple[dict[str, Any], dict[Any, value_format.Mark]]:
        data = {}
        marks = {}
        is_careful = self.is_careful
        for name, hint in hints.items():
            if name in fields:
                data[name] = one = fields[name]
                if is_careful or type(one) not in hint.exact:
                    try:
                        data[name], mark = self.encode(one, hint)
                    except value_format.BadValue as error:
                        raise error.within(f".{name}") from None
                    if mark is not None:
                        marks[name] = mark
        self._count(sum(map(len, data)))
        return data, marks

    def _record(self, value: Any, record: RecordSchema) -> tuple[Any, Any, Any]:
        detail: dict[str, Any] = {}
        marks: dict[Any, value_format.Mark] = {}
        outer, self.needs_overlay = self.needs_overlay, False
        output = self._serialized(value, record.whole) if record.has_serializers and not self._splits(value, record) else None
        if output is not None:
            data, marks = output[0], self._secret_marks(value, record.whole)
        else:
            fields, hints = record.fields_of(value), record.hints
            if record.allows_extra:
                hints = hints | dict.fromkeys(value.__pydantic_extra__ or (), ANY)
            data, marks = self._fields(fields, hints)
            if record.is_model or not record.is_simple:
                detail = self._record_detail(value, record)
            is_initialized = record.initializers and "complete" not in detail
            if len(fields) > len(data) or is_initialized or (record.has_slots and not record.is_closed):
                self.memory.has_attributes |= record.is_declared
        if self.needs_overlay and (overlay := overlay_of(value)) is not None:
            marks[value_format.OVERLAY] = [None, overlay, None]
        self.needs_overlay = outer
        if (output is not None or record.custom_fields) and (names := _serialized_names(record, output is not None)):
            marks |= held_marks(value, names)
        if record.is_root and output is None:
            return data["root"], detail or None, marks
        if (unknown := self.memory.unknown.get(id(value))) and type(data) is dict:
            for name, raw in unknown[1].items():
                if name == FORMER:
                    detail |= {"former": raw.data} if output is None else {}
                elif name not in data:
                    data[name] = raw.data
                    marks |= {} if raw.mark is None else {name: raw.mark}
        return data, detail or None, marks or None

    def _splits(self, value: Any, record: RecordSchema) -> bool:
        """Whether a class's own serializers are bypassed, because they would write its durable collections in full."""
        if self.memory.pack_root is None or not any(hint.durable for hint in record.hints.values()):
            return False
        built_bytes = self.built_bytes
        try:
            self._fields(record.fields_of(value), record.hints)
        except FarTooLarge:
            raise
        except value_format.BadValue:
            return False
        finally:
            self.built_bytes = built_bytes
        return True

    def _record_detail(self, value: Any, record: RecordSchema) -> dict[str, Any]:
        detail: dict[str, Any] = {}
        if not record.is_declared:
            detail["undeclared"] = True
            if others := record.others_of(value):
                detail["attributes"] = self._attributes(others)
        if unset := record.unset_in(value):
            detail["unset"] = unset
        if record.upgrades or record.has_serializers:
            detail["stamp"] = record.stamp
        if record.upgrades:
            detail["seen"] = [*record.upgrades]
        if record.initializers and not (record.cls.__private_attributes__ if record.is_model else record.others_of(value)):
            detail["complete"] = True
        return detail


def _base_value(value: Any, base: Any) -> Any:
    return base.__getnewargs__(value)[0]


def serialized(value: Any, hint: Hint, omits_unset: bool = False) -> tuple[Any, Any] | None:
    """Return the output of the user's serializers and the value that it restores, or None if that is not the same value."""
    try:
        data = hint.serialize(value, omits_unset)
        restored = hint.validate(hint.serialize(value, omits_unset))
        return (data, restored) if _is_same(value, restored) else None
    except pydantic.ValidationError as error:
        if hint.is_custom and not omits_unset:
            raise Mismatch(error.errors()[0]["msg"]) from None
        return None
    except Exception:  # The caller falls back to storing the value itself.
        return None


@lru_cache(type_hints.CLASSES_CACHED_MAX)
def _untagged(hint: Hint) -> tuple[Hint, bool]:
    """Return the hint without its mark, and whether it has a custom serializer at any depth."""
    untagged = copy.copy(hint)
    untagged.is_tagged = False
    return untagged, any(one.is_custom for one in hints_within(hint, enters_records=True))


@lru_cache(type_hints.CLASSES_CACHED_MAX)
def _may_hold_secrets(hint: Hint) -> bool:
    return any(not one.options or any(map(is_secret_class, one.by_class)) for one in hints_within(hint, enters_records=True))


@lru_cache(type_hints.CLASSES_CACHED_MAX)
def _serialized_names(record: RecordSchema, is_whole: bool) -> list[str]:
    fields = record.hints if is_whole else record.custom_fields
    return [name for name in fields if declares_names(record.hints[name])]


def _converted(value: Any, hint: Hint) -> Any:
    """Return an equal value of the declared type, such as 1.0 for 1, or raise `Mismatch`."""
    if type(value) not in PRIMITIVES and (plain := plain_form(value, hint)) is not value:
        return plain
    exact = value.item() if arrays.is_numpy_scalar(type(value)) else value  # numpy would round a large integer to compare it.
    for convert in (converted, validated) if hint.takes_input else (converted,):
        with contextlib.suppress(Mismatch, ValueError, TypeError, OverflowError):
            found = float(value) if type(value) is int and float in hint.by_class else convert(value, hint)
            if hint.option_for(type(found)) and ((is_array(type(found)) and convert is converted) or are_equal(found, exact)):
                return found
    raise Mismatch(mismatch_text(type(value), hint.by_class))


def _factory_name(factory: Any) -> str | None:
    if factory is None:
        return None
    sample = factory()
    if FACTORIES.get(name := type(sample).__name__) is not type(sample) or sample != type(sample)():
        raise value_format.BadValue(f"a defaultdict's factory must be one of {', '.join(FACTORIES)}: use a dict and setdefault")
    return name
