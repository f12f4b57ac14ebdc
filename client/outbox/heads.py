"""The highest seq that a client has seen in each session. Acks and reads both update it. Pure."""

from collections import deque
from itertools import repeat
from typing import Final

from trilogue.actors.protocol.ids import RESERVED
from trilogue.actors.protocol.limits import HEADS_KEPT_MAX

DEFERRED_SESSIONS_MIN: Final = 256


class Heads:
    """A cache of the highest seq that this client has seen in each session, used to reject stale responses.

    The cache has two generations, which together hold at least the `sessions_max / 2` latest sessions. Adding many sessions
    to it misses the processor's caches, and most bulk writers never read. So large acks are only *deferred* until the next
    read, and the oldest are dropped once they list `sessions_max` sessions.
    """

    __slots__ = ("_deferred", "_deferred_sessions", "_older", "half", "recent")

    def __init__(self, sessions_max: int = HEADS_KEPT_MAX) -> None:
        self.recent: dict[str, int] = {}
        self._older: dict[str, int] = {}
        self._deferred: deque[dict[str, int]] = deque()
        self._deferred_sessions = 0
        self.half = max(sessions_max // 2, 1)

    def of(self, session: str) -> int:
        """Return the highest seq seen in the session, or 0 if it is not cached."""
        if self._deferred:
            self._catch_up()
        return max(self.recent.get(session, 0), self._older.get(session, 0))

    def of_all(self, sessions: list[str]) -> list[int]:
        """Return the highest seq seen in each session."""
        self._catch_up()
        recent = map(self.recent.get, sessions, repeat(0))
        return [*map(max, recent, map(self._older.get, sessions, repeat(0)))] if self._older else [*recent]

    def note(self, session: str, seq: int) -> None:
        """Remember that `seq` exists in `session`."""
        if seq > self.recent.get(session, 0):
            self.recent[session] = seq
            self.bound()

    def note_all(self, sessions: list[str], seqs: list[int]) -> None:
        """Like `note`, for each pair. A session's seqs must ascend."""
        if len(seqs) == 1:
            self.note(sessions[0], seqs[0])
            return
        heads = dict(zip(sessions, seqs, strict=True))
        if len(heads) < DEFERRED_SESSIONS_MIN:
            self._note_each(heads)
            return
        self._deferred.append(heads)
        self._deferred_sessions += len(heads)
        while self._deferred_sessions - len(self._deferred[0]) >= 2 * self.half:
            self._deferred_sessions -= len(self._deferred.popleft())

    def _catch_up(self) -> None:
        while self._deferred:
            self._note_each(self._deferred.popleft())
        self._deferred_sessions = 0

    def _note_each(self, heads: dict[str, int]) -> None:
        recent = self.recent
        for session, seq in heads.items():
            if seq > recent.get(session, 0):
                recent[session] = seq
        self.bound()

    def forget_internal(self) -> None:
        """Forget the internal sessions, because a division has renamed them."""
        for cache in (self.recent, self._older):
            for session in [session for session in cache if session.startswith(RESERVED)]:
                del cache[session]

    def bound(self) -> None:
        """Drop the older cache generation when `recent` is full."""
        if len(self.recent) > self.half:
            self._older = self.recent
            self.recent = {}
