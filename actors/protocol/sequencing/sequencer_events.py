"""The events and effects of the ``sequencer``, and the validation of written runs."""

from collections.abc import Hashable, Sequence
from typing import Any, Final, NamedTuple

from trilogue import wire
from trilogue.actors.protocol.errors import InvalidKey, ProtocolError
from trilogue.actors.protocol.format.blocks import Messages
from trilogue.actors.protocol.format.headers import check_packed
from trilogue.actors.protocol.format.idempotency_keys import KnownKey
from trilogue.actors.protocol.format.records import NO_PROPERTIES, Numbered, Properties, Unnumbered
from trilogue.actors.protocol.ids import KEY_BYTES_MAX, are_plain, check_key, is_streamed
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.sequencing.mutations import Mutation, MutationResult
from trilogue.wire import SessionStateQuery

Source = Hashable
"""The origin of a submission and the destination of its response. In production it is a connection."""


class SubmittedEvent(NamedTuple):
    source: Source
    message: wire.Submit
    now_us: int


class WrittenEvent(NamedTuple):
    source: Source
    runs: list[list[Any]]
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
    """`told` has one state for each query in `asked`, or only for the first few queries. It is None if no store responded."""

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


class AnsweredEffect(NamedTuple):
    """Send the outcomes of a submission's rows (`wire.Acked`). `sessions` is that column of its batch."""

    source: Source
    id: int
    sessions: str | list[str]
    seqs: list[int]
    notes: list[wire.RowNote]
    is_late: bool  # Whether an earlier commit has made some of its new rows readable, so that a worker may have handled them.


class PostponedEffect(NamedTuple):
    """Refuse a submission for now (`wire.Refused`)."""

    source: Source
    id: int
    code: int
    text: str
    last_n: int = 0


class AckedEffect(NamedTuple):
    """Some runs of a conditional write are stored, each [session, sender_id, first_n, count, first_seq, is_duplicate]."""

    source: Source
    acks: list[tuple[Any, ...]]


class RefusedEffect(NamedTuple):
    """Some runs of a conditional write were refused, and nothing of them was stored."""

    source: Source
    refusals: list[RunRefusal]


class RecallEffect(NamedTuple):
    """Read the original records of a retry from the log, where they are already committed. The response is `RecalledEvent`."""

    retry: Retry


class ReadableEffect(NamedTuple):
    """These messages are now visible to readers. They are in seq order within each session."""

    messages: Messages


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
    bodies: Sequence[bytes | None]  # None for a message that was given up.
    is_foreign: bool = False  # True if the write id shows that another call has stored this number.
    row_shift: int = 0  # What to add to a number to get its row in a submission.

    @property
    def last_n(self) -> int:
        return self.first_n + len(self.bodies) - 1


class LogRecordEvent(NamedTuple):
    """`waiter` wants to log a record that consumes no sender number. The response is `RecordCommittedEffect`."""

    waiter: Any
    record: Unnumbered


class RecordCommittedEffect(NamedTuple):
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
    | WrittenEvent
    | FrameCommittedEvent
    | RecalledEvent
    | HeadsRequestedEvent
    | LookupResultEvent
)
type Effect = (
    RecordCommittedEffect
    | AnsweredEffect
    | PostponedEffect
    | AckedEffect
    | RefusedEffect
    | RecallEffect
    | ReadableEffect
    | LookupEffect
    | HeadsLoadedEffect
    | MutationDecidedEffect
    | RevisionChangedEffect
)

WRITTEN_TIMES: Final = 3
WRITTEN_BODIES: Final = 4
WRITTEN_KEYS: Final = 5
WRITTEN_HEADERS: Final = 6
"""The positions of the items in a run of `wire.Write`."""
_UNKNOWN_SHAPE = "a written run has an unknown shape"


def extras_of(run: list[Any]) -> list[Any]:
    """Return a written run's keys and headers. Each is None if the run does not have that item."""
    return [*run, None, None][WRITTEN_KEYS : WRITTEN_HEADERS + 1]


def check_runs(runs: list[Any], limits: Limits) -> None:
    """Validate the shape of written runs, but not their names. Raises `ProtocolError`.

    Every commit passes here, so the columns of all runs are checked together.
    """
    all_bodies: list[Any] = []
    all_times: list[Any] = []
    all_headers: list[Any] = []
    for run in runs:
        if type(run) is not list or not WRITTEN_BODIES < len(run) <= WRITTEN_HEADERS + 1:
            raise ProtocolError(_UNKNOWN_SHAPE)
        session, sender_id, first_n, sent_at_us, bodies, *extras = run
        if type(session) is not str or type(sender_id) is not str or type(first_n) is not int or first_n <= 0:
            raise ProtocolError(_UNKNOWN_SHAPE)
        if type(sent_at_us) is not list or type(bodies) is not list or is_streamed(sender_id):
            raise ProtocolError(_UNKNOWN_SHAPE)
        if not 0 < len(bodies) == len(sent_at_us) <= limits.run_messages_max:
            raise ProtocolError(_UNKNOWN_SHAPE)
        all_bodies += bodies
        all_times += sent_at_us
        if extras:
            if any(column is not None and (type(column) is not list or len(column) != len(bodies)) for column in extras):
                raise ProtocolError(_UNKNOWN_SHAPE)
            keys, headers = extras_of(run)
            check_keys([key for key in keys or () if key is not None])
            all_headers += headers or ()
    if all_bodies and ({*map(type, all_bodies)} != {bytes} or {*map(type, all_times)} != {int}):
        raise ProtocolError(_UNKNOWN_SHAPE)
    if all_headers:
        check_packed(all_headers)


def check_keys(keys: list[Any]) -> None:
    """Raise `ProtocolError` unless all are valid idempotency keys."""
    try:
        if keys and not are_plain(keys, KEY_BYTES_MAX):
            for key in keys:
                check_key(key)
    except InvalidKey as error:
        raise ProtocolError(str(error)) from None
