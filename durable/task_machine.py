"""The part of the ``call_machine`` for a call that runs in a task: what it waits for, and so what it may hold. Pure.

The call's *stage* alone decides whether it needs its slot and its permit (`NEEDS`). Once the call has begun, each change of its
steps, waits, queues and uses of limits leads to one of the *activities* among the inputs.

- *Awaiting.* A call that waits only for actors, signals, times or its steps' retries needs neither, and waits for both again
  afterwards.
- *Queued.* A call that is only *queued*, for named limits, threads or the end of a hold, lends its slot. It reclaims that at
  once, because a use of a limit must begin when it is granted.
- *Lending.* A queued call keeps its permit, unless it is told to lend it. It needs the permit again as soon as it has a turn.
- *Awaiting in a limit.* In a class whose calls keep their permits in queues, the holder of a limit's concurrency keeps its
  permit even while it is awaiting, because the calls that queue for that limit could take all permits. It releases it only to
  await its own class.
- *Hand-over.* A call that has work which its leaving worker will not begin is handed over as soon as none of its steps is at
  work.
- *Isolation.* A call that is suspected of killing workers is isolated until it has awaited something for a while.
"""

import math
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from enum import IntEnum, auto
from typing import Any, Final, NamedTuple

from trilogue.actors.protocol.invariants import require, violated


class TaskStage(IntEnum):
    """What a call in a task is doing. It has begun in `WORKING`, and in the stages between that and `ENDED`."""

    AT_CAP = auto()  # It waits for its first permit.
    ADMITTED = auto()  # If it must claim its session first, it waits for its isolation.
    STARTING = auto()
    LOADING = auto()  # It waits for its large arguments.
    HELD = auto()  # Its job is being stopped.
    WORKING = auto()
    QUEUED = auto()
    LENDING = auto()
    RETURNING = auto()  # A queue has given it a turn.
    AWAITING = auto()
    AWAITING_IN_LIMIT = auto()
    ENDED = auto()


class TaskInput(IntEnum):
    """The kinds of inputs. `TaskMachine` derives the activities itself."""

    PERMIT_GRANTED = auto()
    START = auto()
    LOAD_BEGAN = auto()
    LOAD_ENDED = auto()
    HOLD_BEGAN = auto()
    HOLD_ENDED = auto()
    BEGIN = auto()
    LEND = auto()
    END = auto()
    # The activities.
    WORKS = auto()
    QUEUES = auto()
    HAS_TURN = auto()
    AWAITS = auto()
    AWAITS_IN_LIMIT = auto()


_ENDS: Final = {TaskInput.END: TaskStage.ENDED}
_ACTIVITIES: Final = {
    TaskInput.WORKS: TaskStage.WORKING,
    TaskInput.QUEUES: TaskStage.QUEUED,
    TaskInput.HAS_TURN: TaskStage.RETURNING,
    TaskInput.AWAITS: TaskStage.AWAITING,
    TaskInput.AWAITS_IN_LIMIT: TaskStage.AWAITING_IN_LIMIT,
}

TASK_TRANSITIONS: Final[Mapping[TaskStage, Mapping[TaskInput, TaskStage]]] = {
    TaskStage.AT_CAP: {TaskInput.PERMIT_GRANTED: TaskStage.ADMITTED, **_ENDS},
    TaskStage.ADMITTED: {TaskInput.START: TaskStage.STARTING, TaskInput.HOLD_BEGAN: TaskStage.HELD, **_ENDS},
    TaskStage.STARTING: {
        TaskInput.LOAD_BEGAN: TaskStage.LOADING,
        TaskInput.HOLD_BEGAN: TaskStage.HELD,
        TaskInput.BEGIN: TaskStage.WORKING,
        **_ENDS,
    },
    TaskStage.LOADING: {TaskInput.LOAD_ENDED: TaskStage.STARTING, **_ENDS},
    TaskStage.HELD: {TaskInput.HOLD_ENDED: TaskStage.AT_CAP, **_ENDS},
    TaskStage.WORKING: {**_ACTIVITIES, **_ENDS},
    TaskStage.QUEUED: {TaskInput.LEND: TaskStage.LENDING, **_ACTIVITIES, **_ENDS},
    TaskStage.LENDING: {**_ACTIVITIES, **_ENDS},
    TaskStage.RETURNING: {**_ACTIVITIES, **_ENDS},
    TaskStage.AWAITING: {**_ACTIVITIES, **_ENDS},
    TaskStage.AWAITING_IN_LIMIT: {**_ACTIVITIES, **_ENDS},
    TaskStage.ENDED: dict.fromkeys(TaskInput, TaskStage.ENDED),  # Its task runs on for a while.
}
"""The stage that follows each input. An input that a stage lacks breaks an invariant."""


class PlaceNeed(IntEnum):
    RELEASE = auto()
    LEND = auto()  # Others may use it meanwhile (``rules.parties``).
    HOLD = auto()


class StageNeeds(NamedTuple):
    slot: PlaceNeed
    permit: PlaceNeed


