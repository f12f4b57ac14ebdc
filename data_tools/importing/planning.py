"""Compares a session of the input (``staging``) with the system, and decides what must be stored. Rules:

1. An import keeps its progress only in the target system. If a marker (``markers``) shows that the session ends with a part of
   the input, the import resumes there. Otherwise the stored messages are compared with the input. A difference is a *conflict*.
2. A message of an export matches a stored message if they have the same seq, sender and send time. If their bodies differ, the
   original was edited since the last import, and the import repeats that edit in the target system. Replacing a message that
   is already edited there is a conflict, unless it is erased.
3. Deleted messages are not stored again, unless the user *revives* their session. They are recognized by a marker, or by their
   seqs if the input is a copy of a system's messages. The input's later messages are stored.
4. Any other input for a deleted session is *shifted*, so that it follows the deleted seqs. If it is unclear whether an input
   has deleted messages, that is a conflict. It is always unclear after a `forget` or an erasure.
5. The rows that the export's system has trimmed are skipped, unless the user revives their session or has begun it.
"""

import asyncio
from collections.abc import Sequence
from fnmatch import fnmatchcase
from itertools import islice, takewhile
from typing import Final

from trilogue.actors.protocol.errors import HistoryTrimmed
from trilogue.actors.protocol.format.headers import unpack_headers
from trilogue.actors.protocol.messages import Message
from trilogue.actors.protocol.sequencing.mutations import MutationOutcome, MutationResult
from trilogue.data_tools.importing import markers
from trilogue.data_tools.importing.descriptions import Descriptions
from trilogue.data_tools.importing.findings import InputFindings
from trilogue.data_tools.importing.handled import has_calls
from trilogue.data_tools.importing.requests import Requests
from trilogue.data_tools.importing.staging import (
    FILLERS_PER_SESSION_MAX,
    SessionPlan,
    StagedMessage,
    StagedSession,
    Staging,
    filler,
)

PROBES_AT_ONCE: Final = 256
CLOSED: Final = "is closed"
_TRIMMED_AT_SOURCE: Final = (
    "rows that were trimmed where the export was made are not stored, unless --revive names their sessions"
)
_STAY_DELETED: Final = "deleted messages are not imported again, unless --revive names their sessions"
_REVIVE: Final = "to store all its rows after the deleted seqs, name it with --revive"


class Conflict(Exception):
    """A session cannot be imported. The message continues a sentence that begins with the session."""


