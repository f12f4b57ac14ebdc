"""Finds out from commits whether an unfinished event is *sleeping*, and so is neither hung nor behind.

- A suspended event sleeps until it is due.
- An event in a worker's memory sleeps if its journal has open requests, and each is a wait that is not due, or a call to an
  actor that sleeps. Work outside of steps leaves no trace, so it cannot be seen beside such a request.
- If a journal or a commit cannot be read within the bounds, the event does not count as sleeping.
- *Progress.* An event makes *progress* when it wakes, when a step returns, and when an awaited call begins, ends or makes
  progress. Of many awaited actors, only the first are asked, unless all of those sleep.
- The time in which an event, or an actor that it awaits, is *queued* counts as progress: it then waits only for its turn on a
  worker, a permit or a named limit.
- *Working.* An event is *working* if a connected worker runs it or could begin it, and it has an open step or awaits nothing.
  That is not progress, but it keeps calls from timing out behind the event, and behind those that await it (``wait_graph``). So
  does an event that waits for other code, because a deploy must end no call.
"""

import asyncio
import contextlib
from collections.abc import Collection, Mapping, Sequence
from functools import partial
from itertools import islice
from typing import Final, NamedTuple, TypedDict

from trilogue.actors.protocol.errors import Forbidden
from trilogue.actors.protocol.globs import matches
from trilogue.actors.protocol.ids import partition_of
from trilogue.client.commit_io import chunk_io
from trilogue.client.commit_io.partition_io import PartitionAccess, read_limits
from trilogue.commits.chunked_log import manifest_of
from trilogue.commits.commit import NO_LOGS, Claim, HandlerCommit, listed_seqs, unpack
from trilogue.commits.long_calls import LISTED_NAMES_MAX
from trilogue.durable.bookkeeping.checkpoints import checkpoint_of
from trilogue.durable.bookkeeping.session_lists import PAGE_SESSIONS, each_commit
from trilogue.durable.catalogue.entries import CATALOGUE, Catalogue
from trilogue.durable.replay import matching, recorder
from trilogue.durable.replay.journal import CallJournal, Kind
from trilogue.durable.workers.rules.next_commits import is_due
from trilogue.durable.workers.rules.wait_graph import WaitGraph

BLOCKED_WORKER_S: Final = 30
"""A worker that one call has blocked for this long gives nobody a turn."""
JOURNALS_AT_ONCE_MAX: Final = 16
GROWING_US: Final = 3_000_000
GROWING_JOURNAL_BYTES_MAX: Final = 256 << 10
"""A larger journal is not read within `GROWING_US` of its last entry, because its event is most likely working."""
LARGE_JOURNAL_QUIET_US: Final = 30_000_000
"""A journal beyond `sleep_journal_bytes_max` is read only to see if it is *working*, after this long without progress."""
FURTHER_ROUNDS_MAX: Final = 128
ROUND_ACTORS_MAX: Final = 1_000


class Served(NamedTuple):
    """The next event of a session, which a worker runs or could begin."""

    is_claimed: bool
    is_blocked: bool  # Whether a call has blocked one of the partition's workers for `BLOCKED_WORKER_S`.


async def served_among(
    access: PartitionAccess, group: str, commits: Mapping[str, HandlerCommit], now_us: int
) -> tuple[dict[str, Served], set[str]]:
    """Return the sessions of one partition whose next event a worker runs or could begin.

    Also return those whose class some of the group's running workers lack, as during a deploy.
    """
    try:
        workers, blocking, _ = await access.workers_and_blocking_calls(group)
        [(_, body)] = await access.newest([access.names_of(group).checkpoints])
    except Forbidden:
        return {}, set()
    if not workers:
        return {}, set()
    is_blocked = any(one["for_s"] >= BLOCKED_WORKER_S for one in blocking)
    patterns = checkpoint_of(body, now_us).patterns

    def may_begin(commit: HandlerCommit) -> bool:
        if commit.parked is not None and commit.claim is None:
            return 0 < commit.parked.retry_us <= now_us
        return commit.suspension is None or is_due(commit, now_us)

    unknown = {session for session in commits if not any(matches(session, pattern) for pattern in patterns)}
    served = {
        session: Served(commit.claim is not None and commit.claim.worker in workers, is_blocked)
        for session, commit in commits.items()
        if may_begin(commit) and session not in unknown
    }
    return served, unknown


