"""The records that a handler group stores in the log. All are ordinary messages in internal sessions:

    $trilogue/commits/GROUP/SESSION~K    the session's commits; the newest one holds its complete state
    $trilogue/results/GROUP/SESSION~K    {seq: outcome}: an actor's older results, which are no longer in its newest commit
    $trilogue/checkpoints/GROUP~K        where the next worker of each share resumes (``checkpoints``)
    $trilogue/alarms/GROUP/SPAN~K        [due_us, session]: check this session at that time. One session per ten minutes
    $trilogue/parked/GROUP~K             sessions that were parked, for `trilogue handlers status`
    $trilogue/parked/GROUP:suspended~K   actors that were suspended (``bookkeeping.session_lists``)
    $trilogue/parked/GROUP:scans~K       the last scan that has completed that list
    $trilogue/takeovers/GROUP~K          the shares whose last worker did not finish their backlog
    $trilogue/workers/GROUP~K            each worker's patterns and warnings; only in partition 0

``failures`` has the sessions of failed calls.

K is the lowest number that puts the internal session in the same partition as the sessions that it describes. Retention removes
superseded commits and checkpoints. The other sessions are trimmed by the code that writes them (``actors.session.retention``).

A division renames these sessions, and keeps their seqs and sender numbers. Commits and results follow their session. The others
are copied to each new partition, so their readers skip the sessions of other partitions (`GroupSessionNames.has`).

All workers write commits and checkpoints under one sender id, `WRITER`. A worker that has read message k of such a session
writes the next one with n = k + 1. If several workers do so, only one succeeds. Later versions may append fields to these
records.
"""

import re
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from enum import IntEnum
from typing import Any, Final, NamedTuple

import msgpack

from trilogue.actors.protocol.errors import UsageError
from trilogue.actors.protocol.format import handler_sessions
from trilogue.actors.protocol.format.grants import GRANTS, restored_name
from trilogue.actors.protocol.format.handler_sessions import OpenWaits, Results, Stall, plain_name
from trilogue.actors.protocol.format.headers import Content, HeadedBody, joined, split
from trilogue.actors.protocol.format.idempotency_keys import LateCalls
from trilogue.actors.protocol.format.stored_kinds import StoredKind
from trilogue.actors.protocol.ids import RESERVED, partition_of, plain_text, sender_id_of
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.sequencing.conditional_writes import SHARED_ID
from trilogue.commits.calls.schedule_rules import PastRuns, with_run
from trilogue.commits.long_calls import CallSignal, Suspension, Taken, failing_steps_of, remaining
from trilogue.commits.origins import Moved, with_skipped, with_timer
from trilogue.commits.timers import TimerIndex, Timers, UnreadTimers, first_of, without

WRITER: Final = sender_id_of("$", SHARED_ID)
SPAN_US: Final = 600_000_000
AT_ONCE: Final = 0
"""The due time of a wake-up that fires immediately. Operator commands use it to make a worker reload a session."""
KEPT_MESSAGE: Final = 19
"""The kind of the journal entry that has a copy of its event's message (``replay.journal``)."""
SIGNALLED: Final = 1
"""Like `AT_ONCE`, but the worker does not pause the session, because the new commit is already stored."""
REMOVED: Final = b""
"""The body of the checkpoint that marks a group as removed."""
RESULTS_BYTES_MAX: Final = 2_048
"""When a commit's results reach `commit_results_max` or this size, they are *archived*: moved to the results session."""

FORMER_IDENTITY: Final = 1
"""Stored sends and imported messages may share this identity, so no new send gets it."""
FIRST_IDENTITY: Final = 1 << 62
"""The identity that commit 1 starts. Any other commit starts the identity that equals its number."""
DISPLACED_IDENTITIES: Final = 1 << 61
"""If an import has taken number n of `FORMER_IDENTITY`, that send is message 1 of the identity with this offset + n."""

ERROR_TYPE_CHARACTERS_MAX: Final = 255
MESSAGE_CHARACTERS_MAX: Final = 500

type Send = Sequence[Any]
"""[target, identity, first_n, [body …]]"""

pack: Callable[[Any], bytes] = msgpack.Packer(use_bin_type=True, autoreset=True).pack


def unpack(body: bytes) -> Any:
    return msgpack.unpackb(body, strict_map_key=False)


