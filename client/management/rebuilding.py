"""Rebuilds states by replaying stored messages through the current handlers. No worker is needed. Rules:

1. The commit's `Trail` determines which events are replayed. It records where the state began, which messages had no effect,
   and when timers fired.
2. A replay produces only a state. Its sends and timers are discarded. A step does not run: it can only return a result that an
   old commit still holds.
3. Exactly the events that originally took effect must be replayed. If that is impossible, the session is *refused*, and keeps
   its state.
4. The new state is written as the next commit, with all other fields unchanged. If a worker commits first, the replay continues
   up to that commit. The rebuild waits while a handler call claims the session, because a new commit would cancel that call and
   make its step run again.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from contextlib import aclosing, suppress
from typing import Any, Final, NamedTuple, NoReturn

from trilogue.actors.net.request_strategies import retry_until
from trilogue.actors.protocol.errors import Unavailable
from trilogue.actors.protocol.format.records import ERASED, Run, part_of
from trilogue.actors.protocol.messages import Message
from trilogue.client.client import Client
from trilogue.client.durable.commits import GroupSessionNames, HandlerCommit, commit_of, pack
from trilogue.client.durable.partition_io import PartitionAccess, workers_of
from trilogue.client.durable.trails import TIMERS_MAX, Trail, digest_with, trail_of
from trilogue.client.handlers.group import Handler
from trilogue.client.management.listing import Selection, pages
from trilogue.client.reading.bulk import SeqRange
from trilogue.client.workers.effects import CallHandlerEffect, CallResult, Claiming, HandledSession, PendingRun
from trilogue.client.workers.handler_call import HandlerCall

SESSIONS_AT_ONCE_MAX: Final = 16
BUSY_S_MAX: Final = 10.0
"""How long a rebuild waits for a session whose handler is running or keeps committing."""


class RebuildReport(NamedTuple):
    """The result of `App.rebuild`.

    Attributes:
        changed: The number of sessions that have a new state.
        unchanged: The number of sessions whose replay gave the state that they had.
        refused: The reason for each session that cannot be replayed faithfully. These sessions keep their states.
    """

    changed: int
    unchanged: int
    refused: dict[str, str]


class _Refusal(BaseException):
    """The session cannot be rebuilt. This is a `BaseException`, so that a handler does not mistake it for a failed step."""


class _Busy(Unavailable):
    """The new commit cannot be written, because a worker is running the session's handler or keeps committing."""


async def rebuild(client: Client, selection: Selection) -> RebuildReport:
    """Implement `App.rebuild`."""
    counts, refused = {True: 0, False: 0}, dict[str, str]()

    async def work(access: PartitionAccess, names: GroupSessionNames, sessions: list[str]) -> None:
        while sessions:
            session = sessions.pop()
            try:
                has_changed = await _SessionRebuild(access, names, selection.handler, session).run()
                counts[has_changed] += 1
            except _Refusal as refusal:
                refused[session] = str(refusal)

    async with aclosing(pages(client, selection)) as found:
        async for access, names, commits in found:
            sessions = [*commits]
            tasks = [asyncio.ensure_future(work(access, names, sessions)) for _ in range(SESSIONS_AT_ONCE_MAX)]
            try:
                await asyncio.gather(*tasks)
            finally:
                for task in tasks:
                    task.cancel()
    return RebuildReport(counts[True], counts[False], dict(sorted(refused.items())))


class _SessionRebuild:
    """Replaces one session's state with the result of its replay (rule 4)."""

    def __init__(self, access: PartitionAccess, names: GroupSessionNames, handler: Handler, session: str) -> None:
        self._access = access
        self._names = names
        self._handled = HandledSession(session, names.commits(session), names.sender(session), handler)
        self._replay: _Replay | None = None

    async def run(self) -> bool:
        """Return whether the state has changed. Raises `_Refusal`."""
        with suppress(_Busy):  # The first attempt replays most of the history, so the deadline begins after it.
            return await self._attempt()
        try:
            return await retry_until(asyncio.get_running_loop().time() + BUSY_S_MAX, self._attempt)
        except _Busy as busy:
            raise _Refusal(f"{busy}: try again later, or pause the session first") from None

    async def _attempt(self) -> bool:
        access, handled = self._access, self._handled
        [(number, body)] = await access.newest([handled.name])
        commit = commit_of(body) if body is not None else HandlerCommit(0)
        if not commit.state:  # The session was forgotten meanwhile.
            return False
        if commit.trail is None:
            raise _Refusal("an earlier release has handled it, which did not record its timers and skipped messages")
        trail = trail_of(commit.trail)
        if self._replay is None or self._replay.after != trail.after:
            self._replay = _Replay(access, handled, trail.after)
        state = await self._replay.advance(commit.cursor, trail, number)
        if state == commit.state:
            return False
        if commit.claim is not None and commit.claim.worker in await workers_of(access, self._names):
            raise _Busy("its handler is running")
        rebuilt = pack(commit._replace(state=state))
        if len(rebuilt) > max(access.limits.commit_bytes_max, len(body or b"")):
            raise _Refusal(f"its commit would take {len(rebuilt):,} bytes with the new state, which is too many")
        is_stored = await access.write_next(handled.name, number + 1, rebuilt)
        await access.wake(self._names, handled.session)
        if not is_stored:
            raise _Busy("a worker keeps committing it")
        return True


