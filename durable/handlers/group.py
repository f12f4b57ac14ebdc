"""A group of handlers, and which of them handles a session.

A method's `Context` parameter is recognized by the identity of that class, not by its name.
"""

import builtins
import inspect
import sys
import typing
from collections.abc import Awaitable, Callable, Iterator
from datetime import datetime
from typing import Annotated, Any, Final, Literal, NamedTuple, get_args, get_origin

from trilogue.actors.protocol.errors import UsageError
from trilogue.actors.protocol.globs import covers, matches
from trilogue.client.calls.interface import MethodInterface
from trilogue.client.connection.queries import check_count
from trilogue.commits.commit import check_group
from trilogue.durable.handlers.context import Context
from trilogue.durable.handlers.event import Event
from trilogue.durable.handlers.resources import SetUp, check_set_up
from trilogue.durable.handlers.running_call import MethodRunner
from trilogue.durable.retries import DEFAULT_RETRY, RetryPolicy
from trilogue.durable.states import check_state_class
from trilogue.values.class_changes.classes import is_own_package, note_handler_in
from trilogue.values.type_hints.annotations import adopt_hints, check_resolved, is_alias, signature_of
from trilogue.wire import CONCURRENCY_MAX

_DEPTH_MAX: Final = 8
Function = Callable[[Event, Context], Awaitable[None] | None]


def is_context(cls: type, function: Callable[..., Any], parameter: inspect.Parameter) -> bool | None:
    """Whether a parameter is declared as `Context`, or is named `ctx` and has no other type.

    Return None if only its name or its hint's name suggests it, because the hint cannot be resolved yet, or only by type
    checkers.
    """
    hint = parameter.annotation
    if hint is inspect.Parameter.empty or hint is Any:
        return parameter.name == "ctx"
    is_named = isinstance(hint, str) and hint.strip("'\"").rpartition(".")[2] == Context.__name__
    try:
        members = [one for one in _members(hint, _Names(cls, function), 0) if one not in (None, type(None))]
    except Exception:  # Evaluating a hint may raise anything. If the parameter is an argument, the worker reports that.
        return None if is_named else False
    if len(members) != 1:
        return False
    if isinstance(member := members[0], _Unresolved):
        return None if member.__name__ == Context.__name__ or parameter.name == "ctx" else False
    if isinstance(member, type) and Context in member.__mro__:
        return True
    return is_named and not _is_value_class(member)  # It is a stand-in for type checkers, such as a protocol.


def check_context(method: MethodInterface) -> None:
    """Raise `UsageError` if the hint of a method's context has turned out to be a class of the user's own."""
    if method.takes_context:
        _, first, *_ = signature_of(method.function).parameters.values()
        if is_context(method.cls, method.function, first) is False and _resolves(method, first.annotation):
            advice = f"define its class above {method.cls.__name__}"
            raise UsageError(f"`{first.name}` of {method.label} was taken for the context, but is an argument: {advice}")


def _resolves(method: MethodInterface, hint: Any) -> bool:
    """A method that has arrived by value lacks the names that only its hints use."""
    try:
        return not any(isinstance(one, _Unresolved) for one in _members(hint, _Names(method.cls, method.function), 0))
    except Exception:
        return False


def _is_value_class(member: Any) -> bool:
    """Whether a caller could pass a value of this type."""
    from trilogue.values.type_hints.hints import Hint, has_own_schema  # It imports pydantic, which is slow to load.

    hint = Hint(member)
    return bool(hint.options) and (not hint.is_open or any(has_own_schema(one.cls) for one in hint.options))


