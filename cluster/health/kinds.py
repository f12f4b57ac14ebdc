"""The kinds of problems, and the type of a problem. Pure. Every actor imports this module, so it needs no client.

Whatever needs an operator's attention is a `HealthProblem` of a kind in `KINDS`. The commands, the console and the metric
`problems` show these, and decide nothing themselves. Each kind has an alert, and says which commands exit with 1 because of it.

A new kind needs an entry here, a function that yields it (``problems``, ``groups`` or ``doctor``), a cause in
`tests/integration/test_problems.py`, and `make reference`. The names of kinds and alerts are public.
"""

from collections.abc import Iterable
from typing import TYPE_CHECKING, Final, Literal, NamedTuple

from trilogue.cluster.status_types import ProblemStatus, Severity
from trilogue.durable.management.statuses import CallStatus

if TYPE_CHECKING:
    from trilogue.durable.management.group_status import GroupStatus
    from trilogue.durable.management.observations import FailingSession

type Command = Literal["status", "handlers status", "doctor"]
Label = Literal["", "actor", "partition", "group", "machine", "reader"]
SEVERITIES: Final[tuple[Severity, ...]] = ("critical", "warning", "info")
FREE_SHARE_MIN: Final = 0.15
CLOCK_ERROR_S_MAX: Final = 5
RETENTION_BEHIND_S_MAX: Final = 60
BACKUP_AGE_HOURS_MAX: Final = 26
BACKLOG_AGE_MINUTES_MAX: Final = 15
READER_LAG_S_MAX: Final = 60


class ProblemKind(NamedTuple):
    name: str
    severity: Severity
    lasts: str  # How long the problem must last before its alert fires, in Prometheus's notation.
    summary: str  # In a text, `{LABEL}` stands for the subject.
    remedy: str
    about: Label = ""  # The label that has a problem's subject.
    topic: str = "system"  # The heading in `doctor`.
    fails: tuple[Command, ...] = ("doctor",)
    # The alert's condition. `$problem` selects this kind in `problems`, `$system` stands for the labels that tell systems
    # apart, and `@name` is a metric.
    query: str = "$problem"
    shares_alert_of: str = ""

    def problem(self, sentence: str, remedy: str = "", subject: object = "") -> HealthProblem:
        return HealthProblem(self, sentence, remedy or self.remedy, str(subject))


class HealthProblem(NamedTuple):
    """Something that is wrong, or soon will be. `subject` is the value of its kind's label, such as a group's name."""

    kind: ProblemKind
    sentence: str
    remedy: str
    subject: str = ""

    @property
    def text(self) -> str:
        return f"{self.sentence}: {self.remedy}"

    def in_general(self) -> HealthProblem:
        """Return the problem in the words of its kind, which name no session."""
        return self.kind.problem(self.kind.summary.replace(f"{{{self.kind.about}}}", self.subject), subject=self.subject)

    def as_json(self) -> ProblemStatus:
        kind = self.kind
        return ProblemStatus(
            kind=kind.name, severity=kind.severity, subject=self.subject, sentence=self.sentence, remedy=self.remedy
        )


KINDS: Final[dict[str, ProblemKind]] = {}


def _add(kind: ProblemKind) -> ProblemKind:
    KINDS[kind.name] = kind
    return kind


def worst_first(problems: Iterable[HealthProblem]) -> list[HealthProblem]:
    names = [*KINDS]
    return sorted(problems, key=lambda one: (SEVERITIES.index(one.kind.severity), names.index(one.kind.name)))


def passes(command: Command, problems: Iterable[HealthProblem]) -> bool:
    return not any(command in one.kind.fails for one in problems)


_SEE_STATUS: Final = "`trilogue status` shows why"
_SEE_HANDLERS: Final = "see `trilogue handlers status`"
SEE_LOGS: Final = "see `trilogue logs --level warning`"
_RUN_DOCTOR: Final = "run `trilogue doctor`"
_ADD_SPACE: Final = "add disk space, or `trilogue up --keep-bytes SIZE`; `trilogue handlers discard` frees failed calls"
_START_WORKER: Final = "start its program, or run `trilogue handlers run MODULE:APP`"
# The systems that should be reporting: those that had metrics or a TrilogueSilent alert within the last day. Including the
# alert keeps it firing when a system is silent for more than a day.
_KNOWN_SYSTEMS: Final = (
    "group by ($system) (last_over_time(@partition_open[1d]))"
    ' or group by ($system) (last_over_time(ALERTS{alertname="TrilogueSilent"}[1d]))'
)


