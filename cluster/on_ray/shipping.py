"""Packs a group's code for workers on Ray. Code of the main script travels by value, and that of modules by name."""

import contextlib
import copyreg
import dataclasses
import enum
import functools
import io
import pkgutil
import sys
from collections.abc import Callable, Iterator, Sequence
from types import CodeType, FunctionType, ModuleType
from typing import Any, Final, ForwardRef, NewType, NoDefault, TypeVar, TypeVarTuple

import pydantic
from ray import cloudpickle

from trilogue.actors.protocol.errors import UsageError
from trilogue.actors.protocol.limits import MIB
from trilogue.durable.handlers.group import Group
from trilogue.values.type_hints import annotations
from trilogue.values.type_hints.annotations import default_of
from trilogue.values.type_hints.models import CarriedHints

SHIPPED_BYTES_MAX: Final = 90 * MIB  # Ray refuses a class of over 95 MiB.
_ADVICE: Final = "create it in an @app.resource function, or move it to a module that each node has"
_Base: Any = cloudpickle.CloudPickler  # It has no type annotations.
_VALUE_BASES: Final = (pydantic.BaseModel, enum.Enum, tuple, Exception)
_CACHED: Final = type(functools.cache(id))

# Pickle `dataclasses.MISSING`, which marks a field without a default, by name. Otherwise a dataclass from `__main__`, which is
# pickled by value, would get a copy of the marker, and treat that copy as a default value.
copyreg.pickle(type(dataclasses.MISSING), lambda _: (pkgutil.resolve_name, ("dataclasses:MISSING",)))


class _Pickler(_Base):  # type: ignore[misc]
    """Also handles the objects that pickle themselves by their name in the main script, which the workers do not have."""

    def __init__(self, file: io.BytesIO) -> None:
        super().__init__(file)
        self.functions: list[FunctionType] = []
        self.classes: set[type] = set()
        self._aliases: dict[Any, dict[str, Any]] = {}
        self._in_main = {*map(id, vars(sys.modules["__main__"]).values())}

    def reducer_override(self, value: Any) -> Any:
        if isinstance(value, FunctionType):
            self.functions.append(value)
            with _readable_hints(value):
                return super().reducer_override(value)
        if isinstance(value, type):
            self.classes.add(value)
            if issubclass(value, pydantic.BaseModel) and value is not pydantic.BaseModel:
                value.model_rebuild(raise_errors=False)  # A worker could not resolve its forward references.
        elif type(value) is _CACHED and (value.__module__ == "__main__" or "<locals>" in getattr(value, "__qualname__", "")):
            parameters = value.cache_parameters()
            return cached, (value.__wrapped__, parameters["maxsize"], parameters["typed"])
        elif type(value) is CarriedHints:  # `_resolve_hints` puts them into the classes instead.
            return dict, ()
        elif type(value) is NewType and value.__module__ == "__main__":
            return new_type, (value.__name__, value.__supertype__)
        elif isinstance(value, ForwardRef):  # It may hold compiled code, and all globals of its module.
            return functools.partial(ForwardRef, module=value.__forward_module__), (value.__forward_arg__,)
        elif isinstance(value, TypeVarTuple):
            return TypeVarTuple, (value.__name__,)
        elif isinstance(value, TypeVar) and (default := default_of(value)) is not NoDefault:  # cloudpickle would drop it.
            return functools.partial(TypeVar, default=default), (value.__name__, *value.__constraints__)
        elif annotations.is_alias(value) and not _is_importable(value):
            return self._reduce_alias(value)
        reduced = super().reducer_override(value)
        if isinstance(value, type) and reduced is not NotImplemented:
            _resolve_hints(value, reduced)
        if reduced is NotImplemented and id(value) in self._in_main and _is_pickled_by_name_in_main(value):
            raise TypeError(f"a {type(value).__name__} is pickled only by its name")
        return reduced

    def _reduce_alias(self, alias: Any) -> Any:
        kind: Any = type(alias)
        name, parameters, value = alias.__name__, alias.__type_params__, Any
        with contextlib.suppress(*annotations.UNRESOLVED):
            value = alias.__value__
        if kind.__module__ != "typing":  # The backport is not lazy, so it cannot contain itself.
            return functools.partial(kind, type_params=parameters), (name, value)
        return type_alias, (name, parameters, self._aliases.setdefault(alias, {"value": value}))


def _is_importable(alias: Any) -> bool:
    return alias.__module__ != "__main__" and getattr(sys.modules.get(alias.__module__), alias.__name__, None) is alias


@contextlib.contextmanager
def _readable_hints(function: Any) -> Iterator[None]:
    """Let cloudpickle read a function's deferred hints, even if some cannot be evaluated."""
    if (annotate := getattr(function, "__annotate__", None)) is not None:
        function.__annotations__ = annotations.written_hints(function)
    try:
        yield
    finally:
        if annotate is not None:
            function.__annotate__ = annotate


def _resolve_hints(cls: type, reduced: tuple[Any, ...]) -> None:
    """Put resolved type hints into a class's pickled state. A worker could not look up the main script's names in them."""
    match reduced:
        case _, _, (dict(attributes), *_), *_:
            if own := annotations.written_hints(cls):
                hints = annotations.annotations_of(cls)
                attributes["__annotations__"] = {name: hints[name] for name in own}
            if bases := annotations.written_bases(cls):
                attributes["__orig_bases__"] = bases


