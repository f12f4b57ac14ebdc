"""The event types and file format of a test run's history, as recorded by the participating processes.

This module uses only what a user of trilogue can observe. Times are one machine's CLOCK_MONOTONIC in ns, so they are comparable
across processes. A send is recorded before it happens and its outcome after it arrives, so the history never implies a false
order.

A message is identified by its *mark*: the first word of its body and the CRC of the whole body. The recorder keeps marks
unique, so a body that was corrupted in transit appears as a message that was never sent.

Each process incarnation ("life") writes one JSON Lines file, `NAME.LIFE.jsonl`:

    {"e": "handed", "mark", "session", "sender", "t"}      just before the message is enqueued
    {"e": "acked", "mark", "t", "seq", "sender_id", "n", "copies", "epoch", "duplicate"}
    {"e": "failed", "mark", "t", "error"}                  the client reported that the message is not stored
    {"e": "proof of loss", "mark", "t", "error"}           the client reported the loss of an acked message
    {"e": "saved", "upto"}                                 this incarnation's first `upto` messages are in the outbox file
    {"e": "flushed"}                                       every message that NAME ever enqueued is acked
    {"e": "reads", "reader", "session", "after", "t"}      a reader starts; "after": null means at the current head
    {"e": "read", "reader", "session", "t", "seq", "sender_id", "n", "mark"}
    {"e": "begins", "reader", "session", "first"}          the reader was notified of a trim up to `first`
    {"e": "read all", "reader", "session", "upto"}         the reader reached the reported end of the session
    {"e": "fault", "t", "what", "bound_s", "sessions"}     the sessions must recover within bound_s of t
"""

import json
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple
from zlib import crc32


def mark_of(body: bytes) -> str:
    """Return the mark that identifies the message with this body."""
    return f"{body.split(b' ', 1)[0].decode(errors='replace')}#{crc32(body):08x}"


class EnqueuedMessage(NamedTuple):
    """A message was about to be enqueued on a client. `outbox` identifies the client across restarts."""

    mark: str
    outbox: str
    session: str
    sender: str
    at_ns: int


class Acked(NamedTuple):
    """A client received an ack. `epoch` is the acking writer's epoch, and `by` is the client's incarnation."""

    mark: str
    at_ns: int
    seq: int
    sender_id: str
    n: int
    copies: int
    duplicate: bool = False
    epoch: int = 0
    by: str = ""


class Read(NamedTuple):
    """A message was delivered to a reader."""

    seq: int
    sender_id: str
    n: int
    mark: str
    at_ns: int


class Fault(NamedTuple):
    """A fault was injected or healed at `at_ns`. The sessions must accept messages again within `bound_s`."""

    at_ns: int
    what: str
    bound_s: float
    sessions: tuple[str, ...]


@dataclass(slots=True)
class Reading:
    """The messages that one reader received from one session, in delivery order."""

    reader: str
    session: str
    after: int | None
    began_ns: int = 0
    reads: list[Read] = field(default_factory=list)
    begins: set[int] = field(default_factory=set)  # The first available seqs that were reported to the reader.
    read_upto: int | None = None


@dataclass(slots=True)
class History:
    """All events of a test run. Each outbox's messages are listed in the order they were enqueued."""

    handed: list[EnqueuedMessage] = field(default_factory=list)
    acked: list[Acked] = field(default_factory=list)
    failed: dict[str, str] = field(default_factory=dict)
    proofs: dict[str, str] = field(default_factory=dict)
    saved: set[str] = field(default_factory=set)
    flushed: set[str] = field(default_factory=set)
    readings: list[Reading] = field(default_factory=list)
    faults: list[Fault] = field(default_factory=list)


def load(directory: Path) -> History:
    """Load the history from the files in `directory`."""
    history = History()
    files = sorted(directory.glob("*.jsonl"), key=lambda path: (_name(path), int(path.name.split(".")[-2])))
    for path in files:
        _Life(history, _name(path), path).load()
    return history


def _name(path: Path) -> str:
    return path.name.rsplit(".", 2)[0]


class _Life:
    """Parses the file of one process incarnation into the history."""

    def __init__(self, history: History, name: str, path: Path) -> None:
        self._history, self._name, self._path = history, name, path
        self._marks: list[str] = []
        self._readings: dict[tuple[str, str], Reading] = {}

    def load(self) -> None:
        whole, _, _cut_off = self._path.read_bytes().rpartition(b"\n")  # a killed process may leave half a line
        for number, line in enumerate(whole.splitlines(), 1):
            try:
                self._take(json.loads(line))
            except (ValueError, KeyError) as error:
                raise ValueError(f"{self._path}:{number}: {type(error).__name__}: {error}") from None

    def _take(self, event: dict[str, Any]) -> None:
        history = self._history
        match event["e"]:
            case "read":
                read = Read(event["seq"], event["sender_id"], event["n"], event["mark"], event["t"])
                self._readings[event["reader"], event["session"]].reads.append(read)
            case "handed":
                history.flushed.discard(self._name)
                self._marks.append(event["mark"])
                handed = EnqueuedMessage(event["mark"], self._name, event["session"], event["sender"], event["t"])
                history.handed.append(handed)
            case "acked":
                by = self._path.name.removesuffix(".jsonl")
                history.acked.append(Acked(
                    event["mark"], event["t"], event["seq"], event["sender_id"], event["n"], event["copies"],
                    event["duplicate"], event.get("epoch", 0), by,
                ))  # fmt: skip
            case "failed":
                history.failed[event["mark"]] = event["error"]
            case "proof of loss":
                history.proofs[event["mark"]] = event["error"]
            case "saved":
                history.saved.update(self._marks[: event["upto"]])
            case "flushed":
                history.saved.update(self._marks)
                history.flushed.add(self._name)
            case "reads":
                reading = Reading(event["reader"], event["session"], event["after"], event["t"])
                self._readings[event["reader"], event["session"]] = reading
                history.readings.append(reading)
            case "begins":
                self._readings[event["reader"], event["session"]].begins.add(event["first"])
            case "read all":
                self._readings[event["reader"], event["session"]].read_upto = event["upto"]
            case "fault":
                history.faults.append(Fault(event["t"], event["what"], event["bound_s"], tuple(event["sessions"])))
            case unknown:
                raise ValueError(f"an event of unknown kind {unknown!r}")
