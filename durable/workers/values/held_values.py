"""The large bodies and outcomes of read-only calls that a worker holds while they are moved (``calls.transfers``). Pure. Rules:

1. A value is found only with its actor's session and its token.
2. A pool admits a new value only while it holds less than `held_pool_bytes`. Bodies and outcomes have separate pools, so that a
   call never waits for itself. The outcomes of restricted callers have a third pool, and such callers cannot send a large body.
3. A value that is not used for `IDLE_TICKS_MAX` ticks is dropped, unless its call is running. Ticks are counted instead of
   seconds, so that nothing expires because the worker was blocked.
"""

from dataclasses import dataclass
from enum import Enum, auto
from typing import Final

from trilogue.client.calls.transfers import BUSY, DROP, GET, LOST, PIECE_BYTES_MAX, PUT, TransferStep, held_outcome
from trilogue.commits.calls.outcomes import VALUE
from trilogue.values.value_format import VALUE_BYTES_MAX

IDLE_TICKS_MAX: Final = 10


class _ValuePool(Enum):
    BODIES = auto()
    OUTCOMES = auto()
    RESTRICTED_OUTCOMES = auto()


@dataclass(slots=True)
class _HeldValue:
    pool: _ValuePool
    data: bytes | bytearray
    method: str = ""  # Identifies the class and the method that have returned an outcome.
    idle_ticks: int = 0
    is_running: bool = False


class HeldValues:
    """The held values of one partition."""

    def __init__(self, pool_bytes: int) -> None:
        self._pool_bytes = pool_bytes
        self.values: dict[tuple[str, bytes], _HeldValue] = {}

    def respond(self, session: str, step: TransferStep, is_restricted: bool) -> bytes:
        """Return the response to a PUT, a GET or a DROP."""
        key = session, step.token
        if step.action == PUT and not step.piece and not is_restricted and 0 < step.size_bytes <= 2 * VALUE_BYTES_MAX:
            if self._is_full(_ValuePool.BODIES):
                return BUSY
            self.values.setdefault(key, _HeldValue(_ValuePool.BODIES, bytearray(step.size_bytes)))
        if (held := self.values.get(key)) is None or step.offset < 0 or step.size_bytes < 0:
            return LOST
        held.idle_ticks = 0
        if step.action == GET:
            return VALUE + memoryview(held.data)[step.offset : step.offset + min(step.size_bytes, PIECE_BYTES_MAX)]
        if step.action == DROP and not held.is_running:
            del self.values[key]
        elif step.action == PUT and isinstance(held.data, bytearray) and step.offset + len(step.piece) <= len(held.data):
            held.data[step.offset : step.offset + len(step.piece)] = step.piece
        else:
            return LOST
        return VALUE

    def begin_call(self, session: str, token: bytes) -> bytes | None:
        """Return the body for a RUN, or None if it is lost. It counts towards its pool until `end_call`."""
        held = self.values.get((session, token))
        if held is None or held.pool is not _ValuePool.BODIES or held.is_running:
            return None
        held.is_running = True
        held.data = bytes(held.data)
        return held.data

    def end_call(self, session: str, token: bytes) -> None:
        """Drop the body of a call that has ended."""
        del self.values[session, token]

    def is_crowded_by(self, method: str, is_restricted: bool) -> bool:
        """Return whether a call would probably run in vain, because its method has outcomes in a full pool."""
        pool = _pool_of(is_restricted)
        return self._is_full(pool) and any(one.pool is pool and one.method == method for one in self.values.values())

    def hold(self, session: str, token: bytes, method: str, outcome: bytes, is_restricted: bool) -> bytes:
        """Hold an outcome if there is room, and return the response to its call."""
        if self._is_full(pool := _pool_of(is_restricted)):
            return BUSY
        self.values[session, token] = _HeldValue(pool, outcome, method)
        return held_outcome(token, len(outcome))

    def tick(self) -> None:
        """Apply rule 3. Call this every `held_tick_ms` while there are values."""
        for key, held in [*self.values.items()]:
            held.idle_ticks += 1
            if held.idle_ticks > IDLE_TICKS_MAX and not held.is_running:
                del self.values[key]

    def _is_full(self, pool: _ValuePool) -> bool:
        return sum(len(one.data) for one in self.values.values() if one.pool is pool) >= self._pool_bytes


def _pool_of(is_restricted: bool) -> _ValuePool:
    return _ValuePool.RESTRICTED_OUTCOMES if is_restricted else _ValuePool.OUTCOMES
