"""Serves the read-only calls that a partition's SessionActor relays to its worker."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial

from trilogue.actors.net.connection import Connection
from trilogue.actors.protocol.errors import UsageError
from trilogue.actors.protocol.format.wire_messages import MessageType
from trilogue.actors.runtime.tasks import Tasks
from trilogue.client.calls.outcomes import describe_error
from trilogue.client.handlers.access import PartitionAccess, retry_forever
from trilogue.client.handlers.calls import Group
from trilogue.client.handlers.commits import GroupSessionNames, commit_of


class ReadOnlyServer:
    """Runs one partition's read-only calls. `cached_state(session, number)` returns the state of that commit or a later one."""

    def __init__(
        self,
        group: Group,
        names: GroupSessionNames,
        access: PartitionAccess,
        tasks: Tasks,
        cached_state: Callable[[str, int], bytes | None],
    ) -> None:
        self._group, self._names, self._access, self._tasks, self._cached_state = group, names, access, tasks, cached_state
        self._slots = asyncio.Semaphore(access.limits.calls_at_once_max)

    def asked(self, connection: Connection, ticket: int, session: str, number: int, body: bytes) -> None:
        """Handle an ASKED message. The SessionActor limits the number of unanswered ones."""
        self._tasks.spawn(self._answer(connection, ticket, session, number, body), "trilogue-read-only")

    async def _answer(self, connection: Connection, ticket: int, session: str, number: int, body: bytes) -> None:
        async with self._slots:
            if not connection.closed:
                connection.send([MessageType.ANSWER, ticket, await self._outcome(session, number, body)])

    async def _outcome(self, session: str, number: int, body: bytes) -> bytes:
        handler, bytes_max = self._group.handler_of(session), self._access.limits.commit_bytes_max
        if handler is None or handler.runner is None:
            return _refusal(f"the worker of {self._group.name} has no actor class for {session!r}: deploy the code that has it")
        state = self._cached_state(session, number) if number else b""
        if state is None:
            [(_, commit)] = await retry_forever(partial(self._access.newest, [self._names.commits(session)]))
            state = b"" if commit is None else commit_of(commit).state
        outcome = await handler.runner.read(session, state, body)
        if len(outcome) > bytes_max:
            return _refusal(f"the result takes {len(outcome):,} bytes, but {bytes_max:,} are allowed: return it in parts")
        return outcome


def _refusal(text: str) -> bytes:
    return describe_error(UsageError(text)).to_outcome()
