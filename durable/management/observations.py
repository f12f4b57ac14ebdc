"""What is known about a session's first unfinished call, and the one place that derives its `CallStatus`."""

from collections.abc import Collection, Mapping, Sequence
from typing import Final, NamedTuple, TypedDict

from trilogue.actors.protocol.errors import Forbidden
from trilogue.actors.status import BlockingCall
from trilogue.client.commit_io.partition_io import PartitionAccess
from trilogue.commits.commit import Claim, GroupSessionNames, HandlerCommit
from trilogue.commits.long_calls import REPORTS_APART_S, FailingSteps, failing_steps_of
from trilogue.durable.bookkeeping.session_lists import commits_of
from trilogue.durable.management.statuses import CallStatus
from trilogue.durable.workers.awaiting.sleeping_calls import Sleep, sleeps_of


class FailingStepStatus(TypedDict):
    """A step that is retried under its own policy. `retry_in_s` is 0 if its next run is due or has begun."""

    name: str
    attempts: int
    error: str
    for_s: float
    retry_in_s: float


class ClaimedSession(TypedDict):
    """A session in which `worker` runs a call. The call is message `seq` or `timer`, if that is known."""

    session: str
    status: CallStatus
    seq: int | None
    timer: str | None
    for_s: float
    waiting: int  # The unhandled messages, including the running one.
    worker: str


class FailingSession(ClaimedSession):
    steps: list[FailingStepStatus]  # The first has been failing the longest.
    steps_more: int


_NONE: Final = FailingSteps(())


def failing_steps_in(claim: Claim | None) -> FailingSteps:
    """Return the failing steps that a claim reports. They end with its worker, because the next one starts over."""
    return failing_steps_of(claim.failing) if claim is not None and claim.failing else _NONE


def explains_stall(failing: FailingSteps, now_us: int, patience_s: float) -> bool:
    """Return whether any step waits for its next run, or may be in one that takes about as long as its last.

    Otherwise the call may be hung. The claim may lack the newest failures.
    """
    return any(now_us < one.due_us + 2 * one.took_us + 1e6 * (patience_s + REPORTS_APART_S) for one in failing.steps)


def failing_session(session: str, status: CallStatus, commit: HandlerCommit, waiting: int, now_us: int) -> FailingSession:
    assert commit.claim is not None
    failing = failing_steps_in(commit.claim)
    steps = [
        FailingStepStatus(
            name=one.name,
            attempts=one.attempts,
            error=one.error,
            for_s=max(0.0, (now_us - one.since_us) / 1e6),
            retry_in_s=max(0.0, (one.due_us - now_us) / 1e6),
        )
        for one in failing.steps
    ]
    return FailingSession(
        session=session,
        status=status,
        seq=None if commit.steps_timer else commit.cursor + 1,
        timer=commit.steps_timer or None,
        for_s=steps[0]["for_s"],
        waiting=waiting,
        worker=commit.claim.worker,
        steps=steps,
        steps_more=failing.more,
    )