class WaitStatus(TypedDict):
    """What a sleeping event waits for. `since_ms` is None unless it is suspended, and `until_ms` if it has no due time."""

    since_ms: int | None
    until_ms: int | None
    sleeps: list[str]
    signals: list[str]
    actors: list[str]


class Sleep(NamedTuple):
    """An event's `wait`, if it is sleeping. `woken_us` is when it, or an actor that it awaits, last woke."""

    wait: WaitStatus | None = None
    woken_us: int = 0
    progress_us: int = 0  # The latest `Claim.progress_us` of any of them.
    queued_us: int = 0  # When any of them was last queued.

    def stalled_s(self, claim: Claim, now_us: int) -> float:
        """Return for how long the event with this claim has made no progress (*progress*)."""
        return (now_us - max(claim.since_us, claim.progress_us, self.woken_us, self.progress_us, self.queued_us)) / 1e6


class ActorLook(NamedTuple):
    """What decides whether the calls that wait for an actor time out."""

    cursor: int = 0
    queued_us: int = 0
    working_before: int | None = None  # If the actor leads to work (*working*), the first seq that waits behind that work.
    awaits_code: bool = False
    is_in_cycle: bool = False

    def is_behind_work(self, seq: int) -> bool:
        return self.working_before is not None and seq >= self.working_before


class _Actor(NamedTuple):
    group: str
    session: str


class OpenRequests(NamedTuple):
    is_working: bool  # Whether any is a step, or a wait that is due.
    waits: Mapping[bytes, int]  # {subject: due time, or 0}
    calls: Sequence[tuple[str, int]]  # (session, seq). The seq is 0 if the commit does not have it yet.
    woken_us: int


_NO_REQUESTS: Final = OpenRequests(False, {}, (), 0)


async def sleeps_of(access: PartitionAccess, group: str, commits: Mapping[str, HandlerCommit], now_us: int) -> dict[str, Sleep]:
    """Return the `Sleep` of each session with one of these commits. Raises `Unavailable`."""
    found = await _Search(access, now_us).sleeps({_Actor(group, session): one for session, one in commits.items()}, 0)
    return {actor.session: sleep for actor, sleep in found.items()}


async def look_at_actors(access: PartitionAccess, sessions: Collection[str], now_us: int) -> dict[str, ActorLook]:
    """Return a look at each of these awaited actors, if its class is known. Raises `Unavailable`."""
    return await _Search(access, now_us, reads_large_journals=True).looks(sessions)


