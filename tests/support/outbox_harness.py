"""A harness for outbox tests: one open `PartitionFlow` with an outbox and waiting callers.

It exposes the runs that would be submitted, and simulates the SessionActor's responses.
"""

import itertools
from typing import Any

from fake_session_actor import single_runs
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.messages import Ack
from trilogue.client.outbox.durable import FileOutbox, OutboxCommit, OutboxContents
from trilogue.client.outbox.outbox import Outbox
from trilogue.client.outbox.session_queue import Numbering, SessionQueue

LIMITS = Limits()
FIRST_ID = f"{1:032x}"


class Caller:
    """A stand-in for the future that a caller awaits."""

    def __init__(self) -> None:
        self.outcome: Any = None

    def done(self) -> bool:
        return self.outcome is not None

    def set_result(self, result: Ack | None) -> None:
        self.outcome = result if result is not None else "done"

    def set_exception(self, exception: Exception) -> None:
        self.outcome = exception


def file_outbox(limits: Limits = LIMITS, stored: OutboxContents | None = None) -> tuple[FileOutbox, list[OutboxCommit]]:
    """Return a `FileOutbox` without a real file, and the list that collects its requested commits in order."""
    commits: list[OutboxCommit] = []
    ids = itertools.count(1)
    outbox = FileOutbox(limits, lambda: f"{next(ids):032x}", lambda: None, commits.append, lambda: None)
    outbox.restore("a.db", stored or OutboxContents("a" * 32, [], []))
    return outbox, commits


class OutboxHarness:
    """An outbox and the open `PartitionFlow` of its only partition."""

    def __init__(self, outbox: Outbox | None = None, limits: Limits = LIMITS) -> None:
        ids = itertools.count(1)
        self.outbox = outbox or Outbox(limits, lambda: f"{next(ids):032x}", lambda: None)
        self.outbox.route(partitions=1)
        self.flow = self.outbox.flow(0)
        self.flow.opened(0.0, 1)

    def post(self, *bodies: bytes, session: str = "red", sender: str = "ann") -> list[Caller]:
        callers = [Caller() for _ in bodies]
        for body, caller in zip(bodies, callers, strict=True):
            self.outbox.enqueue(session, body, sender, caller, now_us=1)
        self.outbox.save()
        return callers

    def submitted(self, now: float = 0.0) -> list[tuple[str, int, list[bytes]]]:
        """Return the items that would be sent now: (sender_id, first_n, bodies) or ("give up", n, [])."""
        found: list[tuple[str, int, list[bytes]]] = []
        while (taken := self.flow.take(now)) is not None:
            runs, given_up = taken
            found += [(run[1], run[2], run[4]) for run in single_runs(runs)]
            found += [("give up", n, []) for _, _, n in given_up]
        return found

    def ack(self, first_n: int, count: int, first_seq: int, *, sender: str = "ann", epoch: int = 1, now: float = 0.0) -> None:
        sender_id = self.outbox.numberings["red", sender].sender_id
        self.flow.acked(now, epoch, 3, [["red", sender_id, first_n, count, first_seq, False]])

    def refuse(self, first_n: int, count: int, code: int, expected_n: int = 0, *, now: float = 0.0) -> bool:
        refusal = ["red", self.numbering.sender_id, first_n, count, code, "why", expected_n]
        return self.flow.refused(now, 1, [refusal])

    @property
    def queue(self) -> SessionQueue:
        return self.outbox.queues["red"]

    @property
    def numbering(self) -> Numbering:
        return self.outbox.numberings["red", "ann"]


def seqs(callers: list[Caller]) -> list[Any]:
    return [caller.outcome.seq if isinstance(caller.outcome, Ack) else caller.outcome for caller in callers]
