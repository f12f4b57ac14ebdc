"""Resumes the calls of a listing: continues those that have failed, and retries those that are parked.

- Closed calls and refusals are left out, unless the operator has selected them. The actor's present notes decide, because a
  call may have been closed since it was listed.
- A parent that starts afresh closes its children and makes new ones. So a child does not start afresh beside its parent.

*Discarding* failed calls removes what is kept of them, as if they had expired. Their messages and results stay.

- A chain is discarded as a whole. One whose newest failure is not among the selected ones, or has been resumed and not ended,
  stays.
- Failures at the beginning of an actor's sessions are trimmed, which takes two requests for any number. The others are erased.
- It writes nothing else, so it works on a full disk. The notes go last, so it can be repeated.
"""

import logging
from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from functools import partial
from itertools import takewhile
from typing import Final, Literal, NamedTuple, TypedDict

from trilogue.actors.net.request_strategies import retry_until
from trilogue.actors.protocol.errors import NoResult, UsageError, counted
from trilogue.actors.protocol.format.handler_sessions import class_of, values_of
from trilogue.actors.runtime import clocks, tasks
from trilogue.client.client import Client, parts_of
from trilogue.client.commit_io.kept_failures import LocatedFailures, entries_in, erase_chains, failures_of, read_failures
from trilogue.client.commit_io.partition_io import Partition, PartitionAccess, with_all_partitions, with_partition_for
from trilogue.client.commit_io.resuming import parked_commit, resume_calls
from trilogue.client.commit_io.value_review import review_for
from trilogue.client.reading.bulk import SeqRange
from trilogue.commits.calls.continuations import Choice, Continuation
from trilogue.commits.chunked_log import manifest_of
from trilogue.commits.commit import GroupSessionNames
from trilogue.commits.failures import ActorFailures, FailureNote, NoteKind, Shelf, all_lists, notes_of, work_of
from trilogue.durable.management import operator_commands
from trilogue.durable.management.failed_calls import OpenFailedCall, Parents, microseconds_of
from trilogue.durable.management.timeline.evidence import unfinished_event
from trilogue.durable.management.unfinished_calls import FAILED, PARKED, UnfinishedCall

logger = logging.getLogger(__name__)

ACTORS_AT_ONCE_MAX: Final = 16

type Omission = Literal["closed", "refusals"]
type _Key = tuple[str, int, int]
"""A failure's session, seq and time."""


class Included(NamedTuple):
    """Whether the operator has selected closed calls, and refusals."""

    closed: bool = False
    refusals: bool = False

    def omission(self, is_closed: bool, is_refusal: bool) -> Omission | None:
        if is_closed and not self.closed:
            return "closed"
        return "refusals" if is_refusal and not self.refusals else None


class LeftOut(NamedTuple):
    omission: Omission


type Result = int | NoResult | LeftOut
"""The seq under which a call goes on, or why it does not."""


class LeftOutCounts(TypedDict):
    """How many closed calls and refusals were left out. Each counts once."""

    closed: int
    refusals: int


def left_out_counts(omissions: Iterable[Omission | None]) -> LeftOutCounts:
    counts = Counter(omissions)
    return LeftOutCounts(closed=counts["closed"], refusals=counts["refusals"])


def left_out_in_words(counts: LeftOutCounts, closed_option: str, refusals_option: str) -> str:
    parts = (counts["closed"], "closed call", closed_option), (counts["refusals"], "refusal", refusals_option)
    return " and ".join(f"{counted(count, noun)} (to select, pass {option})" for count, noun, option in parts if count)


async def resume_all(
    client: Client, classes: dict[str, str], calls: Iterable[UnfinishedCall], included: Included, choice: Choice | None
) -> list[int | None]:
    results = await resume_listed(client, classes, calls, included, choice)
    counts = left_out_counts(one.omission for one in results if isinstance(one, LeftOut))
    if text := left_out_in_words(counts, "include_closed=True", "include_refusals=True"):
        logger.warning("resume has left out %s", text)
    return [one if isinstance(one, int) else None for one in results]


