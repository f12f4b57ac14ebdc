"""Shares a worker's event loop between its partitions' queued calls and everything else.

It also paces the messages that handlers send, so that a wide fan-out does not delay other sessions' commits.
"""

import asyncio
from collections import OrderedDict, deque
from collections.abc import Callable, Hashable
from typing import Final

from trilogue.actors.protocol.errors import TrilogueError
from trilogue.actors.protocol.sequencing.conditional_writes import RunOutcome
from trilogue.durable.workers.rules.effects import SendEffect

TASKS_PER_TURN_MIN: Final = 16  # With fewer, the cost of writing each turn's commits dominates.
TASKS_PER_TURN_MAX: Final = 64
SHARED_S: Final = 5.0
SHARED_TURN_MS: Final = 2
BRIEF_COMMIT_BYTES_MAX: Final = 16_384
NARROW_TARGETS_MAX: Final = 8  # The sends of a commit with at most this many targets never wait.
WIDE_SENDS_AT_ONCE_MAX: Final = 256

type OnWritten = Callable[[SendEffect, RunOutcome | TrilogueError], None]


class PartitionTurns:
    """Gives the partitions turns in rotation, one per loop iteration, so that the loop reads its sockets often.

    A turn lasts `turn_s` while the worker serves one source (``scheduler``). Once it has served another, turns last
    `SHARED_TURN_MS` for the next `SHARED_S`. Short turns cost throughput, because each writes its own commits.
    """

    def __init__(self, turn_s: float) -> None:
        self.turn_s = self._long_turn_s = turn_s
        self._short_turn_s = min(turn_s, SHARED_TURN_MS / 1000)
        self._loop = asyncio.get_running_loop()
        self._waiting: OrderedDict[Callable[[], None], None] = OrderedDict()
        self._is_scheduled = False
        self._end_s = 0.0
        self._tasks = 0  # Started in this turn.
        self._tasks_max = TASKS_PER_TURN_MAX
        self._last_source: Hashable = None
        self._shared_until_s = 0.0

    def request(self, work: Callable[[], None]) -> None:
        """Call `work` once, in its turn. It must return soon after `is_over` becomes true."""
        self._waiting[work] = None
        if not self._is_scheduled:
            self._is_scheduled = True
            self._loop.call_soon(self._run)

    @property
    def is_over(self) -> bool:
        return self._loop.time() > self._end_s or self._tasks >= self._tasks_max

    def task_started(self) -> None:
        """Count a call that was started in a task, and will therefore use its time after this turn."""
        self._tasks += 1

    def is_shared(self, source: Hashable) -> bool:
        """Note a call for `source`, and return whether turns are short."""
        if source != self._last_source:
            if self._last_source is not None:
                self.turn_s, self._shared_until_s = self._short_turn_s, self._loop.time() + SHARED_S
            self._last_source = source
        elif self._shared_until_s and self._loop.time() > self._shared_until_s:
            self.turn_s, self._shared_until_s = self._long_turn_s, 0.0
        return self._shared_until_s > 0

    @property
    def is_free(self) -> bool:
        return not self._waiting

    def _run(self) -> None:
        self._tasks, self._end_s = 0, self._loop.time() + self.turn_s
        while self._waiting:
            work, _ = self._waiting.popitem(last=False)
            work()
            if self.is_over:
                break
        if self._tasks:
            self._loop.call_soon(self._tasks_ran, self._tasks, self._loop.time())
        self._is_scheduled = bool(self._waiting)
        if self._is_scheduled:
            self._loop.call_soon(self._run)

    def _tasks_ran(self, count: int, started_s: float) -> None:
        """Start only as many tasks in a turn as can take their first steps in the time of a turn."""
        fitting = count * self.turn_s / max(self._loop.time() - started_s, 1e-6)
        self._tasks_max = max(TASKS_PER_TURN_MIN, min(int(fitting), 2 * self._tasks_max, TASKS_PER_TURN_MAX))


class Sends:
    """Writes the sends of stored commits. Those of one commit leave in order. `write` writes a send at once."""

    def __init__(self, write: Callable[[SendEffect, OnWritten], None], on_written: OnWritten) -> None:
        self._write = write
        self._on_written = on_written
        self._waiting: deque[SendEffect] = deque()
        self._in_flight = 0  # Counts only the sends of wide commits.

    def post(self, send: SendEffect) -> None:
        if send.handled.commit is None or len(send.handled.commit.sends) <= NARROW_TARGETS_MAX:
            self._write(send, self._on_written)
        elif self._in_flight < WIDE_SENDS_AT_ONCE_MAX:
            self._in_flight += 1
            self._write(send, self._wide_written)
        else:
            self._waiting.append(send)

    def clear(self) -> None:
        self._waiting.clear()

    def _wide_written(self, send: SendEffect, outcome: RunOutcome | TrilogueError) -> None:
        if self._waiting:
            self._write(self._waiting.popleft(), self._wide_written)
        else:
            self._in_flight -= 1
        self._on_written(send, outcome)
