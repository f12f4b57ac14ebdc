"""An executable model of the checkpoints and alarms of a partition with two shares. It shares no code with the product.

`explore` visits every reachable state of two workers. At any time a worker may crash or be given other shares, whatever the
other one believes that it owns. Each has its own clock, which passes from span 0 to span 1. A trim may arrive at any time.

The model follows one *job* in share 0: a call, or a timer whose alarm is in span 0. The job is frame 1 of the log, and may be
stored at any time, even after its span. Every step is possible without further jobs, and the shares are alike, so one job
covers the others. Until the job is done, a worker that resumes from the newest checkpoint must find it.

Checkpoint numbers are replaced by their two uses, which keeps the model finite with any number of checkpoints and crashes:
a stored checkpoint defeats the other worker's write in flight, and *overtakes* that worker if they have a share in common.
"""

from collections.abc import Collection, Iterator
from typing import NamedTuple

from state_space import Violation, reachable

WORKERS = "AB"
JOBS = ("call", "timer")
BELIEFS = ((0,), (1,), (0, 1))
RULES = {
    "conditional": "A checkpoint is stored only if it directly follows the one that it was merged into.",
    "list busy": "A checkpoint lists its writer's busy sessions.",
    "resume busy": "A worker that resumes makes the listed sessions of its shares busy.",
    "copy parts": "A checkpoint keeps the parts of other shares.",
    "copy busy": "A checkpoint keeps the busy sessions of other shares.",
    "resume earliest": "A worker resumes from the earliest frame and span of its shares.",
    "resume on change": "A worker whose shares change resumes from the newest checkpoint.",
    "yield to overtaker": "A worker resumes instead of writing if another has written a part for its shares.",
    "earliest overall": "A checkpoint's own frame and span, which earlier releases read, are the earliest of its parts.",
    "fire first": "All due alarms fire before a checkpoint is written.",
    "trim after checkpoint": "Alarms are trimmed only once the checkpoint is stored.",
    "trim after all spans": "Alarms are trimmed only if all parts have passed their span.",
    "trim after all frames": "Alarms are trimmed only if all parts have passed their frame.",
    "frame of loaded alarms": "That frame also covers the alarms that were loaded ahead of the feed.",
}


class Position(NamedTuple):
    frame: int = 0
    span: int = 0


def earliest(positions: Collection[Position]) -> Position:
    return Position(min(one.frame for one in positions), min(one.span for one in positions))


class Checkpoint(NamedTuple):
    parts: tuple[Position, ...] = (Position(), Position())  # By share.
    overall: Position = Position()
    lists_job: bool = False


class Write(NamedTuple):
    checkpoint: Checkpoint
    trims: bool
    is_defeated: bool = False


class Worker(NamedTuple):
    shares: tuple[int, ...] = ()
    at: Position = Position()
    is_loading: bool = False  # True until the alarms of the resumed span are loaded.
    job: str = "unknown"  # Or "scheduled" or "busy".
    trim_frame: int | None = None  # Once it has seen the alarm: the frame that a checkpoint must reach to trim it.
    is_overtaken: bool = False
    write: Write | None = None


class State(NamedTuple):
    job: str = "ahead"  # Or "stored" or "done".
    alarm: str = "kept"  # Or "trimming" or "trimmed".
    newest: Checkpoint = Checkpoint()
    workers: tuple[Worker, ...] = (Worker(),) * len(WORKERS)


