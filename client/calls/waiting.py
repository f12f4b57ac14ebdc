"""What a client learns about a call beside its wait: a `Stall`, or a result that comes before the call's seq is known. Pure.

- If a worker has declared a call's class on a connection, it gets the result there without an AWAIT (``result_waiters``).
- Such a result can overtake the worker, which learns a call's seq only once all sends of its commit are stored.
- A `Listening` is taken before the call is written. It is void once the connection has changed or results were dropped, and the
  worker must then ask with AWAIT.
"""

from collections.abc import Callable
from typing import Final, NamedTuple

from trilogue.actors.protocol.errors import CallStalled
from trilogue.actors.protocol.format.handler_sessions import Stall

RESULT_OVERHEAD_BYTES: Final = 300
type Watcher = Callable[[tuple[str, int], Stall | None], None]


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


def stalled_error(session: str, seq: int, stall: Stall) -> CallStalled:
    where = "it" if stall.session in ("", session) else f"a call to {stall.session!r}, which it awaits,"
    error = ": ".join(filter(None, (stall.type_name, " ".join(stall.message.split())))) or "an error"
    what = "waits for its running steps" if stall.may_end else "has done work, and is retried or parked"
    text = f"call {seq} to {session!r} is not over: {where} {what} after {error}"
    advice = "Do not make a new call, but ask for this one's result later. See `trilogue handlers status`"
    return CallStalled(f"{text}. {advice}", seq, stall.type_name, stall.message)


class StallWatchers:
    def __init__(self) -> None:
        self._by_call: dict[tuple[str, int], list[Watcher]] = {}

    def add(self, call: tuple[str, int], watcher: Watcher) -> None:
        self._by_call.setdefault(call, []).append(watcher)

    def remove(self, call: tuple[str, int], watcher: Watcher) -> None:
        if len(watchers := self._by_call.pop(call)) > 1:
            watchers.remove(watcher)
            self._by_call[call] = watchers

    def tell(self, call: tuple[str, int], stall: Stall | None) -> None:
        for watcher in self._by_call.get(call, ()):
            watcher(call, stall)
