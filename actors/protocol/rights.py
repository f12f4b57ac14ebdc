"""Authorization and rate limits for tokens with restricted rights. Pure.

The system's own token may do everything. Any other token names a *principal* and carries `Rights`.

- Each type of message declares the `wire.Right` that it needs, and is forbidden to every principal if it declares none.
- Patterns are shell globs (`room-*`). A principal can never write or trim `$trilogue/` sessions. ``stored_kinds`` says who may
  read each kind. Patterns do not apply to a user's read positions: any token that may send under the user's name can access
  them. The right to trim is also needed to close or delete a session, and to edit another sender's message.
  ``restricted_calls`` has further rules for the sessions of durable actors.
- A request that names several sessions needs the right for all of them. Submitted runs are checked individually. If a request
  has a pattern, that pattern matches only the sessions that the principal may read.
- The right to read or to write a durable actor's session allows read-only calls, and shows the principal's own calls
  (``session.call_results``). Only the right to read shows those of others.
- A principal that exceeds its rates is delayed, not refused.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from msgspec import structs

from trilogue import wire
from trilogue.actors.protocol import ids
from trilogue.actors.protocol.errors import ProtocolError
from trilogue.actors.protocol.format import handler_sessions
from trilogue.actors.protocol.format.handler_sessions import COMMITS, described_by, plain_name, values_of, values_of_class
from trilogue.actors.protocol.format.stored_kinds import ReadBy, stored_kind_of
from trilogue.actors.protocol.ids import RESERVED, SESSION_BYTES_MAX
from trilogue.actors.protocol.limits import DEFAULT_LIMITS, MIB, TIME_END_US, Limits
from trilogue.actors.protocol.name_filter import matcher
from trilogue.actors.protocol.plain_numbers import make_fields_plain
from trilogue.actors.protocol.sequencing.mutations import DELETE, LOOK, REPLACE, Mutation, mutation_of
from trilogue.actors.protocol.sequencing.sequencer_events import WRITTEN_TIMES

NEEDS_ALL: Final = "use the system's own token (DATA/token)"
CALL: Final = "call"
"""The right that both "read" and "write" include."""


@dataclass(frozen=True, slots=True)
class Rights:
    """The rights of the principal `name`.

    `read`, `write` and `trim` list the sessions in which each operation is allowed, and `senders` the names under which the
    principal may write (by default its own). `new_token` takes exact names or a `Prefix` there; tokens have globs.
    `watch` grants access to status, metrics and logs.

    Each actor enforces the rate limits separately, across all connections of this principal. For the request rate, a request
    counts once for each session or run that it names. The byte rate covers both directions. The token expires at the Unix time
    `expires_s`, or never if that is 0.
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

    def __post_init__(self) -> None:
        make_fields_plain(self)

    def refusal(self, message: wire.Message) -> str:
        """Return why a message is forbidden, or "" if it is allowed. Raises `ProtocolError`."""
        match message.right, message:
            case wire.Right.NONE, _:
                return ""
            case wire.Right.READ | wire.Right.TRIM | wire.Right.CALL as right, _:
                return self._refusal(right.name.lower(), message.named_sessions())
            case wire.Right.WRITE_RUNS, wire.Write(runs):
                return next(filter(None, map(self.run_refusal, runs)), "")
            case wire.Right.MUTATE, wire.Relay(item):
                mutation = mutation_of(item, DEFAULT_LIMITS)
                return self.relay_refusal(mutation, ids.sender_of(mutation.sender_id))
            case wire.Right.READ_SOME, _:
                return "" if self.read else self._may_not("read", "--read")
            case wire.Right.READ_ALL, _:
                return "" if "*" in self.read else self._may_not("list all sessions", "--read-prefix ''")
            case wire.Right.WATCH, _:
                return "" if self.watch else self._may_not("watch the system", "--watch")
        return f"the token of {self.name} may not do this: {NEEDS_ALL}"

    def run_refusal(self, run: Any) -> str:
        """Return why a written run is forbidden, or "". Raises `ProtocolError`."""
        if type(run) is not list or [*map(type, run[:2])] != [str, str]:
            raise ProtocolError("a run has an unknown shape")
        session, sender_id, *_ = run
        has_times = len(run) > WRITTEN_TIMES and type(run[WRITTEN_TIMES]) is list
        check_times(run[WRITTEN_TIMES] if has_times else ())
        if ids.is_handler_id(sender_id):
            return f"the token of {self.name} may not send as a handler: {NEEDS_ALL}"
        if ids.is_imported_id(sender_id):  # An actor drops the sends of an imported call.
            return f"the token of {self.name} may not send as an import: {NEEDS_ALL}"
        if ids.has_random_id(sender_id):  # The cached numbers of writes do not cover these (``sequencing.former_numbers``).
            return f"the token of {self.name} may not write under the id of an outbox: {NEEDS_ALL}"
        return self.write_refusal(session, ids.sender_of(sender_id))

    def write_refusal(self, session: str, sender: str) -> str:
        """Return why the principal may not write to `session` as `sender`, or "" if it may."""
        return self._refusal("write", [session]) or self._sender_refusal(sender)

    def relay_refusal(self, relay: Mutation, sender: str) -> str:
        """Return why the mutation is forbidden, or "" if it is allowed.

        For an edit, the SessionActor checks separately who sent the original message.
        """
        session = relay.session
        if relay.action == LOOK:
            return self._refusal("read", [session])
        if relay.action == DELETE or (relay.action == REPLACE and relay.of_anyone):
            return self._refusal("trim", [session]) or self._sender_refusal(sender)
        return self.write_refusal(session, sender) or (self._refusal("trim", [session]) if relay.closes else "")

    def may(self, what: str) -> Callable[[str], object]:
        """Return a predicate that tests whether the principal may "read", "write", "trim" or `CALL` a given session."""
        patterns = (*self.read, *self.write) if what == CALL else (*getattr(self, what),)
        matches = matcher(patterns)

        def is_allowed(session: str) -> object:
            if not session.startswith(ids.HIDDEN):
                return matches(session)
            kind = stored_kind_of(session)
            if kind is not None and kind.readers is ReadBy.MEMBER:
                return self.may_send_as(session.removeprefix(kind.prefix))
            return what == "read" and self._may_read(session, ReadBy.ACTOR_AND_COMMITS if kind is None else kind.readers)

        return is_allowed

    def may_send_as(self, sender: str) -> bool:
        """Return whether the principal may use this name."""
        return bool(matcher((*self.senders,))(sender)) if self.senders else sender == self.name

    def names(self, session: str) -> bool:
        """Return whether a pattern for internal sessions lets the principal read this one, as far as its name matters."""
        return bool(matcher(tuple(one for one in self.read if one.startswith(RESERVED)))(session))

    def _may_read(self, session: str, readers: ReadBy) -> bool:
        """Return whether the principal may read an internal session."""
        if readers is ReadBy.NAMED or not session.startswith((handler_sessions.STATES, COMMITS, handler_sessions.RESULTS)):
            return self.names(session)
        if readers is ReadBy.CALLER:
            return _covers_value((*self.read, *self.write), session)
        has_commits = self.names(session) or (
            session.startswith(handler_sessions.STATES) and self.names(handler_sessions.commits_name_for(session))
        )
        return (has_commits or readers is ReadBy.ACTOR) and _covers_actor((*self.read,), described_by(session))

    def _sender_refusal(self, sender: str) -> str:
        return "" if self.may_send_as(sender) else self._may_not(f"send as {sender[:SESSION_BYTES_MAX]!r}", "--sender")

    def _refusal(self, what: str, sessions: Iterable[str]) -> str:
        is_allowed = self.may(what)
        for session in sessions:
            if len(session) > SESSION_BYTES_MAX:
                raise ProtocolError("a session's name has an unknown shape")
            if not is_allowed(session):
                if what == "read" and session.startswith(COMMITS) and self.names(session):
                    return self._may_not(f"read session {described_by(session)!r}, and so not its state either", "--read")
                return self._may_not(f"{what} session {session!r}", "--write" if what == CALL else f"--{what}")
        return ""

    def _may_not(self, what: str, option: str) -> str:
        return f"the token of {self.name} may not {what}: ask for one that may (`trilogue tokens new {option} …`)"


