"""Keeps the results that arrive before a worker knows the seqs of its calls. Pure.

- If a worker has declared a call's class on a connection, it gets the result there without an AWAIT (``result_waiters``).
- Such a result can overtake the worker, which learns a call's seq only once all sends of its commit are stored.
- A `Listening` is taken before the call is written. It is void once the connection has changed or results were dropped, and the
  worker must then ask with AWAIT.
"""

from typing import Final, NamedTuple

RESULT_OVERHEAD_BYTES: Final = 300


class Listening(NamedTuple):
    """Shows on which connection, and since when, a call's result cannot have been missed."""

    connection: object
    generation: int


class EarlyResults:
    """The results that no caller has waited for. Those of abandoned calls stay until all are dropped."""

    def __init__(self, bytes_max: int) -> None:
        self.generation = 0
        self._bytes_max = bytes_max
        self._outcomes: dict[tuple[str, int], bytes | None] = {}
        self._size_bytes = 0

    def add(self, session: str, seq: int, outcome: bytes | None) -> None:
        self._outcomes[session, seq] = outcome
        self._size_bytes += RESULT_OVERHEAD_BYTES + len(outcome or b"")
        if self._size_bytes > self._bytes_max:
            self.clear()

    def take(self, session: str, seq: int) -> bytes | None:
        """Remove and return a call's outcome. Return b"" if it has not arrived, and None if the call has no result."""
        if (outcome := self._outcomes.pop((session, seq), b"")) != b"":
            self._size_bytes -= RESULT_OVERHEAD_BYTES + len(outcome or b"")
        return outcome

    def clear(self) -> None:
        self.generation += 1
        self._outcomes.clear()
        self._size_bytes = 0
