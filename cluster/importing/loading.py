"""Stores the validated input of an import (``staging``) in a system, as placements (``protocol.sequencing.placements``). Rules:

1. An import keeps its progress only in the target system. Each placement stores a *marker*: a hash of the session's input up to
   the placement's last message (``staging``, rule 3). If the marker at a session's last seq matches the input, the import
   resumes after that seq. Otherwise the session's stored messages are compared with the input.
2. Every session is checked before anything is stored. A session whose messages differ from the input is a *conflict*.
3. A session has at most one placement in flight. If another client writes to the session between two placements, that session
   stops with a conflict. The import of the other sessions continues.
4. A message of an export matches a stored message if they have the same seq, sender and send time. If their bodies differ, the
   original was edited since the last import, and the import repeats that edit in the target system. A message that was already
   edited in the target system can be erased by the import, but is never replaced.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from time import time_ns
from typing import Any, Final

from trilogue.actors.protocol.errors import HistoryTrimmed, ImportConflict, MessageTooLarge, VersionMismatch, counted
from trilogue.actors.protocol.format.headers import HEADERS_NEED_UPGRADE, unpack_headers
from trilogue.actors.protocol.format.records import Properties, messages_of
from trilogue.actors.protocol.format.wire_messages import MessageType
from trilogue.actors.protocol.ids import OUTBOX_ID_HEX_DIGITS, RELAYED, sender_id_of
from trilogue.actors.protocol.limits import KIB
from trilogue.actors.protocol.messages import Message
from trilogue.actors.protocol.sequencing.conditional_writes import SHARED_ID
from trilogue.actors.protocol.sequencing.mutations import MutationOutcome, MutationResult
from trilogue.actors.protocol.sequencing.placements import PlacedMessage, Placement
from trilogue.client.client import Client, parts_of
from trilogue.cluster.importing.rows import PROBLEMS_SHOWN_MAX, Findings
from trilogue.cluster.importing.staging import IMPORT_SENDER, StagedMessage, StagedSession, Staging

SESSIONS_AT_ONCE: Final = 64
PLACEMENT_BYTES: Final = 256 * KIB
IMPORTED_ID: Final = "1".zfill(OUTBOX_ID_HEX_DIGITS)
"""The sender ids of imported messages contain this value instead of an outbox id."""
_CLOSED: Final = "is closed"


class Loader:
    """Loads one staged input through an open client: await `check`, and then `store`."""

    def __init__(self, client: Client, staging: Staging, findings: Findings, *, is_export: bool) -> None:
        self._client = client
        self._staging = staging
        self._findings = findings
        self._is_export = is_export
        self._history = parts_of(client).history
        self._placement_bytes = min(PLACEMENT_BYTES, self._history.links.limits.submit_bytes_max)
        self._conflicts: list[str] = []
        self._conflict_count = 0
        self.checked = 0
        self.present = 0
        self.stored = 0
        self.edited = 0

    async def check(self, on_step: Callable[[], object]) -> None:
        """Find the seq at which the import of each session must start. Raises `ImportConflict`."""
        await self._for_each_session(self._check_session, on_step)
        self._raise_conflicts("Nothing was stored: import into a new system, or leave these sessions out with --exclude")

    async def store(self, on_step: Callable[[], object]) -> None:
        """Store the messages that the system lacks. Raises `ImportConflict` after the other sessions are complete."""
        await self._for_each_session(lambda session: self._store_session(session, on_step), on_step)
        self._raise_conflicts("Every stored message has its own seq, and all other sessions are complete")

    async def _for_each_session(self, work: Callable[[StagedSession], Awaitable[str]], on_step: Callable[[], object]) -> None:
        """Call `work` for each session, several at a time. `work` returns a description of the session's conflict, or ""."""
        sessions = self._staging.sessions()

        async def take_sessions() -> None:
            for session in sessions:
                if conflict := await work(session):
                    self._conflict_count += 1
                    self._conflicts = sorted([*self._conflicts, f"session {session.name!r} {conflict}"])[:PROBLEMS_SHOWN_MAX]
                on_step()

        tasks = [asyncio.create_task(take_sessions()) for _ in range(SESSIONS_AT_ONCE)]
        try:
            await asyncio.gather(*tasks)
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    def _raise_conflicts(self, state: str) -> None:
        if self._conflicts:
            more = self._conflict_count - len(self._conflicts)
            rest = f"; and {counted(more, 'more session')}" if more else ""
            raise ImportConflict(f"{'; '.join(self._conflicts)}{rest}. {state}")

    # ------------------------------------------------------------------ checking

    async def _check_session(self, session: StagedSession) -> str:
        name, first_seq, last_seq, _ = session
        found = await self._probe(name, last_seq)
        self.checked += 1
        head = min(found.head, last_seq)
        if found.properties.closed and head < last_seq:
            return _CLOSED
        if not head:
            return ""
        if head < first_seq:
            return f"already has messages up to seq {head}, and the input begins at seq {first_seq}"
        if head < last_seq:
            found = await self._probe(name, head)
        if found.outcome != MutationOutcome.DONE and (conflict := await self._compare(name, first_seq - 1, head)):
            return conflict
        self._staging.set_head(name, head)
        self.present += self._staging.rows_upto(name, head)
        return ""

    async def _probe(self, session: str, seq: int) -> MutationResult:
        return await self._ask(Placement(session, _marker(next(self._staging.messages(session, seq - 1))), 0, 1, []))

    async def _compare(self, session: str, after: int, upto: int) -> str:
        """Compare the stored messages in this seq range with the input. Return the conflict, or "" if there is none."""
        while True:
            try:
                expected = self._staging.messages(session, after)
                async for stored in self._stored(session, after, upto):
                    if not self._is_same(stored, next(expected)):
                        return f"already has another message at seq {stored.seq}"
                    after = stored.seq
            except HistoryTrimmed as trimmed:
                if not self._is_export or trimmed.first_available > upto:
                    return "has had messages that were not imported from this input, and are trimmed or deleted"
                after = trimmed.first_available - 1
            else:
                return ""

    async def _stored(self, session: str, after: int, upto: int) -> AsyncIterator[Message]:
        while after < upto:
            runs, _ = await self._history.page(session, after, upto - after)
            for run in runs:
                for message in messages_of(run):
                    after = message.seq
                    yield message

    def _is_same(self, stored: Message, expected: StagedMessage) -> bool:
        """Return whether `stored` matches `expected`. If the stored body is outdated, stage the edit (rule 4)."""
        if expected.sender is None:
            return self._is_export or stored.edit == "erased"
        if stored.sender != expected.sender or expected.sent_at_us not in (None, stored.sent_at_us):
            return False
        if not self._is_export and stored.headers != unpack_headers(expected.headers):
            return False
        if expected.body == (None if stored.edit == "erased" else stored.body):
            return True
        if not self._is_export:
            return False
        if expected.body is None or not stored.edit:
            self._staging.add_edit(stored.session, stored.seq)
        else:
            self._findings.note("messages that are already edited in this system keep a body that differs from the export", 1)
        return True

    # ------------------------------------------------------------------ storing

    async def _store_session(self, session: StagedSession, on_step: Callable[[], object]) -> str:
        name, after = session.name, session.head
        for edit in self._staging.edits(name) if after else ():
            if edit.body is None:
                await self._client.erase(name, edit.seq, sender=IMPORT_SENDER)
            else:
                await self._client.replace(name, edit.seq, edit.body, sender=IMPORT_SENDER)
            self.edited += 1
        for staged, placed in self._batches(name, after):
            result = await self._ask(Placement(name, _marker(staged[-1]), after, staged[0].seq, placed))
            if result.outcome == MutationOutcome.TOO_LARGE:
                seq = max(staged, key=lambda one: len(one.body or b"")).seq
                raise MessageTooLarge(f"the body of seq {seq} of session {name!r} exceeds the system's `body_bytes_max`")
            if result.outcome == MutationOutcome.TOO_OLD:
                raise VersionMismatch(f"session {name!r}: {HEADERS_NEED_UPGRADE}; repeat the import then")
            if result.outcome != MutationOutcome.DONE:
                what = _CLOSED if result.outcome == MutationOutcome.CLOSED else "got a message from another writer"
                return f"{what}, so its messages from seq {staged[0].seq} on were not imported"
            after = staged[-1].seq
            self.stored += sum(one.sender is not None for one in staged)
            on_step()
        return ""

    def _batches(self, session: str, after: int) -> Iterator[tuple[list[StagedMessage], list[PlacedMessage]]]:
        staged = list[StagedMessage]()
        placed = list[PlacedMessage]()
        size_bytes = 0
        now_us = time_ns() // 1000
        for one in self._staging.messages(session, after):
            sender_id = sender_id_of(one.sender or IMPORT_SENDER, SHARED_ID if one.is_written else IMPORTED_ID)
            staged.append(one)
            placed.append(PlacedMessage(sender_id, now_us if one.sent_at_us is None else one.sent_at_us, one.body, one.headers))
            size_bytes += placed[-1].size_bytes
            if size_bytes >= self._placement_bytes:
                yield staged, placed
                staged = []
                placed = []
                size_bytes = 0
        if staged:
            yield staged, placed

    async def _ask(self, placement: Placement) -> MutationResult:
        return await self._history.links.ask(placement.session, _read_result, MessageType.PLACE, placement)


def _marker(message: StagedMessage) -> str:
    return sender_id_of(IMPORT_SENDER, RELAYED + message.fingerprint.hex())


def _read_result(item: Any) -> MutationResult:
    outcome, seq, head, last_n, properties = item
    return MutationResult(outcome, seq, head, last_n, Properties._make(properties))
