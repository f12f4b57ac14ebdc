"""The parts of the handlers' stored data that a SessionActor or a store reads.

A SessionActor needs the names of the reserved sessions that hold commits and results. It also extracts call results from the
messages of those sessions. ``trilogue.commits.commit`` defines the rest of the format, and ``stored_kinds`` lists what applies
to each kind of session.

The *outcome* of a call is its encoded return value or exception. The SessionActor treats it as opaque bytes. It knows only the
outcome of a cancelled call, so that the caller need not wait until the actor has reached that call.

Where a call stands is read from its actor's newest commit (``trilogue.commits.commit_codec``), and not from a journal. So the
cost does not depend on the call's history, and a hung call counts as running. No value, argument or error is shown.

Of a failed call (``commits.calls.outcomes``), a restricted caller sees a *refusal* with its text and attributes, because it is
meant for the caller. Any other error keeps only its classes, because its text may have a password or another user's data. No
error keeps its traceback, which quotes the error's causes too.
"""

from collections.abc import Container, Mapping, Sequence
from enum import StrEnum
from functools import lru_cache
from hashlib import blake2b
from itertools import count
from typing import Any, Final, NamedTuple

import msgpack

from trilogue.actors.protocol.errors import Forbidden, InvalidArguments, MessageTooLarge, TerminalError, TrilogueError
from trilogue.actors.protocol.globs import matches
from trilogue.actors.protocol.ids import HIDDEN, OUTBOX_ID_HEX_DIGITS, RESERVED, SLOTS, partition_of

COMMITS: Final = f"{RESERVED}commits/"
RESULTS: Final = f"{RESERVED}results/"
STATES: Final = f"{RESERVED}states/"
VALUES: Final = f"{STATES}:values:"
"""The prefix of the sessions that hold large values. No release expires `STATES`, and each divides it."""
ALARMS: Final = f"{RESERVED}alarms/"
CHECKPOINTS: Final = f"{RESERVED}checkpoints/"
PARKED: Final = f"{RESERVED}parked/"
VALUE_MARKERS: Final = f"{PARKED}:values:"
TAKEOVERS: Final = f"{RESERVED}takeovers/"
WORKERS: Final = f"{RESERVED}workers/"
CLASS_NAMES: Final = f"{RESERVED}class-names"
"""Each partition has a session of this name (`name_in_partition`). Its newest message lists the system's actor classes."""
MOVE_STATE: Final = f"{RESERVED}move"
"""Likewise for the partition's `MoveState`."""
PLAIN_NAME_BYTES_MAX: Final = 160
CURSOR_FIELD: Final = 0
TIMERS_FIELD: Final = 2
PARKED_FIELD: Final = 9
CLAIM_FIELD: Final = 10
PARKED_TIMER_FIELD: Final = 3
PARKED_ERROR_FIELD: Final = 9
"""The index in a commit's `Parked` of the error's type. Its message and `is_stalled` follow."""
CLAIM_STALL_FIELD: Final = 7
RESULTS_FIELD: Final = 11
"""The index of the results in a commit's array of fields. Index 0 holds the cursor, which is the last handled seq."""
ARCHIVE_FIELD: Final = 12
CANCELLED_FIELD: Final = 16
FORGOTTEN_FIELD: Final = 17
REQUESTED: Final = 2
"""In a commit's cancellations, the reason of a call that a program or an operator has cancelled."""
CANCELLED_TYPE: Final = "CallCancelled"
# The outcomes are a `TerminalError`. Otherwise a method that awaits the call would be retried, and would make the call again.
CANCELLED_OUTCOME, STOPPED_OUTCOME = (
    b"\x02" + bytes(msgpack.packb((CANCELLED_TYPE, text, "", [f"{TerminalError.__module__}:{TerminalError.__name__}"], b"")))
    for text in ("the call was cancelled before it began", "the call was stopped while it was running")
)

type Results = Mapping[int, bytes]
"""{seq of a call: its outcome}, in ascending order."""
ENDED: Final = ""
TURN: Final = "turn"
_STEPS_FIELD: Final = 4
_STEPS_TIMER_FIELD: Final = 5
_OPEN_WAITS_FIELD: Final = 26
_PAUSED_FIELD: Final = 5  # These two are in a commit's `Parked`.
_RETRY_FIELD: Final = 7
_FAILING_FIELD: Final = 6  # In its `Claim`.
_STEP_DUE_FIELD: Final = 5  # In a `FailingStep`.