class Planner:
    """Plans sessions. `is_copy` is true if the input's seqs are those of a system. `revived` has patterns of sessions."""

    def __init__(
        self,
        requests: Requests,
        staging: Staging,
        findings: InputFindings,
        is_export: bool,
        is_copy: bool,
        revived: Sequence[str],
        descriptions: Descriptions,
    ) -> None:
        self._requests = requests
        self._staging = staging
        self._findings = findings
        self._is_export = is_export
        self._is_copy = is_copy or is_export
        self._revived = revived
        self._descriptions = descriptions

    async def plan(self, session: StagedSession) -> SessionPlan:
        """Return the session's plan, and stage the edits that it needs. Raises `Conflict`."""
        name = session.name
        found = await self._requests.probe(name, markers.completed(session))
        plan = await self._plan_rows(session, found)
        if not found.head and (described := self._descriptions.of(name)) is not None and described.first_seq - 1 > plan.done:
            if skipped := self._staging.rows_upto(name, described.first_seq - 1):
                self._findings.warn(_TRIMMED_AT_SOURCE, skipped)
            return plan._replace(done=described.first_seq - 1)
        return plan

    async def _plan_rows(self, session: StagedSession, found: MutationResult) -> SessionPlan:
        """Decide where the session's rows begin: after what is stored or deleted. Other stored messages are a conflict."""
        name, first_seq, last_seq = session.name, session.first_seq, session.last_seq
        head, deleted = found.head, found.properties.after
        was_completed = found.outcome == MutationOutcome.DONE
        is_revived = deleted >= first_seq and self._is_named(name)
        if was_completed and not is_revived:
            if deleted >= first_seq and head - deleted <= last_seq - first_seq:
                self._findings.warn(_STAY_DELETED, session=name)
            return SessionPlan(last_seq)
        shift = deleted + 1 - first_seq if is_revived else 0
        if deleted >= first_seq and not is_revived:
            if head == deleted and await self._requests.has(name, markers.begun(session)):
                self._findings.warn(_STAY_DELETED, session=name)
                return SessionPlan(last_seq)
            shift = await self._shift(session, found)
        done = await self._check_stored(session, head, deleted, shift)
        if done < last_seq and found.properties.closed:
            raise Conflict(CLOSED)
        # An actor that has run here is not paused before imported calls.
        if done < last_seq and deleted and not self._is_named(name) and has_calls(self._staging, name):
            raise Conflict("is a deleted actor, whose imported calls would run at once: to allow that, name it with --revive")
        if shift and head == deleted:
            self._findings.warn("sessions were deleted, so their rows follow the deleted seqs", session=name)
        return SessionPlan(done, head, shift, found.properties.life, is_revived, was_completed)

    def _is_named(self, session: str) -> bool:
        return any(fnmatchcase(session, pattern) for pattern in self._revived)

    async def _shift(self, session: StagedSession, found: MutationResult) -> int:
        """Return the shift of an input whose first seq is deleted (rules 3 and 4)."""
        name, deleted = session.name, found.properties.after
        at_head = self._staging.message(name, min(found.head, session.last_seq))
        if self._is_copy:
            is_continued = True
        elif found.head == deleted:
            is_continued = await self._requests.has(name, markers.completed(at_head))
        else:
            is_continued = await self._is_marked(session, at_head.seq, 0)
        if is_continued:
            self._findings.warn(_STAY_DELETED, session=name)
            return 0
        if session.has_seqs:
            raise Conflict(f"was deleted up to seq {deleted}, and the input has rows with those seqs: {_REVIVE}")
        if found.head == deleted and (
            await self._requests.has(name, markers.reached(at_head, deleted)) or await self._had_start(name, deleted)
        ):
            raise Conflict(f"was deleted, and the input begins with messages that it had: {_REVIVE}")
        if found.head == deleted and await self._requests.was_erased(name, found.properties.life):
            raise Conflict(f"had forgotten or erased messages, which the input may bring back: {_REVIVE}")
        return deleted

    async def _had_start(self, session: str, upto: int) -> bool:
        """Return whether an earlier input was a part of this one, from its start to any seq up to `upto`."""
        messages = takewhile(lambda one: one.seq <= upto, self._staging.messages(session, 0))
        while some := [*map(markers.completed, islice(messages, PROBES_AT_ONCE))]:
            answers = await asyncio.gather(*(self._requests.has(session, one) for one in some), return_exceptions=True)
            for answer in answers:
                if isinstance(answer, BaseException):
                    raise answer
            if any(answers):
                return True
        return False

    async def _check_stored(self, session: StagedSession, head: int, deleted: int, shift: int) -> int:
        """Return the input's seq up to which nothing must be stored. Raises `Conflict` if the system has other messages."""
        name, first_seq = session.name, session.first_seq
        done = min(head - shift, session.last_seq)
        if not head:
            return first_seq - 1
        if done < first_seq:
            is_empty = head == deleted or await self._requests.has(name, markers.reached(filler(done), head))
            if not is_empty or first_seq - 1 - done > FILLERS_PER_SESSION_MAX:
                hint = " (if it was deleted where the export was made, delete it here too)" * (self._is_copy and head > deleted)
                raise Conflict(f"already has messages up to seq {head}, and the input begins at seq {first_seq}{hint}")
        elif done > (after := max(first_seq - 1, deleted - shift)):
            is_marked = await self._is_marked(session, done, shift)
            if shift or not is_marked:  # With a shift, the marker may be from an earlier life.
                await self._compare(name, after + shift, done + shift, shift, may_be_trimmed=is_marked)
        return done

    async def _is_marked(self, session: StagedSession, seq: int, shift: int) -> bool:
        message = self._staging.message(session.name, seq)
        wanted = [markers.completed(message), markers.reached(message, seq + shift)]
        if seq == session.first_seq:
            wanted.append(markers.begun(session))
        for marker in wanted:
            if await self._requests.has(session.name, marker):
                return True
        return False

    async def _compare(self, session: str, after: int, upto: int, shift: int, *, may_be_trimmed: bool) -> None:
        """Compare the stored messages in this seq range with the input. Raises `Conflict`."""
        while after < upto:
            try:
                expected = self._staging.messages(session, after - shift)
                async for stored in self._requests.messages(session, after, upto):
                    if not self._is_same(stored, next(expected)):
                        raise Conflict(f"already has another message at seq {stored.seq}")
                    after = stored.seq
            except HistoryTrimmed as trimmed:
                if not (may_be_trimmed or (self._is_export and trimmed.first_available <= upto)):
                    raise Conflict("has had messages that were not imported from this input, and are trimmed") from None
                if self._is_named(session):
                    self._findings.warn("--revive brings back no trimmed messages, only deleted sessions", session=session)
                after = trimmed.first_available - 1

    def _is_same(self, stored: Message, expected: StagedMessage) -> bool:
        """Return whether `stored` matches `expected`. If the stored body is outdated, stage the edit (rule 2)."""
        if expected.sender is None:
            return self._is_export or stored.edit == "erased"
        if stored.sender != expected.sender or expected.sent_at_us not in (None, stored.sent_at_us):
            return False
        headers = (expected.headers, expected.former_headers or expected.headers)
        if not self._is_export and stored.headers not in map(unpack_headers, headers):
            return False
        if expected.former_body == stored.body:
            return True
        if expected.body == (None if stored.edit == "erased" else stored.body):
            return True
        if not self._is_export:
            return False
        if expected.body is None or not stored.edit:
            self._staging.add_edit(stored.session, expected.seq)
            return True
        return stored.edit == "erased"
