"""The real machine of a call's task gets its inputs in every order.

The call has two steps, a wait in a queue within the first and one outside of both, a use of a limit, and two awaited actors.
"""

import copy
import itertools
from dataclasses import dataclass, field

import pytest
from state_space import Violation, reachable

import invariants
from source_patches import patched
from trilogue.actors.protocol.invariants import InvariantBroken
from trilogue.durable.call_machine import CallMachine
from trilogue.durable.task_machine import NEEDS, TASK_TRANSITIONS, PlaceNeed, QueueWait, TaskInput, TaskMachine, TaskStage

pytestmark = pytest.mark.part("gate")

PLAIN_INPUTS = [TaskInput[name] for name in ("PERMIT_GRANTED", "START", "LOAD_BEGAN", "LOAD_ENDED", "HOLD_BEGAN", "HOLD_ENDED")]


@dataclass(eq=False)
class World:
    keeps_permit: bool
    call: CallMachine = field(default_factory=CallMachine)
    open: frozenset = frozenset()  # The names of the steps, the waits and the use.
    queues: dict = field(default_factory=dict)
    turns: frozenset = frozenset()

    def __post_init__(self):
        self.task = self.call.task_started(is_capped=True, keeps_permit=self.keeps_permit)

    def key(self):
        return self.task.stage, self.open, frozenset(self.queues), self.turns

    def __hash__(self):
        return hash(self.key())

    def __eq__(self, other):
        return self.key() == other.key()

    def choices(self):
        row = TASK_TRANSITIONS[self.task.stage]
        yield from (("enter", kind) for kind in (*PLAIN_INPUTS, TaskInput.LEND) if kind in row)
        yield from [("begin",)] * (TaskInput.BEGIN in row)
        yield ("end",)
        if self.task.has_begun:
            yield from (("step", name) for name in ("first", "second") if name not in self.queues)
            yield from (("wait", name) for name in ("other class", "own class"))
            yield from (("queue", name) for name in ("first", "bare") if name == "bare" or name in self.open)
            yield ("use",)

    def enter(self, kind):
        self.task.enter(kind)

    def begin(self):
        self.task.begin(0)

    def end(self):
        self.call.end()

    def _opens(self, name):
        self.open ^= {name}
        return name in self.open

    def step(self, name):
        if self._opens(name):
            self.task.step_began(name, name)
        else:
            self.task.step_ended(name, 0)

    def wait(self, name):
        self.task.count_wait(+1 if self._opens(name) else -1, 0, is_for_own_class=name == "own class")

    def use(self):
        (self.task.use_began if self._opens("use") else self.task.use_ended)("use")

    def queue(self, name):
        """Join the queue, get the turn, or leave."""
        if name not in self.queues:
            self.queues[name] = QueueWait(name, None if name == "bare" else name, int(name != "bare"), name != "bare")
            self.task.queue_joined(self.queues[name])
        elif name not in self.turns:
            self.turns |= {name}
            self.task.turn_came(self.queues[name])
        else:
            self.turns -= {name}
            self.task.queue_left(self.queues.pop(name))


def steps(now):
    for name, *arguments in now.choices():
        then = copy.copy(now)
        then.call, then.task, then.queues = copy.deepcopy((now.call, now.task, now.queues))
        getattr(then, name)(*arguments)
        yield " ".join(map(str, (name, *arguments))), then


def check(now):
    if now.task.has_begun and not now.call.is_over:
        check_needs(now, *NEEDS[now.task.stage])
    invariants.validate_call(now.call)


def check_needs(now, slot, permit):
    running, waits = now.open & {"first", "second"}, now.open & {"other class", "own class"}
    works = running - {*now.queues} or not (running or waits or now.queues)
    if bool(works) != (slot is PlaceNeed.HOLD):
        raise Violation("slot: exactly a call that works holds its slot")
    if waits and not running:
        if (permit is PlaceNeed.HOLD) != (now.keeps_permit and "use" in now.open and "own class" not in waits):
            raise Violation("waiting: a call that only waits has its permit only if that prevents a deadlock")
    elif (works or now.turns) and permit is not PlaceNeed.HOLD:
        raise Violation("cap: a call works without its permit")


def test_a_call_needs_exactly_what_its_work_needs_in_every_order_of_its_inputs():
    states = [one for keeps_permit in (True, False) for one in reachable(World(keeps_permit), steps, check)]
    assert {one.task.stage for one in states} == {*TaskStage}


REMOVED = {
    "a lender works on its turn": ("cap", "_activity", " if self._turns else", " if False else"),
    "a queued step hides a working one": ("slot", "_follow_activity", " and self._queued_steps >= len(self.steps)", ""),
    "the holder of a limit gives up its permit": ("waiting", "use_began", "self._follow_activity()", "pass"),
    "the holder of a limit starves its own class": ("waiting", "count_wait", " or is_for_own_class", ""),
}


@pytest.mark.long
@pytest.mark.parametrize("race", REMOVED)
def test_each_mistake_in_the_needs_is_found(race):
    violation, function, *change = REMOVED[race]
    with (
        patched(TaskMachine, function, [change]),
        patched(invariants, "validate_call", [("validate_task(call.task)", "pass")]),
        pytest.raises(Violation, match=f"^{violation}: "),
    ):
        reachable(World(keeps_permit=True), steps, check)


def test_each_input_outside_the_table_breaks_an_invariant():
    missing = [(stage, kind) for stage, kind in itertools.product(TaskStage, TaskInput) if kind not in TASK_TRANSITIONS[stage]]
    assert {(TaskStage.WORKING, TaskInput.LEND), (TaskStage.AT_CAP, TaskInput.BEGIN)} <= {*missing}
    for stage, kind in missing:
        machine = TaskMachine(is_capped=True, keeps_permit=True)
        machine.stage = stage
        with pytest.raises(InvariantBroken, match=f"stage {stage.name} got the input {kind.name}"):
            machine.enter(kind)


def test_a_call_is_handed_over_only_once_its_working_step_has_ended():
    machine = TaskMachine(is_capped=False, keeps_permit=False)
    machine.enter(TaskInput.START)
    machine.begin(0)
    for name in ("working", "left"):
        machine.step_began(name, name)
    machine.work_left(is_step=True)
    assert not machine.may_hand_over
    machine.step_ended("working", 0)
    assert machine.may_hand_over
