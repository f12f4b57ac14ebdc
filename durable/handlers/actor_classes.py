"""Turns a class into a handler of its group, and defines the decorators for its methods."""

import dataclasses
import inspect
import re
from collections.abc import Callable
from dataclasses import replace
from typing import Any, Final

from trilogue.actors.protocol.errors import UsageError
from trilogue.actors.protocol.plain_numbers import plain_number
from trilogue.client.calls.interface import INTERFACE, ActorInterface, MethodInterface, static_advice
from trilogue.client.connection.queries import check_count
from trilogue.commits.calls.call_messages import check_name
from trilogue.durable.handlers.group import Group, Handler, is_async_function, is_context
from trilogue.durable.handlers.method_runner import ActorRunner
from trilogue.durable.retries import RetryPolicy
from trilogue.durable.states import check_state_class
from trilogue.values.type_hints.annotations import signature_of, written_hints
from trilogue.wire import CONCURRENCY_MAX

_READ_ONLY: Final = "__trilogue_read_only__"
_EXPOSED: Final = "__trilogue_exposed__"
_CALLER_SIGNALS: Final = "__trilogue_caller_signals__"
_SIGNAL_QUEUES: Final = "__trilogue_signal_queues__"
_RETRY: Final = "__trilogue_retry__"


def read_only[F: Callable[..., Any]](method: F) -> F:
    """Mark an actor's method as read-only. Its calls write nothing to the log, and see the effects of all completed calls.

    The calls run on the newest committed state, without waiting for the actor's running call. Changing the state raises
    `UsageError`, and so does any use of `ctx` other than `id`, `session`, `sender`, `now` and `resource`.
    """
    setattr(_function(method, "@read_only"), _READ_ONLY, True)
    return method


def exposed[F: Callable[..., Any]](method: F) -> F:
    """Let a gateway's members and tokens with rights call an actor's method, if they have rights for the actor's session.

    For any other method, a member gets 403, and such a token gets `Forbidden`. A method that overrides this one does not
    inherit the mark.
    """
    setattr(_function(method, "@exposed"), _EXPOSED, True)
    return method


def caller_may_signal[F: Callable[..., Any]](*names: str) -> Callable[[F], F]:
    """Let a gateway's member send these signals to its own call of the method: ``@caller_may_signal("answer", "tool:*")``.

    The names are shell globs. Any other signal, and any signal to another's call, needs the right to trim the actor's session.
    A method that overrides this one does not inherit the list.
    """
    return _listing_signals("@caller_may_signal", _CALLER_SIGNALS, names)


def signal_queue[F: Callable[..., Any]](*names: str) -> Callable[[F], F]:
    """Let each call of the method take any number of signals with these names, in order: ``@signal_queue("message")``.

    `Context.receive` may then repeat such a name, and returns its next signal, even a late or a repeated one. So use no queue
    for approvals. The names are shell globs. A method that overrides this one does not inherit the list.
    """
    return _listing_signals("@signal_queue", _SIGNAL_QUEUES, names)


def _listing_signals[F: Callable[..., Any]](decorator: str, attribute: str, names: tuple[str, ...]) -> Callable[[F], F]:
    if not names or any(map(callable, names)):
        raise UsageError(f'{decorator} needs the names of signals: write {decorator}("message")')
    names = tuple(check_name("signal", name) for name in names)

    def mark(method: F) -> F:
        setattr(_function(method, decorator), attribute, (*names, *getattr(method, attribute, ())))
        return method

    return mark


def retried[F: Callable[..., Any]](policy: RetryPolicy) -> Callable[[F], F]:
    """Give an actor's method its own retry policy, which also applies to awaited calls: ``@retried(RetryPolicy(attempts=5))``.

    An awaited call gets the error of its last attempt. The actor's later calls wait during the retries.
    """
    if not isinstance(policy, RetryPolicy):
        raise UsageError("@retried needs a policy: write @retried(RetryPolicy(attempts=5))")

    def mark(method: F) -> F:
        setattr(_function(method, "@retried"), _RETRY, policy)
        return method

    return mark


