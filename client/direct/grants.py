"""Reads, changes and compacts the grants of members (``protocol.format.grants``).

- A read first gets a *confirmed* head (GRANTS), so it reflects every change that was acked before it began. Concurrent reads of
  one partition share a request.
- A change is appended without a condition, so writers never conflict.
- The writer of every `CHECK_EVERY`th message, or of a large change, compacts the session if most of its entries are obsolete. A
  compaction that fails is harmless, because a later writer repeats it.
- A deletion first ends the session's grants in all partitions, so an interruption leaves none behind. A conditional deletion
  ends them afterwards, because it may be refused. A session that does not exist loses its grants too.
"""

import asyncio
import contextlib
from collections.abc import Mapping
from functools import partial
from typing import Any, Final, NamedTuple

from trilogue import wire
from trilogue.actors.protocol.caches import BoundedCache
from trilogue.actors.protocol.errors import HistoryTrimmed, TrilogueError, Unavailable
from trilogue.actors.protocol.format import grants
from trilogue.actors.protocol.format.grants import Change, Grant, GrantTable, shown
from trilogue.actors.protocol.ids import HIDDEN
from trilogue.actors.protocol.layout import Layout
from trilogue.actors.protocol.sequencing.mutations import ANY, APPEND, Mutation, MutationOutcome, MutationResult
from trilogue.actors.runtime.tasks import Tasks
from trilogue.client.connection.links import Links
from trilogue.client.connection.queries import History
from trilogue.client.direct.mutation_requests import MutationSender
from trilogue.wire import GrantsResponse

CHECK_EVERY: Final = 32
COMPACTION_WAIT_S: Final = 2.0
TABLES_KEPT_MAX: Final = 16
CACHED_GRANTS_MAX: Final = 200_000
"""For the members whose grants were read last. Each member counts as `_MEMBER_GRANTS` more."""
_MEMBER_GRANTS: Final = 8


class CurrentGrants(NamedTuple):
    """A complete table, and the sessions whose grant differs from the table that the read began with."""

    table: GrantTable
    changed: list[str]


async def ask_grants(links: Links, log: int, position: wire.GrantsPosition | None, sessions: list[str]) -> GrantsResponse:
    """Send GRANTS without a wait. Raises `Unavailable` or `Divided`."""

    def read(response: GrantsResponse) -> GrantsResponse:
        if len(response.heads) != len(sessions):
            raise ValueError("it lacks a head")
        return response

    return await links.ask(log, read, wire.Grants(log, position, 0, sessions))


