"""Puts the `Stall` of an awaited child into its parent's claim, so that a client which waits for the parent learns of it.

The parent's method sees nothing. It must go on waiting, because the child is not over.
"""

import asyncio
from collections.abc import Awaitable
from contextvars import Context

from trilogue.actors.protocol.format.handler_sessions import Stall
from trilogue.client.calls.stalls import StallWatchers
from trilogue.durable.replay.attempt import Attempt
from trilogue.durable.replay.children.continuing import outstanding_calls
from trilogue.durable.replay.journal import CallJournal, Kind
from trilogue.durable.workers.failures.step_failures import FailuresHost


def awaits_repetition(journal: CallJournal) -> bool:
    """Return whether an awaited call has no outcome yet, and an earlier call of that method to that actor is void."""
    failed = {call[:2] for index, call in enumerate(journal.calls) if journal.is_void(index)}
    awaited = (index for index, _, _ in outstanding_calls(journal, ()) if journal.get(Kind.HANDED, index) is None)
    return bool(failed) and any(journal.calls[index][:2] in failed for index in awaited)


class ChildStalls:
    """The stalled children of one attempt."""

    def __init__(self, host: FailuresHost, attempt: Attempt, watchers: StallWatchers) -> None:
        self._host = host
        self._attempt = attempt
        self._watchers = watchers
        self._stalls: dict[tuple[str, int], Stall] = {}
        self._reported: Stall | None = None
        self._commit: asyncio.Task[None] | None = None

    async def watching(self, session: str, seq: int, outcome: Awaitable[bytes]) -> bytes:
        """Await a child's outcome."""
        call = session, seq
        self._watchers.add(call, self._changed)
        try:
            return await outcome
        finally:
            self._watchers.remove(call, self._changed)
            if call in self._stalls:
                self._changed(call, None)

    def report(self) -> Stall | None:
        """Return the `Claim.stall` of the commit that is being built."""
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