class _Search:
    """Follows awaited calls one level at a time, so that the commits of each level are read together."""

    def __init__(self, access: PartitionAccess, now_us: int, *, reads_large_journals: bool = False) -> None:
        self._limits = access.limits
        self._access = access
        self._now_us = now_us
        self._catalogue: Catalogue | None = None
        self._awaiting_turns: set[str] = set()
        self._served: dict[str, Served] = {}
        self._unknown_to_workers: set[str] = set()
        self._graph = WaitGraph()
        self._reads_large_journals = reads_large_journals
        self._large_journals: dict[_Actor, OpenRequests] = {}  # A cycle leads to the same actor many times.
        self._large_read = asyncio.Lock()
        self._reads = asyncio.Semaphore(JOURNALS_AT_ONCE_MAX)

    async def looks(self, sessions: Collection[str]) -> dict[str, ActorLook]:
        """Look at these actors. For those that seem stuck, follow the calls beyond the usual bounds too."""
        commits = await self._commits_of(sessions)
        sleeps = await self.sleeps(commits, 1)
        for _ in range(FURTHER_ROUNDS_MAX):
            if not (further := {*islice(self._graph.unexplored(sessions), ROUND_ACTORS_MAX)}):
                break
            for unknown in further.difference(await self.children(further, 0)):
                self._graph.add(unknown, (), is_working=False)
        working, found = self._graph.working_among(sessions), dict[str, ActorLook]()
        cyclic = self._graph.cyclic_among(sessions)
        for actor, commit in commits.items():
            has_begun_call = (commit.claim is not None and not commit.steps_timer) or commit.has_begun(commit.cursor + 1)
            session = actor.session
            before = commit.cursor + 1 + has_begun_call if session in working else None
            awaits_code = self._awaits_code(session, commit)
            found[session] = ActorLook(commit.cursor, sleeps[actor].queued_us, before, awaits_code, session in cyclic)
        return found

    async def sleeps(self, commits: Mapping[_Actor, HandlerCommit], depth: int) -> dict[_Actor, Sleep]:
        """Apply the rules to these commits, which are `depth` calls away from the first ones."""
        begun = {actor: one for actor, one in commits.items() if one.steps and (one.parked is None or one.claim is not None)}
        found = dict.fromkeys(commits, Sleep())
        found |= {actor: _of_suspended(one, self._now_us) for actor, one in begun.items() if one.suspension is not None}
        in_memory = [actor for actor, one in begun.items() if one.suspension is None]
        opened = await asyncio.gather(*(self._open_requests(actor, commits[actor]) for actor in in_memory))
        first = self._limits.sleep_first_calls_max
        children = await self.children({session for one in opened for session, _ in one.calls[:first]}, depth)
        undecided = (one for one in opened if not one.is_working and _all_sleep(_awaited(one.calls[:first], children)))
        children |= await self.children({name for one in undecided for name, _ in one.calls} - children.keys(), depth)
        found |= {actor: _of_running(one, commits[actor], children) for actor, one in zip(in_memory, opened, strict=True)}
        queued_us = await self._last_limited([actor.session for actor, one in commits.items() if one.claim is not None])
        for actor, requests in zip(in_memory, opened, strict=True):
            is_running = self._served.get(actor.session) == Served(is_claimed=True, is_blocked=False)
            is_held = is_running and not (requests.is_working or requests.waits)
            if is_held and requests.calls and not _awaited(requests.calls, children):  # It needs its permit again.
                self._awaiting_turns.add(actor.session)
        for actor, sleep in found.items():
            at_us = self._now_us if actor.session in self._awaiting_turns else queued_us.get(actor.session, 0)
            found[actor] = sleep._replace(queued_us=max(sleep.queued_us, at_us))
        requests_of = dict(zip(in_memory, opened, strict=True))
        for actor, commit in commits.items():
            if self._awaits_code(actor.session, commit):
                self._graph.add(actor.session, (), is_working=True)
            else:
                self._note_work(actor.session, requests_of.get(actor, _NO_REQUESTS), children)
        return found

    def _awaits_code(self, session: str, commit: HandlerCommit) -> bool:
        is_parked = commit.parked is not None and commit.claim is None and commit.parked.awaits_code
        return is_parked or session in self._unknown_to_workers

    def _note_work(self, session: str, requests: OpenRequests, children: Mapping[str, tuple[int, Sleep]]) -> None:
        """Decide if it is *working*. A step is committed only with the next outcome, so `requests` may lack a running one."""
        served = self._served.get(session)
        awaited = [*_awaited(requests.calls, children)] if served is not None else []
        is_working = requests.is_working or not (awaited or requests.waits)
        self._graph.add(session, awaited, is_working=served is not None and is_working)

    async def _last_limited(self, sessions: Sequence[str]) -> dict[str, int]:
        """Return when each of these sessions last waited for a named limit, if that is known."""
        found: dict[str, int] = {}
        for at in range(0, len(sessions), PAGE_SESSIONS):
            _, waits = await read_limits(self._access, "", sessions[at : at + PAGE_SESSIONS])
            found |= {session: self._now_us - 1000 * wait.ago_ms for session, wait in waits.items()}
        return found

    async def children(self, sessions: Collection[str], depth: int) -> dict[str, tuple[int, Sleep]]:
        commits = await self._commits_of(sessions) if sessions and depth < self._limits.sleep_depth_calls_max else {}
        sleeps = await self.sleeps(commits, depth + 1) if commits else {}
        return {actor.session: (one.cursor, sleeps[actor]) for actor, one in commits.items()}

    async def _open_requests(self, actor: _Actor, commit: HandlerCommit) -> OpenRequests:
        logs = commit.logs or NO_LOGS
        size_bytes = manifest_of(logs.journal).cost_bytes
        quiet_us = self._now_us - (commit.claim.progress_us if commit.claim else 0)
        if size_bytes > GROWING_JOURNAL_BYTES_MAX and quiet_us < GROWING_US:
            return _NO_REQUESTS
        if logs.entries or not logs.journal:
            return open_requests(commit, logs.entries, self._now_us)
        if size_bytes <= self._limits.sleep_journal_bytes_max:
            return open_requests(commit, await self._entries(actor, commit), self._now_us)
        if not self._reads_large_journals or quiet_us < LARGE_JOURNAL_QUIET_US:
            return _NO_REQUESTS
        async with self._large_read:
            if actor not in self._large_journals:
                entries = await self._entries(actor, commit)
                decode = partial(open_requests, commit, entries, self._now_us)
                is_slow = len(entries) > chunk_io.INDEXED_IN_LOOP_RECORDS_MAX
                self._large_journals[actor] = await asyncio.to_thread(decode) if is_slow else decode()
        return self._large_journals[actor]

    async def _entries(self, actor: _Actor, commit: HandlerCommit) -> Sequence[bytes]:
        access = self._access_to(actor.session)
        async with self._reads:
            try:
                return await chunk_io.journal_of(access, access.names_of(actor.group), actor.session, commit) or ()
            except Forbidden:
                self._served.pop(actor.session, None)  # The journal may hide a deadlock.
                return ()

    async def _commits_of(self, sessions: Collection[str]) -> dict[_Actor, HandlerCommit]:
        found: dict[_Actor, HandlerCommit] = {}
        with contextlib.suppress(Forbidden):
            if (catalogue := self._catalogue) is None:
                [(number, body)] = await self._access_to(CATALOGUE).newest([CATALOGUE])
                catalogue = self._catalogue = Catalogue(number, unpack(body) if body else {})
            for group, some in catalogue.by_place(sessions, self._access.layout.partitions):
                access = self._access_to(some[0])
                commits = dict.fromkeys(some, HandlerCommit(0))
                commits |= {session: one async for session, one in each_commit(access, access.names_of(group), some)}
                served, unknown = await served_among(access, group, commits, self._now_us)
                self._unknown_to_workers |= unknown
                self._served |= served
                self._awaiting_turns |= {name for name, one in served.items() if not (one.is_claimed or one.is_blocked)}
                found |= {_Actor(group, session): commit for session, commit in commits.items()}
        return found

    def _access_to(self, session: str) -> PartitionAccess:
        layout = self._access.layout
        return PartitionAccess(self._access.parts, partition_of(session, layout.partitions), layout)


