"""The table of all kinds of internal sessions: who may read each, what erases it, what bounds it, and how it moves. Pure.

Rights, retention, forgetting, erasing, the removal of a group, divisions and exports read this table, and the manual's page is
generated from it.

- Every internal session has a kind. A backup has all kinds, because it copies whole logs.
- Divisions and retention look only at the prefix. So kinds with the same prefix have the same `Reach` and the same `Lifetime`.
- A later release may write a kind that is missing here. Its prefix divides and expires it, and it has the strictest readers.
"""

import re
from enum import Enum, Flag, auto
from typing import Final, NamedTuple

from trilogue.actors.protocol.format import handler_sessions
from trilogue.actors.protocol.format.grants import GRANTS
from trilogue.actors.protocol.format.handler_sessions import ALARMS, MOVE_STATE, PARKED, RESULTS, STATES, WORKERS, LogKind
from trilogue.actors.protocol.ids import CATALOGUE, POSITIONS, READERS


class Reach(Enum):
    """What a session describes. That decides where a division puts it."""

    SESSION = auto()  # One handled session, which it follows.
    PARTITION = auto()  # Each new partition gets a copy.
    FIRST_PARTITION = auto()  # It exists only in partition 0.
    OWN = auto()  # It is placed by its own name, like an ordinary session.


class ReadBy(Enum):
    """What a restricted token needs in order to read a session. None may write one, except for its own read positions."""

    NAMED = auto()  # A pattern that starts with `RESERVED`, and matches the session.
    ACTOR = auto()  # The right to read the handled session.
    ACTOR_AND_COMMITS = auto()  # That, and such a pattern for the session or for the commits to which it belongs.
    CALLER = auto()  # The right to read or to write the actor. Only a result or a call reveals the digest in the name.
    MEMBER = auto()  # The right to send under the member's name.


class Eraser(Flag):
    """What removes a session's contents on request."""

    NOTHING = 0
    FORGET = auto()  # Forgetting the session or the member that it describes.
    MESSAGE = auto()  # Erasing, replacing or deleting the message that it repeats.
    DISCARD = auto()  # `trilogue handlers discard`
    REMOVE = auto()  # `trilogue handlers remove`


class Lifetime(Enum):
    """What retention removes. Apart from that, a session's writers keep to its `bound`."""

    UNLIMITED = auto()
    UNTIL_SUPERSEDED = auto()  # All but the newest message expire like ordinary messages.
    OF_RESULTS = auto()  # Messages expire like ordinary ones, but not before `key_honoured_ms`.


class Moving(Enum):
    """What an export and an import do with a session."""

    CARRIED = auto()  # Its contents go with the state or the member that it describes.
    REBUILT = auto()  # The import writes what the moved states need of it.
    LEFT = auto()


class StoredKind(NamedTuple):
    """One kind of internal session.

    Attributes:
        holds: What its messages are, in the manual's words.
        prefix: How its names begin.
        suffixes: What may follow the prefix and a group's name. A kind that belongs to no group has none.
        bound: What limits its bytes, in the manual's words.
        left_behind: The key under which an export counts it as missing, if it does not move.
    """

    holds: str
    prefix: str
    suffixes: tuple[str, ...]
    scope: Reach
    readers: ReadBy
    erased_by: Eraser
    lifetime: Lifetime
    bound: str
    left_behind: str
    moving: Moving = Moving.CARRIED

    def prefixes(self, group: str) -> list[str]:
        return [f"{self.prefix}{group}{suffix}" for suffix in self.suffixes]

    @property
    def is_copy(self) -> bool:
        """Whether it holds copies of failed calls. Of all internal sessions, only these allow erasures of single messages."""
        return Eraser.MESSAGE in self.erased_by and bool(self.suffixes)


def _of_session(
    holds: str, suffix: str, *, bound: str, left_behind: str, readers: ReadBy = ReadBy.ACTOR_AND_COMMITS
) -> StoredKind:
    erased_by = Eraser.FORGET | Eraser.REMOVE
    return StoredKind(holds, STATES, (f"{suffix}/",), Reach.SESSION, readers, erased_by, Lifetime.UNLIMITED, bound, left_behind)


def _of_failures(holds: str, *suffixes: str) -> StoredKind:
    kind = _of_session(holds, "", bound=_FAILURES_BOUND, left_behind="failed_calls")
    return kind._replace(suffixes=suffixes, erased_by=kind.erased_by | Eraser.MESSAGE | Eraser.DISCARD)


def _of_partition(
    holds: str, prefix: str, *suffixes: str, bound: str, left_behind: str = "bookkeeping", moving: Moving = Moving.REBUILT
) -> StoredKind:
    erased_by = Eraser.REMOVE if suffixes else Eraser.NOTHING
    lifetime = Lifetime.UNLIMITED
    return StoredKind(holds, prefix, suffixes, Reach.PARTITION, ReadBy.NAMED, erased_by, lifetime, bound, left_behind, moving)


def _of_member(holds: str, prefix: str, readers: ReadBy, *, left_behind: str) -> StoredKind:
    bound = "A snapshot regularly replaces the changes."
    return StoredKind(holds, prefix, (), Reach.OWN, readers, Eraser.FORGET, Lifetime.UNLIMITED, bound, left_behind)


_FAILURES_BOUND: Final = "They expire, and workers drop the oldest beyond a count or half of `--keep-bytes`."
_SIGNALS_BOUND: Final = "Workers trim them after seven days, and the oldest beyond a count."
_LOG_BOUND: Final = "It is rewritten at about twice the size of its contents."
_NEWEST_BOUND: Final = "Workers trim all but the newest messages."
_LIST_BOUND: Final = "Workers trim obsolete entries."

