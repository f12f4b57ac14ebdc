"""Rebuilds a value from its data and type annotation.

This reverses ``encoder``, but also accepts data that other code wrote. Stored data has passed its validators, so they
run only where the data must change: see `Decoder._or_validated`, `Decoder._upgraded` and `Decoder._deserialized`.
"""

import contextlib
import copy
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import MISSING
from enum import Enum
from functools import partial
from itertools import repeat
from typing import Any, Final

import pydantic

from trilogue.values import value_format
from trilogue.values.class_changes import migrations
from trilogue.values.class_changes import names as stored_names
from trilogue.values.class_changes.classes import class_named, imported_class, set_attributes
from trilogue.values.class_changes.held_names import check_converted, check_held
from trilogue.values.class_changes.members import member_of
from trilogue.values.class_changes.migrations import ClassMigration, Fields, copy_of_data, former_upgrades, supplied
from trilogue.values.class_changes.names import HELD_KEY, bare_mark
from trilogue.values.class_changes.stand_ins import ROW_MODULES, class_for, shape_of
from trilogue.values.collections.references import DURABLE, DURABLE_CLASSES
from trilogue.values.comparing.equality import are_equal
from trilogue.values.conversion import as_numpy, converted, validated
from trilogue.values.encoder import (
    BASES,
    FACTORIES,
    SECRETS,
    TAGS,
    URLS,
    Encoder,
    check,
    item_hints,
    record_for,
)
from trilogue.values.libraries import arrays
from trilogue.values.libraries.arrays import load_array, load_objects
from trilogue.values.libraries.cells import as_declared, load_cells
from trilogue.values.libraries.pandas_scalars import load_scalar
from trilogue.values.overlay import with_overlay
from trilogue.values.plain_data import migrated_plain
from trilogue.values.scalars import SCALARS
from trilogue.values.type_hints import hints as type_hints
from trilogue.values.type_hints.hints import ANY, Hint, Option
from trilogue.values.type_hints.models import RecordSchema, hints_within, record_of
from trilogue.values.value_format import ARRAY, INPUT, TABLE, BadValue, Mark, Memory, Mismatch, Raw

_BY_TAG: Final = {tag: cls for cls, tag in TAGS.items()}
type _Field = tuple[str, dict[str, Any], RecordSchema]
"""A field's name, and the data and the class of its instance."""
_NO_MARK: Final = (None, None, None)
_WRAPPING_TAGS: Final = frozenset({ARRAY, TABLE, value_format.PANDAS, value_format.DECLARED, INPUT, value_format.VALIDATED})


def _is_own(module: str, package: str) -> bool:
    return module.partition(".")[0] in (package, "__main__")


def _is_expected(cls: type, hint: Hint, package: str) -> bool:
    """Whether the decoder may instantiate `cls` from untrusted data. The risk is that this runs the class's code."""
    if _is_own(cls.__module__, package) or cls in SCALARS or arrays.is_numpy(cls):
        return True
    own_classes = (one for one in hint.by_class if one.__module__.partition(".")[0] not in ("builtins", "collections"))
    return any(issubclass(cls, one) for one in own_classes)


