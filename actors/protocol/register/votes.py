"""The voting rules of one acceptor of the register, and the parsing of ballots and values in messages.

An acceptor keeps one `AcceptorCell` (its promise and accepted value) per key. Rules:

1. A ballot is (n, proposer). `proposer` is new for every process start, and no n is used twice.
2. An acceptor promises only a ballot above all its earlier promises. The response includes what it has accepted so far.
3. An acceptor accepts a value unless it has promised a higher ballot. Each ballot has only one value.
4. `prepare` and `accept` return the new `AcceptorCell`, or None if nothing changed. The caller writes the cell to disk *before*
   it sends the response.
5. `NO_BALLOT` is never promised, so a request with it is a pure read that writes nothing and disturbs no proposer.
"""

from typing import Any, NamedTuple

from trilogue import wire
from trilogue.actors.protocol.errors import ProtocolError
from trilogue.actors.protocol.invariants import require

KEY_BYTES_MAX = 255


class Ballot(NamedTuple):
    """Identifies a round; a higher ballot wins. It is unique across rounds and process starts."""

    n: int
    proposer: str


class Value(NamedTuple):
    """A key's value.

    Version 0 means that the key is absent. If `moved` is true, the value is final under this voter set, and the next voter set
    inherits it.
    """

    version: int
    data: bytes
    moved: bool


class AcceptorCell(NamedTuple):
    """The state that one acceptor stores for one key under one voter set."""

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
    """Promise to accept nothing below `ballot`, or refuse (rule 2)."""
    if ballot <= cell.promised:
        return None, Vote(False, *cell)
    return cell._replace(promised=ballot), Vote(True, ballot, cell.accepted, cell.value)


def accept(cell: AcceptorCell, ballot: Ballot, value: Value) -> tuple[AcceptorCell | None, Vote]:
    """Accept `value`, or refuse (rule 3). A repeated request succeeds without a write."""
    if ballot < cell.promised or ballot == NO_BALLOT:
        return None, Vote(False, *cell)
    if ballot == cell.accepted:
        require(value == cell.value, "ballot {} of the register has two values", ballot)
        return None, Vote(True, *cell)
    return AcceptorCell(ballot, ballot, value), Vote(True, ballot, ballot, value)


class Ballots:
    """Generates the ballots of one process. All its operations share this object, so no ballot is used twice (rule 1)."""

    def __init__(self, proposer: str) -> None:
        """`proposer` is a UUID that is new for every process start."""
        require(proposer, "a proposer has a name")
        self._proposer = proposer
        self._n = 0

    def draw(self) -> Ballot:
        """Return a new ballot that is higher than all ballots seen so far."""
        self._n += 1
        return Ballot(self._n, self._proposer)

    def seen(self, ballot: Ballot) -> None:
        """Record another proposer's ballot, so that the next ballot drawn is higher."""
        self._n = max(self._n, ballot.n)


# ---------------------------------------------------------------------- parsing messages


def check_key(key: Any) -> str:
    """Return `key` if it is a valid register key; raise `ProtocolError` otherwise."""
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