class Grants:
    """The access of one client to grants. Reading and changing them needs the system's own token."""

    def __init__(self, history: History, mutations: MutationSender, tasks: Tasks) -> None:
        self._history = history
        self._links = history.links
        self._mutations = mutations
        self._tasks = tasks
        self._unasked: dict[int, _Batch] = {}  # by log
        self._batches = 0
        self._tables = BoundedCache[str, GrantTable](TABLES_KEPT_MAX)  # Of the sessions last checked for compaction.
        self._cached = BoundedCache[str, GrantTable](CACHED_GRANTS_MAX, lambda table: len(table.levels) + _MEMBER_GRANTS)

    async def of(self, member: str) -> dict[str, Any]:
        return {session: shown(grant) for session, grant in sorted((await self.levels(member)).items())}

    async def levels(self, member: str) -> Mapping[str, Grant]:
        """Return the member's current grants. A later call reads only the changes since."""
        session = grants.grants_session(member)
        self._links.routes.trust.need_all_rights("read grants")
        head = await self.confirmed_head(session)
        table, _ = await self.read(session, self._cached.get(session) or GrantTable(), head)
        self._cached.put(session, table)
        return table.levels

    async def give(self, member: str, changes: Mapping[str, Change]) -> None:
        """Like `change`, but raise `InvalidRange` if an `after` is beyond its session's last seq."""
        if afters := grants.hidden_upto(changes):
            self._links.routes.trust.need_all_rights("change grants")
            grants.check_hidden(afters, await self._history.heads(afters))
        await self.change(member, changes)

    async def change(self, member: str, changes: Mapping[str, Change]) -> None:
        """Grant or revoke (None) sessions. After `Unavailable`, any of the changes may have been made."""
        session, bodies = grants.grants_session(member), grants.change_bodies(changes)
        self._links.routes.trust.need_all_rights("change grants")
        is_due = len(changes) >= CHECK_EVERY
        for body in bodies:
            is_due |= _is_check_due(await self._append(session, body), 1)
        if is_due:  # Wait, because the program may close the client next. A full system would make that last long.
            await asyncio.wait([self.compact_soon(session)], timeout=COMPACTION_WAIT_S)

    async def delete_with_grants(self, deletion: Mutation, sender: str) -> MutationResult:
        """Apply a DELETE, and end the grants of its session. After `Unavailable`, repeat the call."""
        if deletion.if_head == ANY:
            await self.end(deletion.session)
            return await self._mutations.once(deletion, sender)
        result = await self._mutations.once(deletion, sender)
        if result.outcome in (MutationOutcome.DONE, MutationOutcome.MISSING):
            await self.end(deletion.session)
        return result

    async def end(self, session: str) -> bool:
        """Revoke all grants until no gateway honours one. The right to trim suffices; only the system's token learns of any."""
        holders = set[str]()

        async def end_in(log: int) -> None:
            for holder, seq in await self._links.ask(log, list, wire.EndGrants(log, session)):
                holders.add(holder)
                self.written(holder, seq, 1)

        if not session.startswith(HIDDEN):
            await self._links.across(lambda layout: asyncio.gather(*map(end_in, layout.logs)))
        return bool(holders)

    async def read(self, session: str, known: GrantTable, head: int | None = None) -> CurrentGrants:
        """Apply the session's new messages to a copy of the complete table `known`. `head` is a confirmed head, if known."""
        head = await self.confirmed_head(session) if head is None else head
        if head <= known.upto:
            return CurrentGrants(known, [])
        table, touched = known.copy(), set[str]()
        while table.upto < head:
            self._links.heads.note(session, head)  # A deposed writer's page is then refused.
            try:
                runs, _ = await self._history.page(session, table.upto, self._links.limits.history_messages_max)
            except HistoryTrimmed as trimmed:
                table = GrantTable(trimmed.first_available - 1)
                touched.update(known.levels)
                head = await self.confirmed_head(session)
                continue
            for run in runs:
                for body in run.bodies:
                    touched.update(table.take(body))
        table.complete()
        return CurrentGrants(table, [one for one in touched if table.levels.get(one) != known.levels.get(one)])

    def written(self, session: str, first_seq: int, messages: int) -> None:
        """Compact the session if that is due, after a handler or a SessionActor has written changes."""
        if _is_check_due(first_seq, messages):
            self.compact_soon(session)

    def compact_soon(self, session: str) -> asyncio.Task[None]:
        """In the background, replace the session's messages by a snapshot if that is worthwhile and possible."""

        async def run() -> None:
            with contextlib.suppress(TrilogueError):
                await self._tasks.share(f"compacting {session}", partial(self._compact, session))

        return self._tasks.spawn(run(), "trilogue-grants")

    async def _compact(self, session: str) -> None:
        known = self._tables.get(session) or GrantTable()
        self._tables.drop(session)
        table, _ = await self.read(session, known)
        if table.is_bloated:  # A kept table also counts the entries that another client has trimmed since.
            table, _ = await self.read(session, GrantTable())
        if not table.is_bloated:
            self._tables.put(session, table)
            return
        for body in table.snapshot():
            await self._append(session, body)
        await self._history.trim(session, table.upto + 1)

    async def _append(self, session: str, body: bytes) -> int:
        result = await self._mutations.once(Mutation(session, APPEND, body=body), grants.SENDER)
        if result.outcome != MutationOutcome.DONE:
            raise Unavailable(f"session {session!r} has refused a change: {MutationOutcome(result.outcome).name}")
        return result.seq

    # ------------------------------------------------------------------ confirmed heads

    async def confirmed_head(self, session: str) -> int:
        """Return a seq that no change exceeds which was acked before this call. Raises `Unavailable`."""
        return await self._links.across(partial(self._confirmed_head, session))

    async def _confirmed_head(self, session: str, layout: Layout) -> int:
        log = layout.log_of(session)
        batch = self._unasked.get(log)
        if batch is None or len(batch.sessions) >= self._links.limits.subscribe_sessions_max:
            self._batches += 1
            batch = self._unasked[log] = _Batch(f"grants {self._batches}", set())
        batch.sessions.add(session)
        return (await self._tasks.share(batch.name, partial(self._ask_heads, log, batch)))[session]

    async def _ask_heads(self, log: int, batch: _Batch) -> dict[str, int]:
        if self._unasked.get(log) is batch:
            del self._unasked[log]
        sessions = [*batch.sessions]
        return dict(zip(sessions, (await ask_grants(self._links, log, None, sessions)).heads, strict=True))


class _Batch(NamedTuple):
    """The sessions of a GRANTS request that is sent in the next iteration of the event loop."""

    name: str
    sessions: set[str]


def _is_check_due(first_seq: int, messages: int) -> bool:
    """Return whether the writer of these messages of a grants session must try to compact it."""
    return (first_seq + messages - 1) // CHECK_EVERY > (first_seq - 1) // CHECK_EVERY