class Decoder:
    """Decodes values. Stored fields that a class no longer has are saved in `memory`."""

    __slots__ = ("_has_converted", "_is_validated", "_memory")

    def __init__(self, memory: Memory) -> None:
        self._memory = memory
        self._has_converted = False  # Whether a part of the current field did not have its declared type.
        self._is_validated = False  # Whether the data is known to have passed its "before" validators, whatever its marks say.

    def decode_root(self, data: Any, mark: Mark, hint: Hint) -> Any:
        """Like `decode`, but let the hint's validators convert a value whose declared type has changed."""
        return self._or_validated(data, mark, hint, None)

    def decode(self, data: Any, mark: Mark, hint: Hint) -> Any:
        """Return the value. Raises `Mismatch` if it does not fit the hint, and `BadValue` if it cannot be built."""
        if hint.is_tagged and self._memory.items is not None:
            hint = ANY  # A state may hold anything here.
        if mark is None:
            if type(data) in hint.exact or hint.is_any:
                return data
            if type(data) in DURABLE_CLASSES:
                return self._attached(data, hint)
            if hint.is_custom:
                data = migrated_plain(data, hint)
                self._keep_unknown(value := validated(data, hint), data, None, hint)
                return value
        elif mark[0] in _WRAPPING_TAGS:
            return self._unwrapped(data, mark, hint)
        elif hint.is_custom and mark[0] is None and bare_mark(data, mark) is None:  # The hint has got its serializer since.
            check_converted(value := Decoder.decode(self, data, None, hint), data, mark)
            return value
        try:
            return self._exactly(data, mark, hint)
        except Mismatch as mismatch:
            if hint.is_open:
                raise
            try:
                value = converted(data, hint)
            except Mismatch:
                raise mismatch from None
            check_converted(value, data, mark)
            self._has_converted = True
            return value

    def _exactly(self, data: Any, mark: Mark, hint: Hint) -> Any:
        tag, detail, marks = mark or _NO_MARK
        if (hint.durable or detail) and (found := _durable_option(data, tag, detail, hint)) is not None:
            return self._collection(data, detail, marks, found)
        try:
            if tag is None:
                cls = hint.implied.get(type(data)) or _enum_for(detail, hint)
            else:
                cls = self._class(tag, hint, data, detail)
        except BadValue:
            if not _declares_only_base(hint, type(data)):
                raise
            cls = type(data)  # The subclass is not loaded or not accepted here, and the hint does not ask for it.
        option = None if cls is None else hint.by_class.get(cls) or hint.option_for(cls)
        if cls is None or option is None:
            declared = " | ".join(one.__qualname__ for one in hint.by_class)
            raise Mismatch(f"the stored value is a {tag or type(data).__name__}, but {declared} is declared")
        if hint.is_ambiguous and tag is None and cls in type_hints.COLLECTIONS and bare_mark(data, mark) is None:
            for convert in (converted, validated):
                with contextlib.suppress(Mismatch):  # Only pydantic can choose between list[int] and list[date].
                    check_converted(value := convert(migrated_plain(data, hint), hint), data, mark)
                    return value
        if marks and "root" in marks and stored_names.is_root_model(data, marks) and not issubclass(cls, pydantic.RootModel):
            return self.decode(data, marks["root"], hint)
        value = self._build(cls, data, detail, marks, option)
        if hint.checks or hint.literals:
            check(value, hint, option)
        return value

    def _attached(self, view: Any, hint: Hint) -> Any:
        """Give a stored collection its declared type. If that is no longer a durable collection, decode all its items."""
        if (option := hint.by_class.get(type(view))) is not None:
            view._read_as(self._memory.items.declared(option.parts))
            return view
        data, detail, marks = view._inlined()
        return self.decode(data, ["dict" if detail else None, detail, marks] if detail or marks else None, hint)

    def _collection(self, data: Any, detail: Any, marks: Any, option: Option) -> Any:
        cls: Any = option.cls
        if self._memory.items is None:
            return cls(self._build(cls._plain, data, detail, marks, option))
        view = cls._of(cls._from_data(data, detail, marks), self._memory.items.declared(option.parts), self._memory.unknown)
        self._memory.has_collections = True
        self._memory.draws += view._fill_all()  # It is stored as a whole, so it gets its defaults as a plain one does.
        return view

    def _unwrapped(self, data: Any, mark: Mark, hint: Hint) -> Any:
        """Decode a value whose tag names no class. A mismatch is final, because pydantic must not see its raw data."""
        tag, detail, marks = mark
        if tag == value_format.VALIDATED:
            with self._already_validated():
                return self.decode(data, detail, hint)
        if tag in (TABLE, value_format.PANDAS):
            return self._library_value(data, mark, hint)
        if tag == ARRAY:
            value = load_objects(self._cells(data, marks), detail) if arrays.is_of_objects(detail) else load_array(data, detail)
        elif tag == INPUT:
            value = self.decode(data, detail, ANY)
        elif (cls := self._class(detail[0], hint)) is not None and type_hints.has_own_schema(cls):
            value = self.decode(data, detail[1], type_hints.hint_of(cls))
        else:
            raise BadValue(f"a {detail[0]} cannot be loaded")
        try:
            if (option := hint.option_for(type(value))) is None:
                if tag == ARRAY and value.dtype.kind in "mMO":  # `tolist` would turn nanoseconds into integers, and keep NaN.
                    return self.decode(*Encoder(self._memory).encode(value, hint), hint)
                return converted(value.tolist() if tag == ARRAY else value, hint)
            return as_numpy(value, option) if arrays.is_array(option.cls) and not hint.is_ambiguous else value
        except Mismatch as mismatch:
            raise BadValue(mismatch.args[0]) from None

    def _library_value(self, data: Any, mark: Mark, hint: Hint) -> Any:
        """Decode a table or a scalar of pandas. If it was encoded for another hint, it is converted as the encoder would."""
        tag, detail, marks = mark
        try:
            value = self._table(data, detail, marks) if tag == TABLE else as_declared(load_scalar(detail), hint)
            if (option := hint.option_for(type(value))) is not None:
                check(value, hint, option)
                return value
            data, mark = Encoder(self._memory).encode(value, hint)
            return load_scalar(mark[1]) if mark and mark[0] == value_format.PANDAS else self.decode(data, mark, hint)
        except Mismatch as mismatch:
            raise BadValue(mismatch.args[0]).within(mismatch.path) from None

    def _table(self, data: Any, kind: Any, marks: Any) -> Any:
        from trilogue.values.tables.table_codec import load_table

        parts: list[Any] = []

        def decode(part: Any) -> Any:
            data, mark = part[:2]
            is_list = type(data) is list and mark is not None and mark[:2] == [None, None]
            parts.append(self._cells(data, mark[2]) if is_list else self.decode(data, mark, ANY))
            return parts[-1]

        table = load_table(data, kind, decode)
        if marks:
            check_held(parts, marks)
        return table

    def _cells(self, data: Any, marks: Any) -> list[Any]:
        if type(data) is not list:
            raise BadValue("the stored cells are not a list")
        return load_cells(data, marks) or self._each(data, marks, repeat(ANY))

    @contextlib.contextmanager
    def _already_validated(self) -> Iterator[None]:
        outer, self._is_validated = self._is_validated, True
        try:
            yield
        finally:
            self._is_validated = outer

    def _class(self, tag: str, hint: Hint, data: Any = None, detail: Any = None) -> type | None:
        if tag in _BY_TAG:
            return _BY_TAG[tag]
        module, _, qualname = tag.partition(":")
        declared = [cls for cls in hint.by_class if cls.__qualname__ == qualname]
        memory, package = self._memory, self._memory.package
        if len(declared) != 1 and (shape := shape_of(tag, data, detail)) is not None:
            # A caller must not choose any name for a stand-in, because a state may be stored with that name.
            if package is None or module in ROW_MODULES:
                return class_for(shape, memory.classes.get(tag))
            if _is_own(module, package) and _is_own((cls := class_for(shape, None)).__module__, package):
                return cls
        if known := memory.classes.get(tag) or (declared[0] if len(declared) == 1 else None):
            return known
        if module == "numpy":
            arrays.load_numpy()
        cls = (imported_class if memory.may_import or memory.items is not None else class_named)(tag, _is_storable)
        if package is not None and not _is_expected(cls, hint, package):
            advice = "declare it in the type hint, or convert the value to a built-in type"
            raise BadValue(f"the class {cls.__module__}.{qualname} is not accepted here: {advice}")
        return cls

    def _build(self, cls: Any, data: Any, detail: Any, marks: Any, option: Option) -> Any:
        if cls in SCALARS:
            _expect(data, SCALARS[cls].data_type)
            try:
                return SCALARS[cls].load(data, detail)
            except (ValueError, ArithmeticError, LookupError) as error:
                raise Mismatch(f"the stored value is not a valid {cls.__name__}: {error}") from None
        if cls is list:
            return self._items(data, marks, option, cls)
        if cls is dict:
            return self._mapping(data, detail, marks, option)
        if cls in value_format.PRIMITIVES:
            return _primitive(cls, data)
        if cls not in TAGS and type_hints.is_record(cls):
            record = record_for(cls, option)
            if record.is_root or type(marks) is list:
                detail, marks = _as_fields(data, detail, marks, record)
            return self._record(data, detail or {}, marks or {}, record)
        if issubclass(cls, Enum):
            return member_of(cls, data, detail)
        if cls in SECRETS or cls in URLS or arrays.is_numpy_scalar(cls):
            _expect(data, *value_format.PRIMITIVES)
            return cls(data)
        return self._derived(cls, data, detail or {}, marks, option)

    def _derived(self, cls: Any, data: Any, detail: dict[str, Any], marks: Any, option: Option) -> Any:
        """Build an instance of a subclass of a built-in type. Only built-in methods are used, so no user constructor runs."""
        base: Any = next((one for one in BASES if issubclass(cls, one)), None)
        if base is None:
            raise Mismatch(f"a {cls.__qualname__} cannot be loaded")
        if issubclass(base, dict):
            value = base.__new__(cls)
            for key, item in self._mapping(data, detail, marks, option).items():
                base.__setitem__(value, key, item)
        elif base in (list, set, deque):
            value = base.__new__(cls)
            base.__init__(value, self._items(data, marks, option, cls), *([detail.get("maxlen")] if base is deque else []))
        elif base is tuple and stored_names.is_named_tuple(cls):
            value = base.__new__(cls, self._tuple_fields(cls, data, detail.get(stored_names.FIELDS), marks, option))
        elif base in type_hints.COLLECTIONS:
            value = base.__new__(cls, self._items(data, marks, option, cls))
        else:
            _expect(data, base)
            value = base.__new__(cls, data)
        if base is defaultdict:
            if "factory" not in detail:
                raise Mismatch("the stored dict has no default factory")
            set_attributes(value, {"default_factory": detail["factory"] and FACTORIES[detail["factory"]]})
        if detail.get("is_own_dict"):
            object.__setattr__(value, "__dict__", value)
        set_attributes(value, self._attributes(detail) or {})
        return value

    def _tuple_fields(self, cls: Any, data: Any, names: Any, marks: Any, option: Option) -> Any:
        """Return the items of a named tuple, in the order that its fields have now. `names` are the stored fields, if known."""
        _expect(data, list)
        fields, migrate = cls._fields, getattr(cls, "__migrate__", None)
        if names is None and len(data) != len(fields):
            if len(data) > len(fields):
                self._check_unknown_item(cls, len(fields))
            raise Mismatch(f"the stored tuple has {len(data)} items, but {cls.__qualname__} has {len(fields)}")
        if migrate is None and (names is None or tuple(names) == fields) and len(data) == len(fields):
            return self._items(data, marks, option, cls)
        names, own_hints = names or fields, type_hints.members_of(cls)
        data, marks = dict(zip(names, data, strict=True)), {names[at]: mark for at, mark in (marks or {}).items()}
        if migrate is not None:  # Its mark does not say whether it was stored with its hints.
            migration = self._migration(own_hints, is_declared=option.cls is cls, was_undeclared=True)
            data, marks = migration.run(migrate, (data, marks))
        if removed := [name for name in data if name not in fields]:
            self._check_unknown_item(cls, removed[0])
            remedy = f"add it again, or rename or drop it in `{cls.__qualname__}.__migrate__`"
            raise BadValue(f"{cls.__qualname__} no longer has the stored field {removed[0]!r:.100}: {remedy}")
        items = []
        for name, hint in zip(fields, item_hints(cls, option, len(fields)), strict=False):
            if name not in data and name not in cls._field_defaults:
                remedy = f"give it a default, or set it in `{cls.__qualname__}.__migrate__`"
                raise BadValue(f"the stored {cls.__qualname__} lacks the field {name!r}: {remedy}")
            hint = own_hints[name] if _is_new(mark := marks.get(name)) else hint
            try:
                items.append(self.decode(data[name], mark, hint) if name in data else cls._field_defaults[name])
            except BadValue as error:
                raise error.within(f".{name}") from None
        return items

    def _check_unknown_item(self, cls: type, field: object) -> None:
        """Called before a stored item that a named tuple lacks is refused. A subclass may refuse it in its own words."""

    def _attributes(self, detail: dict[str, Any]) -> dict[str, Any] | None:
        if "attributes" not in detail:
            return None
        data, marks = detail["attributes"]
        return {name: self.decode(one, marks.get(name), ANY) for name, one in data.items()}

    def _items(self, data: Any, marks: Any, option: Option, cls: type) -> Any:
        _expect(data, list)
        if not (marks or option.is_fixed) and option.parts and option.parts[0].exact.issuperset(map(type, data)):
            return data
        return self._each(data, marks, item_hints(cls, option, len(data)))

    def _each(self, items: Iterable[Any], marks: Any, hints: Iterable[Hint], keys: Any = ()) -> list[Any]:
        values: list[Any] = []
        try:
            for item, hint in zip(items, hints, strict=False):
                values.append(self.decode(item, marks.get(len(values)) if marks else None, hint))
        except BadValue as error:
            raise error.within(f"[{keys[len(values)] if keys else len(values)!r}]") from None
        return values

    def _mapping(self, data: Any, detail: Any, marks: Any, option: Option) -> Any:
        key_hint = option.part(0)
        hint = option.part(1)
        members = {} if option.parts else type_hints.members_of(option.source)
        if detail and "pairs" in detail:
            keys, items = data
        else:
            _expect(data, dict)
            keys, items = data, data.values()
            is_unmarked = not (marks or members)
            if is_unmarked and key_hint.exact.issuperset(map(type, keys)) and hint.exact.issuperset(map(type, items)):
                return data
        if type(marks) is dict:  # An instance was stored here.
            marks = None, dict(enumerate(map(marks.get, keys)))
        key_marks, item_marks = marks or (None, None)
        keys = self._each(keys, key_marks, repeat(key_hint))
        hints = (members.get(key, hint) for key in keys) if members else repeat(hint)
        return dict(zip(keys, self._each(items, item_marks, hints, keys), strict=True))

    def _record(self, data: Any, detail: dict[str, Any], marks: dict[Any, Mark], record: RecordSchema) -> Any:
        if record.has_serializers and not detail:
            value = self._deserialized(data, marks, record)
        else:
            value = self._assembled({"root": data} if record.is_root else data, detail, marks, record)
        if not marks:
            return value
        if HELD_KEY in marks:
            check_held(value, marks)
        return with_overlay(value, marks[value_format.OVERLAY][1]) if value_format.OVERLAY in marks else value

    def _assembled(self, data: Any, detail: dict[str, Any], marks: dict[str, Mark], record: RecordSchema) -> Any:
        _expect(data, dict)
        self._memory.draws += record.draws_for(data)
        unset = detail.get("unset", ())
        if record.migrate is not None or record.upgrades:
            stored, (data, marks) = data, self._upgraded((data, marks), detail, record)
            unset = [name for name in unset if name in data and name in stored and are_equal(data[name], stored[name])]
        fields = self._fields(data, marks, record)
        former = former_upgrades(record, detail) if record.is_declared and ("stamp" in detail or "former" in detail) else ()
        if record.is_simple and len(fields) == len(data) == len(record.hints) and not former:
            value = record.build(fields)
            if unset and record.is_model:
                value.__pydantic_fields_set__.difference_update(unset)
            return value
        unknown = {name: Raw(one, marks.get(name)) for name, one in data.items() if name not in fields}
        if record.allows_extra:
            fields |= {name: self.decode(*unknown.pop(name), ANY) for name in [*unknown] if name not in record.excluded}
        if unknown:
            self._check_unknown(unknown, unset, record)
        missing = [name for name in record.hints if name not in fields]
        self._check_renamed(record, unknown, missing)
        for name in (*missing, *record.excluded):
            if (default := record.default_of(name, fields)) is not MISSING:
                fields[name] = default
            elif record.is_model or record.cls.__dataclass_fields__[name].init:
                raise BadValue("the stored value lacks this field, and it has no default").within(f".{name}")
        value = record.build({name: fields[name] for name in record.hints if name in fields} | fields, self._attributes(detail))
        if record.initializers and (missing or record.excluded or not detail.get("complete")):
            self._initialize(value, record, [name for name in record.hints if name not in missing])
        if record.is_model:
            value.__pydantic_fields_set__.difference_update(unset, missing, record.excluded)
        if former:
            unknown[value_format.FORMER] = Raw(former, None)
        if unknown:
            self._memory.unknown[id(value)] = value, unknown
        return value

    def _check_renamed(self, record: RecordSchema, unknown: Collection[str], missing: Collection[str]) -> None:
        """Refuse a part of a state that has lost one field and gained another, because a default would replace its value."""
        if unknown and missing and self._memory.items is not None:
            name, old, new = record.cls.__qualname__, next(iter(unknown)), next(iter(missing))
            lost, gained = (", ".join(map(repr, names)) for names in (unknown, missing))
            raise BadValue(
                f"{name} no longer has the stored {lost:.200}, and nothing is stored for its {gained:.200}. Say in "
                f"`{name}.__migrate__` what that means: `if {old!r} in fields: fields[{new!r}] = fields.pop({old!r})` renames "
                f"a field, and `fields.pop({old!r}, None)` drops one"
            )

    def _check_unknown(self, unknown: dict[str, Raw], unset: Iterable[str], record: RecordSchema) -> None:
        """Accept stored fields that the class lacks. A subclass may refuse them."""

    def _upgraded(self, stored: Fields, detail: dict[str, Any], record: RecordSchema) -> Fields:
        """Apply `__migrate__`, and the "before" validators that have not seen the data. The others may only supply fields."""
        if record.migrate is not None:
            hints = record.hints if record.is_declared else _declared(record).hints
            migration = self._migration(hints, is_declared=record.is_declared, was_undeclared="undeclared" in detail)
            stored = migration.run(record.migrate, stored)
        if record.is_root or self._is_validated or not record.upgrades:
            return stored
        unseen = migrations.unseen_upgrades(record, detail)
        stored = self._migrated(stored, record, _without_info(record.upgrades[name] for name in unseen))
        if detail.get("stamp") == record.stamp or len(unseen) == len(record.upgrades):
            return stored
        return supplied(stored, record, lambda fields: self._migrated(fields, record, _without_info(record.upgrades.values())))

    def _migrated(self, stored: Fields, record: RecordSchema, functions: list[Callable[[Any], Any]]) -> Fields:
        for function in functions:
            stored = self._migration(record.hints).run(function, stored)
        return stored

    def _migration(self, hints: dict[str, Hint], **options: bool) -> ClassMigration:
        return ClassMigration(hints, partial(Decoder(self._memory).decode, hint=ANY), self._memory, **options)

    def _fields(self, data: dict[str, Any], marks: dict[str, Mark], record: RecordSchema) -> dict[str, Any]:
        """Decode the stored fields of the class. If a field's declared type has changed, pydantic converts its value."""
        fields = {}
        for name, hint in record.hints.items():
            if name in data:
                fields[name] = one = data[name]
                if marks or type(one) not in hint.exact or record.unresolved:
                    try:
                        fields[name] = self._field(name, data, marks.get(name), record)
                    except BadValue as error:
                        raise error.within(f".{name}") from None
        return fields

    def _field(self, name: str, data: dict[str, Any], mark: Mark, record: RecordSchema) -> Any:
        if not record.is_declared:
            if _is_new(mark):
                return self._or_validated(data[name], mark, _declared(record).hints[name], None)
            return self.decode(data[name], mark, ANY)
        if name in record.unresolved:
            with contextlib.suppress(BadValue):  # A value that was stored without its hint need not fit that.
                value = (trial := Decoder(self._memory)).decode(data[name], mark, record.late_hints()[name])
                if not trial._has_converted:
                    return value
        return self._or_validated(data[name], mark, record.hints[name], (name, data, record) if record.has_validators else None)

    def _or_validated(self, data: Any, mark: Mark, hint: Hint, field: _Field | None) -> Any:
        """Decode a value. If it does not have its declared type, its validators may be there to convert the older type.

        But they may also have converted this very value before. So if pydantic can convert it without them, their result
        counts only if they leave that result as it is.
        """
        outer, self._has_converted = self._has_converted, False
        try:
            value = self.decode(data, mark, hint)
            has_converted = self._has_converted
        except Mismatch as mismatch:
            if hint.is_any or (field is None and hint.is_custom and mark is None):
                raise
            try:
                value = _revalidated(plain := migrated_plain(data, hint), hint, field)
            except Mismatch:
                raise mismatch from None
            check_converted(value, data, mark)
            self._keep_unknown(value, plain, None, hint)
            return value
        finally:
            self._has_converted = outer
        if has_converted and (field is not None or any(one.takes_input for one in hints_within(hint, enters_records=False))):
            with contextlib.suppress(Exception):  # The validators need not expect this input.
                found = _revalidated(copy_of_data(plain := migrated_plain(data, hint)), hint, field)
                if are_equal(found, _revalidated(copy.deepcopy(found), hint, field)):
                    self._keep_unknown(value := found, plain, None, hint)
            check_converted(value, data, mark)
        return value

    def _deserialized(self, data: Any, marks: dict[Any, Mark], record: RecordSchema) -> Any:
        """Load data that the class's custom serializers wrote. Only the class's validators can parse such data."""
        if record.migrate is not None and type(data) is dict:
            data, marks = self._migrated((data, marks), record, [record.migrate])
        forbids_extra = record.is_model and record.cls.model_config.get("extra") == "forbid" and type(data) is dict
        plain = _with_migrated_fields(data, record)
        known = {name: one for name, one in plain.items() if name in record.hints} if forbids_extra else plain
        value = validated(copy_of_data(known) if record.has_validators else known, record.whole)
        if marks and HELD_KEY not in marks:  # The class has got its serializers since.
            check_converted(value, data, [None, None, marks])
        self._memory.has_attributes = True
        if type(data) is dict and not record.is_root:
            self._undo_validators(value, data, marks, record)
        self._keep_unknown(value, plain, marks, record.whole)
        return value

    def _undo_validators(self, value: Any, data: dict[str, Any], marks: dict[str, Mark], record: RecordSchema) -> None:
        """Restore the fields that have no custom serializer, and that a new or edited validator has changed."""
        try:
            again = record.whole.serialize(value)
        except Exception:  # The user's serializers may raise anything.
            return
        for name in record.hints.keys() & data.keys():
            if not record.has_serializer(name) and again.get(name) != data[name]:
                with contextlib.suppress(BadValue), self._already_validated():
                    outer, self._has_converted = self._has_converted, False
                    stored = self.decode(data[name], marks.get(name), record.hints[name])
                    if not self._has_converted:
                        set_attributes(value, {name: stored})
                    self._has_converted = outer

    def _keep_unknown(self, value: Any, data: Any, marks: dict[str, Mark] | None, hint: Hint) -> None:
        """Save the fields that pydantic dropped when it converted `data` to `value`, so that they can be written back."""
        if isinstance(value, list | tuple | deque) and type(data) is list:
            for one, item in zip(value, data, strict=False):
                self._keep_unknown(one, item, None, ANY)
        elif isinstance(value, dict) and type(data) is dict:
            self._keep_unknown([*value.values()], [*data.values()], None, ANY)
        elif type_hints.is_record(type(value)) and type(data) is dict and not isinstance(value, pydantic.RootModel):
            record = record_for(type(value), type_hints.UNDECLARED)
            fields = record.fields_of(value)
            self._memory.draws += record.draws_for(data)
            if unknown := {name: Raw(one, (marks or {}).get(name)) for name, one in data.items() if name not in fields}:
                self._check_renamed(record, unknown, _defaulted(value, data, record))
                self._memory.unknown[id(value)] = value, unknown
            for name in fields.keys() & data.keys():
                self._keep_unknown(fields[name], data[name], None, ANY)

    def _initialize(self, value: Any, record: RecordSchema, stored: list[str]) -> None:
        """Run the class's initializers to compute the attributes that are not stored.

        If an initializer changes a stored field, undo that change.
        """
        self._memory.has_attributes = True
        encoder = Encoder(self._memory, may_declare=True)
        before = {name: copy.deepcopy(encoder.encode(getattr(value, name), record.hints[name])) for name in stored}
        for initialize in record.initializers:
            initialize(value)
        for name, encoded in before.items():
            with contextlib.suppress(BadValue):
                if encoder.encode(getattr(value, name), record.hints[name]) == encoded:
                    continue
            set_attributes(value, {name: Decoder(self._memory).decode(*encoded, record.hints[name])})


