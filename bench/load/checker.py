"""The checker, which detects acked messages that were lost, duplicated or reordered.

It shares no code with the system under test. It compares the submitted messages and their acks with the messages that are read
back. Those may come from a history, a pattern reader or another log system. No other client may send to the
sessions, so that every message read back corresponds to exactly one submission.

    lost         acked but not read back at its seq with the same body, sender and number; or acked with another
                 session, another sender or too few copies
    duplicated   two messages share a seq, or a message was never submitted
    reordered    a sender's messages or numbers are not in submission order, or seqs are not 1, 2, 3, …
"""

from array import array
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final, Literal, NamedTuple

import numpy as np

from trilogue.bench import limits
from trilogue.bench.load.workload import SENDER, Bodies, Ints, Workload
from trilogue.client import Ack, Message

EXAMPLES_MAX: Final = 10
type Kind = Literal["lost", "duplicated", "reordered"]


@dataclass(slots=True)
class Anomalies:
    lost: int = 0
    duplicated: int = 0
    reordered: int = 0
    examples: list[str] = field(default_factory=list)

    def found(self, kind: Kind, what: str, count: int = 1) -> None:
        setattr(self, kind, getattr(self, kind) + count)
        if len(self.examples) < EXAMPLES_MAX:
            self.examples.append(f"{kind}: {what}")

    def check_count(self, what: str, found: int, expected: int, unsure: int = 0) -> None:
        """Record a count that is too low as losses, and one that exceeds `expected` by more than `unsure` as duplicates."""
        if found < expected:
            self.found("lost", f"{what}: {found} instead of {expected}", expected - found)
        elif found > expected + unsure:
            self.found("duplicated", f"{what}: {found} instead of {expected + unsure}", found - expected - unsure)

    @property
    def counts(self) -> dict[str, int]:
        return {"lost": self.lost, "duplicated": self.duplicated, "reordered": self.reordered}

    def add(self, other: Anomalies) -> None:
        self.lost += other.lost
        self.duplicated += other.duplicated
        self.reordered += other.reordered
        self.examples += other.examples[: EXAMPLES_MAX - len(self.examples)]

    @classmethod
    def total(cls, verdicts: Iterable[Anomalies]) -> Anomalies:
        total = cls()
        for verdict in verdicts:
            total.add(verdict)
        return total


type Verdicts = dict[str, Anomalies]
"""What a client process returns when it has verified its jobs: the anomalies of each, by the job's prefix."""


class Acks:
    """The contents of a workload's acks, indexed by message number."""

    def __init__(self, workload: Workload, copies: int) -> None:
        """Each ack must report at least `copies` copies."""
        self.seqs = array("q")
        self.ns = array("q")
        self.epochs = array("q")
        self.verdict = Anomalies()
        self._workload, self._copies = workload, copies
        self._sender_ids: set[str] = set()

    def add(self, acks: Sequence[Ack]) -> None:
        """Record the acks of the next messages, in submission order."""
        first = len(self.seqs)
        for ack, session in zip(acks, self._workload.sessions(first, first + len(acks)), strict=True):
            if ack.session != session or ack.sender != SENDER:
                self.verdict.found("lost", f"{session}: the ack names session {ack.session} and sender {ack.sender}")
            if ack.copies < self._copies:
                self.verdict.found("lost", f"{session} seq {ack.seq} was acked with {ack.copies} of {self._copies} copies")
        self.seqs.extend([ack.seq for ack in acks])
        self.ns.extend([ack.n for ack in acks])
        self.epochs.extend([ack.epoch for ack in acks])
        self._sender_ids.update([ack.sender_id for ack in acks])

    def add_positions(self, positions: Sequence[int]) -> None:
        """Record acks that consist of a position, which is negated if it has too few copies. Each `n` is taken to be 1."""
        seqs = np.array(positions, np.int64)
        if too_few := int(np.count_nonzero(seqs < 0)):
            self.verdict.found("lost", "a message was acked with too few copies", too_few)
        self.seqs.extend(np.abs(seqs).tolist())
        self.ns.extend([1] * len(seqs))

    def check_order(self, *, counts_from_one: bool = True) -> Anomalies:
        """Check the order of all acked seqs and sender numbers, and return the anomalies found.

        `counts_from_one` is whether the log promises that each session's seqs are 1, 2, 3, …
        """
        workload, verdict = self._workload, self.verdict
        seqs, ns = np.array(self.seqs, np.int64), np.array(self.ns, np.int64)
        sessions = np.resize(workload.order, len(seqs))

        def found(kind: Kind, numbers: Ints, what: str) -> None:
            if len(numbers):
                first = int(numbers[0])
                (session,) = workload.sessions(first, first + 1)
                verdict.found(kind, f"{session}: seq {seqs[first]}, n {ns[first]} {what}", len(numbers))

        submitted = np.argsort(sessions, kind="stable")
        before = _before(seqs[submitted], sessions[submitted])
        found("reordered", submitted[seqs[submitted] < before], "was acked with a lower seq than an earlier message")
        if len(self._sender_ids) == 1:  # With a new sender id, the numbers begin again.
            before = _before(ns[submitted], sessions[submitted])
            found("reordered", submitted[ns[submitted] <= before], "has no higher n than an earlier message")
        stored = np.lexsort((seqs, sessions))
        steps = seqs[stored] - _before(seqs[stored], sessions[stored])
        found("duplicated", stored[steps == 0], "was acked for two messages")
        if counts_from_one:
            found("reordered", stored[steps > 1], "comes after a gap in the seqs")
        return verdict


