"""What a store receives: a writer's frames, reads of its logs, and the register's votes."""

from collections.abc import Iterable, Mapping, Sequence
from enum import IntEnum
from typing import Annotated, Any, Final, NamedTuple, Self

from msgspec import Meta, structs

from trilogue.wire.batches import ReaderBatch
from trilogue.wire.messages import Count, Message, Ordinal, Positive, Request, Right
from trilogue.wire.pattern_pages import PackedPage, PageQueryFields
from trilogue.wire.to_session_actors import HistoryPage

RELEASE_BASE: Final = (1, 1)
"""The `first` and `prev_crc` of a JOIN by which a store gives up all its frames of a log.

No log has this position, because frame 1 follows the CRC 0. So a replay of that JOIN keeps no frame.
"""

type _Epoch = Annotated[int, Meta(gt=0, le=(1 << 63) - 1)]
type _Lacked = tuple[int, int, int]
"""The first frame of the store's contiguous log, and the index (or 0) and CRC of the next frame that must be backfilled."""

# ---------------------------------------------------------------- from writers


class TailEntry(NamedTuple):
    """Identifies one of the last frames in a store's log, so that a new writer can compare the stores' logs."""

    frame_index: int
    epoch: int
    crc: int


class StoreView(NamedTuple):
    """A store's view of a partition: the highest epoch that it has seen, and its last frame."""

    epoch: int  # from either a fence or a frame
    last_index: int


class FenceResponse(NamedTuple):
    """A store's response to a fence, which describes the frames that the store holds for the partition.

    The old writer can never get a confirmation from this store for a frame that the response does not cover.

    `base` is the index of the first frame in the store's chain, so it is 1 if the store has the whole log. `tail` lists the
    frames from max(`committed_upto`, `base`) to the last frame. If that list starts at `base` and `base` is above 1, an extra
    first entry (base - 1, 0, CRC) identifies the preceding frame.

    `certain` is false if the store may have lost data and has not received a JOIN since. In that case, the store may once have
    held a frame that it now lacks. The store counts as a *replica* only if the partition record names its current incarnation.
    """

    committed_upto: int
    certain: bool
    base: int
    tail: list[TailEntry]


class Append(Message, tag=35):
    """The store responds with STORED or NOT_STORED."""

    partition: int
    epoch: int
    writer: str
    frames: Annotated[list[bytes], Meta(min_length=1)]


class Heartbeat(Message, tag=34):
    """The writer is alive. The store responds only to report another writer (NOT_STORED) or corruption (BAD_FRAMES)."""

    partition: int
    epoch: int
    writer: str
    is_warm: bool  # Whether the store keeps its index up to date, so that the next writer can use it at once


class Inspect(Request[StoreView], tag=31):
    partition: int


class Heard(Request[tuple[int, int, int]], tag=32):
    """Returns the writer's epoch, the ms since its last heartbeat (-1 if it is disconnected), and its timeout in ms."""

    partition: int


class Fence(Request[FenceResponse], tag=33):
    partition: int
    epoch: _Epoch
    writer: str
    address: str


class Join(Request[FenceResponse], tag=36):
    """The store becomes a replica from the frame `first` on."""

    partition: int
    epoch: _Epoch
    writer: str
    address: str
    number: Positive
    first: Positive
    prev_crc: Annotated[int, Meta(ge=0, lt=1 << 32)]
    intervals: Sequence[tuple[Positive, Positive]]  # The frames that the partition's record lists for this store

    def __post_init__(self) -> None:
        if (self.first == 1 and self.prev_crc not in (0, RELEASE_BASE[1])) or any(start > end for start, end in self.intervals):
            raise ValueError("no log has these frames")


class Lacks(Request[_Lacked], tag=37):
    partition: int


class Fill(Request[_Lacked], tag=38):
    partition: int
    epoch: int
    writer: str
    frames: list[bytes]


class Clock(Request[tuple[int, int, int]], tag=40):
    """Returns a `ClockReading`."""


class Disk(Request[tuple[int, int, int, int] | None], tag=210):
    """Returns a `DiskReport`. With `probe`, a store without recent writes measures its disk with a temporary file."""

    probe: bool


class Space(Request[str | None], tag=211):
    """Returns the disk's name. The store sends SPACE_LEFT before that, and after each change."""


class Backlog(Request[tuple[bool, bool]], tag=213):
    """Returns a `BacklogReport`."""

    partition: int


class Partitions(Request[list[int]], tag=55):
    """Returns the logs of which the store has frames."""