def cached(function: Callable[..., Any], maxsize: int | None, typed: bool) -> Any:
    """Rebuild a function with an empty cache. Pickles name this function: do not rename it."""
    return functools.lru_cache(maxsize, typed)(function)


def new_type(name: str, supertype: Any) -> Any:
    """Rebuild a `NewType`. Pickles name this function: do not rename it."""
    create: Any = NewType
    return create(name, supertype)


def type_alias(name: str, parameters: tuple[Any, ...], held: dict[str, Any]) -> Any:
    """Rebuild a `type` alias. Pickles name this function: do not rename it.

    If the alias is recursive, `held` gets its value later. Only the statement creates an alias that is evaluated lazily.
    """

    def value(variables: Sequence[Any] = ()) -> Any:
        return annotations.substituted(held["value"], dict(zip(parameters, variables, strict=True)))

    declared, used = [], []
    for at, one in enumerate(parameters):
        is_tuple, has_default = isinstance(one, TypeVarTuple), default_of(one) is not NoDefault
        declared.append("*" * is_tuple + one.__name__ + f" = _given[{at}].__default__" * has_default)
        used.append(f"tuple[*{one.__name__}]" if is_tuple else one.__name__)
    own = f"[{', '.join(declared)}]" if declared else ""
    scope = {"__name__": "__main__", "_value": value, "_given": parameters}
    exec(f"type {name}{own} = _value([{', '.join(used)}])", scope)
    return scope[name]


def _is_pickled_by_name_in_main(value: Any) -> bool:
    if isinstance(value, type | FunctionType | ModuleType) or type(value) in _Pickler.dispatch_table:
        return False
    return getattr(value, "__module__", None) == "__main__" and isinstance(value.__reduce_ex__(5), str)


def pack(group: Group) -> bytes:
    """Return the pickled group, followed by the classes that its calls may pass. One unpickler must load them in turn.

    Raises `UsageError`, which names the variable that cannot be shipped.
    """
    file = io.BytesIO()
    pickler = _Pickler(file)
    try:
        pickler.dump(group)
    except UsageError:  # A method's hint cannot be resolved.
        raise
    except Exception as error:
        names = (f"`{name}`, which {user} uses," for user, name, value in _variables(pickler) if _size_of(value) is None)
        culprit = next(names, f"the code of the app {group.name}")
        raise UsageError(f"{culprit} cannot be sent to the workers ({error}): {_ADVICE}") from error
    if file.tell() > SHIPPED_BYTES_MAX:
        sizes = {name: _size_of(value) or 0 for _, name, value in _variables(pickler)}
        largest = max(sizes, key=sizes.__getitem__, default=group.name)
        limit = f"{file.tell() // MIB} MiB, and Ray takes {SHIPPED_BYTES_MAX // MIB} MiB"
        raise UsageError(f"with `{largest}`, the code of {group.name} has {limit}: {_ADVICE}")
    for cls in _value_classes(pickler.classes):
        if (size := _size_of(cls)) is not None and file.tell() + size <= SHIPPED_BYTES_MAX:
            pickler.dump(cls)
    return file.getvalue()


def _value_classes(shipped: set[type]) -> list[type]:
    """Return the main script's classes that the code does not name, but whose instances it may get: subclasses come first."""
    defined = [one for one in vars(sys.modules["__main__"]).values() if isinstance(one, type) and one.__module__ == "__main__"]
    bases = tuple(cls for cls in shipped if cls.__module__.partition(".")[0] not in sys.stdlib_module_names)
    others = [cls for cls in defined if cls not in shipped]
    subclasses = [cls for cls in others if not {*cls.__mro__}.isdisjoint(bases)]
    values = [cls for cls in others if dataclasses.is_dataclass(cls) or issubclass(cls, _VALUE_BASES)]
    return [*dict.fromkeys([*subclasses, *values])]


def _variables(pickler: _Pickler) -> Iterator[tuple[str, str, Any]]:
    """Yield (function, name, value) for the outer variables of the shipped functions, beginning with the last function."""
    for function in reversed(pickler.functions):
        if function.__module__ == "__main__" or "<locals>" in function.__qualname__:
            code, variables = function.__code__, dict[str, Any]()
            for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
                with contextlib.suppress(ValueError):  # The variable has no value yet.
                    variables[name] = cell.cell_contents
            variables |= {name: function.__globals__[name] for name in _names_in(code) if name in function.__globals__}
            for name, value in variables.items():
                is_code = isinstance(value, type | FunctionType | ModuleType)
                if not is_code and not isinstance(getattr(value, "group", None), Group):
                    yield function.__qualname__, name, value


def _names_in(code: CodeType) -> Iterator[str]:
    yield from code.co_names
    for inner in code.co_consts:
        if isinstance(inner, CodeType):
            yield from _names_in(inner)


def _size_of(value: Any) -> int | None:
    """Return the size of the pickled value in bytes, or None if it cannot be pickled."""
    file = io.BytesIO()
    try:
        _Pickler(file).dump(value)
    except Exception:
        return None
    return file.tell()
