"""Reads one page of an actor's past. The cost depends on the page, the timers and the steps, not on the number of calls.

For the page's failed calls (``commits.failures``):

- The notes are read from the newest backwards, until they have passed the page. So a failure is never seen without the call
  that continues it, and the newest page costs little.
- A failed call whose message was removed precedes the first message, and takes the room that the messages leave.
- A note does not say which message a scheduled call has followed, so its due time selects its page.
"""

import asyncio
import contextlib
import math
from bisect import bisect_right
from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import accumulate, batched, groupby
from typing import Final, NamedTuple

from trilogue.actors.protocol.errors import Forbidden, HistoryTrimmed, NoResult
from trilogue.actors.protocol.format.handler_sessions import LogKind
from trilogue.actors.protocol.messages import Message
from trilogue.actors.runtime.clocks import EPOCH, wall_us
from trilogue.client.commit_io import chunk_io, kept_failures
from trilogue.client.commit_io.partition_io import PartitionAccess, with_partition_for
from trilogue.client.connection.queries import History
from trilogue.client.parts import ClientParts
from trilogue.client.reading.bulk import SeqRange
from trilogue.commits import failures as stored_failures
from trilogue.commits.calls.continuations import Continuation
from trilogue.commits.calls.readable import continuation_in
from trilogue.commits.chunked_log import ChunkManifest, RecordReader, index_of, manifest_of, with_index, with_records
from trilogue.commits.commit import NO_LOGS, GroupSessionNames, HandlerCommit
from trilogue.commits.commit_codec import commit_of
from trilogue.commits.failures import ActorFailures, FailedWork, FailureNote, NoteKind, Shelf, unpack_note
from trilogue.durable.management.failed_calls import Parents
from trilogue.durable.management.observations import Observation, read_workers_if_allowed
from trilogue.durable.management.timeline.evidence import Firing
from trilogue.durable.workers.awaiting.sleeping_calls import sleeps_of

NOTES_BYTES_MAX: Final = 16 << 20  # This and the next apply to each shelf.
EARLIER_NOTES_MAX: Final = 2_000
"""This many notes before the page are searched for the failures that its calls continue."""
SINGLE_WORK_BYTES_MAX: Final = 32 << 20  # For a page with one call.
WORKS_AT_ONCE_MAX: Final = 16
PAGE_BYTES: Final = 1 << 20
"""A page's messages, outcomes and earlier commits each take about this much. A page has at least one message."""
OUTCOMES_AT_ONCE_MAX: Final = 16


async def with_logs(
    access: PartitionAccess, names: GroupSessionNames, session: str, commits: Sequence[HandlerCommit]
) -> list[HandlerCommit]:
    """Return the last of these consecutive commits, as far back as their timers are still stored.

    An event's last commit with steps gets the entries of its journal, unless they have been trimmed.
    """
    found: list[HandlerCommit] = []
    for first_seq, group in groupby(commits, lambda commit: _timer_log_of(commit).first_seq):
        some = [*group]
        if not first_seq:
            found += some
        elif reader := await chunk_io.read_log(access, names, session, LogKind.TIMERS, (some[-1].logs or NO_LOGS).timers):
            found += _with_timers(some, reader)
        else:
            found = []
    for at, commit in enumerate(found):
        is_last = at + 1 == len(found) or _event_of(found[at + 1]) != _event_of(commit)
        if is_last and (entries := await chunk_io.journal_of(access, names, session, commit)):
            found[at] = with_records(commit, LogKind.JOURNAL, entries)
    return found


def _event_of(commit: HandlerCommit) -> tuple[bool, int, str]:
    return bool(commit.steps), commit.cursor, commit.steps_timer


def _timer_log_of(commit: HandlerCommit) -> ChunkManifest:
    return manifest_of((commit.logs or NO_LOGS).timers)


def _with_timers(commits: Sequence[HandlerCommit], reader: RecordReader) -> list[HandlerCommit]:
    """Each of these commits has a prefix of the log that `reader` has read."""
    found, index, applied = [], None, 0
    for commit in commits:
        count = bisect_right(reader.ends, _timer_log_of(commit).cost_bytes)
        index, applied = index_of(reader.records[applied:count], index), count
        found.append(with_index(commit, index))
    return found


class KeptFailure(NamedTuple):
    """A failure that has not expired. `work` is None if it is gone, or if it `is_too_large` for this page."""

    note: FailureNote
    resumed_as: int | None
    work: FailedWork | None = None
    is_too_large: bool = False
    is_closed: bool = False


