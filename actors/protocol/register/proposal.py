"""One proposer's operation on the register: runs CASPaxos rounds until the operation is decided.

The caller calls `start` at the beginning, and again after each `RetryRoundEffect`. It executes the effects, and delivers at
most one response from each acceptor to each request.

- *Rounds.* A round requests promises under a new ballot. Each promise reports the value that the acceptor last accepted. Once a
  majority has promised, the reported value with the highest ballot wins. The round then asks the acceptors to accept either
  that value, or the new value that the operation derives from it. The operation has an outcome only when a majority has
  accepted.
- *Retries.* A round without a majority is retried until there is an outcome. A missing response never means "no".
- *Compare-and-set.* A compare-and-set has succeeded if it finds its own data with the intended version. Two proposers must
  therefore never propose the same data. To ensure this, the data includes the id of its writer. If the operation finds another
  version, the outcome is `VersionConflict`. Its field `tried` is true if the operation had already proposed its data. That
  write may have succeeded and then been overwritten.
- *Reads.* A value that a majority has accepted under the same ballot is current. A read first queries the acceptors without a
  ballot, which writes nothing. It runs a full round only if their responses do not reveal a current value.
- *Moved keys.* When the voter set changes, a key's value is marked as *moved*, and never changes again under the old voter set.
  The operation continues under the next voter set, which is stored in `VOTER_SET_KEY`.
- *Carrying over.* A key that is empty under voter set v > 1 may have a value under v - 1. That value (or its absence) is first
  marked as moved, and then carried over to voter set v.
- *After a rescue.* The first voter set after a quorum rescue starts with the values that the rescue restores. Under that voter
  set, an empty key is one that has not been restored yet. Only `Restore` may write it, and all other operations retry.
- *Later keys.* A key may be *born* under a later voter set, because its name was not in use before. It is never looked up or
  written under an earlier one, whose voters may be gone.
"""

from enum import Enum
from typing import NamedTuple

from trilogue.actors.protocol.invariants import require
from trilogue.actors.protocol.register import votes
from trilogue.actors.protocol.register.votes import VOTER_SET_KEY, Ballot, Ballots, KnownVoterSets, Value, Vote, VoterSet


class RegisterRead(NamedTuple):
    """Read the key's value."""


class RegisterCompareAndSet(NamedTuple):
    """Write `data` if the current version is `version` (0 if the key is absent)."""

    version: int
    data: bytes


class Restore(NamedTuple):
    """Write `data` as `version` after a rescue. If the key has another value, the outcome is `VersionConflict`."""

    version: int
    data: bytes


class ValueFound(NamedTuple):
    """A value that was current at some point during the operation. For an absent key, `data` is None and `version` is 0."""

    version: int
    data: bytes | None


class ValueWritten(NamedTuple):
    version: int


class VersionConflict(NamedTuple):
    """The key has a different version. If `tried` is true, this operation's data may have been written and then replaced."""

    version: int
    data: bytes | None
    tried: bool


class SendPrepareEffect(NamedTuple):
    """Request a promise from every acceptor. Each result is a `VoteEvent` or `AcceptorFailedEvent` with request id `ask`."""

    ask: int
    voter_set: VoterSet
    key: str
    ballot: Ballot


class SendAcceptEffect(NamedTuple):
    """Request every acceptor to accept `value`. Each result is a `VoteEvent` or an `AcceptorFailedEvent`."""

    ask: int
    voter_set: VoterSet
    key: str
    ballot: Ballot
    value: Value


class RetryRoundEffect(NamedTuple):
    """The round failed; call `start` after a delay. `conflict` is true if another proposer caused the failure."""

    conflict: bool


class FetchVoterSetEffect(NamedTuple):
    """The voter set with this number is unknown. Fetch it, pass it to `KnownVoterSets.learn`, and call `start`."""

    number: int


class ProposalDoneEffect(NamedTuple):
    outcome: Outcome


class VoteEvent(NamedTuple):
    ask: int
    name: str
    vote: Vote


