"""Describes an exception for storage, and rebuilds it without running any user-defined constructor."""

import contextlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import cache, lru_cache
from types import BuiltinFunctionType
from typing import TYPE_CHECKING, Any, Final, cast

from trilogue.values.class_changes.classes import attributes_of, class_named, imported_class, name_of, set_attributes, unlisted
from trilogue.values.libraries import error_parts
from trilogue.values.libraries.error_parts import describe_http, describe_lines, rebuild_http, with_lines, without_connections
from trilogue.values.value_format import BadValue

if TYPE_CHECKING:
    from trilogue.values.codec import ValueCodec

PART_BYTES_MAX: Final = 4_096
"""The limit on an exception's stored `args`, and on each of its attributes."""
PARTS_MAX: Final = 32
OBJECTS_BYTES_MAX: Final = 8_192
"""The limit on all HTTP objects and exceptions that an exception holds in its attributes."""
SUBCLASSES_CACHED_MAX: Final = 1_024
_SHORTENED_CHARACTERS_MAX: Final = 512
_OBJECTS: Final = "__objects__"  # The stored field that has those objects.
_LINES: Final = "__lines__"  # The stored field that has the lines of a `ValidationError`.
_EXCEPTION: Final = "exception"
_RECORD: Final = "__record__"


def lineage_of(error: BaseException) -> list[str]:
    """Return the stored names of the exception's class and of its base classes, nearest first, without `Exception`."""
    classes = (cls for cls in type(error).__mro__ if vars(cls).get("__str__") is not _stored_text)
    return [name_of(cls) for cls in classes if issubclass(cls, Exception) and cls is not Exception]


def text_of(error: object, characters_max: int | None, default: str = "") -> str:
    try:
        text = str(error)
    except Exception:
        return default
    return text[:characters_max].encode(errors="replace").decode()


def loaded_classes(lineage: Iterable[str], find: Callable[[str, Any], type] = class_named) -> Iterator[type[Exception]]:
    for name in lineage:
        with contextlib.suppress(BadValue):
            if not _is_mixture(name) and Exception in (cls := find(name, _is_exception)).__mro__:
                yield cls


def _is_exception(cls: type) -> bool:
    return issubclass(cls, Exception)


def classes_for(lineage: Sequence[str], *, is_replayed: bool = False) -> list[type[Exception]]:
    """Return the classes that can stand for an exception's own, best first. The best is a subclass of all its loaded bases.

    An exception that `is_replayed` must look the same in a worker that has not run the code which has raised it. So its classes
    are imported. One that a library creates only on demand is replaced by a class with its name.
    """
    loaded = [*dict.fromkeys(loaded_classes(lineage, imported_class if is_replayed else class_named))]
    nearest = tuple(cls for cls in loaded if not any(other is not cls and issubclass(other, cls) for other in loaded))
    with contextlib.suppress(Exception):  # `__init_subclass__` may raise anything.
        if len(nearest) > 1:
            loaded.insert(0, _mixture(cast(Any, nearest)))
        if is_replayed and lineage and not _is_mixture(lineage[0]) and not any(loaded_classes(lineage[:1])):
            loaded.insert(0, _namesake(lineage[0], cast(Any, loaded[0] if loaded else Exception)))
    return loaded


@lru_cache(SUBCLASSES_CACHED_MAX)
def _mixture(bases: tuple[Any, ...]) -> Any:
    first, *others = bases
    return type(f"{first.__name__}({', '.join(one.__name__ for one in others)})", bases, {"__module__": first.__module__})


def _is_mixture(name: str) -> bool:
    """Whether a class only joins its bases, like Ray's ``RayTaskError(ValueError)``. Such a name identifies no class."""
    return name.endswith(")")


