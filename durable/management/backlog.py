"""Measures a group's *backlog*: the work that is not done.

- Each unhandled message counts, whether it waits, runs or fails. Only an actor whose call is sleeping has no backlog, because
  an actor may sleep for months by design.
- A timer counts while it is *overdue*: it is due, or its retry or its suspended event is, and no worker runs the session. The
  timers of a session that waits for an operator do not count.
- The age of an actor's call begins no earlier than the end of that actor's last sleep. A timer's age begins no earlier than its
  session's last commit, because it may have waited for another call.
- Work is *delayed* if only the workers or a named limit keep it waiting, and not a call of its session that sleeps or is held
  up. An overdue retry is delayed too. A long call is delayed only since its last progress, and no work during a sleep.

Due alarms lead to the overdue timers. A checkpoint says before which time all alarms have fired. While the workers keep up,
that time is recent or in the future, and no span's alarms are read, however many there are. The alarms after the checkpoint's
frame come from the log instead.
"""

import asyncio
import heapq
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Final, NotRequired, TypedDict

from trilogue.actors.protocol.delivery.shares import ALL_SHARES, share_of, unpack_shares
from trilogue.actors.protocol.format.records import Run
from trilogue.client.commit_io.partition_io import PartitionAccess
from trilogue.client.reading.bulk import SeqRange
from trilogue.commits.commit import AT_ONCE, SPAN_US, GroupSessionNames, HandlerCommit, unpack
from trilogue.commits.timers import NEVER_US, UnreadTimers, first_due_us
from trilogue.durable.bookkeeping.checkpoints import Checkpoint
from trilogue.durable.bookkeeping.session_lists import PAGE_SESSIONS
from trilogue.durable.management.observations import Observation
from trilogue.durable.management.statuses import HELD_UP
from trilogue.durable.workers.awaiting.sleeping_calls import open_requests
from trilogue.durable.workers.rules.next_commits import unseen_signals

GRACE_S: Final = 10  # While the partition has a worker, a timer is overdue only after this long.
"""This covers a worker's usual delay, and the difference between the clocks."""
PAGE_ALARMS: Final = 2_000
"""This many alarms are read at a time, so that decoding them does not block the event loop."""


class BacklogStatus(TypedDict):
    """A group's backlog. If `exact` is false, the figures are lower bounds."""

    sessions: int
    messages: int  # This includes `timers`.
    timers: NotRequired[int]  # The overdue timers and scheduled calls. Present only if not 0.
    oldest_s: float
    oldest: str  # The session of the oldest work.
    exact: bool


class Delay(TypedDict):
    """The work that has waited the longest for the workers or a named limit."""

    session: str
    for_s: float


def longest(delays: Iterable[Delay | None]) -> Delay | None:
    return max(filter(None, delays), key=lambda one: one["for_s"], default=None)


def total(*parts: BacklogStatus) -> BacklogStatus:
    oldest_s, oldest = max([(0.0, ""), *((one["oldest_s"], one["oldest"]) for one in parts)])
    found = BacklogStatus(
        sessions=sum(one["sessions"] for one in parts),
        messages=sum(one["messages"] for one in parts),
        oldest_s=oldest_s,
        oldest=oldest,
        exact=all(one["exact"] for one in parts),
    )
    if timers := sum(one.get("timers", 0) for one in parts):
        found["timers"] = timers
    return found


