"""How far a worker has come in one partition: its place in the feed, its alarms and its checkpoints. Pure.

- *Spans.* Alarms arrive through the feed. They are grouped in ten-minute *spans*. The alarms of a future span are read when
  that span begins.
- *Checkpoints.* A checkpoint lists all *busy* sessions, which are those with unfinished work. A worker that resumes from it
  acts as if an alarm had fired for each of them. The checkpoint's frame precedes the backlog's runs and the gap.
- Checkpoints are numbered like commits. A worker with a part of the partition merges its progress into the newest one
  (``checkpoints``). If its shares change, or another worker has written their progress, it resumes from the newest. The smaller
  its part, the less often it writes. After a conflict it waits for an arbitrary part of its interval, so the workers soon write
  at different times.
- A span's alarms are trimmed once a checkpoint records that they have fired in all shares. This includes alarms that arrive
  after their span has ended. The checkpoint's frame must have passed them.
- If the group has a new pattern, the log is scanned again from the group's starting frame.
- *Overload.* A busy session is *working* unless it is waiting. While more sessions are working than a checkpoint can list, no
  checkpoint is written and no alarm fires. The dispatcher still consumes the feed, because each commit can then cover more
  messages. It pauses the feed once the checkpoint is overdue. Waiting sessions that do not fit into the checkpoint get
  bookmarks (``checkpoints``), once in each span. If they have no commit yet, the checkpoint's frame precedes their first
  messages instead.

*The gap* is the range of frames with runs that the feed no longer had, or that the backlog has refused. It is read from a
store, in order, while the feed goes on. Only a group that skips old messages pauses its feed instead, because each of its
sessions starts at the first message that the worker sees.
"""

from collections.abc import Iterable, Sequence
from hashlib import shake_128
from heapq import heappop, heappush
from itertools import islice
from typing import Any, Final, Protocol

from trilogue.actors.protocol.delivery.shares import ALL_SHARES, SHARES
from trilogue.actors.protocol.format.records import Run
from trilogue.actors.protocol.ids import sender_of
from trilogue.actors.protocol.limits import Limits
from trilogue.commits.commit import SPAN_US, GroupSessionNames, pack, unpack
from trilogue.durable.bookkeeping.checkpoints import BOOKMARK_SENDER, CHECKPOINT_BYTES_MAX, Checkpoint, checkpoint_of
from trilogue.durable.workers.rules.effects import (
    Effect,
    HandledSession,
    LoadAlarmsEffect,
    LoadCheckpointEffect,
    ReadFramesEffect,
    TrimSessionEffect,
    WriteBookmarksEffect,
    WriteCheckpointEffect,
    named_run,
)
from trilogue.durable.workers.rules.parties import PartyLoad
from trilogue.durable.workers.rules.scheduler import Alarm, Backlog, CallScheduler

NEVER: Final = 1 << 62
# The workers of a partition together write about this many checkpoints in `checkpoint_ms`, until each waits the longest time.
CHECKPOINTS_PER_INTERVAL: Final = 4
CHECKPOINT_INTERVALS_MAX: Final = 16
BOOKMARKS_AT_ONCE_MAX: Final = 2_048
# One read of the gap aims at this many runs, so that decoding it does not delay other work.
GAP_READ_RUNS: Final = 512
GAP_READ_FRAMES_MAX: Final = 256


class Sessions(Protocol):
    """The dispatcher, as its `PartitionProgress` sees it."""

    now_us: int
    shares: int
    effects: list[Effect]
    busy: dict[str, HandledSession]
    scheduler: CallScheduler
    backlog: Backlog

    def owns(self, session: str) -> bool:
        """Return whether this worker owns the session's share."""

    def begin_queued(self) -> None:
        """Begin some of the backlog's sessions, if it is their turn."""

    def defers(self, alarm: Alarm) -> bool:
        """Return whether a due alarm was deferred (``scheduler``)."""

    def fire_alarm(self, due_us: int, session: str, begins_after: int | None = None) -> None:
        """Make the session reload its commit, and do whatever work is due."""


