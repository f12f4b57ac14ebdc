"""Compares the validated input of an import (``staging``) with a system, and stores what is missing as placements.

An import keeps its progress only in the target system. Each placement (``protocol.sequencing.placements``) has a *marker*: a
sender id that is derived from the fingerprint of the input so far. The log keeps it permanently, so markers must never change.

Every session is checked before anything is stored. Suppose that the input has seqs 1 to 10 of a session:

- *It ends at seq 6.* If a marker shows that these are the input's, the import resumes at 7. Otherwise the messages are
  compared, and a difference is a *conflict*. A message of an export matches by its seq, sender and send time. Another body then
  means that the original was edited, and the edit is repeated, unless the message is edited here too.
- *It was deleted at seq 6.* If a marker shows that it had the input's messages, or the input is a copy of a system's, only 7 to
  10 are stored, unless the user *revives* the session. Any other input is *shifted* to seqs 7 to 16. If it is unclear which
  applies, as always after a `forget` or an erasure, that is a conflict.
- *The export's system has trimmed 1 to 6.* They are skipped, unless the user revives the session, or has begun it.

A session has at most one placement in flight. If another client writes to it between two placements, it stops with a conflict,
and the others continue. If it is deleted between two, the placement that followed is deleted too.
"""

import asyncio
import hashlib
import re
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from functools import lru_cache, partial
from itertools import chain, groupby, islice, takewhile
from operator import itemgetter
from time import time_ns
from typing import Final

from trilogue.actors.protocol.errors import HistoryTrimmed, ImportConflict, MessageTooLarge, counted
from trilogue.actors.protocol.format.headers import unpack_headers
from trilogue.actors.protocol.ids import IMPORTED_ID, RELAYED, sender_id_of
from trilogue.actors.protocol.limits import KIB
from trilogue.actors.protocol.messages import Message
from trilogue.actors.protocol.sequencing import placements
from trilogue.actors.protocol.sequencing.conditional_writes import SHARED_ID
from trilogue.actors.protocol.sequencing.mutations import MutationOutcome, MutationResult
from trilogue.actors.protocol.sequencing.placements import IMPORT_SENDER, Origin, PlacedMessage, Placement, placed_bytes
from trilogue.actors.runtime.tasks import for_each
from trilogue.client.client import Client, parts_of
from trilogue.commits.calls.call_messages import CALL, SCHEDULE, CallMessage, unpack_call
from trilogue.commits.calls.large_values import PACKED_NAME, LargeValue, ValueRef, ref_of_body
from trilogue.data_tools.export.sessions import crc_of_body
from trilogue.data_tools.importing.descriptions import Descriptions
from trilogue.data_tools.importing.findings import PROBLEMS_SHOWN_MAX, InputFindings
from trilogue.data_tools.importing.requests import Requests
from trilogue.data_tools.importing.staging import (
    FILLED,
    FILLERS_PER_SESSION_MAX,
    FINGERPRINT_BYTES,
    SessionPlan,
    StagedMessage,
    StagedSession,
    Staging,
    filler,
)
from trilogue.data_tools.portions import in_portions


def completed(last: StagedMessage | StagedSession) -> str:
    """This input, or one that ends with this message, was stored, in any life of the session."""
    return _marker(last.fingerprint)


def begun(session: StagedSession) -> str:
    """The first message of this input was stored, in any life of the session."""
    return _derived(b"begun" + session.fingerprint)


def reached(message: StagedMessage, seq: int) -> str:
    """An input was stored up to this message, which got this seq."""
    return _derived(b"reached %d " % seq + message.fingerprint)


def revised(seq: int, origin: Origin) -> str:
    """A move has given the session this origin, when it ended at this seq."""
    return _derived(f"revised {seq} {[*origin.properties]} {origin.markers}".encode())


def edited(seq: int, body_crc: int) -> str:
    """An import has replaced this message with a body that has this checksum."""
    return _derived(b"edited %d %d" % (seq, body_crc))


def _derived(data: bytes) -> str:
    return _marker(hashlib.blake2b(data, digest_size=FINGERPRINT_BYTES).digest())


def _marker(digest: bytes) -> str:
    return sender_id_of(IMPORT_SENDER, RELAYED + digest.hex())


ACTORS_CACHED_MAX: Final = 4096
_HANDLER: Final = re.compile(r"@[A-Za-z0-9][A-Za-z0-9_.-]*/(.+)")
WITHOUT_STATES: Final = (
    "the input has no states for these actors. Workers pause each one until `trilogue handlers unpause APP --all`, which "
    "runs its imported calls again to build its state: without their sends, but with their steps and schedules. The actors' "
    "sessions"
)
_INCOMPLETE: Final = "some calls of these actors are missing or erased, so unpausing them may build wrong states"
_AWAITING: Final = "these actors have awaited other actors, so unpausing them stops before it makes those calls a second time"
_SCHEDULED: Final = "these actors have schedules, so unpausing them may repeat scheduled calls that have already run"
_SENT: Final = (
    "the input has messages that handlers have sent. An app sends them again if it handles the imported messages that caused "
    'them, so start it after the import with begin="now". The handled sessions'
)


def has_calls(staging: Staging, session: str) -> bool:
    return "/" in session and any(map(_call_in, staging.messages(session, 0)))