async def backlog_of(
    access: PartitionAccess,
    names: GroupSessionNames,
    observed: Mapping[str, Observation],
    due_by_us: int,
    is_actor: Callable[[str], bool],
) -> tuple[BacklogStatus, Delay | None]:
    """Return a page's backlog and longest delay. A timer is overdue if it has been waiting since `due_by_us`."""
    counted = {session: seen for session, seen in observed.items() if not (seen.is_asleep and is_actor(session))}
    arrived_us = await stored_at(access, {key: one.commit.cursor + 1 for key, one in counted.items() if _unhandled(one)})
    behind_long_calls = {key: one.commit.cursor + 2 for key, one in counted.items() if _unhandled(one) > 1 and one.progress_us}
    second_us = await stored_at(access, behind_long_calls)
    due_since_us = await _due_since(access, names, counted)
    parts, delays = [], []
    for session, seen in counted.items():
        messages, timers, since_us, delayed_us = _unhandled(seen), 0, NEVER_US, NEVER_US
        due_us = due_since_us.get(session, NEVER_US)
        if session in arrived_us:
            woken_us = due_us if seen.commit.suspension is not None and session in due_since_us else _woken_us(seen)
            since_us = max(arrived_us[session], woken_us) if is_actor(session) else arrived_us[session]
            waiting_us = min(seen.progress_us, second_us.get(session, NEVER_US)) or arrived_us[session]
            delayed_us = max(waiting_us, woken_us)
        if due_us <= due_by_us and (timers := _count_timers(seen.commit, due_by_us)):
            since_us, delayed_us = min(since_us, due_us), min(delayed_us, due_us)
        if messages or timers:
            age_s, oldest = (0.0, "") if since_us == NEVER_US else (max(0.0, (seen.now_us - since_us) / 1e6), session)
            count = messages + timers
            parts.append(BacklogStatus(sessions=1, messages=count, timers=timers, oldest_s=age_s, oldest=oldest, exact=True))
            if not oldest or seen.status in HELD_UP or seen.is_asleep:
                delayed_us = due_us if due_us <= due_by_us else NEVER_US
            if delayed_us != NEVER_US:
                delays.append(Delay(session=session, for_s=max(0.0, (seen.now_us - delayed_us) / 1e6)))
    return total(*parts), longest(delays)


def _unhandled(seen: Observation) -> int:
    return max(0, seen.head - seen.commit.cursor)


async def stored_at(access: PartitionAccess, seqs: Mapping[str, int]) -> dict[str, int]:
    """Return when the message with each session's seq was stored, in µs, if it still is."""
    spans = (SeqRange(session, seq - 1, seq) for session, seq in seqs.items() if seq > 0)
    return {run.session: run.stored_at_us async for run in access.runs(*spans)}


async def _due_since(access: PartitionAccess, names: GroupSessionNames, awake: Mapping[str, Observation]) -> dict[str, int]:
    """Return since when a timer, a retry or a suspended event has been due, for the sessions that no worker runs."""
    due_us = {session: at_us for session, seen in awake.items() if (at_us := _due_us(seen)) <= seen.now_us}
    if not due_us:
        return {}
    logs = {session: names.commits(session) for session in due_us}
    numbers = await access.heads(logs.values())
    # Each signal is a commit, and the later ones must not make the first look new. Retention may have removed that commit.
    firsts = {log: numbers[log] - later for key, log in logs.items() if (later := unseen_signals(awake[key].commit) - 1) > 0}
    committed_us = await stored_at(access, numbers) | await stored_at(access, firsts)
    return {key: max(at_us, committed_us.get(logs[key], awake[key].now_us)) for key, at_us in due_us.items()}


def _due_us(seen: Observation) -> int:
    """Return when a worker is to begin the session's next event, other than a new message. A signal has no time."""
    commit = seen.commit
    if seen.running_s is not None:
        return NEVER_US
    if commit.parked is not None:
        return commit.parked.retry_us or NEVER_US
    if commit.suspension is not None:
        return 0 if unseen_signals(commit) else commit.suspension.due_us or NEVER_US
    return first_due_us(commit.timers)


def _count_timers(commit: HandlerCommit, due_by_us: int) -> int:
    """Count the overdue timers of a session whose next event is overdue. Those that are in a log count as one."""
    if commit.parked is not None or commit.suspension is not None:
        return int(bool(commit.unfinished_timer))
    if isinstance(commit.timers, UnreadTimers):
        return 1
    return sum(commit.timer_due_us(name) <= due_by_us for name in commit.timers)