def _defaulted(value: Any, data: dict[str, Any], record: RecordSchema) -> list[str]:
    """Return the fields to which pydantic has given their defaults. A serializer of the whole class may store any keys."""
    decorators = getattr(record.cls, "__pydantic_decorators__", None)
    absent = [] if decorators is not None and decorators.model_serializers else [one for one in record.hints if one not in data]
    if record.is_model:
        return [name for name in absent if name not in value.__pydantic_fields_set__]
    return [name for name in absent if are_equal(getattr(value, name, MISSING), record.default_of(name, {}))]


def _is_storable(cls: type) -> bool:
    return issubclass(cls, (Enum, *BASES)) or type_hints.has_own_schema(cls)


def _declared(record: RecordSchema) -> RecordSchema:
    return record_of(record.cls, record.cls, True)


def _is_new(mark: Mark) -> bool:
    """Whether a migration has set this field. It may have used the stored form, which only the field's hint can convert."""
    return mark is not None and bool(mark[0] == value_format.VALIDATED)


def _enum_for(detail: Any, hint: Hint) -> type | None:
    """Return the only enum of a union that has the stored member. The hint was no union when the member was stored."""
    if type(detail) is not dict or stored_names.MEMBER not in detail:
        return None
    name, *_ = stored_names.spellings_in(detail[stored_names.MEMBER])
    found = [cls for cls in hint.by_class if issubclass(cls, Enum) and name in cls.__members__]
    return found[0] if len(found) == 1 else None


