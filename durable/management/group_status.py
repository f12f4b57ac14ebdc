"""The status of a handler group: its workers, its backlog, and its hung, failing and parked sessions. No worker is needed."""

import asyncio
import math
import sys
from collections.abc import Collection, Mapping, Sequence
from contextlib import aclosing
from functools import partial
from itertools import batched, filterfalse, islice
from typing import Final, NotRequired, TypedDict

from trilogue.actors.protocol.delivery.named_limits import LimitStatus
from trilogue.actors.protocol.errors import UsageError
from trilogue.actors.protocol.format.records import Run
from trilogue.actors.protocol.globs import matches
from trilogue.actors.protocol.ids import HIDDEN, sender_of
from trilogue.actors.runtime.clocks import wall_us
from trilogue.client.client import Client, parts_of
from trilogue.client.commit_io.partition_io import Partition, PartitionAccess, read_limits, with_all_partitions
from trilogue.commits.commit import GroupSessionNames, HandlerCommit, Parked, unpack
from trilogue.commits.timers import UnreadTimers
from trilogue.durable.bookkeeping import session_lists
from trilogue.durable.bookkeeping.checkpoints import BOOKMARK_SENDER, Checkpoint, checkpoint_of
from trilogue.durable.bookkeeping.session_lists import SessionList
from trilogue.durable.catalogue.entries import catalogue_of, owner_of
from trilogue.durable.management import observations
from trilogue.durable.management.backlog import GRACE_S, BacklogStatus, Delay, DueAlarms, backlog_of, longest, total
from trilogue.durable.management.observations import ClaimedSession, FailingSession, Observation
from trilogue.durable.management.statuses import CallStatus
from trilogue.durable.management.timeline.steps import Value, value_of
from trilogue.durable.workers.group_start import pattern_conflict, read_notices

_ERASED: Final = "the failed message was erased, so the next attempt passes over it"
ENTRIES_PER_PARKED_MAX: Final = 10
"""A bounded status reads at most this many entries per wanted session, because listed sessions may have resumed."""
ALARMS_TIME_SHARE: Final = 1 / 3
"""The part of `Limits.status_ms` that may go to reading alarms."""
SIGNAL_SHOWN_BYTES_MAX: Final = 4 << 10
SCAN_RUNS: Final = 4_000
"""A bounded status aims at this many runs in each read of the log, so that decoding them does not block the event loop."""


class ParkedSession(TypedDict):
    session: str
    status: CallStatus
    paused: bool
    seq: int | None
    timer: str | None
    for_s: float
    waiting: int
    reason: str
    attempts: int
    retry_in_s: float | None
    needs_choice: NotRequired[bool]  # Present only if the call waits for `--anyway` or `--afresh`.


class HungSession(ClaimedSession):
    """A session whose call has made no progress for `hung_ms`."""

    blocks_worker: NotRequired[bool]  # Present only if the call blocks its worker's event loop.


FailedKind = TypedDict(
    "FailedKind",
    {
        "class": str,
        "method": str,
        "error_type": str,
        "refusal": bool,
        "count": int,
        "bytes": int,
        "exact": bool,
        "error": str,
        "failed_ms": int,
    },
)
"""The failed calls of one class, method and error type. `error` and `failed_ms` are those of the newest."""


class FailedCounts(TypedDict):
    """A group's failed calls that can be resumed. If `exact` is false, here or in a kind, its counts are lower bounds."""

    errors: int
    refusals: int
    uncollected: NotRequired[int]  # The refusals of started children that nobody has asked for. Present only if not 0.
    closed: NotRequired[int]  # These count nowhere else. Present only if not 0.
    bytes: NotRequired[int]  # What is kept of all failed calls, including closed and resumed ones. Present only if not 0.
    dropped: NotRequired[int]  # The errors that were dropped or have expired in the last day. Present only if not 0.
    expires_ms: NotRequired[int]  # When the oldest error expires. Present only if that is soon (``failure_counts``).
    exact: bool
    kinds: list[FailedKind]


class UnreceivedSignal(TypedDict):
    """A signal that no wait of call `seq` has got. `reported_s` is the age of that report."""

    session: str
    seq: int
    name: str
    value: Value
    reason: str
    reported_s: float


