"""Reads the type hints of users' classes and functions. No other module may do so.

Python evaluates a hint when it is first read. A hint that cannot be evaluated yet is treated as if it were in quotes.
"""

import contextlib
import dataclasses
import inspect
import sys
import typing
from annotationlib import Format, get_annotations
from collections.abc import Callable, Container, Mapping
from dataclasses import InitVar
from typing import Annotated, Any, Final, TypeVar, get_args, get_origin
from weakref import WeakKeyDictionary

from trilogue.actors.protocol.errors import UsageError

TAGGED: Final = "stored with its types"
"""Marks a hint whose values are stored as those of `Any` are. They are checked everywhere but in a state."""
TYPE_ARGUMENT_CHARACTERS_MAX: Final = 1_000  # This ends a recursion such as that of `Tree[T]` with a field `Tree[list[T]]`.
UNRESOLVED: Final = (NameError, TypeError, AttributeError)
type Variables = Mapping[Any, Any]
_carried: Final = WeakKeyDictionary[type, dict[str, Any]]()


def written_hints(owner: Any) -> dict[str, Any]:
    """Return the hints that a function or a class itself declares. Some may be text."""
    try:
        return get_annotations(owner)
    except UNRESOLVED:
        values, texts = (get_annotations(owner, format=one) for one in (Format.FORWARDREF, Format.STRING))
        return {name: texts[name] if "ForwardRef(" in repr(one) else one for name, one in values.items()}


def signature_of(function: Callable[..., Any]) -> inspect.Signature:
    """Like `inspect.signature`, but the hints are text if one cannot be evaluated."""
    with contextlib.suppress(*UNRESOLVED):
        return inspect.signature(function)
    return inspect.signature(function, annotation_format=Format.STRING)


def annotations_of(cls: type) -> dict[str, Any]:
    """Return the type hints of the class's attributes. A hint that cannot be resolved becomes `Any`."""
    found, inherited = {}, _inherited_variables(cls)
    for base in reversed(cls.__mro__):
        for name, hint in (_carried.get(base) or _own_hints(base)).items():
            found[name] = specialized(hint, inherited.get(base, {}))
    return found


def unresolved_in(cls: type) -> set[str]:
    """Return the attributes whose hints cannot be resolved now."""
    own = (_own_hints(base, default=None) for base in cls.__mro__ if base not in _carried)
    return {name for hints in own for name, hint in hints.items() if hint is None}


def check_resolved(cls: type) -> None:
    """Raise `UsageError` if the hint of a field cannot be resolved. A function's class may name that function's variables."""
    fields = [one.name for one in dataclasses.fields(cls)] if dataclasses.is_dataclass(cls) else []
    fields += written_hints(cls) if issubclass(cls, tuple | dict) else ()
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
    return found


def _refuse_if_lost(cls: type, name: str) -> None:
    """Refuse an unresolved hint if the class has left its module, because other processes may then resolve that hint."""
    functions = (one for one in vars(cls).values() if inspect.isfunction(one))
    is_at_home = is_importable(cls) or any(one.__globals__ is globals_of(cls.__module__) for one in functions)
    if not is_at_home and "<locals>" not in cls.__qualname__:
        text = f"the type hint of {cls.__qualname__}.{name} cannot be resolved in this process"
        raise UsageError(f"{text}, so its values would be plain data: define the class in a module that each process imports")


def adopt_hints(carried: Mapping[type, dict[str, Any]]) -> None:
    """Use these ``carried_hints`` for the classes that have arrived by value."""
    _carried.update({cls: hints for cls, hints in carried.items() if not is_importable(cls)})


def is_importable(cls: type) -> bool:
    """Whether the class's name leads to it in this process."""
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
    return {name: specialized(_resolved(one, function.__globals__, scope), variables) for name, one in written.items()}


