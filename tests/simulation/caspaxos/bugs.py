"""Planted bugs for the register. Each removes one rule, and the simulation must detect it.

Each bug specifies its patches, and the number of schedules within which the checker must detect it while the register's
invariants are disabled. The first six come from the register's model (`register_model.py`) and keep their names.
"""

from typing import Any, NamedTuple

from planting import Patch, Setter, plant

from caspaxos.world import World
from trilogue.actors.protocol.register import proposal as proposals
from trilogue.actors.protocol.register import votes
from trilogue.actors.protocol.register import votes as voter_sets
from trilogue.actors.protocol.register.proposal import Proposal, ProposalDoneEffect, RegisterCompareAndSet, VersionConflict
from trilogue.actors.protocol.register.votes import AcceptorCell, Ballot, Ballots, Vote


class RegisterBug(NamedTuple):
    """A set of `patches` that must cause an anomaly within the first `seeds` seeds."""

    what: str
    patches: list[Patch]
    seeds: int


def _tie_is_a_promise(cell: AcceptorCell, ballot: Ballot) -> tuple[AcceptorCell | None, Vote]:
    if ballot < cell.promised or ballot == votes.NO_BALLOT:
        return None, Vote(False, *cell)
    return cell._replace(promised=ballot), Vote(True, ballot, cell.accepted, cell.value)


def _same_ballots(self: Any) -> Ballot:
    self._n += 1
    return Ballot(self._n, "p")


def _promise_is_not_kept(cell: AcceptorCell, ballot: Ballot, prepare: Any = votes.prepare) -> tuple[AcceptorCell | None, Vote]:
    return None, prepare(cell, ballot)[1]


def _silence_is_no(self: Any, again: Any = Proposal._again) -> list[Any]:
    self._phase = proposals._ProposalPhase.OVER
    if isinstance(self._operation, RegisterCompareAndSet):
        return [ProposalDoneEffect(VersionConflict(-1, None, False))]
    effects: list[Any] = again(self)
    return effects


def _retry_says_no(self: Any, version: int, data: bytes | None) -> VersionConflict:
    return VersionConflict(version, data, False)


def _one_voice_is_in_force(self: Any, old: Any, new: Any, then: Any, in_force: bool, propose: Any = Proposal._propose) -> Any:
    return propose(self, old, new, then, in_force or self._phase is proposals._ProposalPhase.LOOK)


REGISTER_MODEL = {
    "old_charter_ok": RegisterBug(
        "values are not marked as moved, so rounds continue in the old voter set",
        [(proposals, "_marked", lambda value: value)],
        40,
    ),
    "ballot_reuse": RegisterBug(
        "a restarted proposer reuses its ballots",
        [(votes, "prepare", _tie_is_a_promise), (Ballots, "draw", _same_ballots)],
        60,
    ),
    "amnesia": RegisterBug("an acceptor that lost its state still votes", [(voter_sets, "is_voter", lambda *_: True)], 40),
    "promise_unsynced": RegisterBug("responds before the promise is durable", [(votes, "prepare", _promise_is_not_kept)], 60),
    "timeout_is_no": RegisterBug("treats a round without a response as failed", [(Proposal, "_again", _silence_is_no)], 20),
    "retry_says_no": RegisterBug(
        "a repeated compare-and-set that finds another version reports that it never took effect",
        [(Proposal, "_not_in_force", _retry_says_no)],
        150,
    ),
}

REGISTER_OWN = {
    "one_voice_is_in_force": RegisterBug(
        "treats one acceptor's value as chosen", [(Proposal, "_propose", _one_voice_is_in_force)], 60
    ),
}

REGISTER_BUGS = {**REGISTER_MODEL, **REGISTER_OWN}

WITHOUT_INVARIANTS = [(module, "require", lambda *_: None) for module in (votes, voter_sets, proposals)]


def plant_in_register(name: str, put: Setter = setattr) -> None:
    """Plant the bug and disable the register's invariants."""
    plant([*WITHOUT_INVARIANTS, *REGISTER_BUGS[name].patches], put)


def first_register_anomaly(name: str) -> tuple[int, str]:
    """Return the number of schedules needed to detect the planted bug and the anomaly, or (0, "") if none detects it."""
    for seed in range(REGISTER_BUGS[name].seeds):
        if found := World(seed).play():
            return seed + 1, found[0]
    return 0, ""
