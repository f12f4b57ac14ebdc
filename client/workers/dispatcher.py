"""The state machine of a worker for one group and partition: decides which handlers to call and what to write.

Pure: events are method calls, and outputs accumulate in `effects`. Several dispatchers may believe that they own a share,
and each of them may stop at any point. Work is then duplicated, but takes effect once. Rules:

*Sessions*
1. A call takes effect when its result is stored as commit k + 1, where k is the commit that it started from.
2. If writing a commit gets any response other than "newly stored", the cached commit is dropped and the newest is loaded. Even
   "duplicate" is no proof of success. Once commit k + 1 is trimmed, any write of that number is reported as a duplicate.
3. A commit's sends are written once the commit is stored. The next commit is written once the sends are stored. A worker that
   loads a commit resends its messages with the same n, so none is stored twice.
4. A commit's *cursor* is the last handled seq, and handling continues after it. The *feed* of new runs may repeat or skip
   messages. Skipped messages are read from a store.
5. An unfinished event that has stored steps runs first. A due timer runs after the messages that were stored before its due
   time, and before all others. Timers with equal due times run in the order in which they were set.
6. A failed event is retried according to its handler's policy. The first few short delays are kept only in memory. Later delays
   are committed with an alarm. After the last attempt, one commit skips the event, and also sends a dead letter or answers the
   caller. If there is no dead-letter session and no caller, the session is parked instead. A session is also parked if its next
   message was trimmed. Messages that were deleted with their session are skipped.
7. A session without a commit starts at its first untrimmed message, or at the first message after the group's starting frame.
   If this worker is the first to see the session's message 1, no commit can exist yet, so none is loaded.
8. Only commits below the newest one are trimmed. They are trimmed from time to time, and at once when a handler clears its
   `dict` state. A commit keeps its predecessor's results, unless the predecessor has archived them.

*Timers* are stored in the commit. An *alarm*, or wake-up, makes the partition's worker check the session at a given time.

9. A commit with timers sends an alarm for the earliest timer, unless an alarm is already set for that time or earlier.
10. When an alarm fires, the commit is reloaded. If timers remain, the session sets a new alarm before it becomes idle.

Rules 11 to 16, about the partition's alarms and checkpoints, are in ``partition_progress``. The ``backlog`` decides when a
session with new messages begins.

*Claims* prevent duplicate work, and find events that kill workers. No guarantee of rules 1 to 16 depends on them.

17. Every commit that a call makes while it is still running has a claim. The call's last commit has none.
18. If another worker has claimed a session, the session waits. The wait ends when the commit changes, when that worker is dead,
    or after `feed_silent_ms`. To prevent this timeout, a worker that has lost the share renews the claims of its running
    calls.
19. A claim left by a dead worker counts as one *death* for the session. Any message that the dead worker's call may have
    received is then handled in a call of its own, which claims the session first. After `DEATHS_MAX` deaths without progress
    the event has failed permanently.
20. While `is_careful` is set, every call claims its session before it runs.
21. A call is cancelled when its commit is outdated. An operator's alarm makes the dispatcher check for a newer commit.

*Actors*
22. A message that a commit lists as cancelled never takes effect. If the only change in a newer commit is that it cancels
    later messages, a running call continues on that commit.
23. A commit has the seq of each call that the unfinished event awaits, or else the numbers under which it sends that call.
24. A failing timer is skipped once a later message cancels its schedule.
25. After a commit that forgets the session, nothing runs until the session's past is deleted.
26. An actor that begins with imported calls is paused before they run (``imports``).

Rules 27 to 29, about states in change logs, are in ``state_keeper``.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from functools import partial
from itertools import takewhile
from typing import Any, Final
from zlib import crc32

from trilogue.actors.protocol.delivery.shares import ALL_SHARES, share_of
from trilogue.actors.protocol.format.headers import HEADERS_NEED_UPGRADE, Content, unpack_headers
from trilogue.actors.protocol.format.records import REPLACED, Run, headers_of
from trilogue.actors.protocol.format.wire_messages import Code
from trilogue.actors.protocol.ids import HIDDEN, OUTBOX_ID_HEX_DIGITS, sender_id_of, sender_of
from trilogue.actors.protocol.invariants import require, violated
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.sequencing.conditional_writes import SHARED_ID, Written
from trilogue.actors.protocol.timing.backoff import retry_after_s
from trilogue.client.calls.cancellations import Cancellation, cancelled_outcome
from trilogue.client.calls.parties import StoredEvent
from trilogue.client.durable.commits import (
    AT_ONCE,
    SPAN_US,
    WRITER,
    Claim,
    GroupSessionNames,
    HandlerCommit,
    Parked,
    commit_of,
    pack,
)
from trilogue.client.durable.state_log import INLINE_BYTES_MAX, MANIFEST, StoredState
from trilogue.client.handlers.retries import DEFAULT_RETRY, DeadLetter
from trilogue.client.workers.backlog import Arrival, Backlog
from trilogue.client.workers.effects import (
    CallHandlerEffect,
    CallResult,
    CancelCallEffect,
    CheckCommitEffect,
    Claiming,
    DelayEffect,
    DeletePastEffect,
    Effect,
    HandledSession,
    LoadCommitEffect,
    LoadStateEffect,
    PendingRun,
    ReadFramesEffect,
    ReadMessagesEffect,
    ResumeCallEffect,
    TrimSessionEffect,
    WarnEffect,
    WriteChunksEffect,
    WriteRunEffect,
    named_run,
)
from trilogue.client.workers.imports import displaced_writes, pause_before
from trilogue.client.workers.next_commits import commit_after, has_run_cancelled, passing_deleted, starting_after
from trilogue.client.workers.partition_progress import NEVER, PartitionProgress
from trilogue.client.workers.pending_events import failed_event, messages_of, next_message, policy_of, runs_after, runs_up_to
from trilogue.client.workers.state_keeper import StateKeeper

RUN_OVERHEAD_BYTES: Final = 400
MESSAGE_OVERHEAD_BYTES: Final = 48
DEATHS_MAX: Final = 4
CLEARED: Final = pack({})
CLAIMED_MESSAGES_MAX: Final = 256  # Maximum messages for a call that claims its session before it runs.
CLAIM_POLL_MS: Final = 100
TURNS_AT_ONCE_MAX: Final = 64
MEMORY_DELAY_S_MAX: Final = 3  # A longer retry delay is committed instead of kept in memory.
# Warn after this many consecutive commits in which a handler handles only events that it caused itself.
ECHOES_MAX: Final = 100
DUE_AT_ONCE_US: Final = 50_000
# If the log's time is ahead of this worker's by at most this much, a message waits for the timers that precede it.
CLOCK_SKEW_US_MAX: Final = 5_000_000
CLOCK_SKEW_US_IGNORED: Final = 1_000
# Trim old commits when their total size is about this large, even if there are fewer than `commits_kept_max`.
SUPERSEDED_BYTES_MAX: Final = 512 * 1024
_NO_COMMIT: Final = HandlerCommit(0)
_NOTHING: Final = pack(_NO_COMMIT)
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
        handler_of: Callable[[str], Any],
        limits: Limits,
        worker: str,
        token: bytes,
    ) -> None:
        """`handler_of` returns None for a session that has no handler. `worker` and `token` identify this worker's claims."""
        self.is_careful = False  # If true, calls claim their session first, because an earlier worker died on this backlog.
        self._worker = worker
        self._token = token
        self.now_us = 0
        self.effects: list[Effect] = []
        self.shares = 0  # Those of the partition that this worker owns.
        self.busy: dict[str, HandledSession] = {}
        self.awaiting: set[HandledSession] = set()  # The busy sessions whose running calls await actors.
        self._idle: OrderedDict[str, HandledSession] = OrderedDict()  # In LRU order.
        self._idle_bytes = 0
        self._names = names
        self._handler_of = handler_of
        self._limits = limits
        self._unseen_after = NEVER  # No worker has seen the frames after this one (rule 7).
        self.backlog = Backlog(limits)
        self.states = StateKeeper(names, limits)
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
        """Return whether this worker owns the session's share."""
        return self.shares == ALL_SHARES or bool(self.shares >> share_of(session) & 1)

    def owns_since(self, frame: int) -> None:
        """Declare that handlers may run.

        `frame` is the partition's last frame at the time when this worker last gained a share (rule 7).
        """
        self._unseen_after = max(frame, self.progress.frame or 0)

    def cached_state(self, session: str, number: int) -> bytes | None:
        """Return the `state` field of the session's commit `number` or a later one, or None if no such commit is in memory."""
        handled = self.busy.get(session) or self._idle.get(session)
        return handled.commit.state if handled is not None and handled.commit is not None and handled.number >= number else None

    def consume_feed(self, above: int, upto: int, runs: Iterable[Sequence[Any]] | None) -> None:
        """Process the message runs of frames `above` + 1 to `upto`. If `runs` is None, they must be read from a store."""
        if above != self.progress.frame:
            return
        self.progress.frame = upto
        is_unseen, self._unseen_after = above >= self._unseen_after, max(self._unseen_after, upto)
        if runs is None or not self._receive(runs, _new(Arrival, (above, False, is_unseen))):
            self.progress.missed(above, upto)

    def frames_read(self, effect: ReadFramesEffect, upto: int, runs: Sequence[Sequence[Any]]) -> None:
        """Process the runs that `effect` has read. Their bodies are not used, because the messages may have been trimmed."""
        if self.progress.caught_up(effect, upto, len(runs)):
            self._receive(runs, Arrival(effect.above, is_old=True, is_unseen=False))

    def _receive(self, runs: Iterable[Sequence[Any]], arrival: Arrival) -> bool:
        """Give each run to its session, or queue it until the session's turn. Return False if the backlog has refused any."""
        busy, backlog, progress = self.busy, self.backlog, self.progress
        touched, is_whole = dict[HandledSession, None](), True
        for item in runs:
            run = named_run(item)
            progress.has_changed = True
            if (handled := busy.get(run.session)) is None:
                if (handler := self._handler_for(run.session)) is None:
                    if run.session.startswith(self._names.all_alarms):
                        progress.take_alarms(run)
                    continue
                party = backlog.party_of(run, handler, is_old=arrival.is_old)
                if party.queues or not backlog.has_turn(party, working := progress.working) or working > progress.working_max:
                    may_refuse = progress.may_read_ahead and not arrival.is_old
                    is_whole &= backlog.add(party, run, headers_of(item), arrival, may_refuse=may_refuse)
                    continue
                backlog.begin(handled := self._wake(run.session, handler), party)
            touched[handled] = None
            self._give(handled, run, headers_of(item), arrival)
        for handled in touched:
            self._advance(handled)
        return is_whole

    def _give(self, handled: HandledSession, run: Run, headers: Sequence[bytes], arrival: Arrival) -> None:
        if handled.begins_after is None or run.first_seq <= handled.begins_after:
            handled.begins_after = run.first_seq - 1
            if (
                run.first_seq == 1
                and arrival.is_unseen
                and handled.commit is None
                and not (handled.awaited or handled.is_called)
            ):
                handled.commit, handled.is_new = _NO_COMMIT, True
        handled.head = max(handled.head, run.first_seq + len(run.bodies) - 1)
        if not arrival.is_old:
            self._keep(handled, run, headers)

    def begin_queued(self) -> None:
        """See `Sessions`."""
        backlog = self.backlog
        for _ in range(TURNS_AT_ONCE_MAX):
            if (party := self.progress.next_party) is None:
                return
            self.progress.has_changed = True
            if (session := backlog.pop(party)) in backlog.queued:
                backlog.begin(handled := self._wake(session, self._handler_for(session)), party)
                self._advance(handled)
            else:
                backlog.release(party)

    def fire_alarm(self, due_us: int, session: str, begins_after: int | None = None) -> None:
        """See `Sessions`."""
        # An operator's wake-up pauses a busy session briefly. Otherwise the worker's commits would always beat the operator's.
        if due_us == AT_ONCE and session in self.busy:
            self.busy[session].delay_ms = self._limits.operator_ms
            self.busy[session].must_check = True
        if (handler := self.busy[session].handler if session in self.busy else self._handler_for(session)) is not None:
            handled = self.busy.get(session) or self._wake(session, handler)
            handled.is_stale, handled.fired_us = True, max(handled.fired_us, due_us)
            handled.begins_after = min((seq for seq in (begins_after, handled.begins_after) if seq is not None), default=None)
            self._advance(handled)

    # ------------------------------------------------------------------ sessions in memory

    def _handler_for(self, session: str) -> Any:
        """Return the session's handler, or None if it has none, or another worker owns it."""
        if (handled := self._idle.get(session)) is not None:
            return handled.handler
        return None if session.startswith(HIDDEN) or not self.owns(session) else self._handler_of(session)

    def _wake(self, session: str, handler: Any) -> HandledSession:
        """Mark the session busy, and give it its queued runs."""
        handled = self._idle.pop(session, None)
        if handled is not None:
            self._idle_bytes -= handled.commit_bytes
        else:
            handled = HandledSession(session, self._names.commits(session), self._names.sender(session), handler)
        self.busy[session] = handled
        if session in self.backlog.queued:
            for queued in self.backlog.take(session):
                self._give(handled, *queued)
        return handled

    def _end_turn(self, handled: HandledSession) -> None:
        if handled.party is not None:
            self.backlog.finish(handled)

    def _make_idle(self, handled: HandledSession) -> None:
        del self.busy[handled.session]
        handled.stored = handled.next_stored = None
        self._end_turn(handled)
        self.progress.has_changed = True
        if not handled.is_new and self.owns(handled.session):
            handled.waiting = []
            handled.waiting_bytes = 0
            handled.fired_us = 0
            handled.tries = 0
            self._idle[handled.session] = handled
            self._idle_bytes += handled.commit_bytes
            while len(self._idle) > self._limits.idle_sessions_max or self._idle_bytes > self._limits.idle_bytes_max:
                _, evicted = self._idle.popitem(last=False)
                self._idle_bytes -= evicted.commit_bytes

    def _keep(self, handled: HandledSession, run: Run, headers: Sequence[bytes]) -> None:
        """Buffer the message run if it directly follows the buffered runs and the session's share of memory is not used up."""
        waiting, bodies = handled.waiting, run.bodies
        if waiting:
            follows = run.first_seq == waiting[-1].first_seq + len(waiting[-1].bodies)
            if not follows or handled.waiting_bytes * len(self.busy) > self._limits.busy_bytes_max:
                return
        size = RUN_OVERHEAD_BYTES + MESSAGE_OVERHEAD_BYTES * len(bodies) + sum(map(len, bodies))
        # An edited message never counts as sent by a handler, because someone else may have written its new body.
        sender_id = run.sender_id if run.kind != REPLACED else sender_id_of(sender_of(run.sender_id), SHARED_ID)
        if headers:
            size += sum(map(len, headers))
        waiting.append(_new(PendingRun, (run.first_seq, sender_id, run.stored_at_us, bodies, size, headers)))
        handled.waiting_bytes += size

    # ------------------------------------------------------------------ what a session does next

    def _advance(self, handled: HandledSession) -> None:
        """Advance the session until it has to wait for a response or becomes idle."""
        while not handled.awaited:
            commit = handled.commit
            if handled.delay_ms and (handled.refused or not (handled.unsent or handled.results or handled.is_called)):
                self._end_turn(handled)
                self._await(handled, DelayEffect(handled, handled.delay_ms))
            elif handled.unsent:
                self._send(handled)
            elif handled.results:
                self._take_result(handled, handled.results.pop(0))
            elif handled.is_called:
                self._watch_call(handled)
                return
            elif (commit is None or handled.is_stale) and self.owns(handled.session):
                self._await(handled, LoadCommitEffect(handled, handled.is_stale))
                handled.is_stale = False
            elif commit is None or not self.owns(handled.session) or not self._begin_next(handled, commit):
                self._make_idle(handled)
                return

    def _await(self, handled: HandledSession, effect: Effect) -> None:
        handled.awaited += 1
        self.effects.append(effect)

    def _read_after(self, handled: HandledSession, seq: int) -> None:
        self._await(handled, ReadMessagesEffect(handled, seq, min(handled.head, seq + self._limits.page_messages_max)))

    def _responded(self, handled: HandledSession) -> None:
        handled.awaited -= 1
        self._advance(handled)

    def _begin_next(self, handled: HandledSession, commit: HandlerCommit) -> bool:
        """Start the session's next event (rules 4, 6, 10, 18 and 25). Return False if there is nothing to do."""
        parked, claim = commit.parked, commit.claim
        if commit.is_forgotten:
            self._await(handled, DeletePastEffect(handled, commit.cursor, handled.number))
            return True
        if parked is not None and not 0 < parked.retry_us <= self.now_us:
            if parked.retry_us and not commit.alarm_us:
                self._commit(handled, commit._replace(claim=None))
            elif parked.timer and not parked.is_paused and handled.handler.runner is not None:
                self._search_cancellation(handled, commit, parked)
            return handled.awaited > 0
        is_claimed = claim is not None and claim.token != self._token
        if is_claimed and handled.number not in (handled.dead_claim, handled.expired_claim):
            self._await(handled, CheckCommitEffect(handled, claim))
            return True
        runs = runs_after(handled, commit.cursor) if handled.head > commit.cursor else []
        if not runs and handled.head > commit.cursor:
            self._read_after(handled, commit.cursor)
            return True
        timer = ""
        if commit.timers or commit.steps or commit.steps_timer or commit.parked is not None:  # Most sessions have none.
            timer, runs = self._next_events(handled, commit, runs)
        if timer or runs:
            self._call(handled, commit, timer, () if timer else runs)
        elif commit.timers and not commit.alarm_us:
            self._commit(handled, commit)
        else:
            return handled.delay_ms > 0
        return True

    def _next_events(
        self, handled: HandledSession, commit: HandlerCommit, runs: list[PendingRun]
    ) -> tuple[str, list[PendingRun]]:
        """Return the timer that runs next, or else "" and the messages that do (rule 5)."""
        if commit.parked is not None:
            return commit.parked.timer, runs[:1]
        if commit.steps or (commit.claim is not None and commit.steps_timer):
            return commit.steps_timer, runs[:1]
        if not commit.timers:
            return "", runs
        first = commit.first_timer()
        due_us = commit.timer_due_us(first)
        earlier = [*takewhile(lambda run: run.stored_at_us <= due_us, runs)]
        if earlier:
            return "", earlier
        if due_us <= self.now_us + (CLOCK_SKEW_US_IGNORED if runs else 0):
            return first, []
        if runs and due_us - self.now_us <= CLOCK_SKEW_US_MAX:
            handled.delay_ms = (due_us - self.now_us) // 1000 + 1
            return "", []
        return "", runs

    def _call(self, handled: HandledSession, commit: HandlerCommit, timer: str, runs: Sequence[PendingRun]) -> None:
        if handled.is_new and handled.handler.runner is not None and (pause := pause_before(runs, commit.cursor, self.now_us)):
            self._commit(handled, commit._replace(parked=pause))
            return
        if commit.cancelled and runs:
            if (seq := min(commit.cancelled)) == commit.cursor + 1:
                self._pass_cancelled(handled, commit)
                return
            runs = runs_up_to(runs, seq - 1)
        state = self.states.state_of(handled, commit.state) if commit.state.startswith(MANIFEST) else commit.state
        if state is None:
            self._end_turn(handled)
            self._await(handled, LoadStateEffect(handled, commit.state))
            return
        effect = _new(
            CallHandlerEffect, (handled, commit, timer, runs, Claiming.ON_DEMAND, 0, state, self.states.splits(state))
        )
        if commit.claim is not None or self.is_careful or commit.cursor < handled.singly_upto:
            effect = self._guarded(effect)
            if effect.deaths >= DEATHS_MAX:
                self._give_up_after_deaths(effect)
                return
        if handled.has_had_call:
            self._end_turn(handled)
        handled.has_had_call = True
        handled.is_called, handled.called_us = True, self.now_us
        if commit.call_seqs or handled.call_seqs:
            self._note_call_seqs(handled, commit)
        self.effects.append(effect)

    def _note_call_seqs(self, handled: HandledSession, commit: HandlerCommit) -> None:
        handled.call_seqs = commit.call_seqs
        if commit.call_seqs and handled.is_called:
            self.awaiting.add(handled)
            self._end_turn(handled)

    def loaded(self, handled: HandledSession, number: int, body: bytes | None, head: int) -> None:
        """Handle a loaded commit.

        `body` is None if the commit is absent or trimmed. `head` is the session's last seq, or 0 if the load did not request
        it.
        """
        if handled.superseded is not None:
            self._rebase(handled, handled.superseded, number, body)
            return
        before = handled.commit
        handled.number = number
        handled.commit_bytes = len(body or b"")
        commit = _NO_COMMIT if body is None else commit_of(body).renamed(self._names)
        # A commit that only cancels calls of a session that has handled nothing does not say where the session begins.
        handled.is_new = body is None or (bool(commit.cancelled) and commit._replace(cancelled={}) == commit_of(_NOTHING))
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
        if before is None or before.cursor != handled.commit.cursor:
            handled.tries = 0
        handled.delay_ms = 0
        self._responded(handled)

    def state_loaded(self, handled: HandledSession, stored: StoredState | None) -> None:
        """Handle the result of a `LoadStateEffect`, which is None if the commit is outdated."""
        handled.stored = stored
        if stored is None:
            handled.commit = None
        self._responded(handled)

    def read(self, effect: ReadMessagesEffect, runs: Sequence[Sequence[Any]], deleted_upto: int = 0) -> None:
        """Handle the result of a `ReadMessagesEffect`: the first untrimmed messages of the requested seq range.

        If messages are missing, `deleted_upto` is the seq up to which the session was deleted.
        """
        handled, commit = effect.handled, effect.handled.commit
        assert commit is not None
        if effect.is_search:
            self._searched(effect, commit, messages_of(runs))
            return
        handled.waiting, handled.waiting_bytes = [], 0
        for item in runs:
            self._keep(handled, named_run(item), headers_of(item))
        last_gone = named_run(runs[0]).first_seq - 1 if runs else effect.upto
        if not runs and effect.upto < handled.head:
            self._read_after(handled, effect.upto)
        elif handled.is_new:
            handled.commit = starting_after(last_gone, commit)
        elif (last_deleted := min(last_gone, deleted_upto)) > commit.cursor:
            handled.tries = 0
            self._commit(handled, passing_deleted(commit, last_deleted))
        elif last_gone > commit.cursor:
            reason = f"messages {commit.cursor + 1} to {last_gone} were trimmed before they were handled"
            self._commit(handled, commit._replace(parked=Parked(reason, self.now_us, last_gone), claim=None))
        self._responded(handled)

    def delay_ended(self, handled: HandledSession) -> None:
        """Resume the session after its delay."""
        handled.delay_ms = 0
        self._responded(handled)

    # ------------------------------------------------------------------ cancelling and forgetting

    def _supersede(self, handled: HandledSession, write: WriteRunEffect | None = None) -> None:
        """Drop the cached commit, because another writer may have stored a newer one. `write` has failed because of that."""
        if handled.is_called and handled.commit is not None and handled.handler.runner is not None:
            handled.superseded, handled.lost_write = handled.commit, write
            self._await(handled, LoadCommitEffect(handled, False))
        elif write is not None and write.waiter is not None:
            self.effects.append(ResumeCallEffect(write.waiter, False))
        handled.commit = None

    def _rebase(self, handled: HandledSession, superseded: HandlerCommit, number: int, body: bytes | None) -> None:
        """Let the running call continue on the loaded commit if that only cancels later messages (rule 22)."""
        write, handled.lost_write = handled.lost_write, None
        handled.superseded = None
        newest = _NO_COMMIT if body is None else commit_of(body).renamed(self._names)
        progress = superseded if write is None else write.what
        if newest.only_adds_cancellations_to(superseded) and not any(map(progress.has_begun, newest.cancelled)):
            handled.number, handled.commit = number, superseded._replace(cancelled=newest.cancelled)
            if write is not None:
                self._write(handled, write.what._replace(cancelled=newest.cancelled), write.waiter)
        elif write is not None and write.waiter is not None:
            self.effects.append(ResumeCallEffect(write.waiter, False))
        self._responded(handled)

    def _pass_cancelled(self, handled: HandledSession, commit: HandlerCommit) -> None:
        """End the next message, a cancelled call. Only a call that was cancelled on request can have an `on_error` method."""
        why = commit.cancelled[commit.cursor + 1]
        outcome, runner = cancelled_outcome(why), handled.handler.runner
        sends: Sequence[tuple[str, Content]] = ()
        if why == Cancellation.REQUESTED and runner is not None:
            sends = runner.error_replies(next_message(handled, commit.cursor), outcome)
        self._commit(handled, commit.passing_cancelled(outcome, handled.number + 1), sends)

    def _search_cancellation(self, handled: HandledSession, commit: HandlerCommit, parked: Parked) -> None:
        """Read the next waiting messages that were not yet searched for one that cancels the failing timer (rule 24)."""
        if handled.searched_for_us != parked.since_us:
            handled.searched_for_us, handled.searched_upto = parked.since_us, commit.cursor
        if handled.searched_upto < handled.head:
            upto = min(handled.head, handled.searched_upto + self._limits.page_messages_max)
            self._await(handled, ReadMessagesEffect(handled, handled.searched_upto, upto, True))

    def _searched(self, effect: ReadMessagesEffect, commit: HandlerCommit, messages: list[StoredEvent]) -> None:
        handled = effect.handled
        assert commit.parked is not None
        handled.searched_upto = messages[-1].seq if messages else effect.upto
        if any(handled.handler.runner.cancels(message, commit.parked.timer) for message in messages):
            handled.searched_for_us = 0  # The schedule's next occurrence may fail at the same time.
            self._commit(handled, commit.skipped()._replace(sends=()))
        self._responded(handled)

    def past_deleted(self, handled: HandledSession) -> None:
        """Resume a session whose handler has forgotten it (rule 25)."""
        assert handled.commit is not None
        self._commit(handled, handled.commit._replace(is_forgotten=False))
        self._responded(handled)

    # ------------------------------------------------------------------ claims

    def still_running(self, handled: HandledSession) -> None:
        """Call this regularly during a handler call.

        No alarms fire in a lost share, or while too many sessions are busy (rule 16). This method then checks for a newer
        commit. In a lost share, it also renews the call's claim.
        """
        is_lost = not self.owns(handled.session)
        if handled.is_called and (is_lost or not self.progress.has_room):
            handled.must_check, handled.must_renew = True, is_lost
            self._advance(handled)

    def checked(self, effect: CheckCommitEffect, number: int, is_alive: bool) -> None:
        """Handle a `CheckCommitEffect` result: the newest commit's `number`, and whether the claiming worker is alive."""
        handled = effect.handled
        if number > handled.number:
            self._supersede(handled)
        elif effect.claim is not None and not is_alive:
            assert handled.commit is not None
            handled.dead_claim, handled.singly_upto = (
                handled.number,
                min(handled.head, handled.commit.cursor + CLAIMED_MESSAGES_MAX),
            )
        elif effect.claim is not None:
            if handled.watched_claim != handled.number:
                handled.watched_claim, handled.watched_us = handled.number, self.now_us
            if abs(self.now_us - handled.watched_us) >= 1000 * self._limits.feed_silent_ms:
                handled.expired_claim = handled.number
            else:
                handled.delay_ms = CLAIM_POLL_MS
        self._responded(handled)

    def _watch_call(self, handled: HandledSession) -> None:
        """Cancel a running call, check its commit or renew its claim, as needed (rules 18 and 21).

        This method is used only while the call has no result that waits to be committed.
        """
        commit = handled.commit
        if commit is None or commit.needs_operator:
            self.effects.append(CancelCallEffect(handled))
        elif handled.must_renew and self._holds(commit):
            self._write(handled, commit._replace(sends=()))
        elif handled.must_check:
            self._await(handled, CheckCommitEffect(handled, None))
        handled.must_check = handled.must_renew = False

    def _holds(self, commit: HandlerCommit) -> bool:
        return commit.claim is not None and commit.claim.token == self._token

    def _guarded(self, effect: CallHandlerEffect) -> CallHandlerEffect:
        """Decide how a call claims its session, and limit its messages (rules 19 and 20)."""
        handled = effect.handled
        cursor = effect.commit.cursor
        deaths = _deaths(effect.handled, effect.commit)
        claim = effect.commit.claim
        # The worker whose claim has expired may just be slow. A claim that replaced an expired one is never replaced in turn,
        # or two slow workers could preempt each other forever.
        if claim is not None and handled.expired_claim == handled.number and (claim.is_seized or not self.is_careful):
            return effect._replace(claiming=Claiming.NEVER)
        is_suspect = deaths > 0 or cursor < handled.singly_upto
        if not is_suspect and not self.is_careful:
            return effect
        runs = runs_up_to(effect.runs, cursor + (1 if is_suspect else CLAIMED_MESSAGES_MAX))
        return effect._replace(runs=runs, claiming=Claiming.FIRST, deaths=deaths)

    # ------------------------------------------------------------------ failures

    def _fail(self, handled: HandledSession, last: HandlerCommit, commit: HandlerCommit, result: CallResult) -> None:
        """Retry, park or dead-letter the failed event (rule 6). `commit` has the results of the call's earlier events."""
        failure, before = result.failure, last.parked if commit.cursor == last.cursor else None
        assert failure is not None
        policy = policy_of(handled, commit, failure)
        if result.is_outdated and policy.attempts is not None:  # A deploy needs more time than the policy may allow.
            policy = replace(DEFAULT_RETRY, dead_letter=policy.dead_letter)
        if before is not None:
            handled.tries, handled.failed_us = before.attempts, before.since_us
        elif not handled.tries:
            handled.failed_us = failure.since_us
        handled.tries += 1
        failure = failure._replace(since_us=handled.failed_us, attempts=handled.tries)
        if any(most is not None and handled.tries >= most for most in (policy.attempts, result.attempts_max)):
            self._give_up(handled, commit, failure, result.sends, result.error)
            return
        delay_s = policy.delay_s(handled.tries, crc32(f"{handled.name}{self.now_us}".encode()) / 2**32)
        if before is not None or handled.tries >= self._limits.call_tries_max or delay_s > MEMORY_DELAY_S_MAX:
            failure = failure._replace(retry_us=self.now_us + round(1e6 * delay_s))
            self._commit(handled, commit._replace(parked=failure), result.sends)
            return
        handled.delay_ms = round(1000 * delay_s)
        if commit.cursor > last.cursor or last.claim is not None or commit.steps != last.steps:
            self._commit(handled, commit, result.sends)

    def _give_up_after_deaths(self, effect: CallHandlerEffect) -> None:
        handled = effect.handled
        commit = effect.commit
        timer = effect.timer
        reason = f"{effect.deaths} workers have died while they handled this event: it may exhaust memory, or crash a library"
        failure = Parked(reason, self.now_us, commit.cursor + (not timer), timer, attempts=effect.deaths)
        self._give_up(handled, commit._replace(claim=None), failure, ())

    def _give_up(
        self,
        handled: HandledSession,
        commit: HandlerCommit,
        failure: Parked,
        sends: Sequence[tuple[str, Content]],
        error: BaseException | None = None,
    ) -> None:
        """Answer the event's caller, and dead-letter the event. If neither is possible, park the session."""
        target = policy_of(handled, commit, failure).dead_letter
        commit = commit._replace(parked=failure)
        handled.tries = 0
        runner, has_target = handled.handler.runner, target not in (None, handled.session)
        answer = runner and runner.answer_failure(handled.session, failed_event(handled, commit, failure), failure, error)
        if answer is None and not has_target:
            self._commit(handled, commit, sends)
            return
        seq, sender_id, body, packed = event = failed_event(handled, commit, failure)
        headers = unpack_headers(packed)
        commit = commit.skipped()._replace(alarm_us=commit.alarm_us, sends=())
        if answer is not None:
            assert handled.commit is not None
            results = {done: outcome for done, outcome in commit.results.items() if done > handled.commit.cursor}
            commit, sends = (
                commit.with_results(handled.commit, results | answer.results, handled.number + 1),
                [*sends, *answer.sends],
            )
        if target is not None and has_target:
            group = self._names.group
            session = handled.session
            sender = sender_of(sender_id) if runner is None else runner.sender_of(event)
            letter = partial(DeadLetter, group, session, seq, failure.timer, sender, failure.attempts, failure.reason)
            room_bytes = self._limits.commit_bytes_max - len(pack((commit, sends)))
            for one in (letter(body, headers), letter(None, headers), letter(None)):
                if len(encoded := one.to_bytes()) <= room_bytes:
                    break
            sends = [*sends, (target, encoded)]
        self._commit(handled, commit, sends)

    # ------------------------------------------------------------------ commits and sends

    def call_detached(self, handled: HandledSession) -> None:
        """Note that the session's call runs in a task, where it may wait for a long time."""
        self.backlog.starting.discard(handled)

    def call_reported(self, handled: HandledSession, result: CallResult | None) -> None:
        """Handle the result of a call that has finished or must commit a step.

        `result` is None if the call was cancelled or never started.
        """
        require(handled.is_called, "only a handler that was called has a result")
        handled.is_called = result is not None and result.waiter is not None
        if handled.call_seqs and not handled.is_called:
            self.awaiting.discard(handled)
        if handled.party is not None and not handled.is_called:
            self.backlog.starting.add(handled)
        if result is not None:
            handled.results.append(result)
        self._advance(handled)

    def _take_result(self, handled: HandledSession, result: CallResult) -> None:
        last = handled.commit
        cursor, sends, waiter = result.cursor, result.sends, result.waiter
        if last is not None and last.cancelled and has_run_cancelled(last, result):
            last = handled.commit = None
        if last is None or (last.parked is not None and last.needs_operator):
            if waiter is not None:
                self.effects.append(ResumeCallEffect(waiter, False))
            return
        require(last.cursor <= cursor <= handled.head, "a call's cursor lies between the last cursor and the head")
        if cursor > last.cursor or (result.failure is None and waiter is None):
            handled.tries = 0
        state = result.state
        if type(state) is not bytes or len(state) > INLINE_BYTES_MAX or handled.stored is not None:
            stored = result.stored or self.states.prepare(handled, last.state, b"" if result.forgets else state)
            if isinstance(stored, WriteChunksEffect):
                handled.results.insert(0, result)
                self._await(handled, stored)
                return
            handled.next_stored, state = stored, stored.packed
        commit = commit_after(last, result, state, handled.number + 1)
        if result.failure is not None:
            self._fail(handled, last, commit, result)
        elif waiter is None:
            if sends or result.steps_timer:
                self._count_echo(handled, last.cursor, commit, sends)
            self._commit(handled, commit, sends)
        elif result.is_claim and cursor == last.cursor and self._holds(last) and not sends:
            # Concurrent steps share one claim. All earlier sends are stored by now, so their seqs are known.
            self._note_call_seqs(handled, last)
            self.effects.append(ResumeCallEffect(waiter, True))
        else:
            deaths = _deaths(handled, last) if result.is_claim else 0
            claim = Claim(self._worker, self._token, handled.called_us, deaths, handled.expired_claim == handled.number)
            parked = last.parked if cursor == last.cursor else None
            self._commit(handled, commit._replace(parked=parked, claim=claim), sends, waiter)

    def chunks_written(self, effect: WriteChunksEffect, seqs: Sequence[int] | None) -> None:
        """Handle the seqs of the stored chunks, which are None if the commit is outdated."""
        handled = effect.handled
        if seqs is None:
            self._supersede(handled)
        else:
            handled.results[0] = handled.results[0]._replace(stored=effect.write.stored(seqs))
        self._responded(handled)

    def _count_echo(
        self, handled: HandledSession, after: int, commit: HandlerCommit, sends: Sequence[tuple[str, Content]]
    ) -> None:
        """Warn about a handler that keeps causing its own next event, with no input from elsewhere."""
        feeds_itself = any(target == handled.session for target, _ in sends) or any(
            due_us <= self.now_us + DUE_AT_ONCE_US for due_us, _ in commit.timers.values()
        )
        new_runs = (run for run in handled.waiting if run.first_seq + len(run.bodies) > after + 1)
        if not feeds_itself or any(sender_of(run.sender_id) != handled.sender for run in new_runs):
            handled.echoes = 0
            return
        handled.echoes += 1
        if handled.echoes == ECHOES_MAX:
            text = f"the handler of session {handled.session!r} has fed itself {ECHOES_MAX} times in a row, by sends or timers"
            advice = "if that is not intended, check `event.own`"
            self.effects.append(WarnEffect(f"echo {handled.handler.pattern}", f"{text}: {advice}"))

    def _will_retry(self, handled: HandledSession) -> bool:
        """Count a refused send, and return whether it will be retried after a delay."""
        handled.tries += 1
        if handled.tries >= self._limits.call_tries_max:
            return False
        handled.delay_ms = round(1000 * retry_after_s(handled.tries - 1))
        return True

    def _commit(
        self, handled: HandledSession, commit: HandlerCommit, sends: Sequence[tuple[str, Content]] = (), waiter: Any = None
    ) -> None:
        """Write the next commit with `sends`. If needed, also schedule a timer wake-up or list the session as parked."""
        parked, due_us = commit.parked, None
        if parked is not None:
            if handled.commit is None or handled.commit.parked is None or not parked.retry_us:
                sends = [*sends, (self._names.parked, handled.session.encode())]
            due_us = parked.retry_us or None
        elif commit.timers:
            due_us = min(due_us for due_us, _ in commit.timers.values())
        elif commit.alarm_us:
            commit = commit._replace(alarm_us=0)
        if due_us is not None and not 0 < commit.alarm_us <= due_us:
            sends = [*sends, (self._names.alarms(due_us // SPAN_US), pack((due_us, handled.session)))]
            commit = commit._replace(alarm_us=due_us)
        if sends or commit.sends:
            commit = commit.sending(sends, handled.number + 1, self._limits.commit_targets_max)
        self._write(handled, commit, waiter)

    def _write(self, handled: HandledSession, commit: HandlerCommit, waiter: Any = None) -> None:
        handled.awaited += 1
        self.effects.append(
            _new(WriteRunEffect, (handled.name, WRITER, handled.number + 1, [pack(commit)], handled, commit, waiter))
        )

    def _send(self, handled: HandledSession) -> None:
        sends = handled.unsent
        handled.unsent = ()
        handled.refused = False
        contents = handled.commit.contents_of(sends) if handled.commit is not None and handled.commit.headers else None
        for k, send in enumerate(sends):
            target, identity, first_n, bodies = send
            bodies = contents[k] if contents else bodies
            sender_id = sender_id_of(handled.sender, f"{identity:0{OUTBOX_ID_HEX_DIGITS}x}")
            self._await(handled, WriteRunEffect(target, sender_id, first_n, bodies, handled, send))

    def written(self, write: WriteRunEffect, outcome: Written | None) -> None:
        """Handle the outcome of a write. `outcome` is None if it is unknown whether the write was stored."""
        handled = write.handled
        if handled is not None and write.sender_id != WRITER:
            self._sent(handled, write, outcome)
            return
        is_stored = outcome is not None and not outcome.code and not outcome.duplicate
        # Trim about once per `SUPERSEDED_BYTES_MAX` of commits. `n & -n` is the largest power of two that divides n.
        is_large = (write.first_n & -write.first_n) * len(write.bodies[0]) >= SUPERSEDED_BYTES_MAX
        if is_stored and (is_large or write.first_n % self._limits.commits_kept_max == 0):
            self.effects.append(TrimSessionEffect(write.session, write.first_n))
        if handled is None:
            self.progress.checkpoint_written(write, is_stored)
            return
        if is_stored:
            if write.what.state == CLEARED and handled.commit is not None and handled.commit.state not in (CLEARED, b""):
                self.effects.append(TrimSessionEffect(write.session, write.first_n))
            if handled.next_stored is not None and handled.commit is not None:
                self.effects += self.states.committed(handled, handled.commit.state, write.what.state)
            handled.number = write.first_n
            handled.commit = write.what
            handled.unsent = write.what.writes(self._names, handled.session)
            handled.commit_bytes, handled.is_new = len(write.bodies[0]), False
            if write.waiter is not None:
                self.effects.append(ResumeCallEffect(write.waiter, True))
        else:
            self._supersede(handled, write)
        self._responded(handled)

    def _sent(self, handled: HandledSession, write: WriteRunEffect, outcome: Written | None) -> None:
        """Handle a send's outcome.

        A send is refused if the SessionActor was replaced, or if the target session was closed or restored from a backup.
        """
        if outcome is None:
            self.effects.append(write)
            return
        if (commit := handled.commit) is None:
            violated("a send was written before its commit")
        if outcome.code == Code.CONFLICTING_RETRY and (instead := displaced_writes(write, commit)):
            for one in instead:
                self._await(handled, one)
        elif outcome.code != Code.OK:
            handled.unsent, handled.refused = [*(send for send in handled.unsent if send is not write.what), write.what], True
        elif commit.call_seqs:
            target, identity, _, _ = write.what
            handled.first_seqs[target, identity] = outcome.number
        if handled.awaited == 1 and handled.first_seqs:
            commit = handled.commit = commit.with_seqs(handled.first_seqs)
            handled.first_seqs = {}
        if handled.awaited == 1 and handled.refused and not self._will_retry(handled):
            refused = handled.unsent
            handled.unsent = ()
            handled.refused = False
            if not commit.needs_operator:
                target, *_ = refused[0]
                reason = f"session {target!r} refuses the handler's messages: is it closed, or was a backup restored?"
                if outcome.code == Code.TOO_OLD:
                    reason = f"session {write.session!r} refuses the handler's messages: {HEADERS_NEED_UPGRADE}"
                parked = Parked(reason, self.now_us, commit.cursor, refused=refused)
                self._commit(handled, commit._replace(parked=parked, next_n={}, claim=None))
        self._responded(handled)


def _deaths(handled: HandledSession, commit: HandlerCommit) -> int:
    """Return how many workers have died since the session last made progress. `commit` must be `handled.commit`."""
    return 0 if commit.claim is None else commit.claim.deaths + (handled.dead_claim == handled.number)
