"""Tells operators and callers about the failures of calls that continue, and bounds the rate at which workers log failures.

**The failing steps** of an attempt (``commits.long_calls``) are in the log and in the call's claim.

- Each commit of the call lists them. If it makes none, a change gets a commit of its own after `FIRST_REPORT_S`, so that a step
  which recovers at once costs none. Such commits are at least `REPORTS_APART_S` apart.

**The `Stall` of an awaited child** goes into its parent's claim, so that a client which waits for the parent learns of it. The
parent's method sees nothing. It must keep waiting, because the child is not over.

**The log is bounded,** because any caller can provoke failures. They are of one kind if they are raised at the same line, so a
flood of one failure does not hide another. Each event loop has its own bound and clock. Beyond the bound, a failed call is
still named in one short line, up to a second bound.
"""

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from contextvars import Context
from itertools import islice
from typing import Final, NamedTuple, Protocol
from weakref import WeakKeyDictionary

from trilogue.actors.protocol.format.handler_sessions import Stall
from trilogue.actors.runtime.event_log import HANDLER_LOGS, LogRepeats
from trilogue.client.calls.waiting import StallWatchers
from trilogue.commits.commit import pack
from trilogue.commits.long_calls import REPORTS_APART_S, FailingStep, FailingSteps
from trilogue.durable.handlers.tracebacks import traceback_of_step
from trilogue.durable.replay.attempt import Attempt
from trilogue.durable.replay.continuing import outstanding_calls
from trilogue.durable.replay.journal import CallJournal, Kind
from trilogue.durable.replay.step_runs import FailedRun
from trilogue.durable.workers.rules.effects import HandledSession
from trilogue.values.exceptions import text_of

logger = logging.getLogger(f"{HANDLER_LOGS}.worker")

FIRST_REPORT_S: Final = 1.0
LOG_AGAIN_US: Final = 60_000_000
LISTED_STEPS_MAX: Final = 8
LISTED_BYTES_MAX: Final = 3_000  # A full commit has this much room beyond its limit. One step always fits.
NAME_CHARACTERS_MAX: Final = 200
TYPE_CHARACTERS_MAX: Final = 100
MESSAGE_CHARACTERS_MAX: Final = 400
HOW_TO_RESUME: Final = "`trilogue calls --status failed` lists it, and shows the command that resumes it"
_LOGGERS: Final = (f"{HANDLER_LOGS}.worker", f"{HANDLER_LOGS}.method_runner")
_FRAME: Final = '  File "'
_PLACE_CHARACTERS_MAX: Final = 500
_repeats: Final = WeakKeyDictionary[asyncio.AbstractEventLoop, LogRepeats]()
_brief_repeats: Final = WeakKeyDictionary[asyncio.AbstractEventLoop, LogRepeats]()
BRIEF_LINES_PER_MINUTE_MAX: Final = 1_000
_BRIEF: Final = "trilogue_brief"


class FailuresHost(Protocol):
    handled: HandledSession

    async def keep(self, deaths: int = 0) -> None:
        """Commit the call's progress, with a claim that counts this many `deaths`."""


class _Failing(NamedTuple):
    step: FailingStep
    is_due: asyncio.Event
    logged_us: int


class StepFailures:
    def __init__(
        self, host: FailuresHost, attempt: Attempt, retrying: Callable[[HandledSession], AbstractAsyncContextManager[None]]
    ) -> None:
        self._retrying = retrying
        self._host = host
        self._attempt = attempt
        self._loop = asyncio.get_running_loop()
        self._failing: dict[str, _Failing] = {}  # In the order of their first failures.
        self._reported: FailingSteps | None = None
        self._committed_s = -math.inf
        self._timer: asyncio.TimerHandle | None = None
        self._commit: asyncio.Task[None] | None = None

    def run_failed(self, run: FailedRun, error: Exception) -> AbstractAsyncContextManager[None]:
        now_us, last = self._attempt.host.now_us(), self._failing.get(run.name)
        step = FailingStep(
            name=text_of(run.name, NAME_CHARACTERS_MAX),
            attempts=run.attempts,
            error_type=text_of(type(error).__name__, TYPE_CHARACTERS_MAX),
            message=text_of(error, MESSAGE_CHARACTERS_MAX),
            since_us=now_us if last is None else last.step.since_us,
            due_us=now_us + round(1e6 * run.delay_s),
            took_us=max(0, now_us - run.began_us),
        )
        logged_us = now_us if last is None else last.logged_us
        if run.attempts.bit_count() == 1 or now_us - logged_us >= LOG_AGAIN_US:
            logged_us = now_us
            text = "%s has failed in attempt %d of step %r, and tries again in %.1f s (see `trilogue handlers status`): %s"
            logger.warning(text, self._host.handled.sender, run.attempts, step.name, run.delay_s, traceback_of_step(error))
        self._failing[run.name] = _Failing(step, run.is_due, logged_us)
        self._commit_later()
        return self._retrying(self._host.handled)

    def step_ended(self, name: str) -> None:
        self._failing.pop(name, None)
        if not self._is_over:
            self._commit_later()

    def release(self) -> None:
        """Drop what would keep the call in memory, whose handler has ended."""
        for pending in self._timer, self._commit:
            if pending is not None and not self._loop.is_closed():
                pending.cancel()
        self._timer = self._commit = None

    def end_delays(self) -> None:
        now_us = self._attempt.host.now_us()
        for name, one in self._failing.items():
            self._failing[name] = one._replace(step=one.step._replace(due_us=min(one.step.due_us, now_us)))
            one.is_due.set()

    def commit_now(self) -> bool:
        """Begin the commit that waits for its time, and return whether there was one. A test's clock needs this."""
        if self._timer is None:
            return False
        self._timer.cancel()
        self._begin_commit()
        return True

    def report(self) -> FailingSteps | tuple[()]:
        self._reported = self.listed()
        return self._reported or ()

    def listed(self) -> FailingSteps | None:
        steps = [one.step for one in islice(self._failing.values(), LISTED_STEPS_MAX)]
        while len(steps) > 1 and len(pack(steps)) > LISTED_BYTES_MAX:
            steps.pop()
        return FailingSteps(steps, len(self._failing) - len(steps)) if steps else None

    @property
    def _is_over(self) -> bool:
        return self._attempt.is_closed or self._attempt.machine.is_over or self._loop.is_closed()

    def _commit_later(self) -> None:
        if self._timer is None:
            due_s = max(self._loop.time() + FIRST_REPORT_S, self._committed_s + REPORTS_APART_S)
            self._timer = self._loop.call_at(due_s, self._begin_commit, context=Context())

    def _begin_commit(self) -> None:
        self._timer = None
        if self._is_over:
            return
        if self._commit is None or self._commit.done():
            self._commit = self._loop.create_task(self._commit_changes())
        else:
            self._commit_later()

    async def _commit_changes(self) -> None:
        if not self._is_over and self.listed() != self._reported:
            self._committed_s = self._loop.time()
            commit = self._host.handled.commit
            await self._host.keep(commit.claim.deaths if commit and commit.claim else 0)


