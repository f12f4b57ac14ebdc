"""What a SessionActor receives from clients, workers, gateways, backups and moves, from Supervisors and from stores."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Annotated, Any, Final, NamedTuple

from msgspec import Meta

from trilogue.wire.batches import Batch, ReaderBatch
from trilogue.wire.messages import Addresses, Count, Message, Ordinal, Positive, Request, Right
from trilogue.wire.pattern_pages import PageQueryFields, PatternPageFields
from trilogue.wire.to_clients import Question

SIGNAL_BYTES_MAX: Final = 1024
CONCURRENCY_MAX: Final = 1_000_000

type HistoryPage = ReaderBatch | int | None
"""Consecutive messages of one session, or its first available seq if the first requested one was trimmed, or nothing."""
type LogMark = tuple[Count, Count]  # `Mark` in ``marks``
type SeqsAtTime = list[tuple[int, int, int]]
"""Each session's first available seq, the seq of its first message at or after a time (or else the next seq), and its last."""
type SessionInfos = list[tuple[str, int, int, int | None]]
type _Credit = Annotated[int, Meta(ge=0, lt=1 << 32)]

# Each of these has the fields of a `NamedTuple` of the protocol, and mypy checks that they agree.
type _Batch = Sequence[tuple[bytes, bytes]]
type MutationFields = tuple[str, int, str, int, int, bytes | None, str, bool, int, int, int, bool, bytes, _Batch, int]
type PropertiesFields = tuple[str, bool, int, int, int]
type MutationResultFields = tuple[int, int, int, int, PropertiesFields, tuple[int, ...]]
type PlacedMessages = Sequence[tuple[str, int, bytes | None, bytes]]
type PlacementFields = tuple[str, str, int, int, PlacedMessages, tuple[PropertiesFields, list[str]] | None]
type CopyFields = tuple[str, int, int, PlacedMessages, list[str | None], bytes | None, str, int]

# ---------------------------------------------------------------- writing


class Submit(Message, tag=21):
    """Store the messages of a stream (``streams``). The response is ACKED or REFUSED, with the same `id`.

    The batch's `ns` ascend. Its `origins`, `seqs` and `stored_at_us` are ignored. Each row has its own check of rights.
    Without a `secret`, the rows are looked up and stored under their own `origins` and `ns` (``former_numbers``).
    """

    right = Right.NONE
    id: int
    batch: Batch
    secret: str  # The stream's id is its digest (`stream_id_of`), so a reader of that id cannot write to the stream.
    after: Ordinal = 0  # A number of the stream that the log must have reached: that of the previous message for this log.
    given_up: Sequence[Count] = ()  # The rows that must not be stored any more. Their bodies may be empty.


class Write(Request[tuple[int, int, int, list[Any]]], tag=91):
    """Stores runs under numbers that the caller has chosen (``conditional_writes``).

    Returns the epoch, the copies, the machines and each `RunOutcome`. A run is [session, sender_id, first_n, [sent_at_us …],
    [body …]]. Two items may follow: [write id] or None, and [packed headers …].
    """

    right = Right.WRITE_RUNS
    runs: list[Any]


class Relay(Request[MutationResultFields], tag=94):
    right = Right.MUTATE
    mutation: MutationFields


class Place(Request[MutationResultFields], tag=130):
    """Appends imported messages (``placements``)."""

    placement: PlacementFields


class Trim(Request[int], tag=29):
    """Trims the messages below the seq `before`, and returns the first available seq."""

    right = Right.TRIM
    session: str
    before: int


class Bulk(Request[bool], tag=180):
    """Declares bulk work, and returns whether there is a light user (``light_users``)."""

    right = Right.NONE


# ---------------------------------------------------------------- reading


class History(Request[tuple[HistoryPage, int]], tag=23):
    """Returns a page, and the session's last seq."""

    right = Right.READ
    session: str
    after: int
    limit: int
    size_bytes: Count | None = None  # An approximate limit
    with_bodies: bool = True  # As in `PageRange`


