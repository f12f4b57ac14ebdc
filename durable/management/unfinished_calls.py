"""Lists the first unfinished call of each actor. No worker is needed.

Such an actor is in the checkpoint or the log after it, or else in the list of parked or of suspended sessions. A worker lists
an actor before its checkpoint omits it, so they are read in this order.
"""

import asyncio
import heapq
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from datetime import datetime, timedelta
from functools import partial
from itertools import batched, count, islice
from typing import Any, Final

from trilogue.actors.protocol.delivery.named_limits import LimitWait
from trilogue.actors.protocol.errors import UsageError
from trilogue.actors.runtime.clocks import EPOCH, time_of, wall_us
from trilogue.client.calls.pending_schedules import method_of
from trilogue.client.client import Client, parts_of
from trilogue.client.commit_io.chunk_io import journal_of
from trilogue.client.commit_io.partition_io import Partition, PartitionAccess, read_limits, with_all_partitions
from trilogue.client.parts import ClientParts
from trilogue.client.reading.bulk import SeqRange
from trilogue.commits.calls.call_messages import unpack_call
from trilogue.commits.commit import GroupSessionNames, HandlerCommit
from trilogue.commits.long_calls import LISTED_NAMES_MAX
from trilogue.durable.bookkeeping.session_lists import PAGE_SESSIONS, may_need_attention
from trilogue.durable.handlers.group import Group
from trilogue.durable.management.group_status import unfinished
from trilogue.durable.management.observations import Observation, observe, read_workers, read_workers_if_allowed
from trilogue.durable.management.statuses import UNFINISHED, CallStatus
from trilogue.durable.management.timeline.evidence import EventKey, has_failed, unfinished_event
from trilogue.durable.management.timeline.steps import NAME_CHARACTERS_MAX
from trilogue.durable.replay.matching import wait_named_by
from trilogue.durable.workers.awaiting.sleeping_calls import open_requests
from trilogue.durable.workers.rules.next_commits import is_due, kept_message

STATUSES: Final = (*UNFINISHED, CallStatus.FAILED)
FAILED: Final = CallStatus.FAILED.value
PARKED: Final = CallStatus.PARKED.value
_OF_FAILED: Final = "failed_at", "error_type", "error", "sender", "is_closed", "is_refusal"
WAIT_KINDS: Final = "signal", "sleep", "actor", "limit"


@dataclass(frozen=True, kw_only=True)
class UnfinishedCall:
    """An actor's first unfinished call, or a failed call that can be resumed, as `App.calls` returns it."""

    class_name: str
    """The actor's class."""
    id: str
    """The actor's id."""
    method: str | None
    """The method's name, or None if the call's message is deleted."""
    seq: int | None
    """The seq for `ActorMethod.handle`, or None for a scheduled call."""
    status: str
    """One of waiting, running, hung, suspended, failing, retrying, parked, paused and failed."""
    waits_for: tuple[str, ...]
    """Up to 32 of its waits, such as "signal:approval", "sleep:cooling off", "limit:model" or "actor:Order/17"."""
    stored_at: datetime | None
    """When the call's message was stored, in UTC, if it has one."""
    due: datetime | None
    """When its next sleep, timeout or retry is due, in UTC."""
    queued: int
    """How many calls wait behind it."""
    failed_at: datetime | None = None
    """When a failed call has ended, in UTC. This field and the next five are None for any other call."""
    error_type: str | None = None
    """The name of its error's class, or "Skipped" if it was skipped without an error."""
    error: str | None = None
    """The first 500 characters of its error's message."""
    sender: str | None = None
    """Who has made it, as in `Context.sender`."""
    is_closed: bool | None = None
    """Whether it was cancelled or stopped after it had failed, or its parent has acted on the failure."""
    is_refusal: bool | None = None
    """Whether its error was meant for the caller, like a `TerminalError`."""
    needs_choice: bool = False
    """Whether the call is parked until `App.resume` gets `anyway` or `afresh` for it, or the code fits its past again."""
    _is_selected: bool = field(default=False, repr=False, compare=False)  # Whether the query has named its error's type.
    _firing: EventKey | None = field(default=None, repr=False, compare=False)  # Identifies a scheduled call.