def _without(systems: str, metric: str, condition: str = "") -> str:
    """Return a query for those of `systems` that have no series of `metric` that meets the condition."""
    return f"({systems}) unless on ($system) ({metric}{condition})"


# fmt: off
# ---------------------------------------------------------------------- the monitoring itself

SILENT: Final = _add(ProblemKind(
    "silent", "critical", "2m", "no Supervisor is reporting metrics", "run `trilogue status`, and check the exporter",
    fails=(), query=f"{_without(_KNOWN_SYSTEMS, '@partition_open')} or $problem",
))
NO_METRICS: Final = _add(ProblemKind(
    "no_metrics", "critical", "10m", "Prometheus gets no metrics of any system",
    "check that `trilogue metrics --listen` runs, and that Prometheus scrapes it",
    fails=(), query=f'absent({{__name__=~"@.+"}}) unless on () ({_KNOWN_SYSTEMS})',
))
PROBLEMS_UNKNOWN: Final = _add(ProblemKind(
    "problems_unknown", "warning", "15m", "the metrics lack the list of problems, so most alerts cannot fire",
    "upgrade the exporter and the Supervisors, or see their logs",
    fails=(), query=_without("group by ($system) (@connections)", "@problems"),
))
APPS_UNEXAMINED: Final = _add(ProblemKind(
    "apps_unexamined", "warning", "15m", "the apps cannot be checked, so their problems are unknown",
    "give the exporter the system's token, or see `trilogue handlers status`",
    topic="handlers", fails=(),
))

# ---------------------------------------------------------------------- processes and data