class Checkup(Request[dict[str, Any]], tag=63):
    """Returns the facts for `trilogue doctor` (``host_checks``)."""


# ---------------------------------------------------------------- reads


class LogRead[Value](Request[Value], kw_only=True):
    """A read of one log. One that takes a list may answer only for its first items."""

    partition: Count = -1  # So a store refuses a read that was not sent through `at`.
    upto: int = 0

    def at(self, partition: int, upto: int = 0) -> Self:
        """Return this read for a log whose last committed frame is `upto`. Only the reads of an index need that."""
        return structs.replace(self, partition=partition, upto=upto)


class Frames(LogRead[list[bytes]], tag=51):
    """Returns as many frames as fit. A span can reach beyond both ends (``spans``)."""

    first: int
    last: int


class FrameCrc(LogRead[tuple[int | None, int]], tag=171):
    """Returns a frame's CRC, or None inside a span, and its epoch."""

    frame: int


class Outline(LogRead[tuple[int | None, bool, list[Any] | None]], tag=39):
    """For a frame that all stores have lost, returns the CRC before it, whether that is certain, and its indexed records."""

    index: int
    crc: int


class PageRange(NamedTuple):
    """Asks for up to `limit` consecutive messages after the seq `after`."""

    session: str
    after: Ordinal
    limit: int
    size_bytes: int = 1 << 62  # As in HISTORY. The store has a limit of its own.
    with_bodies: bool = True  # Otherwise the bodies are empty, and `sent_at_us` may be 0.


class Pages(LogRead[Annotated[list[HistoryPage], Meta(min_length=1)]], tag=141):
    """Returns messages in their current form. A bulk read gets a larger response, but waits for other bulk reads."""

    right = Right.READ
    wanted: Annotated[list[PageRange], Meta(min_length=1)]
    is_bulk: bool = False

    def named_sessions(self) -> Iterable[str]:
        return (one.session for one in self.wanted)


class CatchUp(LogRead[tuple[list[int], list[int], ReaderBatch | None]], tag=198):
    """Returns the `SessionBatch` that fits this credit (``fan_out``)."""

    sessions: list[str]
    afters: list[Count]
    messages: int
    size_bytes: int

    def __post_init__(self) -> None:
        if not 0 < len(self.sessions) == len(self.afters):
            raise ValueError("it needs sessions, and a seq for each")


class Recalls(LogRead[list[list[Any]]], tag=59):
    """Returns each sender's numbered records in the order of n, up to `history_bytes_max`. It may have none of the numbers."""

    wanted: Sequence[tuple[str, str, int, int]]  # session, sender_id, first_n, last_n


class SessionStateQuery(NamedTuple):
    """A query to a store for a session's state, including these senders and keys."""

    session: str
    senders: list[str]
    keys: list[str]


class States(LogRead[tuple[int, int, list[Any], list[Any]]], tag=56):
    """Returns the last stored time, the frame as of which the states hold, each `StoredSessionState`, and the clock's jumps.

    A state has keys only if its query names one, and properties only if the session has any. Its senders are those that are
    not streamed. The senders of the session `STREAMS` are the ids of streams.
    """

    asked: list[SessionStateQuery]


class Among(IntEnum):
    """The sessions that NAMES lists."""

    KNOWN = 0  # Those with any state, even without messages. The response has no extents.
    WITH_PROPERTIES = 1  # Likewise without extents
    WITH_MESSAGES = 2  # Even if all are trimmed or deleted. A restricted token gets no hidden session.
    EXISTING = 3  # Those that LIST shows and that `selection` selects


class Names(LogRead[tuple[list[str], list[tuple[int, int, int | None]], str | None]], tag=115):
    """Returns sessions in order from the name `start` on, their *extents*, and the next `start`.

    An extent is the first available seq, the last seq, and the time of that message unless it is gone.
    """

    among: Among
    start: str
    count: Positive = 1 << 62  # The store has a limit of its own.
    selection: tuple[str, str, Sequence[str] | None] = "*", "", None  # A `NameFilter`

    @property
    def right(self) -> Right:
        return Right.READ_ALL if self.among is Among.WITH_MESSAGES else Right.SYSTEM


class Fact(IntEnum):
    """A seq or a time of a session."""

    FIRST = 0  # The first available one, or else the next one
    LAST = 1
    DELETED_UPTO = 2
    LAST_AT_FRAME = 3  # The last one in the frames up to `Facts.point`
    FIRST_SINCE = 4  # The first available one that was stored since the time `Facts.point`, or else the next one
    ANY_SINCE = 5  # Likewise, but it may be gone
    LAST_TIME = 6  # A time in µs after which none of its messages was stored, or 0 if that is unknown