def _woken_us(seen: Observation) -> int:
    """Return when the session's call last woke, as far as that is known without a further read, or 0."""
    if seen.sleep.woken_us or not seen.commit.steps or seen.commit.parked is not None:  # Its journal may be unreadable.
        return seen.sleep.woken_us
    return open_requests(seen.commit, (), seen.now_us).woken_us


class DueAlarms:
    def __init__(self, access: PartitionAccess, names: GroupSessionNames, due_by_us: int, sessions_max: int) -> None:
        self._access = access
        self._names = names
        self._due_by_us = due_by_us
        self._sessions_max = sessions_max
        self._due_us: dict[str, int] = {}
        self._is_cut_short = False

    def sessions(self, known: Collection[str]) -> tuple[list[str], bool]:
        """Return the sessions that are not `known`, the earliest first, and whether that list is complete."""
        new = {session: due_us for session, due_us in self._due_us.items() if session not in known}
        is_complete = not self._is_cut_short and len(new) <= self._sessions_max
        return heapq.nsmallest(self._sessions_max, new, key=new.__getitem__), is_complete

    def due_us(self, session: str) -> int:
        return self._due_us[session]

    def take(self, run: Run, has_fired: Callable[[int, str], bool] = lambda _due_us, _session: False) -> None:
        """Collect the due alarms of a run. An alarm is not due before it is stored."""
        if run.stored_at_us > self._due_by_us:
            return
        for due_us, session in map(unpack, filter(None, run.bodies)):
            if due_us <= self._due_by_us and not has_fired(due_us, session) and self._names.has(session):
                since_us = max(due_us, run.stored_at_us)
                self._due_us[session] = min(since_us, self._due_us.get(session, since_us))

    async def read(self, number: int, checkpoint: Checkpoint, patience_s: float) -> None:
        """Collect the alarms that checkpoint `number` does not cover, the oldest span first, for at most `patience_s`."""
        access, names = self._access, self._names
        end_s = asyncio.get_running_loop().time() + patience_s
        parts = checkpoint.parts_for(ALL_SHARES, number)
        written_us = 0
        if not all(part.fired_before_us for part in parts):  # No worker writes a checkpoint while one of its alarms is due.
            written_us = (await stored_at(access, {names.checkpoints: number})).get(names.checkpoints, 0)
        floors = {unpack_shares(one.shares): one.fired_before_us or max(written_us, one.span * SPAN_US) for one in parts}
        first_us, last_us = min(floors.values()), max(floors.values())

        def has_fired(due_us: int, session: str) -> bool:
            if not first_us <= due_us < last_us:
                return due_us < first_us
            return any(shares >> share_of(session) & 1 and due_us < floor_us for shares, floor_us in floors.items())

        spans = range(first_us // SPAN_US, self._due_by_us // SPAN_US + 1) if first_us <= self._due_by_us else range(0)
        for at in range(0, len(spans), PAGE_SESSIONS):
            for session, head in (await access.heads(map(names.alarms, spans[at : at + PAGE_SESSIONS]))).items():
                await self._read_span(session, head, end_s, has_fired)
            if self._is_cut_short:
                return
        # The wake-ups for signals and commands have no time, and are trimmed once they have fired.
        [(session, head)] = (await access.heads([names.alarms(AT_ONCE // SPAN_US)])).items()
        await self._read_span(session, head, end_s, lambda _due_us, _session: False)

    async def _read_span(self, session: str, upto: int, end_s: float, has_fired: Callable[[int, str], bool]) -> None:
        """Read from the end, where the alarms are least likely to have fired."""
        while upto > 0:
            if len(self._due_us) > self._sessions_max or asyncio.get_running_loop().time() >= end_s:
                self._is_cut_short = True
                return
            after = max(0, upto - PAGE_ALARMS)
            [runs] = await self._access.read([SeqRange(session, after, upto)])
            for run in runs:
                self.take(run, has_fired)
            upto = after if runs else 0
