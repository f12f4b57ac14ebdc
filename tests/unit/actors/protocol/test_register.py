"""The register, rule by rule: what an acceptor promises, and what a proposer may conclude."""

from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raw_messages import raw, received
from trilogue import wire
from trilogue.actors.protocol.errors import ProtocolError
from trilogue.actors.protocol.invariants import InvariantBroken
from trilogue.actors.protocol.register.proposal import (
    AcceptorFailedEvent,
    FetchVoterSetEffect,
    Proposal,
    ProposalDoneEffect,
    RegisterCompareAndSet,
    RegisterRead,
    Restore,
    RetryRoundEffect,
    SendAcceptEffect,
    SendPrepareEffect,
    ValueFound,
    ValueWritten,
    VersionConflict,
    VoteEvent,
)
from trilogue.actors.protocol.register.votes import (
    EMPTY,
    ERA,
    NO_BALLOT,
    VOTER_SET_KEY,
    AcceptorCell,
    Ballot,
    Ballots,
    KnownVoterSets,
    Value,
    Vote,
    VoterSet,
    accept,
    ballot_from,
    check_key,
    decode_voter_set,
    encode_voter_set,
    following,
    founders_of,
    is_first,
    is_retired_era,
    is_voter,
    prepare,
    rescued,
    value_from,
    vote_from_prepare,
    voter_set_from,
)

pytestmark = pytest.mark.quick

A, B, C, D = "abcd"
FIRST = VoterSet(1, {A: "id a", B: "id b", C: "id c"})
SECOND = VoterSet(2, {A: "id a", B: "id b", D: "id d"})
ONE, TWO = Ballot(1, "p"), Ballot(2, "q")
X1, Y1 = Value(1, b"x", False), Value(1, b"y", False)
ballots = st.builds(Ballot, st.integers(1, 5), st.sampled_from("pqr"))


# ---------------------------------------------------------------------- an acceptor


def test_prepare_stores_a_promise_and_returns_the_accepted_value() -> None:
    kept, vote = prepare(AcceptorCell(ONE, ONE, X1), TWO)
    assert (kept, vote) == (AcceptorCell(TWO, ONE, X1), Vote(True, TWO, ONE, X1))


@pytest.mark.parametrize("ballot", [ONE, TWO])
def test_acceptor_refuses_to_promise_a_ballot_that_is_not_above_its_last_promise(ballot: Ballot) -> None:
    kept, vote = prepare(AcceptorCell(TWO, ONE, X1), ballot)
    assert (kept, vote) == (None, Vote(False, TWO, ONE, X1))


def test_prepare_without_a_ballot_changes_nothing() -> None:
    assert prepare(EMPTY, NO_BALLOT) == (None, Vote(False, NO_BALLOT, NO_BALLOT, None))
    assert prepare(AcceptorCell(TWO, ONE, X1), NO_BALLOT) == (None, Vote(False, TWO, ONE, X1))


def test_value_is_accepted_unless_a_higher_ballot_was_promised() -> None:
    assert accept(AcceptorCell(ONE, NO_BALLOT, None), ONE, X1)[0] == AcceptorCell(ONE, ONE, X1)
    assert accept(EMPTY, ONE, X1)[0] == AcceptorCell(ONE, ONE, X1)
    assert accept(AcceptorCell(TWO, NO_BALLOT, None), ONE, X1) == (None, Vote(False, TWO, NO_BALLOT, None))
    assert not accept(EMPTY, NO_BALLOT, X1)[1].ok


def test_repeated_accept_succeeds_without_a_write() -> None:
    assert accept(AcceptorCell(ONE, ONE, X1), ONE, X1) == (None, Vote(True, ONE, ONE, X1))


def test_two_values_under_one_ballot_break_an_invariant() -> None:
    with pytest.raises(InvariantBroken, match="two values"):
        accept(AcceptorCell(ONE, ONE, X1), ONE, Y1)