async def resume_listed(
    client: Client, classes: dict[str, str], calls: Iterable[UnfinishedCall], included: Included, choice: Choice | None
) -> list[Result]:
    """Resume calls of `classes`, which maps each to its group. Return the result of each.

    The failed calls of one actor are resumed in the given order. Raises `UsageError`, `Forbidden` or `Unavailable`.
    """
    calls = [*calls]
    by_actor: dict[str, list[int]] = {}
    for at, call in enumerate(calls):
        if not isinstance(call, UnfinishedCall) or call.status not in (FAILED, PARKED) or call.class_name not in classes:
            advice = f"pass what `calls` returns for the status {FAILED!r} or {PARKED!r}"
            raise UsageError(f"{call!r:.200} is no failed call of this app, and no parked one: {advice}")
        by_actor.setdefault(f"{call.class_name}/{call.id}", []).append(at)
    results: dict[int, Result] = {}
    parents = Parents(parts_of(client))
    afresh = {(f"{one.class_name}/{one.id}", one.failed_at) for one in calls if choice is Choice.AFRESH}
    actors = {session: _Actor(client, classes[class_of(session)], session, choice) for session in by_actor}

    async def judge(session: str) -> None:
        places = [at for at in by_actor[session] if calls[at].status == FAILED and (calls[at].sender or "").startswith("@")]
        omissions = await actors[session].judge([calls[at] for at in places], parents, included, afresh) if places else []
        results.update({at: LeftOut(omission) for at, omission in zip(places, omissions, strict=True) if omission})

    async def resume(session: str) -> None:
        if failed := [at for at in by_actor[session] if calls[at].status == FAILED and at not in results]:
            results.update(zip(failed, await actors[session].resume([calls[at] for at in failed], included), strict=True))
        for at in by_actor[session]:
            if calls[at].status == PARKED:
                results[at] = await actors[session].retry(calls[at])

    await tasks.for_each(by_actor, judge, ACTORS_AT_ONCE_MAX)  # Resuming a parent changes what it says of its children.
    await tasks.for_each(by_actor, resume, ACTORS_AT_ONCE_MAX)
    return [results[at] for at in range(len(calls))]


class _Actor:
    def __init__(self, client: Client, group: str, session: str, choice: Choice | None) -> None:
        self._client = client
        self._group = group
        self._session = session
        self._choice = choice
        self._retried: set[object] = set()  # A call that is listed twice gets the choice once.

    async def judge(
        self, calls: Sequence[UnfinishedCall], parents: Parents, included: Included, afresh: Collection[object]
    ) -> list[Omission | None]:
        """Return which of these children their parents leave out.

        `afresh` has the session and the `failed_at` of each call that is to start afresh.
        """
        parts = parts_of(self._client)
        await parts.links.layout()
        parts.links.routes.trust.need_all_rights("resume calls")
        read = partial(with_partition_for, parts, self._group, self._session, partial(failures_of, session=self._session))

        async def omission_of(actor: ActorFailures, failure: FailureNote | None) -> Omission | None:
            if failure is None or actor.next_seq(failure) is not None:
                return None
            if (holder := await parents.holder_of(actor, failure)) is not None:
                failed_at = None if holder.failure is None else clocks.time_of(holder.failure.continuation.failed_us)
                if (holder.actor.session, failed_at) in afresh:
                    return "closed"
            return included.omission(await parents.is_closed(actor, failure), is_refusal=False)

        async def once() -> list[Omission | None]:
            actor = await read()
            return [await omission_of(actor, _failure_of(call, actor)) for call in calls]

        return await retry_until(parts.links.deadline(), once)

    async def resume(self, calls: Sequence[UnfinishedCall], included: Included) -> list[Result]:
        """Resume these calls, except for those that the actor's own notes leave out."""
        omissions: dict[int, Omission | None] = {}

        def pick(at: int, actor: ActorFailures) -> FailureNote | None:
            failure, omissions[at] = _failure_of(calls[at], actor), None
            if failure is not None and actor.next_seq(failure) is None:
                is_unselected_refusal = failure.has_refused and not calls[at]._is_selected
                omissions[at] = included.omission(actor.is_closed(failure), is_unselected_refusal)
            return None if omissions[at] else failure

        pickers = [partial(pick, at) for at in range(len(calls))]
        results = await resume_calls(parts_of(self._client), self._group, self._session, pickers, self._choice)
        return [LeftOut(omission) if (omission := omissions[at]) else one for at, one in enumerate(results)]

    async def retry(self, call: UnfinishedCall) -> int | NoResult:
        """Retry a parked call, if it still holds up its actor. A scheduled call has the seq 0."""
        seq, event = call.seq or 0, call.seq or call._firing
        if event not in self._retried:
            order = partial(operator_commands.order, self._client, self._group, self._session, "retry", seq, self._choice)
            try:
                if not (await self._is_parked(call) and await order()):
                    return NoResult(f"that call to {self._session!r} is no longer parked")
            except UsageError as error:  # The other calls may still take the choice.
                logger.warning("resume has left out a parked call: %s", error)
                return NoResult(str(error))
            self._retried.add(event)
        return seq

    async def _is_parked(self, call: UnfinishedCall) -> bool:
        """Return whether the actor is parked, and not at another scheduled call. The order itself checks a seq."""
        commit = await parked_commit(parts_of(self._client), self._group, self._session)
        return commit is not None and (call.seq is not None or call._firing == unfinished_event(commit))


