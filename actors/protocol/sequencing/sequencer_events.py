"""The events and effects of the ``sequencer``, and the validation of submitted runs."""

from collections.abc import Hashable
from typing import Any, Final, NamedTuple

from trilogue.actors.protocol.errors import InvalidKey, ProtocolError
from trilogue.actors.protocol.format.headers import check_packed
from trilogue.actors.protocol.format.idempotency_keys import KnownKey
from trilogue.actors.protocol.format.records import NO_PROPERTIES, Numbered, Properties, Run, Unnumbered
from trilogue.actors.protocol.ids import KEY_BYTES_MAX, are_plain, check_key
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.sequencing.mixed_runs import MIXED_FIELDS, check_mixed
from trilogue.actors.protocol.sequencing.mutations import Mutation, MutationResult
from trilogue.wire import SessionStateQuery

Source = Hashable
"""The origin of a submission and the destination of its response. In production it is a connection."""


class SubmittedEvent(NamedTuple):
    """A client has submitted runs, in the forms of `wire.Submit`. `check_runs` has validated their shape."""

    source: Source
    runs: list[list[Any]]
    now_us: int


class NumbersAbandonedEvent(NamedTuple):
    """Senders have abandoned the messages with these numbers, each [session, sender_id, n]."""

    source: Source
    numbers: list[list[Any]]
    now_us: int


class FrameCommittedEvent(NamedTuple):
    """The frame that `cut_frame` produced for index `upto`, and all earlier frames, are persisted on every replica."""

    upto: int


class RecalledEvent(NamedTuple):
    """The result of `RecallEffect`: the logged records for a retry's numbers, ordered by n, or None if no store responded."""

    retry: Retry
    records: list[Numbered] | None


class HeadsRequestedEvent(NamedTuple):
    """`waiter` needs the last readable seq of each of these sessions. The response is `HeadsLoadedEffect`."""

    waiter: Any
    sessions: list[str]


class StoredSessionState(NamedTuple):
    """A session's state as reported by a store: its last seq and its senders' last numbers.

    `whole` is true if `last_n` covers all senders, not only the requested ones. Likewise, `keys_whole` is true if `keys` covers
    all of the session's idempotency keys.
    """

    last_seq: int
    last_n: dict[str, int]
    whole: bool
    keys: dict[str, KnownKey] = {}  # noqa: RUF012  # never mutated
    keys_whole: bool = False
    properties: Properties = NO_PROPERTIES


class LookupResultEvent(NamedTuple):
    """A store's response to a `LookupEffect`.

    `told` has one state for each query in `asked`, or only for the first few queries. It is None if no store responded.
    """

    asked: list[SessionStateQuery]
    told: list[StoredSessionState] | None
    now_us: int


class RunRefusal(NamedTuple):
    """The refusal of a run. None of its messages was stored."""

    session: str
    sender_id: str
    first_n: int
    messages: int
    code: int
    text: str
    expected_n: int


class AckedEffect(NamedTuple):
    """Acknowledge stored runs, each [session, sender_id, first_n, count, first_seq, duplicate]. A skip has first_seq 0.

    `duplicate` is false for a new number, true for a number that was stored before, or `REPEATED_KEY`. A mixed run has
    pairs for `sender_id` and `first_n` (``mixed_runs``).
    """

    source: Source
    acks: list[tuple[Any, ...]]


class RefusedEffect(NamedTuple):
    """Notify `source` that these runs were refused and nothing of them was stored."""

    source: Source
    refusals: list[RunRefusal]


class RecallEffect(NamedTuple):
    """Read the original records of a retry from the log, where they are already committed. The response is `RecalledEvent`."""

    retry: Retry


class ReadableEffect(NamedTuple):
    """These runs are now visible to readers. They are in seq order within each session."""

    runs: list[Run]


class LookupEffect(NamedTuple):
    """Load session states from a store that has the log up to frame `upto`. The response is `LookupResultEvent`."""

    upto: int
    asked: list[SessionStateQuery]


class HeadsLoadedEffect(NamedTuple):
    """The last readable seq of each session that `waiter` requested. `heads` is None if no store responded."""

    waiter: Any
    heads: list[int] | None


class Retry(NamedTuple):
    """A run that was submitted before."""

    source: Source
    session: str
    sender_id: str
    first_n: int
    bodies: list[bytes] | list[None]  # None if the sender abandoned this message number
    is_foreign: bool = False  # True if the write id shows that another call has stored this number.
    conflicts: tuple[RunRefusal, ...] = ()  # The refusals of those messages whose keys belong to other messages.

    @property
    def last_n(self) -> int:
        """The number of the run's last message."""
        return self.first_n + len(self.bodies) - 1


class LogRecordEvent(NamedTuple):
    """`waiter` wants to log a record that consumes no sender number. The response is `RecordCommittedEffect`."""

    waiter: Any
    record: Unnumbered


class RecordCommittedEffect(NamedTuple):
    """The record that `waiter` wanted to log is committed."""

    waiter: Any
    record: tuple[Any, ...]


