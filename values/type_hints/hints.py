"""Reduces a type hint to what the value codec needs: the classes that it allows, and the hints of their type arguments.

pydantic must see the same hints. But it reads the hints of a dataclass or a named tuple directly, and lets the class's members
hide types. It also takes an unpacked tuple for a single item. It has no hook for a class within another, so such fields get
their true hints in the class.
"""

import dataclasses
import inspect
import re
import typing
from annotationlib import Format, get_annotations
from collections import Counter, abc, deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from enum import Enum
from functools import cached_property, lru_cache, partial
from types import GenericAlias
from typing import Annotated, Any, Final, Literal, NamedTuple, TypeVar, get_args, get_origin
from weakref import WeakSet

import msgpack
import pydantic
from pydantic.fields import FieldInfo
from pydantic_core import core_schema, to_jsonable_python

from trilogue.values.class_changes.classes import note_declared
from trilogue.values.collections.references import DURABLE, DURABLE_CLASSES
from trilogue.values.libraries.arrays import is_array, is_numpy
from trilogue.values.libraries.pandas_scalars import is_pandas_scalar
from trilogue.values.scalars import SCALARS
from trilogue.values.tables.kinds import annotated_table, kind_of
from trilogue.values.type_hints import annotations
from trilogue.values.type_hints.annotations import UNRESOLVED, Variables, is_importable, unpacked, variables_of
from trilogue.values.value_format import PRIMITIVES, unpack_plain

type Change = Callable[[Any, Callable[[Any], Any]], Any]
"""Gets a hint, and the function to apply to its parts. Returns its replacement, or None if it has none of its own."""
COLLECTIONS: Final = (dict, list, tuple, set, frozenset, deque)
CLASSES_CACHED_MAX: Final = 4096
VALIDATORS: Final = (pydantic.AfterValidator, pydantic.BeforeValidator, pydantic.WrapValidator)
_INPUT_VALIDATORS: Final = (pydantic.BeforeValidator, pydantic.WrapValidator, pydantic.PlainValidator)
WRAPPERS: Final = frozenset({"Required", "NotRequired", "ReadOnly", "Final"})
ALIAS_DEPTH_MAX: Final = 6


def changed(hint: Any, change: Change, enclosing: tuple[Any, ...] = ()) -> Any:
    """Apply `change` to a hint at any depth, except in the fields of records. Return the same object if nothing changes."""
    origin, arguments = get_origin(hint), get_args(hint)
    again = partial(changed, change=change, enclosing=enclosing)
    if (new := change(hint, again)) is not None:
        return new
    if typing.is_typeddict(hint) and hint not in enclosing:
        return _changed_typed_dict(hint, partial(again, enclosing=(*enclosing, hint)))
    if annotations.is_alias(alias := origin or hint) and alias not in enclosing:
        value = annotations.substituted(alias.__value__, variables_of(hint))
        if (new := again(value, enclosing=(*enclosing, alias))) is not value:
            return new
    if origin is None or origin is Literal:
        return hint
    count = 1 if origin is Annotated else len(arguments)
    return annotations.with_arguments(hint, (*map(again, arguments[:count]), *arguments[count:]))


def _changed_typed_dict(hint: Any, again: Callable[[Any], Any]) -> Any:
    written = annotations.annotations_of(hint)
    fields = {name: again(one) for name, one in written.items()}
    if all(fields[name] is one for name, one in written.items()):
        return hint
    required: Any = typing.Required
    make: Any = typing.TypedDict
    fields |= {name: required[fields[name]] for name in hint.__required_keys__ if not _is_marked(fields[name])}
    return make(hint.__name__, fields, total=False)


def _is_marked(hint: Any) -> bool:
    """Whether the hint of a key says if it is required. `__required_keys__` misses that if the hints are postponed."""
    while get_origin(hint) in (Annotated, typing.ReadOnly):
        hint = get_args(hint)[0]
    return get_origin(hint) in (typing.Required, typing.NotRequired)


