"""What the holder of a token with rights may do, and how much of it. Pure.

The system's own token may do everything. Any other one names a *principal*, and has `Rights`. Rules:

1. Only what is named here is allowed: a new message is forbidden until somebody adds it.
2. Patterns are those of a shell (`room-*`). Reserved sessions are never written or trimmed, and read only by a pattern that
   begins with their prefix.
3. A request that names several sessions needs the right for all of them. Submitted runs are judged one by one.
4. A principal that has used more than its rates allow waits. Nothing is refused for that.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from typing import Any, Final

from trilogue.actors.protocol.errors import ProtocolError
from trilogue.actors.protocol.ids import RESERVED, SESSION_BYTES_MAX, sender_of
from trilogue.actors.protocol.limits import MIB, Limits
from trilogue.actors.protocol.vocabulary import Say

NEEDS_ALL: Final = "use the system's own token (DATA/token)"
TIME_END_US: Final = 253_402_300_800_000_000  # the year 10000, which readers could not show


@dataclass(frozen=True, slots=True)
class Rights:
    """The rights of the principal `name`: patterns of sessions to `read`, `write` and `trim`, and of the `senders` under which
    it writes (none: its own name). `watch` allows status, metrics and logs.

    The bounds hold in each actor, for all connections of this name together. A request counts once for each session or run that
    it names; bytes count in both directions. The token ends at the Unix time `expires_s` (0: never).
    """

    name: str
    read: Sequence[str] = ()
    write: Sequence[str] = ()
    trim: Sequence[str] = ()
    senders: Sequence[str] = ()
    watch: bool = False
    connections_max: int = 64
    subscriptions_max: int = 10_000
    requests_per_s: int = 5_000
    bytes_per_s: int = 16 * MIB
    expires_s: int = field(default=0, compare=False)

    def refusal(self, message: list[Any]) -> str:
        """Why this message is forbidden; empty if it is not. Runs are left to `write_refusal`. Raises `ProtocolError`."""
        match message:
            case [Say.SUBMIT | Say.GIVE_UP | Say.CREDIT | Say.UNSUBSCRIBE | Say.PING, *_] | [Say.WHERE, _]:
                return ""
            case [Say.HISTORY | Say.NEWEST, _, session, *_]:
                return self._refusal("read", self.read, [session])
            case [Say.HEADS, _, [*sessions]]:
                return self._refusal("read", self.read, sessions)
            case [Say.SUBSCRIBE, _, _, [*items], _, _] | [Say.RECORDS, _, _, _, [*items]]:
                return self._refusal("read", self.read, (_first_two(item)[0] for item in items))
            case [Say.TRIM, _, session, _]:
                return self._refusal("trim", self.trim, [session])
            case [Say.WRITE, _, [*runs]]:
                return next(filter(None, map(self.run_refusal, runs)), "")
            case [Say.HOLDERS, *_]:
                return "" if self.read else self._may_not("read", "--read")
            case [Say.SESSIONS, *_]:
                return "" if "*" in self.read else self._may_not("list all sessions", "--read '*'")
            case [Say.STATUS | Say.LOGS, *_]:
                return "" if self.watch else self._may_not("watch the system", "--watch")
        return f"the token of {self.name} may not do this: {NEEDS_ALL}"

    def run_refusal(self, run: Any) -> str:
        """As `write_refusal`, for a run, or a number that is given up. Raises `ProtocolError`."""
        session, sender_id = _first_two(run)
        if type(sender_id) is not str:
            raise ProtocolError("a sender's name has an unknown shape")
        times = run[3] if len(run) > 3 and type(run[3]) is list else ()
        if not all(type(time_us) is int and 0 <= time_us < TIME_END_US for time_us in times):
            raise ProtocolError("a message was sent at an impossible time")
        return self.write_refusal(session, sender_of(sender_id))

    def write_refusal(self, session: str, sender: str) -> str:
        """Why it may not write to this session under this name; empty if it may."""
        if refusal := self._refusal("write", self.write, [session]):
            return refusal
        is_own = any(fnmatchcase(sender, pattern) for pattern in self.senders) if self.senders else sender == self.name
        return "" if is_own else self._may_not(f"send as {sender[:SESSION_BYTES_MAX]!r}", "--sender")

    def _refusal(self, what: str, patterns: Sequence[str], sessions: Iterable[Any]) -> str:
        of_reserved = [pattern for pattern in patterns if pattern.startswith(RESERVED) and what == "read"]
        for session in sessions:
            if type(session) is not str or len(session) > SESSION_BYTES_MAX:
                raise ProtocolError("a session's name has an unknown shape")
            if not any(fnmatchcase(session, one) for one in (of_reserved if session.startswith(RESERVED) else patterns)):
                return self._may_not(f"{what} session {session!r}", f"--{what}")
        return ""

    def _may_not(self, what: str, option: str) -> str:
        return f"the token of {self.name} may not {what}: ask for one that may (`trilogue tokens new {option} …`)"


def _first_two(item: Any) -> tuple[Any, Any]:
    if type(item) is not list or len(item) < 2:
        raise ProtocolError("an item of a request has an unknown shape")
    return item[0], item[1]


def requests_in(message: list[Any]) -> int:
    """As how many requests a message counts."""
    return max(1, sum(len(item) for item in message if type(item) is list))


class Budget:
    """How long a principal must wait. Each rate has a time up to which it is used up (the generic cell rate algorithm)."""

    def __init__(self, limits: Limits) -> None:
        self._burst_s, self._time_share = limits.principal_burst_ms / 1000, limits.principal_time_percent / 100
        self._used_upto_s = [0.0, 0.0, 0.0]

    def spend(self, rights: Rights, now_s: float, *, requests: int = 0, size_bytes: int = 0, work_s: float = 0.0) -> None:
        """It has made these requests, these bytes came or went, and the actor has worked for it for so long."""
        costs_s = requests / rights.requests_per_s, size_bytes / rights.bytes_per_s, work_s / self._time_share
        self._used_upto_s = [max(upto_s, now_s) + cost_s for upto_s, cost_s in zip(self._used_upto_s, costs_s, strict=True)]

    def wait_s(self, now_s: float) -> float:
        """How long until its next message is taken; 0: now."""
        return max(0.0, self.owed_s(now_s) - self._burst_s)

    def owed_s(self, now_s: float) -> float:
        """How long until it is as if the principal had done nothing."""
        return max(0.0, max(self._used_upto_s) - now_s)