class AcceptorFailedEvent(NamedTuple):
    """The acceptor on the store `name` is unreachable or timed out. It may still have executed the request."""

    ask: int
    name: str


type Operation = RegisterRead | RegisterCompareAndSet | Restore
type Outcome = ValueFound | ValueWritten | VersionConflict
type Effect = SendPrepareEffect | SendAcceptEffect | RetryRoundEffect | FetchVoterSetEffect | ProposalDoneEffect
type Event = VoteEvent | AcceptorFailedEvent


class _ProposalPhase(Enum):
    IDLE = "between rounds"
    LOOK = "looking"
    PREPARE = "asking for promises"
    ACCEPT = "asking to accept"
    OVER = "over"


class _Carried(NamedTuple):
    """The value that the voter set with this number inherits from the previous one."""

    voter_set: int
    value: Value


class Proposal:
    """One operation. One on `VOTER_SET_KEY` may be `pinned`, and then runs only under the voter set with that number."""

    def __init__(
        self, key: str, operation: Operation, voter_sets: KnownVoterSets, ballots: Ballots, pinned: int = 0, born: int = 0
    ) -> None:
        require((key == VOTER_SET_KEY) == (pinned > 0), "an operation must be pinned if and only if its key is VOTER_SET_KEY")
        require(voter_sets.newest is not None, "a register that was not founded")
        self._key = key
        self._operation = operation
        self._voter_sets = voter_sets
        self._ballots = ballots
        self._pinned = pinned
        self._ask = 0
        self._phase = _ProposalPhase.IDLE
        self._tried = False
        self._carried: _Carried | None = None
        self._lookup: Proposal | None = None
        # The number of the voter set in which the operation takes effect. In earlier sets, it only marks the key as moved.
        self._goal = pinned or born
        self._born = born
        self._votes: dict[str, Vote] = {}
        self._failed: set[str] = set()
        self._then: Outcome | None = None
        self._enter(self._goal)

    def start(self) -> list[Effect]:
        require(self._phase is not _ProposalPhase.OVER, "an operation that is over does not begin again")
        if self._lookup is not None:
            return self._from_lookup(self._lookup.start())
        newest = self._voter_sets.newest
        assert newest is not None
        if not self._pinned and newest.number > self._goal:
            self._goal = newest.number
            self._enter(self._goal)
        voter_set = self._voter_sets.get(self._here)
        if voter_set is None:
            self._phase = _ProposalPhase.IDLE
            return [FetchVoterSetEffect(self._here)]
        self._voter_set = voter_set
        self._phase = _ProposalPhase.LOOK if self._looks else _ProposalPhase.PREPARE
        self._ballot = votes.NO_BALLOT if self._looks else self._ballots.draw()
        return [SendPrepareEffect(self._new_request(), voter_set, self._key, self._ballot)]

    def handle(self, event: Event) -> list[Effect]:
        if self._lookup is not None:
            return self._from_lookup(self._lookup.handle(event))
        if (
            event.ask != self._ask
            or self._phase in (_ProposalPhase.IDLE, _ProposalPhase.OVER)
            or event.name not in self._voter_set.acceptors
        ):
            return []
        if isinstance(event, VoteEvent):
            self._ballots.seen(event.vote.promised)
            if event.vote.ok or self._phase is _ProposalPhase.LOOK:
                self._votes[event.name] = event.vote
                if len(self._votes) == self._voter_set.majority:
                    return self._conclude() if self._phase is _ProposalPhase.ACCEPT else self._decide()
                return []
            self._conflict = True
        if event.name not in self._votes:
            self._failed.add(event.name)
        if len(self._voter_set.acceptors) - len(self._failed) < self._voter_set.majority:
            return self._again()
        return []

    # ------------------------------------------------------------------ rounds

    def _enter(self, number: int) -> None:
        self._here = number
        self._looks = isinstance(self._operation, RegisterRead) or number < self._goal

    def _new_request(self) -> int:
        self._ask += 1
        self._votes = {}
        self._failed = set()
        self._conflict = False
        return self._ask

    def _again(self) -> list[Effect]:
        self._phase = _ProposalPhase.IDLE
        return [RetryRoundEffect(self._conflict)]

    def _decide(self) -> list[Effect]:
        """Decide what to propose, once a majority has reported its accepted values. The highest ballot wins."""
        top = max(self._votes.values(), key=lambda vote: vote.accepted)
        in_force = all(vote.accepted == top.accepted for vote in self._votes.values())
        value = top.value
        if value is None:
            if self._here in (1, self._born) or self._pinned:
                value = votes.ABSENT
            elif votes.is_first(self._here):
                if not isinstance(self._operation, Restore):
                    return self._again()
                value = Value(self._operation.version, self._operation.data, False)
                in_force = False
            elif self._carried is not None and self._carried.voter_set == self._here:
                value = self._carried.value
                in_force = False
            else:
                self._enter(self._here - 1)
                return self.start()
        if value.moved or self._here < self._goal:
            return self._propose(value, _marked(value), None, in_force)
        return self._propose(value, *self._operate(value), in_force)

    def _operate(self, value: Value) -> tuple[Value, Outcome]:
        """Apply the operation to the current value. Return the new value, and the outcome if that value is accepted."""
        data = value.data if value.version else None
        if isinstance(self._operation, RegisterRead):
            return value, ValueFound(value.version, data)
        restores = isinstance(self._operation, Restore)
        wanted = Value(self._operation.version + (not restores), self._operation.data, False)
        if value == wanted:
            return value, ValueWritten(value.version)
        if value.version == self._operation.version and not restores:
            return wanted, ValueWritten(wanted.version)
        return value, self._not_in_force(value.version, data)

    def _not_in_force(self, version: int, data: bytes | None) -> VersionConflict:
        return VersionConflict(version, data, self._tried)

    def _propose(self, old: Value, new: Value, then: Outcome | None, in_force: bool) -> list[Effect]:
        """Propose `new`. Once it is accepted, finish with `then`, or continue under the next voter set if that is None."""
        self._value = new
        self._then = then
        if new == old and in_force:
            return self._conclude()
        if self._phase is _ProposalPhase.LOOK:
            self._looks = False
            return self.start()
        self._tried = self._tried or isinstance(then, ValueWritten)
        self._phase = _ProposalPhase.ACCEPT
        return [SendAcceptEffect(self._new_request(), self._voter_set, self._key, self._ballot, new)]

    def _conclude(self) -> list[Effect]:
        if self._then is None:
            return self._follow()
        self._phase = _ProposalPhase.OVER
        return [ProposalDoneEffect(self._then)]

    # ------------------------------------------------------------------ changes of voter set

    def _follow(self) -> list[Effect]:
        """Carry a moved key's value over to the next voter set, and continue there."""
        number = self._here + 1
        self._carried = _Carried(number, self._value._replace(moved=False))
        self._goal = max(self._goal, number)
        if self._voter_sets.get(number) is None:
            self._phase = _ProposalPhase.IDLE
            self._lookup = Proposal(VOTER_SET_KEY, RegisterRead(), self._voter_sets, self._ballots, pinned=self._here)
            self._lookup._ask = self._ask  # This keeps request ids unique within the operation.
            return self._from_lookup(self._lookup.start())
        self._enter(number)
        return self.start()

    def _from_lookup(self, effects: list[Effect]) -> list[Effect]:
        assert self._lookup is not None
        match effects:
            case [ProposalDoneEffect(ValueFound(_, bytes(data)))]:
                voter_set = votes.decode_voter_set(data)
                require(voter_set.number == self._here + 1, "voter set {} follows {}", voter_set.number, self._here)
                self._voter_sets.learn(voter_set)
                self._ask = self._lookup._ask
                self._lookup = None
                self._enter(voter_set.number)
                return self.start()
            case [ProposalDoneEffect()]:
                require(False, "a key moved away from voter set {}, which has no successor", self._here)
        return effects


def _marked(value: Value) -> Value:
    return value._replace(moved=True)
