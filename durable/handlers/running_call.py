"""The interfaces between the code of this package and the worker that runs it (``workers.calls.handler_call``).

What a call has seen at its start is equal in all its attempts: a new actor's defaults, and the arguments. The journal gets that
`CallStart` with the call's first request. What may differ in each attempt is serialized before the method runs, because the
method may change it. Everything else is added only with that request, so other calls pay nothing for it.
"""

from collections.abc import Awaitable, Mapping, Sequence
from contextlib import suppress
from enum import Enum, auto
from functools import lru_cache
from types import CodeType
from typing import Any, Final, NamedTuple, Protocol

from trilogue.actors.protocol.errors import InvalidArguments, UsageError
from trilogue.actors.protocol.format.handler_sessions import Results
from trilogue.actors.protocol.format.headers import Content
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.messages import Message
from trilogue.client.calls.interface import ActorInterface, MethodInterface
from trilogue.client.calls.one_way import HandleRequests
from trilogue.client.calls.unfinished import Expressions
from trilogue.commits.calls.call_messages import Arguments, CallMessage, Party, StoredEvent
from trilogue.commits.calls.continuations import Continuation
from trilogue.commits.calls.schedule_rules import PastRuns
from trilogue.commits.commit import Parked
from trilogue.durable.handlers.emitting import Emitter
from trilogue.durable.handlers.event import Event
from trilogue.durable.handlers.resources import Resources
from trilogue.durable.handlers.timer_table import TimerTable
from trilogue.durable.replay.branches import Branch
from trilogue.durable.replay.call_values import CallValues
from trilogue.durable.replay.children.awaited_calls import AwaitedCalls
from trilogue.durable.replay.loop_hooks import Scope
from trilogue.durable.replay.once import Steps
from trilogue.durable.replay.waits import WaitRunner
from trilogue.durable.retries import RetryPolicy
from trilogue.values.collections.references import State

METHODS_CACHED_MAX: Final = 4_096


class CallStart(NamedTuple):
    """What all attempts at a call share."""

    state: bytes = b""  # Set only if no commit had a state.
    arguments: Mapping[str, bytes] = {}  # Those that the message alone does not determine (`Parameter.dump_seen`).
    afresh_us: int = 0  # When an operator last let the call start afresh (``replay.continuing``).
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


class UnreadablePart(Enum):
    """What the worker could not read, so that the handler has not run."""

    STATE = auto()
    CALL = auto()
    NEWER_CALL = auto()  # It names a method, a parameter or a type that this code lacks.


class FailureAnswer(NamedTuple):
    results: Results
    sends: Sequence[tuple[str, Content]]


class MethodRunner(Protocol):
    """The extra operations that a worker needs for an actor class. ``method_runner`` implements and documents them."""

    interface: ActorInterface
    concurrency: int | None
    lend_permits: bool | None

    @property
    def simple_methods(self) -> Mapping[str, MethodInterface]: ...
    def prepare(self) -> None: ...
    def run_simple(self, actor: object, method: MethodInterface, call: CallMessage, arguments: dict[str, Any]) -> bytes: ...
    def may_wait(self, body: bytes) -> bool: ...
    def with_defaults(self, start: CallStart, call: CallMessage, loaded: Sequence[str]) -> CallStart: ...
    def schedule_own(self, running: RunningCall, call: CallMessage) -> None: ...
    def cancels(self, message: StoredEvent, timer: str) -> bool: ...
    def sender_of(self, event: StoredEvent) -> str: ...
    def may_park(self, event: StoredEvent) -> bool: ...
    def has_own_policy(self, event: StoredEvent) -> bool: ...
    def retry_of(self, event: StoredEvent, *, is_stalled: bool = False) -> RetryPolicy: ...
    def answer_failure(
        self, session: str, event: StoredEvent, failure: Parked, error: BaseException | None
    ) -> FailureAnswer | None: ...
    def error_replies(self, event: StoredEvent, outcome: bytes) -> list[tuple[str, Content]]: ...
    async def read(self, session: str, state: State, body: bytes, resources: Resources, caller: Party) -> bytes: ...


