"""The phases that a session passes in the dispatcher, and the checks that guard them. No worker runs."""

import dataclasses
from collections.abc import Callable
from dataclasses import dataclass
from random import Random
from typing import Any

import pytest

from invariants import validate_dispatcher
from trilogue.actors.protocol.delivery.shares import ALL_SHARES
from trilogue.actors.protocol.format.records import RUN, Run
from trilogue.actors.protocol.format.refusals import Code
from trilogue.actors.protocol.invariants import InvariantBroken
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.actors.protocol.sequencing.conditional_writes import RunOutcome
from trilogue.cluster import App
from trilogue.commits.calls.outcomes import Cancellation
from trilogue.commits.commit import AT_ONCE, Claim, GroupSessionNames, HandlerCommit, Parked, pack
from trilogue.durable.workers.rules.dispatcher import Dispatcher
from trilogue.durable.workers.rules.effects import CallResult, CancelCallEffect, ResumeCallEffect
from trilogue.durable.workers.rules.phases import TRANSITIONS, Phase

pytestmark = pytest.mark.quick

SESSION = "Tally/a"
STATE = pack({"count": 1})
STORED = RunOutcome(Code.OK, 1, False)
CONFLICT = RunOutcome(Code.CONFLICTING_RETRY, 0, False)
REFUSED = RunOutcome(Code.OUT_OF_ORDER, 0, False)
FIRST = HandlerCommit(1, STATE)
WAITER: Any = object()


def message(seq: int) -> Run:
    return Run(RUN, SESSION, "ann", seq, seq, 0, [0], [b"add"])


def result(cursor: int = 2, **fields: Any) -> CallResult:
    return dataclasses.replace(CallResult(cursor, STATE, {}, {}, "", (), {}), **fields)


class Driver:
    """A dispatcher that has received message `seq` of one actor, and is loading its commit."""

    def __init__(self, seq: int = 2) -> None:
        app = App("g")

        @app.actor
        @dataclass
        class Tally:
            def add(self) -> None: ...

        names, group = GroupSessionNames("g", 0, 1), app.group
        self.core = Dispatcher(names, group.patterns, group.handler_of, DEFAULT_LIMITS, "w", b"t")
        self.core.set_shares(ALL_SHARES)
        self.core.progress.checkpoint_loaded(self.effect, 0, None)
        self.core.consume_feed(0, 1, [message(seq)])
        self.handled = self.core.busy[SESSION]

    @property
    def effect(self) -> Any:
        return self.core.effects[-1]

    def after(self, give_input: Callable[..., None], *arguments: Any) -> Phase:
        """Return the phase after an input. Only that input's effects are kept."""
        self.core.effects.clear()
        give_input(*arguments)
        validate_dispatcher(self.core)
        return self.handled.phase

    def load(self, commit: HandlerCommit = FIRST) -> Phase:
        return self.after(self.core.loaded, self.handled, 1, pack(commit), 0)

    def report(self, reported: CallResult | None) -> Phase:
        return self.after(self.core.call_reported, self.handled, reported)

    def written(self, outcome: RunOutcome | None = STORED) -> Phase:
        return self.after(self.core.commit_written, self.effect, outcome)


@pytest.fixture
def one() -> Driver:
    """A driver whose actor runs its second message."""
    driver = Driver()
    assert driver.load() is Phase.RUNNING
    return driver


def test_a_cached_session_runs_its_next_message_without_loading(one: Driver) -> None:
    assert one.report(result()) is Phase.COMMITTING
    assert one.written() is Phase.IDLE
    assert one.after(one.core.consume_feed, 1, 2, [message(3)]) is Phase.RUNNING


def test_a_blocked_session_only_notes_messages_and_alarms(one: Driver) -> None:
    one.report(result())
    write = one.effect
    assert (one.after(one.core.consume_feed, 1, 2, [message(3)]), one.core.effects) == (Phase.COMMITTING, [])
    assert (one.after(one.core.fire_alarm, 5, SESSION), one.core.effects) == (Phase.COMMITTING, [])
    assert one.after(one.core.commit_written, write, STORED) is Phase.LOADING
    assert one.load(write.commit) is Phase.RUNNING


@pytest.mark.parametrize("outcome", [None, CONFLICT, STORED._replace(duplicate=True)])
def test_a_commit_that_is_not_newly_stored_leads_to_loading(one: Driver, outcome: RunOutcome | None) -> None:
    one.report(result())
    assert one.written(outcome) is Phase.REBASING
    assert one.after(one.core.rebase, one.effect, 2, pack(HandlerCommit(2, STATE))) is Phase.LOADING


def test_sending_ends_with_the_last_response_and_repeats_only_what_was_refused(one: Driver) -> None:
    one.report(result(sends=[("x", b""), ("y", b"")]))
    assert one.written() is Phase.SENDING
    first, second = one.core.effects
    assert one.after(one.core.sent, first, REFUSED) is Phase.SENDING
    assert (one.after(one.core.sent, second, None), one.core.effects) == (Phase.SENDING, [second])
    assert one.after(one.core.sent, second, STORED) is Phase.DELAYED
    assert (one.after(one.core.delay_ended, one.handled), one.core.effects) == (Phase.SENDING, [first])
    assert one.after(one.core.sent, first, STORED) is Phase.IDLE


def test_a_call_goes_on_after_its_claim_is_stored(one: Driver) -> None:
    assert one.report(result(1, waiter=WAITER, is_claim=True)) is Phase.COMMITTING
    assert (one.written(), one.effect) == (Phase.RUNNING, ResumeCallEffect(WAITER, True))


