"""Collects what one attempt emits (`Context.emit`), from any thread, until the worker takes it (``event_writers``).

Nothing counts that an attempt emits after its end, or that a step emits after it was cancelled. A thread that lacks the call's
context variables, such as one of a library's pool, emits for the only running step.

A *ledger* decides what the attempt adds to its call's stored events (``commits.event_log``), so that each counts once. If a
step has streamed half an answer when its worker dies, the next attempt discards that half, and the step streams again.

- When a step's work begins, its earlier events are discarded. So are those of the steps within it that have no result.
- A step within a repeated step keeps its events if it has a result. They are stored again if they would be out of order.
- Outside of steps, each branch is expected to repeat its stored events. An equal value is not stored again, and the expected
  events before it are discarded. While recorded work lies ahead, neither is any other value from the same place in the code.
- The events that are still expected are discarded before a new one is added beyond the recorded work, and when the attempt ends
  there. That end also discards the events of each step that has no result, and that the attempt has not requested.
"""

import threading
from array import array
from collections import Counter, deque
from collections.abc import Callable, Container, Iterable, Sequence
from dataclasses import dataclass, field
from functools import cache
from types import FrameType
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol

from trilogue.actors.protocol.errors import MessageTooLarge, UsageError
from trilogue.actors.protocol.limits import Limits
from trilogue.client.commit_io.forgetting import running_session
from trilogue.commits.event_log import EventGroup, EventRecord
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

DISCARDS_PER_EVENT_MAX: Final = 4_096
EVENT_BYTES_MAX: Final = 256 << 10
CALL_EVENTS_MAX: Final = 500_000
CALL_EVENTS_BYTES_MAX: Final = 64 << 20
BODY_SHARE: Final = 4  # An event takes at most this fraction of a message.


class Emitted(NamedTuple):
    """The attempt has emitted a value, in the `run` of a step, or else in a `branch`."""

    value: bytes
    is_replay: bool  # True if recorded work lies ahead.
    run: StepRun | None = None
    branch: bytes = b""
    sites: Sequence[int] = ()  # The digests of its place in the code. The first is stored, and a stored event may have any.


class Began(NamedTuple):
    run: StepRun


class Reused(NamedTuple):
    """A step within another one has returned its recorded result."""

    run: StepRun


class Ended(NamedTuple):
    """The attempt has ended. `requested` has the names of its steps, or is None if all steps keep their events."""

    is_replay: bool
    requested: Container[str] | None


type Action = Emitted | Began | Reused | Ended


class _Expected(NamedTuple):
    position: int
    value: bytes
    site: int


@dataclass(slots=True)
class _Branch:
    expected: deque[_Expected] = field(default_factory=deque)
    values: Counter[bytes] = field(default_factory=Counter)

    def pop(self) -> _Expected:
        first = self.expected.popleft()
        self.values[first.value] -= 1
        return first


@dataclass(slots=True)
class _Step:
    steps: Sequence[str]
    positions: array[int] = field(default_factory=lambda: array("q"))
    size_bytes: int = 0
    values: list[bytes] = field(default_factory=list)  # Only within another step.


