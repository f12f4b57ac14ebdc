"""Finds the pattern readers that a commit may concern, so that all others cost nothing. Pure.

- **Watches.** Readers with equal filters share a *watch*, which is indexed by the filters' *anchors*. An anchor is a literal
  name, or the literal text that a pattern has at its start, at its end and inside. Every name that passes the filters fits an
  anchor.
- **Hits.** A commit *hits* the watches with an anchor that one of its sessions fits, and wakes their readers. A hit does not
  prove a match, so a reader still applies its filters.
- **Skipping.** A watch remembers its last hits. Its readers may skip all other frames, even those that the feed no longer has.
- **Idle watches.** A watch outlives its last waiting reader by `IDLE_MS`, to cover the time between two polls, and a
  reconnection.
- **Bounded work.** The work for a commit has a bound. If its sessions need more look-ups, the commit hits all watches.
"""

from collections import Counter, OrderedDict, deque
from collections.abc import Collection, Hashable, Iterable
from functools import reduce
from itertools import compress, repeat
from operator import itemgetter, not_
from typing import Final, NamedTuple

from trilogue.actors.protocol.delivery.pattern_pages import FilterKey, LogPosition
from trilogue.actors.protocol.globs import literal_parts
from trilogue.actors.protocol.ids import HIDDEN

IDLE_MS: Final = 30_000
IDLE_BYTES_MAX: Final = 64 << 20
"""The approximate memory of all watches without a waiting reader."""
PATTERN_OVERHEAD_BYTES: Final = 384
WATCH_OVERHEAD_BYTES: Final = 1536
HITS_KEPT_MAX: Final = 16
INSIDE_CHARACTERS_MAX: Final = 8
PAIRS_MAX: Final = 4096
"""Two filters' anchors are intersected only if they form at most this many pairs."""
LOOKUPS_PER_COMMIT_MAX: Final = 4096
LOOKUPS_PER_SESSION_MAX: Final = 64
"""Each session of a commit adds this to `LOOKUPS_PER_COMMIT_MAX`."""


class Affixes(NamedTuple):
    """Fits the names that start with `start`, end with `end`, and contain `inside`."""

    start: str = ""
    end: str = ""
    inside: str = ""

    @property
    def lengths(self) -> tuple[int, int, int]:
        return len(self.start), len(self.end), len(self.inside)

    def fits(self, name: str) -> bool:
        return name.startswith(self.start) and name.endswith(self.end) and self.inside in name


type Anchor = str | Affixes
_ANY: Final[frozenset[Anchor]] = frozenset([Affixes()])


def anchors_of(filters: FilterKey) -> frozenset[Anchor]:
    """Return anchors of which each name that passes all filters fits at least one."""
    return reduce(_intersection, [_ANY if "*" in one else frozenset(map(_anchor_of, one)) for one in filters], _ANY)


def _anchor_of(pattern: str) -> Anchor:
    start, *rest = literal_parts(pattern)
    if not rest:
        return start
    return Affixes(start, rest[-1], max(rest[:-1], key=len, default="")[-INSIDE_CHARACTERS_MAX:])


def _intersection(some: frozenset[Anchor], others: frozenset[Anchor]) -> frozenset[Anchor]:
    if _ANY in (some, others):
        return others if some == _ANY else some
    if len(some) * len(others) > PAIRS_MAX:
        return max(some, others, key=_selectivity)
    return frozenset(both for one in some for other in others if (both := _common(one, other)) is not None)


def _selectivity(anchors: Iterable[Anchor]) -> float:
    return min((sum(one.lengths) for one in anchors if isinstance(one, Affixes)), default=float("inf"))


def _common(one: Anchor, other: Anchor) -> Anchor | None:
    """Return an anchor for the names that fit both, or None if there is no such name."""
    if isinstance(one, str):
        return one if (one == other if isinstance(other, str) else other.fits(one)) else None
    if isinstance(other, str):
        return _common(other, one)
    both = Affixes(*(max(pair, key=len) for pair in zip(one, other, strict=True)))
    is_possible = all(both.start.startswith(each.start) and both.end.endswith(each.end) for each in (one, other))
    return both if is_possible else None


class _Hit(NamedTuple):
    """The frames from `after` + 1 to `upto` may have matching messages."""

    after: int
    upto: int


class _Watch[Waiter: Hashable]:
    __slots__ = ("anchors", "filters", "hits", "known_after", "size_bytes", "waiters")

    def __init__(self, filters: FilterKey, known_after: int) -> None:
        self.filters = filters
        self.anchors = anchors_of(filters)
        self.size_bytes = WATCH_OVERHEAD_BYTES + sum(sum(map(len, one)) + PATTERN_OVERHEAD_BYTES * len(one) for one in filters)
        self.known_after = known_after  # `hits` is complete for the later frames
        self.hits = deque[_Hit]()
        self.waiters: dict[Waiter, None] = {}

    def note(self, hit: _Hit) -> None:
        if self.hits and self.hits[-1].upto == hit.after:
            hit = _Hit(self.hits.pop().after, hit.upto)
        self.hits.append(hit)
        if len(self.hits) > HITS_KEPT_MAX:
            self.known_after = self.hits.popleft().upto


