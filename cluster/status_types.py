"""The types of a system's status, and of the parts that Supervisors and gateways contribute to it.

`trilogue status --json` prints these maps, so their keys are stable. ``trilogue.actors.status`` has the types of stores and
SessionActors. A key is `NotRequired` if it can be absent.
"""

from collections.abc import Sequence
from typing import Any, Final, Literal, NotRequired, TypedDict

from trilogue.actors.protocol.delivery.named_limits import LimitStatus
from trilogue.actors.status import ActorStatus, ReaderStatus, ServerStatus

type GatewayState = Literal["open", "silent", "stopped"]


class RayStatus(TypedDict):
    address: str
    temp_dir: str  # empty if the system has joined an existing Ray cluster
    answers: bool | None  # whether Ray's head responds; None unless a Supervisor has checked


class RunFacts(TypedDict):
    """Where the system runs, according to its run file. The values are None if no run file is known."""

    data: str | None
    started_by: str | None
    ray: RayStatus | None
    logs: str | None


class GatewayReport(TypedDict):
    name: str
    url: str
    readers: int
    sessions: int
    requests: int
    delayed: int
    refused: int
    failed: int


class GatewayStatus(GatewayReport):
    state: GatewayState


class VoterSetStatus(TypedDict):
    charter: int  # the number of the voter set, or 0 if none exists yet
    stores: list[str]
    answering: list[str]  # the voters that can vote
    may_lose: int | None  # negative if there is no majority, and None if no voter set exists yet


STILL_STARTING: Final = "it is still starting"
"""The one reason in the register's `gone` for which a voter is not lost."""


class RegisterStatus(VoterSetStatus):
    gone: dict[str, str]  # {lost voter: the reason}


class RegisterKeeperStatus(RegisterStatus):
    lost: bool  # whether the majority will not recover without an operator
    moves: int
    problem: str


class AssignmentStatus(TypedDict):
    actor: str | None
    epoch: int
    state: str
    since: str
    failovers: int


class MoveStatus(TypedDict):
    partition: int
    source: str
    target: str


class BalanceStatus(TypedDict):
    replicas_left: int  # including those in `moving`
    writers_left: int
    moving: list[MoveStatus]
    waits_for: str  # why no further replica begins to move, or ""


class DivisionStatus(TypedDict):
    before: int
    partitions: int
    step: str  # "copying" or "verifying"
    percent: int  # of the frames that are copied
    problem: str


class BackupStatus(TypedDict):
    """The moment whose state the last complete backup has, by the Supervisor's clock."""

    at: str  # in UTC, as in ISO 8601
    age_s: float


class SupervisorStatus(ServerStatus):
    role: Literal["supervisor"]
    name: str
    version: int  # the newest wire version that the actor speaks
    leads: bool
    pid: int
    ray_moves: int
    ray_has_token: bool | None  # None for a system in one process.
    state: str
    run: RunFacts | None
    is_current: bool  # whether `record` is known to be up to date
    watched: dict[str, str]  # {actor: its state}
    processes: dict[str, int]  # {actor: its process id}
    losses: dict[str, int]  # by actor
    record: dict[str, Any]  # the fields of the `ClusterRecord`, including those of later releases
    copies: int
    min_copies: int
    keep_s: int
    keep_bytes: int
    keep_rules: Sequence[Sequence[Any]]  # each has the fields of a `RetentionRule`
    stores: list[str]
    machines: dict[str, str]  # {actor: the machine to which it is assigned}
    drained: list[str]
    gone: list[str]  # the lost machines
    releasable: dict[str, str] | None  # {machine that Ray's autoscaler may release: its host name}
    register: RegisterKeeperStatus
    partitions: dict[int, AssignmentStatus]
    spare_sessions: list[str]
    generation: int  # that of the logs that serve
    division: DivisionStatus | None
    balance: BalanceStatus | None
    last_backup: BackupStatus | None
    gateways: list[GatewayStatus]
    failovers: int


type AnyActorStatus = ActorStatus | SupervisorStatus
"""Any response to `STATUS`. Comparing its `role` narrows the type."""


