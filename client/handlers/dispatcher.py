"""The rules of a worker, for one group in one partition: which handler is called with what, and what is written when.

Pure: events are method calls, and what is to be done gathers in `effects`. Any number of dispatchers may believe that the
partition is theirs, and any may stop at any point: work is then done twice, and counts once. Rules:

*A session*
1. What a call has done counts when it is stored as commit k + 1, where k is the commit that it began with.
2. After any other answer than "newly stored", all that is in memory of the commit is forgotten, and the newest one is loaded.
   That includes "duplicate": the system says so of any body if number k + 1 was trimmed.
3. A commit's sends leave when it is stored, and the next commit when they are. Whoever loads a commit sends them again, under
   the numbers that stand in it.
4. The next message is the one after the cursor. News may come twice, or with a hole: then the messages are read.
5. An event that has steps comes before all others. A timer that is due comes after the messages that were stored before it.
6. A call that fails is tried again after 1 and 3 s; then the session is parked. So it is if its next message was trimmed.
7. A session without a commit begins with its first message that is still there; in a group that began later, with the first one
   after that beginning.
8. Only commits below the newest one are trimmed.

*Timers* stand in the commit. An *alarm* tells whoever works then to look at the session.

9. A commit with timers sends an alarm for the earliest, unless one is set that rings no later.
10. When an alarm rings, the commit is loaded anew. If timers are left, the session sets a new alarm before it is idle.
11. Alarms come with the news. Those of later spans are passed over, and read when their span begins.

*Checkpoints*
12. A checkpoint names all busy sessions. Whoever begins there treats them as if their alarms had rung.
13. Checkpoints follow each other as commits do: after a conflict the dispatcher goes on from the newest one.
14. A span's alarms are trimmed when a checkpoint has passed them.
15. If the group has got a new pattern, all is looked through again from the group's beginning.
16. While more sessions are busy than a checkpoint can name, none is written, and no alarm rings. News are taken until that
    checkpoint is overdue: the more messages wait, the fewer commits they need.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterable, Mapping, Sequence
from heapq import heappop, heappush
from itertools import takewhile
from typing import Any, Final, NamedTuple

from trilogue.actors.protocol.backoff import retry_after_s
from trilogue.actors.protocol.ids import HIDDEN, OUTBOX_ID_HEX_DIGITS, sender_id_of
from trilogue.actors.protocol.invariants import require, violated
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.vocabulary import Code
from trilogue.actors.protocol.writes import Written
from trilogue.client.handlers.commits import (
    AT_ONCE,
    SPAN_US,
    WRITER,
    Checkpoint,
    Commit,
    Names,
    Parked,
    Send,
    Timers,
    checkpoint_of,
    commit_of,
    pack,
    unpack,
)

NEVER: Final = 1 << 62
RUN_OVERHEAD_BYTES: Final = 400
MESSAGE_OVERHEAD_BYTES: Final = 48


class Waiting(NamedTuple):
    """A run of messages that wait for their handler."""

    first_seq: int
    sender_id: str
    stored_at_us: int
    bodies: list[bytes]
    size_bytes: int


class Result(NamedTuple):
    """What a call has done since its last result. With a `waiter` the call goes on, when it is told to (`Resume`)."""

    cursor: int
    state: bytes
    timers: Timers
    steps: Mapping[str, bytes]
    steps_timer: str
    sends: Sequence[tuple[str, bytes]]
    failure: Parked | None = None
    waiter: Any = None


class Cell:
    """One session in memory. Others only read it."""

    __slots__ = (
        "awaited", "begins_after", "commit", "commit_bytes", "handler", "head", "is_called", "is_new", "is_stale", "name",
        "number", "rang_us", "refused", "rest_ms", "results", "sender", "session", "tries", "unsent", "waiting",
        "waiting_bytes",
    )  # fmt: skip

    def __init__(self, session: str, name: str, sender: str, handler: Any) -> None:
        self.session, self.name, self.sender, self.handler = session, name, sender, handler
        self.number = self.commit_bytes = 0
        self.commit: Commit | None = None  # number `number` of the session `name`; None: it must be loaded
        self.is_new = False  # there is none, and `commit` only says where to begin
        self.is_stale = False  # an alarm has rung since it was loaded
        self.rang_us = 0  # the latest alarm that has rung
        self.begins_after: int | None = None  # the seq before the first message that was seen
        self.head = 0  # the last seq that is known
        self.waiting: list[Waiting] = []  # without a hole
        self.waiting_bytes = 0
        self.awaited = 0  # answers: nothing happens before all have come
        self.is_called = False
        self.results: list[Result] = []
        self.unsent: Sequence[Send] = ()
        self.refused = False  # whether one of them was
        self.tries = self.rest_ms = 0


class Load(NamedTuple):
    """Read the session's newest commit; `with_head`: and its last seq. Answered by `loaded`."""

    cell: Cell
    with_head: bool