@given(st.lists(st.tuples(st.booleans(), ballots)))
def test_ballots_of_an_acceptor_never_decrease(asked: list[tuple[bool, Ballot]]) -> None:
    cell, promised = EMPTY, NO_BALLOT
    for wants_promise, ballot in asked:
        value = Value(1, repr(ballot).encode(), False)
        kept, vote = prepare(cell, ballot) if wants_promise else accept(cell, ballot, value)
        if kept is not None:
            assert vote.ok
            assert (kept.promised, kept.accepted) >= (cell.promised, cell.accepted)
            cell = kept
        assert vote.promised == cell.promised
        assert not vote.ok or ballot >= promised
        promised = cell.promised


def test_generated_ballots_are_unique_and_above_all_ballots_seen() -> None:
    drawer = Ballots("p")
    first = drawer.draw()
    drawer.seen(Ballot(9, "q"))
    drawer.seen(Ballot(3, "q"))
    assert drawer.draw() > Ballot(9, "q") > first


# ---------------------------------------------------------------------- message formats

MALFORMED = ProtocolError, msgspec.ValidationError


def vote_in(fields: Any) -> Vote:
    return vote_from_prepare(wire.value_decoder(wire.Prepare)(wire.encoder.encode(fields)), 9)


@pytest.mark.parametrize("fields", [[], [1], [1, b"p"], [-1, "p"], [0, "p"], [1, ""], [True, "p"], [2**63, "p"]])
def test_malformed_ballot_is_refused(fields: Any) -> None:
    with pytest.raises(MALFORMED):
        ballot_from(*msgspec.structs.astuple(received(raw(wire.Prepare, 1, "k", *fields)))[2:4])


@pytest.mark.parametrize(
    "fields",
    [
        None,
        [1, b"x"],
        [1, "x", False],
        [-1, b"", False],
        [True, b"x", False],
        [1, b"x", 0],
        [0, b"x", False],
        [1, b"12345", False],
    ],
)
def test_malformed_value_is_refused(fields: Any) -> None:
    with pytest.raises(MALFORMED):
        value_from(received(raw(wire.Accept, 1, "k", 1, "p", fields)).value, 4)


def test_votes_round_trip() -> None:
    told = [True, [2, "q"], [1, "p"], [1, b"x", False]]
    assert vote_in(told) == Vote(True, TWO, ONE, X1)
    assert vote_in([False, [0, ""], [0, ""], None]) == Vote(False, NO_BALLOT, NO_BALLOT, None)


@pytest.mark.parametrize(
    "fields", [None, [True], [True, [1, "p"], [0, ""], [1, b"x", False]], [True, [1, "p"], [1, "p"], None]]
)
def test_malformed_vote_is_refused(fields: Any) -> None:
    with pytest.raises(MALFORMED):
        vote_in(fields)


@pytest.mark.parametrize("key", ["", "k" * 256, "é" * 128, b"k", None])
def test_register_key_must_be_a_short_string(key: Any) -> None:
    with pytest.raises(ProtocolError):
        check_key(key)


# ---------------------------------------------------------------------- voter sets


def test_voter_set_round_trips() -> None:
    assert decode_voter_set(encode_voter_set(FIRST)) == FIRST


@pytest.mark.parametrize(
    ("number", "acceptors"),
    [(0, {"a": "i"}), (True, {"a": "i"}), (1, {}), (1, {"a": ""}), (1, {"a": "i", "b": "i"}), (1, None)],
)
def test_malformed_voter_set_is_refused(number: Any, acceptors: Any) -> None:
    with pytest.raises(ProtocolError):
        voter_set_from(number, acceptors)


@pytest.mark.parametrize("data", [b"", b"\xc1", b"\x91\x01"])
def test_bytes_that_are_not_a_voter_set_are_refused(data: bytes) -> None:
    with pytest.raises(ProtocolError):
        decode_voter_set(data)


def test_store_with_a_wiped_directory_does_not_vote_under_its_old_name() -> None:
    assert is_voter(FIRST, "id a")
    assert not is_voter(FIRST, "id of a, emptied")
    assert not is_voter(None, "id a")


def test_known_voter_set_is_never_replaced_by_another_with_the_same_number() -> None:
    voter_sets = KnownVoterSets()
    assert voter_sets.newest is None
    assert voter_sets.learn(SECOND)
    assert voter_sets.learn(FIRST)
    assert not voter_sets.learn(VoterSet(1, {D: "id d"}))
    assert (voter_sets.get(1), voter_sets.newest, voter_sets.get(3)) == (FIRST, SECOND, None)