class Newest(Request[tuple[HistoryPage, int]], tag=24):
    right = Right.READ
    session: str
    last: int


class Heads(Request[list[int]], tag=25):
    right = Right.READ
    sessions: list[str]


class Extents(Request[list[tuple[int, int]]], tag=150):
    """Returns each session's last seq, and the seq up to which it was deleted."""

    right = Right.READ
    sessions: list[str]


class Holders(Request[tuple[int, Addresses]], tag=30):
    """Returns the last committed frame, and the stores that hold the whole log."""

    right = Right.READ_SOME
    partition: int


class List(Request[tuple[SessionInfos, int | None]], tag=113):
    """Returns the sessions after the name `after` that pass a `NameFilter`, and the next `ticket`, or None at the end."""

    right = Right.NONE  # The token's own patterns replace `readable`.
    partition: int
    pattern: str
    prefix: str
    readable: Sequence[str] | None
    after: str
    ticket: int  # Where the scan resumes, or 0
    count: int


class Seek(Request[tuple[int, SeqsAtTime]], tag=114):
    """Returns the log time that `time_us` stands for, and where that time lies in each session."""

    right = Right.READ
    partition: int
    sessions: list[str]
    time_us: int
    is_age: bool
    with_gone: bool


class Follow(Request[tuple[int, PatternPageFields | None, LogMark | None, int]], tag=118):
    """A pattern reader's long poll. Returns the last committed frame with records, a page, a mark, and the log time.

    The page is None if the reader must ask a store, or has asked for 0 bytes. If `known` is given, it is checked, and the mark
    is that of the last committed frame.
    """

    right = Right.READ_SOME
    query: PageQueryFields
    known: LogMark | None = None


class Mark(Request[tuple[LogMark, int]], tag=170):
    """Checks `known`, and returns the mark and the epoch of a frame, or of the last committed one with records."""

    right = Right.READ_SOME
    partition: int
    frame: Count | None
    known: LogMark


class Subscribe(Request[list[Count]], tag=26):
    """Adds sessions and credit to a subscription, which the first request creates. Returns the seqs after which they start."""

    right = Right.READ
    subscription: int
    places: Sequence[tuple[str, int | None]]  # Each session with its seq, or None for only new messages
    messages: int
    size_bytes: int
    total: int = 0  # The number of sessions in all requests, so that too many are refused at once

    def named_sessions(self) -> Iterable[str]:
        return (session for session, _ in self.places)


class Credit(Message, tag=27):
    right = Right.NONE
    subscription: int
    messages: _Credit
    size_bytes: _Credit

    def __post_init__(self) -> None:
        if not (self.messages or self.size_bytes):
            raise ValueError("it grants nothing")


class Unsubscribe(Message, tag=28):
    right = Right.NONE
    subscription: int


# ---------------------------------------------------------------- calls


class Listen(Message, tag=101):
    """The client wants the results of its calls to these classes (``result_waiters``), also of those that it WRITEs."""

    right = Right.NONE
    groups: dict[str, str]  # By actor class


class Await(Message, tag=102):
    """The client wants the results of these (session, group, seq), which were stored earlier."""

    right = Right.CALL
    calls: Sequence[tuple[str, str, Positive]]

    def named_sessions(self) -> Iterable[str]:
        return (session for session, _, _ in self.calls)


class OwnCall(Request[bytes | tuple[list[bytes] | int, int] | dict[str, Any] | None], tag=110):
    """Returns the call's body, or with a `group`, a page of its events. It is None unless the call is the token's own.

    With a `limit` of None, it returns the call's `Standing` as a map, which a token that may read the actor gets for any call.
    """

    right = Right.CALL
    session: str
    seq: Positive
    group: Annotated[str, Meta(pattern=r"\A[^:/]*\Z")] | None = None
    after: int = 0
    limit: int | None = 0


