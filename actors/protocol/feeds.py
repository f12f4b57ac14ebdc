"""A partition's *feed*: all its newly committed runs, for one worker of each group of handlers.

Pure. Whose turn it is decides only who does the work. Two workers at once do it twice, and harm nothing. Rules:

1. Partition p goes to the worker with the place p modulo the number of places; if that one is gone, to the next one, at once.
   Workers with the same place share its partitions.
2. A worker that has not asked again `feed_silent_ms` after an answer is passed over. Whoever has lost the turn hears that
   before it gets the turn back: what it has in memory is old.
3. A request is answered when there are runs above the frame that it names, or when the turn changes; after `feed_wait_ms` in
   any case.
4. The newest `feed_bytes_max` are in memory, as long as any worker is here. For older frames, and those from before it came, a
   worker is sent to the stores.
5. Of the reserved sessions, only alarms are in the feed.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Hashable, Iterable, Sequence
from dataclasses import dataclass
from enum import IntEnum
from itertools import takewhile
from typing import Any, Final, NamedTuple, TypeVar

from trilogue.actors.protocol.ids import RESERVED
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.messages import pack_records

ALARMS: Final = f"{RESERVED}alarms/"
PAGE_OVERHEAD_BYTES: Final = 128
Record = TypeVar("Record", bound=Sequence[Any])


class Turn(IntEnum):
    """Tells a worker to leave a partition alone, to handle it, or to end."""

    OFF = 0
    ON = 1
    END = 2  # an operator has stopped its group


class Seat(NamedTuple):
    """A worker's group, name and place. The group has `places` places."""

    group: str
    worker: str
    place: int
    places: int


class Fed(NamedTuple):
    """The answer to a FEED: all runs up to the frame `upto`, as packed lists. `pages` None: read them from a store."""

    source: Any
    request: int
    turn: Turn
    upto: int
    pages: list[bytes] | None


@dataclass(slots=True)
class _Follower:
    source: Hashable
    seat: Seat
    came_at: int  # the last committed frame at that time
    since_ms: int = 0  # when it has asked, or was answered
    request: int | None = None
    above: int | None = None
    is_on: bool = False  # as far as it knows
    has_lost: bool = False
    ends: bool = False


def in_feed(runs: Iterable[Record]) -> list[Record]:
    """Those of the runs that workers get (rule 5)."""
    return [run for run in runs if not run[1].startswith(RESERVED) or run[1].startswith(ALARMS)]


class Feeds:
    """The workers that follow one partition. Each event returns the answers that are due."""

    def __init__(self, partition: int, limits: Limits) -> None:
        self.groups: dict[str, dict[Hashable, _Follower]] = {}
        self._partition, self._limits = partition, limits
        self._pages: deque[tuple[int, bytes]] = deque()  # each with its last frame
        self._bytes = 0
        self._dropped = self._committed = 0  # the last frame that is not in memory any more, and the last one of all

    def ask(self, source: Hashable, request: int, seat: Seat, above: int | None, committed: int, now_ms: int) -> list[Fed]:
        """A worker wants the runs above this frame. With None it wants none, and only waits for its turn."""
        self._committed = committed
        followers = self.groups.setdefault(seat.group, {})
        one = followers.get(source) or followers.setdefault(source, _Follower(source, seat, committed))
        one.request, one.above, one.since_ms = request, above, now_ms
        return self._answers(followers, now_ms)

    def committed(self, upto: int, runs: Iterable[Sequence[Any]], now_ms: int) -> list[Fed]:
        """These runs are committed, in frames up to `upto`. Call it only while there are `groups`."""
        self._committed = upto
        if not (news := in_feed(runs)):
            return []
        page = pack_records(news)
        self._pages.append((upto, page))
        self._bytes += len(page) + PAGE_OVERHEAD_BYTES
        while self._bytes > self._limits.feed_bytes_max:
            self._dropped, page = self._pages.popleft()
            self._bytes -= len(page) + PAGE_OVERHEAD_BYTES
        return self.tick(now_ms)

    def lost(self, source: Hashable, now_ms: int) -> list[Fed]:
        """A connection has ended."""
        for followers in self.groups.values():
            followers.pop(source, None)
        self.groups = {group: followers for group, followers in self.groups.items() if followers}
        if not self.groups:
            self._pages.clear()
            self._bytes = 0
        return self.tick(now_ms)

    def dismiss(self, group: str, only: Hashable | None, now_ms: int) -> list[Fed]:
        """Tell the group's present workers to end, or only this one."""
        for one in self.groups.get(group, {}).values():
            one.ends |= only in (None, one.source)
        return self.tick(now_ms)

    def tick(self, now_ms: int) -> list[Fed]:
        """Time has passed."""
        return [fed for followers in self.groups.values() for fed in self._answers(followers, now_ms)]

    @property
    def workers(self) -> dict[str, dict[str, bool]]:
        """{group: {worker: whether it has the turn}}, for people."""
        return {
            group: {one.seat.worker: one.is_on and not one.has_lost for one in followers.values()}
            for group, followers in self.groups.items()
        }

    def _answers(self, followers: dict[Hashable, _Follower], now_ms: int) -> list[Fed]:
        first = self._first([*followers.values()], now_ms)
        answers: list[Fed] = []
        for one in followers.values():
            one.has_lost |= one.is_on and one is not first
            if one.request is None:
                continue
            is_on = one is first and not one.has_lost and not one.ends
            upto, pages = self._above(one) if is_on else (0, [])
            has_news = is_on and (one.above is None or pages != [])
            if has_news or is_on != one.is_on or one.ends or now_ms - one.since_ms >= self._limits.feed_wait_ms:
                turn = Turn.ON if is_on else Turn.END if one.ends else Turn.OFF
                answers.append(Fed(one.source, one.request, turn, upto, pages))
                one.request, one.since_ms, one.is_on, one.has_lost = None, now_ms, is_on, False
        return answers

    def _first(self, followers: list[_Follower], now_ms: int) -> _Follower:
        """The worker whose turn it is (rules 1 and 2)."""
        silent_ms, partition = now_ms - self._limits.feed_silent_ms, self._partition
        ranks = [
            (one.ends or (one.request is None and one.since_ms <= silent_ms), (one.seat.place - partition) % one.seat.places)
            for one in followers
        ]
        best = min(ranks)
        if ranks.count(best) == 1:
            return followers[ranks.index(best)]
        equal = sorted((one for one, rank in zip(followers, ranks, strict=True) if rank == best), key=lambda one: one.seat)
        return equal[partition % len(equal)]

    def _above(self, one: _Follower) -> tuple[int, list[bytes] | None]:
        """As many pages as fit an answer, and their last frame."""
        above, begin = one.above, max(one.came_at, self._dropped)
        if above is None:
            return self._committed, []
        if above < begin:
            return begin, None
        pages: list[bytes] = []
        room, last = self._limits.history_bytes_max, above
        for upto, page in reversed([*takewhile(lambda item: item[0] > above, reversed(self._pages))]):
            room -= len(page) + PAGE_OVERHEAD_BYTES
            if room < 0:
                return (last, pages) if pages else (upto, None)
            pages.append(page)
            last = upto
        return max(above, self._committed), pages