NO_MAJORITY: Final = _add(ProblemKind(
    "no_majority", "critical", "1m", "the metadata quorum has lost its majority, so no failover is possible",
    "see `trilogue status`",
    query="max by ($system) (@register_spare_votes) < 0 or $problem",
))
PARTITION_CLOSED: Final = _add(ProblemKind(
    "partition_closed", "critical", "1m", "partition {partition} accepts no messages", _SEE_STATUS,
    about="partition", fails=("status", "doctor"), query="max by ($system, partition) (@partition_open) == 0 or $problem",
))
PARTITIONS_FULL: Final = _add(ProblemKind(
    "partitions_full", "critical", "1m", "a full store keeps partitions from taking new messages", _ADD_SPACE,
))
CLOSED_BY_MOVE: Final = _add(ProblemKind(
    "closed_by_move", "warning", "5m", "a move has closed the system to writers and workers",
    "finish it with `trilogue export --last` and `trilogue import`, or reopen the old system with `trilogue export --abandon`",
))
RAY_HEAD_DOWN: Final = _add(ProblemKind(
    "ray_head_down", "critical", "2m", "Ray's head does not respond, so no process can restart",
    "`trilogue status` shows how to bring it back",
    fails=("status", "doctor"),
))
STORE_CLOSED: Final = _add(ProblemKind(
    "store_closed", "warning", "5m", "{actor} accepts no messages, for example because it is full", _SEE_STATUS,
    about="actor", fails=("status", "doctor"), query="max by ($system, actor) (@store_open) == 0 or $problem",
))
ACTORS_MISSING: Final = _add(ProblemKind(
    "actors_missing", "warning", "5m", "some of the system's processes do not respond", "`trilogue status` names them",
    fails=("status", "doctor"),
))
GATEWAY_SILENT: Final = _add(ProblemKind(
    "gateway_silent", "warning", "5m", "a gateway has stopped reporting", "`trilogue status` names it; start it again",
    topic="gateways", fails=(),
    # A Supervisor soon forgets a silent gateway, so the alert goes on while none is left.
    query="$problem or "
    + _without('max by ($system) (max_over_time(@problems{kind="gateway_silent"}[1d])) > 0', "@gateway_up", " == 1"),
))
READER_BEHIND: Final = _add(ProblemKind(
    "reader_behind", "warning", "5m", f"the reader {{reader}} is over {READER_LAG_S_MAX} s behind, or its lag is unknown",
    "`trilogue status` names the shares; start their processes, or add shares",
    about="reader", topic="readers", fails=(),
))
COPIES_BELOW_TARGET: Final = _add(ProblemKind(
    "copies_below_target", "warning", "10m", "partition {partition} has too few copies",
    "bring its stores back, or `trilogue up --stores N`",
    about="partition", query="min by ($system, partition) (@missing_copies) > 0 or $problem",
))
COPIES_TOGETHER: Final = _add(ProblemKind(
    "copies_together", "warning", "1h", "several copies of a partition are on one machine",
    "bring the lost machine back, or add another",
    topic="copies", fails=(),
))
REFILL_DOES_NOT_END: Final = _add(ProblemKind(
    "refill_does_not_end", "warning", "1h", "stores have been missing frames for an hour", SEE_LOGS,
    query="max by ($system) (@refilling_stores) > 0 or max by ($system) (@damaged_frames) > 0",
))
INDEX_TROUBLE: Final = _add(ProblemKind(
    "index_trouble", "warning", "15m", "{actor} cannot keep its index up to date", SEE_LOGS,
    about="actor", fails=(),
))
THROTTLING: Final = _add(ProblemKind(
    "throttling", "warning", "15m", "partition {partition} is throttling its clients",
    "send less, or use faster disks; `trilogue top` shows the slow store",
    about="partition",
))
SATURATED: Final = _add(ProblemKind(
    "saturated", "info", "1h", "a partition is limited by the one core of its SessionActor",
    "`trilogue status` shows how to add partitions",
    topic="partitions",
))
DIVISION_FAILED: Final = _add(ProblemKind(
    "division_failed", "warning", "5m", "adding partitions has failed", _SEE_STATUS,
))
MOVE_UNFINISHED: Final = _add(ProblemKind(
    "move_unfinished", "warning", "1h", "a move to another Ray is unfinished",
    "`trilogue up --move --ray-address NEW` continues the move",
))
RETENTION_BEHIND: Final = _add(ProblemKind(
    "retention_behind", "warning", "5m", "partition {partition} keeps expired messages", _SEE_STATUS,
    about="partition", query=f"max by ($system, partition) (@retention_behind_seconds) > {RETENTION_BEHIND_S_MAX}",
))
CLOCK: Final = _add(ProblemKind(
    "clock", "warning", "5m", "{actor} has detected a wrong clock", _RUN_DOCTOR,
    about="actor",
    query=f"max by ($system, actor) (abs(@log_time_ahead_seconds) > {CLOCK_ERROR_S_MAX}"
    f" or abs(@clock_jump_seconds) > {CLOCK_ERROR_S_MAX})",
))
LOW_PRIORITY: Final = _add(ProblemKind(
    "low_priority", "info", "1h", "the system's processes run at a low priority",
    "start Ray with RAY_worker_niceness=0 on each node, and not under `nice`",
    topic="Ray",
))
UPGRADE_UNFINISHED: Final = _add(ProblemKind(
    "upgrade_unfinished", "warning", "6h", "some of the system's processes run an earlier release",
    "install the same release on all machines, and restart them one at a time",
    topic="versions",
))

# ---------------------------------------------------------------------- deadlines

