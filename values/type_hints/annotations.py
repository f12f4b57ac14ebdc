"""Reads the type hints of users' classes and functions. No other module may do so.

Python evaluates a hint when it is first read. A hint that cannot be evaluated yet is treated as if it were in quotes.

By then its class is complete, so in ``due: date`` Python would take `date` for a method or a field's default of that name.
Here, a member of a class never hides a type.
"""

import builtins
import contextlib
import dataclasses
import inspect
import sys
import typing
from annotationlib import Format, ForwardRef, get_annotations
from collections.abc import Callable, Container, Mapping
from dataclasses import InitVar
from types import CellType, FunctionType, GenericAlias, ModuleType, SimpleNamespace
from typing import Annotated, Any, Final, Literal, TypeVar, TypeVarTuple, get_args, get_origin
from weakref import WeakKeyDictionary

from trilogue.actors.protocol.errors import UsageError

TAGGED: Final = "stored with its types"
"""Marks a hint whose values are stored as those of `Any` are. They are checked everywhere but in a state."""
IMPLICIT: Final = "the default or the constraints of a type parameter"
"""Marks such a hint. It counts as `TAGGED`, unless it is in a union with a class whose values are stored by their hints."""
TYPE_ARGUMENT_CHARACTERS_MAX: Final = 1_000  # This ends a recursion such as that of `Tree[T]` with a field `Tree[list[T]]`.
UNRESOLVED: Final = (NameError, TypeError, AttributeError, SyntaxError)
type Variables = Mapping[Any, Any]
_carried: Final = WeakKeyDictionary[type, dict[str, Any]]()


def written_hints(owner: Any) -> dict[str, Any]:
    """Return the hints that a function or a class itself declares. Some may be text."""
    if (annotate := _without_hiding_members(getattr(owner, "__annotate__", None))) is not None:
        owner = SimpleNamespace(__annotate__=annotate)
    try:
        return get_annotations(owner)
    except UNRESOLVED:
        values, texts = (get_annotations(owner, format=one) for one in (Format.FORWARDREF, Format.STRING))
        return {name: texts[name] if "ForwardRef(" in repr(one) else one for name, one in values.items()}


def _without_hiding_members(annotate: Any) -> Any:
    """Return a copy of an `__annotate__` function that does not see the members that hide a type, or None if there are none.

    Evaluating the hints' text instead would lose their lambdas, and the variables of an enclosing function.
    """
    if not (isinstance(annotate, FunctionType) and annotate.__closure__):
        return None
    cells = dict(zip(annotate.__code__.co_freevars, annotate.__closure__, strict=True))
    if "__classdict__" in cells:
        members, outer = cells["__classdict__"].cell_contents, vars(builtins) | annotate.__globals__
        kept = {name: one for name, one in members.items() if _is_type(one) or not _is_type(outer.get(name))}
        changed = {"__classdict__": CellType(kept)} if len(kept) < len(members) else {}
    else:  # A named tuple wraps the function.
        wrapped = {name: _without_hiding_members(one.cell_contents) for name, one in cells.items() if name.endswith("annotate")}
        changed = {name: CellType(one) for name, one in wrapped.items() if one is not None}
    return FunctionType(annotate.__code__, annotate.__globals__, closure=(*(cells | changed).values(),)) if changed else None


def _is_type(value: Any) -> bool:
    return isinstance(value, type | ModuleType) or get_origin(value) is not None or type(value).__module__.startswith("typing")


def refuse_members(cls: type, name: str, hint: Any) -> None:
    """Raise `UsageError` if Python or pydantic has taken a method or a property of the class for a type in this hint."""
    for part in _parts_of(hint):
        if hasattr(type(part), "__get__") and (hiding := [key for key, one in vars(cls).items() if one is part]):
            text = f"`{hiding[0]}` in the type hint of {cls.__qualname__}.{name} means the class's own member, which is no type"
            raise UsageError(f"{text}: rename that member, or import the type under another name")


def signature_of(function: Callable[..., Any]) -> inspect.Signature:
    """Like `inspect.signature`, but the hints are text if one cannot be evaluated."""
    with contextlib.suppress(Exception):  # Evaluating a hint may raise anything.
        return inspect.signature(function)  # noqa: TID251
    return inspect.signature(function, annotation_format=Format.STRING)  # noqa: TID251


