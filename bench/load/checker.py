"""The checker, which detects acked messages that were lost, duplicated or reordered.

It shares no code with the system under test. It compares the submitted messages and their acks with the messages that are read
back. Those may come from a history, a subscription, a table, a file or another log system. No other client may send to the
sessions, so that every message read back corresponds to exactly one submission.

    lost         acked but not read back at its seq with the same body, sender and number; or acked with another
                 session, another sender or too few copies (G1, G2)
    duplicated   two messages share a seq, or a message was never submitted (G3, G5)
    reordered    a sender's messages or numbers are not in submission order, or seqs are not 1, 2, 3, … (G3, G4)
"""

from array import array
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final, Literal, NamedTuple

import numpy as np

from trilogue.bench import limits
from trilogue.bench.load.workload import SENDER, Ints, Workload
from trilogue.client import Ack, Message

EXAMPLES_MAX: Final = 10
type Kind = Literal["lost", "duplicated", "reordered"]


@dataclass(slots=True)
class Anomalies:
    """Anomaly counts, with descriptions of the first few anomalies."""

    lost: int = 0
    duplicated: int = 0
    reordered: int = 0
    examples: list[str] = field(default_factory=list)

    def found(self, kind: Kind, what: str, count: int = 1) -> None:
        """Record `count` anomalies of this kind, with `what` as an example."""
        setattr(self, kind, getattr(self, kind) + count)
        if len(self.examples) < EXAMPLES_MAX:
            self.examples.append(f"{kind}: {what}")

    def add(self, other: Anomalies) -> None:
        """Add the counts and examples of `other`."""
        self.lost += other.lost
        self.duplicated += other.duplicated
        self.reordered += other.reordered
        self.examples += other.examples[: EXAMPLES_MAX - len(self.examples)]

    @classmethod
    def total(cls, verdicts: Iterable[Anomalies]) -> Anomalies:
        """Return the sum of `verdicts`."""
        total = cls()
        for verdict in verdicts:
            total.add(verdict)
        return total


class Acks:
    """The contents of a workload's acks, indexed by message number."""

    def __init__(self, workload: Workload, copies: int) -> None:
        """Each ack must report at least `copies` copies."""
        self.seqs = array("q")
        self.ns = array("q")
        self.epochs = array("q")
        self.verdict = Anomalies()
        self._workload, self._copies = workload, copies

    def add(self, acks: Sequence[Ack]) -> None:
        """Record the acks of the next messages, in submission order."""
        first = len(self.seqs)
        for ack, session, sender in zip(acks, *self._workload.addressing(first, first + len(acks)), strict=True):
            if ack.session != session or ack.sender != sender:
                self.verdict.found("lost", f"{session}: the ack names session {ack.session} and sender {ack.sender}")
            if ack.copies < self._copies:
                self.verdict.found("lost", f"{session} seq {ack.seq} was acked with {ack.copies} of {self._copies} copies")
        self.seqs.extend([ack.seq for ack in acks])
        self.ns.extend([ack.n for ack in acks])
        self.epochs.extend([ack.epoch for ack in acks])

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
        senders = sessions * len(workload.sender_names) + np.resize(workload.sender_order, len(seqs))

        def found(kind: Kind, numbers: Ints, what: str) -> None:
            if len(numbers):
                first = int(numbers[0])
                (session,), (sender,) = workload.addressing(first, first + 1)
                verdict.found(kind, f"{session} {sender}: seq {seqs[first]}, n {ns[first]} {what}", len(numbers))

        by_sender = np.argsort(senders, kind="stable")
        before = _before(seqs[by_sender], senders[by_sender])
        found("reordered", by_sender[seqs[by_sender] < before], "was acked with a lower seq than an earlier message")
        before = _before(ns[by_sender], senders[by_sender])
        # When a client has forgotten an idle sender, that sender gets a new id and its message numbers restart at 1.
        found("reordered", by_sender[(ns[by_sender] != before + 1) & (ns[by_sender] != 1)], "has an n that is out of sequence")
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
    """Consecutive messages of one session, as columns."""

    seqs: list[int]
    senders: list[str]
    ns: list[int]
    bodies: list[bytes]


def rows_of(messages: Sequence[Message]) -> MessageColumns:
    """Convert messages to columns."""
    return MessageColumns(
        [message.seq for message in messages],
        [message.sender for message in messages],
        [message.n for message in messages],
        [message.body for message in messages],
    )


