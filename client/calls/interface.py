"""What callers and workers both know about an actor class: its methods, and how their arguments and results are encoded."""

import inspect
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from functools import cached_property
from typing import TYPE_CHECKING, Any, Final

from trilogue.actors.protocol.errors import InvalidArguments, UsageError
from trilogue.actors.protocol.globs import matcher
from trilogue.commits.calls.call_messages import Arguments, CallMessage
from trilogue.commits.calls.outcomes import JSON, VALUE, error_of_failure, failure_in, unsent_call
from trilogue.values.class_changes.names import without_names
from trilogue.values.large.size_bounds import FarTooLarge
from trilogue.values.type_hints.annotations import UNRESOLVED, adopt_hints, is_importable, method_hints, signature_of

if TYPE_CHECKING:
    from trilogue.values.methods.parameters import Parameter
    from trilogue.values.methods.typed_value import TypedValue

INTERFACE: Final = "__trilogue_actor__"
_CODECS: Final = ("values", "result", "_counts")
_Kind = inspect.Parameter


class MethodInterface:
    """One public method of an actor class. `signature` has the parameters that callers pass, without `self` and `ctx`."""

    is_exposed = False  # Whether restricted callers may call it.
    caller_signals: tuple[str, ...] = ()  # Globs of the signals that a gateway's member may send to its own call.
    signal_queues: tuple[str, ...] = ()  # Globs of the names under which its calls take any number of signals.

    def __init__(self, cls: type, name: str, function: Callable[..., Any], takes_context: bool, is_read_only: bool) -> None:
        """Raises `UsageError` if the method has a parameter that cannot be passed by name."""
        self.cls = cls
        self.name = name
        self.function = function
        self.label = f"{cls.__name__}.{name}"
        self.takes_context = takes_context
        self.is_read_only = is_read_only
        parameters = [*signature_of(function).parameters.values()][1 + takes_context :]
        for one in parameters:
            if one.kind not in (_Kind.POSITIONAL_OR_KEYWORD, _Kind.KEYWORD_ONLY):
                advice = "name each parameter, or start the method's name with an underscore to keep it private"
                raise UsageError(f"the parameter `{one}` of {self.label} cannot be passed by name: {advice}")
        self.signature = inspect.Signature(parameters)
        self._positional = [one.name for one in parameters if one.kind is _Kind.POSITIONAL_OR_KEYWORD]

    def __getstate__(self) -> dict[str, Any]:
        """Resolve the hints first: a function that is pickled by value loses the global names that appear only in its hints."""
        state = {name: value for name, value in vars(self).items() if name not in _CODECS}
        return {**state, "hints": self.hints}

    def queues(self, name: str) -> bool:
        return bool(matcher(self.signal_queues)(name))

    @cached_property
    def hints(self) -> dict[str, Any]:
        """The hints of the parameters and of "return". They are resolved on first use, so they may name later classes."""
        try:
            return method_hints(self.cls, self.function, (*self.signature.parameters, "return"))
        except UNRESOLVED as error:
            advice = "define or import its types at the top level of the module, and not under TYPE_CHECKING"
            raise UsageError(f"a type hint of {self.label} cannot be resolved ({error}): {advice}") from None

    @cached_property
    def values(self) -> dict[str, Parameter]:
        from trilogue.values.methods.parameters import Parameter  # This module imports pydantic, which is slow to load.

        package = self.cls.__module__.partition(".")[0]
        return {name: Parameter(self.hints.get(name, Any), one, package) for name, one in self.signature.parameters.items()}

    @cached_property
    def result(self) -> TypedValue:
        from trilogue.values.methods.typed_value import TypedValue

        return TypedValue(self.hints.get("return", Any), f"the result of {self.label}")

    @property
    def required(self) -> list[str]:
        return [name for name, one in self.values.items() if one.is_required]

    @cached_property
    def _counts(self) -> Container[int]:
        """The numbers of positional arguments with which a call needs no further check against the signature."""
        required = {*self.required}
        return {count for count in range(len(self._positional) + 1) if required <= {*self._positional[:count]}}

    def encode(
        self, positional: Sequence[Any], named: Mapping[str, Any], too_large: Callable[[int], Exception] = FarTooLarge
    ) -> dict[str, bytes]:
        """Encode the arguments in order. Raises `InvalidArguments`, or `too_large` of a size that is far above the limit."""
        values = self.values
        if named or len(positional) not in self._counts:
            bound = self._bind(positional, named).items()
        else:
            bound = zip(self._positional, positional)  # type: ignore[assignment]  # noqa: B905  # A keyword triples its time.
        encoded = {}
        try:
            for name, value in bound:
                encoded[name] = values[name].dump(value)
            return encoded
        except FarTooLarge as error:
            raise too_large(error.size_bytes) from None
        except UsageError as error:
            raise unsent_call(f"{self.label}: {error}") from None

    def _bind(self, positional: Sequence[Any], named: Mapping[str, Any]) -> Mapping[str, Any]:
        try:
            bound = self.signature.bind_partial(*positional, **named).arguments
            if missing := [name for name in self.required if name not in bound]:
                raise TypeError(f"missing a required argument: {missing[0]!r}")
        except TypeError as error:
            options = sorted(named.keys() & {"key", "timeout_s", "reply_to", "on_error"} - self.values.keys())
            advice = f"; write {self.name}.options({options[0]}=…)(…)" if options else ""
            raise unsent_call(f"{self.label}({', '.join(self.values)}): {error}{advice}") from None
        return bound

    def decode(self, arguments: Arguments, is_json: bool, known: dict[str, Any] | None = None) -> dict[str, Any]:
        """Decode and validate stored arguments, beside those `known`, and add `Field` defaults. Raises `InvalidArguments`."""
        values, decoded = self.values, known or {}
        for name, encoded in arguments.items():
            if name not in values or type(encoded) is not (str if is_json else bytes):
                raise InvalidArguments(f"{self.label}({', '.join(values)}) got an unexpected argument {name!r:.100}")
            try:
                decoded[name] = values[name].load_json(encoded) if isinstance(encoded, str) else values[name].load(encoded)
            except UsageError as error:
                raise InvalidArguments(f"{self.label}: {error}") from None
        if len(decoded) < len(values):
            self._add_defaults(decoded)
        return decoded

    def _add_defaults(self, decoded: dict[str, Any]) -> None:
        for name, parameter in self.values.items():
            if name in decoded:
                continue
            if parameter.is_required:
                raise InvalidArguments(f"{self.label}({', '.join(self.values)}) is missing the argument {name!r}")
            if parameter.field is not None:
                try:
                    decoded[name] = parameter.default(decoded)
                except UsageError as error:
                    raise InvalidArguments(f"{self.label}: {error}") from None

    def has_equal_arguments(self, first: CallMessage, second: CallMessage) -> bool:
        """Compare the values of two calls, whatever their encodings. An omitted argument counts as its default."""
        from trilogue.values.comparing.equality import are_equal

        defaults = {name: one.default for name, one in self.signature.parameters.items()}
        # Equal encodings need no comparison, which a default or a validator that reads a clock would fail.
        names = [name for name in defaults if not _is_same_encoding(first.arguments.get(name), second.arguments.get(name))]
        try:
            ours, theirs = (defaults | self.decode(call.arguments, call.is_json) for call in (first, second))
            return all(are_equal(ours[name], theirs[name]) for name in names)
        except Exception:  # The user's validators and `__eq__` may raise anything.
            return False

    def outcome_of(self, value: Any, is_json: bool) -> bytes:
        """Encode a return value. Raises `UsageError` if it does not match the method's type hint."""
        packed = self.result.dump(value)
        return JSON + self.result.show_json(self.result.load(packed)) if is_json else VALUE + packed

    def reply_of(self, value: Any) -> bytes:
        """Encode a result for a `reply_to` method, with its types, since that method's hint is unknown. Raises `UsageError`."""
        return self.result.dump_untyped(value)

    def value_of(self, outcome: bytes) -> Any:
        """Return the value of an outcome, or raise its `CallFailed`."""
        if outcome[:1] == VALUE:
            return self.result.load(outcome[1:])
        if (failure := failure_in(outcome)) is not None:
            raise error_of_failure(failure)
        return self.result.restore_json(outcome[1:].decode())


