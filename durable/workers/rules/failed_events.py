"""Decides what follows a failed event or a refused send: a retry, a dead letter or parking (``dispatcher``). Pure."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Final, NamedTuple, Protocol
from zlib import crc32

from trilogue.actors.protocol.errors import CallFailed, TerminalError
from trilogue.actors.protocol.format.handler_sessions import Results
from trilogue.actors.protocol.format.headers import Content, unpack_headers
from trilogue.actors.protocol.ids import is_handler_id, sender_of
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.timing.backoff import retry_after_s
from trilogue.commits.calls.call_messages import StoredEvent
from trilogue.commits.calls.continuations import continuable, continuation_of
from trilogue.commits.calls.outcomes import Cancellation, cancelled_outcome
from trilogue.commits.commit import (
    GroupSessionNames,
    HandlerCommit,
    Parked,
    pack,
)
from trilogue.commits.failures import CallError, EndedCall, FailureNote, ended_call, error_of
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
    SearchMessagesEffect,
    SendEffect,
    WarnEffect,
)
from trilogue.durable.workers.rules.endings import InheritedWork, RefusalRates, RunningContinuation, inheriting, outcome_of_lost
from trilogue.durable.workers.rules.next_commits import inherited, reporting
from trilogue.durable.workers.rules.pending_events import failed_event, messages_of, next_message, policy_of, runs_after
from trilogue.durable.workers.rules.phases import Phase

UNDO_ATTEMPTS_MIN: Final = 10
MEMORY_DELAY_S_MAX: Final = 3  # A longer retry delay is committed instead of kept in memory.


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
        """Give up on an event that keeps killing its workers."""
        handled = effect.handled
        commit = effect.commit
        timer = effect.timer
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
    """Return the session's next commit with these results beside its own."""
    assert handled.commit is not None
    results = {done: outcome for done, outcome in commit.results.items() if done > handled.commit.cursor}
    return commit.with_results(handled.commit, {**results, **answers}, handled.number + 1, limits)


class _Commit(Protocol):
    def __call__(self, handled: HandledSession, commit: HandlerCommit, sends: Sequence[tuple[str, Content]] = ()) -> None: ...


class FailedCalls:
    """The dispatcher's part that keeps failed calls and continues them (``endings``), through its `commit` and `advance`."""

    def __init__(
        self,
        names: GroupSessionNames,
        limits: Limits,
        effects: list[Effect],
        commit: _Commit,
        advance: Callable[[HandledSession], None],
    ) -> None:
        self._names = names
        self._limits = limits
        self._effects = effects
        self._commit = commit
        self._advance = advance
        self._failures = Failures(names.group, limits)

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
        """Write the commit that follows a failure, once that is kept."""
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