def test_majority_is_more_than_half() -> None:
    assert [following(FIRST, {str(k): str(k) for k in range(n)}).majority for n in (1, 2, 3, 4, 5)] == [1, 2, 2, 3, 3]


def test_voter_set_with_duplicate_acceptor_ids_is_refused() -> None:
    with pytest.raises(InvariantBroken, match="share"):
        following(FIRST, {A: "same", B: "same"})


def test_first_three_stores_are_the_initial_voters() -> None:
    assert founders_of(["a", "b", "c", "d"]) == ("a", "b", "c")
    assert founders_of(["a"]) == ("a",)


def test_rescue_retires_all_earlier_voter_sets() -> None:
    first = rescued(7, {A: "id a"})
    assert first == VoterSet(ERA, {A: "id a"})
    assert rescued(ERA + 3, {A: "id a"}).number == 2 * ERA
    assert [number for number in (1, 2, 7, ERA, ERA + 1, 2 * ERA) if is_first(number)] == [1, ERA, 2 * ERA]
    assert [number for number in (1, 7, ERA - 1, ERA, ERA + 1) if is_retired_era(number, first)] == [1, 7, ERA - 1]
    assert not is_retired_era(1, SECOND)
    assert not is_retired_era(1, None)


# ---------------------------------------------------------------------- a proposer


class Talk:
    """Drives one operation, with its acceptors' cells and its outstanding requests."""

    def __init__(self, operation: Any, *known: VoterSet, key: str = "k", pinned: int = 0, **cells: AcceptorCell) -> None:
        self.voter_sets = KnownVoterSets()
        for voter_set in known or (FIRST,):
            self.voter_sets.learn(voter_set)
        self.cells: dict[tuple[int, str, str], AcceptorCell] = {(1, "k", name): cell for name, cell in cells.items()}
        self.machine = Proposal(key, operation, self.voter_sets, Ballots("p"), pinned)
        self.asks: list[Any] = []
        self.outcome: Any = None
        self.again: Any = None

    def start(self) -> Talk:
        self.again = None
        self._take(self.machine.start())
        return self

    def _take(self, effects: list[Any]) -> None:
        for effect in effects:
            if isinstance(effect, ProposalDoneEffect):
                self.outcome = effect.outcome
            elif isinstance(effect, RetryRoundEffect | FetchVoterSetEffect):
                self.again = effect
            else:
                self.asks.append(effect)

    def asked(self, name: str) -> VoteEvent:
        """Let the acceptor process the latest request, update its cell, and return its response."""
        ask = self.asks[-1]
        at = (ask.voter_set.number, ask.key, name)
        cell = self.cells.get(at, EMPTY)
        kept, vote = prepare(cell, ask.ballot) if isinstance(ask, SendPrepareEffect) else accept(cell, ask.ballot, ask.value)
        self.cells[at] = kept or cell
        return VoteEvent(ask.ask, name, vote)

    def hear(self, *names: str) -> Talk:
        """Deliver these acceptors' responses in order, until the operation sends a new request."""
        ask = self.asks[-1]
        for name in names:
            if self.asks[-1] is ask:
                self._take(self.machine.handle(self.asked(name)))
        return self

    def miss(self, *names: str) -> Talk:
        for name in names:
            self._take(self.machine.handle(AcceptorFailedEvent(self.asks[-1].ask, name)))
        return self

    def rounds(self, *names: str) -> Any:
        """Return the outcome when only these acceptors respond to all requests."""
        self.start()
        for _ in range(30):
            if self.outcome is not None:
                return self.outcome
            if self.again is not None:
                self.start()
            ask = self.asks[-1]
            self.hear(*names)
            if self.asks[-1] is ask and self.outcome is None:
                self.miss(*sorted(set(ask.voter_set.acceptors) - set(names)))
        raise AssertionError("no outcome in 30 rounds")


def held(value: Value, ballot: Ballot = ONE) -> AcceptorCell:
    return AcceptorCell(ballot, ballot, value)


@pytest.mark.guarantee("G11")
def test_compare_and_set_needs_a_majority_in_both_phases() -> None:
    talk = Talk(RegisterCompareAndSet(0, b"x"))
    assert talk.rounds(A, B) == ValueWritten(1)
    assert [type(ask) for ask in talk.asks] == [SendPrepareEffect, SendAcceptEffect]
    assert talk.cells[1, "k", A].value == X1