def awaits_repetition(journal: CallJournal) -> bool:
    """Return whether an awaited call has no outcome yet, and an earlier call of that method to that actor is void."""
    failed = {call[:2] for index, call in enumerate(journal.calls) if journal.is_void(index)}
    awaited = (index for index, _, _ in outstanding_calls(journal, ()) if journal.get(Kind.HANDED, index) is None)
    return bool(failed) and any(journal.calls[index][:2] in failed for index in awaited)


class ChildStalls:
    def __init__(self, host: FailuresHost, attempt: Attempt, watchers: StallWatchers) -> None:
        self._host = host
        self._attempt = attempt
        self._watchers = watchers
        self._stalls: dict[tuple[str, int], Stall] = {}
        self._reported: Stall | None = None
        self._commit: asyncio.Task[None] | None = None

    async def watching(self, session: str, seq: int, outcome: Awaitable[bytes]) -> bytes:
        call = session, seq
        self._watchers.add(call, self._changed)
        try:
            return await outcome
        finally:
            self._watchers.remove(call, self._changed)
            if call in self._stalls:
                self._changed(call, None)

    def report(self) -> Stall | None:
        self._reported = self._first()
        return self._reported

    def _first(self) -> Stall | None:
        return next(iter(self._stalls.values()), None)

    @property
    def _is_outdated(self) -> bool:
        return self._first() != self._reported and not (self._attempt.is_closed or self._attempt.machine.is_over)

    def _changed(self, call: tuple[str, int], stall: Stall | None) -> None:
        if stall is None:
            self._stalls.pop(call, None)
        else:
            self._stalls[call] = stall._replace(session=stall.session or call[0])
        if self._commit is None and self._is_outdated:
            self._commit = asyncio.get_running_loop().create_task(self._commit_changes(), context=Context())

    async def _commit_changes(self) -> None:
        try:
            while self._is_outdated:
                commit = self._host.handled.commit
                await self._host.keep(commit.claim.deaths if commit and commit.claim else 0)
        finally:
            self._commit = None


def or_briefly(text: str) -> dict[str, str]:
    """Return the `extra` of a record that is replaced by this text if its kind is beyond the bound."""
    return {_BRIEF: text}


def bound_failure_logs() -> None:
    for name in _LOGGERS:
        logging.getLogger(name).addFilter(_is_admitted)


def _is_admitted(record: logging.LogRecord) -> bool:
    try:
        loop = asyncio.get_running_loop()
    except RuntimeError:
        return True
    message = record.getMessage()
    _, has_frame, rest = message.rpartition(_FRAME)
    place = rest.partition("\n")[0][:_PLACE_CHARACTERS_MAX] if has_frame else ""
    suffix = _repeats.setdefault(loop, LogRepeats()).suffix_of((record.pathname, record.lineno, place), loop.time())
    if suffix is None and (brief := getattr(record, _BRIEF, None)) is not None:
        suffix = _brief_repeats.setdefault(loop, LogRepeats(BRIEF_LINES_PER_MINUTE_MAX)).suffix_of(None, loop.time())
        record.msg, record.args = brief + (suffix or ""), ()
    elif suffix:
        record.msg, record.args = message + suffix, ()
    return suffix is not None
