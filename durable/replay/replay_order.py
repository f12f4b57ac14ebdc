"""Gives an attempt's branches their outcomes one at a time, in the order of the journal.

Say two tasks race, and the step of the second has won. In a replay both results are available at once, so the first task would
win. It therefore gets its result only after the second task has got its own, and has reacted.

- The *line* has the journal's ordered entries, followed by this attempt's outcomes. Its first entry passes once the branches
  have reacted to the one before. An outcome passes when its request waits for it, and a request when it is made again.
- *Deferred work.* The attempt *replays* until all recorded entries have passed. Meanwhile, work without a recorded outcome is
  *deferred*.
- Sleeps and timeouts that overlap requests fire through the line too. In a replay, one that has not fired before is *paused*.
  So a timeout cannot take an outcome that had arrived in time, however long that outcome waits for other branches.
- *Inserted work.* If the first entry cannot pass, the replay has *stalled* (``stalls``), and something must proceed out of
  turn. Deferred work that proceeds is *inserted*: its outcome goes to the front of the line, in this attempt and in later ones.
"""

import asyncio
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable
from contextvars import Context
from dataclasses import dataclass
from typing import Final, NamedTuple

from trilogue.durable.replay.asyncio_internals import ended_joins
from trilogue.durable.replay.branches import Branch, Branches, BranchTimer
from trilogue.durable.replay.journal import CallJournal, JournalEntry, Kind, Subject
from trilogue.durable.replay.matching import WaitName, Wanted

QUIET_ITERATIONS: Final = 4
"""The branches have reacted once none has begun, ended or made a request for this many iterations of the event loop."""
RESTLESS_ITERATIONS_MAX: Final = 256
AWAITED_SLEEPS_S_MAX: Final = 10
"""A replay waits for a branch's recorded timers only while these add up to no more than this since its last request."""
UNINTERRUPTED_OUTCOMES_MAX: Final = 256
WOKEN_BRANCHES_MAX: Final = 48  # In one iteration of the event loop.


@dataclass(slots=True, eq=False)
class BranchRequest:
    """A step, an awaited call or a wait, from the moment at which a branch makes it until the branch has its outcome."""

    branch: Branch
    began_s: float
    is_nested: bool = False  # True within a step. A replay that skips that step does not repeat it, so it has no place.
    was_inside: bool = False  # `Branch.is_inside` before the request.
    follows_stop: bool = False
    subject: Subject | None = None  # None while a call or a wait has no record.
    is_seeking: bool = False  # True while it is deferred because it may get the record of another branch.
    wanted: Wanted | None = None
    wait: WaitName | None = None
    entry: JournalEntry | None = None  # The outcome that it is about to get.
    is_retry: bool = False  # True if it has failed in an earlier attempt, without being caught.
    is_inserted: bool = False
    is_given_up: bool = False  # True once its cancellation is noted, which is earlier for a call (``giving_up``).
    is_start: bool = False  # True if it only starts a call.
    handles_error: bool = False
    inputs: tuple[int | None, bytes | None, str] = (None, None, "")  # A step's `StoredInputs`, once its work begins.


class Gate(NamedTuple):
    """Waits for an entry that belongs to no request or timer."""

    may_pass: Callable[[], bool]
    on_pass: Callable[[], None]
    patience_s: float  # After this time at the front of the line, it passes anyway.


