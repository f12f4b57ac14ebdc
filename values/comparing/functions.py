"""Finds the *inputs* of a step: its arguments, the instance of a bound method, and the variables that its function captures.

Its code is no input. Neither is what belongs to the ``surroundings``, unless it is passed as an argument.
"""

import dis
from collections import deque
from collections.abc import Container, Iterator, Mapping
from contextlib import suppress
from enum import Enum
from functools import lru_cache, partial
from types import BuiltinMethodType, CellType, CodeType, FunctionType, MethodType
from typing import Any, Final, NamedTuple

from trilogue.values.comparing.digests import ContentsReader, is_secret_name, record_fields
from trilogue.values.comparing.input_parts import Role
from trilogue.values.comparing.surroundings import Surroundings
from trilogue.values.value_format import PRIMITIVES

FIELD_ITEMS_MAX: Final = 20_000  # Of a field of the actor.
PARTS_MAX: Final = 32  # For each kind of arguments. Further ones share a part.
LITERALS_MAX: Final = 16
LAMBDAS_CACHED_MAX: Final = 1_024
_DEPTH_MAX: Final = 4  # Of functions that capture functions.
_FUNCTIONS: Final = (partial, FunctionType, MethodType)


class StepInput(NamedTuple):
    place: str  # Where the step has it, as in "argument 1's total".
    name: str  # That of its parameter or variable, or "".
    source: Any  # The value, or its cell.
    role: Role
    is_outside: bool = False  # True for a variable that belongs to the surroundings.

    @property
    def value(self) -> Any:
        if type(self.source) is CellType:
            with suppress(ValueError):
                return self.source.cell_contents
        return self.source

    @property
    def is_argument(self) -> bool:
        return self.role <= Role.KEYWORD


class Parameters(NamedTuple):
    """The named parameters of a function, as far as it is written in Python."""

    positional: tuple[str, ...] = ()
    by_keyword: tuple[str, ...] = ()
    defaults: Mapping[str, Any] = {}


def parameters_of(function: Any) -> Parameters:
    """Return the parameters without `inspect.signature`, which takes longer than a small step."""
    if (cls := type(function)) is not FunctionType:
        method = function.__func__ if cls is MethodType else function.__init__ if issubclass(cls, type) else cls.__call__
        found = parameters_of(method) if type(method) is FunctionType else Parameters()
        return found._replace(positional=found.positional[1:])
    code = function.__code__
    if not (count := code.co_argcount) and callable(wrapped := vars(function).get("__wrapped__")):
        return parameters_of(wrapped)
    names = code.co_varnames
    return Parameters(names[:count], names[count : count + code.co_kwonlyargcount], dict(_defaults_of(function)))


def _defaults_of(function: FunctionType) -> list[tuple[str, Any]]:
    names = function.__code__.co_varnames[: function.__code__.co_argcount]
    positional = zip(reversed(names), reversed(function.__defaults__ or ()), strict=False)
    return [*positional, *(function.__kwdefaults__ or {}).items()]


def variables_of(function: FunctionType) -> list[tuple[str, Any]]:
    return [*_defaults_of(function), *zip(function.__code__.co_freevars, function.__closure__ or (), strict=True)]


def literals_of(function: Any) -> list[Any]:
    """Return the constants and the module's variables that a lambda names. They become arguments if a call replaces it."""
    if not _is_lambda(function):
        return []
    constants, names = _named_in(function.__code__)
    variables = [one for one in map(function.__globals__.get, names) if type(one) in PRIMITIVES or isinstance(one, Enum)]
    return [function, *constants, *variables][:LITERALS_MAX]  # The first stands for any client.


def _is_lambda(function: Any) -> bool:
    return type(function) is FunctionType and function.__code__.co_name == "<lambda>"


@lru_cache(LAMBDAS_CACHED_MAX)
def _named_in(code: CodeType) -> tuple[list[Any], list[str]]:
    instructions = [*dis.get_instructions(code)]
    constants = [one.argval for one in instructions if one.opname in ("LOAD_CONST", "LOAD_SMALL_INT")]
    names = [one.argval for one in instructions if one.opname == "LOAD_GLOBAL" and not is_secret_name(one.argval)]
    return [one for one in constants if type(one) in PRIMITIVES], names


