"""The status of a store and of a SessionActor: their responses to `STATUS`.

`trilogue status --json` prints these maps, so their keys are stable. A key is `NotRequired` if it can be absent. Tuples become
lists on the wire, so they are declared as sequences.
"""

from collections.abc import Sequence
from typing import Any, Literal, NotRequired, TypedDict

type TlsMode = Literal["off", "on", "mutual"]


class CountsStatus(TypedDict):
    bytes_in: int
    bytes_out: int
    turned_away: int
    held_back: int
    messages_in: int
    messages_out: int
    frames: int
    retries: int
    lookups: int
    cold_lookups: int
    refusals: dict[str, int]  # by the name of the `Code`
    waits: list[int]
    waited_s: float


class ExpiringCredential(TypedDict):
    what: str  # "certificate", "authority", "client certificate" or "token"
    name: str  # the peer that uses it, or "" if it is the actor's own
    end_s: int  # the Unix time


class ServerStatus(TypedDict):
    """The keys that describe an actor's port. The Supervisor's status has them too."""

    address: str
    connections: int
    tls: TlsMode
    tokens: int
    strangers: int  # connections that have not authenticated yet
    counts: CountsStatus
    expiring: NotRequired[list[ExpiringCredential]]  # only if there are any


class ProcessStatus(ServerStatus):
    name: str
    version: int  # the newest wire version that the actor speaks
    pid: int
    ray_moves: int  # how many moves to another Ray had begun when the actor was created
    niceness: int
    state: str


class InheritanceStatus(TypedDict):
    copied: int
    frames: int
    checked: int  # the number of sessions that were compared
    is_ready: bool  # whether it could take over from its parent after a short pause
    is_verified: bool  # whether its parent's log may be dropped
    problem: str


class ReaderStatus(TypedDict):
    """One share of a named reader. `lag_s` is None if the share has never started, or could not be measured in time."""

    name: str
    share: int
    shares: int
    lag_s: float | None


class BlockingCall(TypedDict):
    """A call that blocks its worker's event loop. `for_s` counts from the worker's first report of it."""

    worker: str
    session: str
    for_s: float


class SessionActorStatus(ProcessStatus):
    role: Literal["session"]
    gave_up: str  # why the last takeover failed
    partition: int | None  # None for a spare
    generation: int  # that of its log
    busy_cores: float  # the process's recent use of the processor
    inheritance: InheritanceStatus | None
    epoch: int
    copies: int
    members: list[str]  # the replicas
    spares: list[str]  # the stores that could replace a replica
    ranges: Sequence[Sequence[Any]]  # each is (first frame, names of its replicas)
    troubles: dict[str, str]  # by store
    took_ms: dict[str, float]  # by step of the takeover
    committed: int
    hot_sessions: int
    copies_wanted: int
    whole_copies: int
    move: list[str]  # the source and the target of the replica that is moving, or nothing
    frames_under_way: int
    is_paused: bool
    readers_lag: int
    subscriptions: int
    workers: dict[str, dict[str, bool]]  # {group: {worker: whether it owns the partition}}
    vacant_slots: dict[str, int]  # how many workers each group lacks, unless it has none
    worker_versions: dict[str, int]  # the lowest wire version, by group
    blocking_calls: dict[str, list[BlockingCall]]  # by group
    workers_silent_s: dict[str, float]  # for how long none of a group's workers has been heard
    waiting_bytes: int
    refuses_messages: str  # names a full replica; the partition still serves reads and deletions
    closed: NotRequired[str]  # why a move has closed the partition; it still serves reads
    floor: int
    retention_behind_s: int  # how long the deletion of expired messages is overdue
    retention_problem: str  # the reason, if it is known
    clock_ahead_s: float
    min_copies: int
    keep_s: int
    keep_bytes: int
    keep_rules: Sequence[Sequence[Any]]  # each has the fields of a `RetentionRule`


class MediumStatus(TypedDict):
    """The keys that a journal's backend adds to the journal's status. Only Redis has the first three."""

    url: NotRequired[str]
    server: NotRequired[str]  # the server's version
    waits_for: NotRequired[str]  # what makes a write durable
    bytes_free: int | None  # None if space is unlimited


class JournalStatus(MediumStatus):
    directory: str
    store: str
    incarnation: int
    files: int
    bytes: int
    freed_bytes: int
    bytes_written: int
    fdatasyncs: int
    full: bool


class AcceptorStatus(TypedDict):
    acceptor: str
    charter: int  # the number of the newest voter set that the store knows, or 0
    acceptors: list[str]  # the stores in that voter set
    member: bool  # whether this acceptor is one of its voters


class IndexStatus(TypedDict):
    indexed_upto: dict[int, int]  # by partition
    memory_bytes: int
    catalogue_bytes: int  # the size of the disk index; scripts rely on this name
    segments: int
    rebuilds: int
    trouble: str


class ScrubberStatus(TypedDict):
    rounds: int
    frames_read: int


class DamageStatus(TypedDict):
    segment: int
    start: int
    end: int
    what: str


class StoredPartitionStatus(TypedDict):
    epoch: int
    writer: str  # the writer's address
    base: int
    last_index: int
    committed_upto: int
    certain: bool
    bytes: int  # an estimate


class StoreStatus(ProcessStatus):
    """The status of a store. The values that can be None are None until the journal is open."""

    role: Literal["store"]
    directory: str
    url: str  # the journal's Redis server, or ""
    store: str | None  # the store's UUID
    incarnation: int | None
    journal: JournalStatus | None
    register: AcceptorStatus | str  # a text says why the acceptor is not open
    index: IndexStatus | None
    scrubber: ScrubberStatus | None
    segments_to_erase: int
    frames_filled: int
    frames_bad: Sequence[Sequence[int]]  # each is (partition, frame)
    damage: list[DamageStatus]
    clock_jump_s: float
    disk_bytes_free: int | None  # also None if space is unlimited
    disk_bytes: int | None  # the size of the disk, or the Redis server's `maxmemory`
    partitions: dict[int, StoredPartitionStatus]


ActorStatus = SessionActorStatus | StoreStatus
"""Either status. Comparing its `role` narrows the type."""
