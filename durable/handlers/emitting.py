"""Collects what one attempt emits (`Context.emit`), from any thread, until the worker takes it (``event_writers``).

Nothing counts that an attempt emits after its end, or that a step emits after it was cancelled. A thread that lacks the call's
context variables, such as one of a library's pool, emits for the only running step.
"""

import threading
from collections.abc import Callable
from functools import cache
from types import FrameType
from typing import TYPE_CHECKING, Any, Final, Protocol

from trilogue.actors.protocol.errors import MessageTooLarge, UsageError
from trilogue.actors.protocol.limits import Limits
from trilogue.client.commit_io.forgetting import running_session
from trilogue.durable.handlers.event_ledger import Action, Began, Emitted, Ended, Reused
from trilogue.durable.replay.attempt import Attempt
from trilogue.durable.replay.branches import Branch
from trilogue.durable.replay.code_positions import emit_position
from trilogue.durable.replay.journal import Kind
from trilogue.durable.replay.old_journals import emit_position_by_line
from trilogue.durable.replay.once import Steps
from trilogue.durable.replay.step_runs import StepRun, current_run
from trilogue.values.value_format import BadValue

if TYPE_CHECKING:
    from trilogue.values.methods.typed_value import TypedValue

EVENT_BYTES_MAX: Final = 256 << 10
CALL_EVENTS_MAX: Final = 500_000
CALL_EVENTS_BYTES_MAX: Final = 64 << 20
BODY_SHARE: Final = 4  # An event takes at most this fraction of a message.


class EmitterHost(Protocol):
    """The services that a handler call provides to its emitter."""

    session: str

    @property
    def is_over(self) -> bool:
        """Whether nothing that the handler does counts any more."""

    async def keep(self) -> None:
        """Write a commit with a claim, which outdates the attempts of other workers."""

    @property
    def begun_attempt(self) -> Attempt | None:
        """The attempt at the current event, if that has a journal."""

    def drawing_branch(self) -> Branch:
        """Return the running branch."""


class Emitter:
    """The actions of one attempt. `wake` is called, from any thread, for the first action after each `take`."""

    def __init__(self, host: EmitterHost) -> None:
        self.wake: Callable[[], object] = lambda: None
        self.is_closed = False
        self._host = host
        self._steps: Steps | None = None
        self._ended: Attempt | None = None  # The host forgets it before the last actions are applied.
        self._lock = threading.Lock()
        self._actions: list[Action] = []
        self._waiting = self._waiting_bytes = 0  # The events in `_actions`.
        self._taken = self._taken_bytes = 0  # The other events that count.

    def emit(self, value: bytes, caller: FrameType) -> None:
        """Add an event that the code in the frame `caller` has emitted. Raises `MessageTooLarge` or `UsageError`."""
        attempt, run = self._host.begun_attempt, current_run.get() or self._run_without_context()
        is_replay = attempt is not None and attempt.is_replaying
        if self._host.is_over or (run.is_abandoned if run is not None else attempt is not None and attempt.is_closed):
            return
        if run is None and attempt is not None and attempt.ahead is not None:
            return
        if self._taken + self._waiting >= CALL_EVENTS_MAX:
            raise MessageTooLarge(f"a call may emit {CALL_EVENTS_MAX:,} events: combine small ones, or use several calls")
        if self._taken_bytes + self._waiting_bytes + len(value) > CALL_EVENTS_BYTES_MAX:
            raise MessageTooLarge(f"the events of a call may take {CALL_EVENTS_BYTES_MAX:,} bytes: use several calls")
        if run is None:
            sites = (emit_position(caller), emit_position_by_line(caller)) if is_replay else (emit_position(caller),)
            self._add(Emitted(value, is_replay, None, self._host.drawing_branch().id, sites), len(value))
        else:
            self._add(Emitted(value, is_replay, run), len(value))

    def _run_without_context(self) -> StepRun | None:
        if (steps := self._steps) is None or self._host.is_over or running_session.get() == self._host.session:
            return None
        runs = steps.runs.copy()
        innermost = runs - {run.outer for run in runs}
        if len(innermost) > 1:
            text = "ctx.emit cannot tell to which of several running steps this thread belongs"
            raise UsageError(f"{text}: start it with asyncio.to_thread or contextvars.copy_context().run")
        return next(iter(innermost), None)

    def follow(self, steps: Steps) -> None:
        """Become the `RunListener` of the attempt's steps."""
        steps.listener = self
        self._steps = steps

    def step_began(self, run: StepRun) -> None:
        """See `RunListener`."""
        self._add(Began(run))

    def step_reused(self, run: StepRun) -> None:
        """See `RunListener`."""
        self._add(Reused(run))

    def end(self, *, has_returned: bool) -> None:
        """End the attempt."""
        attempt = self._ended = self._host.begun_attempt
        is_replay = not has_returned and attempt is not None and (attempt.is_replaying or attempt.ahead is not None)
        is_stopped = attempt is not None and attempt.journal.get(Kind.STOPPED, "") is not None
        requested = () if self._steps is None else self._steps.requested
        self._add(Ended(is_replay, None if is_stopped else requested))
        self._steps = None  # They refer to this listener.

    def _add(self, action: Action, size_bytes: int = 0) -> None:
        with self._lock:
            if self.is_closed:
                return
            self.is_closed = type(action) is Ended
            self._actions.append(action)
            self._waiting += size_bytes > 0
            self._waiting_bytes += size_bytes
            if len(self._actions) == 1:
                self.wake()
            if self.is_closed:
                self.wake = lambda: None  # The writer refers to this emitter.

    # ------------------------------------------------------------------ for the worker

    def has_result(self, step: str) -> bool:
        """Return whether the journal has the step's result."""
        attempt = self._ended or self._host.begun_attempt
        return attempt is not None and attempt.journal.get(Kind.RETURNED, step) is not None

    def take(self) -> list[Action]:
        """Remove and return the actions so far."""
        with self._lock:
            actions, self._actions = self._actions, []
            self._taken += self._waiting
            self._taken_bytes += self._waiting_bytes
            self._waiting = self._waiting_bytes = 0
        return actions

    def note_size(self, events: int, size_bytes: int) -> None:
        """Note how many of the taken and the stored events count."""
        self._taken = events
        self._taken_bytes = size_bytes

    def close(self) -> None:
        """Drop all actions, also later ones."""
        with self._lock:
            self.is_closed = True
            self._actions = []


def event_bytes_max(limits: Limits) -> int:
    """Return the maximum size of an event's JSON."""
    return min(EVENT_BYTES_MAX, limits.body_bytes_max // BODY_SHARE)


def as_event(value: Any, limits: Limits) -> bytes:
    """Return the JSON of an emitted value. Raises `UsageError` or `MessageTooLarge`."""
    try:
        encoded = _events().show_json(value)
    except BadValue as error:
        raise UsageError(f"ctx.emit takes a value that converts to JSON: {error}") from None
    if len(encoded) > (most := event_bytes_max(limits)):
        raise MessageTooLarge(f"an event takes {len(encoded):,} bytes as JSON, and the limit is {most:,}: emit it in parts")
    return encoded


@cache
def _events() -> TypedValue:
    from trilogue.values.methods.typed_value import TypedValue  # pydantic would slow down the command line.

    return TypedValue(Any, "event")