@dataclass(frozen=True)
class CallQuery:
    """Selects the first `limit` calls of `classes`, which maps each to its group. `may_see` gets a group and a session."""

    classes: Mapping[str, str]
    status: str | None = None
    waits_for: str | None = None
    limit: int | None = None
    may_see: Callable[[str, str], bool] = lambda _group, _session: True
    method: str | None = None
    error_type: str | None = None
    since: datetime | timedelta | None = None
    until: datetime | timedelta | None = None

    def __post_init__(self) -> None:
        for name in ("method", "error_type"):
            if not isinstance(value := getattr(self, name), str | None):
                raise UsageError(f"{name}={value!r:.100}: pass a name, as a str")
        for name in ("error_type", "since", "until"):
            if getattr(self, name) is not None and self.status != FAILED:
                raise UsageError(f"{name} selects only among failed calls: add the status {FAILED!r}")
        for name in ("since", "until"):
            time = getattr(self, name)
            if not isinstance(time, timedelta | None) and (not isinstance(time, datetime) or time.utcoffset() is None):
                raise UsageError(f"{name}={time!r:.100}: pass a datetime with a time zone, or a timedelta for an age")
        if self.status == FAILED and self.waits_for is not None:
            raise UsageError("a failed call waits for nothing: omit what it waits for, or the status")
        if self.status is not None and self.status not in STATUSES:
            raise UsageError(f"{self.status!r:.100} is no status of a call: use one of {', '.join(STATUSES)}")
        kind, colon, name = str(self.waits_for).partition(":")
        if self.waits_for is not None and (kind not in WAIT_KINDS or (colon and not name)):
            advice = "use signal, sleep, actor or limit, or add a name, as in signal:approval"
            raise UsageError(f"a call cannot wait for {self.waits_for!r:.100}: {advice}")

    def selects(self, wait: str) -> bool:
        return self.waits_for in (wait, wait.partition(":")[0])


def classes_of(group: Group, of: type | None) -> dict[str, str]:
    """Return `CallQuery.classes` for one of the group's classes, or for all. Raises `UsageError`."""
    classes = {one.runner.interface.name: one.state for one in group.handlers if one.runner is not None}
    if of is not None and of not in classes.values():
        raise UsageError(f"{of!r:.100} is no actor class of {group.name}: pass one of the classes [{', '.join(classes)}]")
    return {name: group.name for name, cls in classes.items() if of in (None, cls)}


async def unfinished_calls(client: Client, query: CallQuery) -> list[UnfinishedCall]:
    """Return the selected calls, sorted by their sessions. Raises `Unavailable` or `Forbidden`."""

    async def of_group(partitions: list[Partition]) -> list[list[UnfinishedCall]]:
        return await asyncio.gather(*(_PartitionCalls(*one, query).read() for one in partitions))

    found: list[list[UnfinishedCall]] = []
    for group in dict.fromkeys(query.classes.values()):
        found += await with_all_partitions(parts_of(client), group, of_group)
    return [*islice(heapq.merge(*found, key=lambda one: f"{one.class_name}/{one.id}"), query.limit)]


async def statuses_of(parts: ClientParts, group: str, sessions: Sequence[str]) -> dict[str, CallStatus]:
    """Return the status of each of a few actors. One that has no commit yet counts as idle."""

    async def read_one(access: PartitionAccess, names: GroupSessionNames, own: list[str]) -> dict[str, Observation]:
        return await observe(access, names, own, await read_workers_if_allowed(access, group), {}, wall_us())

    async def read(partitions: list[Partition]) -> list[dict[str, Observation]]:
        shares = [(access, names, [*filter(names.has, sessions)]) for access, names in partitions]
        return await asyncio.gather(*(read_one(access, names, own) for access, names, own in shares if own))

    found = await with_all_partitions(parts, group, read)
    return {session: one.status for observed in found for session, one in observed.items()}


def calls_report(calls: Sequence[UnfinishedCall], limit: int) -> dict[str, Any]:
    """Return the first `limit` calls as the object that `trilogue calls --json` prints, whose keys are stable."""
    rows = [{key: value for key, value in asdict(one).items() if not key.startswith("_")} for one in calls[:limit]]
    for row in rows:
        row["class"] = row.pop("class_name")
        times = {"at_ms": row.pop("stored_at"), "due_ms": row.pop("due")}
        if row["status"] == FAILED:
            times["failed_ms"] = row.pop("failed_at")
        else:
            for key in _OF_FAILED:
                del row[key]
        if row["status"] != PARKED:
            del row["needs_choice"]
        for key, time in times.items():
            row[key] = time and (time - EPOCH) // timedelta(milliseconds=1)
    return {"calls": rows, "more": len(calls) > limit}