type OpenWaits = Sequence[tuple[str, int]]
"""Each wait, such as "signal:approval", "sleep:month" or "actor:Card/7", with its due time or 0."""
HIDDEN_TEXT: Final = "the call has failed, and only an operator can see why"
_ERROR: Final = b"\x02"
_LARGE: Final = _ERROR + b"\xdc"
_GROUP_FIELD: Final = 7
_NOTICE_FIELD: Final = 8
_TERMINAL, _INVALID, _OWN = (f"{cls.__module__}:{cls.__name__}" for cls in (TerminalError, InvalidArguments, TrilogueError))
_OWN_REFUSALS: Final = Forbidden.__name__, MessageTooLarge.__name__  # A failure's classes omit `Forbidden`.


class Stall(NamedTuple):
    """The error of a call that is not over: it has done work, and is retried or parked, or it waits for its running steps."""

    session: str  # That of the awaited call which has the error, or "" if the call itself has it.
    type_name: str
    message: str
    may_end: bool = False  # True if the error may end the call once those steps have ended, so its callers keep waiting.


class LogKind(StrEnum):
    """What a session under `STATES` holds the chunks of. The value follows the group's name, which cannot contain a colon."""

    STATE = ""
    JOURNAL = ":journal"
    TIMERS = ":timers"
    EVENTS = ":events"  # These are not chunks, but what an actor's calls have emitted.


def alarms_prefix(group: str) -> str:
    return f"{ALARMS}{group}/"


def commits_name_for(chunks: str) -> str:
    """Return the name of the commits that list these chunks, apart from its number K."""
    group, slash, session = chunks.removeprefix(STATES).partition("/")
    return f"{COMMITS}{group.partition(':')[0]}{slash}{session}"


def described_by(name: str) -> str:
    """Return the `plain_name` of the handled session in the name of its commits, its results or a log."""
    return name.split("/", 3)[-1].rpartition("~")[0]


def plain_name(session: str) -> str:
    """Return the name, or its digest if it is long or unprintable, for use inside other names."""
    encoded = session.encode()
    if len(encoded) <= PLAIN_NAME_BYTES_MAX and session.isprintable():
        return session
    # With this prefix, the digest cannot equal the name of a session that has a handler.
    return f"{RESERVED}{blake2b(encoded, digest_size=16).hexdigest()}"


def name_in_partition(name: str, partition: int, partitions: int) -> str:
    """Return a session name that maps to `partition`. It has the form `name~K`, with the lowest number K that works."""
    k = 0
    while partition_of(f"{name}~{k}", partitions) != partition:
        k += 1
    return f"{name}~{k}"


def move_state_name(partition: int, partitions: int) -> str:
    return name_in_partition(MOVE_STATE, partition, partitions)


def class_of(actor: str) -> str:
    return actor.partition("/")[0]


def values_marker(class_name: str, partition: int, partitions: int) -> str:
    """Return the name of a session that gets a message before the class's first large value in the partition.

    It is under `PARKED`, because a division copies that prefix to each new partition.
    """
    return name_in_partition(VALUE_MARKERS + values_of_class(class_name).removeprefix(VALUES), partition, partitions)


def values_of_class(class_name: str) -> str:
    return VALUES + blake2b(class_name.encode(), digest_size=6).hexdigest()


def values_of(actor: str) -> str:
    return values_of_class(class_of(actor)) + blake2b(actor.encode(), digest_size=8).hexdigest()


def value_name(actor: str, digest: bytes, partitions: int) -> str:
    name = f"{values_of(actor)}{digest[:16].hex()}/{_name_in_same_slot(actor)}"
    return name_in_partition(name, partition_of(actor, partitions), partitions)


@lru_cache(1024)
def _name_in_same_slot(session: str) -> str:
    """Like `plain_name`, but the result is in the session's partition under every layout.

    A division can attribute a mere digest only after the session's first message, which a value may precede.
    """
    return session if plain_name(session) is session else name_in_partition("$", partition_of(session, SLOTS), SLOTS)