def test_one_vote_of_three_does_not_decide_an_operation() -> None:
    talk = Talk(RegisterCompareAndSet(0, b"x")).start().hear(A, B).hear(A)
    assert talk.outcome is None
    assert talk.hear(A).outcome is None  # A repeated vote counts once.


def test_operation_first_completes_the_write_of_the_accepted_value_with_the_highest_ballot() -> None:
    talk = Talk(RegisterCompareAndSet(0, b"z"), a=held(Y1, TWO), b=held(X1))
    assert talk.rounds(A, B) == VersionConflict(1, b"y", False)
    assert talk.cells[1, "k", B].value == Y1


def test_compare_and_set_on_the_current_version_succeeds() -> None:
    assert Talk(RegisterCompareAndSet(1, b"z"), a=held(X1), b=held(X1)).rounds(A, B) == ValueWritten(2)


def test_compare_and_set_succeeds_if_it_finds_its_own_data_already_written() -> None:
    assert Talk(RegisterCompareAndSet(0, b"x"), a=held(X1), b=held(X1)).rounds(A, B) == ValueWritten(1)
    assert Talk(RegisterCompareAndSet(0, b"x"), a=held(X1)).rounds(A, B) == ValueWritten(1)


def test_compare_and_set_fails_if_equal_data_is_already_stored_under_an_unexpected_version() -> None:
    talk = Talk(RegisterCompareAndSet(0, b"x"), a=held(Value(7, b"x", False)), b=held(Value(7, b"x", False)))
    assert talk.rounds(A, B) == VersionConflict(7, b"x", False)


def test_timeout_starts_another_round_and_never_decides_an_operation() -> None:
    talk = Talk(RegisterCompareAndSet(0, b"x")).start().hear(A, B).miss(A, B)
    assert talk.outcome is None
    assert talk.again == RetryRoundEffect(False)
    assert talk.rounds(B, C) == ValueWritten(1)


def test_one_failed_acceptor_of_three_does_not_block_the_operation() -> None:
    talk = Talk(RegisterCompareAndSet(0, b"x")).start().miss(C).hear(A, B).miss(C).hear(A, B)
    assert talk.outcome == ValueWritten(1)


def test_version_conflict_tells_the_caller_whether_its_data_was_proposed_in_an_earlier_round() -> None:
    talk = Talk(RegisterCompareAndSet(0, b"x")).start().hear(A, B).miss(A, B)
    for name in (A, B, C):
        talk.cells[1, "k", name] = held(Y1, Ballot(5, "q"))
    assert talk.rounds(A, B) == VersionConflict(1, b"y", True)


def test_round_that_loses_to_another_ballot_is_retried_with_a_higher_ballot() -> None:
    talk = Talk(RegisterCompareAndSet(0, b"x")).start()
    for name in (A, B, C):
        talk.cells[1, "k", name] = AcceptorCell(Ballot(40, "q"), NO_BALLOT, None)
    talk.hear(A, B)
    assert talk.again == RetryRoundEffect(True)
    assert talk.start().asks[-1].ballot.n > 40


def test_response_to_an_earlier_round_is_ignored() -> None:
    talk = Talk(RegisterCompareAndSet(0, b"x")).start()
    late = talk.asked(A)
    talk.start().hear(B)
    assert talk.machine.handle(late) == []
    assert talk.machine.handle(AcceptorFailedEvent(late.ask, C)) == []
    assert talk.machine.handle(VoteEvent(talk.asks[-1].ask, "stranger", late.vote)) == []


def test_vote_counts_even_if_the_same_acceptor_later_fails() -> None:
    talk = Talk(RegisterCompareAndSet(0, b"x")).start().hear(A, B).hear(A).miss(A, C)
    assert talk.again is None
    assert talk.hear(B).outcome == ValueWritten(1)


# ---------------------------------------------------------------------- reading


def test_reading_a_value_that_a_majority_holds_writes_nothing() -> None:
    talk = Talk(RegisterRead(), a=held(X1), b=held(X1))
    assert talk.rounds(A, B) == ValueFound(1, b"x")
    assert [ask.ballot for ask in talk.asks] == [NO_BALLOT]