class PartitionSummary(TypedDict):
    partition: int
    state: str
    actor: str | None  # None if the writer does not respond
    epoch: int
    copies: int
    stores: list[str]  # the current replicas
    spares: list[str]  # the stores that could replace a replica now
    address: str
    committed: int
    floor: int  # all messages in frames up to this one were deleted
    retention_behind_s: int | None  # how long the deletion of expired messages is overdue
    hot_sessions: int
    clock_ahead_s: float | None  # how far the log's timestamps are ahead of the stores' clocks
    since: str | None
    failovers: int | None  # None if no Supervisor responds


class IndexSummary(TypedDict):
    percent: int  # how much of the committed log is indexed
    bytes: int
    trouble: str


class StoreSummary(TypedDict):
    name: str
    state: str
    address: str
    directory: str
    url: str
    store: str | None
    incarnation: int | None
    bytes: int
    files: int
    full: bool
    disk_bytes_free: int | None
    clock_jump_s: float
    partitions: int
    index: IndexSummary


class RetentionRuleStatus(TypedDict):
    pattern: str
    keep_s: int
    last: int


class RetentionStatus(TypedDict):
    """The retention settings. The numbers are None if no actor reports them, and `rules` is present only if it is not empty."""

    rules: NotRequired[list[RetentionRuleStatus]]  # the rules in force
    keep_s: int | None
    keep_bytes: int | None


class Margin(TypedDict):
    """How many more stores can be lost. ``trilogue.cluster.running.status`` has the rules."""

    at_once: int | None
    in_turn: int | None


class Margins(TypedDict):
    acks: Margin
    register: Margin


class UnservedGroup(TypedDict):
    """A group without a worker. `waiting` counts its calls and messages, and is None if that takes too long."""

    group: str
    waiting: int | None


type StuckKind = Literal["blocking", "parked", "retrying", "failing", "hung"]


class StuckSessions(TypedDict):
    """A group's sessions that make no progress for one kind of reason. If `exact` is false, `count` is a lower bound."""

    group: str
    kind: StuckKind
    count: int
    exact: bool
    sessions: list[str]  # the few that have been stuck the longest
    for_s: float  # how long the first of them has been stuck
    needs_choice: NotRequired[bool]  # present only for parked calls that wait for `--anyway` or `--afresh`
    has_failed: NotRequired[bool]  # present only for hung calls with an earlier attempt that has failed


type Severity = Literal["critical", "warning", "info"]


class ProblemStatus(TypedDict):
    kind: str
    severity: Severity
    subject: str  # the partition, actor, group, machine or reader that it concerns, or ""
    sentence: str
    remedy: str


class SystemStatus(RunFacts):
    """The data of `trilogue status --json`."""

    format: int
    cluster: str
    addresses: list[str]
    partitions: list[PartitionSummary]
    division: NotRequired[DivisionStatus]  # only while partitions are being added
    balance: NotRequired[BalanceStatus]  # only while replicas or writers have to move
    last_backup: NotRequired[BackupStatus | None]  # None if there is none; missing if no Supervisor reports it
    unserved: NotRequired[list[UnservedGroup]]  # only in `trilogue status`, if there are any
    stuck: NotRequired[list[StuckSessions]]  # likewise
    unexamined: NotRequired[list[str]]  # likewise: the groups whose sessions could not be read in time
    limits: NotRequired[dict[str, list[LimitStatus]]]  # likewise: the named limits in use, by group
    held_back: NotRequired[dict[str, list[str]]]  # likewise: the work that waits because of a worker's bound, by group
    readers: NotRequired[list[ReaderStatus]]  # likewise: the shares of named pattern readers
    problems: NotRequired[list[ProblemStatus]]  # only in `trilogue status`, the worst first
    spare_sessions: list[str]
    failovers: int | None  # None if no Supervisor responds
    stores: list[StoreSummary]
    gateways: list[GatewayStatus]
    missing: list[str]  # the actors that do not respond
    retention: RetentionStatus
    register: RegisterStatus
    may_lose: Margins
    protects_against: str
    actors: dict[str, AnyActorStatus]