class Query(Request[bytes], tag=104):
    """Calls a read-only method, and returns its outcome. The body may instead be a step of ``calls.large_calls``."""

    right = Right.CALL
    session: str
    group: str
    body: bytes
    sender: str
    is_restricted: bool


class Withdraw(Message, tag=109):
    """Nobody awaits the QUERY with this id any more. A worker gets it for the ticket of an ASKED."""

    right = Right.NONE
    ticket: int


class Contest(Request[list[tuple[int, str, int]]], tag=191):
    """Returns what the workers have `Begun` after the session's commit `number`, so that it can be cancelled (``contests``)."""

    group: str
    session: str
    number: int


# ---------------------------------------------------------------- from workers


class Feed(Request[tuple[int, int, list[bytes] | None, bytes, tuple[int, int] | None]], tag=92):
    """A worker's long poll for the runs after the frame `above` (``feeds``).

    Returns its `FeedOwnership`, the last frame, pages of packed runs or None, its packed ``shares``, and any `Setbacks`.
    """

    above: int | None
    group: str
    worker: str
    place: int
    places: Positive
    patterns: bytes  # ``feed_filters``


class Dismiss(Request[None], tag=93):
    """Has the group's workers exit: all (False), the asking one (True), or the one with this name."""

    group: str
    only: bool | str


class Blocked(Request[None], tag=182):
    """This session's call blocks the worker, which keeps its share. With "", the worker is only busy, and keeps all shares."""

    group: str
    worker: str
    session: str


class Begun(Request[list[Question]], tag=193):
    """Answers CONTESTED. Returns the open questions, for the watchdog of a blocked worker."""

    group: str
    worker: str
    answers: Sequence[tuple[int, int, str, int]]  # A ticket, and the fields of `Begun` in ``contests``


class Answer(Message, tag=106):
    """Answers ASKED."""

    ticket: int
    outcome: bytes


class Permits(Message, tag=107):
    """A worker's permits for one actor class (``permits``)."""

    name: str  # GROUP/CLASS
    worker: bytes
    cap: Annotated[int, Meta(gt=0, le=CONCURRENCY_MAX)]
    held: Count
    wanted: Count
    received: Count  # On this connection


class LimitSettings(NamedTuple):
    """A named limit. A `rate`, in units, or a `concurrency` of 0 stands for none."""

    name: str  # GROUP/NAME
    rate: Count
    per_ms: Count
    concurrency: Count


class Uses(Message, tag=194):
    """A worker's uses of a named limit (``named_limits``)."""

    settings: LimitSettings
    worker: bytes
    held: Count
    spent: Count
    received: Count  # The grants on this connection
    wanted: Sequence[tuple[int, Count, str, str]]  # `WantedUse`
    withdrawn: Sequence[Count]
    spent_by: Mapping[bytes, Count]  # Only a connection's first message has it.


class Limits(Request[tuple[list[Any], dict[str, tuple[str, int]]]], tag=196):
    """Returns each `LimitStatus` of the group, and the `LimitWait` of these sessions."""

    group: str
    sessions: Sequence[str]


# ---------------------------------------------------------------- from gateways

type GrantsPosition = tuple[int, int]


class GrantsResponse(NamedTuple):
    position: GrantsPosition
    changed: list[str] | None
    waited_ms: int
    heads: list[int]


class Grants(Request[GrantsResponse], tag=230):
    """Returns which grants have changed since `position`, and the confirmed heads of `sessions` (``session.members``)."""

    partition: int
    position: GrantsPosition | None
    wait_ms: int
    sessions: list[str]
    applied: GrantsPosition | None = None  # The last position whose changes the gateway has applied


class EndGrants(Request[list[tuple[str, int]]], tag=231):
    """Revokes the partition's grants of a deleted session. Returns where that is stored, except to a restricted token."""

    right = Right.TRIM
    partition: int
    session: str


