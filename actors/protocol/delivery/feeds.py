"""A partition's *feed*: its newly committed messages, delivered to the workers of each handler group, and to pattern readers.

Pure. In each group, one worker *owns* each of the partition's shares (``shares``), and gets the runs of its sessions. Ownership
only decides which worker does the work, so two simultaneous owners duplicate work but cause no harm.

- **Newest version.** The shares are divided among the responsive workers of the newest wire version, because an older worker
  may be unable to load what they have stored.
- **Silence.** After a response, a worker must send its next request within `feed_silent_ms`, or it cannot be the owner. A
  worker that has lost a share is always notified of the loss before it owns that share again, because its in-memory state is
  stale. A worker that reports a blocking call keeps that call's share for another `feed_silent_ms`. Otherwise the call would
  block each worker in turn. One that reports to be busy keeps all its shares in the same way.
- **Long polling.** A worker's request names a frame, and gets a response once there are runs after that frame,
  when ownership changes, or after `feed_wait_ms`.
- **Memory.** The newest runs, up to `feed_bytes_max`, stay in memory while any worker is connected. A worker reads from the
  stores if a frame is no longer in memory, or was committed before the worker connected.
- **Internal sessions.** Internal `$trilogue/` sessions are left out of the feed, except those that schedule handler timers
  (`ALARMS`). An alarm belongs to the share of the session that it wakes.
- **Pattern readers.** After a pattern reader's request, the feed also stays in memory for twice `feed_wait_ms`. A pattern
  reader must get each message once, and in its current form. It therefore reads from a store if its position is inside a group
  of frames that were committed together, or before an imported gap, or if one of its sessions was trimmed, edited or deleted
  after its position. The feed has no changes, so a reader that asks for those reads from a store even if there is no new
  message.
- **Regrouping.** After a takeover, the workers reconnect one by one, and the placement for some of them differs from that for
  all. So for `REGROUP_MS`, those that have just served this partition keep it among themselves.
- **Reviews.** A request concerns only its worker, and a commit only the owners in the groups that want its runs. All workers of
  a group are *reviewed* only when one of them comes, goes or recovers, and otherwise every `REVIEW_MS`. So idle apps, and
  workers that serve other partitions, add no cost to a commit.
- **Filters.** A worker that names its patterns gets only the runs that concern it (``feed_filters``). No runs are built
  for other messages.
- **Skipped runs.** A response that *skips* runs, of other shares or other patterns, makes the worker write a checkpoint. A
  successor must read the log from the last one. So skipped runs end a request after `checkpoint_ms`, once the log has grown by
  `RESCAN_BYTES`.
"""

from collections import OrderedDict, deque
from collections.abc import Hashable, Iterable, Sequence
from dataclasses import dataclass
from enum import IntEnum
from itertools import islice, takewhile
from typing import Any, Final, NamedTuple

import msgpack

from trilogue.actors.protocol.delivery.excerpts import Excerpt
from trilogue.actors.protocol.delivery.feed_filters import FeedFilters, unpack_patterns
from trilogue.actors.protocol.delivery.pattern_pages import PageBuilder
from trilogue.actors.protocol.delivery.shares import ALL_SHARES, divide, share_of
from trilogue.actors.protocol.format.blocks import Messages, runs_in, sessions_in
from trilogue.actors.protocol.format.handler_sessions import ALARMS as ALARMS
from trilogue.actors.protocol.format.records import SESSION, Run, pack_records, unpack_items
from trilogue.actors.protocol.ids import HIDDEN, RESERVED
from trilogue.actors.protocol.limits import Limits

REVIEW_MS: Final = 100
REGROUP_MS: Final = 1_500
PAGE_OVERHEAD_BYTES: Final = 128
RESCAN_BYTES: Final = 256 * 1024
REVISED_SESSIONS_MAX: Final = 1024
"""The feed remembers this many revised sessions. Earlier revisions count for all sessions."""
_ARRAY32: Final = b"\xdd"
_NO_RUNS: Final = pack_records([])
_BODIES: Final = Run._fields.index("bodies")