class Read(NamedTuple):
    """Read the messages after `after`, up to `upto`, or the first of them. Answered by `read`."""

    cell: Cell
    after: int
    upto: int


class Handle(NamedTuple):
    """Call the handler, from this commit on, with a timer or with these messages. Answered by `handled`."""

    cell: Cell
    commit: Commit
    timer: str
    runs: Sequence[Waiting]


class Resume(NamedTuple):
    """Tell a call that waits whether its step is stored. If not, it must end."""

    waiter: Any
    is_stored: bool


class Write(NamedTuple):
    """Write a run. Answered by `written`. `what` it is, is for the dispatcher alone."""

    session: str
    sender_id: str
    first_n: int
    bodies: list[bytes]
    cell: Cell | None
    what: Any
    waiter: Any = None


class Rest(NamedTuple):
    """Wait. Answered by `rested`."""

    cell: Cell
    ms: int


class Trim(NamedTuple):
    """Trim a session. It may fail, and is not answered."""

    session: str
    before: int


class LoadCheckpoint(NamedTuple):
    """Read the newest message of this session. Answered by `checkpoint_loaded`."""

    session: str


class LoadAlarms(NamedTuple):
    """Read the first of these spans that has alarms, or else the last one. Answered by `alarms_loaded`."""

    first: int
    last: int


Effect = Load | Read | Handle | Resume | Write | Rest | Trim | LoadCheckpoint | LoadAlarms