class PageFailures(NamedTuple):
    """The failures of one page. The mappings are by the seqs of its messages, and the sequences are oldest first."""

    of_messages: Mapping[int, KeptFailure] = {}
    of_deleted: Sequence[KeptFailure] = ()
    of_timers: Sequence[KeptFailure] = ()
    inherited: Mapping[int, KeptFailure] = {}  # The failure that a continuation names.
    settled_by: Mapping[int, FailureNote] = {}  # For a continuation whose chain an earlier call has settled.
    firings: Collection[Firing] = ()  # Of all failed scheduled calls that were seen, whatever their pages.
    older: int | None = None  # The seq before which further failures without messages follow.
    has_more: bool = False  # Whether a bound may have left some out.


class PageBounds(NamedTuple):
    """What a page covers. `next_us` is the time of the message that follows it."""

    messages: Sequence[Message]
    first_seq: int  # That of the session.
    before: int | None
    limit: int
    next_us: float

    @property
    def has_start(self) -> bool:
        return not self.messages or self.messages[0].seq == self.first_seq

    @property
    def room(self) -> int:
        """How many failures without messages fit."""
        return self.limit - len(self.messages)

    def is_deleted(self, note: FailureNote) -> bool:
        return self.has_start and note.kind == NoteKind.FAILED and 0 < note.seq < min(self.first_seq, self.before or math.inf)


def firing_of(failure: FailureNote) -> Firing:
    return Firing(failure.continuation.timer, failure.continuation.at_us)


async def read_page_failures(
    access: PartitionAccess, names: GroupSessionNames, session: str, newest: HandlerCommit, page: PageBounds
) -> PageFailures:
    heads = await access.heads([stored_failures.notes_of(names, session, shelf) for shelf in Shelf])
    notes = [*filter(None, [stored_failures.note_in(newest)])]
    if not notes and not any(heads.values()):
        return PageFailures()
    now_us, has_more = await kept_failures.log_time_us(access, names), False
    continuations = {one.seq: found for one in page.messages if (found := continuation_in(one)) is not None}
    origin_us = min((one.failed_us for one in continuations.values()), default=math.inf)
    for name, head in heads.items():
        some, is_cut = await _read_back(access, SeqRange(name, 0, head), page, origin_us, now_us)
        notes, has_more = notes + some, has_more or is_cut
    actor = ActorFailures(session)
    actor.add(one for one in notes if one.kind != NoteKind.FAILED or (one.is_kept(now_us) and one.seq <= newest.cursor))
    failures = _selected(actor, page, continuations, newest.cursor)
    failures = failures._replace(settled_by=_settled_by(notes, continuations), has_more=has_more or failures.has_more)
    bytes_max = SINGLE_WORK_BYTES_MAX if page.limit == 1 else access.limits.timeline_work_bytes_max
    return await _completed(access, names, actor, failures, bytes_max)


async def _read_back(
    access: PartitionAccess, span: SeqRange, page: PageBounds, origin_us: float, now_us: int
) -> tuple[list[FailureNote], bool]:
    """Read the notes of one shelf. Also return whether a bound has ended the search before the page was passed."""
    notes: list[FailureNote] = []
    upto, size_bytes, deleted, earlier, has_passed = span.upto, 0, set[int](), 0, False
    while upto > 0:
        if len(notes) >= access.limits.timeline_notes_max or size_bytes >= NOTES_BYTES_MAX:
            return notes, not has_passed
        part = span._replace(after=max(0, upto - access.limits.timeline_page_notes_max), upto=upto)
        bodies = [body async for run in access.runs(part) for body in run.bodies]
        some = [unpack_note(body) for body in bodies if body]
        notes += some
        upto, size_bytes = part.after, size_bytes + sum(len(body) for body in bodies if body)
        failed = [one for one in some if one.kind == NoteKind.FAILED]
        deleted |= {one.seq for one in failed if page.is_deleted(one)}
        earlier += has_passed * len(some)
        has_passed = has_passed or len(deleted) > page.room or any(_precedes(one, page) for one in some)
        has_origins = origin_us == math.inf or any(one.continuation.failed_us <= origin_us for one in failed)
        is_at_end = not bodies or any(not one.is_kept(now_us) for one in failed)
        if is_at_end or (has_passed and (has_origins or earlier >= EARLIER_NOTES_MAX)):
            break
    return notes, False


def _precedes(note: FailureNote, page: PageBounds) -> bool:
    """Return whether the note is about a call that has ended before the page's first call."""
    if page.has_start or note.kind not in (NoteKind.FAILED, NoteKind.SETTLED, NoteKind.CANCELLED):  # Others may come late.
        return False
    first = page.messages[0]
    return note.seq < first.seq if note.seq else note.continuation.failed_us < first.stored_at_us