def _before(values: Ints, groups: Ints) -> Ints:
    """Return each value's predecessor within its group, or 0 for the first value of a group."""
    before = np.zeros_like(values)
    before[1:] = np.where(groups[1:] == groups[:-1], values[:-1], 0)
    return before


class MessageColumns(NamedTuple):
    seqs: list[int]
    senders: list[str]
    ns: list[int]
    bodies: list[bytes]


def rows_of(messages: Sequence[Message]) -> MessageColumns:
    return MessageColumns(
        [message.seq for message in messages],
        [message.sender for message in messages],
        [message.n for message in messages],
        [message.body for message in messages],
    )


class Ledger:
    """The expected contents of each session, in the order of the acked seqs. Its checkers add their findings to `verdict`."""

    def __init__(self, workload: Workload, messages: int, verdict: Anomalies, acks: Acks | None = None) -> None:
        """Expect the workload's first `messages` messages. Without `acks`, they must be stored in submission order."""
        self.workload = workload
        self._verdict = verdict
        sessions = np.resize(workload.order, messages)
        seqs = np.array(acks.seqs, np.int64) if acks is not None else np.arange(messages)
        self._numbers = np.lexsort((seqs, sessions))
        self._ends = np.searchsorted(sessions[self._numbers], np.arange(len(workload.names) + 1))
        self._acks = (seqs, np.array(acks.ns, np.int64)) if acks is not None else None

    def checker(self, session: int) -> ReadChecker:
        numbers = self._numbers[self._ends[session] : self._ends[session + 1]]
        seqs, ns = [np.arange(1, len(numbers) + 1)] * 2 if self._acks is None else [each[numbers] for each in self._acks]
        return ReadChecker(self.workload.names[session], seqs, ns, numbers, self.workload.bodies, self._verdict)


class ReadChecker:
    """Checks the messages of one session as they are read. It expects these `seqs`, `ns` and the bodies of `numbers`."""

    def __init__(self, session: str, seqs: Ints, ns: Ints, numbers: Ints, bodies: Bodies, verdict: Anomalies) -> None:
        self.session = session
        self._seqs, self._ns, self._numbers = seqs, ns, numbers
        self._bodies = bodies
        self._verdict = verdict
        self._at = 0  # offset of the next expected message
        self._missing: set[int] = set()  # seqs that were skipped and have not arrived since

    def take(self, rows: MessageColumns) -> None:
        """Check the next messages. A benchmark reads millions back, so this must be fast: 0.2 µs per correct message."""
        if rows == self._next_rows(len(rows.seqs)):
            self._at += len(rows.seqs)
            return
        for seq, *rest in zip(*rows, strict=True):
            self._take(seq, rest)

    def end(self) -> None:
        if missing := sorted(self._missing) + self._seqs[self._at :].tolist():
            self._verdict.found("lost", f"{self.session} seq {missing[0]} cannot be read", len(missing))

    def _next_rows(self, count: int) -> MessageColumns:
        part = slice(self._at, self._at + count)
        bodies = self._bodies(self._numbers[part].tolist())
        return MessageColumns(self._seqs[part].tolist(), [SENDER] * len(bodies), self._ns[part].tolist(), bodies)

    def _take(self, seq: int, rest: list[object]) -> None:
        while self._at < len(self._seqs) and self._seqs[self._at] < seq:
            self._missing.add(int(self._seqs[self._at]))
            self._at += 1
        if self._at < len(self._seqs) and self._seqs[self._at] == seq:
            ((_, *wanted),) = zip(*self._next_rows(1), strict=True)
            if rest != wanted:
                self._verdict.found("lost", f"{self.session} seq {seq} differs from the acked message")
            self._at += 1
        elif seq in self._missing:
            self._missing.remove(seq)
            self._verdict.found("reordered", f"{self.session} seq {seq} comes after a higher one")
        else:
            self._verdict.found("duplicated", f"{self.session} seq {seq} is repeated or was never submitted")