NEEDS: Final[Mapping[TaskStage, StageNeeds]] = {
    TaskStage.AT_CAP: StageNeeds(PlaceNeed.RELEASE, PlaceNeed.HOLD),
    TaskStage.ADMITTED: StageNeeds(PlaceNeed.RELEASE, PlaceNeed.HOLD),
    TaskStage.STARTING: StageNeeds(PlaceNeed.HOLD, PlaceNeed.HOLD),
    TaskStage.LOADING: StageNeeds(PlaceNeed.LEND, PlaceNeed.HOLD),
    TaskStage.HELD: StageNeeds(PlaceNeed.RELEASE, PlaceNeed.RELEASE),
    TaskStage.WORKING: StageNeeds(PlaceNeed.HOLD, PlaceNeed.HOLD),
    TaskStage.QUEUED: StageNeeds(PlaceNeed.LEND, PlaceNeed.HOLD),
    TaskStage.LENDING: StageNeeds(PlaceNeed.LEND, PlaceNeed.LEND),
    TaskStage.RETURNING: StageNeeds(PlaceNeed.LEND, PlaceNeed.HOLD),
    TaskStage.AWAITING: StageNeeds(PlaceNeed.RELEASE, PlaceNeed.RELEASE),
    TaskStage.AWAITING_IN_LIMIT: StageNeeds(PlaceNeed.RELEASE, PlaceNeed.HOLD),
}
"""An ended call takes nothing more, and keeps what it has until its task ends, because its code may still be running."""


class QueueState(IntEnum):
    WAITING = auto()
    HAS_TURN = auto()  # Or it was cancelled. Either way, its code runs next.
    WITHDRAWN = auto()  # The leaving worker has cancelled it.


class Departure(IntEnum):
    STAYING = auto()
    DUE = auto()


class Suspicion(IntEnum):
    """Whether the call must be isolated."""

    CLEARED = auto()
    ISOLATED = auto()


@dataclass(slots=True, eq=False)
class QueueWait:
    """A `task` that waits in a queue, within the `run` of a step, or outside of all steps if that is None."""

    task: Any
    run: Any
    depth: int  # The number of steps around it.
    precedes_step: bool  # True if the step has done none of its work, so that another worker may begin it again.
    state: QueueState = QueueState.WAITING


# Every step reads these, and a global is several times faster to read than an enum's attribute.
WORKING: Final = TaskStage.WORKING
ENDED: Final = TaskStage.ENDED
_WORKS: Final = TaskInput.WORKS
_QUEUED_BEFORE_BEGIN: Final = TaskStage.AT_CAP, TaskStage.LOADING, TaskStage.HELD