class FeedOwnership(IntEnum):
    """Instructs a worker to leave a partition alone, to handle it, or to exit."""

    OFF = 0
    ON = 1
    END = 2  # An operator has stopped the worker's group.


class WorkerSlot(NamedTuple):
    """A worker's group, its name, and its slot (`place`) among the group's `places` slots."""

    group: str
    worker: str
    place: int
    places: int


class FeedResponse(NamedTuple):
    """The response to FEED: packed runs up to frame `upto`. If `pages` is None, the worker must read them from a store."""

    source: Any
    request: int
    turn: FeedOwnership
    upto: int
    pages: list[bytes] | None
    shares: int = 0  # Those that the worker owns.


class _PackedRuns(NamedTuple):
    """Some runs of one commit. `by_share` is filled only if a worker owns a part of the partition."""

    page: bytes
    by_share: dict[int, list[bytes]]

    def pages_of(self, shares: int) -> list[bytes]:
        """Return the runs of these shares."""
        if shares == ALL_SHARES:
            return [self.page]
        if not self.by_share:
            for run in unpack_items(self.page):
                self.by_share.setdefault(share_of_run(run), []).append(pack_records(run))
        runs = [run for share, packed in self.by_share.items() if shares >> share & 1 for run in packed]
        return [b"".join([_ARRAY32, len(runs).to_bytes(4), *runs])] if runs else []


class _Commit(NamedTuple):
    """The runs of the frames from `after` + 1 to `upto`.

    `by_filter` has those that pass each filter, if any do. The filter None passes all. `excerpt` has all messages, and is
    built only if there are pattern readers.
    """

    after: int
    upto: int
    by_filter: dict[bytes | None, _PackedRuns]
    excerpt: Excerpt | None
    size_bytes: int


@dataclass(slots=True)
class _Follower:
    source: Hashable
    slot: WorkerSlot
    came_at: int  # the last committed frame when the worker connected, or changed its patterns
    patterns: bytes | None = None  # its filter
    since_ms: int = 0  # the time of its last request or response
    request: int | None = None
    asked_above: int | None = None  # the frame that its request names
    asked_at_bytes: int = 0  # the size of the log at that time
    above: int | None = None  # `asked_above`, or a later frame if all runs between them were skipped
    version: int = 0  # the wire version of its connection
    assigned: int = 0  # the shares that it should own
    granted: int = 0  # the same, but each blocked share stays with its worker
    shares: int = 0  # the shares that it believes to own
    lost: int = 0  # those of them that it has lost since
    blocked: int = 0  # the share of the call that blocks it
    blocked_ms: int = 0  # the time at which it last reported that call
    blocking: tuple[str, int] | None = None  # that call's session and the time of its first report, until the next request
    ends: bool = False
    preferred_until_ms: int = 0  # while the workers regroup


class _Review(NamedTuple):
    """The result of a group's last review."""

    until_ms: int
    owners: list[_Follower]


def _vacant(slots: list[WorkerSlot]) -> int:
    """Workers from another program or deploy make up for missing ones."""
    return max(0, max(one.places for one in slots) - len({one.worker for one in slots}))


def in_feed[Record: Sequence[Any]](runs: Iterable[Record]) -> list[Record]:
    """Filter out the runs of internal `$trilogue/` sessions, except those that schedule handler timers."""
    return [run for run in runs if not run[SESSION].startswith(RESERVED) or run[SESSION].startswith(ALARMS)]


def share_of_run(run: Sequence[Any]) -> int:
    """Return the share to which a run belongs. All alarms of a run wake the same session."""
    session = run[SESSION]
    if session.startswith(ALARMS):
        try:
            _, session = msgpack.unpackb(run[_BODIES][0])
        except ValueError, TypeError, LookupError, msgpack.UnpackException:
            return 0
    return share_of(str(session))