def _failure_of(call: UnfinishedCall, actor: ActorFailures) -> FailureNote | None:
    if call.seq or call.failed_at is None:
        return actor.failure_of(call.seq or 0)
    return actor.by_time.get((0, microseconds_of(call.failed_at, 0)))


async def discard(client: Client, group: str, failures: Sequence[OpenFailedCall]) -> list[OpenFailedCall]:
    """Discard failures of this group, and return those whose chains stay. Raises `Unavailable` or `Forbidden`."""
    parts = parts_of(client)
    by_actor: dict[str, list[FailureNote]] = {}
    for one in failures:
        by_actor.setdefault(one.session, []).append(one.note)
    spared: set[_Key] = set()

    async def of_actor(session: str) -> None:
        once = partial(with_partition_for, parts, group, session, partial(_discard_of, session, by_actor[session]))
        spared.update(_key_of(session, note) for note in await retry_until(parts.links.deadline(), once))

    await parts.links.layout()
    parts.links.routes.trust.need_all_rights("discard failed calls")
    await tasks.for_each(by_actor, of_actor, ACTORS_AT_ONCE_MAX)
    gone = {_key_of(one.session, one.note) for one in failures} - spared
    await with_all_partitions(parts, group, partial(_trim_lists, gone))
    return [one for one in failures if _key_of(one.session, one.note) in spared]


def _key_of(session: str, note: FailureNote) -> _Key:
    return session, note.seq, note.continuation.failed_us


async def _discard_of(
    session: str, selected: Sequence[FailureNote], access: PartitionAccess, names: GroupSessionNames
) -> list[FailureNote]:
    actor = LocatedFailures(session)
    await read_failures(access, names, [actor])
    spared = {one.continuation.origin for one in selected if actor.next_seq(one) is not None and not actor.is_settled(one)}
    chains = {one.continuation.origin: one.continuation for one in selected if one.continuation.origin not in spared}
    # The newest commit may still have the last note, which only an erasure removes.
    newest = max(actor.by_time.values(), key=lambda one: one.continuation.failed_us, default=None)
    trimmable = [one for one in chains.values() if newest is not None and one.origin != newest.continuation.origin]
    for shelf in Shelf:
        for trimmed in await _trim_first(access, names, actor, shelf, trimmable):
            del chains[trimmed.continuation.origin]
    await erase_chains(access, names, actor, chains.values())
    if (review := await review_for(access, session)) is not None:
        await review.free_all(values_of(session))
    return [one for one in selected if one.continuation.origin in spared]


async def _trim_first(
    access: PartitionAccess, names: GroupSessionNames, actor: LocatedFailures, shelf: Shelf, chains: Collection[Continuation]
) -> list[FailureNote]:
    """Trim the first chains of an actor that consist of one note, and return the trimmed notes."""
    lone = {chain.origin for chain in chains if len(actor.places.get(chain.origin, ())) == 1}
    notes = sorted((seq, note) for places in actor.places.values() for (at, seq), note in places.items() if at is shelf)
    first = [*takewhile(lambda one: one[1].kind == NoteKind.FAILED and one[1].continuation.origin in lone, notes)]
    if first:
        if last_chunk := max(manifest_of(note.work).last_seq for _, note in first):
            await access.history.trim(work_of(names, actor.session, shelf), last_chunk + 1)
        await access.history.trim(notes_of(names, actor.session, shelf), first[-1][0] + 1)
    return [note for _, note in first]


async def _trim_lists(gone: Collection[_Key], partitions: list[Partition]) -> None:
    for access, names in partitions:
        for name, first_seq, last_seq in [one async for one in access.named(all_lists(names))]:
            before = first_seq
            for seq, _, failure in await entries_in(access, SeqRange(name, first_seq - 1, last_seq)):
                if names.has(failure.session) and (failure.session, failure.seq, failure.failed_us) not in gone:
                    break
                before = seq + 1
            if before > first_seq:
                await access.history.trim(name, before)
