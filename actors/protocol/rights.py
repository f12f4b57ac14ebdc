"""What the holder of a token with rights may do, and how much of it. Pure.

The system's own token may do everything. Any other one names a *principal*, and has `Rights`. Rules:

1. Only what is named here is allowed: a new message is forbidden until somebody adds it.
2. Patterns are those of a shell (`room-*`). Reserved sessions are never written or trimmed, and read only by a pattern that
   begins with their prefix. A member's read positions belong to whoever may send under its name, whatever the patterns say.
   Closing or deleting a session needs the right to trim it, and so does editing a message of another sender.
3. A request that names several sessions needs the right for all of them. Submitted runs are judged one by one.
4. A principal that has used more than its rates allow waits. Nothing is refused for that.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from fnmatch import translate
from functools import lru_cache
from typing import Any, Final

from trilogue.actors.protocol.errors import ProtocolError
from trilogue.actors.protocol.ids import HIDDEN, POSITIONS, RESERVED, SESSION_BYTES_MAX, sender_of
from trilogue.actors.protocol.limits import DEFAULT_LIMITS, MIB, TIME_END_US, Limits
from trilogue.actors.protocol.relays import DELETE, LOOK, REPLACE, Relay, relay_of
from trilogue.actors.protocol.vocabulary import Say

NEEDS_ALL: Final = "use the system's own token (DATA/token)"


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
            case [Say.HISTORY | Say.NEWEST, _, session, *_] | [Say.EDITS, _, _, _, session, _, None]:
                return self._refusal("read", [session])
            case [Say.HEADS, _, [*sessions]]:
                return self._refusal("read", sessions)
            case [Say.SUBSCRIBE, _, _, [*items], _, _] | [Say.RECORDS, _, _, _, [*items]]:
                return self._refusal("read", (_first_two(item)[0] for item in items))
            case [Say.TRIM, _, session, _]:
                return self._refusal("trim", [session])
            case [Say.WRITE, _, [*runs]]:
                return next(filter(None, map(self.run_refusal, runs)), "")
            case [Say.RELAY, _, item]:
                relay = relay_of(item, DEFAULT_LIMITS)
                return self.relay_refusal(relay, sender_of(relay.sender_id))
            case [Say.HOLDERS, *_]:
                return "" if self.read else self._may_not("read", "--read")
            case [Say.SESSIONS, *_] | [Say.EDITS, _, _, _, _, _, int()]:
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
        return self._refusal("write", [session]) or self._sender_refusal(sender)

    def relay_refusal(self, relay: Relay, sender: str) -> str:
        """Why it may not relay this; empty if it may. Whose message it replaces is for the SessionActor to find out."""
        session = relay.session
        if relay.action == LOOK:
            return self._refusal("read", [session])
        if relay.action == DELETE or (relay.action == REPLACE and relay.of_anyone):
            return self._refusal("trim", [session]) or self._sender_refusal(sender)
        return self.write_refusal(session, sender) or (self._refusal("trim", [session]) if relay.closes else "")

    def may(self, what: str) -> Callable[[str], object]:
        """A function that says whether it may "read", "write" or "trim" a session."""
        patterns = (*getattr(self, what),)
        matches = _matcher(patterns)

        def is_allowed(session: str) -> object:
            if not session.startswith(HIDDEN):
                return matches(session)
            if session.startswith(POSITIONS):
                return not self._sender_refusal(session.removeprefix(POSITIONS))
            return what == "read" and _matcher(tuple(one for one in patterns if one.startswith(RESERVED)))(session)

        return is_allowed

    def _sender_refusal(self, sender: str) -> str:
        is_own = _matcher((*self.senders,))(sender) if self.senders else sender == self.name
        return "" if is_own else self._may_not(f"send as {sender[:SESSION_BYTES_MAX]!r}", "--sender")

    def _refusal(self, what: str, sessions: Iterable[Any]) -> str:
        is_allowed = self.may(what)
        for session in sessions:
            if type(session) is not str or len(session) > SESSION_BYTES_MAX:
                raise ProtocolError("a session's name has an unknown shape")
            if not is_allowed(session):
                return self._may_not(f"{what} session {session!r}", f"--{what}")
        return ""

    def _may_not(self, what: str, option: str) -> str:
        return f"the token of {self.name} may not {what}: ask for one that may (`trilogue tokens new {option} …`)"


@lru_cache(maxsize=DEFAULT_LIMITS.http_tokens_kept_max)
def _matcher(patterns: tuple[str, ...]) -> Callable[[str], object]:
    return re.compile("|".join(map(translate, patterns)) or "(?!)").match


def _first_two(item: Any) -> tuple[Any, Any]:
    if type(item) is not list or len(item) < 2:
        raise ProtocolError("an item of a request has an unknown shape")
    return item[0], item[1]


def requests_in(message: list[Any]) -> int:
    """As how many requests a message counts."""
    return max(1, sum(len(item) for item in message if type(item) is list))


class Budget:
    """How long a principal must wait. Each rate has a time up to which it is used up (the generic cell rate algorithm)."""

    def __init__(self, limits: Limits, burst_ms: int = 0) -> None:
        self._burst_s, self._time_share = (burst_ms or limits.principal_burst_ms) / 1000, limits.principal_time_percent / 100
        self._used_upto_s = [0.0, 0.0, 0.0]

    def spend(self, rights: Rights, now_s: float, *, requests: int = 0, size_bytes: int = 0, work_s: float = 0.0) -> None:
        """It has made these requests, these bytes came or went, and the actor has worked for it for so long."""
        used_s = self._used_upto_s
        if requests:
            used_s[0] = max(used_s[0], now_s) + requests / rights.requests_per_s
        if size_bytes:
            used_s[1] = max(used_s[1], now_s) + size_bytes / rights.bytes_per_s
        if work_s:
            used_s[2] = max(used_s[2], now_s) + work_s / self._time_share

    def wait_s(self, now_s: float) -> float:
        """How long until its next message is taken; 0: now."""
        return max(0.0, self.owed_s(now_s) - self._burst_s)

    def owed_s(self, now_s: float) -> float:
        """How long until it is as if the principal had done nothing."""
        return max(0.0, max(self._used_upto_s) - now_s)
