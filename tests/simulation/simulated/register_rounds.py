"""A register that runs the product's real proposals and votes, with acceptors in the simulated stores.

This module delivers requests and votes, and tracks the chosen value: one that a majority of the voter set accepted under one
ballot. An acceptor's cells are durable immediately (`register.db` is synced separately). They are lost with a wiped directory,
because the new store has a new acceptor. The voter set never changes here (see ``caspaxos.world``), so at most one voter is
wiped.
"""

from collections.abc import Callable
from typing import Any

from simulated.register import Register, Then
from simulated.scheduler import Process
from trilogue.actors.protocol.register import proposal as proposals
from trilogue.actors.protocol.register import votes
from trilogue.actors.protocol.register import votes as voter_sets
from trilogue.actors.protocol.replication.partition_record import decode_record, encode_record

KEY = "partition/0"
ROUND_MS = 40
BACK_OFF_MS = 25


class RoundsRegister(Register):
    """A CASPaxos register with the same interface as the atomic `Register`."""

    def __init__(self, world: Any) -> None:
        super().__init__(world)
        self.world: Any = world
        names = sorted(world.disks)[:3]
        self.voter_set = voter_sets.VoterSet(1, {name: world.disks[name].uuid for name in names})
        self._ballots: dict[str, votes.Ballots] = {}
        self._accepted: dict[Any, set[str]] = {}
        self._asks = 0

    def may_lose(self, store: str) -> bool:
        there = [name for name, acceptor in self.voter_set.acceptors.items() if self.world.disks[name].uuid == acceptor]
        return store not in there or len(there) == 3

    def read(self, process: Process, then: Then) -> None:
        def settled(outcome: Any) -> None:
            then(outcome.version, decode_record(outcome.data) if outcome.data is not None else None)

        Round(self, process, proposals.RegisterRead(), settled).begin()

    def compare_and_set(self, process: Process, version: int, value: Any, then: Callable[[int, str], None]) -> None:
        self.asked.append(value)

        def settled(outcome: Any) -> None:
            if isinstance(outcome, proposals.ValueWritten):
                then(outcome.version, "")
            else:
                self.world.count("register: compare-and-set lost")
                then(outcome.version, "the record names another writer or version")

        Round(self, process, proposals.RegisterCompareAndSet(version, encode_record(value)), settled).begin()

    def ballots_of(self, process: Process) -> votes.Ballots:
        """Return the process's ballot source, which is unique per incarnation."""
        return self._ballots.setdefault(process.name, votes.Ballots(process.name))

    def vote(self, name: str, ask: Any) -> votes.Vote | None:
        """Return the vote of a store's acceptor, or None if it is not a voter or is not running."""
        disk, store = self.world.disks[name], self.world.stores[name]
        if not store.alive or not voter_sets.is_voter(self.voter_set, disk.uuid):
            return None
        cell = disk.cells.get(ask.key, votes.EMPTY)
        if isinstance(ask, proposals.SendPrepareEffect):
            kept, vote = votes.prepare(cell, ask.ballot)
        else:
            kept, vote = votes.accept(cell, ask.ballot, ask.value)
            if vote.ok and ask.key == KEY:
                self._note(name, ask)
        if kept is not None:
            disk.cells[ask.key] = kept
        return vote

    def _note(self, name: str, ask: Any) -> None:
        who = self._accepted.setdefault(tuple(ask.ballot), set())
        who.add(name)
        if len(who) == 2 and ask.value.version > self.version and ask.value.data:
            before, self.value = self.value, decode_record(ask.value.data)
            self.version = ask.value.version
            self.history.append(self.value)
            self.asked.clear()
            self._count(before, self.value)
            self.world.note("register", self.version, self.value.epoch, [one.first for one in self.value.ranges])
            self.when_set(self.value)


class Round:
    """One operation of one process. It runs rounds until it has an outcome or the process dies."""

    def __init__(self, register: RoundsRegister, process: Process, operation: Any, then: Callable[[Any], None]) -> None:
        self.register, self.process, self.then = register, process, then
        self.world = register.world
        known = voter_sets.KnownVoterSets()
        known.learn(register.voter_set)
        self.proposal: Any = proposals.Proposal(KEY, operation, known, register.ballots_of(process))
        self._open: set[str] = set()
        self._ask = 0

    def begin(self) -> None:
        """Start a round, and retry if it fails."""
        self._run(self.proposal.start())

    def _run(self, effects: list[Any]) -> None:
        for effect in effects:
            match effect:
                case proposals.ProposalDoneEffect(outcome):
                    self._ask = -1
                    self.then(outcome)
                case proposals.RetryRoundEffect():
                    self.world.count("register: another round")
                    self._ask = -1
                    self.world.at(self.world.rng.randrange(1, BACK_OFF_MS), self.process, self.begin)
                case proposals.SendPrepareEffect() | proposals.SendAcceptEffect():
                    self._send(effect)
                case _:
                    raise AssertionError(effect)

    def _send(self, ask: Any) -> None:
        world, register = self.world, self.register
        self._ask = ask.ask
        self._open = set(ask.voter_set.acceptors)
        for name in sorted(self._open):
            for _ in range(1 + (world.rng.random() < 0.03)):
                if self.process.name not in register.cut_off and world.rng.random() > 0.03:
                    world.at(world.delay(), None, self._arrive, name, ask)
        world.at(ROUND_MS, self.process, self._overdue, ask)

    def _arrive(self, name: str, ask: Any) -> None:
        world, register = self.world, self.register
        if world.now < register.stalled_until or world.stores[name].paused:
            world.at(max(5, register.stalled_until - world.now), None, self._arrive, name, ask)
            return
        vote = register.vote(name, ask)
        if self.process.name not in register.cut_off and world.rng.random() > 0.05:
            world.at(world.delay(), self.process, self._answered, name, ask, vote)

    def _answered(self, name: str, ask: Any, vote: Any) -> None:
        if self._ask == ask.ask and name in self._open:
            self._open.discard(name)
            event = proposals.AcceptorFailedEvent(ask.ask, name) if vote is None else proposals.VoteEvent(ask.ask, name, vote)
            self._run(self.proposal.handle(event))

    def _overdue(self, ask: Any) -> None:
        for name in sorted(self._open):
            if self._ask == ask.ask and name in self._open:
                self._open.discard(name)
                self._run(self.proposal.handle(proposals.AcceptorFailedEvent(ask.ask, name)))
