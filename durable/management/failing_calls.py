"""Decides whether a running call counts as failing because of its steps (``failing_steps``), and describes it. Pure."""

from typing import Final, TypedDict

from trilogue.commits.commit import Claim, HandlerCommit
from trilogue.commits.long_calls import REPORTS_APART_S, FailingSteps, failing_steps_of
from trilogue.durable.management.statuses import CallStatus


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
    """A session whose call has failing steps."""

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
    """Describe a session that has failing steps."""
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