DISK_ALMOST_FULL: Final = _add(ProblemKind(
    "disk_almost_full", "warning", "5m", f"{{actor}} has less than {FREE_SHARE_MIN:.0%} of its space left", _ADD_SPACE,
    about="actor", topic="disk", query=f"min by ($system, actor) (@disk_free_bytes / @disk_size_bytes) < {FREE_SHARE_MIN}",
))
DISK_FULL_IN_A_DAY: Final = _add(ProblemKind(
    "disk_full_in_a_day", "warning", "30m", "{actor} will be full within a day", _ADD_SPACE,
    about="actor", fails=(), query="min by ($system, actor) (predict_linear(@disk_free_bytes[3h], 86400)) <= 0",
))
BACKUP_OLD: Final = _add(ProblemKind(
    "backup_old", "warning", "5m", f"the last backup is more than {BACKUP_AGE_HOURS_MAX} hours old",
    "check the job that runs `trilogue backup`",
    topic="backup", fails=(), query=f"min by ($system) (@backup_age_seconds) > {BACKUP_AGE_HOURS_MAX} * 3600",
))
CERTIFICATE_EXPIRING: Final = _add(ProblemKind(
    "certificate_expiring", "warning", "5m", "a certificate expires within two weeks",
    "renew it (`trilogue certs DIR`), and copy it to each machine",
    topic="certificate",
))
TOKEN_EXPIRING: Final = _add(ProblemKind(
    "token_expiring", "warning", "5m", "a token that is in use expires within a week",
    "replace its file with one from `trilogue tokens new`",
    topic="tokens", fails=(),
))
FAILED_CALLS_EXPIRING: Final = _add(ProblemKind(
    "failed_calls_expiring", "warning", "5m", "failed calls of {group} expire within a week, and cannot be resumed after that",
    "`trilogue calls --status failed` lists them, and says how to resume them",
    about="group", topic="calls", fails=(),
))

# ---------------------------------------------------------------------- apps

NO_WORKER: Final = _add(ProblemKind(
    "no_worker", "critical", "5m", "{group} has no worker, so its work waits", _START_WORKER,
    about="group", topic="workers", fails=("handlers status", "doctor"),
))
WORKERS_FROZEN: Final = _add(ProblemKind(
    "workers_frozen", "critical", "1m", "the workers of {group} do not respond, so its work waits", "restart them",
    about="group", topic="workers", fails=("handlers status", "doctor"),
))
APP_STOPPED: Final = _add(ProblemKind(
    "app_stopped", "warning", "15m", "{group} has no worker, but nothing waits for it yet", _START_WORKER,
    about="group", topic="workers", fails=("handlers status",),
))
WORKERS_MISSING: Final = _add(ProblemKind(
    "workers_missing", "warning", "15m", "{group} has fewer workers than were deployed",
    "deploy it again, unless `ray status` shows that they wait for a node",
    about="group", topic="workers", fails=(),
))
WORKER_BLOCKED: Final = _add(ProblemKind(
    "worker_blocked", "warning", "2m", "a call blocks a worker of {group}", _SEE_HANDLERS,
    about="group", topic="handlers", query="max by ($system, group) (@handler_blocked_workers) > 0 or $problem",
))
SESSIONS_PARKED: Final = _add(ProblemKind(
    "sessions_parked", "warning", "5m", "handlers of {group} have failed", _SEE_HANDLERS,
    about="group", topic="handlers", fails=("handlers status", "doctor"),
    query="max by ($system, group) (@handler_parked_sessions) > 0 or $problem",
))
STEP_FAILING: Final = _add(ProblemKind(
    "step_failing", "warning", "5m", "a step of {group} keeps failing", _SEE_HANDLERS,
    about="group", topic="handlers", shares_alert_of=SESSIONS_PARKED.name,
))
CALL_HUNG: Final = _add(ProblemKind(
    "call_hung", "warning", "5m", "a call of {group} has made no progress for a long time", _SEE_HANDLERS,
    # A busy group of agents always has some long calls, so the alert depends on one call's age, not on their number.
    about="group", topic="handlers", query="max by ($system, group) (@handler_hung_seconds) > 900",
))
BACKLOG_OLD: Final = _add(ProblemKind(
    "backlog_old", "warning", "5m", f"work has been waiting for {{group}} for more than {BACKLOG_AGE_MINUTES_MAX} minutes",
    "add workers, or see `trilogue handlers status` for a limit that holds it back",
    about="group", topic="handlers", fails=(),
))
PATTERNS_DIFFER: Final = _add(ProblemKind(
    "patterns_differ", "warning", "15m", "the workers of {group} have different patterns",
    "stop the workers that run the former code",
    about="group", topic="workers", fails=("handlers status",),
))
WORKERS_OUTDATED: Final = _add(ProblemKind(
    "workers_outdated", "warning", "1h", "workers of {group} run an earlier release", "upgrade them, and restart them",
    about="group", topic="versions",
))
WORKERS_TOGETHER: Final = _add(ProblemKind(
    "workers_together", "info", "1h", "all workers of {group} are on one machine", "run two or more",
    about="group", topic="workers",
))
WORKER_WARNING: Final = _add(ProblemKind(
    "worker_warning", "info", "1h", "a worker of {group} has a warning", _SEE_HANDLERS,
    about="group", topic="workers", fails=(),
))
FAILED_CALLS_DROPPED: Final = _add(ProblemKind(
    "failed_calls_dropped", "warning", "5m", "failed calls of {group} were dropped for age or space, and cannot be resumed",
    "fix the error, and resume or discard the other failed calls; or raise `--keep-bytes`",
    about="group", topic="calls", fails=(),
))
SIGNALS_UNRECEIVED: Final = _add(ProblemKind(
    "signals_unreceived", "warning", "5m", "in the last day, signals for calls of {group} went unreceived",
    "`trilogue handlers status` lists them; resume a failed call, or else do what its signal was sent for, or tell the sender",
    about="group", topic="calls", fails=(),
))
CALLS_FAILED: Final = _add(ProblemKind(
    "calls_failed", "info", "15m", "calls of {group} have failed with an error, or with a refusal that nobody has collected",
    "`trilogue calls --status failed` lists them, and says how to resume them",
    about="group", topic="calls", fails=(),
))