def results_in_commit(body: bytes) -> tuple[int, Results, bool, Sequence[int], Stall | None]:
    """Return a commit's cursor, its results, whether it forgets its session, the waiting calls with `CANCELLED_OUTCOME`, and
    the stall of the next call.

    The cursor is 0 if the body is no commit.
    """
    cancelled: Sequence[int] = ()
    stall = None
    try:
        fields = msgpack.unpackb(body, strict_map_key=False, use_list=False)
        cursor = fields[CURSOR_FIELD]
        results = fields[RESULTS_FIELD] if len(fields) > RESULTS_FIELD else {}
        forgets = len(fields) > FORGOTTEN_FIELD and fields[FORGOTTEN_FIELD] is True
        if len(fields) > CANCELLED_FIELD and fields[CANCELLED_FIELD]:
            cancelled = [seq for seq, why in dict(fields[CANCELLED_FIELD]).items() if why == REQUESTED and seq > cursor]
        if len(fields) > CLAIM_FIELD and (fields[PARKED_FIELD] or fields[CLAIM_FIELD]):
            stall = _stall_in(fields[PARKED_FIELD] or (), fields[CLAIM_FIELD] or ())
    except ValueError, TypeError, LookupError, msgpack.UnpackException:
        return 0, {}, False, (), None
    is_commit = type(cursor) is int and type(results) is dict
    return (cursor, results, forgets, cancelled, stall) if is_commit else (0, {}, False, (), None)


def _stall_in(parked: Sequence[Any], claim: Sequence[Any]) -> Stall | None:
    match parked[PARKED_ERROR_FIELD:], claim[CLAIM_STALL_FIELD:]:
        case _, [[str(session), str(type_name), str(message), *rest], *_]:
            return Stall(session, type_name, message, rest[:1] == [True])
        case [str(type_name), str(message), True, *_], _ if not parked[PARKED_TIMER_FIELD]:
            return Stall("", type_name, message)
    return None


def archive_identity_in(body: bytes) -> int:
    """Return the identity under which a commit's actor archives results, or 0. A removed group's results have another."""
    try:
        identity = msgpack.unpackb(body, strict_map_key=False)[ARCHIVE_FIELD][0]
    except ValueError, TypeError, LookupError, msgpack.UnpackException:
        return 0
    return identity if type(identity) is int else 0


def has_timers(body: bytes) -> bool:
    try:
        return bool(msgpack.unpackb(body, strict_map_key=False, use_list=False)[TIMERS_FIELD])
    except ValueError, TypeError, LookupError, msgpack.UnpackException:
        return False


def may_be_actor(session: str) -> bool:
    return "/" in session and not session.startswith(HIDDEN)


def is_call_body(body: bytes) -> bool:
    """Return whether a body has the fields of a call, which ``trilogue.commits.calls.call_messages`` defines."""
    if not b"\x95" <= body[:1] <= b"\x9f":  # An array of at least five items. No text begins like that.
        return False
    try:
        items = msgpack.unpackb(body)
    except ValueError, TypeError, msgpack.UnpackException:
        return False
    match items:
        case [int(), str(), dict(), bool(), _, *_]:
            return True
    return False


def class_names_in(body: bytes) -> frozenset[str]:
    """Return the names in a message of `CLASS_NAMES`. An erased or malformed message has none."""
    try:
        return frozenset(msgpack.unpackb(body))
    except ValueError, TypeError, msgpack.UnpackException:
        return frozenset()


def is_handled(session: str, checkpoint: bytes | None) -> bool:
    """Return whether any worker of the group with this checkpoint handles the session. A removed group's is empty."""
    if not checkpoint:
        return False
    _frame, _span, _busy, patterns, _begin, *later = msgpack.unpackb(checkpoint, strict_map_key=False)
    patterns += (pattern for _, _, _, _, some, *_ in (later[0] if later else ()) for pattern in some)
    return any(matches(session, pattern) for pattern in patterns)


def identity_of(sender_id: str) -> int:
    """Return the identity in a handler's sender id: the number of the commit that first used this id."""
    return int(sender_id[-OUTBOX_ID_HEX_DIGITS:], 16)


def archived_results(body: bytes) -> Results:
    """Return the results in a message of a results session. An erased or malformed message has none."""
    try:
        results = msgpack.unpackb(body, strict_map_key=False)
    except ValueError, TypeError, msgpack.UnpackException:
        return {}
    return results if type(results) is dict and {*map(type, results)} == {int} else {}


class Standing(NamedTuple):
    """A call's status or `ENDED`, what it waits for, and when it continues automatically, or 0."""

    status: str
    waits_for: Sequence[str] = ()
    due_us: int = 0

    def without_actors(self) -> Standing:
        shown = ("actor" if one.startswith("actor:") else one for one in self.waits_for)
        return self._replace(waits_for=[*dict.fromkeys(shown)])