def _as_fields(data: Any, detail: Any, marks: Any, record: RecordSchema) -> tuple[Any, Any]:
    """Return the detail and the marks of an instance's fields, even if its hint was a dict, or the `RootModel`'s own type."""
    if record.is_root:
        mark = [None, detail, marks]
        is_unwrapped = not (type(marks) is dict and marks.keys() & {"root", HELD_KEY}) and bare_mark(data, mark) is None
        return (None, {"root": mark}) if (detail or marks) and is_unwrapped else (detail, marks)
    _expect(data, dict)
    _, by_position = marks
    return detail, {name: by_position[at] for at, name in enumerate(data) if at in (by_position or ())}


def _with_migrated_fields(data: Any, record: RecordSchema) -> Any:
    """Migrate the instances within the output of a class's serializers."""
    if record.is_root:
        return migrated_plain(data, record.hints["root"])
    if type(data) is not dict:
        return data
    return {name: migrated_plain(one, record.hints.get(name, ANY)) for name, one in data.items()}


def _declares_only_base(hint: Hint, base: type) -> bool:
    """Whether the hint declares this primitive type, and no class of the user that may be stored as one."""
    others = (one for one in hint.by_class if one not in TAGS)
    has_rivals = hint.is_open or any(issubclass(one, (base, Enum, pydantic.RootModel)) for one in others)
    return base in value_format.PRIMITIVES and base in hint.by_class and not has_rivals