def bare_instance(cls: type[Exception], args: tuple[Any, ...], text: str, lines: Sequence[Any] = ()) -> Exception:
    """Create an exception with these `args`, or `lines` (``libraries.error_parts``). Raises `TypeError` if its bases refuse."""
    is_group = issubclass(cls, BaseExceptionGroup)
    error: Exception = BaseExceptionGroup.__new__(cast(Any, cls), *args) if is_group else _allocated(cls, lines or (text, []))
    BaseException.__init__(error, *args)
    if hasattr(cls, "__getattr__"):
        vars(error)["__notes__"] = []  # Otherwise `add_note` and `traceback` would ask that method.
        error_parts.add_empty_body(error)
    return error


def _allocated(cls: Any, lines: Sequence[Any]) -> Any:
    for base in cls.__mro__:
        with contextlib.suppress(TypeError):
            if base.__module__.startswith("pydantic_core") and hasattr(base, "from_exception_data"):
                return with_lines(cls, *lines)
            if isinstance(vars(base).get("__new__"), BuiltinFunctionType):
                return base.__new__(cls)  # With arguments, OSError would choose a subclass and set its fields from them.
    raise TypeError(f"a {cls.__name__} cannot be created")


def rebuilt(
    lineage: Sequence[str],
    text: str,
    args: bytes | None,
    fields: Mapping[str, bytes],
    members: Sequence[Exception] = (),
    *,
    is_replayed: bool = False,
) -> Exception:
    """Rebuild an exception. If its class is not loaded or cannot be instantiated, use the nearest usable base class.

    If the class's own methods need something that was not stored, use a subclass that has the stored text. So does an exception
    with a set, which another process would print in another order.
    """
    arguments = (text, members) if members else unpacked_args(args, text)
    error, lines = Exception(text), any_codec().load(fields[_LINES]) if _LINES in fields else ()
    for cls in (*classes_for(lineage, is_replayed=is_replayed), Exception):
        with contextlib.suppress(TypeError):
            error = bare_instance(cls, arguments, text, lines)
            break
    restore_fields(error, fields)
    if _is_mixture(type(error).__name__) or not _is_intact(error, text) or _has_set((arguments, attributes_of(error))):
        with contextlib.suppress(Exception):  # `__init_subclass__` may raise anything.
            error = bare_instance(_with_stored_text(cast(Any, type(error))), arguments, text, lines)
            vars(error)[_RECORD] = lineage, text, args, fields, members
            restore_fields(error, fields)
    return error


def _is_intact(error: Exception, text: str) -> bool:
    try:
        repr(error), str(error), hasattr(error, _RECORD)
        error.__traceback__ = None  # `contextlib` assigns it, which a frozen dataclass refuses.
    except Exception:
        return False
    return isinstance(error, BaseExceptionGroup) or text_of(error, PART_BYTES_MAX) == text


def _has_set(value: Any) -> bool:
    if isinstance(value, set | frozenset):
        return len(value) > 1
    if hasattr(type(value), "__dataclass_fields__") or hasattr(type(value), "__pydantic_fields__"):
        value = attributes_of(value)
    return any(map(_has_set, value.items() if isinstance(value, dict) else value if isinstance(value, list | tuple) else ()))


@lru_cache(SUBCLASSES_CACHED_MAX)
def _namesake(name: str, base: Any) -> Any:
    module, _, qualname = name.partition(":")
    return unlisted(type(qualname.rpartition(".")[2], (base,), {"__module__": module, "__qualname__": qualname}))


@lru_cache(SUBCLASSES_CACHED_MAX)
def _with_stored_text(cls: Any) -> Any:
    subclass = printable_subclass((cls,), _stored_text, lambda self: (rebuilt, vars(self)[_RECORD]))
    subclass.__qualname__ = cls.__qualname__
    return subclass


def _stored_text(error: BaseException) -> str:
    text: str = vars(error)[_RECORD][1]
    return text