def annotations_of(cls: type) -> dict[str, Any]:
    """Return the type hints of the class's attributes. A hint that cannot be resolved becomes `Any`."""
    found, inherited = {}, _inherited_variables(cls)
    for base in reversed(cls.__mro__):
        for name, hint in own_hints(base).items():
            found[name] = specialized(hint, inherited.get(base, {}))
    return found


def own_hints(cls: type) -> dict[str, Any]:
    return _carried.get(cls) or _own_hints(cls)


def unresolved_in(cls: type) -> set[str]:
    if callable(getattr(model := typing.cast(Any, cls), "model_rebuild", None)):  # pydantic resolves the hints of a model.
        model.model_rebuild(raise_errors=False)
        fields = {} if model.__pydantic_complete__ else model.model_fields
        return {name for name, one in fields.items() if any(isinstance(part, ForwardRef) for part in _parts_of(one.annotation))}
    own = (_own_hints(base, default=None) for base in cls.__mro__ if base not in _carried)
    return {name for hints in own for name, hint in hints.items() if hint is None}


def check_resolved(cls: type) -> None:
    """Raise `UsageError` if the hint of a field cannot be resolved. A function's class may name that function's variables."""
    fields = [one.name for one in dataclasses.fields(cls)] if dataclasses.is_dataclass(cls) else []
    fields += written_hints(cls) if issubclass(cls, tuple | dict) or hasattr(cls, "model_rebuild") else ()
    if fields and "<locals>" not in cls.__qualname__ and (names := unresolved_in(cls) & {*fields} & {*written_hints(cls)}):
        text = f"the type hint of {cls.__qualname__}.{min(names)} cannot be resolved, so its values could arrive as plain data"
        raise UsageError(f"{text}: import or define its types at the top level of the module, and not under TYPE_CHECKING")


def _own_hints(cls: type, default: Any = Any) -> dict[str, Any]:
    found, module = dict[str, Any](), globals_of(cls.__module__)
    classes = {cls.__name__: cls, **{name: one for name, one in vars(cls).items() if isinstance(one, type)}}
    for name, written in written_hints(cls).items():
        with contextlib.suppress(*UNRESOLVED):
            scope = classes | _types_in(vars(cls)) | _type_parameters(cls)
            found[name] = _tagged(resolved := _resolved(written, module, scope))
            if scope == classes or _resolved(written, module, classes) == resolved:  # The stored form depends on this.
                found[name] = resolved
        if name not in found:
            found[name] = default
            _refuse_if_lost(cls, name)
        refuse_members(cls, name, found[name])
    return found


def _refuse_if_lost(cls: type, name: str) -> None:
    """Refuse an unresolved hint if the class has left its module, because other processes may then resolve that hint."""
    functions = (one for one in vars(cls).values() if inspect.isfunction(one))
    is_at_home = is_importable(cls) or any(one.__globals__ is globals_of(cls.__module__) for one in functions)
    if not is_at_home and "<locals>" not in cls.__qualname__:
        text = f"the type hint of {cls.__qualname__}.{name} cannot be resolved in this process"
        raise UsageError(f"{text}, so its values would be plain data: define the class in a module that each process imports")


def adopt_hints(carried: Mapping[type, dict[str, Any]]) -> None:
    """Use these ``models`` for the classes that have arrived by value."""
    _carried.update({cls: hints for cls, hints in carried.items() if not is_importable(cls)})


def set_field_hints(cls: type, hints: dict[str, Any]) -> None:
    """Change what other libraries see of some hints of a dataclass or a named tuple. Ours stay as they are."""
    if dataclasses.is_dataclass(cls):
        for name, hint in hints.items():
            cls.__dataclass_fields__[name].type = hint
    else:
        _carried[cls] = own_hints(cls)
        cls.__annotations__ = written_hints(cls) | hints


def is_importable(cls: type) -> bool:
    found: Any = sys.modules.get(cls.__module__)
    for part in cls.__qualname__.split("."):
        found = getattr(found, "__dict__", {}).get(part)
    return found is cls


