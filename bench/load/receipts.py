"""Records one workload's sent messages and their acks, and compares them with the messages read back from the log system.

- A message is *lost* if it is not read back with its body at the acked position. It also counts as lost if it was acked with
  too few copies, or is missing from a read of recent messages.
- A message is *duplicated* if it is read back twice, or is read back although it was never sent.
- Messages are *reordered* if their order or their positions in a session do not follow the order of sending.
"""

from __future__ import annotations

from array import array
from collections.abc import Sequence

from trilogue.bench.load.checker import Anomalies
from trilogue.bench.load.endpoint import TOO_FEW_COPIES
from trilogue.bench.load.workload import Noise


class Receipts:
    """A record of the sent messages and their acked positions. Each body starts with the message's number, in send order."""

    def __init__(self, noise: Noise, *, counts_from_one: bool) -> None:
        self.sessions: list[str] = []  # each message's session, by message number
        self.positions = array("q")  # each message's acked position, by message number; the sender fills it in
        self._noise, self._counts_from_one = noise, counts_from_one
        self._verdict = Anomalies()
        self._seen = bytearray()
        self._last_read: dict[str, tuple[int, int]] = {}

    def issue(self, session: str) -> tuple[int, bytes]:
        """Return the number and the body of the next message."""
        number = len(self.sessions)
        self.sessions.append(session)
        self.positions.append(TOO_FEW_COPIES)
        return number, self._noise((number,))[0]

    def issue_many(self, sessions: Sequence[str]) -> list[tuple[str, int, bytes]]:
        """Create one message for each item of `sessions`, and return their (session, number, body) tuples."""
        numbers = range(len(self.sessions), len(self.sessions) + len(sessions))
        self.sessions += sessions
        self.positions.extend([TOO_FEW_COPIES] * len(sessions))
        return list(zip(sessions, numbers, self._noise(numbers), strict=True))

    def check_recent(self, session: str, expected: list[bytes], returned: list[bytes]) -> None:
        """Check a read of a session's last messages. `returned` has the bodies read, and `expected` has the acked bodies."""
        if returned != expected:
            self._verdict.found("lost", f"{session}: a read of the last {len(expected)} messages returned something else")

    def check_stored(self, session: str, position: int, body: bytes) -> None:
        """Check the next message that is read back from `session`. Call this only after the last ack."""
        if not self._seen:
            self._seen = bytearray(len(self.sessions))
        number = int.from_bytes(body[:8], "little")
        last_number, last_position = self._last_read.get(session, (-1, 0))
        if number >= len(self.sessions) or self.sessions[number] != session or self._noise((number,))[0] != body:
            self._verdict.found("duplicated", f"{session} has a message at {position} that was not sent to it")
            return
        self._last_read[session] = number, position
        if self._seen[number]:
            self._verdict.found("duplicated", f"{session} has message {number} again at {position}")
            return
        self._seen[number] = 1
        if self.positions[number] == TOO_FEW_COPIES:
            self._verdict.found("lost", f"{session}: message {number} was acked with too few copies")
        elif self.positions[number] != position:
            self._verdict.found("lost", f"{session}: message {number} was acked at {self.positions[number]}, not {position}")
        if number < last_number or position <= last_position or (self._counts_from_one and position != last_position + 1):
            self._verdict.found("reordered", f"{session}: message {number} at {position} follows position {last_position}")

    def verdict(self) -> Anomalies:
        """Return all findings. Every message that has not been read back counts as lost."""
        verdict = Anomalies()
        verdict.add(self._verdict)
        if missing := len(self.sessions) - self._seen.count(1):
            first = max(0, self._seen.find(0))
            verdict.found("lost", f"{self.sessions[first]}: message {first} was not read back", missing)
        return verdict
