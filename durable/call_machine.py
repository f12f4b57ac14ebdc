"""The state machine that owns a running call. Pure.

The dispatcher creates one for each call, and gives it the signals and stops that are stored. The call's task gives it all other
inputs. Nothing else records whether the call is claimed, waiting, stopping, suspended or over. If the call runs in a task, the
machine has a second part, which decides about its slot, its permit and its hand-over (``task_machine``).

- *Signal order.* A signal goes to the earliest open wait with its name, at the moment at which that wait's branch gets its
  outcome. Nothing is reserved, so signals keep their order whichever wait is cancelled.
- *Timeouts.* A wait times out only while no signal with its name is left. The timeout still loses to a signal that is stored
  before its commit (``rules.next_commits``, *late signals*).
- A call is suspended only while none of its waits is *ready* to end, and no stop is due. The suspension counts the signals that
  this machine has left, so any other signal makes the commit due.
- A call gets its stop once. A call that ends without knowing of its stop runs again (``rules.next_commits``, *stops*).
- A claim lasts for one event. A call whose commit was not stored is over.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from enum import IntEnum, auto
from typing import Any, Final, NamedTuple

from trilogue.actors.protocol.invariants import require, violated
from trilogue.commits.long_calls import LISTED_NAMES_MAX, PASSING_ON, STOP, CallSignal, Suspension, Taken, Timeouts, stop_of
from trilogue.durable.task_machine import ENDED, TaskInput, TaskMachine


class CallPhase(IntEnum):
    RUNNING = auto()
    STOP_DUE = auto()  # The current event has a stop, which its handler has not got yet.
    STOPPING = auto()  # The handler has got the stop.
    SUSPENDED = auto()
    ENDED = auto()


class CallInput(IntEnum):
    """The kinds of inputs. Each has a method of `CallMachine`."""

    EVENT_BEGAN = auto()
    SIGNAL_STORED = auto()
    STOP_STORED = auto()
    STOP_DELIVERED = auto()
    WAIT_BEGAN = auto()
    TIMER_DUE = auto()
    WAIT_ANSWERED = auto()  # It has taken a signal, or has timed out.
    WAIT_ENDED = auto()
    COMMIT_STORED = auto()
    SUSPEND = auto()
    END = auto()


# Every call reads these, and a global is several times faster to read than an enum's attribute.
RUNNING: Final = CallPhase.RUNNING
_SUSPENDED: Final = CallPhase.SUSPENDED
_END: Final = CallInput.END
_COMMIT_STORED: Final = CallInput.COMMIT_STORED
_TASK_END: Final = TaskInput.END

_ANY_TIME: Final = CallInput.SIGNAL_STORED, CallInput.STOP_STORED, CallInput.WAIT_ENDED, CallInput.COMMIT_STORED
_UNTIL_OVER: Final = *_ANY_TIME, CallInput.WAIT_BEGAN, CallInput.TIMER_DUE, CallInput.WAIT_ANSWERED

CALL_TRANSITIONS: Final[Mapping[CallPhase, Mapping[CallInput, CallPhase]]] = {
    CallPhase.RUNNING: {
        **dict.fromkeys((*_UNTIL_OVER, CallInput.EVENT_BEGAN), CallPhase.RUNNING),
        CallInput.STOP_STORED: CallPhase.STOP_DUE,
        CallInput.SUSPEND: CallPhase.SUSPENDED,
        CallInput.END: CallPhase.ENDED,
    },
    CallPhase.STOP_DUE: {
        **dict.fromkeys(_UNTIL_OVER, CallPhase.STOP_DUE),
        CallInput.STOP_DELIVERED: CallPhase.STOPPING,
        CallInput.END: CallPhase.ENDED,
    },
    CallPhase.STOPPING: {
        **dict.fromkeys(_UNTIL_OVER, CallPhase.STOPPING),
        CallInput.SUSPEND: CallPhase.SUSPENDED,
        CallInput.END: CallPhase.ENDED,
    },
    CallPhase.SUSPENDED: dict.fromkeys((*_ANY_TIME, CallInput.END), CallPhase.SUSPENDED),
    # A handler that ignores its cancellation continues with its next event.
    CallPhase.ENDED: dict.fromkeys((*_ANY_TIME, CallInput.EVENT_BEGAN, CallInput.END), CallPhase.ENDED),
}
"""The phase that follows each input. An input that a phase lacks breaks an invariant."""


class WaitReport(NamedTuple):
    """What a call's waits and its stop have done since its previous report (``rules.next_commits``)."""

    taken: Taken = {}  # noqa: RUF012
    timed_out: Timeouts = {}  # noqa: RUF012
    suspension: Suspension | None = None
    stop_seq: int = 0  # In the last report: the event whose stop the call has known of.