def tuple_of(items: list[Any], repeated: int | None) -> Any:
    """Return a hint for pydantic from a result of `tuple_items`."""
    if repeated is None:
        return GenericAlias(tuple, (*items,))

    def schema(source: Any, handler: Any) -> Any:
        return core_schema.tuple_schema([*map(handler.generate_schema, get_args(source))], variadic_item_index=repeated)

    return Annotated[GenericAlias(tuple, (*items,)), pydantic.GetPydanticSchema(schema)]


def _spliced_schema(source: Any, handler: Any) -> Any:
    return handler.generate_schema(tuple_of(*annotations.tuple_items(get_args(source), {})))


def _is_variadic(generic: Any) -> bool:
    return any(isinstance(one, typing.TypeVarTuple) for one in annotations.parameters_of(generic))


def _is_unusual(parameter: Any) -> bool:
    """Whether pydantic cannot subscript an alias that has this parameter."""
    return isinstance(parameter, typing.TypeVarTuple) or parameter.has_default()


_corrected: Final = WeakSet[type]()  # Also the classes that contain one.


class _Corrections:
    """Turns a hint into an equivalent one that pydantic reads correctly, and corrects the classes that it names."""

    def __init__(self) -> None:
        self._seen: set[type] = set()
        self._entered: list[Any] = []
        self._count = 0  # How often a corrected class was met.

    def __call__(self, hint: Any, again: Callable[[Any], Any]) -> Any:
        cls = get_origin(hint) or hint
        if cls is tuple and any(map(unpacked, get_args(hint))):
            items, repeated = annotations.tuple_items(get_args(hint), {})
            if not _is_variadic(hint):
                return tuple_of([*map(again, items)], repeated)
            # pydantic first puts the argument of the enclosing class in place of ``*Ts``.
            parts = tuple(one if unpacked(one) else again(one) for one in get_args(hint))
            return Annotated[annotations.with_arguments(hint, parts), pydantic.GetPydanticSchema(_spliced_schema)]
        if annotations.is_alias(cls) and cls not in self._entered and any(map(_is_unusual, cls.__type_params__)):
            self._entered.append(cls)
            expanded = again(annotations.substituted(cls.__value__, variables_of(hint)))
            self._entered.pop()
            return expanded
        for base in cls.__mro__ if isinstance(cls, type) else ():
            if base not in self._seen and base not in _corrected:
                self._seen.add(base)
                with suppress(*UNRESOLVED):  # pydantic reports that, if it needs the hint.
                    self._correct(base)
            self._count += base in _corrected
        if isinstance(cls, type) and cls is not hint and _is_variadic(cls):  # pydantic wants one argument for each parameter.
            packed = annotations.with_arguments(hint, tuple(one if unpacked(one) else again(one) for one in get_args(hint)))
            return get_origin(hint)[tuple(variables_of(packed).values())]
        return None

    def _correct(self, cls: Any) -> None:
        count = self._count
        if fields := vars(cls).get("__pydantic_fields__"):
            for field in fields.values():
                changed(field.annotation, self)
            if self._count > count and issubclass(cls, pydantic.BaseModel):  # Its schema includes those of its fields.
                cls.model_rebuild(force=True, raise_errors=False)
        elif "__dataclass_fields__" in vars(cls):
            self._correct_fields(cls, {one.name: one.type for one in dataclasses.fields(cls)})
        elif "_fields" in vars(cls) and issubclass(cls, tuple):
            self._correct_fields(cls, get_annotations(cls, format=Format.FORWARDREF))
        if self._count > count:
            _corrected.add(cls)

    def _correct_fields(self, cls: type, seen: dict[str, Any]) -> None:
        corrected, written = {}, annotations.written_hints(cls)
        for name, hint in annotations.own_hints(cls).items():
            if name in seen and name in written and hint is not Any:
                usable, read = changed(hint, self), seen[name]
                is_text = isinstance(read, str) and read == written[name]
                is_misread = vars(cls).keys() & re.findall(r"\w+", read) if is_text else read != hint
                if is_misread or usable is not hint:
                    corrected[name] = usable
        if corrected:
            self._count += 1
            annotations.set_field_hints(cls, corrected)