class _PartitionCalls:
    def __init__(self, access: PartitionAccess, names: GroupSessionNames, query: CallQuery) -> None:
        self._access = access
        self._names = names
        self._query = query
        self._limits: dict[str, LimitWait] = {}  # Of the current page.

    async def read(self) -> list[UnfinishedCall]:
        access, names, query = self._access, self._names, self._query
        prefixes = tuple(f"{name}/" for name, group in query.classes.items() if group == names.group)
        begins_after, _ = await unfinished(access, names, patterns=[f"{prefix}*" for prefix in prefixes])
        listed = {*begins_after, *await may_need_attention(access, names, prefixes)}
        sessions = sorted(session for session in listed if session.startswith(prefixes))
        found: list[UnfinishedCall] = []
        for some in batched(sessions, PAGE_SESSIONS, strict=False):
            page = [*filter(partial(query.may_see, names.group), some)]
            actors = await self._actors(page, begins_after)
            messages = await self._messages(actors)
            _, self._limits = await read_limits(access, names.group, page)
            found += [call for key, one in actors.items() if (call := await self._call_of(key, one, messages.get(key)))]
            if query.limit is not None and len(found) >= query.limit:
                break
        return found

    async def _actors(self, sessions: list[str], begins_after: Mapping[str, int | None]) -> dict[str, Observation]:
        """Observe those of the sessions that have an unfinished call with the wanted status."""
        workers, wanted = await read_workers(self._access, self._names.group), self._query.status
        observed = await observe(self._access, self._names, sessions, workers, begins_after, wall_us())
        return {
            session: one
            for session, one in observed.items()
            if (one.commit.unfinished_timer or _next_seq(one.commit) <= one.head) and (not wanted or one.status == wanted)
        }

    async def _messages(self, actors: Mapping[str, Observation]) -> dict[str, tuple[str | None, int]]:
        seqs = {session: _next_seq(one.commit) for session, one in actors.items() if not one.commit.unfinished_timer}
        runs = self._access.runs(*(SeqRange(session, seq - 1, seq) for session, seq in seqs.items()))
        return {run.session: (_method_in(run.bodies[0]), run.stored_at_us) async for run in runs}

    async def _call_of(self, session: str, actor: Observation, message: tuple[str | None, int] | None) -> UnfinishedCall | None:
        commit = actor.commit
        waits, due_us = await self._waits_of(session, commit, actor.now_us)
        due_us = min(filter(None, (due_us, *(one.due_us for one in actor.failing.steps))), default=0)
        if self._query.waits_for is not None and not any(map(self._query.selects, waits)):
            return None
        if timer := commit.unfinished_timer:
            message = method_of(timer), 0
        elif message is None and (kept := kept_message(commit, await self._journal_of(session, commit))):
            message = _method_in(kept.body), kept.stored_at_us
        method, stored_at_us = message or (None, 0)
        if self._query.method not in (None, method):
            return None
        class_name, _, actor_id = session.partition("/")
        return UnfinishedCall(
            class_name=class_name,
            id=actor_id,
            method=method,
            seq=None if timer else _next_seq(commit),
            status=actor.status.value,  # Programs store and send it as a plain string.
            waits_for=tuple(sorted(waits, key=self._query.selects, reverse=True)[:LISTED_NAMES_MAX]),
            stored_at=time_of(stored_at_us),
            due=time_of(due_us),
            queued=max(0, actor.head - commit.cursor - len(commit.cancelled) - (not timer)),
            needs_choice=commit.parked is not None and commit.parked.needs_choice,
            _firing=unfinished_event(commit) if timer else None,
        )

    async def _waits_of(self, session: str, commit: HandlerCommit, now_us: int) -> tuple[list[str], int]:
        """Return all that the call waits for, and its due time or 0. A signal that is stored is no longer awaited."""
        if commit.parked is not None and has_failed(commit.parked) and commit.claim is None:
            return [], commit.parked.retry_us
        if commit.suspension is not None and not is_due(commit, now_us):
            _, due_us, _, sleeps, receives = commit.suspension
            if max(len(sleeps), len(receives)) < LISTED_NAMES_MAX:
                return [*(f"signal:{name}" for name in receives), *(f"sleep:{name}" for name in sleeps)], due_us
        requests = open_requests(commit, await self._journal_of(session, commit), now_us)
        stored = {one.name for one in commit.signals if one.seq == commit.cursor + 1 and not commit.unfinished_timer}
        waits: dict[str, int] = {}
        for subject, due_us in requests.waits.items():
            is_sleep, name = wait_named_by(subject)
            if is_sleep or name not in stored:
                waits.setdefault(f"{'sleep' if is_sleep else 'signal'}:{name}", due_us)
        waits |= {f"actor:{awaited}": 0 for awaited, _ in requests.calls}
        if session in self._limits and (limit := self._limits[session].name):
            waits[f"limit:{limit}"] = 0
        return [*waits], min(filter(None, waits.values()), default=0)

    async def _journal_of(self, session: str, commit: HandlerCommit) -> Sequence[bytes]:
        return await journal_of(self._access, self._names, session, commit) or ()


def _next_seq(commit: HandlerCommit) -> int:
    return next(seq for seq in count(commit.cursor + 1) if seq not in commit.cancelled)


def _method_in(body: bytes) -> str | None:
    return None if (call := unpack_call(body)) is None else call.method[:NAME_CHARACTERS_MAX]