COMMIT_KIND: Final = _of_session(
    "Commits: a state with its timers, steps, unfinished call and latest results",
    "",
    bound=_NEWEST_BOUND,
    left_behind="states",
)._replace(prefix=handler_sessions.COMMITS, lifetime=Lifetime.UNTIL_SUPERSEDED)
VALUE_KIND: Final = _of_session(
    "A large argument or result",
    "",
    bound="It is deleted when nothing refers to it.",
    left_behind="large_values",
    readers=ReadBy.CALLER,
)._replace(prefix=handler_sessions.VALUES, suffixes=(), erased_by=Eraser.FORGET | Eraser.MESSAGE | Eraser.REMOVE)
GRANT_KIND: Final = _of_member("A member's grants", GRANTS, ReadBy.NAMED, left_behind="grants")

STORED_KINDS: Final = (
    COMMIT_KIND,
    _of_session("The parts of a large state", LogKind.STATE, bound=_LOG_BOUND, left_behind="state_parts"),
    _of_session(
        "The steps of a long call", LogKind.JOURNAL, bound="It is trimmed when the call ends.", left_behind="state_parts"
    ),
    _of_session("A long list of timers and scheduled calls", LogKind.TIMERS, bound=_LOG_BOUND, left_behind="timers"),
    _of_session(
        "The events of calls",
        LogKind.EVENTS,
        bound="Workers trim a call's events once retention has removed its message, and it has ended 24 hours ago.",
        left_behind="call_events",
        readers=ReadBy.ACTOR,
    ),
    _of_session("Older results", "", bound="", left_behind="results")._replace(prefix=RESULTS, lifetime=Lifetime.OF_RESULTS),
    _of_session(
        "Results that other actors await", ":awaited", bound="Each is trimmed when its caller ends.", left_behind="results"
    ),
    _of_session("Signals that no wait has got", ":signals", bound=_SIGNALS_BOUND, left_behind="bookkeeping")._replace(
        moving=Moving.LEFT
    ),
    VALUE_KIND,
    _of_failures("The arguments, steps and tracebacks of failed calls", ":kept-ed/", ":kept-rd/"),
    _of_failures("The errors of failed calls, and what has continued them", ":kept-e/", ":kept-r/"),
    _of_partition("Which actors have failed calls", PARKED, ":kept-e:", ":kept-r:", bound=_FAILURES_BOUND),
    _of_partition("How many failed calls were dropped", PARKED, ":dropped~", bound=_NEWEST_BOUND, moving=Moving.LEFT),
    _of_partition("Which actors have unreceived signals", PARKED, ":signals~", bound=_SIGNALS_BOUND, moving=Moving.LEFT),
    _of_partition("Which sessions are parked", PARKED, "~", bound=_LIST_BOUND),
    _of_partition("Which actors are suspended", PARKED, ":suspended~", ":scans~", bound=_LIST_BOUND),
    _of_partition("Which sessions have timers", ALARMS, "/", bound="Workers trim past alarms.", left_behind="timers"),
    _of_partition("A group's progress", handler_sessions.CHECKPOINTS, "~", bound=_NEWEST_BOUND)._replace(
        lifetime=Lifetime.UNTIL_SUPERSEDED
    ),
    _of_partition("Unfinished takeovers", handler_sessions.TAKEOVERS, "~", bound=_NEWEST_BOUND, moving=Moving.LEFT),
    _of_partition("The workers' patterns and warnings", WORKERS, "~", bound=_NEWEST_BOUND, moving=Moving.LEFT)._replace(
        scope=Reach.FIRST_PARTITION
    ),
    _of_partition("That a class has large values", handler_sessions.VALUE_MARKERS, bound="Its messages are empty."),
    _of_partition("The names of the actor classes", handler_sessions.CLASS_NAMES, bound=_NEWEST_BOUND, moving=Moving.LEFT),
    _of_partition("Whether a move has closed the system", MOVE_STATE, bound="Each round of a move adds a short message."),
    _of_partition("The catalogue of actor classes", CATALOGUE, bound=_NEWEST_BOUND, moving=Moving.LEFT)._replace(
        scope=Reach.OWN
    ),
    _of_member("How far a share of a named reader has got", READERS, ReadBy.NAMED, left_behind="bookkeeping")._replace(
        bound="The reader trims all but the newest messages.", moving=Moving.LEFT
    ),
    GRANT_KIND,
    _of_member(
        "A member's read positions, its muted and hidden rooms, and when it was last seen",
        POSITIONS,
        ReadBy.MEMBER,
        left_behind="read_positions",
    ),
)


def _pattern_of(kind: StoredKind) -> str:
    of_group = f"[^:/~]+(?:{'|'.join(map(re.escape, kind.suffixes))})" if kind.suffixes else ""
    return f"({re.escape(kind.prefix)}{of_group})"


_ANY_KIND: Final = re.compile("|".join(map(_pattern_of, STORED_KINDS)))


def stored_kind_of(session: str) -> StoredKind | None:
    """Return the kind of an internal session, or None for an ordinary session and for a kind of a later release."""
    found = _ANY_KIND.match(session)
    return STORED_KINDS[found.lastindex - 1] if found and found.lastindex else None


def prefixes_in(*scopes: Reach) -> tuple[str, ...]:
    return (*dict.fromkeys(kind.prefix for kind in STORED_KINDS if kind.scope in scopes),)


def kinds_of_groups(eraser: Eraser) -> list[StoredKind]:
    return [kind for kind in STORED_KINDS if kind.suffixes and eraser in kind.erased_by]