@dataclass(slots=True, eq=False)
class OpenWait:
    """A sleep, or a wait for a signal. `due_us` is 0 if it has no timeout."""

    name: str
    is_sleep: bool
    due_us: int = 0
    is_due: bool = False
    former: Sequence[str] = ()  # It takes the signals with its former names too.

    @property
    def signal_names(self) -> Collection[str]:
        return () if self.is_sleep else dict.fromkeys((self.name, *self.former))


@dataclass(slots=True)
class _Waits:
    """What only long calls have."""

    signals: list[CallSignal] = field(default_factory=list)  # The stored ones that no wait has taken, and the stops.
    open: dict[OpenWait, None] = field(default_factory=dict)
    by_name: dict[str, dict[OpenWait, None]] = field(default_factory=dict)  # Without the sleeps.
    overdue: dict[OpenWait, None] = field(default_factory=dict)  # Due, but a signal with its name is left.
    taken: dict[bytes, str] = field(default_factory=dict)
    timed_out: dict[tuple[int, str], set[bytes]] = field(default_factory=dict)
    suspension: Suspension | None = None
    stop_seq: int = 0


class CallMachine:
    """One call of a handler. Its attributes have defaults instead of a constructor, because most calls change few of them."""

    phase = RUNNING
    is_over = False
    seq = 0  # Of the current event, or 0 for a timer. It is kept only for calls that can get signals.
    call_seqs: Sequence[Any] = ()  # The commit's `call_seqs`, when the call began or last claimed its session.
    must_check = False  # True if the call's commit may be outdated.
    doubts = 0  # How often that was the case.
    must_renew = False  # True if its claim must be renewed.
    is_passing_stop = False  # True while it stores the stops of the calls that it has awaited.
    waits: _Waits | None = None
    task: TaskMachine | None = None
    _claimed_at = -1  # The last handled seq when the call last claimed its session.

    def _enter(self, kind: CallInput) -> None:
        if kind not in (row := CALL_TRANSITIONS[self.phase]):
            violated("a call in phase {} got the input {}", self.phase.name, kind.name)
        self.phase = phase = row[kind]
        if phase >= _SUSPENDED and not self.is_over:
            self.end()

    @property
    def _own_waits(self) -> _Waits:
        if self.waits is None:
            self.waits = _Waits()
        return self.waits

    # ------------------------------------------------------------------ events, commits and claims

    def task_started(self, *, is_capped: bool, keeps_permit: bool) -> TaskMachine:
        if self.task is not None or self.is_over:
            violated("a call gets one task, before it is over")
        self.task = TaskMachine(is_capped=is_capped, keeps_permit=keeps_permit)
        return self.task

    def event_began(self, seq: int) -> None:
        former, self.seq = self.seq, seq
        if self.waits is not None and seq != former:  # Without signals, no phase is possible that refuses this input.
            self._enter(CallInput.EVENT_BEGAN)
            if stop_of(seq) in self.waits.signals:
                self.stop_stored()

    def commit_written(self, cursor: int, *, is_stored: bool) -> None:
        """Note the outcome of a commit that the call has waited for. Such a commit has a claim."""
        self._enter(_COMMIT_STORED if is_stored else _END)
        if is_stored:
            self._claimed_at = cursor

    def needs_claim(self, cursor: int) -> bool:
        """Return whether the call is running, and has not claimed its session for the event after this seq."""
        return not self.is_over and self._claimed_at != cursor

    def commit_doubted(self, *, must_renew: bool = False) -> None:
        """Note that another writer may have stored a commit, and whether other workers may find the claim too old."""
        self.must_check = True
        self.doubts += 1
        self.must_renew |= must_renew

    def commit_watched(self) -> None:
        """Note that the dispatcher has acted on `commit_doubted`."""
        self.must_check = self.must_renew = False

    def end(self) -> None:
        """End the call. Nothing that it does afterwards counts."""
        self.phase = CALL_TRANSITIONS[self.phase][_END]
        self.is_over = True
        if self.task is not None and self.task.stage is not ENDED:
            self.task.enter(_TASK_END)

    def report(self) -> WaitReport | None:
        """Remove and return what the call's next commit must show, if anything."""
        if (waits := self.waits) is None:
            return None
        report = WaitReport(waits.taken, waits.timed_out, waits.suspension, waits.stop_seq if self.is_over else 0)
        waits.taken, waits.timed_out = {}, {}
        return report if any(report) else None

    # ------------------------------------------------------------------ signals and stops

    def signals_stored(self, added: Sequence[CallSignal]) -> None:
        """Note signals and stops for any of the session's calls. Give each only once."""
        self._enter(CallInput.SIGNAL_STORED)
        self._own_waits.signals += added
        if any(one.seq == self.seq and one.name == STOP for one in added):
            self.stop_stored()

    def stop_stored(self) -> None:
        """Note that the current event has a stop. A rebuild finds that only in the journal."""
        self._enter(CallInput.STOP_STORED)
        if not self.is_over:
            self._own_waits.stop_seq = self.seq

    def stop_delivered(self) -> None:
        self._enter(CallInput.STOP_DELIVERED)
        self._own_waits.taken[stop_of(self.seq).token] = ""

    def set_passing_stop(self, is_passing: bool) -> None:
        """Let the next commit show whether the delivered stop is being passed on."""
        self.is_passing_stop = is_passing
        self._own_waits.taken[stop_of(self.seq).token] = PASSING_ON if is_passing else ""

    # ------------------------------------------------------------------ waits

    def wait_began(self, wait: OpenWait) -> None:
        self._enter(CallInput.WAIT_BEGAN)
        self._own_waits.open[wait] = None
        for name in wait.signal_names:
            self._own_waits.by_name.setdefault(name, {})[wait] = None

    def timer_due(self, wait: OpenWait) -> None:
        """Note that the wait's time has come. Repeat this if the wait continues."""
        self._enter(CallInput.TIMER_DUE)
        wait.is_due = True
        if not self.is_ready(wait):
            self._own_waits.overdue[wait] = None

    def signal_taken(self, wait: OpenWait, refusal: str = "") -> None:
        self._enter(CallInput.WAIT_ANSWERED)
        if (signal := self.offer(wait)) is None:
            violated("a wait has taken a signal that was not offered to it")
        self._own_waits.signals.remove(signal)
        self._own_waits.taken[signal.token] = refusal

    def timed_out(self, wait: OpenWait) -> None:
        """Note that a ready wait ends without a signal."""
        self._enter(CallInput.WAIT_ANSWERED)
        require(wait.is_due and self._next_signal(wait) is None, "a wait times out only if it is due and has no signal")
        for name in wait.signal_names:  # The last commit still has the signals that were taken since.
            self._own_waits.timed_out.setdefault((self.seq, name), {*self._own_waits.taken})

    def wait_ended(self, wait: OpenWait) -> None:
        self._enter(CallInput.WAIT_ENDED)
        waits = self._own_waits
        del waits.open[wait]
        waits.overdue.pop(wait, None)
        for name in wait.signal_names:
            del waits.by_name[name][wait]
            if not waits.by_name[name]:
                del waits.by_name[name]

    def _next_signal(self, wait: OpenWait) -> CallSignal | None:
        signals = () if wait.is_sleep else self._own_waits.signals
        own = (one for one in signals if one.seq == self.seq and (one.name == wait.name or one.name in wait.former))
        return next(own, None)

    def offer(self, wait: OpenWait) -> CallSignal | None:
        """Return the signal that the wait may take now (*signal order*)."""
        signal = self._next_signal(wait)
        return signal if signal is not None and next(iter(self._own_waits.by_name[signal.name])) is wait else None

    def is_ready(self, wait: OpenWait) -> bool:
        return wait.is_due if self._next_signal(wait) is None else self.offer(wait) is not None

    def waits_to_wake(self) -> list[OpenWait]:
        """Return the waits that are ready for another reason than their own timer."""
        waits = self._own_waits
        names = dict.fromkeys(one.name for one in waits.signals if one.seq == self.seq and one.name in waits.by_name)
        return [*(next(iter(waits.by_name[name])) for name in names), *filter(self.is_ready, waits.overdue)]

    @property
    def is_waiting(self) -> bool:
        return self.waits is not None and bool(self.waits.open)

    def suspend(self, now_us: int, brief_us: int) -> bool:
        """Suspend a call whose branches all wait, unless a wait is ready or due within `brief_us`, or a stop is due."""
        waits = self._own_waits
        due_us = min((one.due_us for one in waits.open if one.due_us), default=0)
        is_idle = waits.open and not 0 < due_us <= now_us + brief_us and not any(map(self.is_ready, waits.open))
        if not is_idle or CallInput.SUSPEND not in CALL_TRANSITIONS[self.phase]:
            return False
        self._enter(CallInput.SUSPEND)
        sleeps = [*{one.name: None for one in waits.open if one.is_sleep}]
        seen = sum(one.seq == self.seq for one in waits.signals)
        waits.suspension = Suspension(now_us, due_us, seen, sleeps[:LISTED_NAMES_MAX], [*waits.by_name][:LISTED_NAMES_MAX])
        return True
