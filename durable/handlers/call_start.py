"""Keeps what a call has seen at its start equal in all its attempts: a new actor's defaults, and the arguments.

The journal gets a `CallStart` with the call's first request. What may differ in each attempt is serialized before the method
runs, because the method may change it. Everything else is added only with that request, so other calls pay nothing for it.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from typing import Any, Final, NamedTuple

from trilogue.actors.protocol.errors import InvalidArguments, UsageError
from trilogue.client.calls.interface import MethodInterface
from trilogue.commits.calls.call_messages import CallMessage

METHODS_CACHED_MAX: Final = 4_096


class CallStart(NamedTuple):
    """What all attempts at a call share."""

    state: bytes = b""  # Set only if no commit had a state.
    arguments: Mapping[str, bytes] = {}  # Those that the message alone does not determine (`Parameter.dump_seen`).
    afresh_us: int = 0  # When an operator last let the call start afresh (``continued_journals``).
    stamp_us: int = 0  # `RunningCall.stamp_us`.
    cause: int = 0  # This and `salt` are as in ``keys``.
    salt: int = 0
    has_used_cause: bool = False  # True once the method has read a key or drawn a value that derives from its cause.

    def stored(self) -> Sequence[Any]:
        """Return the value of its journal entry.

        If the cause is used, the arguments move to the end. A worker that knows no causes then parks the call, which it would
        otherwise continue under another key.
        """
        state, arguments, afresh_us, stamp_us, cause, salt, has_used_cause = self
        if has_used_cause:
            return state, None, afresh_us, stamp_us, cause, salt, arguments
        return self[:6] if cause or salt else self[:4]


def start_of(stored: Sequence[Any]) -> CallStart:
    """Decode `CallStart.stored`, ignoring items from later versions."""
    start = CallStart(*stored[:6])
    return start._replace(arguments=stored[6], has_used_cause=True) if stored[1] is None else start


NO_START: Final = CallStart()


def with_varying_arguments(
    start: CallStart, method: MethodInterface, call: CallMessage, values: Mapping[str, Any]
) -> CallStart:
    """Add the decoded `values` that have come from a validator or a factory."""
    for name, always_varies in varying_parameters(method, call.is_json):
        parameter = method.values[name]
        if name not in values or (name in start.arguments and parameter.has_seen_types(start.arguments[name])):
            continue
        if always_varies or name not in call.arguments or parameter.has_drawn(values[name], call.arguments[name]):
            start = _with_argument(start, name, parameter.dump_seen(values[name]))
    return start


def with_defaults(start: CallStart, method: MethodInterface, call: CallMessage) -> CallStart:
    """Add the constant defaults of the omitted arguments, which a deploy or another process may compute differently."""
    for name, parameter in method.values.items():
        if name not in call.arguments and name not in start.arguments:
            start = _with_argument(start, name, parameter.dump_constant_default())
    return start


def restored_arguments(start: CallStart, method: MethodInterface, call: CallMessage) -> dict[str, Any]:
    """Return the arguments of a call that has begun before. Raises `InvalidArguments` only if their types no longer fit."""
    known, others = {}, {}
    for name in start.arguments.keys() & method.values.keys():
        with suppress(UsageError):
            known[name] = method.values[name].load_seen(start.arguments[name])
    for name, encoded in call.arguments.items():
        if name not in method.values:
            others[name] = encoded
        elif name not in known:
            try:
                known[name] = method.values[name].load_accepted(encoded)
            except UsageError as error:
                raise InvalidArguments(f"{method.label}: {error}") from None
    return method.decode(others, call.is_json, known)


def _with_argument(start: CallStart, name: str, seen: bytes | None) -> CallStart:
    return start if seen is None else start._replace(arguments={**start.arguments, name: seen})


@lru_cache(METHODS_CACHED_MAX)
def varying_parameters(method: MethodInterface, is_json: bool) -> list[tuple[str, bool]]:
    """Return the parameters whose values may vary, each with whether they do so even if the message has all their parts."""
    found = [(name, one, one.may_vary(is_plain_data=is_json)) for name, one in method.values.items()]
    return [(name, always) for name, one, always in found if always or one.has_computed_default or one.has_factories]