def look_alike(error: BaseException, members: Sequence[BaseException]) -> BaseException:
    """Return an exception that prints like this one, and whose traceback and causes may be set. A group gets these members."""
    text = text_of(error, None, type(error).__name__)
    try:
        arguments = (error.message, members) if isinstance(error, BaseExceptionGroup) else args_of(error)
        copy = bare_instance(_with_stored_text(cast(Any, type(error))), arguments, text, describe_lines(error) or ())
        set_attributes(copy, fields_of(error) | {_RECORD: (lineage_of(error), text, None, {})})
    except Exception:  # The class cannot be subclassed, or has fields that cannot be set.
        copy = _namesake(f"{type(error).__module__}:{type(error).__qualname__}", Exception)(text)
    return copy


def printable_subclass(bases: tuple[Any, ...], text: Callable[[Any], str], reduce: Callable[[Any], Any]) -> Any:
    """Return a class with the name of its last base. It bypasses the methods of that base that may need missing data."""
    original = bases[-1]

    def look_up(self: Any, name: str) -> Any:
        try:
            return original.__getattr__(self, name)
        except Exception:
            raise AttributeError(f"this {original.__name__} was stored without an attribute {name!r}") from None

    members = {
        "__module__": original.__module__,
        "__str__": text,
        "__repr__": lambda self: f"{original.__name__}({text(self)!r})",
        "__reduce__": reduce,
        "__bool__": lambda _: True,  # A `concurrent.futures.Future` ignores an exception that is false.
        "__setattr__": BaseException.__setattr__,
    }
    members |= {"__getattr__": look_up} if hasattr(original, "__getattr__") else {}
    return unlisted(type(original.__name__, bases, members))  # It must not pass for the class whose name it has.


def args_of(error: BaseException) -> tuple[Any, ...]:
    return tuple(vars(BaseException)["args"].__get__(error))


def packed_args(error: BaseException) -> bytes | None:
    """Encode an exception's `args`. An argument that is unstorable or too large is replaced by the start of its text.

    Returns None if that is not enough, if the only argument is the text and is too large, and for an exception group.
    """
    if isinstance(error, BaseExceptionGroup):
        return None
    args = tuple(map(error_parts.without_credentials, args_of(error)))
    if (whole := _packed(args)) or [one if type(one) is str else None for one in args] == [text_of(error, None)]:
        return whole
    return _packed(tuple(one if _packed(one) else _shortened(one) for one in args[:PARTS_MAX]))


def unpacked_args(packed: bytes | None, text: str) -> tuple[Any, ...]:
    """Decode the result of `packed_args`. If there is none or it cannot be loaded, `text` is the only argument."""
    with contextlib.suppress(BadValue):
        if packed is not None:
            return tuple(any_codec().load(packed))
    return (text,)


def fields_of(error: BaseException) -> dict[str, Any]:
    """Return an exception's attributes, its slots, and the fields of its built-in base class, such as `errno`."""
    fields = attributes_of(error)
    if _is_mixture(type(error).__name__) and isinstance(cause := fields.get("cause"), Exception):
        # Ray's error also shows the attributes of the task's own.
        fields = {name: one for name, one in fields_of(cause).items() if getattr(error, name, None) is one} | fields
    for base in type(error).__mro__:
        if base.__module__ == "builtins":  # An unset field reads as None, but setting it to None changes the error's text.
            fields = {name: one for name, one in fields.items() if one is not None or name not in vars(base)}
    if isinstance(error, BlockingIOError) and hasattr(error, "characters_written"):
        fields["characters_written"] = error.characters_written
    if isinstance(error, UnicodeError) and "object" in fields and not _packed(fields["object"]):
        fields["object"] = _shortened(fields["object"])  # Without it, the error has no text.
    omitted = ["__notes__", _RECORD]
    if isinstance(error, AttributeError):
        omitted.append("obj")  # It may be the whole state.
    if isinstance(error, BaseExceptionGroup):
        omitted += ["message", "exceptions"]
    return {name: without_connections(one) for name, one in fields.items() if name not in omitted}