class Option(NamedTuple):
    """One class that a hint allows.

    `parts` are the class's type arguments. `is_fixed` is true for a tuple that has one type argument per item, except that
    the one at the index `repeated` stands for any number of items.
    """

    cls: type
    parts: tuple[Hint, ...] = ()
    is_fixed: bool = False
    source: Any = None
    repeated: int | None = None

    def part(self, index: int) -> Hint:
        return self.parts[index] if index < len(self.parts) else ANY

    def fixed_parts(self, count: int) -> tuple[Hint, ...] | None:
        """Return the hints of this many items of a tuple that `is_fixed`, or None if it cannot have so many."""
        parts, at = self.parts, self.repeated
        if at is not None:
            parts = (*parts[:at], *[parts[at]] * (count - len(parts) + 1), *parts[at + 1 :])
        return parts if len(parts) == count else None


class Hint:
    """A parsed type hint.

    If `options` is empty, any value fits. `is_custom` is true if the hint has a user-defined pydantic serializer.
    `has_validators` is true if the hint has rules that the codec does not check, or that may change a value. `takes_input` is
    true if one of them may accept other types than the declared ones. All three ignore the hints of type arguments.
    """

    def __init__(self, source: Any = Any, variables: Variables | None = None, depth: int = 0) -> None:
        self.source = source
        self.variables = variables or {}
        self.options: list[Option] = []
        self.checks: list[tuple[type, Callable[[Any], Any]]] = []
        self.literals: list[Any] = []
        self.is_custom = self.is_open = self.is_tagged = False
        self.has_validators = self.takes_input = False
        self._implicit: list[Option] = []
        self._add(source, self.variables, depth)
        self.is_tagged |= bool(self._implicit) and all(one in self._implicit or one.cls in PRIMITIVES for one in self.options)
        self.has_validators |= self.is_custom
        self.is_open |= not self.options
        self.by_class = {one.cls: one for one in reversed(self.options)}
        self.is_ambiguous = len(self.by_class) < len(self.options)
        if self.is_ambiguous:  # A class occurs twice, as in list[int] | list[date]. The items then need type annotations.
            repeated = (cls for cls, count in Counter(one.cls for one in self.options).items() if count > 1)
            self.by_class |= {cls: Option(cls) for cls in repeated if cls in COLLECTIONS}
        self.durable = {
            plain: self.by_class[cls] for plain, cls in DURABLE.items() if cls in self.by_class and plain not in self.by_class
        }
        """`list` or `dict` -> the durable collection that the hint declares in its place."""
        primitives = PRIMITIVES if self.is_open else PRIMITIVES & self.by_class.keys()
        self.exact = frozenset() if self.checks or self.literals or self.is_custom else primitives
        """Values of these types are stored as they are, without a check."""
        self.is_any = self.is_open and not self.options and bool(self.exact)
        self.implied = {data_type: self._implied(data_type) for data_type in (*PRIMITIVES, list, dict)}
        """msgpack type -> the class to decode it as when no type annotation is stored. None if several classes fit the hint."""

    @cached_property
    def adapter(self) -> pydantic.TypeAdapter[Any]:
        source = changed(self.source, _Corrections())
        try:
            return pydantic.TypeAdapter(source)
        except pydantic.PydanticSchemaGenerationError:
            return lenient_adapter(source)

    def option_for(self, cls: type) -> Option | None:
        found = self.by_class.get(cls) or next((one for one in self.by_class.values() if issubclass(cls, one.cls)), None)
        if found is None and not self.is_open:  # A notebook may have defined the declared class again.
            return next((one for one in self.options if _full_name(one.cls) == _full_name(cls) and is_importable(cls)), None)
        return found or UNDECLARED

    def serialize(self, value: Any, omits_unset: bool = False) -> Any:
        dumped = self.adapter.dump_python(value, by_alias=False, exclude_unset=omits_unset, round_trip=True, warnings="error")
        return unpack_plain(msgpack.packb(dumped, default=_plain))

    def validate(self, data: Any) -> Any:
        """Convert the data with pydantic's lax validation."""
        return self.adapter.validate_python(data, strict=False, by_alias=False, by_name=True)

    def _implied(self, data_type: type) -> type | None:
        if self.is_open or data_type in self.by_class or (data_type is bool and int in self.by_class):
            return data_type
        others = [cls for cls in self.by_class if cls not in PRIMITIVES and not is_always_tagged(cls)]
        if data_type is int and float in self.by_class:
            return float
        is_ambiguous = len(others) != 1 or others[0] in DURABLE_CLASSES or data_type is type(None)
        if is_ambiguous or (is_numpy(others[0]) and not _is_native(others[0])):
            return None
        if inspect.isabstract(others[0]) and others[0].__module__ == abc.__name__:
            return data_type if issubclass(data_type, others[0]) else None
        return next((cls for cls in SCALARS if cls.__name__ == "PosixPath"), None) if _is_path(others[0]) else others[0]

    def _add(self, source: Any, variables: Variables, depth: int) -> None:
        origin, arguments = get_origin(source), get_args(source)
        cls: Any = type(None) if source is None else origin or source
        if isinstance(source, TypeVar):
            self._add(annotations.value_of(source, variables), {}, depth)
        elif origin is Annotated:
            self._add_annotated(arguments[0], arguments[1:], variables, depth)
        elif origin is typing.Union or getattr(origin, "_name", None) in WRAPPERS:
            for one in arguments:
                self._add(one, variables, depth)
        elif origin is Literal:
            self.literals += arguments
            self.options += [Option(one, source=Literal) for one in dict.fromkeys(map(type, arguments))]
        elif isinstance(source, typing.NewType):
            self._add(source.__supertype__, variables, depth)
        elif annotations.is_alias(cls) and depth < ALIAS_DEPTH_MAX:
            self._add(cls.__value__, variables_of(annotations.specialized(source, variables)), depth + 1)
        elif not isinstance(cls, type) or cls in (Any, object) or typing.is_protocol(cls):
            self.is_open = True
        elif issubclass(cls, dict) and hasattr(cls, "__total__"):  # a TypedDict
            self.options.append(Option(dict, source=annotations.with_defaults(annotations.specialized(source, variables))))
        elif is_numpy(cls):  # The only part of an array is the type of its items.
            items = get_args(arguments[1]) if is_array(cls) and len(arguments) == 2 else ()
            self.options.append(Option(cls, tuple(Hint(one, variables, depth) for one in items), source=source))
        elif is_always_tagged(cls):
            self.options.append(Option(cls, source=cls))
        elif (table := annotated_table(cls)) is not None:
            self.options.append(Option(table, source=table))
            if has_table_schema(source):
                self.has_validators = self.takes_input = True
        else:
            given, repeated = annotations.tuple_items(arguments, variables) if cls is tuple else (arguments, None)
            parts = tuple(Hint(one, variables, depth) for one in given if one is not ...)
            source = source if issubclass(cls, pydantic.BaseModel) else annotations.with_defaults(source)
            note_declared(cls)
            is_fixed = cls is tuple and len(parts) > (repeated is not None)
            self.options.append(Option(cls, parts, is_fixed, annotations.specialized(source, variables), repeated))
            has_schema = hasattr(cls, "__get_pydantic_core_schema__") and not is_record(cls) and not issubclass(cls, Enum)
            if cls not in DURABLE_CLASSES and (has_schema or not (is_record(cls) or _is_native(cls))):
                self.is_custom = self.is_open = True

    def _add_annotated(self, base: Any, metadata: tuple[Any, ...], variables: Variables, depth: int) -> None:
        first = len(self.options)
        self._add(base, variables, depth)
        metadata = metadata_in(metadata)
        self.is_tagged |= annotations.TAGGED in metadata
        self._implicit += self.options[first:] if annotations.IMPLICIT in metadata else ()
        classes = [one.cls for one in self.options[first:] if one.cls is not type(None)]
        checked = [cls for cls in classes if cls in PRIMITIVES or cls in SCALARS or cls in COLLECTIONS]
        if constraints := [one for one in metadata if _is_constraint(one)]:
            for cls in checked:
                constrained: Any = Annotated[cls, *constraints]
                self.checks.append((cls, pydantic.TypeAdapter(constrained).validate_python))
        takes_input = any(isinstance(one, _INPUT_VALIDATORS) for one in metadata)
        if any(map(is_custom_metadata, metadata)) or (takes_input and any(map(is_array, classes))):
            self.is_custom = self.is_open = True
        self.takes_input |= takes_input
        is_checked = bool(classes) and checked == classes
        self.has_validators |= any(_is_rule(one) and not (is_checked and _only_refuses(one)) for one in metadata)