class InputFinder:
    def __init__(self, surroundings: Surroundings) -> None:
        self._surroundings = surroundings

    def inputs_of(self, work: partial[Any], exempt: Container[str] = ()) -> list[StepInput]:
        """Return the arguments as they are passed, and then the rest. What an `exempt` function holds is left out."""
        return [*self._arguments_of(work, "", exempt), *self._captured_by(work.func, "", 0, exempt)]

    def _arguments_of(self, work: partial[Any], prefix: str, exempt: Container[str]) -> Iterator[StepInput]:
        (names, by_keyword, _), keywords = parameters_of(work.func), sorted(work.keywords.items())
        found = [
            StepInput(f"argument {at + 1}", names[at] if at < len(names) else "", one, Role.ARGUMENT)
            for at, one in enumerate(work.args[:PARTS_MAX])
        ]
        for name, one in keywords[:PARTS_MAX]:
            role = Role.ARGUMENT if name in names or name in by_keyword else Role.KEYWORD
            found.append(StepInput(f"argument {name!r}", name, one, role))
        if rest := [*work.args[PARTS_MAX:], *(one for one in keywords[PARTS_MAX:] if one[0] not in exempt)]:
            found.append(StepInput("further arguments", "", rest, Role.KEYWORD))
        for one in found:
            yield one._replace(place=prefix + one.place, role=Role.INNER) if prefix else one
            if type(one.source) in _FUNCTIONS and one.name not in exempt:
                yield from self._captured_by(one.source, f"{prefix}{one.place}'s ", prefix.count("'s ") + 1, ())

    def _captured_by(self, function: Any, prefix: str, depth: int, exempt: Container[str]) -> Iterator[StepInput]:
        cls = type(function)
        if depth > _DEPTH_MAX:
            return
        if cls is partial:
            yield from self._arguments_of(function, f"{prefix}partial's ", ())
            yield from self._captured_by(function.func, prefix, depth + 1, exempt)
        elif cls is not FunctionType:
            instance = function.__self__ if cls is MethodType or cls is BuiltinMethodType else function
            if type(instance) is self._surroundings.code or self._is_own_value(instance):
                yield StepInput(f"{prefix}self", "self", instance, Role.OPTIONAL)
        elif "<locals>" in function.__qualname__ and (variables := variables_of(function)):
            is_outside = self._surroundings.has_object(function)
            for name, source in variables:
                is_cell = type(source) is CellType
                role = Role.VARIABLE if not prefix and (is_cell or _is_lambda(function)) else Role.INNER
                is_foreign = is_outside or (is_cell and self._surroundings.has_variable(source))
                one = StepInput(prefix + name, name, source, role, is_foreign)
                if not (one.is_outside and role is Role.INNER):
                    yield one
                if not one.is_outside and name not in exempt and type(one.value) in _FUNCTIONS and one.value is not function:
                    yield from self._captured_by(one.value, f"{prefix}{name}'s ", depth + 1, ())

    def _is_own_value(self, instance: Any) -> bool:
        """Whether the instance of a bound method may be a value of the call. With ``prices.get``, a step reads the outside."""
        if issubclass(type(instance), dict | list | set | deque):
            return False
        is_value = hasattr(type(instance), "shape") or record_fields(instance) is not None
        is_value = is_value or type(ContentsReader().read(instance, FIELD_ITEMS_MAX)) in PRIMITIVES
        return is_value and instance is not None and not self._surroundings.has_object(instance)

    def is_client(self, record: Any, fields: Mapping[str, Any]) -> bool:
        """Return whether a record with these fields holds a resource, or belongs to the surroundings and can change there."""
        if not self._surroundings.resource_ids.isdisjoint(map(id, fields.values())):
            return True
        options = getattr(type(record), "__dataclass_params__", None)
        is_frozen = record.model_config.get("frozen") if options is None else options.frozen
        return not is_frozen and self._surroundings.has_object(record)