class Model:
    """Generates the possible steps of all processes. They obey every rule except `left_out`."""

    def __init__(self, job: str, left_out: str) -> None:
        self._is_timer = job == "timer"
        self._follows = {rule: rule != left_out for rule in RULES}

    def steps(self, now: State) -> Iterator[tuple[str, State]]:
        if now.job == "done":
            return
        if now.job == "ahead":
            yield "the job is stored", now._replace(job="stored")
        if now.alarm == "trimming":
            yield "the alarm is trimmed", now._replace(alarm="trimmed")
        for at, name in enumerate(WORKERS):
            worker = now.workers[at]
            for what, then, changed in (*self._resume(now, worker), *self._work(now, worker), *self._checkpoint(now, worker)):
                yield f"worker {name} {what}", then._replace(workers=(*then.workers[:at], changed, *then.workers[at + 1 :]))

    # Each of a worker's steps yields its description, the shared state after it, and the worker after it.

    def _resume(self, now: State, worker: Worker):
        follows = self._follows
        if worker.shares:  # A write in flight is stored before the crash, or never. The other worker covers a later arrival.
            yield "crashes, or loses its shares", now, Worker()
        for shares in BELIEFS:
            if not worker.shares:
                parts = [now.newest.parts[share] for share in shares]
                at = earliest(parts) if follows["resume earliest"] else parts[-1]
                job = "busy" if now.newest.lists_job and 0 in shares and follows["resume busy"] else "unknown"
                yield f"resumes shares {shares}", now, Worker(shares, at, self._is_timer and not at.span, job)
            elif not follows["resume on change"]:
                yield f"goes on with shares {shares}", now, worker._replace(shares=shares)

    def _work(self, now: State, worker: Worker):
        if not worker.shares:
            return
        is_readable = now.job == "stored" and now.alarm != "trimmed"
        if worker.is_loading:
            frame = 1 if self._follows["frame of loaded alarms"] else worker.at.frame
            yield "loads the alarms", now, (self._given(worker, frame) if is_readable else worker)._replace(is_loading=False)
        elif self._is_timer and not worker.at.span:
            yield "enters span 1", now, worker._replace(at=worker.at._replace(span=1))
        if now.job == "stored" and not worker.at.frame:
            moved = worker._replace(at=worker.at._replace(frame=1))
            yield "consumes frame 1", now, self._given(moved, 1) if is_readable else moved
        if worker.job == "scheduled":
            yield "fires the alarm", now, worker._replace(job="busy")
        if worker.job == "busy":
            yield "commits the job", State("done"), Worker()

    def _given(self, worker: Worker, frame: int) -> Worker:
        """Return the worker after it has read the job. It gets the alarms of all shares, but only its own calls."""
        if 0 in worker.shares and worker.job == "unknown":
            worker = worker._replace(job="scheduled" if self._is_timer else "busy")
        return worker._replace(trim_frame=frame) if self._is_timer else worker

    def _checkpoint(self, now: State, worker: Worker):
        follows, write = self._follows, worker.write
        if not worker.shares or worker.is_loading:
            return
        if write is None:
            has_due = worker.job == "scheduled" and worker.at.span == 1 and follows["fire first"]
            if not has_due and not (worker.is_overtaken and follows["yield to overtaker"]):
                write = self._merged(now.newest, worker)
                then = _trimming(now) if write.trims and not follows["trim after checkpoint"] else now
                yield "merges its progress", then, worker._replace(write=write)
        elif write.is_defeated and follows["conditional"]:
            yield "has a conflict", now, worker._replace(write=None)
        else:
            workers = tuple(_after_checkpoint(other, worker.shares) for other in now.workers)
            then = now._replace(newest=write.checkpoint, workers=workers)
            yield "stores its checkpoint", _trimming(then) if write.trims else then, worker._replace(write=None)
            yield "stores its checkpoint and gets no response", then, Worker()

    def _merged(self, newest: Checkpoint, worker: Worker) -> Write:
        follows = self._follows
        parts = tuple(
            part if share not in worker.shares and follows["copy parts"] else worker.at
            for share, part in enumerate(newest.parts)
        )
        if 0 in worker.shares:
            lists_job = worker.job == "busy" and follows["list busy"]
        else:
            lists_job = newest.lists_job and follows["copy busy"]
        overall = earliest(parts)
        span = overall.span if follows["trim after all spans"] else worker.at.span
        frame = overall.frame if follows["trim after all frames"] else worker.at.frame
        trims = worker.trim_frame is not None and span == 1 and frame >= worker.trim_frame
        return Write(Checkpoint(parts, overall if follows["earliest overall"] else worker.at, lists_job), trims)

    def check(self, now: State) -> None:
        if now.job != "stored" or now.newest.lists_job:
            return
        for who, at in (("its share's next owner", now.newest.parts[0]), ("an earlier release", now.newest.overall)):
            is_ahead = not at.frame or (self._is_timer and not at.span)
            if not is_ahead or now.alarm == "trimmed":
                raise Violation(f"skipped by {who}: it resumes from {at}, and the alarms are {now.alarm}")


def _trimming(now: State) -> State:
    return now._replace(alarm="trimming") if now.alarm == "kept" else now


def _after_checkpoint(worker: Worker, shares: tuple[int, ...]) -> Worker:
    """Return a worker after another one has stored a checkpoint for these shares."""
    return worker._replace(
        is_overtaken=worker.is_overtaken or any(share in shares for share in worker.shares),
        write=worker.write and worker.write._replace(is_defeated=True),
    )


def explore(job: str, left_out: str = "") -> Collection[State]:
    """Visit and return all reachable states with one of the `JOBS`. Raises `Violation`."""
    model = Model(job, left_out)
    return reachable(State(), model.steps, model.check)