def _selected(actor: ActorFailures, page: PageBounds, continuations: Mapping[int, Continuation], cursor: int) -> PageFailures:
    """Return the page's failures without their work."""

    def kept(note: FailureNote) -> KeptFailure:
        return KeptFailure(note, actor.next_seq(note))

    notes = [actor.by_time[key] for key in sorted(actor.by_time)]
    deleted = [*filter(page.is_deleted, notes)]
    shown = deleted[max(0, len(deleted) - page.room) :]
    older = None if len(shown) == len(deleted) else shown[0].seq if shown else min(page.first_seq, cursor + 1)
    first_us = page.messages[0].stored_at_us if page.messages else page.next_us
    since_us = 0 if page.has_start and older is None else min([first_us, *(one.continuation.failed_us for one in shown)])
    newer = [one for one in notes if (page.before or math.inf) <= one.seq < page.first_seq]
    until_us = min([page.next_us, *(one.continuation.failed_us for one in newer)])
    timers = [one for one in notes if not one.seq and since_us <= one.continuation.at_us < until_us]
    origins = {seq: actor.by_time.get((one.failed_seq, one.failed_us)) for seq, one in continuations.items()}
    return PageFailures(
        of_messages={one.seq: kept(note) for one in page.messages if (note := actor.failure_of(one.seq)) is not None},
        of_deleted=[*map(kept, shown)],
        of_timers=[*map(kept, timers[-page.limit :])],
        inherited={seq: kept(note) for seq, note in origins.items() if note is not None},
        firings={firing_of(one) for one in notes if not one.seq},
        older=older,
        has_more=len(timers) > page.limit,
    )


def _settled_by(notes: Iterable[FailureNote], continuations: Mapping[int, Continuation]) -> dict[int, FailureNote]:
    settled = sorted((one for one in notes if one.kind == NoteKind.SETTLED), key=lambda one: -one.seq)
    first = {one.continuation.origin: one for one in settled}
    return {seq: note for seq, one in continuations.items() if (note := first.get(one.origin)) is not None and note.seq < seq}


def _work_bytes(note: FailureNote) -> int:
    return manifest_of(note.work).cost_bytes


async def _completed(
    access: PartitionAccess, names: GroupSessionNames, actor: ActorFailures, failures: PageFailures, bytes_max: int
) -> PageFailures:
    """Add which failures are closed, and as much work as fits, the smallest first. A manifest identifies the work."""
    every = *failures.of_messages.values(), *failures.of_deleted, *failures.of_timers, *failures.inherited.values()
    notes = {(one.note.shelf, one.note.work): one.note for one in every}
    by_size = sorted(notes.values(), key=_work_bytes)
    wanted = by_size[: bisect_right([*accumulate(map(_work_bytes, by_size))], bytes_max)]
    works: dict[tuple[Shelf, bytes], FailedWork | None] = {}
    for some in batched(wanted, WORKS_AT_ONCE_MAX, strict=False):
        found = await asyncio.gather(*(kept_failures.read_work(access, names, actor.session, note) for note in some))
        works |= {(note.shelf, note.work): work for note, work in zip(some, found, strict=True)}
    parents, unresumed = Parents(access.parts), [one.note for one in every if one.resumed_as is None]
    await parents.read(unresumed)
    closed = {note.continuation for note in unresumed if await parents.is_closed(actor, note)}

    def whole(one: KeptFailure) -> KeptFailure:
        key = one.note.shelf, one.note.work
        return one._replace(work=works.get(key), is_too_large=key not in works, is_closed=one.note.continuation in closed)

    return failures._replace(
        of_messages={seq: whole(one) for seq, one in failures.of_messages.items()},
        of_deleted=[*map(whole, failures.of_deleted)],
        of_timers=[*map(whole, failures.of_timers)],
        inherited={seq: whole(one) for seq, one in failures.inherited.items()},
    )


class Page(NamedTuple):
    """Consecutive messages of a session, whose available messages have the seqs `first_seq` to `last_seq`."""

    session: str
    first_seq: int
    last_seq: int
    messages: list[Message]


class ActorPast(NamedTuple):
    """The stored records behind one page of a timeline. `commits` are consecutive, and end with the newest one."""

    group: str
    page: Page
    commits: list[HandlerCommit]
    outcomes: dict[int, bytes]
    present: Observation
    has_first_commit: bool
    failures: PageFailures = PageFailures()
    before: int | None = None


async def read_page(history: History, session: str, limit: int, *, before: int | None = None, after: int | None = None) -> Page:
    """Return the first messages after the seq `after`, or else the last ones before the seq `before`, or else the newest."""
    position = (await history.seek([session], EPOCH))[session]
    first, last = position.first_available, position.last_seq
    if after is not None:
        messages = await _first_of(history, session, max(after, first - 1), min(last, max(after, first - 1) + limit))
    else:
        upto = last if before is None else min(last, before - 1)
        messages = await _last_of(history, session, max(upto - limit, first - 1), upto)
    return Page(session, first, last, messages)


