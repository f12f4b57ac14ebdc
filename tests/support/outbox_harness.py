"""A harness for tests of the pure outbox: an open flow, a model of its log, and a model of the outbox file."""

import itertools
from typing import Any

from fake_session_actor import Cluster, FakeSessionActor
from trilogue import wire
from trilogue.actors.protocol.errors import TrilogueError
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.messages import Ack
from trilogue.client.outbox.durable import AttachmentRow, FileOutbox, OutboxCommit, OutboxContents, SavedBatch, SavedStreams
from trilogue.client.outbox.outbox import Outbox

LIMITS = Limits()
_ids = itertools.count(1)


def fresh_id() -> str:
    return f"{next(_ids):032x}"


class Caller:
    """A stand-in for the future that a caller awaits."""

    def __init__(self) -> None:
        self.outcome: Any = None

    def done(self) -> bool:
        return self.outcome is not None

    def set_result(self, result: Ack | None) -> None:
        assert not self.done(), "two outcomes for one message"
        self.outcome = result if result is not None else "done"

    def set_exception(self, exception: Exception) -> None:
        assert not self.done(), "two outcomes for one message"
        self.outcome = exception


class MemoryFile:
    """An outbox file without SQLite. A commit takes effect when the test calls `commit`."""

    def __init__(self) -> None:
        self.streams = SavedStreams()
        self.batches: dict[int, SavedBatch] = {}
        self.attachments: dict[int, AttachmentRow] = {}
        self.cursors: list[tuple[str, str, int]] = []
        self.in_flight: OutboxCommit | None = None

    def open(self, limits: Limits = LIMITS, *, log_is_lost: bool = False) -> FileOutbox:
        """Return the outbox of a new process."""
        self.in_flight = None
        self.outbox = FileOutbox(limits, fresh_id, lambda: None, self._start, lambda: None)
        batches, attachments = dict(sorted(self.batches.items())), [*self.attachments.values()]
        self.outbox.restore("a.db", OutboxContents(self.streams, batches, attachments, log_is_lost=log_is_lost))
        return self.outbox

    def copy(self) -> MemoryFile:
        copy = MemoryFile()
        copy.streams, copy.batches, copy.attachments = self.streams, dict(self.batches), dict(self.attachments)
        return copy

    def _start(self, commit: OutboxCommit) -> None:
        assert self.in_flight is None
        self.in_flight = commit

    def apply(self) -> None:
        """Write the commit in flight, without telling the outbox."""
        commit = self.in_flight
        assert commit is not None
        self.batches = {number: one for number, one in self.batches.items() if number not in commit.delete} | commit.batches
        self.attachments = {n: one for n, one in self.attachments.items() if n not in commit.detach}
        self.attachments |= {one.n: one for one in commit.attachments}
        self.streams = commit.streams or self.streams
        self.cursors += commit.cursors

    def commit(self, error: TrilogueError | None = None) -> None:
        """End the commit in flight."""
        if error is None:
            self.apply()
        self.in_flight = None
        self.outbox.committed(error)

    def commit_all(self) -> None:
        self.outbox.save()
        while self.in_flight is not None:
            self.commit()

    @property
    def bodies(self) -> list[bytes]:
        """The bodies in the file, without those that are given up."""
        batches = [self.batches[number] for number in sorted(self.batches)]
        return [row[7] for one in batches for row in one.messages.rows() if row[3] not in one.given_up]


class OutboxHarness:
    """An outbox and the open flow of its only partition. `sent` has all submissions, and `log` can respond to them."""

    def __init__(self, outbox: Outbox | None = None, limits: Limits = LIMITS, log: FakeSessionActor | None = None) -> None:
        self.outbox = outbox or Outbox(limits, fresh_id, lambda: None)
        self.outbox.route(partitions=1)
        self.flow = self.outbox.flow(0)
        self.flow.opened(0.0, 1)
        self.log = log or FakeSessionActor(Cluster())
        self.sent: list[wire.Submit] = []
        self._served = 0

    def post(self, *bodies: bytes, session: str = "red", sender: str = "ann", awaited: bool = False) -> list[Caller]:
        callers = [Caller() for _ in bodies]
        for body, caller in zip(bodies, callers, strict=True):
            self.outbox.enqueue(session, body, sender, caller, now_us=1, awaited=awaited)
        self.outbox.save()
        return callers

    def submitted(self, now: float = 0.0) -> list[list[bytes]]:
        """Take what can be submitted now, and return the bodies of each submission."""
        taken = [*iter(lambda: self.flow.take(now), None)]
        self.sent += taken
        return [submit.batch.bodies for submit in taken]

    def ack(self, index: int = -1, *, now: float = 0.0) -> None:
        """Let the log store one submission, and pass on its response."""
        response = self.log.response_to(self.sent[index])
        (self.flow.acked if isinstance(response, wire.Acked) else self.flow.refused)(now, response)

    def refuse(self, index: int, code: int, last_n: int = 0, *, now: float = 0.0) -> bool:
        return self.flow.refused(now, wire.Refused(self.sent[index].id, 1, code, "why", last_n))

    def serve(self) -> None:
        """Submit and respond, until nothing is left to submit."""
        while self.submitted() or self._served < len(self.sent):
            self._served += 1
            self.ack(self._served - 1)


def seqs(callers: list[Caller]) -> list[Any]:
    """Return each caller's seq, the class of its error, or None."""
    return [one.outcome and (one.outcome.seq if isinstance(one.outcome, Ack) else type(one.outcome)) for one in callers]