# ---------------------------------------------------------------------- the set-up, which `doctor` measures

DISK_UNUSABLE: Final = _add(ProblemKind(
    "disk_unusable", "warning", "30m", "the disk of {actor} cannot be written to or examined", _RUN_DOCTOR,
    about="actor", topic="disk",
))
FSYNC: Final = _add(ProblemKind(
    "fsync", "warning", "1h", "fsync on {actor} is slow, or too fast to be durable", _RUN_DOCTOR,
    about="actor", topic="fsync",
))
CLOCKS_DIFFER: Final = _add(ProblemKind(
    "clocks_differ", "warning", "30m", "the clock of {machine} differs from that of the exporter", "run NTP on both machines",
    about="machine", topic="clock",
))
FEW_OPEN_FILES: Final = _add(ProblemKind(
    "few_open_files", "info", "1h", "{machine} allows too few open files", _RUN_DOCTOR,
    about="machine", topic="open files",
))
KILLED_FIRST: Final = _add(ProblemKind(
    "killed_first", "info", "1h", "the system's processes are the first to be killed if {machine} runs out of memory",
    _RUN_DOCTOR, about="machine", topic="memory",
))
VERSIONS_DIFFER: Final = _add(ProblemKind(
    "versions_differ", "info", "6h", "the machines have different versions of Python, SQLite, Ray or trilogue",
    "install the same versions on all machines",
    topic="versions",
))
HEAD_UNPROTECTED: Final = _add(ProblemKind(
    "head_unprotected", "info", "1h", "the system lacks a protection against the loss of Ray's head", _RUN_DOCTOR,
    topic="Ray",
))
NODES_KEPT: Final = _add(ProblemKind(
    "nodes_kept", "info", "1h", "the system runs on nodes that Ray's autoscaler manages", _RUN_DOCTOR,
    topic="autoscaler",
))
PORT_TAKEN: Final = _add(ProblemKind(
    "port_taken", "info", "1h", "a process does not have its assigned port", _RUN_DOCTOR,
    topic="ports",
))
RAY_WITHOUT_TOKEN: Final = _add(ProblemKind(
    "ray_without_token", "info", "1h", "Ray runs without a token", "start Ray with RAY_AUTH_MODE=token",
    topic="Ray",
))
NO_TLS: Final = _add(ProblemKind(
    "no_tls", "info", "1h", "messages cross the network unencrypted", "stop the system, and start it with --tls on",
    topic="TLS",
))
ROTATION_UNFINISHED: Final = _add(ProblemKind(
    "rotation_unfinished", "info", "6h", "a former token of the system is still valid",
    "once all clients have the new token, run `trilogue tokens retire`",
    topic="tokens",
))
# fmt: on


PERSISTENT_S: Final = 10


def persistently_failing(group: GroupStatus) -> list[FailingSession]:
    """Return the sessions that have been failing for `PERSISTENT_S`. Only these count, because a brief retry is routine."""
    return [one for one in group.get("failing", ()) if one["status"] == CallStatus.FAILING and one["for_s"] >= PERSISTENT_S]