def test_a_call_that_ends_during_a_commit_waits_for_it(one: Driver) -> None:
    one.report(result(1, waiter=WAITER, is_claim=True))
    claim = one.effect
    assert (one.report(result()), one.core.effects) == (Phase.COMMITTING, [])
    assert one.after(one.core.commit_written, claim, STORED) is Phase.COMMITTING
    assert (one.effect.number, one.effect.commit.cursor) == (3, 2)


def test_a_call_is_rebased_on_a_commit_that_cancels_a_later_message(one: Driver) -> None:
    one.report(result(1, waiter=WAITER, is_claim=True))
    assert one.written(CONFLICT) is Phase.REBASING
    newer = FIRST._replace(cancelled={3: Cancellation.REQUESTED})
    assert one.after(one.core.rebase, one.effect, 2, pack(newer)) is Phase.COMMITTING
    assert (one.effect.number, one.effect.commit.cancelled) == (3, newer.cancelled)
    assert one.written() is Phase.RUNNING


def test_a_call_is_cancelled_if_an_operator_has_skipped_its_message(one: Driver) -> None:
    assert one.after(one.core.fire_alarm, AT_ONCE, SESSION) is Phase.CHECKING
    assert one.after(one.core.checked, one.effect, 2, False) is Phase.REBASING
    assert one.after(one.core.rebase, one.effect, 2, pack(HandlerCommit(2, STATE))) is Phase.RUNNING
    assert one.core.effects == [CancelCallEffect(one.handled)]
    assert one.report(None) is Phase.DELAYED
    assert one.after(one.core.delay_ended, one.handled) is Phase.LOADING


def test_a_session_waits_until_the_worker_that_claimed_it_is_dead() -> None:
    one = Driver()
    assert one.load(FIRST._replace(claim=Claim("other", b"o", 0, 0))) is Phase.CHECKING
    assert one.after(one.core.checked, one.effect, 1, True) is Phase.DELAYED
    assert one.after(one.core.delay_ended, one.handled) is Phase.CHECKING
    assert (one.after(one.core.checked, one.effect, 1, False), one.effect.deaths) == (Phase.RUNNING, 1)


def test_messages_that_the_feed_skipped_are_read() -> None:
    one = Driver(seq=3)
    assert one.load() is Phase.READING
    assert one.after(one.core.read, one.effect, [message(2), message(3)]) is Phase.RUNNING


def test_messages_behind_a_failing_timer_are_searched_but_not_run() -> None:
    one = Driver()
    assert one.load(FIRST._replace(timers={"t": (1, b"")}, parked=Parked("failed", 1, 1, "t"))) is Phase.SEARCHING
    assert one.after(one.core.failed_calls.searched, one.effect, [message(2)]) is Phase.IDLE


def test_a_forgotten_session_deletes_its_past_before_it_runs() -> None:
    one = Driver()
    assert one.load(HandlerCommit(1, is_forgotten=True)) is Phase.DELETING
    assert one.after(one.core.past_deleted, one.handled) is Phase.COMMITTING
    assert one.written() is Phase.RUNNING


def test_a_large_state_is_written_before_its_commit_and_loaded_before_a_call() -> None:
    one, text = Driver(), Random(0).randbytes(100_000).hex()
    one.load(HandlerCommit(1, pack({"text": text, "count": 1})))
    assert one.report(result(state=pack({"text": text, "count": 2}))) is Phase.WRITING_CHUNKS
    seqs = {kind: range(1, 1 + len([*append.chunks])) for kind, append in one.effect.write.appends.items()}
    assert one.after(one.core.chunks_written, one.effect, seqs) is Phase.COMMITTING
    other = Driver(seq=3)
    assert other.load(one.effect.commit) is Phase.LOADING_LOG
    assert other.after(other.core.log_loaded, other.effect, None) is Phase.LOADING


def test_a_call_in_a_lost_share_commits_but_no_other_begins(one: Driver) -> None:
    one.core.consume_feed(1, 2, [message(3)])
    assert one.after(one.core.set_shares, 0) is Phase.RUNNING
    assert one.report(result()) is Phase.COMMITTING
    assert one.written() is Phase.IDLE


def test_a_response_to_no_effect_breaks_an_invariant(one: Driver) -> None:
    with pytest.raises(InvariantBroken, match="'Tally/a' got a response for phase LOADING in phase RUNNING"):
        one.load()


@pytest.mark.parametrize("phase", [Phase.IDLE, Phase.RUNNING, Phase.LOADING, Phase.DELETING], ids=lambda phase: phase.name)
def test_a_transition_outside_the_table_breaks_an_invariant(one: Driver, phase: Phase) -> None:
    with pytest.raises(InvariantBroken, match=f"cannot go from phase RUNNING to {phase.name}"):
        one.handled.enter(phase)


def test_each_phase_can_be_reached_from_every_other() -> None:
    for start in Phase:
        reached = {start}
        for _ in Phase:
            reached = reached.union(*(TRANSITIONS[phase] for phase in reached))
        assert reached == {*Phase}


@pytest.mark.parametrize(
    ("field", "value", "rule"),
    [
        ("phase", Phase.READY, "next step"),
        ("phase", Phase.READING, "between calls"),
        ("machine", None, "it has a call"),
        ("sends_in_flight", 1, "in flight"),
        ("waiting_bytes", 1, "buffer's size"),
        ("party", None, "is active"),
    ],
)
def test_validation_names_the_broken_rule(one: Driver, field: str, value: object, rule: str) -> None:
    setattr(one.handled, field, value)
    with pytest.raises(InvariantBroken, match=rule):
        validate_dispatcher(one.core)