class _Unresolved(type):
    """Its instances stand for names that do not exist at run time, and have the same names."""

    def __getattr__(cls, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        return _Unresolved(name, (), {})


class _Names(dict[str, Any]):
    """The names that a method's hints may use."""

    def __init__(self, cls: type, function: Callable[..., Any]) -> None:
        classes = {name: one for name, one in vars(cls).items() if isinstance(one, type) or is_alias(one)}
        super().__init__(vars(builtins) | inspect.unwrap(function).__globals__ | classes)

    def __missing__(self, name: str) -> Any:
        return getattr(typing, name) if name in ("Annotated", "Optional", "Union") else _Unresolved(name, (), {})


def _members(hint: Any, names: _Names, depth: int) -> Iterator[Any]:
    """Yield the members of a union, without their aliases and metadata."""
    if depth > _DEPTH_MAX:
        yield Any
    elif isinstance(hint, str | typing.ForwardRef):
        text = hint if isinstance(hint, str) else hint.__forward_arg__
        yield from _members(eval(text, {}, names), names, depth + 1)  # noqa: S307  # As `typing.get_type_hints` does.
    elif get_origin(hint) in (Annotated, typing.Union):
        for one in get_args(hint)[: 1 if get_origin(hint) is Annotated else None]:
            yield from _members(one, names, depth + 1)
    elif isinstance(hint, typing.NewType):
        yield from _members(hint.__supertype__, names, depth + 1)
    elif is_alias(hint):
        yield from _members(hint.__value__, names, depth + 1)
    else:
        yield hint


class Handler(NamedTuple):
    """A handler function with its session pattern, state class and retry policy. Only an actor class has a `runner`."""

    pattern: str
    state: type
    function: Function
    is_async: bool
    retry: RetryPolicy = DEFAULT_RETRY
    runner: MethodRunner | None = None
    concurrency: int | None = None  # The cap on its calls and threads. An actor class has its cap in the `runner`.

    @property
    def definition(self) -> Any:
        """The actor class, or the function behind a partial or a bound method, or else the class of a callable object."""
        if self.runner is not None:
            return self.state
        function = getattr(self.function, "func", self.function)
        return function if inspect.isfunction(function := getattr(function, "__func__", function)) else type(function)

    @property
    def module(self) -> str:
        return str(self.definition.__module__)


class Group:
    begin: Literal["first", "now"] | datetime | None = None  # As in `App`.
    backfill: tuple[str, ...] = ()  # As in `App`.
    retired: tuple[str, ...] = ()  # The names of its former actor classes.
    resources: tuple[SetUp, ...] = ()

    def __init__(self, name: str) -> None:
        self.name = check_group(name)
        self.handlers: list[Handler] = []

    def __getstate__(self) -> dict[str, Any]:
        from trilogue.values.type_hints.models import hints_to_carry  # It imports pydantic, which is slow to load.

        return {**vars(self), "carried_hints": [hints_to_carry(one.state, ()) for one in self.handlers if one.runner is None]}

    def __setstate__(self, state: dict[str, Any]) -> None:
        for carried in state.pop("carried_hints", ()):
            adopt_hints(carried)
        vars(self).update(state)

    def snapshot(self) -> Group:
        copy = Group(self.name)
        vars(copy).update(vars(self), handlers=[*self.handlers])
        return copy

    def declared_classes(self) -> list[type]:
        from trilogue.values.type_hints.models import declared_classes

        hints = [hint for one in self.handlers if one.runner is not None for hint in one.runner.interface.hints]
        return declared_classes([*(one.state for one in self.handlers), *hints])

    def add(
        self, pattern: str, state: type, function: Function, retry: RetryPolicy = DEFAULT_RETRY, concurrency: int | None = None
    ) -> None:
        """Add a handler, like `put`. Raises `UsageError` if its state cannot be stored."""
        if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
            raise UsageError(f"the handler of {pattern!r} has a `yield`, and so would never run: use ctx.send")
        check_state_class(state)
        is_async = is_async_function(function)
        if not isinstance(retry, RetryPolicy):
            raise UsageError(f"retry={retry!r}: pass a RetryPolicy, such as RetryPolicy(attempts=5)")
        if retry.timeout_s is not None and not is_async:
            raise UsageError(f"the handler of {pattern!r} cannot be interrupted at timeout_s: write it as `async def`")
        if concurrency is not None:
            concurrency = check_count("concurrency", concurrency, 1, CONCURRENCY_MAX)
            if not is_async:
                advice = "write it as `async def`, and do its slow work in ctx.once"
                raise UsageError(f"concurrency= caps only async handlers, and that of {pattern!r} is not: {advice}")
        self.put(Handler(pattern, state, function, is_async, retry, None, concurrency))

    def put(self, handler: Handler) -> None:
        """Add a validated handler, or replace its earlier definition. Raises `UsageError` if one would never be called."""
        note_handler_in(handler.module)
        if (mistake := self._unreachable(handler)) is not None:
            raise UsageError(mistake)
        by_pattern = {one.pattern: one for one in (*self.handlers, handler)}
        self.handlers = [*by_pattern.values()]

    def add_resource(self, set_up: SetUp) -> None:
        """Add a resource, replacing an earlier definition of it. Raises `UsageError`."""
        check_set_up(set_up)
        self.resources = (*(one for one in self.resources if not _is_redefinition(one, set_up)), set_up)

    def prepare(self) -> None:
        """Build the codecs of the actors' methods now, so that no call is delayed.

        Raises `UsageError` for an invalid type hint.
        """
        for handler in self.handlers:
            check_state_class(handler.state, is_final=True)
            if handler.runner is not None:
                for method in handler.runner.interface.methods.values():
                    check_context(method)
                handler.runner.prepare()
        if any(one.runner is not None or one.state is not dict for one in self.handlers):
            for cls in self.declared_classes():
                if is_own_package(getattr(sys.modules.get(cls.__module__), "__package__", None)):
                    check_resolved(cls)

    def _unreachable(self, new: Handler) -> str | None:
        """Describe the mistake if adding this handler would make any handler unreachable."""
        pattern = new.pattern
        for one in self.handlers:
            if one.pattern == pattern:
                if _label(one) == _label(new) if new.runner else _is_redefinition(one.function, new.function):
                    return None
                return f"two handlers have the pattern {pattern!r}, {_label(one)} and {_label(new)}: only one can be called"
            if covers(one.pattern, pattern):
                return f"the handler of {pattern!r} would never be called, because {one.pattern!r} matches first: swap the two"
        return None

    @property
    def patterns(self) -> list[str]:
        return [one.pattern for one in self.handlers]

    def handler_of(self, session: str) -> Handler | None:
        for one in self.handlers:
            if matches(session, one.pattern):
                return one
        return None


def is_async_function(function: Callable[..., Any]) -> bool:
    """Return whether calling the function or callable object returns a coroutine, even through a decorator."""
    return any(map(inspect.iscoroutinefunction, (function, inspect.unwrap(function), type(function).__call__)))


def _label(handler: Handler) -> str:
    if handler.runner is not None:
        return f"{handler.state.__module__}.{handler.state.__qualname__}"
    return getattr(handler.function, "__name__", type(handler.function).__name__)


def _is_redefinition(old: Callable[..., Any], new: Callable[..., Any]) -> bool:
    """Whether `new` is `old`, or redefines `old` because a notebook cell or a module was executed again."""
    first, second = (getattr(inspect.unwrap(one), "__code__", None) for one in (old, new))
    if old == new or first is None or second is None or first is second:
        return old == new
    is_elsewhere_in_file = first.co_filename == second.co_filename and first.co_firstlineno != second.co_firstlineno
    return first.co_qualname == second.co_qualname and not is_elsewhere_in_file