class Dispatcher:
    """Set `now_us` before an event; take `effects` away after it. Call `tick` when they are done, and at `due_us`."""

    def __init__(self, names: Names, patterns: Sequence[str], handler_of: Callable[[str], Any], limits: Limits) -> None:
        """`handler_of` returns None for a session that has no handler."""
        self.now_us = 0
        self.effects: list[Effect] = []
        self.is_on = False
        self.busy: dict[str, Cell] = {}
        self._idle: OrderedDict[str, Cell] = OrderedDict()  # the longest unused first
        self._idle_bytes = 0
        self._names, self._patterns, self._handler_of, self._limits = names, patterns, handler_of, limits
        # checkpoints
        self._frame: int | None = None  # up to which news were taken; None until a checkpoint is loaded
        self._begin = self._checkpoints = self._checkpoint_us = 0
        self._has_changed = False  # since the last one
        self._checkpointing: Effect | None = None  # answers to any other one are old
        # alarms
        self._alarms: list[tuple[int, str]] = []  # a heap
        self._span, self._span_name, self._span_head = 0, "", 0
        self._loading: LoadAlarms | None = None  # the same
        self._passed: list[Trim] = []

    # ------------------------------------------------------------------ the partition

    def turn(self, is_on: bool) -> None:
        """It is this worker's turn, or not any more: then calls that have begun are committed, and no other one begins."""
        if is_on != self.is_on:
            self.is_on = is_on
            self._idle.clear()
            self._idle_bytes = 0
            self._lose_place()

    @property
    def wants_above(self) -> int | None:
        """Above which frame it wants news now; None: it wants none."""
        limits = self._limits
        is_overdue = abs(self.now_us - self._checkpoint_us) >= 1000 * limits.checkpoint_overdue_ms
        busy_max = limits.checkpoint_sessions_max if is_overdue else limits.busy_sessions_max
        return self._frame if len(self.busy) <= busy_max else None

    @property
    def _has_room(self) -> bool:
        """Whether it knows its place, and a checkpoint could name all busy sessions."""
        return self._frame is not None and len(self.busy) <= self._limits.checkpoint_sessions_max

    def news(self, above: int, upto: int, runs: Iterable[Sequence[Any]], *, are_old: bool = False) -> None:
        """These runs are in the frames above `above`, up to `upto`. Old ones may be trimmed, and their bodies are not used."""
        if above != self._frame:
            return
        self._frame = upto
        self._has_changed |= are_old
        busy, touched = self.busy, dict[Cell, None]()
        for run in runs:
            self._has_changed = True
            cell = busy.get(run[1]) or self._wake(run[1])
            if cell is None:
                if run[1].startswith(self._names.all_alarms):
                    self._take_alarms(run)
                continue
            touched[cell] = None
            if cell.begins_after is None or run[4] <= cell.begins_after:
                cell.begins_after = run[4] - 1
            cell.head = max(cell.head, run[4] + len(run[7]) - 1)
            if not are_old:
                self._keep(cell, run)
        for cell in touched:
            self._go_on(cell)

    def tick(self) -> None:
        """Let alarms ring, read the next ones, and write a checkpoint, as far as these are due."""
        alarms, span = self._alarms, self.now_us // SPAN_US
        while self._has_room and alarms and alarms[0][0] <= self.now_us:
            self._ring(*heappop(alarms))
        if not self._has_room or self._loading is not None:
            return
        if span != self._span:  # also if the clock was set back
            self._load_alarms(min(span, self._span + 1), span)
        elif self._checkpoint_due_us <= self.now_us:
            self._write_checkpoint()

    @property
    def due_us(self) -> int:
        """When `tick` has something to do, if nothing else happens."""
        if not self._has_room or self._loading is not None:
            return NEVER
        return min(self._alarms[0][0] if self._alarms else NEVER, (self._span + 1) * SPAN_US, self._checkpoint_due_us)

    # ------------------------------------------------------------------ checkpoints

    def checkpoint_loaded(self, asked: LoadCheckpoint, number: int, body: bytes | None) -> None:
        """This is the newest checkpoint."""
        if asked is not self._checkpointing:
            return
        frame, span, busy, patterns, self._begin = checkpoint_of(body, self.now_us)
        # Not another one at once: it would name the same sessions, and two workers would wake them for each other without end.
        self._checkpointing, self._checkpoints, self._checkpoint_us = None, number, self.now_us
        self._frame = frame if {*self._patterns} <= {*patterns} else self._begin
        self._load_alarms(span, span)
        for session, begins_after in busy.items():
            self._ring(NEVER, session, begins_after)

    def _lose_place(self) -> None:
        self._frame = self._loading = self._checkpointing = None
        self._alarms, self._passed, self._span_name, self._span_head = [], [], "", 0
        if self.is_on:
            self._checkpointing = LoadCheckpoint(self._names.checkpoints)
            self.effects.append(self._checkpointing)

    @property
    def _checkpoint_due_us(self) -> int:
        if not self._has_changed or self._checkpointing is not None:
            return NEVER
        return self._checkpoint_us + 1000 * self._limits.checkpoint_ms if self._checkpoint_us <= self.now_us else 0

    def _write_checkpoint(self) -> None:
        assert self._frame is not None
        busy = {session: cell.begins_after for session, cell in self.busy.items()}
        body = pack(Checkpoint(self._frame, self._span, busy, self._patterns, self._begin))
        self._checkpointing = Write(self._names.checkpoints, WRITER, self._checkpoints + 1, [body], None, self._passed)
        self._has_changed, self._checkpoint_us, self._passed = False, self.now_us, []
        self.effects.append(self._checkpointing)

    def _checkpoint_written(self, write: Write, counts: bool) -> None:
        if write is not self._checkpointing:
            return
        if counts:
            self._checkpointing, self._checkpoints = None, write.first_n
            self.effects += write.what
        else:
            self._lose_place()

    # ------------------------------------------------------------------ alarms

    def alarms_loaded(self, asked: LoadAlarms, span: int, runs: Iterable[Sequence[Any]]) -> None:
        """These are the alarms of the span."""
        if asked is not self._loading:
            return
        if self._span_head and span > self._span:
            self._passed.append(Trim(self._span_name, self._span_head + 1))
        self._span, self._span_name, self._span_head = span, self._names.alarms(span), 0
        self._loading, self._has_changed = None, True
        for run in runs:
            self._take_alarms(run)

    def _load_alarms(self, first: int, last: int) -> None:
        if first <= self._span:  # the clock was set back: not all that was passed may have rung
            self._passed = []
        self._loading = LoadAlarms(first, min(last, first + self._limits.subscribe_sessions_max - 1))
        self.effects.append(self._loading)

    def _take_alarms(self, run: Sequence[Any]) -> None:
        last = self._loading.last if self._loading is not None else self._span
        for due_us, session in map(unpack, run[7]):
            if due_us // SPAN_US <= last:
                heappush(self._alarms, (due_us, session))
        if run[1] == self._span_name:
            self._span_head = max(self._span_head, run[4] + len(run[7]) - 1)

    def _ring(self, due_us: int, session: str, begins_after: int | None = None) -> None:
        if due_us == AT_ONCE and session in self.busy:  # or an operator's commit would always come second
            self.busy[session].rest_ms = self._limits.operator_ms
        cell = self.busy.get(session) or self._wake(session)
        if cell is not None:
            cell.is_stale, cell.rang_us = True, max(cell.rang_us, due_us)
            cell.begins_after = min((seq for seq in (begins_after, cell.begins_after) if seq is not None), default=None)
            self._go_on(cell)

    # ------------------------------------------------------------------ sessions in memory

    def _wake(self, session: str) -> Cell | None:
        """Make the session busy; None if it has no handler."""
        cell = self._idle.pop(session, None)
        if cell is not None:
            self._idle_bytes -= cell.commit_bytes
        elif session.startswith(HIDDEN) or (handler := self._handler_of(session)) is None:
            return None
        else:
            cell = Cell(session, self._names.commits(session), self._names.sender(session), handler)
        self.busy[session] = cell
        return cell

    def _make_idle(self, cell: Cell) -> None:
        del self.busy[cell.session]
        self._has_changed = True
        if self.is_on and not cell.is_new:
            cell.waiting, cell.waiting_bytes, cell.rang_us, cell.tries = [], 0, 0, 0
            self._idle[cell.session] = cell
            self._idle_bytes += cell.commit_bytes
            while len(self._idle) > self._limits.idle_sessions_max or self._idle_bytes > self._limits.idle_bytes_max:
                self._idle_bytes -= self._idle.popitem(last=False)[1].commit_bytes

    def _keep(self, cell: Cell, run: Sequence[Any]) -> None:
        """Keep the run if it follows those that wait, and if the session has not used up its share of the memory."""
        waiting, bodies = cell.waiting, run[7]
        if waiting:
            follows = run[4] == waiting[-1].first_seq + len(waiting[-1].bodies)
            if not follows or cell.waiting_bytes * len(self.busy) > self._limits.busy_bytes_max:
                return
        size = RUN_OVERHEAD_BYTES + MESSAGE_OVERHEAD_BYTES * len(bodies) + sum(map(len, bodies))
        waiting.append(Waiting(run[4], run[2], run[5], bodies, size))
        cell.waiting_bytes += size

    # ------------------------------------------------------------------ what a session does next

    def _go_on(self, cell: Cell) -> None:
        """Do the session's next step, unless it waits for something."""
        while not cell.awaited:
            commit = cell.commit
            if cell.rest_ms and (cell.refused or not (cell.unsent or cell.results or cell.is_called)):
                self._await(cell, Rest(cell, cell.rest_ms))
            elif cell.unsent:
                self._send(cell)
            elif cell.results:
                self._take_result(cell, cell.results.pop(0))
            elif cell.is_called:
                return
            elif self.is_on and (commit is None or cell.is_stale):
                self._await(cell, Load(cell, cell.is_stale))
                cell.is_stale = False
            elif not self.is_on or commit is None or commit.parked is not None or not self._begin_next(cell, commit):
                self._make_idle(cell)
                return

    def _await(self, cell: Cell, effect: Effect) -> None:
        cell.awaited += 1
        self.effects.append(effect)

    def _answered(self, cell: Cell) -> None:
        cell.awaited -= 1
        self._go_on(cell)

    def _begin_next(self, cell: Cell, commit: Commit) -> bool:
        """Begin with the next event (rules 4, 5 and 10); False: there is nothing to do."""
        runs = _after(cell, commit.cursor) if cell.head > commit.cursor else []
        if not runs and cell.head > commit.cursor:
            self._await(cell, Read(cell, commit.cursor, min(cell.head, commit.cursor + self._limits.page_messages_max)))
            return True
        timer = ""
        if commit.steps:
            timer, runs = commit.steps_timer, runs[:1]
        elif commit.timers:
            due_us, first = min((due_us, name) for name, (due_us, _) in commit.timers.items())
            if due_us <= self.now_us:
                runs = [*takewhile(lambda run: run.stored_at_us <= due_us, runs)]
                timer = "" if runs else first
        if timer or runs:
            cell.is_called = True
            self.effects.append(Handle(cell, commit, timer, () if timer else runs))
        elif commit.timers and not commit.alarm_us:
            self._commit(cell, commit)
        else:
            return False
        return True

    def loaded(self, cell: Cell, number: int, body: bytes | None, head: int) -> None:
        """This is the session's newest commit. No body: there never was one, or it is gone. `head`: 0 unless it was asked
        for."""
        before = cell.commit
        cell.number, cell.commit_bytes, cell.is_new = number, len(body or b""), body is None
        if body is not None:
            commit = commit_of(body)
            has_rung = 0 < commit.alarm_us <= max(cell.rang_us, self.now_us)
            cell.commit, cell.unsent = commit._replace(alarm_us=0) if has_rung else commit, commit.sends
            cell.head = max(cell.head, head, commit.cursor + bool(commit.steps and not commit.steps_timer))
        elif cell.begins_after is None:  # an alarm of a session that was removed
            cell.commit, cell.head = Commit(0), 0
        else:
            cell.commit, cell.head = Commit(cell.begins_after if self._begin else 0), max(cell.head, head)
            if number:  # the messages that were handled before it are gone, too: only a store can say which
                cell.waiting, cell.waiting_bytes = [], 0
        if before is None or before.cursor != cell.commit.cursor:
            cell.tries = 0
        cell.rest_ms = 0
        self._answered(cell)

    def read(self, asked: Read, runs: Sequence[Sequence[Any]]) -> None:
        """These are the first messages that are there of those that were asked for."""
        cell, commit = asked.cell, asked.cell.commit
        assert commit is not None
        cell.waiting, cell.waiting_bytes = [], 0
        for run in runs:
            self._keep(cell, run)
        last_gone = runs[0][4] - 1 if runs else asked.upto
        if not runs and asked.upto < cell.head:
            self._await(cell, Read(cell, asked.upto, min(cell.head, asked.upto + self._limits.page_messages_max)))
        elif cell.is_new:
            cell.commit = Commit(last_gone)
        elif last_gone > commit.cursor:
            reason = f"messages {commit.cursor + 1} to {last_gone} were trimmed before they were handled"
            self._commit(cell, commit._replace(parked=Parked(reason, self.now_us, last_gone)))
        self._answered(cell)

    def rested(self, cell: Cell) -> None:
        """The session has rested for long enough."""
        cell.rest_ms = 0
        self._answered(cell)

    # ------------------------------------------------------------------ commits and sends

    def handled(self, cell: Cell, result: Result | None) -> None:
        """A call has ended, or wants a step to be kept. None: it has not begun, since the turn was over by then."""
        require(cell.is_called, "only a handler that was called has a result")
        cell.is_called = result is not None and result.waiter is not None
        if result is not None:
            cell.results.append(result)
        self._go_on(cell)

    def _take_result(self, cell: Cell, result: Result) -> None:
        last = cell.commit
        cursor, state, timers, steps, steps_timer, sends, failure, waiter = result
        if last is None or last.parked is not None:
            if waiter is not None:
                self.effects.append(Resume(waiter, False))
            return
        require(last.cursor <= cursor <= cell.head, "a call goes on from the cursor, with messages that are there")
        if cursor > last.cursor or (failure is None and waiter is None):
            cell.tries = 0
        if failure is not None and self._tries_again(cell):
            if cursor == last.cursor:
                return
            failure = None
        commit = Commit(cursor, state, timers, last.alarm_us, steps, steps_timer, (), last.identity, last.next_n, failure)
        self._commit(cell, commit, sends, waiter)

    def _tries_again(self, cell: Cell) -> bool:
        """Count a failure; whether the session rests and tries again (rule 6)."""
        cell.tries += 1
        if cell.tries >= self._limits.call_tries_max:
            return False
        cell.rest_ms = round(1000 * retry_after_s(cell.tries - 1))
        return True

    def _commit(self, cell: Cell, commit: Commit, sends: Sequence[tuple[str, bytes]] = (), waiter: Any = None) -> None:
        """Write the next commit, with these sends and those that it needs itself."""
        if commit.parked is not None:
            sends = [*sends, (self._names.parked, cell.session.encode())]
        elif commit.timers:
            due_us = min(due_us for due_us, _ in commit.timers.values())
            if not 0 < commit.alarm_us <= due_us:
                sends = [*sends, (self._names.alarms(due_us // SPAN_US), pack((due_us, cell.session)))]
                commit = commit._replace(alarm_us=due_us)
        elif commit.alarm_us:
            commit = commit._replace(alarm_us=0)
        if sends or commit.sends:
            commit = commit.sending(sends, cell.number + 1, self._limits.commit_targets_max)
        self._await(cell, Write(cell.name, WRITER, cell.number + 1, [pack(commit)], cell, commit, waiter))

    def _send(self, cell: Cell) -> None:
        sends, cell.unsent, cell.refused = cell.unsent, (), False
        for send in sends:
            target, identity, first_n, bodies = send
            sender_id = sender_id_of(cell.sender, f"{identity:0{OUTBOX_ID_HEX_DIGITS}x}")
            self._await(cell, Write(target, sender_id, first_n, bodies, cell, send))

    def written(self, write: Write, outcome: Written | None) -> None:
        """This is what became of a write; None: nobody knows."""
        cell = write.cell
        if cell is not None and write.sender_id != WRITER:
            self._sent(cell, write, outcome)
            return
        counts = outcome is not None and not outcome.code and not outcome.duplicate
        if counts and write.first_n % self._limits.commits_kept_max == 0:
            self.effects.append(Trim(write.session, write.first_n))
        if cell is None:
            self._checkpoint_written(write, counts)
            return
        if counts:
            cell.number, cell.commit, cell.unsent = write.first_n, write.what, write.what.sends
            cell.commit_bytes, cell.is_new = len(write.bodies[0]), False
        else:
            cell.commit = None
        if write.waiter is not None:
            self.effects.append(Resume(write.waiter, counts))
        self._answered(cell)

    def _sent(self, cell: Cell, write: Write, outcome: Written | None) -> None:
        """A send is refused only by a SessionActor that was replaced, or if its target is closed, or has another past."""
        if outcome is None:
            self.effects.append(write)
            return
        if (commit := cell.commit) is None:
            violated("a send has left before its commit")
        if outcome.code != Code.OK:
            cell.unsent, cell.refused = [*cell.unsent, write.what], True
        if cell.awaited == 1 and cell.refused and not self._tries_again(cell):
            refused, cell.unsent, cell.refused = cell.unsent, (), False
            if commit.parked is None:
                reason = f"session {refused[0][0]!r} refuses what was sent to it: is it closed, or was a backup restored?"
                parked = Parked(reason, self.now_us, commit.cursor, refused=refused)
                self._commit(cell, commit._replace(parked=parked, next_n={}))
        self._answered(cell)


def _after(cell: Cell, cursor: int) -> list[Waiting]:
    """Forget the runs that are handled. Returns the others if the first of them has the message after the cursor."""
    waiting, done = cell.waiting, 0
    for run in waiting:
        if run.first_seq + len(run.bodies) > cursor + 1:
            break
        done += 1
        cell.waiting_bytes -= run.size_bytes
    del waiting[:done]
    return waiting[:] if waiting and waiting[0].first_seq <= cursor + 1 else []