def test_reading_an_absent_key_reports_it_as_absent() -> None:
    assert Talk(RegisterRead()).rounds(A, B) == ValueFound(0, None)


@pytest.mark.guarantee("G2")
def test_a_read_first_commits_a_value_that_only_one_acceptor_holds() -> None:
    talk = Talk(RegisterRead(), a=held(X1))
    assert talk.rounds(A, B) == ValueFound(1, b"x")
    assert talk.cells[1, "k", B].value == X1


def test_value_that_acceptors_hold_under_different_ballots_is_written_again_before_it_is_returned() -> None:
    talk = Talk(RegisterRead(), a=held(X1, TWO), b=held(X1))
    assert talk.rounds(A, B) == ValueFound(1, b"x")
    assert isinstance(talk.asks[-1], SendAcceptEffect)


# ---------------------------------------------------------------------- changes of voter set

MOVED = Value(1, b"x", True)
NEXT = held(Value(1, encode_voter_set(SECOND), False))


def decided(talk: Talk) -> Talk:
    """Record under voter set 1 that voter set 2 is its successor."""
    for name in FIRST.acceptors:
        talk.cells[1, VOTER_SET_KEY, name] = NEXT
    return talk


def test_operation_follows_a_moved_key_to_the_next_voter_set() -> None:
    talk = decided(Talk(RegisterCompareAndSet(1, b"z"), a=held(MOVED), b=held(MOVED)))
    assert talk.rounds(A, B) == ValueWritten(2)
    assert talk.voter_sets.newest == SECOND
    assert talk.cells[2, "k", A].value == Value(2, b"z", False)
    assert talk.cells[1, "k", A].value == MOVED


def test_key_is_marked_as_moved_on_a_majority_before_the_next_voter_set_is_used() -> None:
    talk = decided(Talk(RegisterRead(), a=held(MOVED)))
    assert talk.rounds(A, B) == ValueFound(1, b"x")
    assert talk.cells[1, "k", B].value == MOVED


def test_key_is_marked_moved_in_the_old_voter_set_before_the_new_set_stores_it() -> None:
    talk = Talk(RegisterRead(), FIRST, SECOND, a=held(X1), b=held(X1))
    assert talk.rounds(A, B) == ValueFound(1, b"x")
    assert talk.cells[1, "k", A].value == MOVED
    assert talk.cells[2, "k", A].value == X1


def test_absent_key_is_marked_moved_in_the_old_voter_set() -> None:
    talk = Talk(RegisterCompareAndSet(0, b"x"), FIRST, SECOND)
    assert talk.rounds(A, B) == ValueWritten(1)
    assert talk.cells[1, "k", B].value == Value(0, b"", True)
    assert talk.cells[2, "k", A].value == X1


def test_key_moves_through_all_intermediate_voter_sets() -> None:
    third = VoterSet(3, {A: "id a", B: "id b", "e": "id e"})
    talk = Talk(RegisterRead(), FIRST, SECOND, third, a=held(X1), b=held(X1))
    assert talk.rounds(A, B) == ValueFound(1, b"x")
    assert [talk.cells[number, "k", A].value for number in (1, 2, 3)] == [MOVED, MOVED, X1]


def test_key_found_in_the_new_voter_set_is_not_looked_up_in_the_old_set() -> None:
    talk = Talk(RegisterRead(), FIRST, SECOND)
    talk.cells[2, "k", A] = talk.cells[2, "k", B] = held(Y1)
    assert talk.rounds(A, B) == ValueFound(1, b"y")
    assert {ask.voter_set.number for ask in talk.asks} == {2}


def test_operation_requests_an_earlier_voter_set_that_it_does_not_know() -> None:
    talk = Talk(RegisterRead(), SECOND).start().hear(A, B)
    assert talk.again == FetchVoterSetEffect(1)
    talk.voter_sets.learn(FIRST)
    assert talk.rounds(A, B) == ValueFound(0, None)