def _of_suspended(commit: HandlerCommit, now_us: int) -> Sleep:
    """A suspended event sleeps until it is due. A signal has no time, so it counts as new."""
    assert commit.suspension is not None
    since_us, due_us, _, sleeps, receives = commit.suspension
    if is_due(commit, now_us):
        return Sleep(woken_us=min(due_us or now_us, now_us))
    until_ms = due_us // 1000 or None
    return Sleep(WaitStatus(since_ms=since_us // 1000, until_ms=until_ms, sleeps=[*sleeps], signals=[*receives], actors=[]))


def open_requests(commit: HandlerCommit, entries: Sequence[bytes], now_us: int) -> OpenRequests:
    """Return the open requests of the commit's event. `entries` are those of its journal's log, if that could be read."""
    journal = CallJournal() if (commit.logs or NO_LOGS).journal and not entries else recorder.journal_of(commit.steps, entries)
    is_working, waits, calls = False, dict[bytes, int](), list[tuple[str, int]]()
    omitted, seqs = listed_seqs(commit.call_seqs)
    for subject in dict.fromkeys(one.subject for one in journal.entries if one.kind in (Kind.REQUESTED, Kind.CALLED)):
        joined = journal.get(Kind.JOINED, subject)  # A handle's result may be awaited again after a timeout.
        is_given_up = not joined and (subject in journal.failures or journal.get(Kind.HANDED, subject))
        if (mark := journal.get(Kind.GIVEN_UP, subject)) is not None:  # The event waits for the end of its stopped call.
            is_given_up = bool(mark.place)
        if is_given_up or journal.get(Kind.RETURNED, subject) or journal.get(Kind.WOKEN, subject):
            continue
        if joined and isinstance(subject, str):
            session, seq = joined.value
            calls.append((session, seq))
        elif isinstance(subject, int):
            stored = journal.get(Kind.STORED, subject)
            seq = stored.value if stored else seqs[subject - omitted] if 0 <= subject - omitted < len(seqs) else 0
            calls.append((journal.calls[subject].session, seq if isinstance(seq, int) else 0))
        elif isinstance(subject, bytes) and (wait := journal.get(Kind.WAITING, subject)) and not 0 < wait.value <= now_us:
            waits[subject] = wait.value
        else:
            is_working = True
    woken_us = max((one.value[0] for one in journal.entries if one.kind == Kind.WOKEN), default=0)
    return OpenRequests(is_working, waits, calls, woken_us)


def _awaited(calls: Sequence[tuple[str, int]], children: Mapping[str, tuple[int, Sleep]]) -> dict[str, Sleep]:
    awaited: dict[str, Sleep] = {}
    for session, seq in calls:
        cursor, sleep = children.get(session, (0, Sleep()))
        if not 0 < seq <= cursor:  # The journal gets an outcome some time after the call has ended.
            awaited[session] = sleep
    return awaited


def _all_sleep(awaited: Mapping[str, Sleep]) -> bool:
    return all(one.wait is not None for one in awaited.values())


def _of_running(requests: OpenRequests, commit: HandlerCommit, children: Mapping[str, tuple[int, Sleep]]) -> Sleep:
    """Find the sleep and the progress of an event in a worker's memory."""
    awaited = _awaited(requests.calls, children)
    progress_us = max([commit.claim.progress_us if commit.claim else 0, *(one.progress_us for one in awaited.values())])
    woken_us = max([requests.woken_us, *(one.woken_us for one in awaited.values())])
    if requests.is_working or not (awaited or requests.waits) or not _all_sleep(awaited):
        return Sleep(None, woken_us, progress_us, max((one.queued_us for one in awaited.values()), default=0))
    named = [*dict.fromkeys(map(matching.wait_named_by, requests.waits))]
    wait = WaitStatus(
        since_ms=None,
        until_ms=min(filter(None, requests.waits.values()), default=0) // 1000 or None,
        sleeps=[name for is_sleep, name in named if is_sleep][:LISTED_NAMES_MAX],
        signals=[name for is_sleep, name in named if not is_sleep][:LISTED_NAMES_MAX],
        actors=[*awaited][:LISTED_NAMES_MAX],
    )
    return Sleep(wait, woken_us, progress_us)