class ActorInterface:
    def __init__(self, cls: type, name: str, group: str, methods: Mapping[str, MethodInterface]) -> None:
        self.cls = cls
        self.name = name
        self.group = group
        self.methods = methods

    def __getstate__(self) -> dict[str, Any]:
        from trilogue.values.type_hints.models import hints_to_carry

        return {**vars(self), "carried_hints": hints_to_carry(self.cls, self.hints)}

    def __setstate__(self, state: dict[str, Any]) -> None:
        adopt_hints(state.pop("carried_hints", {}))
        vars(self).update(state)

    @property
    def hints(self) -> list[Any]:
        return [hint for method in self.methods.values() for hint in method.hints.values()]

    def method(self, wanted: object) -> MethodInterface:
        found = self.methods.get(wanted) if isinstance(wanted, str) else self._method_of(wanted)
        if found is None:
            what = repr(wanted) if isinstance(wanted, str) else getattr(wanted, "__qualname__", repr(wanted))
            advice = static_advice(self.cls, [str(getattr(wanted, "__name__", wanted))])
            raise UsageError(f"{self.name} has no public method {what:.100}: its methods are {', '.join(self.methods)}{advice}")
        return found

    def _method_of(self, wanted: object) -> MethodInterface | None:
        """Find a method by identity. A test may have replaced it with a mock, which has another name or none."""
        function = getattr(wanted, "__func__", wanted)
        for name in (getattr(wanted, "__name__", ""), *self.methods):
            found = self.methods.get(name)
            if found and (
                found.function is function or any(vars(one).get(name, found) is function for one in self.cls.__mro__)
            ):
                return found
        return None


def _is_same_encoding(one: bytes | str | None, other: bytes | str | None) -> bool:
    """Whether two arguments have equal bytes, apart from the names that only one release has written."""
    if isinstance(one, bytes) and isinstance(other, bytes):
        return one == other or without_names(one) == other or one == without_names(other)
    return one == other


def static_advice(cls: type, names: Iterable[str]) -> str:
    """Return the end of an error's text if one of these names is a public static method or class method, or else nothing."""
    for name in names:
        if not name.startswith("_") and isinstance(one := inspect.getattr_static(cls, name, None), staticmethod | classmethod):
            return f"; `{name}` is a @{type(one).__name__}, but only a method that takes `self` can be called"
    return ""


def interface_of(cls: object) -> ActorInterface:
    """Return the interface of an actor class. Raises `UsageError` if the class itself was not decorated."""
    found: ActorInterface | None = getattr(cls, INTERFACE, None)
    if found is None or not (found.cls is cls or _has_replaced(found.cls, cls)):
        what = cls.__name__ if isinstance(cls, type) else repr(cls)
        raise UsageError(f"{what:.100} is not an actor class: pass a class that has @app.actor as its topmost decorator")
    return found


def _has_replaced(new: type, old: object) -> bool:
    """Whether a reload has replaced the class. IPython's `%autoreload` gives the old class the attributes of the new one."""
    return isinstance(old, type) and INTERFACE in vars(old) and old.__qualname__ == new.__qualname__ and is_importable(new)
