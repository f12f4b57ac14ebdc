"""The voting rules of the register's acceptors and voter sets, and the parsing of ballots and values in messages.

An acceptor keeps one `AcceptorCell` (its promise and accepted value) per key:

- A ballot is (n, proposer). `proposer` is new for every process start, and no n is used twice.
- An acceptor promises only a ballot above all its earlier promises. The response includes what it has accepted so far.
- An acceptor accepts a value unless it has promised a higher ballot. Each ballot has only one value.
- `prepare` and `accept` return the new `AcceptorCell`, or None if nothing changed. The caller writes the cell to disk *before*
  it sends the response.
- `NO_BALLOT` is never promised, so a request with it is a pure read that writes nothing and disturbs no proposer.

The voter set (`VoterSet`) lists the stores that maintain the register:

- A voter set lists its acceptors by id. An acceptor gets its id when its file is created. A store whose directory was wiped
  therefore has a new id, and does not vote.
- A decision needs a majority of *one* voter set; votes from two voter sets are never combined.
- Voter set 1 is formed when all its voters agree. Voter set v + 1 is the value of `VOTER_SET_KEY` under voter set v. That value
  is written once, and is not announced before it is decided.
- The voter set with a given number never changes.
- Voter set numbers are grouped into *eras*. Within an era, each voter set was chosen by the previous one. A new era starts with
  a rescue, when an operator declares that most voters are permanently lost (`rescued`). Once an acceptor knows a voter set of a
  later era, it no longer votes in earlier eras. Lost stores therefore cannot form a majority if they return.
"""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import msgpack

from trilogue import wire
from trilogue.actors.protocol.errors import ProtocolError
from trilogue.actors.protocol.invariants import require

KEY_BYTES_MAX = 255
VOTER_SET_KEY = "charter"
"""The register key that holds the next voter set. Unlike other keys, it is never migrated to that voter set."""
FOUNDERS = 3
NUMBER_MAX = 2**62
ACCEPTORS_MAX = 9
ERA = 1 << 20
"""Each era (the period between two quorum rescues) can use this many numbers for its voter sets."""


class Ballot(NamedTuple):
    """Identifies a round; a higher ballot wins. It is unique across rounds and process starts."""

    n: int
    proposer: str


class Value(NamedTuple):
    """Version 0 means that the key is absent. A `moved` value is final under this voter set, and the next one inherits it."""

    version: int
    data: bytes
    moved: bool


class AcceptorCell(NamedTuple):
    promised: Ballot
    accepted: Ballot
    value: Value | None


class Vote(NamedTuple):
    """An acceptor's response. If `ok` is false, the acceptor has already promised the ballot `promised`."""

    ok: bool
    promised: Ballot
    accepted: Ballot
    value: Value | None


NO_BALLOT = Ballot(0, "")
ABSENT = Value(0, b"", False)
EMPTY = AcceptorCell(NO_BALLOT, NO_BALLOT, None)


def prepare(cell: AcceptorCell, ballot: Ballot) -> tuple[AcceptorCell | None, Vote]:
    """Promise to accept nothing below `ballot`, or refuse."""
    if ballot <= cell.promised:
        return None, Vote(False, *cell)
    return cell._replace(promised=ballot), Vote(True, ballot, cell.accepted, cell.value)


def accept(cell: AcceptorCell, ballot: Ballot, value: Value) -> tuple[AcceptorCell | None, Vote]:
    """Accept `value`, or refuse. A repeated request succeeds without a write."""
    if ballot < cell.promised or ballot == NO_BALLOT:
        return None, Vote(False, *cell)
    if ballot == cell.accepted:
        require(value == cell.value, "ballot {} of the register has two values", ballot)
        return None, Vote(True, *cell)
    return AcceptorCell(ballot, ballot, value), Vote(True, ballot, ballot, value)


class Ballots:
    """Generates the ballots of one process. All its operations share this object, so no ballot is used twice."""

    def __init__(self, proposer: str) -> None:
        """`proposer` is a UUID that is new for every process start."""
        require(proposer, "a proposer has a name")
        self._proposer = proposer
        self._n = 0

    def draw(self) -> Ballot:
        self._n += 1
        return Ballot(self._n, self._proposer)

    def seen(self, ballot: Ballot) -> None:
        """Record another proposer's ballot, so that the next ballot drawn is higher."""
        self._n = max(self._n, ballot.n)


# ---------------------------------------------------------------------- parsing messages


def check_key(key: Any) -> str:
    if isinstance(key, str) and 0 < len(key.encode("utf-8", "replace")) <= KEY_BYTES_MAX:
        return key
    raise ProtocolError(f"a register key must be a str of 1 to {KEY_BYTES_MAX} bytes")