class GroupStatus(TypedDict):
    """The data of `trilogue handlers status --json`. The lists of sessions begin with the longest wait.

    A session may be in two lists, as when the retry of its call hangs. Both entries then have the same `status`.
    """

    group: str
    workers: dict[str, list[int]]  # The partitions in which each worker owns shares.
    behind: BacklogStatus
    hung: list[HungSession]
    parked: list[ParkedSession]
    parked_more: NotRequired[int]  # An estimate of how many were left out because of `parked_max`. Present only if not 0.
    warnings: list[str]
    patterns_differ: bool
    classes: NotRequired[list[str]]  # The names of its actor classes. Present only if there are any.
    limits: NotRequired[list[LimitStatus]]  # The named limits that are in use. Present only if there are any.
    held_back: NotRequired[list[str]]  # The work that waits because of a worker's bound. Likewise.
    failing: NotRequired[list[FailingSession]]  # The calls whose steps are retried under their own policies. Likewise.
    unreceived_signals: NotRequired[list[UnreceivedSignal]]  # The newest first. Likewise.
    delayed: NotRequired[Delay]  # The oldest work that waits only for the workers or a limit. Likewise.
    frozen_s: NotRequired[float]  # For how long the workers have been silent. Present only if that holds up work.
    failed: NotRequired[FailedCounts | None]  # Added by ``failure_counts``. None if they could not be counted.


async def status(client: Client, group: str, *, parked_max: int | None = None) -> GroupStatus:
    """Return the group's status.

    With `parked_max`, the cost does not grow with the number of parked sessions. Each partition then reports about that many,
    half of them the oldest and half the newest. Less of a large backlog is read too. `behind` then has lower bounds.
    """
    if parked_max is not None and parked_max < 1:
        raise UsageError(f"parked_max must be at least 1, not {parked_max}")
    return await with_all_partitions(parts_of(client), group, partial(_status, group, parked_max))


async def _status(group: str, parked_max: int | None, partitions: list[Partition]) -> GroupStatus:
    access, names = partitions[0]
    classes = {name for name, entry in (await catalogue_of(access.parts)).entries.items() if owner_of(entry) == group}
    parts = [_PartitionSurvey(*one, classes) for one in partitions]
    await asyncio.gather(*(one.take(parked_max) for one in parts))
    workers: dict[str, list[int]] = {}
    for number, part in enumerate(parts):
        for name, is_owner in part.workers.items():
            owned = workers.setdefault(name, [])
            if is_owner:
                owned.append(number)
    notices = await read_notices(access, names, workers)
    limits, _ = await read_limits(access, group)
    warnings = [*dict.fromkeys(text for one in notices.values() for text in one.warnings)]
    if (conflict := pattern_conflict(notices)) is not None:
        warnings.insert(0, conflict)
    found = GroupStatus(
        group=group,
        workers=workers,
        behind=total(*(one.behind for one in parts)),
        hung=sorted((item for one in parts for item in one.hung), key=lambda item: -item["for_s"]),
        parked=sorted((item for one in parts for item in one.parked.values()), key=lambda item: -item["for_s"]),
        warnings=[f"{group}: {text}" for text in warnings],
        patterns_differ=conflict is not None,
    )
    if classes:
        found["classes"] = sorted(classes)
    if failing := sorted((item for one in parts for item in one.failing), key=lambda item: -item["for_s"]):
        found["failing"] = failing
    if unreceived := sorted((item for one in parts for item in one.unreceived), key=lambda item: item["reported_s"]):
        found["unreceived_signals"] = unreceived
    if delayed := longest(one.delayed for one in parts):
        found["delayed"] = delayed
    if (frozen_s := max(one.silent_s if one.behind["messages"] else 0 for one in parts)) >= access.limits.frozen_ms / 1000:
        found["frozen_s"] = frozen_s
    if limits:
        found["limits"] = limits
    if held_back := sorted({text for one in notices.values() for text in one.held_back}):
        found["held_back"] = held_back
    if more := sum(one.parked_more for one in parts):
        found["parked_more"] = more
    return found


def command_names(status: GroupStatus, session: str) -> tuple[str, ...]:
    """Return the words that name a session in `trilogue handlers`: an actor alone, and a handler's session after its app."""
    class_name, slash, _ = session.partition("/")
    return (session,) if slash and class_name in status.get("classes", ()) else (status["group"], session)


