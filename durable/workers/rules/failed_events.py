"""Decides what follows a failed event or a refused send: a retry, a dead letter or parking (``dispatcher``). Pure.

An actor's failed call can be continued (``commits.failures``):

- *Keeping.* An actor's call that ends with an error is *kept*: its work is written, and then the commit with its note. Nothing
  else runs until that note is published. A refusal without a journal is not kept while its kind comes too often.
- *Inheritance.* A continuation runs in a handler call of its own. It first gets the journal and the signals of its chain's
  newest failure. If the chain is settled, it gets that outcome instead, and does not run. A signal that is stored while the
  failure is being committed joins its note. The failures of children on which a call has acted are closed before that call's
  next commit.
- *Lost chains.* If nothing is kept of its chain, a continuation fails, because steps or the whole call may have taken effect.
  Only a recent failure without a journal is known to have had none, unless it was imported. A withdrawn chain
  (``commit_io.kept_failures``) is lost too.
- *Settling.* The commit that ends a continuation in any other way than by an error settles its chain. But if the continuation
  was cancelled before it began, it continues nothing. Neither does a parent's continuation of a call that was called off.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final, NamedTuple, Protocol
from zlib import crc32

from trilogue.actors.protocol.caches import BoundedCache
from trilogue.actors.protocol.errors import CallFailed, TerminalError
from trilogue.actors.protocol.format.handler_sessions import Results
from trilogue.actors.protocol.format.headers import Content, unpack_headers
from trilogue.actors.protocol.ids import is_handler_id, is_imported_id, sender_of
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.timing.backoff import retry_after_s
from trilogue.commits.calls.call_messages import StoredEvent
from trilogue.commits.calls.continuations import NOT_CONTINUABLE, Continuation, continuable, continuation_of
from trilogue.commits.calls.outcomes import Cancellation, cancelled_outcome, describe_error
from trilogue.commits.commit import (
    NO_LOGS,
    GroupSessionNames,
    HandlerCommit,
    Parked,
    pack,
)
from trilogue.commits.failures import CallError, EndedCall, FailureNote, NoteKind, Shelf, ended_call, error_of, unpack_note
from trilogue.commits.long_calls import STOP, CallSignal, stop_of
from trilogue.commits.timers import without
from trilogue.durable.replay import journal, recorder
from trilogue.durable.retries import DEFAULT_RETRY, DeadLetter
from trilogue.durable.workers.rules.effects import (
    CallHandlerEffect,
    CallResult,
    Effect,
    FindChainEffect,
    HandledSession,
    KeepFailureEffect,
    PublishNoteEffect,
    RunningContinuation,
    SearchMessagesEffect,
    SendEffect,
    WarnEffect,
)
from trilogue.durable.workers.rules.next_commits import inherited, reporting
from trilogue.durable.workers.rules.pending_events import failed_event, messages_of, next_message, policy_of, runs_after
from trilogue.durable.workers.rules.phases import Phase

REFUSAL_INTERVAL_US: Final = 1_000_000  # After a burst, one refusal of its kind is kept in this time.
REFUSAL_KINDS_MAX: Final = 1_024
UNDO_ATTEMPTS_MIN: Final = 10
MEMORY_DELAY_S_MAX: Final = 3  # A longer retry delay is committed instead of kept in memory.


class RefusalRates:
    """Decides which refusals without a journal are kept (*keeping*). Keeping one costs several writes."""

    def __init__(self, burst_max: int) -> None:
        self._burst_max = burst_max
        self._paid_us = BoundedCache[tuple[str, ...], int](REFUSAL_KINDS_MAX)  # When each kind has its whole burst again.

    def admits(self, kind: tuple[str, ...], now_us: int) -> bool:
        paid_us = max(now_us, self._paid_us.get(kind, 0)) + REFUSAL_INTERVAL_US
        if paid_us > now_us + self._burst_max * REFUSAL_INTERVAL_US:
            return False
        self._paid_us.put(kind, paid_us)
        return True


class InheritedWork(NamedTuple):
    """What a continuation takes over from a failure. The fields are as in a commit."""

    steps: Mapping[str, bytes] = {}
    entries: Sequence[bytes] = ()
    call_seqs: Sequence[Any] = ()
    signals: Sequence[CallSignal] = ()


def inheriting(commit: HandlerCommit, inherited: InheritedWork) -> HandlerCommit:
    """Return the commit whose next message has its inheritance (*inheritance*), which may be `commit` itself."""
    seq, known = commit.cursor + 1, {*commit.taken, *(one.token for one in commit.signals)}
    moved = (stop_of(seq) if one.name == STOP else one._replace(seq=seq) for one in inherited.signals)
    if signals := [*{one.token: one for one in moved if one.token not in known}.values()]:
        commit = commit._replace(signals=[*signals, *commit.signals])
    if inherited.steps:
        logs = (commit.logs or NO_LOGS)._replace(new_entries=inherited.entries) if inherited.entries else commit.logs
        commit = commit._replace(steps=inherited.steps, steps_timer="", call_seqs=inherited.call_seqs, logs=logs)
    return commit


def without_chain(session: str, sender_id: str, continuation: Continuation, now_us: int) -> InheritedWork | TerminalError:
    """Return an empty inheritance if a continuation may run although nothing is kept of its chain, or why not."""
    if is_imported_id(sender_id):
        text = f"an imported continuation of a call to {session!r} does not run, because that call has not failed here"
        return TerminalError(f"{text}: it has taken effect when it ran again, or was not imported")
    # Within the shorter period, the note that would say that the chain has ended cannot have expired.
    if not continuation.has_journal and now_us < continuation.failed_us + Shelf.REFUSALS.kept_us:
        return InheritedWork()
    return lost_chain(session, continuation)


def lost_chain(session: str, continuation: Continuation) -> TerminalError:
    call = f"call {continuation.failed_seq}" if continuation.failed_seq else "scheduled call"
    text = f"the failed {call} to {session!r} cannot be continued, because its journal has expired or was deleted"
    return TerminalError(f"{text}: a new call would repeat its steps under a new key")


class ResumedLongAgo(TerminalError):
    """A parent needs the outcome of a failed child that an operator has already resumed, but that outcome has expired."""

    def __init__(self, session: str, continuation: Continuation) -> None:
        text = f"an operator has resumed the failed call {continuation.failed_seq} to {session!r}, and its result has expired"
        super().__init__(f"{text}: it may have taken effect, and a new call would repeat its steps under a new key")


def outcome_of_lost(error: TerminalError, continuation: Continuation) -> bytes:
    """Return the outcome of a continuation that must not run. After a resumption, the parent makes no new call."""
    packed = continuation.packed() if isinstance(error, ResumedLongAgo) else NOT_CONTINUABLE
    return continuable(describe_error(TerminalError(str(error))).to_outcome(), packed, is_lost=True)


def called_off(failure: FailureNote) -> FailureNote:
    """Return a note with the outcome that a parent gets for continuing a call that was called off (*settling*)."""
    why = Cancellation.STOPPED if failure.continuation.has_journal else Cancellation.REQUESTED
    return failure.followed_by(NoteKind.CLOSED)._replace(outcome=cancelled_outcome(why))


def with_late_signals(commit: HandlerCommit, added: Sequence[CallSignal]) -> HandlerCommit:
    """Return the commit with those of these new signals in its note that are for the call that it ends as failed."""
    note = None if commit.failure_note is None else unpack_note(commit.failure_note)
    if note is None or note.kind != NoteKind.FAILED or not (late := [one for one in added if one.seq == note.seq]):
        return commit
    return commit._replace(failure_note=pack(note._replace(signals=(*note.signals, *late))))


def cancelling(commit: HandlerCommit, event: StoredEvent) -> HandlerCommit:
    """Return the commit that passes this cancelled message, with a note if that settles a chain."""
    if (continuation := continuation_of(event)) is None:
        return commit
    return commit._replace(failure_note=pack(FailureNote(NoteKind.CANCELLED, continuation, event.seq)))


def settling(commit: HandlerCommit, last: HandlerCommit, running: RunningContinuation) -> HandlerCommit:
    """Return the commit after `last`, which passes the continuation, with a note if that settles its chain."""
    if commit.failure_note is not None or last.cursor >= running.seq:
        return commit
    return commit._replace(failure_note=pack(FailureNote(NoteKind.SETTLED, running.continuation, running.seq)))


class NextCommit(NamedTuple):
    """A commit that the dispatcher must write, the messages that it sends, and the failure that must be kept first."""

    commit: HandlerCommit
    sends: Sequence[tuple[str, Content]] = ()
    ended: EndedCall | None = None


class Failures:
    def __init__(self, group: str, limits: Limits) -> None:
        self._group = group
        self._refusals = RefusalRates(limits.refusals_in_burst_max)
        self._limits = limits

    def after_failure(
        self, handled: HandledSession, last: HandlerCommit, commit: HandlerCommit, result: CallResult, now_us: int
    ) -> NextCommit | None:
        """Retry, park or dead-letter the failed event. `commit` has the results of the call's earlier events.

        Return None if the retry needs no commit.
        """
        failure, before = result.failure, last.parked if commit.cursor == last.cursor else None
        assert failure is not None
        if result.is_stopped:
            return self.after_stop(handled, commit, result.sends)
        if result.is_half_done:
            failure = _stalling(handled, commit, failure, must_park=result.must_park)
        policy = policy_of(handled, commit, failure)
        if result.is_outdated and policy.attempts is not None:  # A deploy needs more time than the policy may allow.
            policy = replace(DEFAULT_RETRY, dead_letter=policy.dead_letter)
        if result.is_undoing and policy.attempts is not None:  # A compensation must survive a brief outage.
            policy = replace(policy, attempts=max(policy.attempts, UNDO_ATTEMPTS_MIN))
        if before is not None:
            handled.tries, handled.failed_us = before.attempts, before.since_us
        elif not handled.tries:
            handled.failed_us = failure.since_us
        handled.tries += 1
        failure = failure._replace(since_us=handled.failed_us, attempts=handled.tries)
        if any(most is not None and handled.tries >= most for most in (policy.attempts, result.attempts_max)):
            if result.must_park or (result.is_undoing and result.attempts_max != 1):
                handled.tries = 0
                return NextCommit(commit._replace(parked=failure), result.sends)
            return self._give_up(handled, commit, failure, result.sends, now_us, result)
        delay_s = policy.delay_s(handled.tries, crc32(f"{handled.name}{now_us}".encode()) / 2**32)
        is_brief = handled.tries < self._limits.call_tries_max and delay_s <= MEMORY_DELAY_S_MAX
        if before is not None or not is_brief or failure.is_stalled:
            failure = failure._replace(retry_us=now_us + round(1e6 * delay_s))
            return NextCommit(commit._replace(parked=failure), result.sends)
        handled.delay_ms = round(1000 * delay_s)
        if commit.cursor > last.cursor or last.claim is not None or commit.steps != last.steps or result.journal:
            return NextCommit(commit, result.sends)
        return None

    def after_stop(self, handled: HandledSession, commit: HandlerCommit, sends: Sequence[tuple[str, Content]]) -> NextCommit:
        """End the stopped call that follows `commit`, and answer its caller or its `on_error` method."""
        outcome, runner = cancelled_outcome(Cancellation.STOPPED), handled.handler.runner
        replies = [] if runner is None else runner.error_replies(next_message(handled, commit.cursor), outcome)
        handled.tries = 0
        return NextCommit(passed_with(handled, commit, outcome, self._limits), [*sends, *replies])

    def after_deaths(self, effect: CallHandlerEffect, now_us: int) -> NextCommit:
        handled, commit, timer = effect.handled, effect.commit, effect.timer
        reason = f"{effect.deaths} workers have died while they handled this event: it may exhaust memory, or crash a library"
        failure = Parked(reason, now_us, commit.cursor + (not timer), timer, attempts=effect.deaths)
        if commit.steps and journal.has_done_work(recorder.journal_of(commit.steps, effect.journal)):
            failure = _stalling(handled, commit, failure.with_error(CallFailed.__name__, reason), must_park=False)
        return self._give_up(handled, commit._replace(claim=None), failure, (), now_us)

    def _give_up(
        self,
        handled: HandledSession,
        commit: HandlerCommit,
        failure: Parked,
        sends: Sequence[tuple[str, Content]],
        now_us: int,
        result: CallResult | None = None,
    ) -> NextCommit:
        """Answer the event's caller, and dead-letter the event. If neither is possible, park the session."""
        target = policy_of(handled, commit, failure).dead_letter
        commit = commit._replace(parked=failure)
        handled.tries = 0
        runner, has_target = handled.handler.runner, target not in (None, handled.session)
        answer = None
        if runner is not None and (has_target or not failure.is_stalled):
            error = None if result is None else result.error
            answer = runner.answer_failure(handled.session, failed_event(handled, commit, failure), failure, error)
        if answer is None and not has_target:
            return NextCommit(commit, sends)
        seq, sender_id, body, packed = event = failed_event(handled, commit, failure)
        headers = unpack_headers(packed)
        ended = self._ended(handled, commit, event, None if result is None else result.cause, now_us)
        commit = commit.skipped()._replace(alarm_us=commit.alarm_us, sends=())
        if answer is not None:
            results = answer.results
            if ended is not None and is_handler_id(sender_id):
                results = {at: continuable(outcome, ended.note.continuation.packed()) for at, outcome in results.items()}
            commit = _answered(handled, commit, results, self._limits)
            sends = [*sends, *answer.sends]
        if target is not None and has_target:
            group = self._group
            session = handled.session
            sender = sender_of(sender_id) if runner is None else runner.sender_of(event)
            letter = partial(DeadLetter, group, session, seq, failure.timer, sender, failure.attempts, failure.reason)
            room_bytes = self._limits.commit_bytes_max - commit.size_without_logs() - len(pack(sends))
            for one in (letter(body, headers), letter(None, headers), letter(None)):
                if len(encoded := one.to_bytes()) <= room_bytes:
                    break
            sends = [*sends, (target, encoded)]
        return NextCommit(commit, sends, ended if ended is not None and self._is_kept(handled, ended, now_us) else None)

    def _ended(
        self, handled: HandledSession, commit: HandlerCommit, event: StoredEvent, cause: CallError | None, now_us: int
    ) -> EndedCall | None:
        """Describe the event at which `commit` is parked, if it is an actor's call."""
        runner, failure = handled.handler.runner, commit.parked
        assert failure is not None
        if runner is None:
            return None
        at_us = commit.timer_due_us(failure.timer) if failure.timer else runs_after(handled, commit.cursor)[0].stored_at_us
        ended = ended_call(commit, event, at_us, failure, cause or error_of(failure, CallFailed.__name__), now_us)
        if ended is None:
            return None
        note = ended.note._replace(may_continue=True)
        return ended._replace(note=note, is_known_method=note.method in runner.interface.methods)

    def _is_kept(self, handled: HandledSession, ended: EndedCall, now_us: int) -> bool:
        note = ended.note
        kind = handled.handler.pattern, note.method if ended.is_known_method else "", note.error_type
        return not note.is_refusal or note.continuation.has_journal or self._refusals.admits(kind, now_us)

    def after_refusal(self, last_send: SendEffect, now_us: int) -> NextCommit | None:
        """Retry a commit's refused sends after a delay, or park the session. `last_send` was the last to get its outcome."""
        handled, commit = last_send.handled, last_send.handled.commit
        assert commit is not None
        handled.tries += 1
        if handled.tries < self._limits.call_tries_max:
            handled.delay_ms = round(1000 * retry_after_s(handled.tries - 1))
            return None
        refused = handled.unsent
        handled.unsent = ()
        handled.refused = False
        if commit.needs_operator:
            return None
        target, *_ = refused[0]
        reason = f"session {target!r} refuses the handler's messages: is it closed, or was a backup restored?"
        parked = Parked(reason, now_us, commit.cursor, refused=refused)
        return NextCommit(commit._replace(parked=parked, next_n={}, claim=None))


