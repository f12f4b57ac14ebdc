"""Stores the validated input of an import (``staging``) in a system, as placements (``protocol.sequencing.placements``). Rules:

1. Every session is checked (``planning``) before anything is stored.
2. A session has at most one placement in flight. If another client writes to the session between two placements, that session
   stops with a conflict. The import of the other sessions continues.
3. If the session is deleted between two placements, it also stops, and the placement that followed is deleted too.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from itertools import chain
from time import time_ns
from typing import Final

from trilogue.actors.protocol.errors import ImportConflict, MessageTooLarge, counted
from trilogue.actors.protocol.ids import IMPORTED_ID, sender_id_of
from trilogue.actors.protocol.limits import KIB
from trilogue.actors.protocol.sequencing.conditional_writes import SHARED_ID
from trilogue.actors.protocol.sequencing.mutations import MutationOutcome
from trilogue.actors.protocol.sequencing.placements import (
    IMPORT_SENDER,
    PlacedMessage,
    Placement,
    placed_bytes,
    placed_messages,
)
from trilogue.actors.runtime.tasks import for_each
from trilogue.client.client import Client, parts_of
from trilogue.commits.calls.large_values import PACKED_NAME, LargeValue, ValueRef, ref_of_body
from trilogue.data_tools.export.sessions import crc_of_body
from trilogue.data_tools.importing import markers
from trilogue.data_tools.importing.descriptions import Descriptions
from trilogue.data_tools.importing.findings import PROBLEMS_SHOWN_MAX, InputFindings
from trilogue.data_tools.importing.planning import CLOSED, Conflict, Planner
from trilogue.data_tools.importing.requests import Requests
from trilogue.data_tools.importing.staging import FILLED, StagedMessage, StagedSession, Staging, filler

SESSIONS_AT_ONCE: Final = 64
PLACEMENT_BYTES: Final = 256 * KIB
_WITHOUT_ARGUMENTS: Final = (
    "calls of these actors lack their large arguments, and cannot run. Only `trilogue export` includes such arguments"
)
_DELETED_AT_SOURCE: Final = (
    "these sessions were deleted where the export was made, but keep their messages here, so run `trilogue delete` or "
    "`trilogue forget` for them"
)


class Loader:
    """Loads one staged input through an open client: await `check`, and then `store`. `Planner` explains the options."""

    def __init__(
        self,
        client: Client,
        staging: Staging,
        findings: InputFindings,
        *,
        is_export: bool,
        is_copy: bool = False,
        revived: Sequence[str] = (),
        descriptions: Descriptions | None = None,
    ) -> None:
        self._requests = Requests(client)
        self._staging = staging
        self._findings = findings
        self._planner = Planner(self._requests, staging, findings, is_export, is_copy, revived, descriptions or Descriptions())
        self._placement_bytes = min(PLACEMENT_BYTES, parts_of(client).links.limits.submit_bytes_max)
        self._conflicts: list[str] = []
        self._conflict_count = 0
        self._large_turn = asyncio.Lock()  # Only one large value is in memory.
        self.checked = 0
        self.present = 0
        self.stored = 0
        self.edited = 0

    async def check(self, on_step: Callable[[], object]) -> None:
        """Find the seq at which the import of each session must start. Raises `ImportConflict`."""
        await self._for_each(self._staging.sessions(), self._check_session, on_step)
        self._raise_conflicts("Nothing was stored: import into a new system, or leave these sessions out with --exclude")

    async def warn_about_deleted(self, deletions: Iterable[tuple[str, int]], on_step: Callable[[], object]) -> None:
        """Name the sessions that may still have messages which the export has lost to a deletion."""
        for session, seq in deletions:
            if await self._requests.has_upto(session, seq):
                self._findings.warn(_DELETED_AT_SOURCE, session=session)
            on_step()

    async def store(self, on_step: Callable[[], object]) -> None:
        """Store the messages that the system lacks. Raises `ImportConflict` after the other sessions are complete."""
        await self._for_each(self._staging.sessions(), lambda session: self._store_session(session, on_step), on_step)
        self._raise_conflicts("Every stored message has its own seq, and all other sessions are complete")

    async def _for_each(
        self, sessions: Iterator[StagedSession], work: Callable[[StagedSession], Awaitable[None]], on_step: Callable[[], object]
    ) -> None:
        """Call `work` for each session, several at a time, and collect the conflicts that it raises."""

        async def take(session: StagedSession) -> None:
            try:
                await work(session)
            except Conflict as conflict:
                self._conflict_count += 1
                self._conflicts = sorted([*self._conflicts, f"session {session.name!r} {conflict}"])[:PROBLEMS_SHOWN_MAX]
            on_step()

        await for_each(sessions, take, SESSIONS_AT_ONCE)

    def _raise_conflicts(self, state: str) -> None:
        if self._conflicts:
            more = self._conflict_count - len(self._conflicts)
            rest = f"; and {counted(more, 'more session')}" if more else ""
            raise ImportConflict(f"{'; '.join(self._conflicts)}{rest}. {state}")

    async def _check_session(self, session: StagedSession) -> None:
        self.checked += 1
        plan = await self._planner.plan(session)
        self._staging.set_plan(session.name, plan)
        if plan.done >= session.first_seq:
            self.present += self._staging.rows_upto(session.name, plan.done)
        elif gap := session.first_seq - 1 - plan.done:
            self._findings.warn(FILLED, gap)

    async def _store_session(self, session: StagedSession, on_step: Callable[[], object]) -> None:
        name, plan = session.name, session.plan
        for edit in self._staging.edits(name) if plan.head else ():
            seq = edit.seq + plan.shift
            if edit.body is None:
                await self._requests.erase(name, seq)
            elif not await self._requests.replace(name, seq, edit.body, 0, markers.edited(seq, crc_of_body(edit.body)), 1):
                continue
            self.edited += 1
        after = plan.head
        for marker, staged in self._marked_batches(session):
            first_seq = staged[0].seq + plan.shift
            refs = await self._write_large_arguments(name, staged) if "/" in name else {}
            result = await self._requests.place(Placement(name, marker, after, first_seq, _placed(staged)))
            if result.outcome == MutationOutcome.TOO_LARGE:
                seq = max(staged, key=lambda one: len(one.body or b"")).seq
                raise MessageTooLarge(f"the body of seq {seq} of session {name!r} exceeds the system's `body_bytes_max`")
            if result.outcome != MutationOutcome.DONE:
                what = CLOSED if result.outcome == MutationOutcome.CLOSED else "got a message from another writer"
                raise Conflict(f"{what}, so its messages from seq {first_seq} on were not imported")
            after = staged[-1].seq + plan.shift
            if result.properties.life != plan.life:
                await self._requests.delete(name, if_head=after)
                raise Conflict("was deleted during the import, and stays deleted")
            for seq, ref in refs.items():
                await self._requests.note_use(name, ref, seq + plan.shift)
            self.stored += len([one for one in staged if one.sender is not None])
            on_step()

    async def _write_large_arguments(self, session: str, staged: list[StagedMessage]) -> dict[int, ValueRef]:
        """Store the values to which these messages refer, and return their references by seq."""
        refs = {}
        for one in staged:
            if one.body and (ref := ref_of_body(one.body)):
                refs[one.seq] = ref
                async with self._large_turn:
                    await self._write_value(session, one, ref)
        return refs

    async def _write_value(self, session: str, message: StagedMessage, ref: ValueRef) -> None:
        if (value := self._staging.large_arguments(message)) is None:
            self._findings.warn(_WITHOUT_ARGUMENTS, session=session)
        else:
            await self._requests.write_arguments(session, LargeValue(ref, [value]))

    def _marked_batches(self, session: StagedSession) -> Iterator[tuple[str, list[StagedMessage]]]:
        """Yield the missing messages in batches, each with a marker that the session cannot have yet."""
        plan = session.plan
        for batch in self._batches(session):
            if batch[-1].seq == session.last_seq and not plan.was_completed:
                yield markers.completed(batch[-1]), batch
                continue
            if batch[0].seq == session.first_seq and not plan.is_revived:
                yield markers.begun(session), [batch.pop(0)]
            if batch:
                yield markers.reached(batch[-1], batch[-1].seq + plan.shift), batch

    def _batches(self, session: StagedSession) -> Iterator[list[StagedMessage]]:
        done = session.plan.done
        batch: list[StagedMessage] = []
        size_bytes = 0
        before = range(done + 1, session.first_seq)
        first_us = self._staging.message(session.name, session.first_seq).dated_us if before else None
        for one in chain((filler(seq, first_us) for seq in before), self._staging.messages(session.name, done)):
            batch.append(one)
            size_bytes += placed_bytes(body := one.body, one.headers)
            # A large call ends its batch, so that it is placed within the lease of its value.
            if size_bytes >= self._placement_bytes or (body and PACKED_NAME in body):
                yield batch
                batch = []
                size_bytes = 0
        if batch:
            yield batch


def _placed(messages: list[StagedMessage]) -> list[PlacedMessage]:
    now_us = time_ns() // 1000
    return placed_messages(
        [
            (
                sender_id_of(sender or IMPORT_SENDER, SHARED_ID if is_written else outbox_id or IMPORTED_ID),
                now_us if dated_us is None else dated_us,
                body,
                headers,
            )
            for _, _, sender, is_written, _, body, headers, _, _, outbox_id, dated_us, _ in messages
        ]
    )