def warn_about_workers(staging: Staging, findings: InputFindings, on_step: Callable[[], object]) -> None:
    """Tell the user what workers will do with the imported calls and messages of handlers (``rules.pending_events``)."""
    is_actor = lru_cache(maxsize=ACTORS_CACHED_MAX)(partial(has_calls, staging))
    for session in staging.sessions():
        if session.plan.done < session.last_seq and is_actor(session.name):
            _warn_about_actor(session, staging, findings)
        on_step()
    for sender, sent in groupby(staging.new_from_handlers(), itemgetter(0)):
        if not (handler := _HANDLER.fullmatch(sender)):
            continue
        if not is_actor(handler[1]):
            findings.warn(_SENT, session=handler[1])
        elif any(call and call.kind == CALL for call in (unpack_call(body) for _, body in sent if body)):
            findings.warn(_AWAITING, session=handler[1])
        on_step()


def _warn_about_actor(session: StagedSession, staging: Staging, findings: InputFindings) -> None:
    findings.warn(WITHOUT_STATES, session=session.name)
    is_incomplete = session.first_seq > 1
    has_schedule = False
    for message in staging.messages(session.name, 0):
        is_incomplete |= message.body is None
        has_schedule |= (call := _call_in(message)) is not None and call.kind == SCHEDULE
    if is_incomplete:
        findings.warn(_INCOMPLETE, session=session.name)
    if has_schedule:
        findings.warn(_SCHEDULED, session=session.name)


def _call_in(message: StagedMessage) -> CallMessage | None:
    return unpack_call(message.body) if message.body and not message.body[:1].isascii() else None


PROBES_AT_ONCE: Final = 256
CLOSED: Final = "is closed"
_TRIMMED_AT_SOURCE: Final = (
    "rows that were trimmed where the export was made are not stored, unless --revive names their sessions"
)
_STAY_DELETED: Final = "deleted messages are not imported again, unless --revive names their sessions"
_REVIVE: Final = "to store all its rows after the deleted seqs, name it with --revive"


class Conflict(Exception):
    """A session cannot be imported. The message continues a sentence that begins with the session."""


@dataclass(frozen=True, slots=True)
class Planner:
    """Plans sessions. `_is_copy` is true if the input's seqs are those of a system. `_revived` has patterns of sessions."""

    _requests: Requests
    _staging: Staging
    _findings: InputFindings
    _is_export: bool
    _is_copy: bool
    _revived: Sequence[str]
    _descriptions: Descriptions

    async def plan(self, session: StagedSession) -> SessionPlan:
        """Return the session's plan, and stage the edits that it needs. Raises `Conflict`."""
        name = session.name
        found = await self._requests.probe(name, completed(session))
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
            if head == deleted and await self._requests.has(name, begun(session)):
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
        """Return the shift of an input whose first seq is deleted."""
        name, deleted = session.name, found.properties.after
        at_head = self._staging.message(name, min(found.head, session.last_seq))
        if self._is_copy:
            is_continued = True
        elif found.head == deleted:
            is_continued = await self._requests.has(name, completed(at_head))
        else:
            is_continued = await self._is_marked(session, at_head.seq, 0)
        if is_continued:
            self._findings.warn(_STAY_DELETED, session=name)
            return 0
        if session.has_seqs:
            raise Conflict(f"was deleted up to seq {deleted}, and the input has rows with those seqs: {_REVIVE}")
        if found.head == deleted and (
            await self._requests.has(name, reached(at_head, deleted)) or await self._had_start(name, deleted)
        ):
            raise Conflict(f"was deleted, and the input begins with messages that it had: {_REVIVE}")
        if found.head == deleted and await self._requests.was_erased(name, found.properties.life):
            raise Conflict(f"had forgotten or erased messages, which the input may bring back: {_REVIVE}")
        return deleted

    async def _had_start(self, session: str, upto: int) -> bool:
        """Return whether an earlier input was a part of this one, from its start to any seq up to `upto`."""
        messages = takewhile(lambda one: one.seq <= upto, self._staging.messages(session, 0))
        while some := [*map(completed, islice(messages, PROBES_AT_ONCE))]:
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
            is_empty = head == deleted or await self._requests.has(name, reached(filler(done), head))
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
        wanted = [completed(message), reached(message, seq + shift)]
        if seq == session.first_seq:
            wanted.append(begun(session))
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
        """Return whether `stored` matches `expected`. If the stored body is outdated, stage the edit."""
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
        is_copy |= is_export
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
            elif not await self._requests.replace(name, seq, edit.body, 0, edited(seq, crc_of_body(edit.body)), 1):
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
                yield completed(batch[-1]), batch
                continue
            if batch[0].seq == session.first_seq and not plan.is_revived:
                yield begun(session), [batch.pop(0)]
            if batch:
                yield reached(batch[-1], batch[-1].seq + plan.shift), batch

    def _batches(self, session: StagedSession) -> Iterator[list[StagedMessage]]:
        def size_bytes(one: StagedMessage) -> int:
            # A large call ends its batch, so that it is placed within the lease of its value.
            return self._placement_bytes if one.body and PACKED_NAME in one.body else placed_bytes(one.body, one.headers)

        done = session.plan.done
        before = range(done + 1, session.first_seq)
        first_us = self._staging.message(session.name, session.first_seq).dated_us if before else None
        missing = chain((filler(seq, first_us) for seq in before), self._staging.messages(session.name, done))
        return in_portions(missing, size_bytes, self._placement_bytes)


def _placed(messages: list[StagedMessage]) -> list[PlacedMessage]:
    now_us = time_ns() // 1000
    placed = []
    for _, _, sender, is_written, _, body, headers, _, _, outbox_id, dated_us, _ in messages:
        sender_id = sender_id_of(sender or IMPORT_SENDER, SHARED_ID if is_written else outbox_id or IMPORTED_ID)
        placed.append((sender_id, now_us if dated_us is None else dated_us, body, headers))
    return placements.placed_messages(placed)