def written_bases(cls: type) -> tuple[Any, ...]:
    """Return the bases of a class with their type arguments, as in ``Box[int]``. The result is empty if none has any."""
    bases: tuple[Any, ...] = vars(cls).get("__orig_bases__", ())
    with contextlib.suppress(*UNRESOLVED):
        return tuple(_resolved(one, globals_of(cls.__module__), {}) for one in bases)
    return bases


def is_alias(hint: Any) -> bool:
    """Whether a `type` statement or its backport has created this object."""
    return type(hint).__name__ == "TypeAliasType"


def variables_of(source: Any) -> Variables:
    """Return the values of the type variables in a hint such as ``Box[int]``."""
    return _variables(get_origin(source), get_args(source))


def substituted(hint: Any, variables: Variables) -> Any:
    """Return the hint with these values in place of its type variables."""
    if isinstance(hint, TypeVar):
        return variables.get(hint, hint)
    parameters = getattr(hint, "__parameters__", ()) if get_origin(hint) else ()
    if any(one in variables for one in parameters):
        with contextlib.suppress(TypeError):
            return hint[tuple(variables.get(one, one) for one in parameters)]
    return hint


def specialized(hint: Any, variables: Variables) -> Any:
    """Like `substituted`, for the variables that a subclass or an enclosing class sets. Their values become `TAGGED`."""
    values = {key: one for key, one in variables.items() if one is not key and len(repr(one)) <= TYPE_ARGUMENT_CHARACTERS_MAX}
    return substituted(hint, {key: _tagged(one) for key, one in values.items() if isinstance(key, TypeVar)})


def _resolved(written: Any, module: dict[str, Any], scope: dict[str, Any]) -> Any:
    """Evaluate all parts of one hint."""
    holder = type("Holder", (), {"__annotations__": {"hint": written}})
    hint = typing.get_type_hints(holder, module, scope, include_extras=True)["hint"]
    waiting, seen = [hint], set()
    while waiting:  # The value of an alias and the bound of a variable are evaluated when they are first read.
        waiting += get_args(part := waiting.pop())
        if (is_alias(lazy := get_origin(part) or part) or isinstance(lazy, TypeVar)) and lazy not in seen:
            seen.add(lazy)
            waiting.append(lazy.__bound__ if isinstance(lazy, TypeVar) else lazy.__value__)
    return hint


def _tagged(hint: Any) -> Any:
    if hint is not Any and not isinstance(hint, InitVar) and TAGGED not in getattr(hint, "__metadata__", ()):
        with contextlib.suppress(TypeError):
            return Annotated[hint, TAGGED]
    return hint


def _types_in(names: Mapping[str, Any]) -> dict[str, Any]:
    return {name: one for name, one in names.items() if isinstance(one, type) or is_alias(one)}


def _type_parameters(owner: Any) -> dict[str, Any]:
    return {one.__name__: one for one in getattr(owner, "__type_params__", ())}


def _variables(generic: Any, arguments: tuple[Any, ...]) -> Variables:
    return dict(zip(getattr(generic, "__parameters__", ()), arguments, strict=False))


def _inherited_variables(cls: type) -> dict[Any, Variables]:
    """Return the values that the class gives to the type variables of each of its generic base classes."""
    found: dict[Any, Variables] = {}
    for child in cls.__mro__:
        bases = [(get_origin(one), get_args(one)) for one in written_bases(child)]
        if model := vars(child).get("__pydantic_generic_metadata__"):  # For a model, ``Box[int]`` is a subclass of `Box`.
            bases.append((model["origin"], model["args"]))
        for base, arguments in bases:
            if all(isinstance(one, TypeVar) for one in getattr(base, "__parameters__", ())):
                found.setdefault(base, _variables(base, tuple(substituted(one, found.get(child, {})) for one in arguments)))
    return found


def globals_of(module: str) -> dict[str, Any]:
    """Return the names of a module, or none if it is not loaded."""
    return getattr(sys.modules.get(module), "__dict__", {})
