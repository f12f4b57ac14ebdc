"""The highest seq that a client has seen in each session. Acks and reads both update it. Pure."""

from itertools import repeat

from trilogue.actors.protocol.ids import RESERVED
from trilogue.actors.protocol.limits import HEADS_KEPT_MAX


class Heads:
    """A cache of the highest seq that this client has seen in each session, used to reject stale responses.

    The cache has two generations, which together hold at least the `sessions_max / 2` latest sessions.
    """

    __slots__ = ("_older", "half", "recent")

    def __init__(self, sessions_max: int = HEADS_KEPT_MAX) -> None:
        self.recent: dict[str, int] = {}
        self._older: dict[str, int] = {}
        self.half = max(sessions_max // 2, 1)

    def of(self, session: str) -> int:
        """Return the highest seq seen in the session, or 0 if it is not cached."""
        return max(self.recent.get(session, 0), self._older.get(session, 0))

    def of_all(self, sessions: list[str]) -> list[int]:
        """Return the highest seq seen in each session."""
        recent = map(self.recent.get, sessions, repeat(0))
        return [*map(max, recent, map(self._older.get, sessions, repeat(0)))] if self._older else [*recent]

    def note(self, session: str, seq: int) -> None:
        """Remember that `seq` exists in `session`."""
        if seq > self.recent.get(session, 0):
            self.recent[session] = seq
            self.bound()

    def note_all(self, sessions: list[str], seqs: list[int]) -> None:
        """Like `note`, for each pair."""
        recent = self.recent
        for session, seq in dict(zip(sessions, seqs, strict=True)).items():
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