def _covers_actor(patterns: tuple[str, ...], actor: str) -> bool:
    """Return whether the patterns match the session with this `plain_name`. A digest is matched only by `*` and its name."""
    if actor.startswith(RESERVED):
        return any(one == "*" or (not {*"*?["} & {*one} and plain_name(one) == actor != one) for one in patterns)
    return not actor.startswith(ids.HIDDEN) and bool(matcher(patterns)(actor))


def _covers_value(patterns: tuple[str, ...], session: str) -> bool:
    """Return whether the patterns match the actor whose large value is in this session.

    Of a long name, the session has only digests. They are matched by `*`, by `CLASS/*` and by the name itself.
    """
    if session.startswith(values_of(actor := described_by(session))):
        return _covers_actor(patterns, actor)
    prefixes = [values_of(one) for one in patterns if not {*"*?["} & {*one}]
    prefixes += [values_of_class(one.removesuffix("/*")) for one in patterns if one.partition("/")[2] == "*"]
    return "*" in patterns or session.startswith((*prefixes,))


def caller_name(rights: Rights, sender: str) -> str:
    """Return the name under which a read-only call runs: `sender` if the principal may use it, and otherwise its own."""
    return sender if sender and rights.may_send_as(sender) else rights.name


def requests_in(message: wire.Message) -> int:
    if type(message) is wire.Submit:
        return 1 if isinstance(sessions := message.batch.sessions, str) else len({*sessions})
    return max(1, sum(len(item) for item in structs.astuple(message) if type(item) is list))


class Budget:
    """Rate-limits a principal by the generic cell rate algorithm: it stores when each allowance will be full again."""

    def __init__(self, limits: Limits, burst_ms: int = 0) -> None:
        self._burst_s = (burst_ms or limits.principal_burst_ms) / 1000
        self._time_share = limits.principal_time_percent / 100
        self._requests_upto_s = 0.0
        self._bytes_upto_s = 0.0
        self._work_upto_s = 0.0

    def spend(self, rights: Rights, now_s: float, *, requests: int = 0, size_bytes: int = 0, work_s: float = 0.0) -> None:
        """Charge the principal for requests, for bytes sent or received, and for `work_s` seconds of the actor's time."""
        if requests:
            self._requests_upto_s = max(self._requests_upto_s, now_s) + requests / rights.requests_per_s
        if size_bytes:
            self._bytes_upto_s = max(self._bytes_upto_s, now_s) + size_bytes / rights.bytes_per_s
        if work_s:
            self._work_upto_s = max(self._work_upto_s, now_s) + work_s / self._time_share

    def wait_s(self, now_s: float) -> float:
        return max(0.0, self.owed_s(now_s) - self._burst_s)

    def owed_s(self, now_s: float) -> float:
        return max(0.0, max(self._requests_upto_s, self._bytes_upto_s, self._work_upto_s) - now_s)


def check_times(times_us: Iterable[object]) -> None:
    """Raise `ProtocolError` unless every reader can show these send times of a restricted sender."""
    if not all(type(time_us) is int and 0 <= time_us < TIME_END_US for time_us in times_us):
        raise ProtocolError("a message has an invalid send time")