def is_always_tagged(cls: type) -> bool:
    """Whether the class is a table or a scalar of pandas. No hint implies those."""
    return bool(kind_of(cls)) or is_pandas_scalar(cls)


@lru_cache(CLASSES_CACHED_MAX)
def has_table_schema(source: Any) -> bool:
    """Whether a hint such as pandera's ``DataFrame[Schema]`` gives pydantic a validator for its tables."""
    try:
        pydantic.TypeAdapter(source)
    except Exception:  # The library's hook may raise anything, for example for a column whose type it cannot describe.
        return False
    return bool(get_args(source))


def _full_name(cls: type) -> tuple[str, str]:
    return cls.__module__, cls.__qualname__


def lenient_adapter(source: Any) -> pydantic.TypeAdapter[Any]:
    new_type: Any = typing.NewType  # An adapter refuses a configuration if its type is a dataclass or a model.
    return pydantic.TypeAdapter(new_type("Value", source), config={"arbitrary_types_allowed": True})


def metadata_in(metadata: Iterable[Any]) -> tuple[Any, ...]:
    """Return the metadata of an `Annotated` hint, with each ``Field(…)`` replaced by its constraints."""
    return tuple(item for one in metadata for item in (one.metadata if isinstance(one, FieldInfo) else [one]))