class Facts(LogRead[Annotated[list[list[int]], Meta(min_length=1)]], tag=66):
    """Returns these facts for each session."""

    sessions: list[str]
    wanted: Annotated[list[Fact], Meta(min_length=1, max_length=len(Fact))]
    point: int = 0

    @property
    def right(self) -> Right:
        return Right.READ if {*self.wanted} <= {Fact.DELETED_UPTO, Fact.LAST_AT_FRAME, Fact.LAST_TIME} else Right.SYSTEM


class Folds(LogRead[tuple[list[Any], str | None]], tag=58):
    """Returns the folds that are worth logging from the name `start` on, and the next `start`."""

    start: str
    keys_from_us: int  # Keys that were stored since then are not folded.


class Old(LogRead[int], tag=52):
    """Returns the last frame that is older than `before_us` or followed by more than `size_bytes`, or the rule's watermark."""

    before_us: int
    size_bytes: int
    rule: Sequence[Sequence[Any]]  # `Watermarks.upto_of`


class Spared(LogRead[tuple[list[tuple[str, int, int]], int]], tag=57):
    """Returns the `ExpiryRule`s that must precede these to spare waiting calls, and the next `above` or 0."""

    rules: Sequence[tuple[str, Ordinal, Ordinal]]
    above: Ordinal


class ChangedSessions(LogRead[tuple[list[str], int] | None], tag=65):
    """Returns the users' sessions that the frames after `above` have changed, and the last frame seen. None stands for all."""

    above: Count


class Edits(LogRead[tuple[list[Any], tuple[str, int] | None]], tag=64):
    """Returns the session's edits after `revision` that are not superseded, and where to continue."""

    session: str
    revision: int
    above: int | None  # If given, it also covers all later sessions, but only the edits after this frame.

    @property
    def right(self) -> Right:
        return Right.READ if self.above is None else Right.READ_ALL


class SentBy(LogRead[tuple[list[int], int | None]], tag=174):
    """Returns the seqs of the sender's messages that are neither erased nor deleted, even trimmed, and the next `after`."""

    right = Right.READ
    session: str
    sender: str
    after: int


class Keys(LogRead[tuple[list[Any], tuple[str, str] | None]], tag=163):
    """Returns each `ExportedKey` after this place that is valid at `now_us`, and where to continue."""

    session: str
    key: str
    now_us: int


class Origin(LogRead[tuple[int, list[int]]], tag=120):
    """Returns the frame after which all retained messages lie, and the `baseline` for SCAN: how far retention had advanced."""

    right = Right.READ_SOME


class Scan(LogRead[PackedPage], tag=119):
    """Returns a page as FOLLOW does, from the frames up to `last` (``pattern_scan``)."""

    right = Right.READ_SOME
    query: PageQueryFields
    last: int
    baseline: Sequence[Ordinal]


class EraseNow(LogRead[tuple[list[int] | None, bool]], tag=243):
    """Removes erased bodies from these segments, or from all.

    Returns the segments that still have some, or None until the erasures are located, and whether the store is full.
    """

    segments: list[int] | None


class Rewritten(LogRead[tuple[str, list[Any] | None]], tag=244):
    """Returns a new state, and the ranges of frames that compaction may have changed since `state`. None stands for all."""

    state: str


# ---------------------------------------------------------------- the register (``register.votes``, ``votes``)

type BallotFields = tuple[Ordinal, str]
type ValueFields = tuple[Ordinal, bytes, bool]
type VoteFields = tuple[bool, BallotFields, BallotFields, ValueFields | None]


class VoterSet(Request[tuple[Annotated[str, Meta(min_length=1)], int, dict[str, str]]], tag=71):
    """Returns the store's acceptor, and the number (0 if it is unknown) and the acceptors of this voter set or the newest."""

    number: Ordinal = 0


class Found(Request[None], tag=72):
    """The store learns this voter set."""

    number: int
    acceptors: Mapping[str, str]


class Prepare(Request[VoteFields], tag=73):
    """Phase 1 of Paxos. Returns a `Vote`."""

    voter_set: Ordinal
    key: str
    n: Ordinal
    proposer: str


class Accept(Request[tuple[bool, BallotFields]], tag=74):
    """Phase 2 of Paxos. Returns whether the value is accepted, and the promised ballot."""

    voter_set: Ordinal
    key: str
    n: Ordinal
    proposer: str
    value: ValueFields


type RegisterRequest = VoterSet | Found | Prepare | Accept