def _durable_option(data: Any, tag: str | None, detail: Any, hint: Hint) -> Option | None:
    """Return the durable collection that this stored value becomes, or None."""
    details = detail if type(detail) is dict else {}
    plain = dict if "pairs" in details else type(data)
    if plain not in DURABLE or (tag is not None and tag not in _BY_TAG):
        return None
    if "durable" in details and (hint.is_any or DURABLE[plain] in hint.by_class):
        return hint.by_class.get(DURABLE[plain]) or Option(DURABLE[plain])
    return hint.durable.get(plain)


def _revalidated(given: Any, hint: Hint, field: _Field | None) -> Any:
    """Convert a value with all its validators. Those of a `field` may belong to its class."""
    if field is None:
        return validated(given, hint)
    name, data, record = field
    known = {key: copy_of_data(one) for key, one in data.items() if key in record.hints}
    return getattr(validated(given if record.is_root else known | {name: given}, record.whole), name)


def _without_info(validators: Iterable[Any]) -> list[Callable[[Any], Any]]:
    """Leave out the validators that take an `info` argument, which only pydantic can provide."""
    return [one for one in validators if one.__code__.co_argcount <= 1 + hasattr(one, "__self__")]


def _expect(data: Any, *types: type) -> None:
    if type(data) not in types:
        raise Mismatch(f"the stored value is a {type(data).__name__}, but a {types[0].__name__} is expected")


def _primitive(cls: type, data: Any) -> Any:
    if cls is int and type(data) is str:
        return int(data, 16)
    if cls is str and type(data) is bytes:
        return data.decode(errors="surrogatepass")
    return float(data) if cls is float else data