def add_actor_class(
    group: Group, cls: type, name: str | None, retry: RetryPolicy, concurrency: int | None, lend_permits: bool | None = None
) -> None:
    name = _check_class(cls, name, group)
    if not isinstance(retry, RetryPolicy):
        raise UsageError(f"retry={retry!r}: pass a RetryPolicy, such as RetryPolicy(attempts=5)")
    methods = {key: _method(cls, key, function) for key, function in _public_functions(cls).items()}
    if not methods:
        raise UsageError(f"{cls.__name__} has no public method, so nothing could call it{static_advice(cls, vars(cls))}")
    policies = {key: getattr(one.function, _RETRY) for key, one in methods.items() if hasattr(one.function, _RETRY)}
    interface = ActorInterface(cls, name, group.name, methods)
    concurrency = plain_number(concurrency)
    runner = ActorRunner(interface, retry, policies, concurrency, lend_permits)
    if lend_permits is not None and (concurrency is None or not isinstance(lend_permits, bool)):
        raise UsageError(f"lend_permits={lend_permits!r:.100}: give True or False, and only together with concurrency=")
    if concurrency is not None:
        check_count("concurrency", concurrency, 1, CONCURRENCY_MAX)
        if not runner.async_methods:
            advice = "write the methods that call the service as `async def`"
            raise UsageError(f"concurrency= caps only async methods, and {cls.__name__} has none: {advice}")
    function = runner.handle_async if runner.async_methods else runner.handle
    # The runner applies timeouts itself, because they differ between methods.
    group.put(Handler(f"{name}/*", cls, function, bool(runner.async_methods), replace(retry, timeout_s=None), runner))
    setattr(cls, INTERFACE, interface)


def _function(method: Any, decorator: str) -> Any:
    if not inspect.isfunction(method):
        raise UsageError(f"{decorator} applies to an ordinary method, not to {method!r:.100}")
    return method


def _check_class(cls: Any, name: str | None, group: Group) -> str:
    """Return the name that the class has in session names, or raise `UsageError`."""
    if not isinstance(cls, type):
        raise UsageError(f"@app.actor applies to a class, not to {cls!r:.100}; to set its name, write @app.actor(name=…)")
    own_fields = written_hints(cls).keys() and "__dataclass_fields__" not in vars(cls)
    if not hasattr(cls, "model_fields") and (not dataclasses.is_dataclass(cls) or own_fields):
        advice = "put @dataclass below @app.actor, and declare the state as fields with defaults"
        raise UsageError(f"{cls.__name__} must be a dataclass or a pydantic model: {advice}")
    if (known := vars(cls).get(INTERFACE)) is not None and known.group != group.name:
        raise UsageError(f"{cls.__name__} is already an actor class of the app {known.group}: a class belongs to one app")
    name = cls.__name__ if name is None else name
    if not isinstance(name, str) or not re.fullmatch(r"\w[\w.-]{0,63}", name):
        raise UsageError(f"{name!r} cannot name an actor class: use up to 64 letters, digits, '-', '_' and '.'")
    check_state_class(cls)
    return name


def _public_functions(cls: type) -> dict[str, Callable[..., Any]]:
    """Return the class's own and inherited public methods. pydantic's methods and hooks are left out."""
    members: dict[str, Any] = {}
    for base in reversed(cls.__mro__):
        if not base.__module__.startswith("pydantic."):
            members |= vars(base)
    hooks = getattr(cls, "__pydantic_decorators__", None)
    kinds = dataclasses.fields(hooks) if hooks else ()
    excluded = {"model_post_init", *(key for kind in kinds for key in getattr(hooks, kind.name))} if hooks else ()
    return {key: one for key, one in members.items() if inspect.isfunction(one) and key[0] != "_" and key not in excluded}


def _method(cls: type, name: str, function: Callable[..., Any]) -> MethodInterface:
    label, parameters = f"{cls.__name__}.{name}", [*signature_of(function).parameters.values()]
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise UsageError(f"{label} has a `yield`, but a call has one result: stream with ctx.send")
    if not parameters:
        raise UsageError(f"{label} has no `self` parameter")
    takes_context = _takes_context(cls, label, function, parameters)
    is_read_only, policy = hasattr(function, _READ_ONLY), getattr(function, _RETRY, None)
    if policy is not None and is_read_only:
        raise UsageError(f"{label} is read-only, so it is never retried: remove @retried")
    if policy is not None and policy.timeout_s is not None and not is_async_function(function):
        raise UsageError(f"{label} cannot be interrupted at timeout_s: write it as `async def`")
    method = MethodInterface(cls, name, function, takes_context, is_read_only)
    method.is_exposed = hasattr(function, _EXPOSED)
    method.signal_queues = getattr(function, _SIGNAL_QUEUES, ())
    method.caller_signals = getattr(function, _CALLER_SIGNALS, ())
    if method.caller_signals and is_read_only:
        raise UsageError(f"{label} is read-only, so no member can signal its calls: remove @caller_may_signal")
    return method


def _takes_context(cls: type, label: str, function: Callable[..., Any], parameters: list[inspect.Parameter]) -> bool:
    """Return whether a method's first parameter is its context. A context in another place is refused."""
    is_first = len(parameters) > 1 and parameters[1].kind is not inspect.Parameter.KEYWORD_ONLY
    if any(is_context(cls, function, one) for one in parameters[1 + is_first :]):
        raise UsageError(f"the context of {label} must be its first parameter after `self`")
    return is_first and is_context(cls, function, parameters[1]) is not False