def test_next_round_switches_to_a_newer_voter_set() -> None:
    talk = Talk(RegisterCompareAndSet(0, b"x")).start().miss(A, B)
    talk.voter_sets.learn(SECOND)
    talk.cells[2, "k", A] = talk.cells[2, "k", B] = held(Value(0, b"", False))
    assert talk.rounds(A, B) == ValueWritten(1)
    assert talk.asks[-1].voter_set.number == 2
    assert (1, "k", A) not in talk.cells


def test_successor_of_a_voter_set_is_written_once_and_stays_stored_in_that_voter_set() -> None:
    ours = RegisterCompareAndSet(0, encode_voter_set(SECOND))
    assert decided(Talk(ours, key=VOTER_SET_KEY, pinned=1)).rounds(A, B) == ValueWritten(1)
    other = RegisterCompareAndSet(0, encode_voter_set(SECOND._replace(acceptors={C: "id c"})))
    found = decided(Talk(other, key=VOTER_SET_KEY, pinned=1)).rounds(A, B)
    assert found == VersionConflict(1, encode_voter_set(SECOND), False)


def test_round_is_retried_if_looking_up_the_next_voter_set_fails() -> None:
    talk = decided(Talk(RegisterRead(), a=held(MOVED), b=held(MOVED))).start().hear(A, B)
    assert talk.asks[-1].key == VOTER_SET_KEY
    talk.miss(A, B)
    assert talk.again == RetryRoundEffect(False)
    assert talk.rounds(A, B) == ValueFound(1, b"x")


def test_an_operation_names_a_fixed_voter_set_exactly_if_it_accesses_the_voter_set_key() -> None:
    with pytest.raises(InvariantBroken):
        Talk(RegisterRead(), key="k", pinned=1)
    with pytest.raises(InvariantBroken):
        Talk(RegisterRead(), key=VOTER_SET_KEY)


def test_finished_operation_cannot_be_restarted() -> None:
    talk = Talk(RegisterRead())
    talk.rounds(A, B)
    with pytest.raises(InvariantBroken):
        talk.start()


# ---------------------------------------------------------------------- after a rescue

SAVED = rescued(1, {A: "id a", B: "id b", C: "id c"})
X9 = Value(9, b"x", False)


@pytest.mark.parametrize("operation", [RegisterRead(), RegisterCompareAndSet(0, b"y")])
@pytest.mark.guarantee("G8")
def test_key_that_a_rescue_has_not_restored_yet_is_never_reported_as_absent(operation: Any) -> None:
    talk = Talk(operation, FIRST, SAVED, a=held(X1), b=held(X1)).start().hear(A, B)
    assert talk.again == RetryRoundEffect(False)
    assert talk.outcome is None
    assert (1, "k", A) not in {(ask.voter_set.number, ask.key, A) for ask in talk.asks}
    talk.cells[SAVED.number, "k", A] = talk.cells[SAVED.number, "k", B] = held(X9)
    assert talk.rounds(A, B) == (ValueFound(9, b"x") if operation == RegisterRead() else VersionConflict(9, b"x", False))


def test_restored_value_has_the_version_given_by_the_rescue() -> None:
    """Only a compare-and-set on that version overwrites it."""
    talk = Talk(Restore(9, b"x"), FIRST, SAVED)
    assert talk.rounds(A, B) == ValueWritten(9)
    assert talk.cells[SAVED.number, "k", A].value == X9
    for operation, outcome in [
        (Restore(9, b"x"), ValueWritten(9)),
        (Restore(9, b"y"), VersionConflict(9, b"x", False)),
        (
            RegisterCompareAndSet(1, b"y"),
            VersionConflict(9, b"x", False),
        ),  # a proposer that knows a version from before the rescue
        (RegisterCompareAndSet(9, b"y"), ValueWritten(10)),
    ]:
        later = Talk(operation, FIRST, SAVED)
        later.cells = dict(talk.cells)
        assert later.rounds(A, B) == outcome


def test_key_is_restored_even_if_the_voter_set_has_changed_since_the_rescue() -> None:
    talk = Talk(Restore(9, b"x"), SAVED, following(SAVED, {A: "id a", B: "id b", D: "id d"}))
    assert talk.rounds(A, B) == ValueWritten(9)
    assert talk.cells[SAVED.number, "k", A].value == X9._replace(moved=True)
    assert talk.cells[SAVED.number + 1, "k", A].value == X9