def _stalling(handled: HandledSession, commit: HandlerCommit, failure: Parked, *, must_park: bool) -> Parked:
    """Mark the failure of a half-done call as a stall, unless its method's own policy decides when it ends."""
    runner = handled.handler.runner
    if runner is None or (runner.has_own_policy(failed_event(handled, commit, failure)) and not must_park):
        return failure
    return failure._replace(is_stalled=True)


def passed_with(handled: HandledSession, commit: HandlerCommit, outcome: bytes | None, limits: Limits) -> HandlerCommit:
    seq = commit.cursor + 1
    passed = commit._replace(parked=Parked("", 0, seq)).skipped()._replace(alarm_us=commit.alarm_us, sends=())
    return _answered(handled, passed, {} if outcome is None else {seq: outcome}, limits)


def _answered(handled: HandledSession, commit: HandlerCommit, answers: Results, limits: Limits) -> HandlerCommit:
    assert handled.commit is not None
    results = {done: outcome for done, outcome in commit.results.items() if done > handled.commit.cursor}
    return commit.with_results(handled.commit, {**results, **answers}, handled.number + 1, limits)


class _Commit(Protocol):
    def __call__(self, handled: HandledSession, commit: HandlerCommit, sends: Sequence[tuple[str, Content]] = ()) -> None: ...