class TaskMachine:
    """One call's task. Tasks, runs, uses and timeouts are opaque here. Only the methods change the attributes."""

    departure = Departure.STAYING
    suspicion = Suspicion.CLEARED
    began_s = math.inf
    waits = 0  # The number of those for actors, signals, times and the retries of steps.
    bare_uses = 0  # The uses outside of steps since a step last began, whose requests the next worker would repeat.
    paused: Collection[Any] = ()  # The timeouts that do not run, because the call sleeps in a limit.
    _changed_s = 0.0  # When a step last ended, or a wait began or ended.
    _own_class_waits = 0
    _queued_steps = 0
    _turns = 0
    _steps_before_work = 0  # Those that queue before their work.
    _left_steps = 0  # Those that wait for the hand-over.
    _deaths = 0  # Of the workers that it is suspected of killing, until it first waits for a named limit.
    _recorded_requests = 0

    def __init__(self, *, is_capped: bool, keeps_permit: bool) -> None:
        """`keeps_permit` says that the calls of its class keep their permits in queues."""
        self.stage = TaskStage.AT_CAP if is_capped else TaskStage.ADMITTED
        self.is_queued = is_capped  # Whether it waits only for a permit, a queue or its arguments. The scheduler bounds those.
        self.steps: dict[Any, Any] = {}  # The task of each running step's run.
        self.queue: dict[QueueWait, None] = {}
        self.uses: dict[Any, None] = {}  # Its open blocks with a concurrency, which a suspension would free.
        self.sleepers: dict[Any, Collection[Any]] = {}  # The timeouts around each task that waits for a signal or a time.
        self._keeps_permit = keeps_permit

    def enter(self, kind: TaskInput) -> None:
        """Take an input that has no method of its own."""
        if kind not in (row := TASK_TRANSITIONS[self.stage]):
            violated("a call in stage {} got the input {}", self.stage.name, kind.name)
        self.stage = stage = row[kind]
        if stage < WORKING:
            self.is_queued = stage in _QUEUED_BEFORE_BEGIN

    def begin(self, now_s: float) -> None:
        """Note that the call claims its session if it must, and then calls its handler."""
        self.began_s = now_s
        self.enter(TaskInput.BEGIN)

    @property
    def has_begun(self) -> bool:
        return self.began_s < math.inf

    def _follow_activity(self) -> None:
        self.is_queued = bool(self.queue) and self._queued_steps >= len(self.steps)
        self.enter(self._activity())

    def _activity(self) -> TaskInput:
        if self.waits and not self.steps:
            is_in_limit = self.uses and self._keeps_permit and not self._own_class_waits
            return TaskInput.AWAITS_IN_LIMIT if is_in_limit else TaskInput.AWAITS
        if self.is_queued:
            return TaskInput.HAS_TURN if self._turns else TaskInput.QUEUES
        return _WORKS

    # ------------------------------------------------------------------ steps and waits

    def step_began(self, run: object, task: object) -> None:
        self.steps[run] = task
        self.bare_uses = 0
        if self.stage is not WORKING:  # A further step cannot change that stage.
            self._follow_activity()

    def step_ended(self, run: object, now_s: float) -> None:
        del self.steps[run]
        self._changed_s = now_s
        if self.waits or self.queue:  # Otherwise the call has been working, and continues to.
            self._follow_activity()

    def count_wait(self, change: int, now_s: float, *, is_for_own_class: bool = False) -> None:
        """Note that a wait for an actor, a signal, a time or a step's retry begins (+1) or ends (-1)."""
        self.waits += change
        self._own_class_waits += change * is_for_own_class
        self._changed_s = now_s
        if self.waits <= 1 or is_for_own_class or self.queue:  # Otherwise the other waits decide, as in a fan-out.
            self._follow_activity()

    def awaited_s(self, now_s: float) -> float:
        return now_s - self._changed_s if self.waits and not self.steps else 0.0

    # ------------------------------------------------------------------ queues and named limits

    def queue_joined(self, wait: QueueWait) -> None:
        self.queue[wait] = None
        self._count_queued(wait, +1)

    def turn_came(self, wait: QueueWait) -> None:
        """Note that the wait's code continues as soon as the call has what it needs."""
        require(wait.state is QueueState.WAITING, "only a waiting task gets a turn")
        wait.state = QueueState.HAS_TURN
        self._turns += 1
        self._follow_activity()

    def withdraw(self, wait: QueueWait) -> None:
        """Note that the wait is cancelled, so that the next worker can repeat it."""
        self._turns -= wait.state is QueueState.HAS_TURN
        wait.state = QueueState.WITHDRAWN
        self._follow_activity()

    def queue_left(self, wait: QueueWait) -> None:
        del self.queue[wait]
        self._turns -= wait.state is QueueState.HAS_TURN
        self._count_queued(wait, -1)

    def _count_queued(self, wait: QueueWait, change: int) -> None:
        self._queued_steps += change * wait.depth
        self._steps_before_work += change * wait.precedes_step
        self._follow_activity()

    def count_bare_use(self, change: int) -> None:
        """Note that a use outside of all steps begins (+1), or turns out to have made no request yet (-1)."""
        self.bare_uses = max(0, self.bare_uses + change)

    def use_began(self, use: object) -> None:
        self.uses[use] = None
        self._follow_activity()

    def use_ended(self, use: object) -> None:
        del self.uses[use]
        if self.stage is TaskStage.AWAITING_IN_LIMIT:  # No other stage depends on an open use.
            self._follow_activity()

    # ------------------------------------------------------------------ timeouts

    def sleep_began(self, task: object, timeouts: Collection[Any]) -> None:
        self.sleepers[task] = timeouts

    def sleep_ended(self, task: object) -> Collection[Any]:
        del self.sleepers[task]
        return self.resume_timeouts()

    def pause_timeouts(self) -> Collection[Any]:
        """Return the timeouts that pause, because the whole call sleeps in a limit, which prevents its suspension."""
        require(self.uses and not self.paused, "timeouts pause once, and only within a limit")
        self.paused = dict.fromkeys(timeout for some in self.sleepers.values() for timeout in some)
        return self.paused

    def resume_timeouts(self) -> Collection[Any]:
        paused, self.paused = self.paused, ()
        return paused

    # ------------------------------------------------------------------ hand-overs, claims and suspicion

    def work_left(self, *, is_step: bool) -> None:
        """Note that the leaving worker will not begin a running step's function, or a use outside of all steps."""
        self.departure = Departure.DUE
        self._left_steps += is_step

    @property
    def is_before_work(self) -> bool:
        return len(self.steps) <= self._steps_before_work + self._left_steps

    @property
    def may_hand_over(self) -> bool:
        return self.departure is Departure.DUE and self.is_before_work

    def record_requests(self, requests: int) -> bool:
        """Note that a commit lists this many of the call's requests, and return whether the last one did not."""
        former, self._recorded_requests = self._recorded_requests, requests
        return requests != former

    def isolate(self, deaths: int) -> None:
        """Note that the call runs apart from others, because this many workers have died during it."""
        require(not self.has_begun, "a call is isolated before it begins")
        self.suspicion, self._deaths = Suspicion.ISOLATED, deaths

    def clear(self) -> None:
        require(self.suspicion is Suspicion.ISOLATED, "only an isolated call is cleared")
        self.suspicion = Suspicion.CLEARED

    def take_deaths(self) -> int:
        """Return the deaths that the call's claim counts, or 0 after the first time."""
        deaths, self._deaths = self._deaths, 0
        return deaths