def method_hints(cls: type, method: Callable[..., Any], names: Container[str]) -> dict[str, Any]:
    """Return the hints with these names of an own or inherited method. Raises one of `UNRESOLVED`."""
    owner = next((base for base in cls.__mro__ if any(one is method for one in vars(base).values())), cls)
    function, variables = inspect.unwrap(method), _inherited_variables(cls).get(owner, {})
    scope = _types_in({**vars(owner), **vars(cls), **inspect.getclosurevars(function).nonlocals, cls.__name__: cls})
    scope |= _type_parameters(owner) | _type_parameters(function)
    written = {name: one for name, one in written_hints(function).items() if name in names}
    hints = {name: specialized(_resolved(one, function.__globals__, scope), variables) for name, one in written.items()}
    for hint in hints.values():
        refuse_members(owner, function.__name__, hint)
    return {name: substituted(one, _variables(cls, ())) for name, one in hints.items()}


def written_bases(cls: type) -> tuple[Any, ...]:
    """Return the bases of a class with their type arguments, as in ``Box[int]``. The result is empty if none has any."""
    bases: tuple[Any, ...] = vars(cls).get("__orig_bases__", ())
    with contextlib.suppress(*UNRESOLVED):
        return tuple(_resolved(one, globals_of(cls.__module__), {}) for one in bases)
    return bases


def is_alias(hint: Any) -> bool:
    return type(hint).__name__ == "TypeAliasType"


def variables_of(source: Any) -> Variables:
    """Return the values of the type variables in a hint such as ``Box[int]``."""
    return _variables(source if is_alias(source) else get_origin(source), get_args(source))


def with_defaults(source: Any) -> Any:
    """Return a generic class that has no type arguments with the defaults of its parameters, and any other hint as it is."""
    if isinstance(source, type) and (defaults := _variables(source, ())):
        return _subscripted(source, defaults)
    return source


def default_of(variable: Any) -> Any:
    """Return the default of a type variable, or `NoDefault`. A bound overrides it, because values are stored by that."""
    with contextlib.suppress(*UNRESOLVED):
        if isinstance(variable, TypeVar) and variable.__bound__ is None:
            return variable.__default__
    return typing.NoDefault


def value_of(variable: TypeVar, variables: Variables) -> Any:
    """Return the hint that a type variable stands for. It must be read without `variables`."""
    if variable not in variables:
        with contextlib.suppress(*UNRESOLVED):
            if variable.__constraints__:
                return Annotated[typing.Union[variable.__constraints__], IMPLICIT]  # noqa: UP007
    return variables.get(variable, variable.__bound__ or Any)


def unpacked(hint: Any) -> Any:
    """Return `X` for ``*X``, and None for any other hint."""
    if getattr(get_origin(hint), "_name", None) == "Unpack":
        return get_args(hint)[0]
    return get_origin(hint)[get_args(hint)] if getattr(hint, "__unpacked__", False) is True else None


def tuple_items(arguments: tuple[Any, ...], variables: Variables) -> tuple[list[Any], int | None]:
    """Return the hints of a tuple's items with all ``*X`` expanded, and the index of the one that repeats, if any."""
    if ... in arguments:
        return [arguments[0]], 0
    items, repeated = list[Any](), None
    for one in arguments:
        if (inner := unpacked(one)) is None:
            items.append(one)
            continue
        if is_alias(alias := get_origin(inner) or inner):
            inner = substituted(alias.__value__, variables_of(inner))
        is_variable = isinstance(inner, TypeVarTuple)
        inner = variables.get(inner, tuple) if is_variable else inner
        more, at = tuple_items(get_args(inner) if get_origin(inner) else (Any, ...), {} if is_variable else variables)
        repeated = repeated if at is None else len(items) + at
        items += more
    return items, repeated


def with_arguments(hint: Any, arguments: tuple[Any, ...]) -> Any:
    """Return a hint such as ``list[int]`` with other type arguments. It is the same object if they are the same."""
    if all(new is old for new, old in zip(arguments, get_args(hint), strict=True)):
        return hint
    changed = get_origin(hint)[arguments if len(arguments) > 1 else arguments[0]]
    return typing.Unpack[changed] if getattr(hint, "__unpacked__", False) is True else changed


def substituted(hint: Any, variables: Variables) -> Any:
    if isinstance(hint, TypeVar):
        return variables.get(hint, hint)
    return _subscripted(hint, variables) if get_origin(hint) and any(one in variables for one in parameters_of(hint)) else hint


