"""Decides what an attempt adds to its call's stored events (``commits.event_log``), so that each counts once. Pure. Rules:

1. When a step's work begins, its earlier events are discarded. So are those of the steps within it that have no result.
2. A step within a repeated step keeps its events if it has a result. They are stored again if they would be out of order.
3. Outside of steps, each branch is expected to repeat its stored events. An equal value is not stored again, and the expected
   events before it are discarded. While recorded work lies ahead, neither is any other value from the same place in the code.
4. The events that are still expected are discarded before a new one is added beyond the recorded work, and when the attempt
   ends there. That end also discards the events of each step that has no result, and that the attempt has not requested.
"""

from array import array
from collections import Counter, deque
from collections.abc import Callable, Container, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from trilogue.commits.event_log import EventGroup, EventRecord
from trilogue.durable.replay.step_runs import StepRun

DISCARDS_PER_EVENT_MAX: Final = 4_096


class Emitted(NamedTuple):
    """The attempt has emitted a value, in the `run` of a step, or else in a `branch`."""

    value: bytes
    is_replay: bool  # True if recorded work lies ahead.
    run: StepRun | None = None
    branch: bytes = b""
    sites: Sequence[int] = ()  # The digests of its place in the code. The first is stored, and a stored event may have any.


class Began(NamedTuple):
    """A step's work has begun."""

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
    values: list[bytes] = field(default_factory=list)  # Only within another step (rule 2).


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
        """Apply rule 3."""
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
        """Apply rule 1, once for each run."""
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
        """Apply rule 2."""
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
        """Return this step and those within it, if they have events."""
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
