"""The real state machine of a running call gets its inputs in every order, up to `DEPTH` inputs.

Around it are a commit, a sender of two signals and a stop, and a task with two rival waits, one of which has a timeout.
"""

import copy
from dataclasses import dataclass, field

import pytest
from state_space import Violation, reachable

from invariants import validate_call
from source_patches import patched
from trilogue.actors.protocol.invariants import InvariantBroken
from trilogue.commits.commit import HandlerCommit
from trilogue.commits.long_calls import CallSignal, stop_of
from trilogue.durable.call_machine import CALL_TRANSITIONS, CallInput, CallMachine, CallPhase, OpenWait
from trilogue.durable.workers.rules import next_commits
from trilogue.durable.workers.rules.effects import CallResult

pytestmark = pytest.mark.part("gate")

DEPTH = 10
JOBS = [CallSignal(1, "job", bytes([number]), bytes([number])) for number in range(2)]
STOP = stop_of(1)
DUE_US = 1_000


@dataclass(eq=False)
class World:
    machine: CallMachine = field(default_factory=CallMachine)
    commit: HandlerCommit = field(default_factory=lambda: HandlerCommit(0))
    stored: tuple = ()  # All that the sender has stored.
    told: int = 0  # How many of those the dispatcher has given to the machine.
    open: dict = field(default_factory=dict)
    closed: frozenset = frozenset()
    woken: frozenset = frozenset()  # The waits whose tasks will ask for their outcome.
    is_time_up: bool = False
    received: tuple = ()
    received_before_timeout: int | None = None  # Set from a timeout until its commit.
    has_got_stop: bool = False
    is_final: bool = False
    inputs: int = 0

    def __post_init__(self):
        self.machine.signals_stored([])
        self.machine.event_began(1)

    def key(self):
        waits = self.machine.waits
        inner = waits and ((*waits.taken,), repr(waits.timed_out), len(waits.overdue), repr(waits.suspension))
        own = {name: value for name, value in vars(self).items() if name not in ("machine", "commit", "open", "inputs")}
        return repr((own, [*self.open.items()], self.commit, self.machine.phase, self.machine.needs_claim(0), inner))

    def __hash__(self):
        return hash(self.key())

    def __eq__(self, other):
        return self.key() == other.key()

    def choices(self):
        machine = self.machine
        jobs = [one for one in JOBS if one not in self.stored]
        yield from (("store", one) for one in [*jobs[:1], *({STOP} - {*self.stored})])
        yield from [("tell",)] * (self.told < len(self.stored))
        yield from (("cancel", name) for name in self.open)
        yield ("write",)
        if not machine.is_over:
            yield from (("wait", name) for name in ("patient", "timed") if name not in {*self.open, *self.closed})
            yield from [("time_up",)] * ("timed" in self.open and not self.is_time_up)
            yield from (("turn", name) for name in sorted(self.woken))
            yield from [("deliver",)] * (machine.phase is CallPhase.STOP_DUE)
            yield from [("suspend",), ("end",), ("lose_commit",)]

    def store(self, signal):
        self.stored += (signal,)
        self.commit = self.commit._replace(signals=[*self.commit.signals, signal])

    def tell(self):
        self.machine.signals_stored(self.stored[self.told :])
        self.told = len(self.stored)
        self._wake()

    def _wake(self):
        ready = self.machine.waits_to_wake()
        self.woken |= {name for name, wait in self.open.items() if wait in ready}

    def _look(self, name):
        if name == "timed" and self.is_time_up:
            self.machine.timer_due(self.open[name])
        self.woken = self.woken | {name} if self.machine.is_ready(self.open[name]) else self.woken - {name}

    def wait(self, name):
        self.open[name] = OpenWait("job", is_sleep=False, due_us=DUE_US * (name == "timed"))
        self.machine.wait_began(self.open[name])
        self._look(name)

    def time_up(self):
        self.is_time_up = True
        self._look("timed")

    def turn(self, name):
        wait = self.open[name]
        if (signal := self.machine.offer(wait)) is not None:
            if name != next(iter(self.open)):
                raise Violation("overtaken: a later wait gets the signal")
            self.machine.signal_taken(wait)
            self.received += (signal,)
        elif self.machine.is_ready(wait):
            self.machine.timed_out(wait)
            self.received_before_timeout = len(self.received)
        else:
            self._look(name)
            return
        self.cancel(name)

    def cancel(self, name):
        self.machine.wait_ended(self.open.pop(name))
        self.closed |= {name}
        self.woken -= {name}
        self._wake()

    def deliver(self):
        self.machine.stop_delivered()
        self.has_got_stop = True

    def suspend(self):
        self.machine.suspend(0, 0)

    def end(self):
        self.machine.end()

    def lose_commit(self):
        self.machine.commit_written(0, is_stored=False)
        self.is_final = True

    def write(self):
        """Commit what the call reports now, on top of all that was stored."""
        machine = self.machine
        cursor = int(machine.phase is CallPhase.ENDED)
        result = CallResult(cursor, b"", {}, {}, "", (), {}, waits=machine.report())
        self.is_final = next_commits.is_late(self.commit.signals, result)
        if self.is_final:
            return
        jobs = [one for one in self.stored if one != STOP]
        if self.received_before_timeout is not None and len(jobs) > self.received_before_timeout:
            raise Violation("timeout: it has won against a signal that was stored first")
        if cursor and STOP in self.stored[self.told :]:
            raise Violation("stop: the call has ended without knowing of it")
        self.commit = next_commits.with_signals(HandlerCommit(cursor), self.commit, result.waits)
        if self.commit.suspension is not None:
            has_work = len(jobs) > len(self.received) or (STOP in self.stored and not self.has_got_stop)
            if next_commits.is_due(self.commit, 0) != has_work:
                raise Violation("asleep: a suspended call is due exactly if it has a signal or a stop to get")
        self.received_before_timeout = None
        self.is_final = machine.is_over
        machine.commit_written(0, is_stored=True)