def _subscripted(generic: Any, variables: Variables) -> Any:
    arguments: list[Any] = []
    for one in parameters_of(generic):
        if isinstance(one, TypeVarTuple):
            arguments += get_args(variables[one]) if one in variables else one
        else:
            arguments.append(variables.get(one, one))
    with contextlib.suppress(TypeError):
        return generic[tuple(arguments)]
    return generic


def specialized(hint: Any, variables: Variables) -> Any:
    """Like `substituted`, for the variables that a subclass or an enclosing class sets. Their values become `TAGGED`."""
    values = {key: one for key, one in variables.items() if one is not key and len(repr(one)) <= TYPE_ARGUMENT_CHARACTERS_MAX}
    tagged = {key: _tagged(one) for key, one in values.items() if isinstance(key, TypeVar)}
    return substituted(hint, tagged | {key: _tagged_items(one) for key, one in values.items() if isinstance(key, TypeVarTuple)})


def _resolved(written: Any, module: dict[str, Any], scope: dict[str, Any]) -> Any:
    holder = type("Holder", (), {"__annotations__": {"hint": written}})
    hint = typing.get_type_hints(holder, module, scope, include_extras=True)["hint"]
    _parts_of(hint)  # The value of an alias and the bound of a variable are evaluated when they are first read.
    return hint


def _parts_of(hint: Any) -> list[Any]:
    """Return the types that a hint names, through its aliases and bounds. Raises one of `UNRESOLVED`."""
    parts, seen = [hint], set()
    for part in parts:
        parts += get_args(part)[: 1 if get_origin(part) is Annotated else 0 if get_origin(part) is Literal else None]
        if (is_alias(lazy := get_origin(part) or part) or isinstance(lazy, TypeVar)) and lazy not in seen:
            seen.add(lazy)
            parts.append(lazy.__bound__ if isinstance(lazy, TypeVar) else lazy.__value__)
    return parts


def _tagged(hint: Any) -> Any:
    metadata = getattr(hint, "__metadata__", ())
    if hint is not Any and not isinstance(hint, InitVar) and TAGGED not in metadata and IMPLICIT not in metadata:
        with contextlib.suppress(TypeError):
            return Annotated[hint, TAGGED]
    return hint


def _tagged_items(items: Any) -> Any:
    return with_arguments(items, tuple(one if unpacked(one) else _tagged(one) for one in get_args(items)))


def _types_in(names: Mapping[str, Any]) -> dict[str, Any]:
    return {name: one for name, one in names.items() if isinstance(one, type) or is_alias(one)}


def _type_parameters(owner: Any) -> dict[str, Any]:
    return {one.__name__: one for one in getattr(owner, "__type_params__", ())}


def parameters_of(generic: Any) -> list[Any]:
    parameters = getattr(generic, "__parameters__", ())
    return [unpacked(one) or one for one in parameters] if isinstance(parameters, tuple) else []


def _variables(generic: Any, arguments: tuple[Any, ...]) -> Variables:
    """Return the value of each parameter that has an argument or a default. That of ``*Ts`` is a tuple type."""
    parameters = parameters_of(generic)
    for start, one in enumerate(parameters):
        if isinstance(one, TypeVarTuple) and len(arguments) >= max(1, len(parameters) - 1):
            end = start + len(arguments) - len(parameters) + 1
            arguments = (*arguments[:start], GenericAlias(tuple, arguments[start:end]), *arguments[end:])
    found = dict(zip(parameters, arguments, strict=False))
    for one in parameters[len(arguments) :]:
        if (default := default_of(one)) is not typing.NoDefault:
            found[one] = Annotated[substituted(default, found), IMPLICIT]
    return found


def _inherited_variables(cls: type) -> dict[Any, Variables]:
    found: dict[Any, Variables] = {}
    for child in cls.__mro__:
        bases = [(get_origin(one), get_args(one)) for one in written_bases(child)]
        if model := vars(child).get("__pydantic_generic_metadata__"):  # For a model, ``Box[int]`` is a subclass of `Box`.
            bases.append((model["origin"], model["args"]))
        for base, arguments in (*bases, *((one, ()) for one in child.__bases__)):
            if all(isinstance(one, TypeVar | TypeVarTuple) for one in parameters_of(base)):
                found.setdefault(base, _variables(base, tuple(substituted(one, found.get(child, {})) for one in arguments)))
    return found


def globals_of(module: str) -> dict[str, Any]:
    return getattr(sys.modules.get(module), "__dict__", {})
