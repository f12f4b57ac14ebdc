"""A seeded simulation of the register: the product's votes and proposals on a network that drops, delays and duplicates.

The schedule covers acceptors (immediately durable, but a directory may be wiped), processes with one operation each, voter set
changes, and the fate of every message. All operations must complete once the faults stop.
"""

import random
from typing import Any

from caspaxos.checker import NEXT, RegisterChecker
from trilogue.actors.protocol.invariants import InvariantBroken
from trilogue.actors.protocol.register import proposal as proposals
from trilogue.actors.protocol.register import votes
from trilogue.actors.protocol.register import votes as voter_sets

STORES = "abcde"
KEYS = ("x", "y")
STEPS = 800
PATIENCE = 8_000
MOVES_MAX = 3


class Disk:
    """An acceptor's durable state."""

    def __init__(self, acceptor: str) -> None:
        self.id = acceptor
        self.voter_sets = voter_sets.KnownVoterSets()
        self.cells: dict[tuple[int, str], votes.AcceptorCell] = {}


class Process:
    """One incarnation of a proposer: its ballots, its knowledge of the register and its current operation."""

    def __init__(self, name: str, founded: voter_sets.VoterSet) -> None:
        self.voter_sets = voter_sets.KnownVoterSets()
        self.voter_sets.learn(founded)
        self.ballots = votes.Ballots(name)
        self.known: dict[str, int] = {}
        self.operation = 0
        self.proposal: Any = None
        self.key = ""
        self.name = ""  # The checker's name for the key.
        self.wanted = 0
        self.own = b""
        self.floor = 0
        self.idle = True  # True between rounds.
        self.asked: dict[str, int] = {}  # acceptor name -> outstanding request