@dataclass(eq=False)
class FailedCalls:
    """The dispatcher's part that keeps failed calls and continues them, through its `_commit` and `_advance`."""

    _names: GroupSessionNames
    _limits: Limits
    _effects: list[Effect]
    _commit: _Commit
    _advance: Callable[[HandledSession], None]

    def __post_init__(self) -> None:
        self._failures = Failures(self._names.group, self._limits)

    def take_failure(
        self, handled: HandledSession, last: HandlerCommit, commit: HandlerCommit, result: CallResult, now_us: int
    ) -> None:
        if result.awaited_positions:  # A kept journal needs the seqs of its calls, so these leave first.
            handled.results.insert(0, replace(result, sends=(), results={}, journal=(), awaited_positions=(), stored=None))
            self._commit(handled, commit._replace(parked=last.parked if commit.cursor == last.cursor else None), result.sends)
        elif following := self._failures.after_failure(handled, last, commit, result, now_us):
            self._follow(handled, following)

    def stop(self, handled: HandledSession, commit: HandlerCommit) -> None:
        self._follow(handled, self._failures.after_stop(handled, commit, ()))

    def after_deaths(self, effect: CallHandlerEffect, now_us: int) -> None:
        self._follow(effect.handled, self._failures.after_deaths(effect, now_us))

    def after_refusal(self, last_send: SendEffect, now_us: int) -> None:
        if following := self._failures.after_refusal(last_send, now_us):
            self._follow(last_send.handled, following)

    def _follow(self, handled: HandledSession, following: NextCommit) -> None:
        commit, sends, ended = following
        if ended is None:
            self._commit(handled, commit, sends)
        else:
            self._block(handled, Phase.KEEPING, KeepFailureEffect(handled, ended, commit, sends))

    def kept(self, effect: KeepFailureEffect, note: FailureNote) -> None:
        effect.handled.unblock(Phase.KEEPING)
        self._commit(effect.handled, effect.commit._replace(failure_note=pack(note)), effect.sends)
        self._advance(effect.handled)

    def published(self, effect: PublishNoteEffect) -> None:
        effect.handled.unblock(Phase.PUBLISHING)
        self._commit(effect.handled, effect.commit._replace(failure_note=None))
        self._advance(effect.handled)

    def closed(self, handled: HandledSession) -> None:
        """The failures of the children that the call has dealt with are now marked as closed, so the session may commit."""
        handled.unblock(Phase.CLOSING)
        self._advance(handled)

    def must_find_chain(self, handled: HandledSession, commit: HandlerCommit) -> bool:
        """Look for the inheritance of the next message, if it is a continuation that may lack it."""
        event = next_message(handled, commit.cursor)
        if handled.handler.runner is None or (continuation := continuation_of(event)) is None:
            return False
        if commit.steps:
            handled.continuing = RunningContinuation(event.seq, continuation)
        elif handled.continuing is None or handled.continuing.seq != event.seq:
            self._block(handled, Phase.FINDING_CHAIN, FindChainEffect(handled, event, continuation))
        return handled.is_blocked

    def chain_found(self, effect: FindChainEffect, found: InheritedWork | FailureNote | TerminalError) -> None:
        """Handle what a continuation inherits, or the note that has settled its chain, or why it must not run."""
        handled, commit = effect.handled, effect.handled.commit
        assert commit is not None
        handled.unblock(Phase.FINDING_CHAIN)
        if isinstance(found, FailureNote):
            self._commit(handled, passed_with(handled, commit, found.outcome, self._limits))
        elif isinstance(found, TerminalError):
            self._effects.append(WarnEffect(f"lost chain {handled.handler.pattern}", str(found)))
            self._commit(handled, passed_with(handled, commit, outcome_of_lost(found, effect.continuation), self._limits))
        elif (changed := inheriting(commit, found)) is not commit:
            self._commit(handled, changed, reporting(self._names, handled.session, inherited(found.signals)))
        else:
            handled.continuing = RunningContinuation(effect.event.seq, effect.continuation)
        self._advance(handled)

    def search_cancellation(self, handled: HandledSession, commit: HandlerCommit, parked: Parked) -> None:
        """Read the next waiting messages that were not yet searched for one that cancels the failing timer."""
        if handled.searched_for_us != parked.since_us:
            handled.searched_for_us, handled.searched_upto = parked.since_us, commit.cursor
        if handled.searched_upto < handled.head:
            upto = min(handled.head, handled.searched_upto + self._limits.page_messages_max)
            self._block(handled, Phase.SEARCHING, SearchMessagesEffect(handled, handled.searched_upto, upto))

    def searched(self, effect: SearchMessagesEffect, runs: Sequence[Sequence[Any]]) -> None:
        """Skip the failing timer if one of the messages that `effect` has read cancels it."""
        handled = effect.handled
        handled.unblock(Phase.SEARCHING)
        commit, runner, messages = handled.commit, handled.handler.runner, messages_of(runs)
        assert commit is not None
        assert commit.parked is not None
        assert runner is not None
        handled.searched_upto = messages[-1].seq if messages else effect.upto
        if any(runner.cancels(message, commit.parked.timer) for message in messages):
            handled.searched_for_us = 0  # The schedule's next occurrence may fail at the same time.
            skipped, schedule = commit.skipped(), commit.parked.timer.removeprefix("!")
            self._commit(handled, skipped._replace(sends=(), timers=without(skipped.timers, schedule)))
        self._advance(handled)

    def _block(self, handled: HandledSession, phase: Phase, effect: Effect) -> None:
        handled.enter(phase)
        self._effects.append(effect)