class Feeds:
    """Tracks the handler workers that wait for one partition's new runs. Each method returns the responses now due."""

    def __init__(self, partition: int, limits: Limits, partitions: int = 1) -> None:
        self.groups: dict[str, dict[Hashable, _Follower]] = {}
        self._divided_among: dict[str, dict[Hashable, bool]] = {}  # by group: whether each worker was responsive
        self._reviews: dict[str, _Review] = {}  # by group
        self._partition = partition
        self._partitions = partitions
        self._regrouped_ms = 0  # when the regrouping ends; 0 before the first request
        self._limits = limits
        self.is_kept = False  # whether any worker or pattern reader uses the feed
        self._commits: deque[_Commit] = deque()
        self._bytes = 0
        self._dropped = self._committed = 0  # the last frame evicted from memory, and the last committed frame
        self._revised = OrderedDict[str, int]()  # the last frame that revised each session, in ascending order
        self._all_revised = 0  # the last frame that may have revised any other session
        self._gap = 0  # the last frame that pattern readers cannot get here: it has an imported gap, or no excerpt
        self._groups_by_filter: dict[bytes | None, set[str]] = {}  # for all workers
        self._filters: FeedFilters | None = None  # built by the first commit after a change
        self._unreviewed_bytes = 0  # what the feed has gained since all groups were last answered
        self._last_with_runs = 0  # the last frame with messages of sessions that are in the feed
        self._log_bytes = 0
        self._followed_until_ms = 0

    def ask(
        self,
        source: Hashable,
        request: int,
        slot: WorkerSlot,
        above: int | None,
        committed: int,
        now_ms: int,
        version: int = 0,
        patterns: bytes | None = None,
    ) -> list[FeedResponse]:
        """Handle a worker's request for the runs after frame `above`. If `above` is None, the worker only awaits ownership.

        If the packed `patterns` are malformed, this raises `ProtocolError` and changes nothing.
        """
        one = self.groups[slot.group].get(source) if slot.group in self.groups else None
        if patterns is not None and (one is None or patterns != one.patterns):
            unpack_patterns(patterns)
        self._keep(committed)
        if one is None:
            one = self.groups.setdefault(slot.group, {})[source] = _Follower(source, slot, committed, patterns)
            self._collect_filters()
            self._regrouped_ms = self._regrouped_ms or now_ms + REGROUP_MS
            if above is not None and self._partitions > 1:
                one.preferred_until_ms = self._regrouped_ms
            self._reviews.pop(slot.group, None)
        elif one.blocked or now_ms - one.since_ms >= self._limits.feed_silent_ms:
            self._reviews.pop(slot.group, None)
        if patterns != one.patterns:
            one.came_at, one.patterns = committed, patterns
            self._collect_filters()
        one.request = request
        one.version = version
        one.asked_above = one.above = above
        one.asked_at_bytes = self._log_bytes
        one.blocked = 0
        one.blocking = None
        one.since_ms = now_ms
        return self._answers(slot.group, now_ms, one)

    def blocked(self, group: str, worker: str, session: str, now_ms: int) -> None:
        """Note that the session's call blocks the worker with this name, or for "" that the worker is busy."""
        self._reviews.pop(group, None)
        for one in self.groups.get(group, {}).values():
            if one.slot.worker == worker and not session:
                if one.request is None and now_ms - one.since_ms < self._limits.feed_silent_ms:
                    one.since_ms = now_ms
            elif one.slot.worker == worker:
                one.blocked, one.blocked_ms = one.shares & ~one.lost & 1 << share_of(session), now_ms
                if one.blocking is None or one.blocking[0] != session:
                    one.blocking = session, now_ms

    def committed(self, upto: int, messages: Messages, now_ms: int, log_bytes: int = 0) -> list[FeedResponse]:
        """Add the newly committed messages of the frames up to `upto`. Call this only while the feed is in use (`is_kept`).

        `log_bytes` grows with the log.
        """
        self._log_bytes = log_bytes
        after = self._committed
        self._committed = upto
        for name in (sessions := sessions_in(messages)):
            if not name.startswith(RESERVED) or name.startswith(ALARMS):
                break
        else:
            return []
        self._last_with_runs = upto
        excerpt = Excerpt(messages) if now_ms < self._followed_until_ms else None
        if excerpt is None:
            self._gap = upto
        size_bytes = 0 if excerpt is None else excerpt.memory_bytes
        by_filter: dict[bytes | None, _PackedRuns] = {}
        count, wanted_by = self._wanted(messages, sessions) if self.groups else (0, {})
        whole = None  # The filters that pass the same runs as all others together share one copy.
        for wants, wanted in wanted_by.items():
            if (packed := whole if len(wanted) == count else None) is None:
                packed = _PackedRuns(pack_records(wanted), {})
                size_bytes += len(packed.page) + PAGE_OVERHEAD_BYTES
                whole = packed if len(wanted) == count else whole
            by_filter[wants] = packed
        if not size_bytes:
            return []
        self._commits.append(_Commit(after, upto, by_filter, excerpt, size_bytes))
        self._bytes += size_bytes
        self._unreviewed_bytes += size_bytes
        while self._bytes > self._limits.feed_bytes_max:
            _, self._dropped, _, _, size_bytes = self._commits.popleft()
            self._bytes -= size_bytes
        # The other groups pass over these commits at the next tick, or in time before the commits leave the memory.
        if not self.groups or self._unreviewed_bytes > self._limits.feed_bytes_max // 4:
            return self._all_answers(now_ms)
        groups = {group for wants in wanted_by for group in self._groups_by_filter[wants]}
        return [fed for group in sorted(groups) for fed in self._answers(group, now_ms)]

    def _wanted(self, messages: Messages, sessions: set[str]) -> tuple[int, dict[bytes | None, list[Run]]]:
        """Return the number of runs that any worker wants, and those that pass each of the workers' filters, if any do."""
        if (filters := self._filters) is None:
            filters = self._filters = FeedFilters(filter(None, self._groups_by_filter))
        wanted: dict[bytes | None, list[Run]] = {}
        if None in self._groups_by_filter:
            runs = wanted[None] = in_feed(runs_in(messages))
        else:
            runs = runs_in(messages, sessions) if (sessions := {*filter(filters.__getitem__, sessions)}) else []
        for run in runs:
            for wants in filters[run[SESSION]]:
                if wants in wanted:
                    wanted[wants].append(run)
                else:
                    wanted[wants] = [run]
        return len(runs), wanted

    def lost(self, source: Hashable, now_ms: int) -> list[FeedResponse]:
        """Remove the workers of a closed connection."""
        for followers in self.groups.values():
            followers.pop(source, None)
        self.groups = {group: followers for group, followers in self.groups.items() if followers}
        self._divided_among = {group: among for group, among in self._divided_among.items() if source not in among}
        self._collect_filters()
        return self.tick(now_ms)

    def _collect_filters(self) -> None:
        before, self._groups_by_filter = self._groups_by_filter, {}
        for group, followers in self.groups.items():
            for one in followers.values():
                self._groups_by_filter.setdefault(one.patterns, set()).add(group)
        if before.keys() != self._groups_by_filter.keys():
            self._filters = None

    def revised(self, upto: int, session: str | None = None, *, is_gap: bool = False) -> None:
        """Note that a frame up to `upto` has trimmed, edited or deleted messages of this session, or of any."""
        if is_gap:
            self._gap = upto
        if session is None:
            self._all_revised = upto
            self._revised.clear()
        elif not session.startswith(HIDDEN):
            self._revised[session] = upto
            self._revised.move_to_end(session)
            if len(self._revised) > REVISED_SESSIONS_MAX:
                _, self._all_revised = self._revised.popitem(last=False)

    def _is_revised(self, builder: PageBuilder, since: int) -> bool:
        """Return whether the frames from `since` on may have revised a session of the page."""
        recent = takewhile(lambda session: self._revised[session] >= since, reversed(self._revised))
        return since <= self._all_revised or builder.may_match(recent)

    def fill(self, builder: PageBuilder, committed: int, now_ms: int, *, may_serve: bool) -> bool:
        """Add the runs after a pattern reader's position to its page. Return False if they must be read from a store.

        If `may_serve` is false, the feed supplies no runs: the result is False unless the reader has no new runs to get.
        """
        self._keep(committed)
        self._followed_until_ms = now_ms + 2 * self._limits.feed_wait_ms
        above = builder.position.frame
        most = self._limits.feed_commits_behind_max
        commits = [*islice(takewhile(lambda one: one.upto > above, reversed(self._commits)), most + 1)]
        if above < max(self._dropped, self._gap) or len(commits) > most:
            return False
        if builder.changes is not None and self._is_revised(builder, above + 1):
            return False
        if commits and (not may_serve or commits[-1].after < above or self._is_revised(builder, commits[-1].upto)):
            return False
        for after, upto, _, excerpt, _ in reversed(commits):
            assert excerpt is not None
            builder.pass_over(after)
            if not builder.add(upto, excerpt) or builder.is_full or not builder.has_time():
                return True
        builder.pass_over(committed)
        return True

    def dismiss(self, group: str, only: Hashable | None, now_ms: int) -> list[FeedResponse]:
        """Instruct the group's current workers to exit. If `only` is given, instruct just the worker on that connection."""
        for one in self.groups.get(group, {}).values():
            one.ends |= only in (None, one.source)
        return self.tick(now_ms)

    def dismiss_named(self, group: str, worker: str, now_ms: int) -> list[FeedResponse]:
        """Instruct the group's worker with this name to exit."""
        for one in self.groups.get(group, {}).values():
            one.ends |= one.slot.worker == worker
        return self.tick(now_ms)

    def tick(self, now_ms: int) -> list[FeedResponse]:
        """Return the responses that are due at `now_ms`, and release the feed if nobody uses it any more."""
        self._reviews.clear()
        return self._all_answers(now_ms)

    def _all_answers(self, now_ms: int) -> list[FeedResponse]:
        self._unreviewed_bytes = 0
        if not self.groups and now_ms >= self._followed_until_ms:
            self.is_kept = False
            self._bytes = 0
            self._commits.clear()
        return [fed for group in self.groups for fed in self._answers(group, now_ms)]

    def owner(self, group: str, session: str) -> Hashable | None:
        """Return the source of the group's worker that owns the session's share, or None if there is none."""
        share = 1 << share_of(session)
        return next((one.source for one in self.groups.get(group, {}).values() if one.shares & ~one.lost & share), None)

    @property
    def workers(self) -> dict[str, dict[str, bool]]:
        """Return {group: {worker: whether it owns any share}}, for status output."""
        return {
            group: {one.slot.worker: bool(one.shares & ~one.lost) for one in followers.values()}
            for group, followers in self.groups.items()
        }

    @property
    def vacant_slots(self) -> dict[str, int]:
        """Return how many of its slots have no worker, for each group that has a worker."""
        return {
            group: _vacant([one.slot for one in followers.values()]) for group, followers in self.groups.items() if followers
        }

    @property
    def worker_versions(self) -> dict[str, int]:
        """Return the lowest wire version among each group's workers."""
        return {group: min(one.version for one in followers.values()) for group, followers in self.groups.items()}

    @property
    def blocking_calls(self) -> list[tuple[WorkerSlot, str, int]]:
        """Return each blocked worker with the session whose call blocks it, and the time in ms of its first report."""
        return [(one.slot, *one.blocking) for followers in self.groups.values() for one in followers.values() if one.blocking]

    def silent_s(self, now_ms: int) -> dict[str, float]:
        """Return for how long no worker has been heard, for each group. A worker with a blocking call counts as heard."""
        return {
            group: min(0 if one.request is not None or one.blocking else now_ms - one.since_ms for one in followers.values())
            / 1000
            for group, followers in self.groups.items()
        }

    def _keep(self, committed: int) -> None:
        if not self.is_kept:
            self.is_kept = True
            self._dropped = committed
        self._committed = committed

    def _review(self, group: str, followers: list[_Follower], now_ms: int) -> _Review:
        self._assign(group, followers, now_ms)
        blocked = 0
        for one in followers:
            if one.blocked and now_ms - one.blocked_ms >= self._limits.feed_silent_ms:
                one.blocked = 0
            blocked |= one.blocked
        for one in followers:
            one.granted = one.assigned & ~blocked | one.blocked
            one.lost |= one.shares & ~one.granted
        return _Review(now_ms + REVIEW_MS, [one for one in followers if one.granted])

    def _answers(self, group: str, now_ms: int, asker: _Follower | None = None) -> list[FeedResponse]:
        review = self._reviews.get(group)
        if review is None or now_ms >= review.until_ms:
            followers = [*self.groups[group].values()]
            review = self._reviews[group] = self._review(group, followers, now_ms)
        else:
            followers = review.owners if asker is None else [asker]
        answers: list[FeedResponse] = []
        for one in followers:
            if one.request is None:
                continue
            shares = 0 if one.ends else one.granted & ~one.lost
            upto, pages = self._above(one, shares) if shares else (0, [])
            has_update = shares and (one.above is None or pages != [])
            has_skipped = shares and pages == [] and one.asked_above is not None and one.asked_above < self._last_with_runs
            wait_ms = self._limits.feed_wait_ms
            if has_skipped and self._log_bytes - one.asked_at_bytes >= RESCAN_BYTES:
                wait_ms = min(wait_ms, self._limits.checkpoint_ms)
            if has_update or shares != one.shares or one.ends or now_ms - one.since_ms >= wait_ms:
                turn = FeedOwnership.ON if shares else FeedOwnership.END if one.ends else FeedOwnership.OFF
                # An empty page makes the worker record its progress, so that the group's checkpoint does not fall behind.
                pages = [_NO_RUNS] if has_skipped else pages
                answers.append(FeedResponse(one.source, one.request, turn, upto, pages, shares))
                one.request = None
                one.since_ms = now_ms
                one.shares, one.lost = shares, 0
        return answers

    def _assign(self, group: str, followers: list[_Follower], now_ms: int) -> None:
        """Set each worker's `assigned` shares."""
        newest = max([one.version for one in followers if not one.ends], default=0)
        current = [one for one in followers if one.version == newest and not one.ends]
        silent_ms = now_ms - self._limits.feed_silent_ms
        preferred = [one for one in current if now_ms < one.preferred_until_ms]
        owners = preferred or current or followers[:1]
        responds = {one.source: one.request is not None or one.since_ms > silent_ms for one in owners}
        if responds != self._divided_among.get(group):
            self._divided_among[group] = responds
            for one in followers:
                one.assigned = 0
            owners.sort(key=lambda one: one.slot)
            stalled = {index for index, one in enumerate(owners) if not responds[one.source]} if any(responds.values()) else ()
            divided = divide([one.slot.worker for one in owners], self._partition, self._partitions, stalled)
            for one, shares in zip(owners, divided, strict=True):
                one.assigned = shares

    def _above(self, one: _Follower, shares: int) -> tuple[int, list[bytes] | None]:
        """Return (last frame, packed runs) for as many of the worker's undelivered runs as fit in one response."""
        above = one.above
        begin = max(one.came_at, self._dropped)
        if above is None:
            return self._committed, []
        if above < begin:
            return begin, None
        pages: list[bytes] = []
        room = self._limits.history_bytes_max
        last = above
        for commit in reversed([*takewhile(lambda one: one.upto > above, reversed(self._commits))]):
            if (runs := commit.by_filter.get(one.patterns)) is not None:
                packed = runs.pages_of(shares)
                room -= sum(map(len, packed)) + PAGE_OVERHEAD_BYTES * len(packed)
                if room < 0:
                    return (last, pages) if pages else (commit.upto, None)
                pages += packed
            last = commit.upto
        if last > above and not pages:  # The next commit need not look at these again.
            one.above = last
        return max(above, self._committed), pages