def waits_of_suspension(suspension: Sequence[Any]) -> OpenWaits:
    """Return the waits of a `Suspension`, each with the time at which the call wakes."""
    _, due_us, _, sleeps, receives, *_ = suspension
    return [*((f"signal:{name}", due_us) for name in receives), *((f"sleep:{name}", due_us) for name in sleeps)]


def standing_in(body: bytes, seq: int, workers: Container[str], now_us: int) -> Standing:
    """Return where the stored call `seq` stands. `body` is empty if the actor has no commit, and `workers` are connected."""
    commit = dict(enumerate(msgpack.unpackb(body, strict_map_key=False) if body else ()))
    cursor, cancelled = commit.get(CURSOR_FIELD, 0), commit.get(CANCELLED_FIELD, {})
    if seq <= cursor or seq in cancelled:
        return Standing(ENDED)
    parked, claim = commit.get(PARKED_FIELD), commit.get(CLAIM_FIELD)
    has_begun = bool(commit.get(_STEPS_FIELD))
    is_behind_timer = parked[PARKED_TIMER_FIELD] if parked else (has_begun or claim) and commit[_STEPS_TIMER_FIELD]
    if is_behind_timer or seq != next(one for one in count(cursor + 1) if one not in cancelled):
        return Standing("waiting", [TURN])
    retry_us = _field(parked, _RETRY_FIELD, 0)
    if parked and not retry_us:
        return Standing("paused" if _field(parked, _PAUSED_FIELD, False) else "parked")
    if parked and not claim:
        return Standing("retrying", (), max(retry_us, now_us))
    signals, suspension, *_ = cancelled.get("") or ((), None)
    received = [f"signal:{name}" for of_seq, name, *_ in signals if of_seq == seq]
    waits = waits_of_suspension(suspension) if suspension else commit.get(_OPEN_WAITS_FIELD, ()) if has_begun else ()
    left = [(name, due_us) for name, due_us in waits if name not in received and not 0 < due_us <= now_us]
    is_running = claim is not None and claim[0] in workers
    retries_us = [step[_STEP_DUE_FIELD] for step in _field(_field(claim, _FAILING_FIELD, ()), 0, ())] if is_running else []
    if parked:
        status = "retrying"
    elif is_running:
        status = "failing" if retries_us else "running"
    else:
        status = "suspended" if suspension and len(left) == len(waits) and len(received) <= suspension[2] else "waiting"
    due_us = min(filter(None, (*retries_us, *(due_us for _, due_us in left))), default=0)
    return Standing(status, [*dict.fromkeys(name for name, _ in left)], due_us)


def last_begun_in(body: bytes) -> int:
    """Return the last seq whose message the actor with this commit no longer needs."""
    commit = msgpack.unpackb(body, strict_map_key=False)
    is_other_event = _field(commit, PARKED_FIELD, None) or _field(commit, _STEPS_TIMER_FIELD, "")
    return int(commit[CURSOR_FIELD]) + bool(_field(commit, _STEPS_FIELD, None) and not is_other_event)


def _field(fields: Sequence[Any] | None, index: int, default: Any) -> Any:
    return fields[index] if fields is not None and index < len(fields) else default


def for_restricted(outcome: bytes) -> bytes:
    """Return the outcome that a restricted caller gets. A return value is unchanged."""
    if outcome[:1] != _ERROR or outcome[:2] == _LARGE:
        return outcome
    items: list[Any] = msgpack.unpackb(outcome[1:])
    type_name, _, traceback, classes = items[:4]
    if len(items) > _NOTICE_FIELD and type_name == "VersionMismatch":  # A notice of ``calls.large_calls``, and no error.
        return outcome
    group = items[_GROUP_FIELD] if len(items) > _GROUP_FIELD else None
    if not traceback and not classes:  # No exception is behind it, as after a cancellation.
        return outcome
    if _is_refusal(type_name, classes):
        items[2] = ""
    else:
        items = [type_name, HIDDEN_TEXT, "", classes, b"", *([None, None, [HIDDEN_TEXT, group[1]]] if group else ())]
    if group:
        items[_GROUP_FIELD] = [items[_GROUP_FIELD][0], [*map(for_restricted, group[1])]]
    return _ERROR + bytes(msgpack.packb(items))


def _is_refusal(type_name: str, classes: Sequence[str]) -> bool:
    return _TERMINAL in classes or _INVALID in classes or (_OWN in classes and type_name in _OWN_REFUSALS)