class World:
    """The simulation state for one seed. A register with fewer than three `founders` grows, and loses no directory."""

    def __init__(self, seed: int, founders: int = 3) -> None:
        self.rng = random.Random(seed)
        self.disks = {name: Disk(f"{name}#1") for name in STORES}
        self.first = voter_sets.VoterSet(1, {name: self.disks[name].id for name in STORES[:founders]})
        for name in self.first.acceptors:
            self.disks[name].voter_sets.learn(self.first)
        self.checker = RegisterChecker(set(self.first.acceptors.values()))
        self.net: list[tuple[Any, ...]] = []
        self.emptied = founders < 3
        self.calm = False
        self.started = self.operations = self.moves = 0
        self.processes = [self._process() for _ in range(3)]

    def play(self) -> list[str]:
        """Run a fault phase and then a fault-free phase, and return the anomalies."""
        try:
            for _ in range(STEPS):
                self._step()
                if self.checker.anomalies:
                    return self.checker.anomalies
            self.calm = True
            for _ in range(PATIENCE):
                if not any(process.proposal for process in self.processes):
                    return self.checker.anomalies
                self._step()
            self.checker.anomalies.append("stuck: an operation never completed")
        except InvariantBroken as broken:
            self.checker.anomalies.append(f"invariant: {broken}")
        return self.checker.anomalies

    # ------------------------------------------------------------------ the schedule

    def _process(self) -> Process:
        self.started += 1
        return Process(f"p{self.started}", self.first)

    def _step(self) -> None:
        rng = self.rng
        chance = rng.random()
        if chance < 0.78 and self.net:
            self._deliver()
        elif chance < 0.98 or self.calm:
            process = rng.choice(self.processes)
            if process.proposal is None:
                if not self.calm:
                    self._begin(process)
            elif process.idle:
                self._run(process, process.proposal.start())
            elif rng.random() < (0.05 if self.calm else 0.2):
                self._overdue(process)
        elif chance < 0.992:
            self.processes[rng.randrange(3)] = self._process()
        elif not self.emptied and rng.random() < 0.3:
            self.emptied = True
            name = rng.choice(STORES[:3])
            self.disks[name] = Disk(f"{name}#2")

    def _deliver(self) -> None:
        """Deliver one message, usually a recent one. During the fault phase it may be duplicated or dropped."""
        rng, net = self.rng, self.net
        at = rng.randrange(len(net)) if rng.random() < 0.5 or self.calm else max(0, len(net) - 1 - rng.randrange(4))
        message = net[at]
        if self.calm or rng.random() < 0.85:
            net[at] = net[-1]
            net.pop()
            if not self.calm and rng.random() < 0.06:
                return
        kind, *parts = message
        if kind == "ask":
            self._ask(*parts)
        elif kind == "found":
            self._found(*parts)
        else:
            self._answer(*parts)

    def _begin(self, process: Process) -> None:
        rng = self.rng
        self.operations += 1
        process.operation = self.operations
        newest = process.voter_sets.newest
        assert newest is not None
        pinned = 0
        if rng.random() < 0.12 and self.moves < MOVES_MAX:
            self.moves += 1
            names = self._next_voters(sorted(newest.acceptors))
            pinned, process.key, process.name = newest.number, NEXT, f"{NEXT}@{newest.number}"
            following = voter_sets.following(newest, {name: self.disks[name].id for name in names})
            operation: Any = proposals.RegisterCompareAndSet(0, voter_sets.encode_voter_set(following))
        else:
            process.key = process.name = rng.choice(KEYS)
            wanted = process.known.get(process.key, 0) + (rng.random() < 0.05)
            operation = proposals.RegisterCompareAndSet(wanted, f"d{self.operations}".encode())
            if rng.random() < 0.3:
                operation = proposals.RegisterRead()
        process.wanted, process.own = getattr(operation, "version", 0), getattr(operation, "data", b"")
        process.floor = self.checker.top(process.name)
        process.proposal = proposals.Proposal(process.key, operation, process.voter_sets, process.ballots, pinned)
        self._run(process, process.proposal.start())

    def _next_voters(self, voters: list[str]) -> list[str]:
        """Add one or two voters, or replace one of three."""
        rng = self.rng
        if len(voters) < 3:
            return voters + rng.sample([name for name in STORES if name not in voters], rng.randint(1, 3 - len(voters)))
        names = rng.sample(voters, len(voters) - 1)
        return [*names, rng.choice([name for name in STORES if name not in names])]

    def _overdue(self, process: Process) -> None:
        """Time out the process's outstanding requests, either to unresponsive acceptors or to all."""
        if self.rng.random() < 0.3:
            self._run(process, process.proposal.start())
            return
        for name, ask in list(process.asked.items()):
            if process.proposal is not None and not process.idle and process.asked.pop(name, None) is not None:
                self._run(process, process.proposal.handle(proposals.AcceptorFailedEvent(ask, name)))

    # ------------------------------------------------------------------ a process

    def _run(self, process: Process, effects: list[Any]) -> None:
        for effect in effects:
            match effect:
                case proposals.ProposalDoneEffect(outcome):
                    self._settle(process, outcome)
                case proposals.RetryRoundEffect():
                    process.idle = True
                    if self.rng.random() < 0.3:
                        self._learn(process, 0)
                case proposals.FetchVoterSetEffect(number):
                    process.idle = True
                    self._learn(process, number)
                case _:
                    process.idle = False
                    process.asked = dict.fromkeys(effect.voter_set.acceptors, effect.ask)
                    self.net += [("ask", process, process.operation, effect, name) for name in effect.voter_set.acceptors]

    def _learn(self, process: Process, number: int) -> None:
        disk = self.disks[self.rng.choice(STORES)]
        voter_set = disk.voter_sets.get(number) if number else disk.voter_sets.newest
        if voter_set is not None:
            process.voter_sets.learn(voter_set)

    def _settle(self, process: Process, outcome: Any) -> None:
        checker, key = self.checker, process.key
        process.proposal = None
        match outcome:
            case proposals.ValueFound(version, data):
                checker.found(process.name, version, data, process.floor)
            case proposals.ValueWritten(version):
                checker.set(process.name, process.wanted, process.own, version)
                data = process.own
            case proposals.VersionConflict(-1):
                checker.reported_never_chosen(process.own)
                return
            case proposals.VersionConflict(version, data, tried):
                checker.not_in_force(process.name, process.wanted, process.own, version, data, tried, process.floor)
        process.known[key] = version
        if key == NEXT and data is not None:
            voter_set = voter_sets.decode_voter_set(data)
            process.voter_sets.learn(voter_set)
            before = process.voter_sets.get(voter_set.number - 1)
            self.net += [("found", name, known) for name in voter_set.acceptors for known in (before, voter_set)]

    def _answer(self, process: Process, operation: int, ask: Any, name: str, vote: votes.Vote | None) -> None:
        if process not in self.processes or process.operation != operation or process.proposal is None:
            return
        if vote is None:  # The acceptor does not know this voter set, or is not in it.
            self.net.append(("found", name, ask.voter_set))
        elif process.asked.get(name) == ask.ask:
            del process.asked[name]
        if not process.idle:
            event = proposals.AcceptorFailedEvent(ask.ask, name) if vote is None else proposals.VoteEvent(ask.ask, name, vote)
            self._run(process, process.proposal.handle(event))

    # ------------------------------------------------------------------ an acceptor

    def _found(self, name: str, voter_set: voter_sets.VoterSet) -> None:
        self.disks[name].voter_sets.learn(voter_set)

    def _ask(self, process: Process, operation: int, ask: Any, name: str) -> None:
        disk = self.disks[name]
        number, key = ask.voter_set.number, ask.key
        vote = None
        if voter_sets.is_voter(disk.voter_sets.get(number), disk.id):
            cell = disk.cells.get((number, key), votes.EMPTY)
            if isinstance(ask, proposals.SendPrepareEffect):
                kept, vote = votes.prepare(cell, ask.ballot)
            else:
                kept, vote = votes.accept(cell, ask.ballot, ask.value)
                if vote.ok:
                    self.checker.accepted(disk.id, number, key, tuple(ask.ballot), tuple(ask.value))
            if kept is not None:
                disk.cells[number, key] = kept
        self.net.append(("answer", process, operation, ask, name, vote))


def play(seed: int) -> list[str]:
    """Run one seed with three founders, and return its anomalies."""
    return World(seed).play()


def play_growing(seed: int) -> list[str]:
    """Run one seed with one or two founders, and return its anomalies."""
    return World(seed, founders=1 + seed % 2).play()