class PatternIndex[Waiter: Hashable]:
    def __init__(self, committed: int, idle_bytes_max: int = IDLE_BYTES_MAX) -> None:
        self._committed = committed
        self._idle_bytes_max = idle_bytes_max
        self._watches: dict[FilterKey, _Watch[Waiter]] = {}
        self._by_anchor: dict[Hashable, set[_Watch[Waiter]]] = {}
        self._lengths = Counter[tuple[int, int, int]]()  # of the `Affixes` in `_by_anchor`
        self._idle = OrderedDict[_Watch[Waiter], int]()  # since when each watch has had no waiter, oldest first
        self._idle_bytes = 0

    @property
    def has_watches(self) -> bool:
        """Whether any reader depends on the sessions that `committed` gets."""
        return bool(self._watches)

    def skip(self, filters: FilterKey, position: LogPosition) -> int:
        """Return the last frame up to which no message after `position` passes the filters."""
        watch = self._watches.get(filters)
        if watch is None or position.passed or position.frame < watch.known_after:
            return position.frame
        return max(position.frame, next((hit.after for hit in watch.hits if hit.upto > position.frame), self._committed))

    def add(self, filters: FilterKey, waiter: Waiter) -> None:
        """Have `committed` return the waiter at each hit, until it is removed."""
        if (watch := self._watches.get(filters)) is None:
            watch = self._watches[filters] = _Watch(filters, self._committed)
            for anchor in watch.anchors:
                if anchor not in self._by_anchor:
                    self._by_anchor[anchor] = set()
                    if isinstance(anchor, Affixes):
                        self._lengths[anchor.lengths] += 1
                self._by_anchor[anchor].add(watch)
        elif self._idle.pop(watch, None) is not None:
            self._idle_bytes -= watch.size_bytes
        watch.waiters[waiter] = None

    def remove(self, filters: FilterKey, waiter: Waiter, now_ms: int) -> None:
        watch = self._watches[filters]
        del watch.waiters[waiter]
        if not watch.waiters:
            self._idle[watch] = now_ms
            self._idle_bytes += watch.size_bytes
        self._expire(now_ms)

    def committed(self, upto: int, sessions: Iterable[str] | None, now_ms: int) -> list[Waiter]:
        """Note that the frames up to `upto` concern these sessions, or with None any session. Return the waiters to wake."""
        after, self._committed = self._committed, upto
        if not self._watches:
            return []
        self._expire(now_ms)
        woken: list[Waiter] = []
        for watch in self._watches.values() if sessions is None else self._hit_by([*sessions]):
            watch.note(_Hit(after, upto))
            woken += watch.waiters
        return woken

    def _hit_by(self, sessions: Collection[str]) -> Iterable[_Watch[Waiter]]:
        by_anchor = self._by_anchor
        is_hidden = [*map(str.startswith, sessions, repeat(HIDDEN))]
        names = starts = [*compress(sessions, map(not_, is_hidden))] if any(is_hidden) else sessions
        found: set[Hashable] = {*filter(by_anchor.__contains__, names)}
        lookups_left = LOOKUPS_PER_COMMIT_MAX + LOOKUPS_PER_SESSION_MAX * len(names)
        for start, end, inside in sorted(self._lengths, reverse=True):
            if not end and not inside:  # A shorter prefix has fewer distinct values, so each is cut from the longer ones.
                starts = {*map(itemgetter(slice(start)), starts)}
                found.update(zip(starts, repeat(""), repeat(""), strict=False))
                if (lookups_left := lookups_left - len(starts)) >= 0:
                    continue
            lookups_left -= sum(map(len, names)) if inside else len(names)
            if lookups_left < 0:
                return self._watches.values()
            if inside:
                pieces = ((name, name[at : at + inside]) for name in names for at in range(len(name) - inside + 1))
                found.update([(name[:start], name[len(name) - end :], piece) for name, piece in pieces])
            else:
                found.update([(name[:start], name[len(name) - end :], "") for name in names])
        return {watch for anchor in found if anchor in by_anchor for watch in by_anchor[anchor]}

    def _expire(self, now_ms: int) -> None:
        while self._idle:
            watch, since_ms = next(iter(self._idle.items()))
            if now_ms - since_ms < IDLE_MS and self._idle_bytes <= self._idle_bytes_max:
                return
            del self._idle[watch], self._watches[watch.filters]
            self._idle_bytes -= watch.size_bytes
            for anchor in watch.anchors:
                self._unindex(anchor, watch)

    def _unindex(self, anchor: Anchor, watch: _Watch[Waiter]) -> None:
        self._by_anchor[anchor].remove(watch)
        if not self._by_anchor[anchor]:
            del self._by_anchor[anchor]
            if isinstance(anchor, Affixes):
                self._lengths[anchor.lengths] -= 1
                if not self._lengths[anchor.lengths]:
                    del self._lengths[anchor.lengths]