def bounded(text: str, characters_max: int) -> str:
    return text[:characters_max].encode(errors="replace").decode()


class ParkCause(IntEnum):
    """Why a session is parked, as far as that decides what happens to it. The numbers are stored."""

    OTHER = 0
    CODE = 1  # This code cannot read or continue what is stored.
    CHOICE = 2  # The recorded past does not fit the replay. An operator's `Choice` continues the call, or else other code.
    FORGETTING = 3  # It is paused while it is being forgotten.
    MOVING = 4  # An empty commit stands in for a state until an import has placed it.
    IMPORTED = 5  # It is paused before calls that have already run in another system.
    RECURS = 6  # A recorded failure has ended the replay. Only an operator's `Choice` runs its request again.
    COMPENSATION = 9  # A stopped call cannot finish its compensation. Other code continues it, or an operator's `Choice`.
    RENAME = 10  # The replay seems to have renamed a recorded operation. Other code continues the call, or a fresh start.


class Parked(NamedTuple):
    """The reason why a session is waiting, either for a retry at `retry_us` or for an operator.

    The `skip` command skips the messages up to `seq`, the timer named `timer`, and the sends in `refused`. `reason` is only
    for people to read.
    """

    reason: str
    since_us: int
    seq: int
    timer: str = ""
    refused: Sequence[Send] = ()
    is_paused: bool = False
    attempts: int = 0  # Number of failed attempts.
    retry_us: int = 0
    cause: int = ParkCause.OTHER
    error_type: str = ""  # Empty unless an exception has ended the last attempt.
    error_message: str = ""
    is_stalled: bool = False  # True if the call has done work, and its error is an accident. Those who wait for it are told.

    @property
    def awaits_code(self) -> bool:
        """Whether other code may continue the session, so that each worker that starts tries it again."""
        return self.cause in (ParkCause.CODE, ParkCause.CHOICE, ParkCause.COMPENSATION, ParkCause.RENAME)

    @property
    def may_be_fixed(self) -> bool:
        """Whether each worker that starts gives the call one more attempt, because it may have a fix for its error."""
        return self.is_stalled and self.cause == ParkCause.OTHER and not self.retry_us

    @property
    def needs_choice(self) -> bool:
        return self.cause in (ParkCause.CHOICE, ParkCause.RECURS, ParkCause.COMPENSATION)

    def with_error(self, type_name: str, message: str) -> Parked:
        type_name, message = bounded(type_name, ERROR_TYPE_CHARACTERS_MAX), bounded(message, MESSAGE_CHARACTERS_MAX)
        return self._replace(error_type=type_name, error_message=message)


class Claim(NamedTuple):
    """A mark in a commit that says which worker is running the session's handler. Other workers then wait."""

    worker: str  # The name under which the worker polls the partition.
    token: bytes  # Distinguishes workers that have the same name.
    since_us: int  # When the handler call began.
    deaths: int  # How many workers have died while they held a claim on this session. Progress of the session resets the count.
    is_seized: bool = False  # True if this claim replaced an expired claim.
    progress_us: int = 0  # When the call last made progress, or 0 if that is unknown.
    failing: Sequence[Any] = ()  # The call's `FailingSteps`. It is stored only if there are any.
    stall: Stall | None = None  # That of a call which this one awaits, or its own while its last steps run.


class RecordLogs(NamedTuple):
    """A commit's record logs (``chunked_log``). The fields from `logged_timers` on exist only in memory."""

    journal: bytes = b""  # The manifest of the unfinished event's journal, if that has a log.
    timers: bytes = b""  # The manifest of the timers, if they have a log.
    spent: Mapping[str, int] = {}  # By `LogKind`: the seq before which chunks must still be trimmed.
    logged_timers: TimerIndex | None = None  # What the log of the timers has, once it is read.
    entries: Sequence[bytes] = ()  # What the journal has, from its reading until the next commit.
    new_entries: Sequence[bytes] = ()  # What must be added to the journal before this commit is written.


NO_LOGS: Final = RecordLogs()