async def _first_of(history: History, session: str, after: int, upto: int) -> list[Message]:
    while after < upto:
        try:
            messages, _ = await history.messages(session, after, upto - after, PAGE_BYTES)
            return messages
        except HistoryTrimmed as trimmed:
            after = trimmed.first_available - 1
    return []


async def _last_of(history: History, session: str, after: int, upto: int) -> list[Message]:
    """Pages are read forwards, so one that is cut short is read again from a later seq."""
    found: list[Message] = []
    count = upto - after
    while sum(len(one.body) for one in found) < PAGE_BYTES:
        if not (messages := await _first_of(history, session, max(after, upto - count), upto)):
            break
        if messages[-1].seq < upto:
            count = len(messages)
        else:
            found, upto, count = messages + found, messages[0].seq - 1, 2 * count
    return found


async def read_past(
    parts: ClientParts, group: str, session: str, before: int | None, limit: int, *, with_failures: bool = True
) -> ActorPast:
    """Return the records of up to `limit` calls before the seq `before`. Raises `Unavailable` or `Forbidden`."""

    async def once(access: PartitionAccess, names: GroupSessionNames) -> ActorPast:
        past = (await _read_past(session, before, limit, access, names))._replace(before=before)
        if with_failures:
            with contextlib.suppress(Forbidden):  # A token may cover the commits without the kept failures.
                bounds = await _bounds_of(access.history, past.page, before, limit)
                return past._replace(failures=await read_page_failures(access, names, session, past.commits[-1], bounds))
        return past

    return await with_partition_for(parts, group, session, once)


async def _bounds_of(history: History, page: Page, before: int | None, limit: int) -> PageBounds:
    last = page.messages[-1].seq if page.messages else page.first_seq - 1
    following = await _first_of(history, page.session, last, min(last + 1, page.last_seq))
    return PageBounds(page.messages, page.first_seq, before, limit, following[0].stored_at_us if following else math.inf)


async def _read_past(
    session: str, before: int | None, limit: int, access: PartitionAccess, names: GroupSessionNames
) -> ActorPast:
    # The commit is read first, so the page has every message that it mentions.
    number, newest = await access.newest_commit(names, session)
    earlier, page, workers = await asyncio.gather(
        _last_of(access.history, names.commits(session), max(0, number - access.limits.commits_kept_max), number - 1),
        read_page(access.history, session, limit, before=before),
        read_workers_if_allowed(access, names.group),
    )
    handled = [message.seq for message in reversed(page.messages) if message.seq <= newest.cursor]
    outcomes, lowest = await _outcomes(access.parts, names.group, session, handled, newest)
    page = page._replace(messages=[message for message in page.messages if message.seq >= lowest])
    commits = [*(commit_of(message.body) for message in earlier if message.body), newest]
    if not (commits := await with_logs(access, names, session, commits)):
        if (await access.newest_commit(names, session))[0] > number:  # A snapshot has just replaced the log of the timers.
            return await _read_past(session, before, limit, access, names)
        commits = [newest._replace(timers={})]  # The log is damaged, which the worker gives as its reason for parking.
    now_us = wall_us()
    sleeps = await sleeps_of(access, names.group, {session: commits[-1]}, now_us)
    blocked_s, hung_after_s = workers.blocked_s(session), access.limits.hung_ms / 1000
    present = Observation(commits[-1], page.last_seq, workers.workers, blocked_s, sleeps[session], now_us, hung_after_s)
    return ActorPast(names.group, page, commits, outcomes, present, has_first_commit=len(commits) >= number)


async def _outcomes(
    parts: ClientParts, group: str, session: str, seqs: list[int], newest: HandlerCommit
) -> tuple[dict[int, bytes], int]:
    """Return the stored outcomes of these descending seqs, and the seq at which `PAGE_BYTES` has ended the search, or 0."""
    outcomes = {seq: newest.results[seq] for seq in seqs if seq in newest.results}
    _, archived_count, _ = newest.archive or (0, 0, False)
    lowest_kept = min(newest.results, default=newest.cursor + 1)
    archived = [seq for seq in seqs if seq < lowest_kept] if archived_count else []

    async def fetch(seq: int) -> None:
        with contextlib.suppress(NoResult):
            outcomes[seq] = await parts.caller.untraced_outcome(group, session, seq, parts.links.limits.answer_s)

    for at in range(0, len(archived), OUTCOMES_AT_ONCE_MAX):
        if sum(map(len, outcomes.values())) > PAGE_BYTES:
            return outcomes, archived[at] + 1
        for error in await asyncio.gather(*map(fetch, archived[at : at + OUTCOMES_AT_ONCE_MAX]), return_exceptions=True):
            if error is not None:
                raise error
    return outcomes, 0