class Ledger:
    """The expected contents of each session, ordered by acked seq. If there are no acks, submission order is used."""

    def __init__(self, workload: Workload, messages: int, acks: Acks | None = None) -> None:
        """Expect the workload's first `messages` messages. Without `acks`, they are expected in submission order, so they must
        all come from the same client and sender."""
        self.workload = workload
        sessions = np.resize(workload.order, messages)
        seqs = np.array(acks.seqs, np.int64) if acks is not None else np.arange(messages)
        self._numbers = np.lexsort((seqs, sessions))
        self._ends = np.searchsorted(sessions[self._numbers], np.arange(len(workload.names) + 1))
        self._acks = (seqs, np.array(acks.ns, np.int64)) if acks is not None else None

    def session(self, index: int) -> Expected:
        """Return the expected contents of the workload's session with this index."""
        numbers = self._numbers[self._ends[index] : self._ends[index + 1]]
        if self._acks is None:
            seqs = np.arange(1, len(numbers) + 1)
            return Expected(self.workload, index, numbers, seqs, seqs)
        seqs, ns = self._acks
        return Expected(self.workload, index, numbers, seqs[numbers], ns[numbers])


class Expected:
    """The expected rows of one session."""

    def __init__(self, workload: Workload, index: int, numbers: Ints, seqs: Ints, ns: Ints) -> None:
        self.name: str = workload.names[index]
        self.seqs = seqs
        self._workload = workload
        self._numbers = numbers
        self._ns = ns
        self._ready: MessageColumns | None = None

    def precompute(self) -> None:
        """Make the rows of a short session now, so that the `ReadChecker` objects of many readers can share them."""
        if len(self.seqs) <= limits.ROWS_READY_MAX:
            self._ready = self._make(0, len(self.seqs))

    def rows(self, first: int, last: int) -> MessageColumns:
        """Return the rows from offset `first` up to but excluding `last`."""
        if self._ready is None:
            return self._make(first, last)
        seqs, senders, ns, bodies = self._ready
        return MessageColumns(seqs[first:last], senders[first:last], ns[first:last], bodies[first:last])

    def _make(self, first: int, last: int) -> MessageColumns:
        numbers = self._numbers[first:last]
        senders = self._workload.senders(numbers)
        bodies = self._workload.bodies(numbers.tolist())
        return MessageColumns(self.seqs[first:last].tolist(), senders, self._ns[first:last].tolist(), bodies)


class ReadChecker:
    """Incrementally checks the messages that one reader receives against a session's expected rows."""

    def __init__(self, expected: Expected, verdict: Anomalies) -> None:
        self.at = 0  # offset of the next expected message
        self._expected, self._verdict = expected, verdict
        self._missing: set[int] = set()  # seqs that were skipped and have not arrived since

    def take(self, rows: MessageColumns) -> None:
        """Check the next messages. Readers get millions per second, so this must be fast: 0.2 µs per correct message."""
        if rows == self._expected.rows(self.at, self.at + len(rows.seqs)):
            self.at += len(rows.seqs)
            return
        for seq, *rest in zip(*rows, strict=True):
            self._take(seq, rest)

    @property
    def got(self) -> int:
        """The number of expected messages received so far."""
        return self.at - len(self._missing)

    def end(self) -> None:
        """Count all expected messages that were not received as lost."""
        expected = self._expected
        missing = sorted(self._missing) + expected.seqs[self.at :].tolist()
        if missing:
            self._verdict.found("lost", f"{expected.name} seq {missing[0]} cannot be read", len(missing))

    def _take(self, seq: int, rest: list[object]) -> None:
        expected, name = self._expected, self._expected.name
        while self.at < len(expected.seqs) and expected.seqs[self.at] < seq:
            self._missing.add(int(expected.seqs[self.at]))
            self.at += 1
        if self.at < len(expected.seqs) and expected.seqs[self.at] == seq:
            ((_, *wanted),) = zip(*expected.rows(self.at, self.at + 1), strict=True)
            if rest != wanted:
                self._verdict.found("lost", f"{name} seq {seq} differs from the acked message")
            self.at += 1
        elif seq in self._missing:
            self._missing.remove(seq)
            self._verdict.found("reordered", f"{name} seq {seq} comes after a higher one")
        else:
            self._verdict.found("duplicated", f"{name} seq {seq} is repeated or was never submitted")


class LogChecker:
    """Checks any log system's messages, which are read one at a time, with the sessions interleaved in any way."""

    def __init__(
        self, workload: Workload, positions: Sequence[int], *, counts_from_one: bool, rows_max: int = limits.ROWS_READY_MAX
    ) -> None:
        """`positions` are the acks of all the workload's messages, as `Acks.add_positions` takes them."""
        acks = Acks(workload, copies=0)
        acks.add_positions(positions)
        self._verdict = acks.check_order(counts_from_one=counts_from_one)
        ledger = Ledger(workload, workload.messages, acks)
        self._readings = {name: ReadChecker(ledger.session(k), self._verdict) for k, name in enumerate(workload.names)}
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