class HandlerCommit(NamedTuple):
    """The complete state of a session after its messages up to `cursor` were handled. Treat the fields as immutable.

    ``commit_codec`` stores the fields in this order. Add a new field after `open_waits`, with a default, and set it by name.
    """

    cursor: int
    state: bytes = b""
    timers: Timers = {}  # noqa: RUF012
    alarm_us: int = 0  # When a worker is scheduled to check `timers`, or 0 if no check is scheduled.
    steps: Mapping[str, bytes] = {}  # Stored results of the `ctx.once` steps of the unfinished event.
    steps_timer: str = ""  # The unfinished event's timer name, or "" if that event is the next message.
    sends: Sequence[Send] = ()  # The handler's outgoing messages, which are sent after this commit is stored.
    identity: int = 0  # Determines the sender id of the handler's outgoing messages.
    next_n: Mapping[str, int] = {}  # Next message number by target session. If empty, the next send gets a new sender id.
    parked: Parked | None = None
    claim: Claim | None = None
    results: Results = {}  # noqa: RUF012  # The outcomes of an actor's latest awaited calls.
    # (identity, n, is_due). `identity` and `n` give the sender id and the number of the latest message that archives results.
    # If `is_due` is true, this commit sends that message, with `results` as its body.
    archive: Sequence[Any] = ()
    trail: Sequence[Any] | None = None  # A `Trail`, or None if there is no state or its past is unknown.
    # [target, identity, first_n, [packed headers …]] for each run in `sends` or `parked.refused` that has headers.
    headers: Sequence[Sequence[Any]] = ()
    # The seq of each call that the unfinished event awaits, in the called actor's session. Until the call is stored, its
    # entry is [target, identity, n], which identifies it in `sends`. A first entry of -k stands for k seqs in the journal.
    call_seqs: Sequence[Any] = ()
    cancelled: Mapping[int, int] = {}  # {seq: `Cancellation`} for the waiting calls that must never run.
    is_forgotten: bool = False  # True if the messages up to `cursor` and the older commits must still be deleted.
    logs: RecordLogs | None = None
    # (identity, n, {seq: sender name}): the handlers that await some of the `results`. `identity` and `n` are as in `archive`,
    # for the latest message of ``kept_outcomes``. This commit sends that message if it archives any such result.
    awaited_by: Sequence[Any] = ()
    taken: Taken = {}  # noqa: RUF012  # The tokens of the latest signals that calls have got.
    failure_note: bytes | None = None  # A packed `FailureNote` that may not be published yet (``failures``).
    moved: Moved | None = None
    late: LateCalls = ()
    past_runs: PastRuns = {}  # noqa: RUF012
    journal_end: Sequence[Any] = ()  # What earlier commits lack of the event that this one finishes (``replay.recorder``).
    open_waits: OpenWaits = ()  # Those of an unfinished event without a suspension, so that no reader needs its journal.
    signals: Sequence[CallSignal] = ()
    suspension: Suspension | None = None  # Set if the unfinished event only waits.

    def size_without_logs(self) -> int:
        """Return the commit's size in bytes, without what is or will be in record logs."""
        return len(pack(self._replace(timers=self.timers if isinstance(self.timers, dict) else {}, logs=None)))

    @property
    def needs_operator(self) -> bool:
        return self.parked is not None and not self.parked.retry_us

    @property
    def unfinished_timer(self) -> str:
        """The name of the timer whose event has begun or has failed, or ""."""
        if self.parked is not None:
            return self.parked.timer
        return self.steps_timer if self.steps or self.claim else ""

    def first_timer(self) -> str:
        """Return the name of the timer that fires next. Equal due times keep the order in which the timers were set."""
        return first_of(self.timers)

    def timer_body(self, name: str) -> bytes:
        _, body = self.timers[name]
        return bytes(body)

    def timer_due_us(self, name: str) -> int:
        due_us, _ = self.timers[name]
        return int(due_us)

    def sending(self, sends: Iterable[tuple[str, Content]], number: int, targets_max: int) -> HandlerCommit:
        """Return a copy of this commit with `sends` as its outgoing messages. The copy will be stored as commit `number`.

        `next_n` has an entry for each target session. To keep commits small, it is cleared when it exceeds `targets_max`
        entries. Later sends are then numbered from 1 again, so they use a new sender id.
        """
        bodies: dict[str, list[Any]] = {}
        has_headers = False
        for target, body in sends:
            bodies.setdefault(target, []).append(body)
            has_headers = has_headers or type(body) is HeadedBody
        identity, before = self._numbering(number)
        runs = [(target, identity, before.get(target, 1), run) for target, run in bodies.items()]
        next_n = {**before, **{target: n + len(run) for target, _, n, run in runs}}
        commit = self._replace(sends=runs, identity=identity, next_n=next_n if len(next_n) <= targets_max else {})
        return commit._with_separate_headers() if has_headers or self.headers else commit

    def _numbering(self, number: int) -> tuple[int, Mapping[str, int]]:
        """Return the identity of the sends of commit `number`, and their first numbers by target."""
        if self.next_n and self.identity != FORMER_IDENTITY:
            return self.identity, self.next_n
        return FIRST_IDENTITY if number == 1 else number, {}

    def _with_separate_headers(self) -> HandlerCommit:
        """Move the headers of the new `sends` to the `headers` field. Existing entries are kept only for refused sends."""
        refused = [numbers for *numbers, _ in self.parked.refused] if self.parked is not None else []
        headers = [(*numbers, column) for *numbers, column in self.headers if numbers in refused]
        sends = []
        for *numbers, contents in self.sends:
            bodies, column = split(contents)
            sends.append((*numbers, bodies))
            if column:
                headers.append((*numbers, column))
        return self._replace(sends=sends, headers=headers)

    def awaiting(
        self, call_seqs: Sequence[Any], sends: Sequence[tuple[str, Content]], positions: Collection[int], number: int
    ) -> HandlerCommit:
        """Return a copy that awaits `call_seqs`, and the calls at these `positions` of the `sends` of commit `number`."""
        identity, before = self._numbering(number)
        next_n = dict(before)
        calls = []
        for position, (target, _) in enumerate(sends):
            n = next_n.get(target, 1)
            next_n[target] = n + 1
            if position in positions:
                calls.append((target, identity, n))
        return self._replace(call_seqs=[*call_seqs, *calls])

    def with_seqs(self, first_seqs: Mapping[tuple[str, int], int]) -> HandlerCommit:
        """Return a copy that has the seqs of the awaited calls in the stored sends.

        `first_seqs` maps the target and the identity of each such send to the seq of its first message.
        """
        first_ns = {(target, identity): first_n for target, identity, first_n, _ in self.sends}

        def resolved(call: Any) -> Any:
            if isinstance(call, int):
                return call
            target, identity, n = call
            send = target, identity
            return first_seqs[send] + n - first_ns[send] if send in first_seqs else call

        return self._replace(call_seqs=[*map(resolved, self.call_seqs)])

    def has_begun(self, seq: int) -> bool:
        """Return whether the call `seq` may have had effects: it has finished, has claimed the session, or has failed."""
        if seq != self.cursor + 1:
            return seq <= self.cursor
        is_running = bool(self.steps or self.claim) and not self.steps_timer
        return is_running or (self.parked is not None and self.parked.seq == seq and self.parked.attempts > 0)

    def only_amends(self, earlier: HandlerCommit) -> bool:
        """Return whether this commit is `earlier` with more cancelled calls, more signals, or a retry of its steps."""
        has_more = len(self.cancelled) > len(earlier.cancelled) or len(self.signals) > len(earlier.signals)
        has_earlier = [*self.signals[: len(earlier.signals)]] == [*earlier.signals]
        has_more = has_more or self.retries_steps_of(earlier)
        return has_more and has_earlier and self._lasting_fields() == earlier._lasting_fields()

    def retries_steps_of(self, earlier: HandlerCommit) -> bool:
        """Return whether an operator has ended the delays of the failing steps since `earlier` (``long_calls``)."""
        if self.claim is None or earlier.claim is None:
            return False
        return failing_steps_of(self.claim.failing).requests > failing_steps_of(earlier.claim.failing).requests

    def _lasting_fields(self) -> tuple[bytes, ...]:
        """Serialize the commit without what `only_amends` allows, and without what a worker changes between commits."""
        logs = self.logs or NO_LOGS
        timers = {} if logs.timers else self.timers
        rest = self._replace(cancelled={}, alarm_us=0, call_seqs=(), timers=timers, logs=None, late=(), past_runs={})
        claim = self.claim and self.claim._replace(progress_us=0, failing=(), stall=None)
        parked: Any = self.parked and self.parked[: Parked._fields.index("cause")]  # An amendment may drop the later fields.
        rest = rest._replace(signals=(), journal_end=(), open_waits=(), claim=claim, parked=parked)
        return pack(rest), logs.journal, logs.timers

    def passing_cancelled(self, outcome: bytes, number: int, limits: Limits) -> HandlerCommit:
        """Return commit `number`, which ends the next message, a cancelled call, with this outcome."""
        seq = self.cursor + 1
        cancelled = {other: why for other, why in self.cancelled.items() if other != seq}
        trail = with_skipped(self.trail, seq, seq)
        passed = self._replace(cursor=seq, cancelled=cancelled, claim=None, parked=None, trail=trail)
        return passed._replace(signals=remaining(self.signals, seq, {})).with_results(self, {seq: outcome}, number, limits)

    def contents_of(self, sends: Iterable[Send]) -> list[list[Any]]:
        """Rejoin the bodies of this commit's sends with their headers. Return a list of `Content` for each send."""
        headers = {(target, identity, first_n): column for target, identity, first_n, column in self.headers}
        return [joined(bodies, headers.get((target, identity, first_n), ())) for target, identity, first_n, bodies in sends]

    def with_results(self, last: HandlerCommit, results: Results, number: int, limits: Limits) -> HandlerCommit:
        """Return a copy that will be commit `number`, with the new `results` and the unarchived results of `last`."""
        results, archive = last.next_results(results, number, limits)
        return self._replace(results=results, archive=archive)

    def next_results(self, results: Results, number: int, limits: Limits) -> tuple[Results, Sequence[Any]]:
        """Return the fields `results` and `archive` of the next commit, which has this `number` and adds these `results`."""
        identity, n, is_archived = self.archive or (number, 0, False)
        if not is_archived:
            results = {**self.results, **results}
        is_due = len(results) >= limits.commit_results_max or sum(map(len, results.values())) >= RESULTS_BYTES_MAX
        return results, (identity, n + is_due, is_due)

    def renamed(self, names: GroupSessionNames) -> HandlerCommit:
        """Return this commit with the current names of the internal sessions to which it sends.

        A commit that precedes a division has the former names. The sessions have kept this handler's numbers.
        """
        refused = self.parked.refused if self.parked is not None else ()
        targets = {*self.next_n, *(target for target, *_ in (*self.sends, *refused))}
        moved = {target: name for target in targets if (name := names.renamed(target)) != target}
        if not moved:
            return self

        def sends(former: Sequence[Send]) -> list[Send]:
            return [(moved.get(target, target), *rest) for target, *rest in former]

        return self._replace(
            sends=sends(self.sends),
            next_n={moved.get(target, target): n for target, n in self.next_n.items()},
            parked=self.parked and self.parked._replace(refused=sends(refused)),
        )

    def writes(self, names: GroupSessionNames, session: str) -> Sequence[Send]:
        """Return what must be written before the next commit: the sends, and the results if this commit archives them."""
        if not self.archive:
            return self.sends
        identity, n, is_due = self.archive
        if not is_due:
            return self.sends
        writes = [*self.sends, (names.results(session), identity, n, [pack(self.results)])]
        identity, n, callers = self.awaited_by or (0, 0, {})
        if callers:
            kept = [(seq, caller, self.results[seq]) for seq, caller in callers.items()]
            writes.append((names.kept_outcomes(session), identity, n, [pack(kept)]))
        return writes

    def retried(self) -> HandlerCommit:
        """Return the commit that resumes a parked session at the failed event."""
        assert self.parked is not None
        return self._replace(parked=None, claim=None, alarm_us=0, sends=[*self.sends, *self.parked.refused])

    def skipped(self) -> HandlerCommit:
        """Return the commit that resumes a parked session after the failed event.

        A skipped schedule is added to `past_runs` only if the timers have been read.
        """
        parked = self.parked
        assert parked is not None
        timers = without(self.timers, parked.timer) if parked.timer else self.timers
        steps = self.steps if parked.refused else {}
        trail = with_skipped(self.trail, self.cursor + 1, parked.seq)
        past_runs = self.past_runs
        if parked.timer:
            trail = with_timer(trail, self.cursor, parked.timer, 0)
            if type(self.timers) is not UnreadTimers and parked.timer in self.timers:
                past_runs = with_run(past_runs, parked.timer, *self.timers[parked.timer])
        return self._replace(
            past_runs=past_runs,
            parked=None,
            claim=None,
            alarm_us=0,
            cursor=parked.seq,
            timers=timers,
            steps=steps,
            trail=trail,
            call_seqs=self.call_seqs if steps else (),
            cancelled={seq: why for seq, why in self.cancelled.items() if seq > parked.seq},
            signals=remaining(self.signals, parked.seq, {}),
            open_waits=self.open_waits if steps else (),
            suspension=self.suspension if steps else None,
        )

    def paused(self, now_us: int) -> HandlerCommit:
        """Return the commit that pauses the session. Like all operator commits, it keeps `sends`, which may still be unsent."""
        parked = Parked("an operator has paused it", now_us, self.cursor, self.unfinished_timer, is_paused=True)
        return self._replace(parked=parked, claim=None)


