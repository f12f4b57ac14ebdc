"""Commits an attempt's journal, and makes sure before each piece of work that no other worker has taken over.

Whatever a branch has got is committed before further work begins, or else within `UNSAVED_S_MAX`. That commit, or else a
*check*, shows that the call's commit is still the session's newest. In `await ctx.once("a", f); await ctx.once("b", g)`, the
ack of the commit with the result of `a` has just shown that, so `b` needs no check. Such a *fresh ack* counts only if no time
can have passed unnoticed:

- The commit was begun at most `ACK_AGE_US_MAX` ago. A worker that was paused may read an old ack from its socket.
- The step has returned at most `GAP_S_MAX` ago, and in this iteration of the event loop. So the handler has neither waited nor
  computed for long since.
- The dispatcher has had no reason to doubt the commit since it was begun, such as a stop or the loss of the session's share.
"""

import asyncio
import math
from contextvars import Context
from typing import Final, Protocol

from trilogue.durable.call_machine import CallMachine
from trilogue.durable.replay.branches import Branches
from trilogue.durable.replay.recorder import Recorder
from trilogue.durable.replay.replay_order import SharedWork

UNSAVED_S_MAX: Final = 1.0
ACK_AGE_US_MAX: Final = 500_000
GAP_S_MAX: Final = 0.005


class LastAck:
    """The last commit of one attempt. Ages use the wall clock, because a monotonic one can stop while a machine sleeps."""

    _begun_us = -math.inf
    _doubts = 0
    _returned_s = -math.inf

    def stored(self, begun_us: int, doubts: int) -> None:
        self._begun_us = begun_us
        self._doubts = doubts

    def step_returned(self, now_s: float) -> None:
        """Note that the handler gets a result that has just been committed. Call `expire` in the loop's next iteration."""
        self._returned_s = now_s

    def expire(self) -> None:
        self._returned_s = -math.inf

    def is_fresh(self, now_s: float, now_us: int, doubts: int) -> bool:
        is_recent = 0 <= now_us - self._begun_us <= ACK_AGE_US_MAX
        return is_recent and now_s - self._returned_s <= GAP_S_MAX and doubts == self._doubts


class CommitHost(Protocol):
    machine: CallMachine

    def now_us(self) -> int:
        """Return the Unix time in microseconds."""

    async def check_newest(self) -> None:
        """Claim the session. End the call if another worker has written a newer commit."""

    async def keep(self) -> None:
        """Commit the journal. End the call if the commit fails."""


class AttemptCommits:
    # These have defaults here, because most attempts never change them.
    _saving: asyncio.TimerHandle | None = None
    _saving_s = 0.0  # When that timer is due.

    def __init__(self, host: CommitHost, recorder: Recorder, branches: Branches) -> None:
        self.committed = 0  # At least this many entries are stored.
        self._host = host
        self._recorder = recorder
        self._branches = branches
        self._checks = 0  # How often the commit has proved to be the newest.
        self._last_ack = LastAck()
        self._checking = SharedWork()
        self._committing = SharedWork()
        self._saves: set[asyncio.Task[None]] = set()

    async def prepare_work(self) -> None:
        """Commit what the work may depend on, and make sure that no other worker has taken over. Call `Attempt.check` next."""
        checks, machine, has_ack = self._checks, self._host.machine, False
        if self.committed < self._recorder.decisive:
            await self.commit()
        elif checks:
            has_ack = self._last_ack.is_fresh(self._branches.now_s(), self._host.now_us(), machine.doubts)
        while not has_ack and checks == self._checks and not machine.is_over:
            if self._checking.is_running:  # Concurrent steps share one check.
                await self._checking.join()
                continue
            self._checking.begin()
            try:
                await self._host.check_newest()
                self._checks += 1
            finally:
                self._checking.end()

    async def commit(self) -> None:
        """Wait until all outcomes so far are committed, or the call is over. Concurrent requests share commits."""
        wanted, machine = self._recorder.decisive, self._host.machine
        while self.committed < wanted and not machine.is_over:
            if self._committing.is_running:
                await self._committing.join()
                continue
            self._committing.begin()
            try:
                count, begun_us, doubts = self._recorder.count, self._host.now_us(), machine.doubts
                await self._host.keep()
                self._last_ack.stored(begun_us, doubts)
                self.committed = count
                self._checks += 1
            finally:
                self._committing.end()

    def step_returned(self) -> None:
        """Note that a branch gets the new result of its step, whose commit may spare the next step its check."""
        if (loop := self._branches.loop) is not None:
            self._last_ack.step_returned(loop.time())
            loop.call_soon(self._last_ack.expire)

    def commit_soon(self, within_s: float = UNSAVED_S_MAX) -> None:
        """Commit the outcomes so far, unless the attempt ends first."""
        loop = asyncio.get_running_loop()
        if self._saving is not None:
            if self._saving_s <= loop.time() + within_s:
                return
            self._saving.cancel()
        self._saving_s = loop.time() + within_s
        self._saving = loop.call_later(within_s, self._save, context=Context())

    def _save(self) -> None:
        self._saving = None
        task = asyncio.create_task(self.commit())
        self._saves.add(task)
        task.add_done_callback(self._saves.discard)

    def close(self) -> None:
        if self._saving is not None:
            self._saving.cancel()
