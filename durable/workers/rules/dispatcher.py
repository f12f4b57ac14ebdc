"""The state machine of a worker for one group and partition: decides which handlers to call and what to write.

For example, `Order/1` has commit 4 with the cursor 9, and the feed brings message 10. The dispatcher calls the handler, writes
the result as commit 5, and then writes that commit's sends. If another worker has written commit 5 first, it loads that
instead.

Pure: events are method calls, and outputs accumulate in `effects`. Several dispatchers may believe that they own a share, and
each of them may stop at any point. Work is then duplicated, but takes effect once. Each session is in one of the ``phases``.

- *Commits.* A call takes effect when its result is stored as commit k + 1, where k is the commit that it started from.
- *Conflicts.* If writing a commit gets any response other than "newly stored", the cached commit is dropped and the newest is
  loaded. Even "duplicate" is no proof of success. Once commit k + 1 is trimmed, any write of that number is reported as a
  duplicate.
- *Sends.* A commit's sends are written once the commit is stored. The next commit is written once the sends are stored. A
  worker that loads a commit resends its messages with the same n, so none is stored twice.
- *Cursor.* A commit's *cursor* is the last handled seq, and handling continues after it. The *feed* of new runs may repeat or
  skip messages. Skipped messages are read from a store.
- *Order.* An unfinished event that has stored steps runs first. A due timer runs after the messages that were stored before its
  due time, and before all others. Timers with equal due times run in the order in which they were set.
- *Failed events.* A failed event is retried according to its handler's policy. The first few short delays are kept only in
  memory. Later delays are committed with an alarm. After the last attempt, one commit skips the event, and also sends a dead
  letter or answers the caller. If there is no dead-letter session and no caller, the session is parked instead. A session is
  also parked if its next message was trimmed, or if its event needs other code. Messages that were deleted with their session
  are skipped.
- *First message.* A session without a commit starts at its first message after the group's starting frame, and is parked if
  that was trimmed. If this worker is the first to see the session's message 1, no commit can exist yet, so none is loaded. Only
  an import writes a commit before the messages.
- *Trimming.* Only commits below the newest one are trimmed. They are trimmed from time to time, and at once when a handler
  clears its `dict` state. A commit keeps its predecessor's results, unless the predecessor has archived them.
- *Alarms.* Timers are stored in the commit. An *alarm* makes the partition's worker load the session at a given time. A commit
  sends one for its earliest timer, unless one is set for that time or earlier. If timers remain when it fires, the session sets
  a new one before it becomes idle.
- *Cancelled messages.* A message that a commit lists as cancelled never takes effect. If the only change in a newer commit is
  that it cancels later messages, a call continues or commits on top of it. No event begins on a contested commit
  (``partition.recovery``) without a claim.
- *Awaited seqs.* A commit has the seq of each call that the unfinished event awaits, or else the numbers under which it sends
  that call.
- *Failing timers.* A failing timer is skipped once a later message cancels its schedule. So are the due times that have passed
  meanwhile.
- *Forgetting.* After a commit that forgets the session, nothing runs until the session's past is deleted.

The ``scheduler`` decides when a session with new messages begins, and ``partition_progress`` has the partition's alarms and
checkpoints. ``pending_events`` watches claims, and ``state_keeper`` loads and stores large states. ``next_commits`` covers
sleeps, signals and stops, and ``failed_events`` covers failures.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

from trilogue.actors.protocol import invariants, provenance
from trilogue.actors.protocol.delivery.contests import Begun
from trilogue.actors.protocol.delivery.shares import ALL_SHARES, share_of
from trilogue.actors.protocol.format.handler_sessions import LogKind
from trilogue.actors.protocol.format.headers import Content
from trilogue.actors.protocol.format.idempotency_keys import with_late_calls
from trilogue.actors.protocol.format.records import ERASED, RUN, RUN_FIELDS, Run, headers_of
from trilogue.actors.protocol.format.refusals import Code
from trilogue.actors.protocol.ids import HIDDEN, OUTBOX_ID_HEX_DIGITS, is_imported_id, sender_id_of, sender_of
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.sequencing.conditional_writes import SHARED_ID, RunOutcome
from trilogue.commits.calls.continuations import CONTINUED_MARK
from trilogue.commits.calls.outcomes import Cancellation, cancelled_outcome
from trilogue.commits.chunked_log import MANIFEST, LogsWrite, unread_log, without_records
from trilogue.commits.commit import AT_ONCE, SIGNALLED, SPAN_US, Claim, GroupSessionNames, HandlerCommit, Parked, pack
from trilogue.commits.commit_codec import commit_of, pack_commit
from trilogue.commits.long_calls import Timeouts, remaining, unreceived_among
from trilogue.commits.state_log import INLINE_BYTES_MAX, StoredState
from trilogue.commits.timers import first_due_us
from trilogue.durable.call_machine import CallMachine
from trilogue.durable.workers.rules import failed_events, pending_events
from trilogue.durable.workers.rules.effects import (
    CallHandlerEffect,
    CallResult,
    CancelCallEffect,
    CheckCommitEffect,
    Claiming,
    CloseFailuresEffect,
    CommitWaiter,
    DelayEffect,
    DeletePastEffect,
    Effect,
    EndDelaysEffect,
    HandledSession,
    LoadCommitEffect,
    LoadLogEffect,
    PendingRun,
    PublishNoteEffect,
    ReadFramesEffect,
    ReadMessagesEffect,
    RebaseEffect,
    ResumeCallEffect,
    SendEffect,
    SignalCallEffect,
    TrimLogsEffect,
    TrimSessionEffect,
    WriteCheckpointEffect,
    WriteChunksEffect,
    WriteCommitEffect,
    WriteValuesEffect,
    named_run,
)
from trilogue.durable.workers.rules.failed_events import FailedCalls
from trilogue.durable.workers.rules.next_commits import (
    CLEARED,
    before_erased,
    commit_after,
    corrected,
    first_stopped,
    has_progressed,
    has_run_cancelled,
    is_due,
    is_late,
    kept_message,
    overtakes_stop,
    passing_deleted,
    plain_commit_after,
    precede,
    reporting,
    starting_after,
    warning_of,
    with_callers,
)
from trilogue.durable.workers.rules.old_imports import displaced_writes
from trilogue.durable.workers.rules.partition_progress import NEVER, PartitionProgress
from trilogue.durable.workers.rules.pending_events import deaths_of, guarded, next_events, pause_before, watch_claim
from trilogue.durable.workers.rules.phases import COMMITTING, IDLE, READY, RUNNING, Phase
from trilogue.durable.workers.rules.scheduler import Alarm, Arrival, CallScheduler
from trilogue.durable.workers.rules.state_keeper import StateCache, StateKeeper, parked_without_log, with_cached_timers

if TYPE_CHECKING:
    from trilogue.durable.handlers.group import Handler

RUN_OVERHEAD_BYTES: Final = 400
MESSAGE_OVERHEAD_BYTES: Final = 48
TURNS_AT_ONCE_MAX: Final = 64
# Trim old commits when their total size is about this large, even if there are fewer than `commits_kept_max`.
SUPERSEDED_BYTES_MAX: Final = 512 * 1024
_NO_COMMIT: Final = HandlerCommit(0)
_NO_TIMEOUTS: Final[Timeouts] = {}
_ON_DEMAND: Final = Claiming.ON_DEMAND  # A global is faster to read than an enum's attribute.
_new = tuple.__new__  # Twice as fast as a `NamedTuple`'s constructor, but it needs all fields.


class Dispatcher:
    """Schedules handlers.

    Set `now_us` before each input, and execute `effects` after it. Call `progress.tick` after the effects, and also at
    the time `progress.due_us`.
    """

    def __init__(
        self,
        names: GroupSessionNames,
        patterns: Sequence[str],
        handler_of: Callable[[str], Handler | None],
        limits: Limits,
        worker: str,
        token: bytes,
        cache: StateCache | None = None,
        contested: Mapping[str, int] = {},
    ) -> None:
        """`handler_of` returns None for a session that has no handler. `worker` and `token` identify this worker's claims.

        A worker's dispatchers share one `cache`.
        """
        self.is_careful = False  # True while calls claim first, because an earlier worker has died on this backlog.
        self._worker = worker
        self._token = token
        self.now_us = 0
        self.effects: list[Effect] = []
        self.shares = 0  # Those of the partition that this worker owns.
        self.busy: dict[str, HandledSession] = {}
        self._contested = contested  # `Contested.numbers`
        self._idle: OrderedDict[str, HandledSession] = OrderedDict()  # In LRU order. A `BoundedCache` has one bound, not two.
        self._idle_bytes = 0
        self._names = names
        self._handler_of = handler_of
        self._limits = limits
        self._late_us = limits.late_call_us
        self._unseen_after = NEVER  # No worker has seen the frames after this one (*first message*).
        self.scheduler = CallScheduler(limits)
        self.backlog = self.scheduler.backlog
        self.states = StateKeeper(names, limits, cache or StateCache(limits.cached_states_bytes_max))
        self.failed_calls = FailedCalls(names, limits, self.effects, self._commit, self._advance)
        self.progress = PartitionProgress(self, names, patterns, limits)

    # ------------------------------------------------------------------ the partition

    def set_shares(self, shares: int) -> None:
        """Gain or lose shares. In a lost share, running calls still commit, but no new call starts."""
        if shares == self.shares:
            return
        if shares & ~self.shares:
            self._unseen_after = NEVER
        self.shares = shares
        self._idle = OrderedDict((session, one) for session, one in self._idle.items() if self.owns(session))
        self._idle_bytes = sum(one.commit_bytes for one in self._idle.values())
        self.progress.restart()

    def owns(self, session: str) -> bool:
        return self.shares == ALL_SHARES or bool(self.shares >> share_of(session) & 1)

    def owns_since(self, frame: int) -> None:
        """Declare that handlers may run.

        `frame` is the partition's last frame at the time when this worker last gained a share (*first message*).
        """
        self._unseen_after = max(frame, self.progress.frame or 0)

    def cached_state(self, session: str, number: int) -> bytes | None:
        """Return the `state` field of the session's commit `number` or a later one, or None if no such commit is in memory."""
        handled = self.busy.get(session) or self._idle.get(session)
        return handled.commit.state if handled is not None and handled.commit is not None and handled.number >= number else None

    def consume_feed(self, above: int, upto: int, runs: Iterable[Sequence[Any]] | None, has_pages: bool = False) -> None:
        """Process the message runs of frames `above` + 1 to `upto`. If `runs` is None, they must be read from a store.

        `has_pages` is true if the feed's response had any content, which makes a checkpoint due.
        """
        self.progress.has_changed |= has_pages
        if above != self.progress.frame:
            return
        self.progress.frame = upto
        is_unseen = above >= self._unseen_after
        if upto > self._unseen_after:
            self._unseen_after = upto
        if runs is None or not self._receive(runs, _new(Arrival, (above, False, is_unseen))):
            self.progress.missed(above, upto)

    def frames_read(self, effect: ReadFramesEffect, upto: int, runs: Sequence[Sequence[Any]]) -> None:
        """Process the runs that `effect` has read. Their bodies are not used, because the messages may have been trimmed."""
        if self.progress.caught_up(effect, upto, len(runs)):
            self._receive(runs, Arrival(effect.above, is_old=True, is_unseen=False))

    def _receive(self, runs: Iterable[Sequence[Any]], arrival: Arrival) -> bool:
        """Give each run to its session, or queue it until the session's turn. Return False if the backlog has refused any."""
        busy, scheduler, progress = self.busy, self.scheduler, self.progress
        touched: dict[HandledSession, None] = {}
        is_whole, working_max, is_old = True, progress.working_max, arrival.is_old
        for item in runs:
            run, headers = (_new(Run, item), ()) if len(item) == RUN_FIELDS else (named_run(item), headers_of(item))
            progress.has_changed = True
            if (handled := busy.get(run.session)) is None:
                if (handler := self._handler_for(run.session)) is None:
                    if run.session.startswith(self._names.all_alarms):
                        progress.take_alarms(run)
                    continue
                party = scheduler.parties.of_message(run.sender_id, run.bodies[0], handler, is_old)
                if party.source.backlog or not scheduler.has_turn(party, working := progress.working) or working > working_max:
                    may_refuse = progress.may_read_ahead and not is_old
                    is_whole &= self.backlog.add(party, run, headers, arrival, may_refuse=may_refuse)
                    continue
                scheduler.begin(handled := self._wake(run.session, handler), party)
            touched[handled] = None
            self._give(handled, run, headers, arrival)
        for handled in touched:
            self._advance(handled)
        return is_whole

    def _give(self, handled: HandledSession, run: Run, headers: Sequence[bytes], arrival: Arrival) -> None:
        if handled.begins_after is None or run.first_seq <= handled.begins_after:
            handled.begins_after = run.first_seq - 1
            handled.begins_above = arrival.above
            is_first = run.first_seq == 1 and arrival.is_unseen and not is_imported_id(run.sender_id)
            if is_first and handled.commit is None and handled.phase is READY:
                handled.commit, handled.is_new = _NO_COMMIT, True
        if (last_seq := run.first_seq + len(run.bodies) - 1) > handled.head:
            handled.head = last_seq
        if not arrival.is_old:
            self._keep(handled, run, headers)

    def begin_queued(self) -> None:
        backlog = self.backlog
        for _ in range(TURNS_AT_ONCE_MAX):
            if (party := self.progress.next_party) is None:
                return
            self.progress.has_changed = True
            if (session := backlog.pop(party)) in backlog.queued:
                handler = self._handler_for(session)
                assert handler is not None
                self.scheduler.begin(handled := self._wake(session, handler), party)
                self._advance(handled)

    def defers(self, alarm: Alarm) -> bool:
        if not self.scheduler.waiting or alarm.due_us <= SIGNALLED or alarm.session in self.busy:
            return False
        return (handler := self._handler_for(alarm.session)) is not None and self.scheduler.defers(handler.pattern, alarm)

    def fire_alarm(self, due_us: int, session: str, begins_after: int | None = None) -> None:
        # An operator's wake-up pauses a busy session briefly. Otherwise the worker's commits would always beat the operator's.
        if due_us == AT_ONCE and session in self.busy:
            self.busy[session].delay_ms = self._limits.operator_ms
        if session in self.busy and (machine := self.busy[session].machine) is not None and due_us != NEVER:
            machine.commit_doubted()
        if (handler := self.busy[session].handler if session in self.busy else self._handler_for(session)) is not None:
            handled = self.busy.get(session) or self._wake(session, handler)
            handled.is_stale, handled.fired_us = True, max(handled.fired_us, due_us)
            if begins_after is not None and (handled.begins_after is None or begins_after < handled.begins_after):
                handled.begins_after, handled.begins_above = begins_after, None
            self._advance(handled)

    # ------------------------------------------------------------------ sessions in memory

    def _handler_for(self, session: str) -> Handler | None:
        if (handled := self._idle.get(session)) is not None:
            return handled.handler
        return None if session.startswith(HIDDEN) or not self.owns(session) else self._handler_of(session)

    def _wake(self, session: str, handler: Handler) -> HandledSession:
        handled = self._idle.pop(session, None)
        if handled is not None:
            self._idle_bytes -= handled.commit_bytes
            if (commit := handled.commit) is not None and commit.moved is not None and commit.moved.number == handled.number:
                handled.is_stale = True  # A later import may have replaced it, and its messages may overtake its wake-up.
        else:
            handled = HandledSession(session, *self._names.commits_and_sender(session), handler)
        handled.enter(READY)
        self.busy[session] = handled
        if session in self.backlog.queued:
            for queued in self.backlog.take(session):
                self._give(handled, *queued)
        return handled

    def _make_idle(self, handled: HandledSession) -> None:
        handled.enter(IDLE)
        del self.busy[handled.session]
        if handled in self.scheduler.waiting:
            self.scheduler.end_wait(handled)
        handled.begun_seq = 0
        handled.begun_timer = handled.begins_above = handled.continuing = None
        handled.stored = handled.next_stored = None
        self.scheduler.end_turn(handled)
        handled.party = None
        self.progress.has_changed = True
        if not handled.is_new and self.owns(handled.session):
            handled.waiting = []
            handled.waiting_bytes = 0
            handled.fired_us = 0
            handled.tries = 0
            if handled.commit is not None and handled.commit.logs is not None:
                handled.commit = without_records(handled.commit)
            self._idle[handled.session] = handled
            self._idle_bytes += handled.commit_bytes
            while len(self._idle) > self._limits.idle_sessions_max or self._idle_bytes > self._limits.idle_bytes_max:
                _, evicted = self._idle.popitem(last=False)
                self._idle_bytes -= evicted.commit_bytes

    def _keep(self, handled: HandledSession, run: Run, headers: Sequence[bytes]) -> None:
        waiting, bodies = handled.waiting, run.bodies
        if waiting:
            follows = run.first_seq == waiting[-1].first_seq + len(waiting[-1].bodies)
            if not follows or handled.waiting_bytes * len(self.busy) > self._limits.busy_bytes_max:
                return
        size = RUN_OVERHEAD_BYTES + MESSAGE_OVERHEAD_BYTES * len(bodies) + sum(map(len, bodies))
        # An edited message never counts as sent by a handler, because someone else may have written its new body.
        sender_id = run.sender_id if run.kind in (RUN, ERASED) else sender_id_of(sender_of(run.sender_id), SHARED_ID)
        if headers:
            size += sum(map(len, headers))
        times = provenance.original_times_us(run.sender_id, run.sent_at_us, run.stored_at_us, headers)
        waiting.append(
            _new(PendingRun, (run.first_seq, sender_id, run.stored_at_us, bodies, size, headers, times, run.kind == ERASED))
        )
        handled.waiting_bytes += size

    # ------------------------------------------------------------------ what a session does next

    def _advance(self, handled: HandledSession) -> None:
        """Advance the session until it is blocked, waits for its call or is idle. Do nothing if it is blocked already."""
        while (phase := handled.phase) is READY or phase is RUNNING:
            commit = handled.commit
            if handled.delay_ms and _may_pause(handled):
                self.scheduler.end_turn(handled)
                self.scheduler.begin_wait(handled)
                self._block(handled, Phase.DELAYED, DelayEffect(handled, handled.delay_ms))
            elif handled.unsent:
                self._send(handled)
            elif handled.results:
                self._take_result(handled, handled.results.pop(0))
            elif phase is RUNNING:
                if commit is None or commit.parked is not None or (handled.machine and handled.machine.must_check):
                    self._watch_call(handled)
                return
            elif (is_own := self.shares == ALL_SHARES or self.owns(handled.session)) and (commit is None or handled.is_stale):
                self._block(handled, Phase.LOADING, LoadCommitEffect(handled, handled.is_stale))
                handled.is_stale = False
            elif commit is None or not is_own or not self._begin_next(handled, commit):
                self._make_idle(handled)
                return

    def _block(self, handled: HandledSession, phase: Phase, effect: Effect) -> None:
        handled.enter(phase)
        self.effects.append(effect)

    def _read_after(self, handled: HandledSession, seq: int) -> None:
        upto = min(handled.head, seq + self._limits.page_messages_max)
        self._block(handled, Phase.READING, ReadMessagesEffect(handled, seq, upto))

    def _begin_next(self, handled: HandledSession, commit: HandlerCommit) -> bool:
        """Start the session's next event. Return False if there is nothing to do."""
        parked, claim = commit.parked, commit.claim
        if commit.is_forgotten:
            self._block(handled, Phase.DELETING, DeletePastEffect(handled, commit.cursor, handled.number))
            return True
        if commit.failure_note is not None:
            self._block(handled, Phase.PUBLISHING, PublishNoteEffect(handled, commit))
            return True
        if commit.signals and claim is None and unreceived_among(commit.signals, commit.cursor, {}):
            self._commit(handled, commit)
            return True
        if commit.logs is not None and commit.logs.spent:
            self._block(handled, Phase.TRIMMING_LOGS, TrimLogsEffect(handled))
            return True
        if parked is not None and not 0 < parked.retry_us <= self.now_us:
            if parked.retry_us and not commit.alarm_us:
                self._commit(handled, commit._replace(claim=None))
            elif parked.timer and not parked.is_paused and handled.handler.runner is not None:
                self.failed_calls.search_cancellation(handled, commit, parked)
            return handled.is_blocked
        is_claimed = claim is not None and claim.token != self._token
        if is_claimed and handled.number not in (handled.claims.dead, handled.claims.expired):
            self._block(handled, Phase.CHECKING, CheckCommitEffect(handled, claim))
            return True
        if commit.suspension is not None and commit.suspension.is_verified and not is_due(commit, self.now_us):
            self.progress.suspended.add(handled.session)
            if commit.suspension.due_us and not commit.alarm_us:
                self._commit(handled, commit)
            return handled.is_blocked or handled.delay_ms > 0
        if commit.logs is not None and (unread := unread_log(commit)):
            handled.commit = with_cached_timers(self.states.cache, handled.session, commit)
            if handled.commit is commit:
                kind, _ = unread
                self._load_log(handled, commit, kind)
            return True
        if commit.moved is not None and commit.moved.arrivals:
            handled.waiting = pending_events.as_arrived(handled.waiting, commit.moved.arrivals)
        runs = pending_events.runs_after(handled, commit.cursor) if handled.head > commit.cursor else []
        if not runs and handled.head > commit.cursor:
            self._read_after(handled, commit.cursor)
            return True
        timer = ""
        if commit.timers or commit.steps or commit.steps_timer or commit.parked is not None:  # Most sessions have none.
            timer, runs = next_events(handled, commit, runs, self.now_us)
        if timer or runs:
            self._call(handled, commit, timer, () if timer else runs)
        elif commit.timers and not commit.alarm_us:
            self._commit(handled, commit)
        else:
            return handled.delay_ms > 0
        return True

    def _call(self, handled: HandledSession, commit: HandlerCommit, timer: str, runs: Sequence[PendingRun]) -> None:
        if handled.is_new and handled.handler.runner is not None and (pause := pause_before(runs, commit.cursor, self.now_us)):
            self._commit(handled, commit._replace(parked=pause))
            return
        if runs and handled.handler.runner is None and not (runs := before_erased(commit, runs)):
            handled.tries = 0
            self._commit(handled, passing_deleted(commit, commit.cursor + 1))
            return
        if commit.cancelled and runs:
            if (seq := min(commit.cancelled)) == commit.cursor + 1:
                self._pass_cancelled(handled, commit)
                return
            runs = pending_events.runs_up_to(runs, seq - 1)
        if runs and CONTINUED_MARK in runs[0].bodies[commit.cursor + 1 - runs[0].first_seq]:  # Its stop needs its journal.
            if self.failed_calls.must_find_chain(handled, commit):
                return
            runs = pending_events.runs_up_to(runs, commit.cursor + 1)
        if commit.signals and runs and (stopped := first_stopped(handled, commit)) is not None:
            if stopped == commit.cursor + 1:
                self.failed_calls.stop(handled, commit)
                return
            runs = pending_events.runs_up_to(runs, stopped - 1)
        state = self.states.state_of(handled, commit.state) if commit.state.startswith(MANIFEST) else commit.state
        if state is None:
            self._load_log(handled, commit, LogKind.STATE)
            return
        journal = () if commit.logs is None else commit.logs.entries
        machine = CallMachine()
        call = handled, commit, timer, runs, machine, _ON_DEMAND, 0, state, journal
        effect = _new(CallHandlerEffect, call)
        if commit.claim is not None or self.is_careful or commit.cursor < handled.claims.singly_upto:
            effect = guarded(effect, self.is_careful)
            if effect.deaths >= pending_events.DEATHS_MAX:
                self.failed_calls.after_deaths(effect, self.now_us)
                return
        if handled.has_had_call:
            self.scheduler.end_turn(handled)
        handled.has_had_call = True
        handled.enter(RUNNING)
        handled.machine, handled.called_us = machine, self.now_us
        if commit.signals:
            machine.event_began(0 if timer else commit.cursor + 1)
            machine.signals_stored(commit.signals)
        if commit.call_seqs:
            self._note_call_seqs(handled, commit)
        self.effects.append(effect)

    def _note_call_seqs(self, handled: HandledSession, commit: HandlerCommit) -> None:
        if handled.machine is not None:
            handled.machine.call_seqs = commit.call_seqs
            if commit.call_seqs:
                self.call_awaits(handled)

    def loaded(self, handled: HandledSession, number: int, body: bytes | None, head: int) -> None:
        """Handle a loaded commit. `body` is None if that is absent or trimmed. `head` is the last seq, or 0 if not read."""
        handled.unblock(Phase.LOADING)
        before = handled.commit
        handled.number = number
        handled.commit_bytes = len(body or b"")
        commit = _NO_COMMIT if body is None else commit_of(body).renamed(self._names)
        # A commit that only cancels or signals calls of a session that has handled nothing does not say where it begins.
        handled.is_new = body is None or (not commit.cursor and commit.only_amends(_NO_COMMIT) and not commit.alarm_us)
        if not handled.is_new:
            has_fired = 0 < commit.alarm_us <= max(handled.fired_us, self.now_us)
            handled.commit = commit._replace(alarm_us=0) if has_fired else commit
            handled.unsent = commit.writes(self._names, handled.session)
            handled.head = max(handled.head, head, commit.cursor + bool(commit.steps and not commit.steps_timer))
            if commit.parked is not None and commit.parked.retry_us:
                handled.head = max(handled.head, commit.parked.seq)
        elif handled.begins_after is None:  # The wake-up is for a session that was removed.
            handled.commit, handled.head = commit, 0
        else:
            handled.commit = starting_after(handled.begins_after if self.progress.begin else 0, commit)
            handled.head = max(handled.head, head)
            # The commit was trimmed. The buffered messages may have been trimmed too, so read them again from a store.
            if number:
                handled.waiting, handled.waiting_bytes = [], 0
        if not commit.state:
            self.states.cache.drop(handled.session)
            self.states.cache.put_timers(handled.session, None)
        if before is None or before.cursor != handled.commit.cursor:
            handled.tries = 0
        handled.delay_ms = 0
        self._advance(handled)

    def read(self, effect: ReadMessagesEffect, runs: Sequence[Sequence[Any]], deleted_upto: int = 0, head: int = 0) -> None:
        """Handle the result of a `ReadMessagesEffect`: the first untrimmed messages of the requested seq range.

        If messages are missing, `deleted_upto` is the seq up to which the session was deleted, or the group accepts a gap.
        `head` is then the session's last seq. The gap may end beyond what the feed has brought, and must park the session once.
        """
        handled, commit = effect.handled, effect.handled.commit
        assert commit is not None
        handled.unblock(Phase.READING)
        handled.head = max(handled.head, head)
        handled.waiting, handled.waiting_bytes = [], 0
        for item in runs:
            self._keep(handled, named_run(item), headers_of(item))
        last_gone = named_run(runs[0]).first_seq - 1 if runs else effect.upto
        if not runs and effect.upto < handled.head:
            self._read_after(handled, effect.upto)
        elif handled.is_new and (
            last_gone <= max(commit.cursor, deleted_upto) or pause_before(handled.waiting, last_gone, self.now_us)
        ):  # What precedes imported messages was never in this system.
            handled.commit = starting_after(last_gone, commit)
        elif last_gone > commit.cursor >= deleted_upto and (kept := kept_message(commit)) is not None:
            handled.waiting, handled.waiting_bytes = [], 0
            times = [] if kept.sent_at_us is None else [kept.sent_at_us]
            run = Run(RUN, handled.session, kept.sender_id, 0, commit.cursor + 1, kept.stored_at_us, times, [kept.body])
            self._keep(handled, run, [kept.headers] if kept.headers else ())
        elif (last_deleted := min(last_gone, deleted_upto)) > commit.cursor:
            handled.tries = 0
            self._commit(handled, passing_deleted(commit, last_deleted))
        elif last_gone > commit.cursor:
            reason = f"messages {commit.cursor + 1} to {last_gone} were trimmed before they were handled"
            self._commit(handled, commit._replace(parked=Parked(reason, self.now_us, last_gone), claim=None))
        self._advance(handled)

    def delay_ended(self, handled: HandledSession) -> None:
        handled.unblock(Phase.DELAYED)
        handled.delay_ms = 0
        self._advance(handled)

    # ------------------------------------------------------------------ cancelling and forgetting

    def begin_message(self, handled: HandledSession, seq: int) -> bool:
        """Note that a running call begins its next message, or return False if the call must end before it."""
        before, handled.begun_seq = handled.begun_seq, max(seq, handled.begun_seq)
        if self._contested and self._is_contested(handled, seq):
            handled.begun_seq = before
            return False
        return True

    def begin_call(self, effect: CallHandlerEffect, *, has_claimed: bool = False) -> bool:
        """Note that a call begins its first event, or return False if it must claim the session first."""
        handled, seq = effect.handled, 0
        before = handled.begun_seq, handled.begun_timer
        if effect.timer:
            handled.begun_timer = Begun(0, effect.timer, effect.commit.timer_due_us(effect.timer))
        elif (seq := effect.commit.cursor + 1) > handled.begun_seq:
            handled.begun_seq = seq
        if self._contested and not has_claimed and self._is_contested(handled, seq):
            handled.begun_seq, handled.begun_timer = before
            return False
        return True

    def _is_contested(self, handled: HandledSession, seq: int) -> bool:
        commit = handled.commit
        return commit is None or seq in commit.cancelled or handled.number <= self._contested.get(handled.session, -1)

    def begun_in(self, session: str) -> Begun:
        """Return the last message and the last timer that have begun in a busy session. Any thread may ask."""
        if (handled := self.busy.get(session)) is None:
            return Begun()
        return (handled.begun_timer or Begun())._replace(seq=handled.begun_seq)

    def _supersede(
        self, handled: HandledSession, lost: HandlerCommit | None = None, waiter: CommitWaiter | None = None
    ) -> None:
        """Drop the cached commit, because another writer may have stored a newer one. `lost` has failed because of that."""
        has_work = handled.machine is not None or handled.results or lost is not None
        claim = handled.commit and handled.commit.claim
        may_be_amended = handled.handler.runner is not None or bool(claim and claim.failing)
        if has_work and handled.commit is not None and may_be_amended:
            self._block(handled, Phase.REBASING, RebaseEffect(handled, handled.commit, lost, waiter))
        elif waiter is not None:
            self.effects.append(ResumeCallEffect(waiter, False))
        handled.commit = None

    def rebase(self, effect: RebaseEffect, number: int, body: bytes | None) -> None:
        """Let the call continue or commit on the loaded commit if that only amends the former."""
        handled, superseded, lost, waiter = effect
        handled.unblock(Phase.REBASING)
        newest = _NO_COMMIT if body is None else commit_of(body).renamed(self._names)
        progress = superseded if lost is None else lost
        added = newest.signals[len(superseded.signals) :]
        is_too_late = any(map(progress.has_begun, newest.cancelled))
        if lost is not None:
            is_too_late |= precede(added, handled.timed_out) or overtakes_stop(added, lost.cursor, lost.parked)
        if newest.only_amends(superseded) and not is_too_late:
            handled.number = number
            handled.commit = superseded._replace(cancelled=newest.cancelled, signals=newest.signals)
            if newest.retries_steps_of(superseded):
                handled.commit = handled.commit._replace(claim=newest.claim)
                self.effects.append(EndDelaysEffect(handled))
            if added and handled.machine is not None:
                handled.machine.signals_stored(added)
                self.effects.append(SignalCallEffect(handled))
            if lost is not None:
                signals = [*lost.signals, *remaining(added, lost.cursor, {})]
                lost = failed_events.with_late_signals(lost, added)._replace(cancelled=newest.cancelled, signals=signals)
                self._write(handled, lost, waiter)
        elif waiter is not None:
            self.effects.append(ResumeCallEffect(waiter, False))
        self._advance(handled)

    def _pass_cancelled(self, handled: HandledSession, commit: HandlerCommit) -> None:
        """End the next message, a cancelled call. Only a call that was cancelled on request can have an `on_error` method."""
        why = commit.cancelled[commit.cursor + 1]
        outcome, runner = cancelled_outcome(why), handled.handler.runner
        sends: Sequence[tuple[str, Content]] = ()
        passed = commit.passing_cancelled(outcome, handled.number + 1, self._limits)
        if runner is not None:
            passed = failed_events.cancelling(passed, event := pending_events.next_message(handled, commit.cursor))
            sends = runner.error_replies(event, outcome) if why == Cancellation.REQUESTED else ()
        self._commit(handled, passed, sends)

    def past_deleted(self, handled: HandledSession) -> None:
        handled.unblock(Phase.DELETING)
        assert handled.commit is not None
        self._commit(handled, handled.commit._replace(is_forgotten=False))
        self._advance(handled)

    # ------------------------------------------------------------------ claims

    def still_running(self, handled: HandledSession) -> None:
        """Note that the session's call is slow. In a lost share, call this regularly.

        No alarms fire there, so this method checks for a newer commit, and renews the call's claim.
        """
        if handled.machine is None:
            return
        self.scheduler.begin_wait(handled)
        if not self.owns(handled.session):
            handled.machine.commit_doubted(must_renew=True)
            self._advance(handled)

    def doubt_commits(self) -> None:
        """Check the commits of all running calls, so that none that was superseded begins work after a wait."""
        for handled in [*self.busy.values()]:
            if handled.machine is not None:
                handled.machine.commit_doubted()
                self._advance(handled)

    def checked(self, effect: CheckCommitEffect, number: int, is_alive: bool) -> None:
        """Handle a `CheckCommitEffect` result: the newest commit's `number`, and whether the claiming worker is alive."""
        handled = effect.handled
        handled.unblock(Phase.CHECKING)
        if number > handled.number:
            self._supersede(handled)
        elif effect.claim is not None:
            watch_claim(handled, is_alive, self.now_us, self._limits)
            if handled.delay_ms:  # Thousands of claims must not be polled ten times a second each.
                handled.delay_ms = max(handled.delay_ms, min(len(self.scheduler.waiting), self._limits.feed_silent_ms))
        self._advance(handled)

    def _watch_call(self, handled: HandledSession) -> None:
        commit, machine = handled.commit, handled.machine
        assert machine is not None
        if commit is None or (commit.parked is not None and commit.needs_operator):
            self.effects.append(CancelCallEffect(handled))
        elif machine.must_renew and self._holds(commit):
            self._write(handled, commit._replace(sends=()))
        elif machine.must_check:
            self._block(handled, Phase.CHECKING, CheckCommitEffect(handled, None))
        if machine.must_check:
            machine.commit_watched()

    def _holds(self, commit: HandlerCommit) -> bool:
        return commit.claim is not None and commit.claim.token == self._token

    # ------------------------------------------------------------------ calls and their results

    def call_awaits(self, handled: HandledSession) -> None:
        """Note that the session's call awaits an actor. It gives up its turn, because that actor may need one."""
        if handled.machine is not None:
            self.scheduler.begin_wait(handled, awaits_actors=True)
            self.scheduler.end_turn(handled)

    def call_permitted(self, handled: HandledSession, at_us: int) -> None:
        """Note when the session's call got its permit. A claim reports how long the call has run, not how long it waited."""
        handled.called_us = at_us

    def call_yielded(self, handled: HandledSession, has_yielded: bool) -> None:
        """Note whether a call with several messages has let the event loop run before it ended."""
        handled.yields = has_yielded

    def call_reported(self, handled: HandledSession, result: CallResult | None) -> None:
        """Handle the result of a call that has finished or must commit a step.

        `result` is None if the call was cancelled or never started.
        """
        if handled.machine is None:
            invariants.violated("only a handler that was called has a result")
        if result is None or result.waiter is None:
            handled.machine = None
            if handled.phase is RUNNING:
                handled.enter(READY)
            if handled in self.scheduler.waiting:
                self.scheduler.end_wait(handled)
            if handled.is_active:
                self.scheduler.starting.add(handled)
        if result is not None:
            if handled.phase is READY and not handled.delay_ms and self._commit_if_plain(handled, result):
                return
            if handled.phase is RUNNING and not (handled.delay_ms or handled.unsent or handled.results):  # Nothing precedes it.
                self._take_result(handled, result)
            else:
                handled.results.append(result)
        if handled.phase is not COMMITTING:
            self._advance(handled)

    def _commit_if_plain(self, handled: HandledSession, result: CallResult) -> bool:
        """Write the commit of a call that has only changed a small state and returned. Return False for any other call."""
        last = handled.commit
        if last is None or handled.stored is not None or handled.continuing is not None:
            return False
        if (plain := plain_commit_after(last, result, handled, self._limits)) is None:
            return False
        handled.tries, handled.timed_out = 0, _NO_TIMEOUTS
        self._write_commit(handled, plain, None)
        return True

    def _take_result(self, handled: HandledSession, result: CallResult) -> None:
        last = handled.commit
        cursor, sends, waiter = result.cursor, result.sends, result.waiter
        if last is not None and last.cancelled and has_run_cancelled(last, result):
            last = handled.commit = None
        handled.timed_out = _NO_TIMEOUTS if result.waits is None else result.waits.timed_out
        if last is not None and last.signals and is_late(last.signals, result):
            last = handled.commit = None
        if last is None or (last.parked is not None and last.needs_operator):
            if waiter is not None:
                self.effects.append(ResumeCallEffect(waiter, False))
            return
        if not last.cursor <= cursor <= handled.head:
            invariants.violated("a call's cursor lies between the last cursor and the head")
        if cursor > last.cursor or (result.failure is None and waiter is None and not result.is_restart):
            handled.tries = 0
        if result.acted_on:
            handled.results.insert(0, replace(result, acted_on=()))
            self._block(handled, Phase.CLOSING, CloseFailuresEffect(handled, result.acted_on))
            return
        if result.values:
            handled.results.insert(0, replace(result, values=()))
            self._block(handled, Phase.WRITING_VALUES, WriteValuesEffect(handled, result.values))
            return
        only_claims = result.is_claim and cursor == last.cursor and not (sends or result.journal or result.waits)
        if only_claims and waiter is not None and self._holds(last):
            # Concurrent steps share one claim. All earlier sends are stored by now, so their seqs are known.
            self._note_call_seqs(handled, last)
            self.effects.append(ResumeCallEffect(waiter, True))
            return
        state = result.state
        if type(state) is not bytes or len(state) > INLINE_BYTES_MAX or handled.stored is not None:
            state = b"" if result.forgets else state
            stored = result.stored or self.states.prepare(handled, last.state, state, must_log=result.logs_state)
            if isinstance(stored, WriteChunksEffect):
                handled.results.insert(0, result)
                self._block(handled, Phase.WRITING_CHUNKS, stored)
                return
            handled.next_stored, state = stored, stored.packed
        if waiter is not None:
            self._commit_progress(handled, last, result, state)
            return
        commit = commit_after(last, result, state, handled.number + 1, self._limits, last.parked if result.is_restart else None)
        if result.failure is not None:
            self.failed_calls.take_failure(handled, last, commit, result, self.now_us)
            return
        may_echo = (sends or result.steps_timer) and commit.suspension is None and not result.is_restart
        if may_echo and (warning := pending_events.count_echo(handled, last, commit, sends, self.now_us)):
            self.effects.append(warning)
        self._commit(handled, commit, sends)

    def _commit_progress(self, handled: HandledSession, last: HandlerCommit, result: CallResult, state: bytes) -> None:
        deaths = deaths_of(handled, last) if result.is_claim else result.deaths
        is_further = has_progressed(last, result)
        progress_us = self.now_us if is_further else last.claim.progress_us if last.claim else 0
        is_seized = handled.claims.expired == handled.number
        fields = self._worker, self._token, handled.called_us, deaths, is_seized, progress_us, result.failing, result.stall
        claim = _new(Claim, fields)
        parked = last.parked if result.cursor == last.cursor else None
        if parked is not None and is_further and not result.is_repeating:  # It has got past the error.
            parked = parked._replace(is_stalled=False)
        commit = commit_after(last, result, state, handled.number + 1, self._limits, parked, claim)
        if result.is_claim and result.awaited_positions:
            # The call needs the seqs of its sends. The rest of its result is taken once they are stored, and resumes it.
            handled.results.insert(0, result.without_changes())
            self._commit(handled, commit, result.sends)
        else:
            self._commit(handled, commit, result.sends, result.waiter)

    # ------------------------------------------------------------------ chunked logs

    def _load_log(self, handled: HandledSession, commit: HandlerCommit, kind: LogKind) -> None:
        self.scheduler.end_turn(handled)
        self._block(handled, Phase.LOADING_LOG, LoadLogEffect(handled, commit, kind))

    def log_loaded(self, effect: LoadLogEffect, loaded: StoredState | HandlerCommit | None) -> None:
        """Handle the state, or the commit with one more record log read, which is unchanged if chunks are missing.

        `loaded` is None if the commit is outdated.
        """
        handled = effect.handled
        handled.unblock(Phase.LOADING_LOG)
        if isinstance(loaded, StoredState):
            handled.stored = loaded
        elif loaded is effect.commit:
            self._commit(handled, parked_without_log(loaded, self.now_us))
        else:
            handled.commit = loaded
            if loaded is not None:
                self.states.cache.put_timers(handled.session, loaded.logs)
        self._advance(handled)

    def chunks_written(self, effect: WriteChunksEffect, seqs: Mapping[LogKind, Sequence[int]] | None) -> None:
        """Handle the seqs of the stored chunks, which are None if the commit is outdated."""
        handled, _, write, waiter = effect
        handled.unblock(Phase.WRITING_CHUNKS)
        if seqs is None:
            self._supersede(handled, write.commit if isinstance(write, LogsWrite) else None, waiter)
        elif isinstance(write, LogsWrite):
            self._write_commit(handled, write.stored(seqs), waiter)
        else:
            handled.results[0].stored = write.stored(seqs)
        self._advance(handled)

    def values_written(self, handled: HandledSession) -> None:
        """Resume a session whose next commit may now refer to its large values (``call_values``)."""
        handled.unblock(Phase.WRITING_VALUES)
        self._advance(handled)

    def logs_trimmed(self, handled: HandledSession) -> None:
        handled.unblock(Phase.TRIMMING_LOGS)
        assert handled.commit is not None
        assert handled.commit.logs is not None
        handled.commit = handled.commit._replace(logs=handled.commit.logs._replace(spent={}))
        self._advance(handled)

    # ------------------------------------------------------------------ commits and sends

    def _commit(
        self,
        handled: HandledSession,
        commit: HandlerCommit,
        sends: Sequence[tuple[str, Content]] = (),
        waiter: CommitWaiter | None = None,
    ) -> None:
        """Write the next commit with `sends`. If needed, also schedule a timer wake-up or list the session as parked."""
        if (continuing := handled.continuing) is not None and commit.cursor >= continuing.seq and handled.commit is not None:
            commit, handled.continuing = failed_events.settling(commit, handled.commit, continuing), None
        if commit.signals and (unreceived := unreceived_among(commit.signals, commit.cursor, commit.taken)):
            commit = commit._replace(signals=[one for one in commit.signals if one.seq > commit.cursor] or ())
            sends = [*sends, *reporting(self._names, handled.session, unreceived)]
            self.effects += (warning_of(handled, one) for one in unreceived)
        if commit.taken and (answers := corrected(handled, commit)):
            sends = [*sends, *reporting(self._names, handled.session, answers)]
        if commit.moved is not None:
            commit = commit._replace(moved=commit.moved.after(commit.cursor, self.now_us))
        parked, due_us = commit.parked, None
        if parked is not None:
            if handled.commit is None or handled.commit.parked is None or not parked.retry_us:
                sends = [*sends, (self._names.parked, handled.session.encode())]
            due_us = parked.retry_us or None
        elif commit.suspension is not None:
            due_us = commit.suspension.due_us or None
        elif commit.timers:
            due_us = first_due_us(commit.timers)
        elif commit.alarm_us:
            commit = commit._replace(alarm_us=0)
        if due_us is not None and not 0 < commit.alarm_us <= due_us:
            sends = [*sends, (self._names.alarms(due_us // SPAN_US), pack((due_us, handled.session)))]
            commit = commit._replace(alarm_us=due_us)
        if commit.archive and handled.commit is not None:
            commit = with_callers(commit, handled.commit, handled.waiting, handled.number + 1)
        if sends or commit.sends:
            commit = commit.sending(sends, handled.number + 1, self._limits.commit_targets_max)
        self._write(handled, commit, waiter)

    def _write(self, handled: HandledSession, commit: HandlerCommit, waiter: CommitWaiter | None = None) -> None:
        if commit.logs is not None or type(commit.timers) is not dict:
            write = LogsWrite(commit, self._limits)
            if write.has_chunks:
                self._block(handled, Phase.WRITING_CHUNKS, WriteChunksEffect(handled, handled.number, write, waiter))
                return
            commit = write.stored({})
        self._write_commit(handled, commit, waiter)

    def _write_commit(self, handled: HandledSession, commit: HandlerCommit, waiter: CommitWaiter | None) -> None:
        last, runs = handled.commit, handled.waiting
        if last is not None and (last.late or commit.cursor > last.cursor) and handled.handler.runner is not None:
            is_prompt = runs and runs[0].first_seq <= last.cursor + 1 and runs[0].stored_at_us > self.now_us - self._late_us
            if last.late or not is_prompt:
                seqs = range(0) if is_prompt else range(last.cursor + 1, commit.cursor + 1)
                commit = commit._replace(late=with_late_calls(last.late, seqs, self.now_us, self._limits))
        handled.enter(COMMITTING)
        self.effects.append(_new(WriteCommitEffect, (handled, handled.number + 1, pack_commit(commit), commit, waiter)))

    def _send(self, handled: HandledSession) -> None:
        handled.enter(Phase.SENDING)
        sends = handled.unsent
        handled.sends_in_flight = len(sends)
        handled.unsent = ()
        handled.refused = False
        contents = handled.commit.contents_of(sends) if handled.commit is not None and handled.commit.headers else None
        for k, send in enumerate(sends):
            target, identity, first_n, bodies = send
            bodies = contents[k] if contents else bodies
            sender_id = sender_id_of(handled.sender, f"{identity:0{OUTBOX_ID_HEX_DIGITS}x}")
            self.effects.append(SendEffect(target, sender_id, first_n, bodies, handled, send))

    def write_diverted(self, write: WriteCommitEffect | SendEffect) -> None:
        """Repeat a write whose log was ended by a division."""
        self.effects.append(write)

    def _settle(self, session: str, number: int, size_bytes: int, outcome: RunOutcome | None) -> bool:
        """Return whether a commit or a checkpoint is newly stored. If so, trim its predecessors when that is due."""
        is_stored = outcome is not None and not outcome.code and not outcome.duplicate
        # Trim about once per `SUPERSEDED_BYTES_MAX` of commits. `n & -n` is the largest power of two that divides n.
        is_large = (number & -number) * size_bytes >= SUPERSEDED_BYTES_MAX
        if is_stored and (is_large or number % self._limits.commits_kept_max == 0):
            self.effects.append(TrimSessionEffect(session, number))
        return is_stored

    def checkpoint_written(self, write: WriteCheckpointEffect, outcome: RunOutcome | None) -> None:
        self.progress.checkpoint_written(write, self._settle(write.session, write.number, len(write.body), outcome))

    def commit_written(self, write: WriteCommitEffect, outcome: RunOutcome | None) -> None:
        """Handle the outcome of writing a commit, which is None if it is unknown."""
        handled, number, body, commit, waiter = write
        handled.unblock(COMMITTING)
        if self._settle(handled.name, number, size_bytes := len(body), outcome):
            if commit.state == CLEARED and handled.commit is not None and handled.commit.state not in (CLEARED, b""):
                self.effects.append(TrimSessionEffect(handled.name, number))
            if handled.next_stored is not None and handled.commit is not None:
                self.effects += self.states.committed(handled, handled.commit.state, commit.state)
            if commit.logs is not None:
                self.states.cache.put_timers(handled.session, commit.logs)
            handled.number = number
            handled.commit = commit
            handled.timed_out = _NO_TIMEOUTS
            handled.unsent = commit.writes(self._names, handled.session)
            handled.commit_bytes, handled.is_new = size_bytes, False
            if waiter is not None:
                self.effects.append(_new(ResumeCallEffect, (waiter, True)))
        else:
            self._supersede(handled, commit, waiter)
        self._advance(handled)

    def sent(self, write: SendEffect, outcome: RunOutcome | None) -> None:
        """Handle a send's outcome, which is None if it is unknown.

        A send is refused if the SessionActor was replaced, or if the target session was closed or restored from a backup.
        """
        if outcome is None:
            self.effects.append(write)
            return
        handled = write.handled
        if (commit := handled.commit) is None:
            invariants.violated("a send was written before its commit")
        if outcome.code == Code.CONFLICTING_RETRY and (instead := displaced_writes(write, commit)):
            handled.sends_in_flight += len(instead)
            self.effects += instead
        elif outcome.code != Code.OK:
            handled.unsent, handled.refused = [*(send for send in handled.unsent if send is not write.send), write.send], True
        elif commit.call_seqs:
            target, identity, _, _ = write.send
            handled.first_seqs[target, identity] = outcome.number
        handled.sends_in_flight -= 1
        if handled.sends_in_flight > 0:
            return
        handled.unblock(Phase.SENDING)
        if handled.first_seqs:
            handled.commit = commit.with_seqs(handled.first_seqs)
            handled.first_seqs = {}
        if handled.refused:
            self.failed_calls.after_refusal(write, self.now_us)
        self._advance(handled)


def _may_pause(handled: HandledSession) -> bool:
    """Return whether the session's delay can begin. A running call pauses before its next commit."""
    if handled.unsent:
        return handled.refused
    return handled.results[0].waiter is not None if handled.results else handled.refused or handled.phase is not RUNNING
