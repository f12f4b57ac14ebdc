"""A partition's *feed*: its newly committed runs, delivered to one worker of each handler group, and to pattern readers.

Pure. In each group, one worker *owns* the partition. Ownership only decides which worker does the work, so two simultaneous
owners duplicate work but cause no harm. Rules:

1. Each worker has a numbered slot (`place`). Partition p belongs to slot `p % slots`. If that worker is gone, the next slot's
   worker takes over immediately. Workers in the same slot divide that slot's partitions among themselves.
2. After a response, a worker must send its next request within `feed_silent_ms`, or it cannot be the owner. A worker that has
   lost ownership is always notified of the loss before it becomes the owner again, because its in-memory state is stale.
3. Workers use long polling. A request names a frame, and gets a response once there are runs after that frame, when ownership
   changes, or after `feed_wait_ms`.
4. The newest runs, up to `feed_bytes_max`, stay in memory while any worker is connected. A worker reads from the stores if a
   frame is no longer in memory, or was committed before the worker connected.
5. Internal `$trilogue/` sessions are left out of the feed, except those that schedule handler timers (`ALARMS`).
6. After a pattern reader's request, the feed also stays in memory for twice `feed_wait_ms`. A pattern reader must get each
   message once, and in its current form. It therefore reads from a store in two cases: its position is inside a group of frames
   that were committed together, or a trim, an edit or a deletion was logged after its position.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Hashable, Iterable, Sequence
from dataclasses import dataclass
from enum import IntEnum
from itertools import islice, takewhile
from typing import Any, Final, NamedTuple, TypeVar

from trilogue.actors.protocol.delivery.pattern_pages import Chunk, PageBuilder, chunks_of
from trilogue.actors.protocol.format.records import SESSION, pack_records, unpack_items
from trilogue.actors.protocol.ids import RESERVED
from trilogue.actors.protocol.limits import Limits

ALARMS: Final = f"{RESERVED}alarms/"
PAGE_OVERHEAD_BYTES: Final = 128
COMMITS_BEHIND_MAX: Final = 4096
"""A pattern reader must read from a store if it lags by more than this many batches of committed frames."""
Record = TypeVar("Record", bound=Sequence[Any])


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


class _Commit(NamedTuple):
    """The runs of the frames from `after` + 1 to `upto`.

    `pages` holds the runs in packed form. `chunks` wraps the same bytes, and is built only if there are pattern readers.
    """

    after: int
    upto: int
    pages: list[bytes]
    chunks: list[Chunk]
    size_bytes: int


@dataclass(slots=True)
class _Follower:
    source: Hashable
    slot: WorkerSlot
    came_at: int  # the last committed frame when the worker connected
    since_ms: int = 0  # the time of its last request or response
    request: int | None = None
    above: int | None = None
    is_on: bool = False  # whether the worker believes that it owns the partition
    has_lost: bool = False
    ends: bool = False


def in_feed(runs: Iterable[Record]) -> list[Record]:
    """Filter out the runs of internal `$trilogue/` sessions, except those that schedule handler timers (rule 5)."""
    return [run for run in runs if not run[SESSION].startswith(RESERVED) or run[SESSION].startswith(ALARMS)]


class Feeds:
    """Tracks the handler workers that wait for one partition's new runs. Each method returns the responses now due."""

    def __init__(self, partition: int, limits: Limits) -> None:
        self.groups: dict[str, dict[Hashable, _Follower]] = {}
        self._partition = partition
        self._limits = limits
        self.is_kept = False  # whether any worker or pattern reader uses the feed
        self._commits: deque[_Commit] = deque()
        self._bytes = 0
        self._dropped = self._committed = 0  # the last frame evicted from memory, and the last committed frame
        self._revised = 0  # the last frame that may have trimmed, edited or deleted a message
        self._followed_until_ms = 0

    def ask(
        self, source: Hashable, request: int, slot: WorkerSlot, above: int | None, committed: int, now_ms: int
    ) -> list[FeedResponse]:
        """Handle a worker's request for the runs after frame `above`. If `above` is None, the worker only awaits ownership."""
        self._keep(committed)
        followers = self.groups.setdefault(slot.group, {})
        one = followers.get(source) or followers.setdefault(source, _Follower(source, slot, committed))
        one.request = request
        one.above = above
        one.since_ms = now_ms
        return self._answers(followers, now_ms)

    def committed(self, upto: int, runs: Iterable[Sequence[Any]], now_ms: int) -> list[FeedResponse]:
        """Add newly committed runs from the frames up to `upto`. Call this only while the feed is in use (`is_kept`)."""
        after = self._committed
        self._committed = upto
        if not (new_runs := in_feed(runs)):
            return []
        if now_ms < self._followed_until_ms:
            chunks = chunks_of(new_runs)
            pages = [chunk.runs for chunk in chunks]
            size_bytes = sum([len(chunk.runs) + len(chunk.sessions) + 2 * PAGE_OVERHEAD_BYTES for chunk in chunks])
        else:
            chunks = []
            pages = [pack_records(new_runs)]
            size_bytes = len(pages[0]) + PAGE_OVERHEAD_BYTES
        self._commits.append(_Commit(after, upto, pages, chunks, size_bytes))
        self._bytes += size_bytes
        while self._bytes > self._limits.feed_bytes_max:
            _, self._dropped, _, _, size_bytes = self._commits.popleft()
            self._bytes -= size_bytes
        return self.tick(now_ms)

    def lost(self, source: Hashable, now_ms: int) -> list[FeedResponse]:
        """Remove the workers of a closed connection."""
        for followers in self.groups.values():
            followers.pop(source, None)
        self.groups = {group: followers for group, followers in self.groups.items() if followers}
        return self.tick(now_ms)

    def revised(self, upto: int) -> None:
        """Note that a frame up to `upto` may have trimmed, edited or deleted messages (rule 6)."""
        self._revised = upto

    def fill(self, builder: PageBuilder, committed: int, now_ms: int, *, may_serve: bool) -> bool:
        """Add the runs after a pattern reader's position to its page. Return False if they must be read from a store.

        If `may_serve` is false, the feed supplies no runs: the result is False unless the reader has no new runs to get.
        """
        self._keep(committed)
        self._followed_until_ms = now_ms + 2 * self._limits.feed_wait_ms
        above = builder.position.frame
        room = self._limits.history_bytes_max
        commits = [*islice(takewhile(lambda one: one.upto > above, reversed(self._commits)), COMMITS_BEHIND_MAX + 1)]
        if above < self._dropped or len(commits) > COMMITS_BEHIND_MAX:
            return False
        if commits and (not may_serve or commits[-1].upto <= self._revised or commits[-1].after < above):
            return False
        for after, upto, pages, chunks, size_bytes in reversed(commits):
            builder.pass_over(after)
            room -= size_bytes
            if not builder.add_chunks(upto, chunks or chunks_of(unpack_items(pages[0]))) or room <= 0 or not builder.has_time():
                return True
        builder.pass_over(committed)
        return True

    def dismiss(self, group: str, only: Hashable | None, now_ms: int) -> list[FeedResponse]:
        """Instruct the group's current workers to exit. If `only` is given, instruct just the worker on that connection."""
        for one in self.groups.get(group, {}).values():
            one.ends |= only in (None, one.source)
        return self.tick(now_ms)

    def tick(self, now_ms: int) -> list[FeedResponse]:
        """Return the responses that are due at `now_ms`, and release the feed if nobody uses it any more."""
        if not self.groups and now_ms >= self._followed_until_ms:
            self.is_kept = False
            self._bytes = 0
            self._commits.clear()
        return [fed for followers in self.groups.values() for fed in self._answers(followers, now_ms)]

    def owner(self, group: str) -> Hashable | None:
        """Return the source of the group's worker that owns the partition, or None if there is none."""
        return next((one.source for one in self.groups.get(group, {}).values() if one.is_on and not one.has_lost), None)

    @property
    def workers(self) -> dict[str, dict[str, bool]]:
        """Return {group: {worker: whether it owns the partition}}, for status output."""
        return {
            group: {one.slot.worker: one.is_on and not one.has_lost for one in followers.values()}
            for group, followers in self.groups.items()
        }

    def _keep(self, committed: int) -> None:
        if not self.is_kept:
            self.is_kept = True
            self._dropped = committed
        self._committed = committed

    def _answers(self, followers: dict[Hashable, _Follower], now_ms: int) -> list[FeedResponse]:
        first = self._first([*followers.values()], now_ms)
        answers: list[FeedResponse] = []
        for one in followers.values():
            one.has_lost |= one.is_on and one is not first
            if one.request is None:
                continue
            is_on = one is first and not one.has_lost and not one.ends
            upto, pages = self._above(one) if is_on else (0, [])
            has_update = is_on and (one.above is None or pages != [])
            if has_update or is_on != one.is_on or one.ends or now_ms - one.since_ms >= self._limits.feed_wait_ms:
                turn = FeedOwnership.ON if is_on else FeedOwnership.END if one.ends else FeedOwnership.OFF
                answers.append(FeedResponse(one.source, one.request, turn, upto, pages))
                one.request = None
                one.since_ms = now_ms
                one.is_on = is_on
                one.has_lost = False
        return answers

    def _first(self, followers: list[_Follower], now_ms: int) -> _Follower:
        """Return the worker that should own the partition (rules 1 and 2)."""
        silent_ms = now_ms - self._limits.feed_silent_ms
        partition = self._partition
        ranks = [
            (one.ends or (one.request is None and one.since_ms <= silent_ms), (one.slot.place - partition) % one.slot.places)
            for one in followers
        ]
        best = min(ranks)
        if ranks.count(best) == 1:
            return followers[ranks.index(best)]
        equal = sorted((one for one, rank in zip(followers, ranks, strict=True) if rank == best), key=lambda one: one.slot)
        return equal[partition % len(equal)]

    def _above(self, one: _Follower) -> tuple[int, list[bytes] | None]:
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
        for _, upto, packed, _, size_bytes in reversed([*takewhile(lambda one: one.upto > above, reversed(self._commits))]):
            room -= size_bytes
            if room < 0:
                return (last, pages) if pages else (upto, None)
            pages += packed
            last = upto
        return max(above, self._committed), pages