class EventLedger:
    """The events of one call, from its stored `records` on. `has_result` says whether a step's result is recorded.

    `events` and `size_bytes` measure the events that count, without those that are only expected.
    """

    def __init__(self, records: Sequence[EventRecord], has_result: Callable[[str], bool]) -> None:
        self.position = 0
        self.events = self.size_bytes = 0
        self._has_result = has_result
        self._branches: dict[bytes, _Branch] = {}
        self._steps: dict[str, _Step] = {}
        self._inner: dict[str, set[str]] = {}  # The steps that have emitted within each step.
        self._runs: dict[str, StepRun] = {}  # Each step's last run in this attempt.
        self._has_emitted: set[str] = set()  # The steps whose last run has added events, also in inner steps.
        self._groups: list[EventGroup] = []
        discarded = {position for record in records for group in record.groups for position in group.discards}
        for record in records:
            self.position = record.after
            for group in record.groups:
                for position, value in enumerate(group.values, self.position + 1):
                    if position not in discarded:
                        self._load(group, position, value)
                self.position += group.events

    def _load(self, group: EventGroup, position: int, value: bytes) -> None:
        if group.steps:
            self._keep(group.steps, position, value)
            return
        if (branch := self._branches.get(group.branch)) is None:
            branch = self._branches[group.branch] = _Branch()
        branch.expected.append(_Expected(position, value, group.site))
        branch.values[value] += 1

    def apply(self, actions: Iterable[Action]) -> list[EventGroup]:
        """Return the events that must be stored for these actions."""
        for action in actions:
            if isinstance(action, Emitted):
                self._emitted(action)
            elif isinstance(action, Began):
                self._begin(action.run)
            elif isinstance(action, Reused):
                self._reuse(action.run)
            elif not action.is_replay:
                self._end(action.requested)
        groups, self._groups = self._groups, []
        return groups

    def _emitted(self, action: Emitted) -> None:
        value, is_replay, run, branch, sites = action
        if run is None:
            self.events += 1
            self.size_bytes += len(value)
            if branch in self._branches and self._is_repeated(self._branches[branch], action):
                return
        else:
            self._begin(run)
        if self._branches and not is_replay:
            self._expect_nothing()
        if run is None:
            self._add((), value, branch, sites[0])
        else:
            self._add_in_step(run.steps, value)

    def _is_repeated(self, branch: _Branch, action: Emitted) -> bool:
        """Take an event from outside of steps, which may repeat a stored one."""
        if branch.values[action.value]:
            passed = []
            while (first := branch.pop()).value != action.value:
                passed.append(first.position)
            self._discard((), passed)
            return True
        if action.is_replay and branch.expected and branch.expected[0].site in action.sites:
            branch.pop()
            return True
        return False

    def _expect_nothing(self) -> None:
        self._discard((), sorted(one.position for branch in self._branches.values() for one in branch.expected))
        self._branches.clear()

    def _end(self, requested: Container[str] | None) -> None:
        self._expect_nothing()
        for name, step in [*self._steps.items()]:
            if requested is not None and step.steps[0] not in requested and not any(map(self._has_result, step.steps)):
                self._discard_step(name)

    # ------------------------------------------------------------------ steps

    def _begin(self, run: StepRun) -> None:
        """Discard the step's earlier events, once for each run."""
        if self._runs.get(run.name) is run:
            return
        if run.outer is not None:
            self._begin(run.outer)
        self._runs[run.name] = run
        self._has_emitted.discard(run.name)
        for name, step in self._within(run.name):
            if not any(map(self._has_result, step.steps[step.steps.index(run.name) + 1 :])):
                self._discard_step(name)

    def _reuse(self, run: StepRun) -> None:
        """Keep the events of a step that has a result, within a repeated one."""
        assert run.outer is not None
        self._begin(run.outer)
        if (last := self._runs.get(run.name)) is not None and last.outer is run.outer:
            return
        self._runs[run.name] = run
        if run.steps[0] in self._has_emitted:
            kept = [(name, step) for name, step in self._within(run.name) if step.values]
            events = sorted((*event, step.steps) for _, step in kept for event in zip(step.positions, step.values, strict=True))
            for name, _ in kept:
                self._discard_step(name)
            for _, value, steps in events:
                self._add_in_step(steps, value)

    def _within(self, outer: str) -> list[tuple[str, _Step]]:
        found = ((name, self._steps.get(name)) for name in (outer, *sorted(self._inner.get(outer, ()))))
        return [(name, step) for name, step in found if step is not None and outer in step.steps]

    def _add_in_step(self, steps: Sequence[str], value: bytes) -> None:
        self._add(steps, value)
        self._keep(steps, self.position, value)
        self._has_emitted.update(steps)

    def _keep(self, steps: Sequence[str], position: int, value: bytes) -> None:
        if (step := self._steps.get(steps[-1])) is None:
            step = self._steps[steps[-1]] = _Step(steps)
            for outer in steps[:-1]:
                self._inner.setdefault(outer, set()).add(steps[-1])
        step.positions.append(position)
        step.size_bytes += len(value)
        if len(step.steps) > 1:
            step.values.append(value)
        self.events += 1
        self.size_bytes += len(value)

    def _discard_step(self, name: str) -> None:
        step = self._steps.pop(name)
        self.events -= len(step.positions)
        self.size_bytes -= step.size_bytes
        self._discard(step.steps, step.positions.tolist())

    # ------------------------------------------------------------------ what must be stored

    def _add(self, steps: Sequence[str], value: bytes, branch: bytes = b"", site: int = 0) -> None:
        last = self._groups[-1] if self._groups else None
        if last is not None and last.values and (last.steps, last.branch, last.site) == (steps, branch, site):
            last.values.append(value)
        else:
            self._groups.append(EventGroup(steps, [value], branch, site))
        self.position += 1

    def _discard(self, steps: Sequence[str], positions: list[int]) -> None:
        for at in range(0, len(positions), DISCARDS_PER_EVENT_MAX):
            self._groups.append(EventGroup(steps, [], discards=positions[at : at + DISCARDS_PER_EVENT_MAX]))
            self.position += 1


class EmitterHost(Protocol):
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
        steps.listener = self
        self._steps = steps

    def step_began(self, run: StepRun) -> None:
        self._add(Began(run))

    def step_reused(self, run: StepRun) -> None:
        self._add(Reused(run))

    def end(self, *, has_returned: bool) -> None:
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
        attempt = self._ended or self._host.begun_attempt
        return attempt is not None and attempt.journal.get(Kind.RETURNED, step) is not None

    def take(self) -> list[Action]:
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
        with self._lock:
            self.is_closed = True
            self._actions = []


def event_bytes_max(limits: Limits) -> int:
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