def ballot_from(n: int, proposer: str) -> Ballot:
    """Return a message's ballot. Raises `ProtocolError`."""
    if (n == 0) != (proposer == ""):
        raise ProtocolError("a ballot of unknown shape")
    return Ballot(n, proposer)


def value_from(fields: wire.ValueFields, data_bytes_max: int) -> Value:
    """Return a message's value. Raises `ProtocolError`."""
    value = Value(*fields)
    if len(value.data) > (data_bytes_max if value.version else 0):
        raise ProtocolError("a register value has an unknown shape")
    return value


def vote_from_prepare(fields: wire.VoteFields, data_bytes_max: int) -> Vote:
    """Return the vote in a response to PREPARE. Raises `ProtocolError`."""
    ok, promised, accepted, value = fields
    if (accepted == NO_BALLOT) != (value is None):
        raise ProtocolError("a response to PREPARE of unknown shape")
    return Vote(ok, ballot_from(*promised), ballot_from(*accepted), value and value_from(value, data_bytes_max))


class VoterSet(NamedTuple):
    """A voter set: its number (starting at 1) and a map from store name to acceptor id."""

    number: int
    acceptors: dict[str, str]

    @property
    def majority(self) -> int:
        return len(self.acceptors) // 2 + 1


class KnownVoterSets:
    def __init__(self) -> None:
        self._known: dict[int, VoterSet] = {}

    @property
    def newest(self) -> VoterSet | None:
        return self._known[max(self._known)] if self._known else None

    def get(self, number: int) -> VoterSet | None:
        return self._known.get(number)

    def learn(self, voter_set: VoterSet) -> bool:
        """Remember a decided voter set. Return False and change nothing if a different set has the same number."""
        return self._known.setdefault(voter_set.number, voter_set) == voter_set


def founders_of(stores: Sequence[str]) -> tuple[str, ...]:
    return tuple(stores[:FOUNDERS])


def is_voter(voter_set: VoterSet | None, acceptor: str) -> bool:
    return voter_set is not None and acceptor in voter_set.acceptors.values()


def is_first(number: int) -> bool:
    """Return whether this is the initial voter set or one formed by a rescue. Such a set inherits no values."""
    return number == 1 or number % ERA == 0


def is_retired_era(number: int, newest: VoterSet | None) -> bool:
    """Return whether a rescue happened between voter set `number` and `newest`. The older set then may not vote."""
    return newest is not None and number // ERA < newest.number // ERA


def rescued(number: int, acceptors: Mapping[str, str]) -> VoterSet:
    """Return the voter set that replaces voter set `number` in a quorum rescue. It consists of `acceptors`."""
    return following(VoterSet((number // ERA + 1) * ERA - 1, {}), acceptors)


def following(voter_set: VoterSet, acceptors: Mapping[str, str]) -> VoterSet:
    require(0 < len(acceptors) <= ACCEPTORS_MAX, "a voter set has 1 to {} acceptors", ACCEPTORS_MAX)
    require(len(set(acceptors.values())) == len(acceptors), "two stores of a voter set share one acceptor id")
    return VoterSet(voter_set.number + 1, dict(acceptors))


def encode_voter_set(voter_set: VoterSet) -> bytes:
    data: bytes = msgpack.packb([voter_set.number, dict(sorted(voter_set.acceptors.items()))], use_bin_type=True)
    return data


def decode_voter_set(data: bytes) -> VoterSet:
    """Decode the output of `encode_voter_set`. Raises `ProtocolError`."""
    try:
        fields = msgpack.unpackb(data, use_list=True, raw=False)
    except (ValueError, TypeError, msgpack.exceptions.UnpackException) as error:
        raise ProtocolError(f"a voter set is not msgpack: {type(error).__name__}") from None
    match fields:
        case [number, acceptors]:
            return voter_set_from(number, acceptors)
    raise ProtocolError("a voter set of unknown shape")


def voter_set_from(number: Any, acceptors: Any) -> VoterSet:
    """Parse a voter set from message fields. Raises `ProtocolError`."""
    if type(number) is int and 0 < number < NUMBER_MAX and type(acceptors) is dict and 0 < len(acceptors) <= ACCEPTORS_MAX:
        texts = [*acceptors, *acceptors.values()]
        if all(isinstance(text, str) and text for text in texts) and len(set(acceptors.values())) == len(acceptors):
            return VoterSet(number, dict(acceptors))
    raise ProtocolError("a voter set of unknown shape")