class ReplayOrder:
    """The line of one attempt. `on_stall` is called when the branches are quiet, and the replay holds one of them back."""

    def __init__(
        self,
        journal: CallJournal,
        recorded: Iterable[JournalEntry],
        branches: Branches,
        began_s: float,
        on_fire: Callable[[BranchTimer, JournalEntry], None],
    ) -> None:
        """`recorded` is what the attempt must repeat, in its order."""
        self.line = OrderedDict.fromkeys(recorded)
        self.waiters: dict[JournalEntry, asyncio.Future[None] | BranchTimer | Gate] = {}
        self.deferred: dict[BranchRequest, asyncio.Future[None]] = {}
        self.timers: dict[BranchTimer, JournalEntry | None] = {}  # The held timers, and their entries in the line.
        self.recorded = set(self.line)  # The recorded entries that have not passed.
        self.replayed_s = began_s  # When the last of them passed.
        self.on_stall: Callable[[], None] = lambda: None
        self.has_waits = False  # If so, a suspension depends on `has_settled`.
        self._journal = journal
        self._branches = branches
        self._on_fire = on_fire
        self._ended_joins: set[object] = set()
        self._quiet = self._iterations = self._uninterrupted = 0
        self._is_ticking = self._is_closed = False

    # ------------------------------------------------------------------ requests

    def place_for(self, request: BranchRequest) -> int:
        if request.is_nested:
            return 0
        if request.is_inserted and self.recorded:
            return next(one for one in self.line if one in self.recorded).place - 1 or -1  # 0 would be no place.
        return self._journal.next_place()

    def enqueue(self, request: BranchRequest, entry: JournalEntry) -> None:
        request.entry = entry
        if request.is_nested:
            return
        self.line[entry] = None
        if request.is_inserted and self.recorded:
            self.line.move_to_end(entry, last=False)

    def drop(self, entry: JournalEntry | None) -> None:
        if entry is not None and entry in self.line:
            del self.line[entry]
            self.waiters.pop(entry, None)
            if entry in self.recorded:
                self.recorded.remove(entry)
                self.replayed_s = self._branches.now_s()
        self.stir()

    async def turn(self, request: BranchRequest, entry: JournalEntry) -> None:
        """Wait until the request may have this outcome."""
        request.entry = entry
        if entry not in self.line or request.is_nested or self._is_closed:
            return
        self._uninterrupted += 1
        is_next = self._branches.is_sequential and next(iter(self.line)) is entry
        if (is_next and self._uninterrupted < UNINTERRUPTED_OUTCOMES_MAX) or self._branches.root.task is None:
            self.drop(entry)
            return
        self._uninterrupted = 0
        self.waiters[entry] = future = asyncio.get_running_loop().create_future()
        await self._hold(request.branch, future)

    async def defer(self, request: BranchRequest) -> None:
        """Wait until new work may begin (*deferred work*)."""
        is_free = request.is_inserted or request.is_nested or self._is_closed or self._branches.root.task is None
        if (self.recorded or self.deferred) and not is_free:
            self.deferred[request] = future = asyncio.get_running_loop().create_future()
            try:
                await self._hold(request.branch, future)
            finally:
                self.deferred.pop(request, None)

    def insert(self, request: BranchRequest) -> None:
        """Let deferred work begin during the replay (*inserted work*)."""
        request.is_inserted = True
        self.wake(request)

    def wake(self, request: BranchRequest) -> None:
        wake_future(self.deferred.pop(request))
        self.stir()

    async def _hold(self, branch: Branch, future: asyncio.Future[None]) -> None:
        if self.recorded:
            for timer in [timer for one in branch.lineage() for timer in one.timers]:
                if not (timer.is_sleep or timer.is_held or self._journal.get(Kind.FIRED, timer.id)):
                    self._hold_timer(timer, None)
        branch.is_held = True
        self._start_ticking()
        try:
            await future
        finally:
            branch.is_held = False

    # ------------------------------------------------------------------ timers

    def timer_set(self, timer: BranchTimer) -> None:
        if self.recorded and self._journal.get(Kind.SET, id := timer.id):
            fired = self._journal.get(Kind.FIRED, id)
            if fired is None or (fired in self.line and fired not in self.waiters):
                self._hold_timer(timer, fired)
        self.stir()

    def enqueue_timer(self, timer: BranchTimer) -> None:
        entry = JournalEntry(Kind.FIRED, timer.id, self._journal.next_place(), False)
        self.line[entry] = None
        self._hold_timer(timer, entry)
        self._start_ticking()

    def release(self, timer: BranchTimer) -> None:
        timer.is_held = False
        if (entry := self.timers.pop(timer, None)) is not None:
            self.waiters.pop(entry, None)
        self.stir()

    def resume_timeouts(self, branch: Branch) -> None:
        for timer in [timer for one in branch.lineage() for timer in one.timers]:
            if timer.is_held and not timer.is_sleep and self.timers[timer] is None:
                self._resume(timer)

    def end_sleep(self, branch: Branch, entry: JournalEntry) -> bool:
        """End the branch's sleep that began before `entry`, and has no recorded end. Return whether it had one."""
        for timer in [one for one in branch.timers if one.is_sleep and one.is_held and self.timers[one] is None]:
            if (began := self._journal.get(Kind.SET, timer.id)) is not None and began.place < entry.place:
                self.release(timer)
                timer.fire()
                return True
        return False

    def _hold_timer(self, timer: BranchTimer, entry: JournalEntry | None) -> None:
        timer.is_held = True
        self.timers[timer] = entry
        if entry is not None:
            self.waiters[entry] = timer

    def _resume(self, timer: BranchTimer) -> None:
        self.release(timer)
        if not timer.is_sleep:
            timer.restart()
        elif timer.is_due:
            self.enqueue_timer(timer)

    # ------------------------------------------------------------------ the line

    def add_gate(self, entry: JournalEntry, gate: Gate) -> None:
        """Let a gate wait for an entry. If that is new, it joins the line like a recorded one, so that new work is deferred."""
        self.line[entry] = None
        self.recorded.add(entry)
        self.waiters[entry] = gate
        self.stir()

    def stir(self) -> None:
        self._quiet = 0
        if self.waiters or self.deferred or self.timers or (self.has_waits and not self.recorded):
            self._start_ticking()

    def has_settled(self) -> bool:
        """Return whether the branches have reacted to all that has happened. This visits each of them."""
        known = self._ended_joins
        self._ended_joins = {one for branch in self._branches.by_task.values() for one in ended_joins(branch.task)}
        if self._ended_joins - known:  # An end passes through nested joins one iteration at a time, and they give no notice.
            self.stir()
            return False
        return self._quiet >= QUIET_ITERATIONS

    def give(self, entry: JournalEntry) -> None:
        """Pass an entry, and wake what waits for it."""
        waiter, is_recorded = self.waiters.get(entry), entry in self.recorded
        self.drop(entry)
        if isinstance(waiter, BranchTimer):
            self.release(waiter)
            if not is_recorded:
                self._on_fire(waiter, entry)
            if waiter.is_due or entry.value:  # A timeout that has cancelled a request need not take its time again.
                waiter.fire()
        elif isinstance(waiter, Gate):
            waiter.on_pass()
        elif waiter is not None:
            wake_future(waiter)

    def close(self) -> None:
        """Stop holding anything, because the attempt has ended."""
        self._is_closed = True
        for waiter in [*self.waiters.values(), *self.deferred.values(), *self.timers]:
            if isinstance(waiter, asyncio.Future):
                wake_future(waiter)
            elif isinstance(waiter, BranchTimer) and waiter.is_due:
                waiter.fire()
        # Without these reference cycles, the attempt is freed at once.
        self.waiters = {entry: waiter for entry, waiter in self.waiters.items() if not isinstance(waiter, Gate)}
        self.on_stall = lambda: None
        self._on_fire = lambda *_: None

    def _start_ticking(self) -> None:
        if not (self._is_ticking or self._is_closed or (loop := self._branches.loop or asyncio.get_running_loop()).is_closed()):
            self._is_ticking = True
            self._quiet = self._iterations = 0
            loop.call_soon(self._tick, loop, context=Context())

    def _tick(self, loop: asyncio.AbstractEventLoop) -> None:
        self._quiet += 1
        self._iterations += 1
        if self._quiet < QUIET_ITERATIONS and self._iterations < RESTLESS_ITERATIONS_MAX:
            loop.call_soon(self._tick, loop)
            return
        self._is_ticking = False
        if not self._is_closed:
            self._advance()
        if self.has_waits and self._quiet < QUIET_ITERATIONS:
            self.stir()

    def _advance(self) -> None:
        first = next(iter(self.line), None)
        while first is not None and first.kind == Kind.FIRED and first not in self.waiters:  # This attempt lacks the timer.
            self.drop(first)
            first = next(iter(self.line), None)
        if not self.recorded and (self.deferred or next(iter(self.timers.values()), True) is None):
            self._end_replay()
        elif first is not None and self._may_pass(first):
            self.give(first)
        elif self.recorded and (self._iterations >= RESTLESS_ITERATIONS_MAX or self.has_settled()):
            self.on_stall()

    def _may_pass(self, entry: JournalEntry) -> bool:
        if isinstance(waiter := self.waiters.get(entry), BranchTimer):
            return waiter.is_due or entry.value or waiter.branch.slept_s + waiter.delay_s > AWAITED_SLEEPS_S_MAX
        return waiter.may_pass() if isinstance(waiter, Gate) else waiter is not None

    def _end_replay(self) -> None:
        for timer in [timer for timer, entry in self.timers.items() if entry is None]:
            self._resume(timer)
        for future in self.deferred.values():
            wake_future(future)
        self.deferred.clear()
        self.stir()


def wake_future(future: asyncio.Future[None] | None) -> None:
    if future is not None and not future.done() and not future.get_loop().is_closed():
        future.set_result(None)


class SharedWork:
    """A branch either does the work between `begin` and `end`, or waits with `join` and then looks again what is needed.

    Unlike a lock, it costs almost nothing while there is only one branch, and it wakes many branches at once.
    """

    is_running = False
    _joined: deque[asyncio.Future[None]] | None = None

    def begin(self) -> None:
        """Note that the running branch does the work. No other branch may be doing it."""
        self.is_running = True

    def join(self) -> asyncio.Future[None]:
        self._joined = self._joined or deque()
        self._joined.append(woken := asyncio.get_running_loop().create_future())
        return woken

    def end(self) -> None:
        self.is_running = False
        if self._joined is not None:
            _wake(self._joined)
            self._joined = None


def _wake(waiting: deque[asyncio.Future[None]]) -> None:
    if waiting and not (loop := waiting[0].get_loop()).is_closed():
        for _ in range(min(len(waiting), WOKEN_BRANCHES_MAX)):
            if not (woken := waiting.popleft()).done():
                woken.set_result(None)
        loop.call_soon(_wake, waiting)