class Observation(NamedTuple):
    """A session at the time `now_us`: its newest commit, its last seq, and what its partition knows of the workers."""

    commit: HandlerCommit
    head: int
    workers: Collection[str] | None  # None if the token may not list them.
    blocked_s: float | None  # For how long the call has blocked its worker, which cannot write a claim meanwhile.
    sleep: Sleep
    now_us: int
    hung_after_s: float

    @property
    def status(self) -> CallStatus:
        """The status of the first unfinished call, or `IDLE`."""
        commit = self.commit
        if commit.parked is not None and commit.needs_operator:
            return CallStatus.PAUSED if commit.parked.is_paused else CallStatus.PARKED
        if self.hung_s is not None:
            return CallStatus.HUNG
        if commit.parked is not None:  # Also during its next attempt, so that its status does not flicker.
            return CallStatus.RETRYING
        if self.running_s is not None:
            return CallStatus.FAILING if self.failing.steps else CallStatus.RUNNING
        if commit.suspension is not None and self.sleep.wait is not None:
            return CallStatus.SUSPENDED
        return CallStatus.WAITING if self.head > commit.cursor or commit.steps or commit.claim else CallStatus.IDLE

    @property
    def live_claim(self) -> Claim | None:
        """The commit's claim, unless its worker is known to be gone."""
        claim = self.commit.claim
        return claim if claim is not None and (self.workers is None or claim.worker in self.workers) else None

    @property
    def failing(self) -> FailingSteps:
        return failing_steps_in(self.live_claim)

    @property
    def running_s(self) -> float | None:
        """For how long the call has been running or awake, if a worker is known to run it."""
        if (claim := self.live_claim) is None:
            return self.blocked_s
        return max(0.0, (self.now_us - max(claim.since_us, self.sleep.woken_us)) / 1e6)

    @property
    def hung_s(self) -> float | None:
        """For how long the call has made no progress, if it is hung.

        A sleep or the delay of a step's retry excuses a call, unless it blocks its worker.
        """
        claim = self.live_claim
        stalled_s = self.blocked_s if claim is None or self.sleep.wait else self.sleep.stalled_s(claim, self.now_us)
        if stalled_s is None or stalled_s < self.hung_after_s:
            return None
        return None if self.blocked_s is None and explains_stall(self.failing, self.now_us, self.hung_after_s) else stalled_s

    @property
    def is_asleep(self) -> bool:
        """Whether the call only waits on purpose, in a worker's memory or suspended, and nothing is wrong with it."""
        return self.sleep.wait is not None and self.blocked_s is None and self.commit.parked is None and not self.failing.steps

    @property
    def progress_us(self) -> int:
        """When the next message last made progress outside of a queue, if it is a long call that is not hung, or else 0."""
        claim = self.live_claim
        if claim is None or self.commit.steps_timer:
            return 0
        if not self.sleep.stalled_s(claim, self.now_us) < self.hung_after_s <= (self.now_us - claim.since_us) / 1e6:
            return 0
        return max(claim.since_us, claim.progress_us, self.sleep.woken_us, self.sleep.progress_us)


class PartitionWorkers(NamedTuple):
    """A group's workers in one partition, each with whether it owns shares, and the calls that block them, by session."""

    workers: Mapping[str, bool] | None  # None if the token may not list them.
    blocking: Mapping[str, BlockingCall]
    silent_s: float = 0  # For how long none of them has been heard.

    def blocked_s(self, session: str) -> float | None:
        return self.blocking[session]["for_s"] if session in self.blocking else None


UNKNOWN_WORKERS: Final = PartitionWorkers(None, {})


async def read_workers(access: PartitionAccess, group: str) -> PartitionWorkers:
    """Ask the partition's SessionActor. Raises `Unavailable` or `Forbidden`."""
    workers, blocking, silent_s = await access.workers_and_blocking_calls(group)
    longest_last = sorted(blocking, key=lambda call: call["for_s"])
    return PartitionWorkers(workers, {call["session"]: call for call in longest_last}, silent_s)


async def read_workers_if_allowed(access: PartitionAccess, group: str) -> PartitionWorkers:
    try:
        return await read_workers(access, group)
    except Forbidden:
        return UNKNOWN_WORKERS


async def observe(
    access: PartitionAccess,
    names: GroupSessionNames,
    sessions: Sequence[str],
    workers: PartitionWorkers,
    begins_after: Mapping[str, int | None],
    now_us: int,
) -> dict[str, Observation]:
    """Observe at most `PAGE_SESSIONS` sessions. One without a commit is idle, unless `begins_after` says where it begins."""
    heads, commits = await access.heads(sessions), await commits_of(access, names, sessions)
    hung_after_s = access.limits.hung_ms / 1000
    asked = {key: one for key, one in commits.items() if _may_sleep(one, now_us, hung_after_s)}
    sleeps = await sleeps_of(access, names.group, asked, now_us)
    found = {}
    for session, head in heads.items():
        commit = commits.get(session) or HandlerCommit(head if (seq := begins_after.get(session)) is None else seq)
        sleep = sleeps.get(session, Sleep())
        found[session] = Observation(commit, head, workers.workers, workers.blocked_s(session), sleep, now_us, hung_after_s)
    return found


def _may_sleep(commit: HandlerCommit, now_us: int, hung_after_s: float) -> bool:
    """Return whether to ask if the commit's event is sleeping. That may take reads, which recent progress is not worth."""
    return bool(commit.steps) if commit.claim is None else Sleep().stalled_s(commit.claim, now_us) >= hung_after_s