def is_custom_metadata(item: Any) -> bool:
    """Whether this metadata may change how a value is serialized."""
    is_known = _is_constraint(item) or isinstance(item, (*VALIDATORS, pydantic.Discriminator))
    return not is_known and hasattr(item, "__get_pydantic_core_schema__")


def has_own_schema(cls: type) -> bool:
    """Whether pydantic can convert the instances of a class without a hint that adds a serializer."""
    return is_record(cls) or hasattr(cls, "__get_pydantic_core_schema__") or cls is re.Pattern


def _is_rule(item: Any) -> bool:
    is_known = type(item).__module__.partition(".")[0] in ("pydantic", "annotated_types") or isinstance(item, VALIDATORS)
    return is_known and not isinstance(item, pydantic.Discriminator)


def _only_refuses(item: Any) -> bool:
    return _is_constraint(item) and not any(getattr(item, one, None) for one in ("strip_whitespace", "to_lower", "to_upper"))


def _is_path(cls: type) -> bool:
    return cls.__name__ == "Path" and cls.__module__.startswith("pathlib")


def _is_native(cls: type) -> bool:
    is_abstract = cls.__module__ == abc.__name__
    return cls in SCALARS or _is_path(cls) or is_abstract or issubclass(cls, (*PRIMITIVES, *COLLECTIONS, Enum))


def _is_constraint(item: Any) -> bool:
    """Whether this is a declarative constraint, such as ``Field(ge=0)``, which runs no code of the user."""
    cls = type(item)
    if cls.__name__ == "_PydanticGeneralMetadata":
        return not vars(item).keys() & {"union_mode", "fail_fast"}
    return cls is pydantic.StringConstraints or (cls.__module__ == "annotated_types" and not hasattr(item, "func"))


def _plain(value: Any) -> Any:
    if hasattr(value, "get_secret_value"):  # pydantic would serialize a secret as asterisks.
        return value.get_secret_value()
    return [*value] if isinstance(value, set | frozenset | deque) else to_jsonable_python(value)


def is_record(cls: type) -> bool:
    return dataclasses.is_dataclass(cls) or issubclass(cls, pydantic.BaseModel)


@lru_cache(CLASSES_CACHED_MAX)
def members_of(source: Any) -> dict[str, Hint]:
    """Return the type hints of the fields of a TypedDict or a NamedTuple. For any other type, the result is empty."""
    cls = get_origin(source) or source
    if not (hasattr(cls, "__total__") or hasattr(cls, "_fields")):
        return {}
    return {name: Hint(one, variables_of(source)) for name, one in annotations.annotations_of(cls).items()}


@lru_cache(CLASSES_CACHED_MAX)
def hint_of(cls: type) -> Hint:
    return Hint(cls)


ANY: Final = Hint()
UNDECLARED: Final = Option(object)