class LogChecker:
    """Checks any log system's messages, which are read one at a time, with the sessions interleaved in any way."""

    def __init__(
        self, workload: Workload, positions: Sequence[int], *, counts_from_one: bool, rows_max: int = limits.ROWS_READY_MAX
    ) -> None:
        """`positions` are the acks of all the workload's messages, as `Acks.add_positions` takes them."""
        acks = Acks(workload, copies=0)
        acks.add_positions(positions)
        self._verdict = acks.check_order(counts_from_one=counts_from_one)
        ledger = Ledger(workload, workload.messages, self._verdict, acks)
        self._readings = {name: ledger.checker(k) for k, name in enumerate(workload.names)}
        self._unchecked = defaultdict[str, list[tuple[int, bytes]]](list)
        self._taken, self._rows_max = 0, rows_max

    def take(self, session: str, position: int, body: bytes) -> None:
        """Take the session's next stored message. The messages are checked in batches, which is much faster."""
        self._unchecked[session].append((position, body))
        self._taken += 1
        if self._taken % self._rows_max == 0:
            self._check()

    def end(self) -> Anomalies:
        """Return all anomalies. Every message that has not been taken counts as lost."""
        self._check()
        for reading in self._readings.values():
            reading.end()
        return self._verdict

    def _check(self) -> None:
        for session, rows in self._unchecked.items():
            positions, bodies = zip(*rows, strict=True)
            self._readings[session].take(MessageColumns([*positions], [SENDER] * len(rows), [1] * len(rows), [*bodies]))
        self._unchecked.clear()


class ArrivalChecker:
    """Compares messages of interleaved sessions with a workload that one sender submits in order, and may repeat."""

    def __init__(self, workload: Workload) -> None:
        self.verdict, self.received = Anomalies(), 0
        self._workload = workload
        self._highest = -1  # of the message numbers so far
        self._numbers = array("q", np.argsort(workload.order, kind="stable").tobytes())  # message numbers by session, then seq
        counts = np.bincount(workload.order, minlength=len(workload.names))
        firsts = (np.cumsum(counts) - counts).tolist()
        # session -> [its offset in `_numbers`, its number of messages there, the last seq received]
        self._sessions = {name: [at, count, 0] for name, at, count in zip(workload.names, firsts, counts.tolist(), strict=True)}

    def add(self, batch: list[Message]) -> list[int]:
        """Check the next messages, and return their numbers."""
        numbers, bodies, period = list[int](), list[bytes](), self._workload.messages
        for message in batch:
            at, count, last = state = self._sessions.get(message.session) or [0, 0, 0]
            if message.seq <= last or not count:
                self.verdict.found("duplicated", f"the pattern reader got {message.session} seq {message.seq} after {last}")
                continue
            if message.seq != last + 1:
                self.verdict.found("reordered", f"the pattern reader got {message.session} seq {message.seq} after {last}")
            state[2] = message.seq  # Sets `last` in place, because this loop runs for every measured message.
            repeats, offset = divmod(message.seq - 1, count)
            numbers.append(repeats * period + self._numbers[at + offset])
            bodies.append(message.body)
        self.received += len(numbers)
        self._highest = max(self._highest, max(numbers, default=-1))
        if bodies != (expected := self._workload.bodies(numbers)):
            self.verdict.found("lost", "the pattern reader got wrong bodies", sum(map(bytes.__ne__, bodies, expected)))
        return numbers

    def end(self, sent: int) -> Anomalies:
        """Return all anomalies, given the number of messages that were sent."""
        if self.received < sent:
            self.verdict.found("lost", "the pattern reader timed out", sent - self.received)
        if self._highest >= sent:
            self.verdict.found("duplicated", "the pattern reader got a message that was never submitted")
        return self.verdict