class Members(Request[dict[str, Count]], tag=232):
    """Returns a room's first `limit` members above `after`, each with its grant as a number, or 0 if it has only joined."""

    partition: int
    session: str
    after: str
    limit: Positive
    joined: bool


CONNECTED = -1


class Standings(Request[tuple[list[Count], list[int]]], tag=233):
    """Returns each member's standing in a room (``read_positions``), and when it was last seen: Unix ms, 0 or `CONNECTED`."""

    partition: int
    session: str
    members: list[str]


type NewsPosition = tuple[int, int]  # The id of a lease, and a count


class PresenceNews(NamedTuple):
    position: NewsPosition
    members: dict[str, bool] | None  # Whether each changed member is connected
    rooms: list[str]  # Those whose members have changed


class Present(Request[PresenceNews], tag=234):
    """Reports a gateway's arrivals and departures, and returns the news since `position` (``presence``)."""

    partition: int
    gateway: int
    changes: dict[str, bool]
    position: NewsPosition | None


class Signal(Request[None], tag=250):
    """Passes one line of JSON to the session's subscribers, without storing it."""

    session: str
    sender: str
    value: Annotated[bytes, Meta(max_length=SIGNAL_BYTES_MAX)]


# ---------------------------------------------------------------- from backups and moves


class Hold(Request[int], tag=240):
    """Proposes no more records until END_HOLD, or for `lease_ms` (``cuts``). Returns the last proposed frame."""

    partition: int
    lease_ms: Positive


class EndHold(Request[tuple[tuple[int, int, bool], Addresses]], tag=241):
    """Ends this connection's hold. Returns the `HoldEnd`, and the stores as HOLDERS does."""


class MoveState(Request[list[Any]], tag=160):
    """Replaces one state of ``move_states`` by another, and returns the one in effect. A partition with workers stays open."""

    partition: int
    before: Sequence[Any]
    wanted: Sequence[Any]


class Mover(Message, tag=161):
    """An import names its export, and may then write to the closed target of that export."""

    export: str


class Copy(Request[None], tag=162):
    copies: Sequence[CopyFields]


# ---------------------------------------------------------------- from Supervisors


class Take(Request[None], tag=81):
    """Takes the partition over from the writer of `epoch`, which is 0 if it has none."""

    partition: Count
    epoch: int


class Plan(Message, tag=82):
    """The voter set, whose number is 0 if it is unknown, and the current settings of `SessionConfig`."""

    changes: int  # The receiver keeps the settings that have had the most.
    supervisor: str
    voter_set: int
    acceptors: Mapping[str, str]
    stores: Sequence[str]
    leaving: Sequence[str]
    copies: int
    min_copies: int
    keep_s: int
    keep_bytes: int
    keep_rules: Sequence[tuple[str, int, int]] = ()


class Layouts(Message, tag=184):
    numbers: Sequence[int]  # ``layout``


class Move(Message, tag=220):
    """Moves a replica from one store to another (``replication.ensemble``)."""

    partition: int
    source: str
    target: str


class Release(Message, tag=221):
    """Has this former replica delete its frames. The writer ignores an unsafe order."""

    partition: int
    store: str


class Zones(Message, tag=222):
    zones: dict[str, str]  # By store, where known


class Setbacks(Message, tag=223):
    times_us: tuple[int, int]  # ``setbacks``


# ---------------------------------------------------------------- from stores


class Stored(Message, tag=41):
    """The store has synced all frames up to `index`."""

    partition: int
    epoch: int
    index: int
    crc: int
    sync_us: Count = 0  # The duration of its syncs, while they are slow


class NotStored(Message, tag=42):
    """There is another writer, the disk is full, or the frame does not continue the store's log."""

    partition: int
    epoch: int
    code: int
    text: str


class BadFrames(Message, tag=43):
    """Some frames are corrupt. LACKS identifies them."""

    partition: int


class SpaceLeft(Message, tag=212):
    report: tuple[str, int, int, int | None]  # `SpaceReport`