class RunningCall(Protocol):
    """One call of a handler, as its `Context` and an actor's `MethodRunner` see it."""

    session: str
    own_sender: str  # The sender name of the handler's messages.
    runner: MethodRunner | None  # None for a plain handler.
    is_async: bool
    has_read_step_key: bool  # False spares the steps a search of their arguments.
    has_former_names: bool  # False spares the steps a look-up of their names.
    limits: Limits
    event: Event  # The current event.
    message: CallMessage | None  # Its decoded body, once the `runner` has found that to be a call.
    sender_id: str  # The current event's sender id, if the event is a message.
    origin: Continuation | None  # Set if the event continues a failed call. It is then the only event.
    cursor: int  # The last handled seq.
    is_answered: bool  # True if a failure of the current event is reported to its caller.
    unreadable: UnreadablePart | None
    is_refused: bool  # True if the current event is a restricted caller's, and was refused before its method began.
    chain: Sequence[str]  # The actors that wait for the current event, first caller first.
    stored_steps: Mapping[str, bytes]  # Not empty if an earlier attempt at the current event has made a request.
    start: CallStart  # What the current event has seen at its start, as far as that is serialized.
    scope: Scope | None  # None unless the call runs in a task, or has needed its branch.
    # What the next commit will contain. These include the current event's changes.
    timers: TimerTable
    forgets: bool
    sends: list[tuple[str, Content]]
    results: dict[int, bytes]  # The outcomes of an actor's awaited calls.
    sends_bytes: int  # The size of `sends` and `results`.

    @property
    def is_over(self) -> bool:
        """Whether nothing that the handler does counts any more."""

    @property
    def committed_state(self) -> State:
        """The serialized state before the current event."""

    def key_parts(self) -> tuple[int, int, int]:
        """Return the current event's stamp (``format.marks``), its cause and its salt (``keys``). Each may be 0."""

    def key(self) -> str:
        """Return `Context.key`, for the handler."""

    def warn(self, key: str, text: str) -> None:
        """Report a probable mistake, once for each key."""

    def position_key(self) -> str:
        """Return a key that ignores the event's cause. Every worker finds it, so it serves for repeats within the system."""

    def seed(self, *, is_drawn_from: bool = False) -> str:
        """Return the current event's seed (``keys``)."""

    def cause_of_send(self, kind: int, session: str, method: str, arguments: Arguments) -> int:
        """Return the cause of the current event's next such one-way call or schedule."""

    @property
    def past_runs(self) -> PastRuns:
        """The runs of the actor's named schedules."""

    @property
    def is_rebuilt(self) -> bool:
        """Whether a rebuild repeats the current event."""

    def now_us(self) -> int:
        """Return the Unix time in microseconds."""

    def has_newer(self) -> bool:
        """Return whether the worker knows of a message after the current event, other than the handler's own."""

    @property
    def attempt(self) -> int:
        """The number of this attempt at the current event, from 1."""

    @property
    def resources(self) -> Resources: ...

    def awaited_calls(self) -> AwaitedCalls: ...

    def handles(self, key: str) -> HandleRequests:
        """Return what serves the handles of the current event, which has this key."""

    def expressions(self) -> Expressions: ...

    def note_undoing(self, error: BaseException, what: str, send: object | None) -> None:
        """Note a send or a timer that the handler makes while it handles this error."""

    def large_values(self) -> CallValues: ...

    def steps(self) -> Steps: ...

    def recorded_name(self, step: str, former: Sequence[str]) -> str:
        """Return the name under which a step with these former names is recorded (``replay.code_changes``)."""

    def patched(self, name: str, asker: CodeType) -> bool:
        """Implement `Context.patched`, which this code has called."""

    def emitter(self) -> Emitter | None:
        """Return what takes the current call's events, or None if nobody can read them. Any thread may ask."""

    def waits(self) -> WaitRunner:
        """Return the current event's sleeps and signals."""

    @property
    def event_us(self) -> int:
        """The time of the current event, or that at which its last wait has ended."""

    def drawing_branch(self) -> Branch:
        """Return the branch whose random series the running code uses."""

    def history(self, last: int | None) -> Awaitable[list[Message]]:
        """Return the session's untrimmed messages up to the current event: all, or the `last` ones."""