class PartitionProgress:
    def __init__(self, sessions: Sessions, names: GroupSessionNames, patterns: Sequence[str], limits: Limits) -> None:
        self._sessions = sessions
        self._scheduler = sessions.scheduler
        self._names = names
        self._patterns = patterns
        self._limits = limits
        # checkpoints
        self.frame: int | None = None  # The last frame consumed from the feed, or None until a checkpoint is loaded.
        self.begin = 0  # The group ignores all frames up to this one.
        self.started, self.accepts_gaps = 0, False  # As in `Checkpoint`.
        self._checkpoints = 0  # The number of the checkpoint that this worker has last resumed from or written.
        self._checkpoint_us = 0
        self._interval_us = 1000 * limits.checkpoint_ms
        self.has_changed = False  # True if there was progress since the last checkpoint.
        # The checkpoint load or write that is in flight. Responses to any other are ignored.
        self._checkpointing: Effect | None = None
        self._bookmarked: set[str] = set()  # The unfinished sessions that have a bookmark in `_span`.
        self.suspended: set[str] = set()  # The sessions that the next checkpoint adds to the ``bookkeeping.session_lists``.
        self._listed_since = 0
        # timer wake-ups
        self._alarms: list[Alarm] = []  # A heap.
        self._span = 0
        self._span_name = ""
        self._span_head = 0
        # The load of wake-ups that is in flight. Responses to any other are ignored.
        self._loading: LoadAlarmsEffect | None = None
        self._passed: list[TrimSessionEffect] = []
        self._held: list[TrimSessionEffect] = []  # Trims that wait for a checkpoint of frame `_held_frame`.
        self._held_frame = self._held_span = 0
        self._alarms_frame = 0  # All loaded alarms are in the frames up to this one.
        # the gap
        self._gap: range = range(0)  # The frames after `start`, up to `stop`.
        self._reading: ReadFramesEffect | None = None  # The read that is in flight. Responses to any other are ignored.
        self._frames_at_once = 1

    @property
    def feed_after(self) -> int | None:
        """The frame after which to fetch new messages, or None to pause fetching."""
        if self.begin and (self._gap or self._sessions.backlog.is_full):
            return None
        return self.frame if self.working <= self.working_max else None

    @property
    def may_read_ahead(self) -> bool:
        return not self.begin

    @property
    def working(self) -> int:
        """The number of busy sessions that are not waiting (*overload*)."""
        return len(self._sessions.busy) - len(self._scheduler.waiting)

    @property
    def working_max(self) -> int:
        """While `working` exceeds this, the feed pauses and no session begins."""
        limits = self._limits
        overdue_us = self._interval_us + 1000 * (limits.checkpoint_overdue_ms - limits.checkpoint_ms)
        is_overdue = abs(self._sessions.now_us - self._checkpoint_us) >= overdue_us
        return limits.checkpoint_sessions_max if is_overdue else limits.busy_sessions_max

    @property
    def next_party(self) -> PartyLoad | None:
        party = self._scheduler.next_party(working := self.working)
        return party if party is not None and working <= self.working_max else None

    @property
    def seen_frame(self) -> int | None:
        """The frame up to which all runs have been received."""
        return self._gap.start if self._gap else self.frame

    def has_seen(self, frame: int) -> bool:
        """Return whether all runs up to `frame` have been received, and no timer wake-ups are still being loaded."""
        return (seen := self.seen_frame) is not None and seen >= frame and self._loading is None

    def has_begun(self, frame: int) -> bool:
        """Like `has_seen`, but none of these runs may still wait in the backlog."""
        return self.has_seen(frame) and self._begun_frame >= frame

    @property
    def _begun_frame(self) -> int:
        return min(frame for frame in (self.seen_frame, self._sessions.backlog.oldest_frame) if frame is not None)

    @property
    def has_room(self) -> bool:
        return self.frame is not None and self.working <= self._limits.checkpoint_sessions_max

    def tick(self) -> None:
        """Do what is due: fire alarms, begin queued sessions, read the gap, load the next span, and write a checkpoint."""
        alarms, span = self._alarms, self._sessions.now_us // SPAN_US
        while alarms and alarms[0].due_us <= self._sessions.now_us and self.has_room:
            if not self._sessions.defers(alarm := heappop(alarms)):
                self._fire(alarm)
        if self._scheduler.deferred and self.frame is not None:
            for alarm in islice(self._scheduler.released(), max(0, self._limits.checkpoint_sessions_max - self.working)):
                self._fire(alarm)
        if self._sessions.backlog.sources:
            self._sessions.begin_queued()
        if self._gap and self._reading is None and self._sessions.backlog.wants_old_runs:
            self._reading = ReadFramesEffect(self._gap.start, min(self._gap.stop, self._gap.start + self._frames_at_once))
            self._sessions.effects.append(self._reading)
        if not self.has_room or self._loading is not None:
            return
        if span != self._span:  # This is also true if the clock was set back.
            self._load_alarms(min(span, self._span + 1), span)
        elif self._checkpoint_due_us <= self._sessions.now_us:
            self._begin_checkpoint()

    @property
    def due_us(self) -> int:
        """The time at which `tick` must be called if no other event occurs."""
        if self._sessions.backlog.sources and self.next_party is not None:
            return 0
        if not self.has_room or self._loading is not None:
            return NEVER
        due_us = self._checkpoint_due_us
        if (span_end_us := (self._span + 1) * SPAN_US) < due_us:
            due_us = span_end_us
        return min(due_us, self._alarms[0].due_us) if self._alarms else due_us

    # ------------------------------------------------------------------ the gap

    def missed(self, above: int, upto: int) -> None:
        self._gap = range(self._gap.start if self._gap else above, upto)

    def caught_up(self, effect: ReadFramesEffect, upto: int, runs: int) -> bool:
        """Note that `effect` has read `runs` runs, up to frame `upto`. Return False if they must be ignored."""
        if effect is not self._reading:
            return False
        self._reading, self.has_changed = None, True
        self._gap = range(upto, self._gap.stop)
        fitting = (upto - effect.above) * GAP_READ_RUNS // (runs + 1)
        self._frames_at_once = max(1, min(fitting, 2 * self._frames_at_once, GAP_READ_FRAMES_MAX))
        return True

    # ------------------------------------------------------------------ checkpoints

    def checkpoint_loaded(self, effect: LoadCheckpointEffect, number: int, body: bytes | None) -> None:
        """Handle the newest checkpoint, which `effect` has loaded: resume from it, or write its successor."""
        if effect is not self._checkpointing:
            return
        self._checkpointing = None
        newest = checkpoint_of(body, self._sessions.now_us)
        parts = newest.parts_for(self._sessions.shares, number)
        if self.frame is not None:
            if any(part.number > self._checkpoints for part in parts):
                self.restart()
            elif self._may_checkpoint:
                self._write_checkpoint(newest, number)
            return
        # Delay the next checkpoint. Otherwise two competing workers would keep rewriting the same list of busy sessions.
        self._checkpoints = number
        self._checkpoint_us = self._sessions.now_us
        self.begin, self.started, self.accepts_gaps = newest.begin, newest.started, newest.accepts_gaps
        self._listed_since = newest.listed_since or number + 1
        self.frame = min(part.frame if {*self._patterns} <= {*part.patterns} else self.begin for part in parts)
        self.started = max([self.started, *(part.frame for part in parts if not {*self._patterns} <= {*part.patterns})])
        span = min(part.span for part in parts)
        self._load_alarms(span, span)
        for session, begins_after in newest.busy.items():
            if self._is_own(session):
                self._sessions.fire_alarm(NEVER, session, begins_after)

    def _is_own(self, session: str) -> bool:
        """Return whether a listed session is this worker's. After a division, lists also have other partitions' sessions."""
        return self._sessions.owns(session) and self._names.has(session)

    def restart(self) -> None:
        """Forget all progress. If the worker owns any share, resume from the newest checkpoint."""
        self.frame = None
        self._loading = None
        self._checkpointing = None
        self._alarms = []
        self._scheduler.deferred.clear()
        self._passed, self._held = [], []
        self._gap, self._reading = range(0), None
        self._sessions.backlog.clear()
        self._span_name = ""
        self._span_head = 0
        if self._sessions.shares:
            intervals = SHARES / self._sessions.shares.bit_count() / CHECKPOINTS_PER_INTERVAL
            self._interval_us = int(1000 * self._limits.checkpoint_ms * min(max(intervals, 1), CHECKPOINT_INTERVALS_MAX))
            self._checkpointing = LoadCheckpointEffect(self._names.checkpoints)
            self._sessions.effects.append(self._checkpointing)

    @property
    def _checkpoint_due_us(self) -> int:
        if not self.has_changed or self._checkpointing is not None:
            return NEVER
        return self._checkpoint_us + self._interval_us if self._checkpoint_us <= self._sessions.now_us else 0

    @property
    def _may_checkpoint(self) -> bool:
        """Whether all due alarms have fired, as they have when `tick` begins a checkpoint."""
        has_due = bool(self._alarms) and self._alarms[0].due_us <= self._sessions.now_us
        return self.has_room and self._loading is None and not has_due and self._sessions.now_us // SPAN_US == self._span

    def _begin_checkpoint(self) -> None:
        if self._sessions.shares == ALL_SHARES:
            self._write_checkpoint(None, self._checkpoints)
        else:
            self._checkpointing = LoadCheckpointEffect(self._names.checkpoints)
            self._sessions.effects.append(self._checkpointing)

    def _write_checkpoint(self, newest: Checkpoint | None, number: int) -> None:
        """Write the successor of checkpoint `number`. That is `newest`, which is None if this worker owns all shares."""
        assert self.frame is not None
        sessions = self._sessions
        busy = self._unfinished()
        frame = self._begun_frame
        if len(busy) > self._limits.checkpoint_sessions_max:
            frames = {one.session: one.begins_above for one in self._scheduler.waiting if one.is_new and one.session in busy}
            preceded = {session: above for session, above in frames.items() if above is not None}
            if self._write_bookmarks(busy, len(busy) - len(preceded)):
                return
            busy = {session: seq for session, seq in busy.items() if session not in preceded}
            frame = min([frame, *preceded.values()])
        bookmarked_span = self._span if self._bookmarked else 0
        fired_before_us = min((self._span + 1) * SPAN_US, self._alarms[0].due_us if self._alarms else NEVER)
        checkpoint = Checkpoint(
            frame, self._span, busy, self._patterns, self.begin, (), bookmarked_span, self._listed_since, fired_before_us
        )._replace(started=self.started, accepts_gaps=self.accepts_gaps)
        if newest is not None:
            checkpoint = newest.merged(checkpoint, sessions.shares, number)
        self._checkpoint_us = sessions.now_us
        if len(body := pack(checkpoint)) > CHECKPOINT_BYTES_MAX and newest is not None:
            return  # The other workers list too many busy sessions. These shares keep their earlier progress for now.
        if not self._held:
            self._held, self._passed = self._passed, []
            self._held_frame, self._held_span = max(self.frame, self._alarms_frame), self._span
        trims: list[TrimSessionEffect] = []
        if checkpoint.frame >= self._held_frame and checkpoint.span >= self._held_span:
            trims, self._held = self._held, []
        self._checkpointing = WriteCheckpointEffect(self._names.checkpoints, number + 1, body, trims, sorted(self.suspended))
        self.suspended.clear()
        self.has_changed = False
        sessions.effects.append(self._checkpointing)

    def _unfinished(self) -> dict[str, int | None]:
        """Return the entries that a checkpoint needs: those of the busy sessions and deferred alarms without bookmarks."""
        sessions = self._sessions
        found: dict[str, int | None] = {session: None for alarms in self._scheduler.deferred.values() for session in alarms}
        bookmarked = self._bookmarked
        self._bookmarked = bookmarked.intersection(sessions.busy) | bookmarked.intersection(found)
        found = {session: None for session in found if session not in bookmarked}
        for session, handled in sessions.busy.items():
            if session not in bookmarked and sessions.owns(session):
                found[session] = handled.begins_after
        return found

    def _write_bookmarks(self, entries: Iterable[str], least_entries: int) -> bool:
        """Write bookmarks and return True, unless few are possible and a checkpoint with `least_entries` fits (*overload*)."""
        entries_max = self._limits.checkpoint_sessions_max
        sessions = [*islice(filter(self._may_bookmark, entries), min(BOOKMARKS_AT_ONCE_MAX, self._limits.run_messages_max))]
        if not sessions or (least_entries <= entries_max and len(sessions) <= entries_max // 8):
            return False
        bodies = [pack((self._span * SPAN_US, session)) for session in sessions]
        self._checkpointing = WriteBookmarksEffect(self._span, sessions, bodies)
        self._sessions.effects.append(self._checkpointing)
        return True

    def _may_bookmark(self, session: str) -> bool:
        """Return whether an alarm is enough to resume the session. It cannot say where a session without a commit begins."""
        if (handled := self._sessions.busy.get(session)) is None:
            return True  # Its alarm is deferred.
        return handled in self._scheduler.waiting and handled.commit is not None and not handled.is_new

    def bookmarks_written(self, write: WriteBookmarksEffect, is_stored: bool) -> None:
        """Handle the outcome of writing bookmarks. The checkpoint is still due."""
        if write is not self._checkpointing:
            return
        self._checkpointing = None
        if not is_stored:
            self._checkpoint_us = self._sessions.now_us
        elif write.span == self._span:
            self._bookmarked.update(write.sessions)

    def checkpoint_written(self, write: WriteCheckpointEffect, is_stored: bool) -> None:
        if write is not self._checkpointing:
            return
        if is_stored:
            self._checkpointing, self._checkpoints = None, write.number
            self._sessions.effects += write.trims
        elif self._sessions.shares == ALL_SHARES:
            self.restart()
        else:  # Most likely, the owner of other shares was faster.
            self._held = self._held or write.trims
            self.has_changed = True
            self._checkpointing = None
            jitter = int.from_bytes(shake_128(f"{write.number}/{self._sessions.shares}".encode()).digest(8))
            self._checkpoint_us = self._sessions.now_us - jitter % self._interval_us

    # ------------------------------------------------------------------ alarms

    def alarms_loaded(self, effect: LoadAlarmsEffect, span: int, runs: Iterable[Sequence[Any]], upto: int = 0) -> None:
        """Schedule the timer wake-ups that `effect` has loaded for the ten-minute interval `span`.

        They are in the frames up to `upto`. Only a worker with a part of the partition needs that, for the others' alarms.
        """
        if effect is not self._loading:
            return
        self._alarms_frame = max(self._alarms_frame, upto)
        if span < self._span:  # The clock was set back. Wake-ups that arrived during the load have not fired either.
            self._passed = []
        elif self._span_head and span > self._span:
            self._passed.append(TrimSessionEffect(self._span_name, self._span_head + 1))
        self._span = span
        self._bookmarked = set()
        self._span_name = self._names.alarms(span)
        self._span_head = 0
        self._loading, self.has_changed = None, True
        for run in map(named_run, runs):
            self.take_alarms(run)

    def _fire(self, alarm: Alarm) -> None:
        self.has_changed = True  # Only a checkpoint shows operators that a timer's event has begun.
        # A bookmarked session had a commit. If that is gone, the session was forgotten, and all its messages are new.
        self._sessions.fire_alarm(alarm.due_us, alarm.session, 0 if alarm.is_bookmark else None)

    def _load_alarms(self, first: int, last: int) -> None:
        if first <= self._span:  # The clock was set back, so wake-ups in earlier intervals may not have fired.
            self._passed, self._held = [], []
        self._loading = LoadAlarmsEffect(first, min(last, first + self._limits.subscribe_sessions_max - 1))
        self._sessions.effects.append(self._loading)

    def take_alarms(self, run: Run) -> None:
        last = self._loading.last if self._loading is not None else self._span
        is_bookmark = sender_of(run.sender_id) == BOOKMARK_SENDER
        alarms = [Alarm(due_us, session, is_bookmark) for due_us, session in map(unpack, run.bodies)]
        for alarm in alarms:
            if alarm.due_us // SPAN_US <= last and self._is_own(alarm.session):
                heappush(self._alarms, alarm)
        next_seq = run.first_seq + len(alarms)
        if run.session == self._span_name:
            self._span_head = max(self._span_head, next_seq - 1)
        elif alarms[0].due_us // SPAN_US < self._span:
            others = (trim for trim in self._passed if trim.session != run.session)
            self._passed = [*others, TrimSessionEffect(run.session, next_seq)]
