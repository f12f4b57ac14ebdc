"""Paces the messages that a partition's handlers send, so that a wide fan-out does not delay other sessions' commits."""

from collections import deque
from collections.abc import Callable
from typing import Final

from trilogue.actors.protocol.errors import TrilogueError
from trilogue.actors.protocol.sequencing.conditional_writes import RunOutcome
from trilogue.durable.workers.rules.effects import SendEffect

NARROW_TARGETS_MAX: Final = 8  # The sends of a commit with at most this many targets never wait.
WIDE_SENDS_AT_ONCE_MAX: Final = 256

type OnWritten = Callable[[SendEffect, RunOutcome | TrilogueError], None]


class Sends:
    """Writes the sends of stored commits. Those of one commit leave in order. `write` writes a send at once."""

    def __init__(self, write: Callable[[SendEffect, OnWritten], None], on_written: OnWritten) -> None:
        self._write = write
        self._on_written = on_written
        self._waiting: deque[SendEffect] = deque()
        self._in_flight = 0  # Counts only the sends of wide commits.

    def post(self, send: SendEffect) -> None:
        """Write the send now, or once earlier ones are stored."""
        if send.handled.commit is None or len(send.handled.commit.sends) <= NARROW_TARGETS_MAX:
            self._write(send, self._on_written)
        elif self._in_flight < WIDE_SENDS_AT_ONCE_MAX:
            self._in_flight += 1
            self._write(send, self._wide_written)
        else:
            self._waiting.append(send)

    def clear(self) -> None:
        """Drop the sends that wait."""
        self._waiting.clear()

    def _wide_written(self, send: SendEffect, outcome: RunOutcome | TrilogueError) -> None:
        if self._waiting:
            self._write(self._waiting.popleft(), self._wide_written)
        else:
            self._in_flight -= 1
        self._on_written(send, outcome)