def listed_seqs(call_seqs: Sequence[Any]) -> tuple[int, Sequence[Any]]:
    """Return how many of the first awaited calls a commit's `call_seqs` omits, and the entries of the others."""
    if call_seqs and isinstance(first := call_seqs[0], int) and first < 0:
        return -first, call_seqs[1:]
    return 0, call_seqs


def rank_of(identity: int) -> int:
    """Return a key that sorts a handler's identities from the oldest to the newest."""
    return {FORMER_IDENTITY: 0, FIRST_IDENTITY: 1}.get(identity, identity)


def check_group(group: object) -> str:
    if not isinstance(group, str) or not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,63}", group):
        raise UsageError(f"{group!r} cannot name an app: use up to 64 letters, digits, '-', '_' and '.'")
    return plain_text(group)


class GroupSessionNames:
    def __init__(self, group: str, partition: int, partitions: int) -> None:
        self.group = group
        self.partition = partition
        self.partitions = partitions
        self.checkpoints = self._here(f"{handler_sessions.CHECKPOINTS}{group}")
        self.parked = self._here(f"{handler_sessions.PARKED}{group}")
        self.suspended = self._here(f"{handler_sessions.PARKED}{group}:suspended")  # A division copies this prefix.
        self.scans = self._here(f"{handler_sessions.PARKED}{group}:scans")
        self.dropped = self._here(f"{handler_sessions.PARKED}{group}:dropped")
        self.unreceived_list = self._here(f"{handler_sessions.PARKED}{group}:signals")
        self.takeovers = self._here(f"{handler_sessions.TAKEOVERS}{group}")
        self.workers = self._here(f"{handler_sessions.WORKERS}{group}")
        # Name prefixes.
        self.all_commits = f"{handler_sessions.COMMITS}{group}/"
        self.all_alarms = handler_sessions.alarms_prefix(group)
        self.all_results = f"{handler_sessions.RESULTS}{group}/"
        self.all_kept_outcomes = f"{handler_sessions.STATES}{group}:awaited/"  # This prefix never expires, and is divided.

    def commits(self, session: str) -> str:
        return self._here(self.all_commits + plain_name(session))

    def results(self, session: str) -> str:
        return self._here(self.all_results + plain_name(session))

    def kept_outcomes(self, session: str) -> str:
        return self._here(self.all_kept_outcomes + plain_name(session))

    def unreceived_signals(self, session: str) -> str:
        return self._here(f"{handler_sessions.STATES}{self.group}:signals/{plain_name(session)}")

    def sessions_of(self, kind: StoredKind, session: str) -> list[str]:
        return [self._here(prefix + plain_name(session)) for prefix in kind.prefixes(self.group)]

    def alarms(self, span: int) -> str:
        return self._here(f"{self.all_alarms}{span}")

    def sender(self, session: str) -> str:
        return f"@{self.group}/{plain_name(session)}"

    def commits_and_sender(self, session: str) -> tuple[str, str]:
        name = plain_name(session)
        return self._here(self.all_commits + name), f"@{self.group}/{name}"

    def has(self, session: str) -> bool:
        return partition_of(session, self.partitions) == self.partition

    def renamed(self, session: str) -> str:
        """Return this partition's name for an internal session of a related partition. Any other name stays."""
        if session.startswith(GRANTS):
            return restored_name(session)
        return self._here(session.rpartition("~")[0]) if session.startswith(RESERVED) else session

    def _here(self, name: str) -> str:
        return handler_sessions.name_in_partition(name, self.partition, self.partitions)