class _Replay:
    """The replay of one session from seq `after`. It is also the `Host` of its handler calls."""

    def __init__(self, access: PartitionAccess, handled: HandledSession, after: int) -> None:
        self.after = after
        self.limits = access.limits
        self._access = access
        self._handled = handled
        self._done = HandlerCommit(after)  # The cursor, state and timers so far.
        self._timers_done = 0
        self._digest = 0
        self._now_us = 0
        self._number = 0
        self._refusal: str | None = None  # The reason is kept here, because a handler may catch `_Refusal`.
        self._needs_steps = False
        self._steps: dict[tuple[int, str, int], Mapping[str, bytes]] = {}  # By (cursor, timer, due_us).
        self._steps_upto = 0  # The last commit whose steps are in `_steps`.

    async def advance(self, cursor: int, trail: Trail, number: int) -> bytes:
        """Replay up to commit `number`, which has this cursor and trail. Return the state, or raise `_Refusal`."""
        self._number = number
        if trail.timers is None:
            raise _Refusal(f"more than {TIMERS_MAX} of its timers have fired, and no record of them is kept")
        for at, name, due_us in trail.timers[self._timers_done :]:
            await self._replay_messages(at, trail)
            await self._replay_timer(name, due_us)
            self._timers_done += 1
        await self._replay_messages(cursor, trail)
        if self._digest != trail.more_skipped:
            raise _Refusal("the messages that fail now are not the ones that failed or were skipped originally")
        return self._done.state

    async def _replay_timer(self, name: str, due_us: int) -> None:
        timers = dict(self._done.timers)
        if not due_us:  # The timer was skipped.
            timers.pop(name, None)
            self._done = self._done._replace(timers=timers)
            return
        if name not in timers:
            raise _Refusal(f"its timer {name!r} fired after message {self._done.cursor}, but the replay has not set that timer")
        self._done = self._done._replace(timers={**timers, name: (due_us, self._done.timer_body(name))})
        if (failure := await self._call(name, due_us, None)) is not None:
            raise _Refusal(f"its timer {name!r} fails now: {failure}")

    async def _replay_messages(self, upto: int, trail: Trail) -> None:
        session, runs = self._handled.session, list[Run]()
        while (seq := self._done.cursor + 1) <= upto:
            if (last := next((last for first, last in trail.skipped if first <= seq <= last), None)) is not None:
                self._done = self._done._replace(cursor=min(last, upto))
                continue
            while runs and runs[-1].first_seq + len(runs[-1].bodies) <= seq:
                runs.pop()
            if not runs:
                last = min(upto, seq - 1 + self.limits.page_messages_max)
                runs = (await self._access.read([SeqRange(session, seq - 1, last)]))[0][::-1]
            if not runs or (run := runs[-1]).first_seq > seq:
                raise _Refusal(f"its message {seq} was trimmed")
            if run.kind == ERASED:
                raise _Refusal(f"its message {seq} was erased")
            one = part_of(run, seq, 1)
            pending = PendingRun(seq, run.sender_id, run.stored_at_us, one.bodies, 0, one.headers)
            failure = await self._call("", run.stored_at_us, pending)
            if failure is not None:
                if not trail.more_skipped or seq < trail.skipped[-1][1]:
                    raise _Refusal(f"its message {seq} fails now: {failure}")
                self._done, self._digest = self._done._replace(cursor=seq), digest_with(self._digest, seq, seq)

    async def _call(self, timer: str, at_us: int, run: PendingRun | None) -> str | None:
        """Replay one event. Return None if it took effect, or the last line of its error if it failed."""
        self._now_us = at_us
        self._refusal = None
        self._needs_steps = False
        key = self._done.cursor, timer, at_us if timer else 0
        commit = self._done._replace(steps=self._steps.get(key, {}))
        effect = CallHandlerEffect(self._handled, commit, timer, [run] if run else (), Claiming.NEVER)
        result = await HandlerCall(effect, self).run()
        if (task := asyncio.current_task()) is not None and task.cancelling():  # `run` has swallowed the cancellation.
            raise asyncio.CancelledError
        if self._needs_steps and self._steps_upto < self._number:
            await self._load_steps()
            return await self._call(timer, at_us, run)
        if self._refusal is not None:
            raise _Refusal(f"its {f'timer {timer!r}' if timer else f'message {commit.cursor + 1}'} {self._refusal}")
        if result.failure is not None:
            return result.failure.reason.splitlines()[-1]
        self._done = HandlerCommit(result.cursor, result.state, result.timers)
        return None

    async def _load_steps(self) -> None:
        """Collect the step records from the untrimmed commits.

        If several commits hold an event's steps, the last has them all.
        """
        after = self._steps_upto
        while after < self._number and (
            runs := (await self._access.read([SeqRange(self._handled.name, after, self._number)]))[0]
        ):
            after = runs[-1].first_seq + len(runs[-1].bodies) - 1
            for commit in (commit_of(body) for run in runs for body in run.bodies):
                if commit.steps:
                    due_us = commit.timer_due_us(commit.steps_timer) if commit.steps_timer in commit.timers else 0
                    self._steps[commit.cursor, commit.steps_timer, due_us] = commit.steps
        self._steps_upto = self._number

    # ------------------------------------------------------------------ the host of the calls

    def _refuse(self, reason: str) -> NoReturn:
        self._refusal = reason
        raise _Refusal(reason)

    def now_us(self) -> int:
        return self._now_us

    def warn(self, key: str, text: str) -> None:
        """Ignore the warning, which the workers report."""

    async def is_newest(self, handled: HandledSession) -> bool:
        return True

    async def work(self, session: str, step: str, function: Callable[[], Any]) -> Any:
        self._needs_steps = True
        self._refuse(f"needs the result of step {step!r} (`ctx.once`), which is not stored any more, or never ran")

    async def keep(self, handled: HandledSession, result: CallResult) -> bool:
        return True

    async def history(self, session: str, after: int, upto: int) -> list[Message]:
        try:
            return await self._access.history.left(session, after, upto)
        except Unavailable as error:
            self._refuse(f"reads the history, which failed: {error}")
