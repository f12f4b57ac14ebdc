"""References to durable actors. Their only attributes are the actor's methods, so no method name is reserved.

``actor.deposit`` and ``actor[Account.deposit]`` are the same method. Only the second form shows type checkers the signature.
"""

from collections.abc import Callable, Coroutine
from functools import lru_cache
from typing import Any, Concatenate, Final, overload

from trilogue.actors.protocol.errors import UsageError
from trilogue.client.calls.caller import Caller
from trilogue.client.calls.interface import ActorInterface, MethodInterface, interface_of
from trilogue.client.calls.methods import ActorMethod, RunInClient, SyncActorMethod
from trilogue.client.calls.one_way import OneWayMethod, OneWaySender
from trilogue.client.calls.unfinished import ClientExpressions
from trilogue.commits.calls.call_messages import ActorId, session_of

CACHED_CLASSES_MAX: Final = 4_096


class _UnknownMethod(UsageError, AttributeError):
    """The actor's class has no such public method."""


class _Reference:
    __slots__ = ("_interface", "_session")
    _interface: ActorInterface
    _session: str

    def _named(self, name: str) -> MethodInterface:
        if name.startswith("_"):
            raise _UnknownMethod(f"{name!r} is private: only an actor's public methods can be called")
        try:
            return self._interface.method(name)
        except UsageError as error:
            raise _UnknownMethod(str(error)) from None

    def __dir__(self) -> list[str]:
        return [*self._interface.methods]

    def __repr__(self) -> str:
        return f"<actor {self._session!r}>"

    def __reduce__(self) -> str:
        raise UsageError(f"{self!r} belongs to its client: pass the actor's id, and call client.actor(…) in the other process")


class ActorRef[A](_Reference):
    """A durable actor, as `Client.actor` returns it. Each public method of the actor's class is an `ActorMethod`."""

    __slots__ = ("_caller", "_expressions")
    _caller: Callable[[], Caller]
    _expressions: ClientExpressions

    def __getattr__(self, name: str) -> ActorMethod[..., Any]:
        method = self._interface.methods.get(name) or self._named(name)
        return ActorMethod(self._caller, self._expressions, self._interface.group, self._session, method)

    @overload  # `C` matches a `Context` parameter, which callers do not pass.
    def __getitem__[C: OneWaySender, **P, R](
        self, method: Callable[Concatenate[A, C, P], Coroutine[Any, Any, R]]
    ) -> ActorMethod[P, R]: ...

    @overload
    def __getitem__[C: OneWaySender, **P, R](self, method: Callable[Concatenate[A, C, P], R]) -> ActorMethod[P, R]: ...

    @overload
    def __getitem__[**P, R](self, method: Callable[Concatenate[A, P], Coroutine[Any, Any, R]]) -> ActorMethod[P, R]: ...

    @overload
    def __getitem__[**P, R](self, method: Callable[Concatenate[A, P], R]) -> ActorMethod[P, R]: ...

    def __getitem__(self, method: Any) -> ActorMethod[..., Any]:
        """Return a method with its signature: ``await account[Account.deposit](amount)``."""
        return self.__getattr__(self._interface.method(method).name)


def new_reference[A](
    caller: Callable[[], Caller], expressions: ClientExpressions, cls: type[A], actor_id: ActorId
) -> ActorRef[A]:
    """Return a reference whose methods are properties. Python creates an exception each time that it needs `__getattr__`."""
    interface = interface_of(cls)
    reference = object.__new__(_reference_class(interface))
    reference._caller = caller
    reference._expressions = expressions
    reference._interface = interface
    reference._session = session_of(interface.name, actor_id)
    return reference


@lru_cache(CACHED_CLASSES_MAX)
def _reference_class(interface: ActorInterface) -> type[ActorRef[Any]]:
    def property_of(method: MethodInterface) -> property:
        return property(lambda self: ActorMethod(self._caller, self._expressions, interface.group, self._session, method))

    properties = {name: property_of(method) for name, method in interface.methods.items()}
    return type(ActorRef.__name__, (ActorRef,), {"__slots__": (), **properties})


class SyncActorRef[A](_Reference):
    """A durable actor, as `SyncClient.actor` returns it. Each public method of the actor's class is a `SyncActorMethod`."""

    __slots__ = ("_async", "_run")

    def __init__(self, run: RunInClient, actor: ActorRef[A]) -> None:
        self._run = run
        self._async = actor
        self._interface = actor._interface
        self._session = actor._session

    def __getattr__(self, name: str) -> SyncActorMethod[..., Any]:
        name = self._named(name).name
        return SyncActorMethod(self._run, self._async.__getattr__(name))

    @overload
    def __getitem__[C: OneWaySender, **P, R](
        self, method: Callable[Concatenate[A, C, P], Coroutine[Any, Any, R]]
    ) -> SyncActorMethod[P, R]: ...

    @overload
    def __getitem__[C: OneWaySender, **P, R](self, method: Callable[Concatenate[A, C, P], R]) -> SyncActorMethod[P, R]: ...

    @overload
    def __getitem__[**P, R](self, method: Callable[Concatenate[A, P], Coroutine[Any, Any, R]]) -> SyncActorMethod[P, R]: ...

    @overload
    def __getitem__[**P, R](self, method: Callable[Concatenate[A, P], R]) -> SyncActorMethod[P, R]: ...

    def __getitem__(self, method: Any) -> SyncActorMethod[..., Any]:
        """Return a method with its signature: ``account[Account.deposit](amount)``."""
        return self.__getattr__(self._interface.method(method).name)


class OneWayRef[A](_Reference):
    """A durable actor, as `Context.actor` returns it. Each public method of the actor's class is a `OneWayMethod`."""

    __slots__ = ("_sender",)

    def __init__(self, sender: OneWaySender, cls: type[A], actor_id: ActorId) -> None:
        self._sender = sender
        self._interface = interface_of(cls)
        self._session = session_of(self._interface.name, actor_id)

    def __getattr__(self, name: str) -> OneWayMethod[..., Any]:
        method = self._named(name)
        return OneWayMethod(self._sender, self._interface.group, self._session, method)

    @overload
    def __getitem__[C: OneWaySender, **P, R](
        self, method: Callable[Concatenate[A, C, P], Coroutine[Any, Any, R]]
    ) -> OneWayMethod[P, R]: ...

    @overload
    def __getitem__[C: OneWaySender, **P, R](self, method: Callable[Concatenate[A, C, P], R]) -> OneWayMethod[P, R]: ...

    @overload
    def __getitem__[**P, R](self, method: Callable[Concatenate[A, P], Coroutine[Any, Any, R]]) -> OneWayMethod[P, R]: ...

    @overload
    def __getitem__[**P, R](self, method: Callable[Concatenate[A, P], R]) -> OneWayMethod[P, R]: ...

    def __getitem__(self, method: Any) -> OneWayMethod[..., Any]:
        """Return a method with its signature: ``ctx.actor(Account, to)[Account.deposit](amount)``."""
        return self.__getattr__(self._interface.method(method).name)