class MutationDecidedEffect(NamedTuple):
    """The response to a mutation. A duplicate must still be checked with `resolve_duplicate`."""

    source: Any
    mutation: Mutation
    answer: MutationResult


class RevisionChangedEffect(NamedTuple):
    """A new revision of the session is committed. `is_gap` is true if an import has skipped seqs."""

    session: str
    is_gap: bool = False


type Event = (
    LogRecordEvent
    | SubmittedEvent
    | NumbersAbandonedEvent
    | FrameCommittedEvent
    | RecalledEvent
    | HeadsRequestedEvent
    | LookupResultEvent
)
type Effect = (
    RecordCommittedEffect
    | AckedEffect
    | RefusedEffect
    | RecallEffect
    | ReadableEffect
    | LookupEffect
    | HeadsLoadedEffect
    | MutationDecidedEffect
    | RevisionChangedEffect
)

SUBMITTED_FIELDS: Final = 5
"""The length of a submitted run without keys or headers. An abandoned number has fewer items."""
SUBMITTED_TIMES: Final = 3
SUBMITTED_BODIES: Final = 4
SUBMITTED_KEYS: Final = 5
SUBMITTED_HEADERS: Final = 6
SUBMITTED_AFTER: Final = 7
"""The positions of a submitted run's items."""

_BYTES = {bytes}
_INTS = {int}
_ABSENT: Final = (None, None, None)
_UNKNOWN_SHAPE = "a submitted run has an unknown shape"


def optional_items(run: list[Any]) -> list[Any]:
    """Return a submitted run's keys, headers and predecessor. Each is None if the run does not have that item."""
    return [*run, *_ABSENT][SUBMITTED_KEYS : SUBMITTED_AFTER + 1]


def check_runs(runs: list[Any], limits: Limits, *, may_be_mixed: bool = True) -> None:
    """Validate the shape of submitted runs, but not their names. Raises `ProtocolError`.

    This is the hot path, so it makes no call for a run, and checks the columns of all runs together.
    """
    run_messages_max = limits.run_messages_max
    all_bodies: list[Any] = []
    all_times: list[Any] = []
    all_keys: list[Any] = []
    all_headers: list[Any] = []
    for run in runs:
        if type(run) is not list:
            raise ProtocolError(_UNKNOWN_SHAPE)
        if (fields := len(run)) == SUBMITTED_FIELDS:
            session, sender_id, first_n, sent_at_us, bodies = run
        elif fields == SUBMITTED_AFTER:
            session, sender_id, first_n, sent_at_us, bodies, keys, headers = run
        elif fields == SUBMITTED_HEADERS:
            session, sender_id, first_n, sent_at_us, bodies, keys = run
            headers = None
        elif fields == SUBMITTED_AFTER + 1:
            session, sender_id, first_n, sent_at_us, bodies, keys, headers, after = run
            if type(after) is not list or len(after) != 2 or type(after[0]) is not str or type(after[1]) is not int:
                raise ProtocolError(_UNKNOWN_SHAPE)
        elif fields == MIXED_FIELDS and may_be_mixed:
            keys, headers = check_mixed(run, run_messages_max)
            all_keys += keys
            all_headers += headers
            continue
        else:
            raise ProtocolError(_UNKNOWN_SHAPE)
        if type(session) is not str or type(sender_id) is not str or type(first_n) is not int or first_n <= 0:
            raise ProtocolError(_UNKNOWN_SHAPE)
        if type(sent_at_us) is not list or type(bodies) is not list:
            raise ProtocolError(_UNKNOWN_SHAPE)
        if not 0 < (count := len(bodies)) == len(sent_at_us) <= run_messages_max:
            raise ProtocolError(_UNKNOWN_SHAPE)
        all_bodies += bodies
        all_times += sent_at_us
        if fields == SUBMITTED_FIELDS:
            continue
        if keys is not None:
            if type(keys) is not list or len(keys) != count or (count > limits.keyed_run_messages_max and any(keys)):
                raise ProtocolError(_UNKNOWN_SHAPE)
            all_keys += keys
        if headers is not None:
            if type(headers) is not list or len(headers) != count:
                raise ProtocolError(_UNKNOWN_SHAPE)
            all_headers += headers
    if all_bodies and ({*map(type, all_bodies)} != _BYTES or {*map(type, all_times)} != _INTS):
        raise ProtocolError(_UNKNOWN_SHAPE)
    if all_keys:
        _check_keys(all_keys if all(all_keys) else [key for key in all_keys if key is not None])
    if all_headers:
        check_packed(all_headers)


def has_keys(run: list[Any]) -> bool:
    """Return whether a submitted run uses idempotency keys."""
    return len(run) > SUBMITTED_KEYS and any(run[SUBMITTED_KEYS] or ())


def _check_keys(keys: list[Any]) -> None:
    try:
        if not are_plain(keys, KEY_BYTES_MAX):
            for key in keys:
                check_key(key)
    except InvalidKey as error:
        raise ProtocolError(str(error)) from None