def packed_fields(fields: Mapping[str, Any]) -> dict[str, bytes]:
    """Encode each field on its own. Those that are unstorable or too large are left out."""
    packed = ((name, _packed(one)) for name, one in [*fields.items()][:PARTS_MAX])
    return {name: one for name, one in packed if one is not None}


def packed_details(error: BaseException, fields: Mapping[str, Any]) -> dict[str, bytes]:
    """Return further stored fields: the start of each text that `packed_fields` leaves out, and a `ValidationError`'s lines."""
    texts = ((name, one) for name, one in [*fields.items()][:PARTS_MAX] if type(one) in (str, bytes) and not _packed(one))
    details = packed_fields({name: _shortened(one) for name, one in texts})
    with contextlib.suppress(BadValue):
        if (lines := describe_lines(error)) is not None:
            details[_LINES] = any_codec().dump(lines)
    return details


def packed_objects(fields: Mapping[str, Any]) -> dict[str, bytes]:
    """Return one more stored field, with the HTTP objects and the exceptions among these fields, if there are any."""
    objects: dict[str, Any] = {}
    for name, value in sorted(fields.items(), key=lambda field: isinstance(field[1], Exception)):
        with contextlib.suppress(Exception):  # The object may be incomplete, or from an unknown version of its library.
            one = _describe_held(value) if isinstance(value, Exception) else describe_http(value)
            if one is not None and len(any_codec().dump({**objects, name: one})) <= OBJECTS_BYTES_MAX:
                objects[name] = one
    return {_OBJECTS: any_codec().dump(objects)} if objects else {}


def _describe_held(error: Exception) -> list[Any]:
    public = {name: one for name, one in fields_of(error).items() if not name.startswith("_")}
    return [_EXCEPTION, lineage_of(error), text_of(error, PART_BYTES_MAX), packed_args(error), packed_fields(public)]


def _restore_objects(error: BaseException, objects: Mapping[str, list[Any]]) -> None:
    for name, (kind, *data) in objects.items():
        with contextlib.suppress(Exception):  # Its library may be missing, or have another version.
            set_attributes(error, {name: rebuilt(*data) if kind == _EXCEPTION else rebuild_http(kind, *data)})


def restore_fields(error: BaseException, packed: Mapping[str, bytes]) -> None:
    """Set the fields from `packed_fields` and `packed_objects`. Those that cannot be loaded in this process are left out."""
    for name, one in packed.items():
        with contextlib.suppress(BadValue, AttributeError, TypeError):
            if name == "characters_written" and isinstance(error, BlockingIOError):
                error.characters_written = any_codec().load(one)
            elif name == _OBJECTS:
                _restore_objects(error, any_codec().load(one))
            elif name != _LINES:
                set_attributes(error, {name: any_codec().load(one)})


def members_of(error: BaseException | None) -> Sequence[BaseException]:
    """Return the sub-exceptions that are stored with a group. Of too many, the first of each class take precedence."""
    members = error.exceptions if isinstance(error, BaseExceptionGroup) else ()
    firsts = {type(one): at for at, one in reversed([*enumerate(members)])}
    kept = sorted(range(len(members)), key=lambda at: firsts[type(members[at])] != at)[:PARTS_MAX]
    return [members[at] for at in sorted(kept)]


@cache
def any_codec() -> ValueCodec:
    from trilogue.values.codec import ValueCodec  # This module imports pydantic, which is slow to load.

    return ValueCodec(Any, "error")


def _packed(value: Any) -> bytes | None:
    try:
        packed = any_codec().dump(value)
    except BadValue:
        return None
    return packed if len(packed) <= PART_BYTES_MAX else None


def _shortened(value: object) -> str | bytes:
    if isinstance(value, bytes):
        return value[:_SHORTENED_CHARACTERS_MAX]
    return text_of(value, _SHORTENED_CHARACTERS_MAX, type(value).__name__)