class _PartitionSurvey:
    def __init__(self, access: PartitionAccess, names: GroupSessionNames, classes: Collection[str]) -> None:
        self._access = access
        self._actor_prefixes = tuple(f"{name}/" for name in classes)
        self._names = names
        self._begins_after: Mapping[str, int | None] = {}
        self._present = observations.UNKNOWN_WORKERS
        self._due_by_us = 0
        self._seen: set[str] = set()
        self.workers: Mapping[str, bool] = {}
        self.silent_s = 0.0
        self.behind = total()
        self.delayed: Delay | None = None
        self.hung: list[HungSession] = []
        self.failing: list[FailingSession] = []
        self.parked: dict[str, ParkedSession] = {}
        self.parked_more = 0
        self.unreceived: list[UnreceivedSignal] = []

    async def take(self, parked_max: int | None) -> None:
        """Look at the unfinished sessions, at those with due alarms, at the handlers that sleep, and at the parked ones."""
        self._present = await observations.read_workers(self._access, self._names.group)
        self.workers, self.silent_s = self._present.workers or {}, self._present.silent_s
        self._due_by_us = wall_us() - (GRACE_S * 1_000_000 if self.workers else 0)
        access, names, limits = self._access, self._names, self._access.limits
        sessions_max = parked_max and max(limits.checkpoint_sessions_max, ENTRIES_PER_PARKED_MAX * parked_max)
        alarms = DueAlarms(access, names, self._due_by_us, min(sessions_max or sys.maxsize, limits.status_sessions_max))
        self._begins_after, is_complete = await unfinished(access, names, sessions_max, alarms=alarms)
        due, has_all_due = alarms.sessions(self._begins_after)
        self.behind["exact"] = is_complete and has_all_due
        if due and not has_all_due:  # Those that are read may all be obsolete, but the workers are late for them too.
            late_s = (wall_us() - alarms.due_us(due[0])) / 1e6
            self.behind["oldest_s"], self.behind["oldest"] = late_s, due[0]
            self.delayed = Delay(session=due[0], for_s=late_s)
        sessions = [*self._present.blocking, *self._begins_after, *due, *await self._sleeping_handlers(sessions_max)]
        for page in batched(sessions, session_lists.PAGE_SESSIONS, strict=False):
            await self._look_at([*page])
        await self._look_at_listed(parked_max)
        for session, at_us, one in await session_lists.read_reports(access, names, parked_max):
            value, age_s = value_of(one.value, SIGNAL_SHOWN_BYTES_MAX), max(0.0, (wall_us() - at_us) / 1e6)
            self.unreceived.append(
                UnreceivedSignal(session=session, seq=one.seq, name=one.name, value=value, reason=one.reason, reported_s=age_s)
            )

    def _is_actor(self, session: str) -> bool:
        return session.startswith(self._actor_prefixes)

    async def _sleeping_handlers(self, sessions_max: int | None) -> list[str]:
        """Return the sessions in which a handler may be suspended. The checkpoint omits them."""
        access, names = self._access, self._names
        [(_, body)] = await access.newest([names.checkpoints])
        if {*checkpoint_of(body, 0).patterns} <= {f"{prefix}*" for prefix in self._actor_prefixes}:
            return []
        listed, is_all = await SessionList(access, names, names.suspended).first(access.limits.status_sessions_max)
        found = [*filterfalse(self._is_actor, listed)]
        self.behind["exact"] &= is_all and len(found) <= (sessions_max or len(found))
        return found[:sessions_max]

    async def _look_at_listed(self, parked_max: int | None) -> None:
        page_entries = min(parked_max or session_lists.PAGE_SESSIONS, session_lists.PAGE_SESSIONS)
        entries, found = 0, set[str]()
        async with aclosing(session_lists.read_from_both_ends(self._access, self._names, page_entries)) as pages:
            async for sessions, unread in pages:
                await self._look_at(sessions)
                entries += page_entries
                found.update(session for session in sessions if session in self.parked)
                if unread and parked_max and (len(found) >= parked_max or entries >= ENTRIES_PER_PARKED_MAX * parked_max):
                    # The unread entries also list the parked sessions that were found among the unfinished ones.
                    self.parked_more = max(1, unread * len(found) // entries - len(self.parked.keys() - found))
                    self.behind["exact"] = False
                    return

    async def _look_at(self, page: Sequence[str]) -> None:
        sessions = [session for session in dict.fromkeys(page) if session not in self._seen]
        self._seen.update(sessions)
        observed = await observations.observe(self._access, self._names, sessions, self._present, self._begins_after, wall_us())
        for session, seen in observed.items():
            self._list_if_held_up(session, seen)
        parked = {session: seen.commit.parked for session, seen in observed.items() if seen.commit.parked is not None}
        for session in await session_lists.parked_at_erased(self._access, parked):
            self.parked[session]["reason"] = _ERASED  # The traceback may quote the message.
        behind, delayed = await backlog_of(self._access, self._names, observed, self._due_by_us, self._is_actor)
        self.behind, self.delayed = total(self.behind, behind), longest([self.delayed, delayed])

    def _list_if_held_up(self, session: str, seen: Observation) -> None:
        commit, waiting = seen.commit, max(0, seen.head - seen.commit.cursor)
        if commit.parked is not None:
            self.parked[session] = _parked_session(session, seen, commit.parked, waiting)
        if (for_s := seen.hung_s) is not None:  # A call that is paused may still block its worker.
            seq, timer = _running_event(commit, waiting, seen.now_us)
            claim, blocking = seen.live_claim, self._present.blocking.get(session)
            worker = blocking["worker"] if blocking else claim.worker if claim else ""
            hung = HungSession(
                session=session, status=seen.status, seq=seq, timer=timer, for_s=for_s, waiting=waiting, worker=worker
            )
            self.hung.append(hung if blocking is None else {**hung, "blocks_worker": True})
        elif seen.failing.steps:
            self.failing.append(observations.failing_session(session, seen.status, commit, waiting, seen.now_us))


def _running_event(commit: HandlerCommit, waiting: int, now_us: int) -> tuple[int | None, str | None]:
    """Return the seq or the timer of the event that runs after this commit, or neither if the commit leaves that open."""
    if commit.parked is not None:
        timer = commit.parked.timer
    elif commit.claim is not None or commit.steps:
        timer = commit.steps_timer
    elif isinstance(commit.timers, UnreadTimers):
        return commit.cursor + 1 if waiting == 1 and commit.timers.first_us > now_us else None, None
    else:  # A call may handle several events before it commits, so only a single event is certain.
        due = [name for name in commit.timers if commit.timer_due_us(name) <= now_us]
        if waiting + len(due) != 1:
            return None, None
        timer = due[0] if due else ""
    return (None, timer) if timer else (commit.cursor + 1, None)


def _parked_session(session: str, seen: Observation, parked: Parked, waiting: int) -> ParkedSession:
    cursor, now_us = seen.commit.cursor, seen.now_us
    found = ParkedSession(
        session=session,
        status=seen.status,
        paused=parked.is_paused,
        seq=parked.seq if parked.seq > cursor else None,
        timer=parked.timer or None,
        for_s=(now_us - parked.since_us) / 1e6,
        waiting=waiting,
        reason=parked.reason,
        attempts=parked.attempts,
        retry_in_s=max(0.0, (parked.retry_us - now_us) / 1e6) if parked.retry_us else None,
    )
    return {**found, "needs_choice": True} if parked.needs_choice else found


async def unfinished(
    access: PartitionAccess,
    names: GroupSessionNames,
    sessions_max: int | None = None,
    *,
    patterns: Sequence[str] = (),
    alarms: DueAlarms | None = None,
) -> tuple[dict[str, int | None], bool]:
    """Return the sessions that a new worker would check, and whether that list is complete.

    As in `Checkpoint.busy`, each session maps to the seq just before the first message that was seen in it. With
    `sessions_max`, the log is read in small steps, and only that many sessions are returned, the busy ones first.
    With `patterns`, the log is searched only for those, and to its end, however long that takes.
    `alarms` gets the alarms that such a worker would fire.
    """
    [(number, body)] = await access.newest([names.checkpoints])
    checkpoint, upto = checkpoint_of(body, wall_us()), await access.committed()
    found = {session: seq for session, seq in checkpoint.busy.items() if names.has(session)}
    frame = checkpoint.frame
    clock = asyncio.get_running_loop().time
    end_s = clock() + access.limits.status_ms / 1000
    most = min(sessions_max or access.limits.status_sessions_max, access.limits.status_sessions_max)
    if patterns:
        end_s, most = math.inf, sys.maxsize
    bookmarked = await _bookmarked(access, names, checkpoint)
    found |= {session: None for session in bookmarked[:most] if session not in found}
    if alarms is not None:
        await alarms.read(number, checkpoint, ALARMS_TIME_SHARE * access.limits.status_ms / 1000)
    step = 4 if sessions_max or patterns else upto
    while frame < upto and len(found) < most and clock() < end_s:
        frame, runs = await access.frames(frame, min(upto, frame + step))
        if sessions_max or patterns:
            step = max(1, min(4 * step, step * SCAN_RUNS // (len(runs) + 1), upto))
        for item in runs:
            _, session, _, _, first_seq, *_ = item
            if alarms is not None and session.startswith(names.all_alarms):
                alarms.take(Run._make(item[: len(Run._fields)]))
            is_new = found.get(session) is None and not session.startswith(HIDDEN)
            if is_new and any(matches(session, pattern) for pattern in patterns or checkpoint.patterns):
                found[session] = first_seq - 1
    if sessions_max and len(found) > sessions_max:
        return dict(islice(found.items(), sessions_max)), False
    return found, frame >= upto and body is not None and len(bookmarked) <= most


async def _bookmarked(access: PartitionAccess, names: GroupSessionNames, checkpoint: Checkpoint) -> list[str]:
    """Return the sessions that have bookmarks instead of entries in the checkpoint."""
    sessions: dict[str, None] = {}
    for span in {checkpoint.span, *(part.span for part in checkpoint.parts)}:
        if span <= checkpoint.bookmarked_span:
            _, runs = await access.alarms(names, span, span)
            bodies = (body for run in runs if sender_of(run.sender_id) == BOOKMARK_SENDER for body in run.bodies)
            sessions |= {session: None for _, session in map(unpack, bodies) if names.has(session)}
    return [*sessions]