def steps(now):
    for name, *arguments in () if now.is_final or now.inputs == DEPTH else now.choices():
        then = copy.copy(now)
        then.machine, then.open = copy.deepcopy((now.machine, now.open), {id(one): one for one in (*JOBS, STOP)})
        getattr(then, name)(*arguments)
        then.inputs += 1
        yield " ".join(map(str, (name, *arguments))), then


def check(now):
    validate_call(now.machine)
    if [*now.received] != JOBS[: len(now.received)]:
        raise Violation("order: a signal was received twice, or has overtaken another")
    has_job = sum(one != STOP for one in now.stored[: now.told]) > len(now.received)
    first = next(iter(now.open), None) if has_job else "timed" if now.is_time_up and "timed" in now.open else None
    if first is not None and first not in now.woken and not now.machine.is_over:
        raise Violation("stuck: a wait could end, but nothing wakes it")


@pytest.mark.guarantee("G12")
def test_a_call_keeps_its_promises_in_every_order_of_its_inputs(monkeypatch):
    used, enter = set(), CallMachine._enter
    monkeypatch.setattr(CallMachine, "_enter", lambda self, kind: (used.add((self.phase, kind)), enter(self, kind)))
    states = reachable(World(), steps, check)
    assert any(len(one.received) == 2 and one.has_got_stop for one in states)
    table = {(phase, kind) for phase, row in CALL_TRANSITIONS.items() for kind in row}
    repeated = {(CallPhase.STOP_DUE, CallInput.STOP_STORED), (CallPhase.STOPPING, CallInput.STOP_STORED)}
    late = {(CallPhase.SUSPENDED, CallInput.END), (CallPhase.ENDED, CallInput.END), (CallPhase.ENDED, CallInput.EVENT_BEGAN)}
    assert table - used == repeated | late


REMOVED = {
    "a suspension counts a signal that no wait was offered": (
        "asleep", CallMachine, "suspend", " and not any(map(self.is_ready, waits.open))", ""
    ),
    "a call is suspended while its stop is due": (
        "asleep", CallMachine, "suspend", "self._enter(CallInput.SUSPEND)", "self.phase, self.is_over = _SUSPENDED, True",
        " or CallInput.SUSPEND not in CALL_TRANSITIONS[self.phase]", "",
    ),
    "a rival takes a signal out of turn": ("overtaken", CallMachine, "offer", "if is_earliest else", "if True else"),
    "the newest signal goes first": ("order", CallMachine, "_next_signal", "in signals if", "in signals[::-1] if"),
    "a timeout is forgotten behind a rival": ("stuck", CallMachine, "timer_due", "if not self.is_ready(wait):", "if False:"),
    "a timeout beats a stored signal": ("timeout", next_commits, "is_late", "precede(signals, report.timed_out) or ", ""),
    "a call ends before its stored stop": ("stop", next_commits, "is_late", ") or overtakes", ") or False and overtakes"),
}  # fmt: skip


@pytest.mark.long
@pytest.mark.parametrize("race", REMOVED)
def test_each_race_is_found_when_its_fix_is_removed(race):
    violation, owner, function, *texts = REMOVED[race]
    changes = [*zip(texts[::2], texts[1::2], strict=True)]
    with patched(owner, function, changes), pytest.raises(Violation, match=f"^{violation}: "):
        reachable(World(), steps, check)


def test_an_input_outside_the_table_breaks_an_invariant():
    with pytest.raises(InvariantBroken, match="phase RUNNING got the input STOP_DELIVERED"):
        CallMachine().stop_delivered()
