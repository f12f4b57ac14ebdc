"""Chooses a partition's replicas (`members` in the code): the stores to which its frames are written.

The set of replicas is the *ensemble*; ``log_writer`` carries out changes to it.

- *Replacing.* A spare store replaces a replica that is lost, full or persistently slow. The writer waits for a replica that has
  not connected yet.
- *Isolation.* If most replicas (and at least two) are unreachable, the writer is probably isolated itself, so it changes
  nothing. A replica does not count as unreachable if a new store has taken its name, because that replica can never return.
- *No spare.* Without a spare store, the partition waits. If `min_copies` is below `copies`, it continues with fewer replicas
  until a spare store is available. A frozen store then counts as lost, but a replica that is merely slow stays.
- *Ranges.* The partition record divides the log into ranges of frames (`Range`), each with its own replicas. An ensemble change
  starts a new range at the first frame not known to be committed. If the last range starts at that frame or later, the new
  range replaces it.
- *Merging.* Two ranges are merged when every replica of the newer range holds the log from the older range's first frame
  onward.
- *Draining.* A draining store is replaced by any spare store, and never becomes a replica.
- *Spreading.* Replicas are on different machines if possible, so a spare store on a machine without a replica is preferred.
  Once such a store has been connected for a while, it replaces a replica that shares a machine with another replica. Among
  machines without a replica, one in a zone without a replica is preferred.
- *Surplus.* If there are more replicas than `copies`, the least useful are removed: first those that are disconnected, slow or
  draining, then those that lack older frames, then those that share a machine, and then those that share a zone.
- *Never one copy.* A log with several replicas never goes back to one copy. Options that ask for that date from before the
  system got more copies, so the writer changes nothing until it has the current ones.

A *move* takes a healthy replica to another store, without ever lowering the number of whole copies. A log with one copy does
not move, because it could not return to one replica.

- A move is two ensemble changes. The first adds the target as an extra replica. The second removes the source, once all other
  replicas hold the whole log.
- A move is abandoned if the target or any replica is lost, slow or draining, or if the number of copies changes. A new writer
  does not know its predecessor's move. In each case, the extra replica is removed as *surplus*.

A replica may also block commits, as one on a machine without power does. (``slow_disks`` detects those that respond late.)

- A replica has *stalled* if it ignores the fence, or is behind the others and confirms nothing, for `patience_ms`.
- `patience_ms` is `member_lag_ms` while commits are fast. Where recent commits were slow, because of overload or slow disks, it
  is `WAITS_TOLERATED` times the longest of them, up to `PATIENCE_FACTOR_MAX` times `member_lag_ms`.
- A replica that confirms frames is *trailing* once it has stayed a whole tick behind the others for `TRAILING_MS`. This finds a
  slow network link.
- Both marks expire. If they were permanent, the partition would run out of spare stores.
- A store that has not joined in time has stalled too. While commits are blocked, it counts as silent even after its mark has
  expired, or the writer could try several frozen spare stores in turn forever.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.replication.partition_record import PartitionRecord, Range, Replica

WAITS_TOLERATED: Final = 5
PATIENCE_FACTOR_MAX: Final = 5
TRAILING_MS: Final = 20_000
TRAILING_REMEMBERED_MS: Final = 300_000


class ReplicationOptions(NamedTuple):
    copies: int
    min_copies: int
    order: tuple[str, ...]
    leaving: frozenset[str] = frozenset()
    zones: Mapping[str, str] | None = None  # by store name, where known


@dataclass(eq=False, slots=True)
class EnsembleChange:
    """An ensemble change in progress: new stores join and catch up, then a compare-and-set records them as replicas."""

    number: int  # numbers the JOIN requests of an epoch; a store refuses a number below its latest
    members: tuple[Replica, ...]
    fresh: frozenset[str]  # keys of the stores that must join
    first: int  # the first frame that the new stores receive
    prev_crc: int  # the CRC of that frame's predecessor
    began_ms: int
    record: PartitionRecord | None = None  # the new record, set when the compare-and-set is sent


def choose_replicas(
    options: ReplicationOptions,
    members: Sequence[Replica],
    up: Mapping[str, Replica],
    failed: Collection[str],
    slow: Collection[str],
    machines: Mapping[str, str],
    settled: Collection[str],
    partial: Collection[str] = (),
) -> tuple[Replica, ...] | None:
    """Return the new set of replicas, or None if nothing should change.

    `up` maps keys to connected stores. `failed` lists stores that are lost, frozen, full or damaged. A `slow` replica is
    replaced only by a store that is not slow, and a slow store is chosen only as a last resort. `machines` maps stores to
    machines, where known. `settled` lists the stores that have been connected for a while. Only these stores may replace a
    healthy replica in order to spread the copies across machines. `partial` lists the replicas that lack older frames.

    Even if all replicas have lost data, their stores can be chosen again: the writer still has the frames that they confirmed.
    """
    inside = {member.key for member in members}
    is_healthy = len(members) == options.copies and not (failed or slow or options.leaving)
    if is_healthy and {machines.get(key, key) for key in settled} <= {machines.get(key, key) for key in inside}:
        return None  # The usual case, on every tick: no replica must leave, and there is no unused machine.
    if options.copies == 1 < len(members):
        return None
    if sum(member.key not in up and not is_replaced(member, up) for member in members) > unreachable_replicas_max(len(members)):
        return None
    choice = _ReplicaChoice(options, members, up, failed, slow, machines)
    leaving = choice.failed_replicas() or choice.replaceable_replicas() or choice.colocated_replica(settled)
    staying = choice.without_surplus([member for member in members if member.key not in leaving], partial)
    if any(member.key not in up for member in staying):
        return None
    wanted = choice.with_spares(staying, leaving)
    if len(wanted) < options.min_copies or {member.key for member in wanted} == inside:
        return None
    return tuple(wanted)


class _ReplicaChoice:
    def __init__(
        self,
        options: ReplicationOptions,
        members: Sequence[Replica],
        up: Mapping[str, Replica],
        failed: Collection[str],
        slow: Collection[str],
        machines: Mapping[str, str],
    ) -> None:
        self._options = options
        self._members = members
        self._up = up
        self._failed = failed
        self._slow = slow
        self._machines = machines
        unusable = {*failed, *(member.key for member in members)}
        self._spares = [one for key, one in up.items() if key not in unusable and one.name not in options.leaving]

    def failed_replicas(self) -> set[str]:
        return {member.key for member in self._members if member.key in self._failed}

    def replaceable_replicas(self) -> set[str]:
        """Return the keys of as many slow or draining replicas as stores that are not slow can replace."""
        missing = max(0, self._options.copies - len(self._members))
        replacements = sum(spare.key not in self._slow for spare in self._spares) - missing
        unwanted = [member.key for member in self._members if self._is_unwanted(member)]
        return set(unwanted[: max(0, replacements)])

    def colocated_replica(self, settled: Collection[str]) -> set[str]:
        """Return the key of one replica that shares its machine with another, if a spare is on an unused machine."""
        if len(self._members) != self._options.copies:
            return set()
        free = {self._machine_of(one.key) for one in self._spares if one.key in settled and one.key not in self._slow}
        if free <= {self._machine_of(member.key) for member in self._members}:
            return set()
        shared = [member.key for member in self._members if self._neighbours(member, self._members) > 1]
        return set(shared[-1:])

    def without_surplus(self, replicas: list[Replica], partial: Collection[str]) -> list[Replica]:
        left = [*replicas]

        def usefulness(member: Replica) -> tuple[bool, bool, int, int, int]:
            is_good = member.key in self._up and not self._is_unwanted(member)
            apart = -self._neighbours(member, left), -self._in_zone(member, left)
            return is_good, member.key not in partial, *apart, -_preference(self._options, member)

        while len(left) > self._options.copies:
            left.remove(min(left, key=usefulness))
        return left

    def with_spares(self, staying: list[Replica], leaving: Collection[str]) -> list[Replica]:
        wanted = [*staying]
        spares = [*self._spares]
        # Avoid the machines of slow stores: they may have lost power.
        silent = {self._machine_of(key) for key in leaving if key in self._slow}
        # Prefer a former replica to other spares: even after it has truncated a damaged log, it still has most frames.
        former = {member.store for member in self._members}

        def rank(spare: Replica) -> tuple[bool, bool, int, int, bool, int]:
            return (
                spare.key in self._slow,
                self._machine_of(spare.key) in silent,
                self._neighbours(spare, wanted),
                self._in_zone(spare, wanted),
                spare.store not in former,
                _preference(self._options, spare),
            )

        while spares and len(wanted) < self._options.copies:
            best = min(spares, key=rank)
            spares.remove(best)
            wanted.append(best)
        return wanted

    def _is_unwanted(self, member: Replica) -> bool:
        return member.key in self._slow or member.name in self._options.leaving

    def _machine_of(self, key: str) -> str:
        return self._machines.get(key, key)

    def _neighbours(self, store: Replica, replicas: Iterable[Replica]) -> int:
        return sum(self._machine_of(one.key) == self._machine_of(store.key) for one in replicas)

    def _in_zone(self, store: Replica, replicas: Iterable[Replica]) -> int:
        zones = self._options.zones or {}
        return sum(zones.get(one.name, one.key) == zones.get(store.name, store.key) for one in replicas)


def _preference(options: ReplicationOptions, member: Replica) -> int:
    return options.order.index(member.name) if member.name in options.order else len(options.order)


def is_replaced(member: Replica, up: Mapping[str, Replica]) -> bool:
    """Return whether another store or incarnation has taken this replica's name. Such a replica never comes back."""
    return any(other.name == member.name and key != member.key for key, other in up.items())


def with_range(ranges: tuple[Range, ...], first: int, members: tuple[Replica, ...]) -> tuple[Range, ...]:
    """Return the log's frame ranges after an ensemble change that makes `members` the replicas from frame `first`."""
    last = ranges[-1]
    if last.first >= first:
        return (*ranges[:-1], Range(last.first, members))
    return (*ranges, Range(first, members))


def merged(ranges: tuple[Range, ...]) -> tuple[Range, ...]:
    return (*ranges[:-2], Range(ranges[-2].first, ranges[-1].members))


def unreachable_replicas_max(members: int) -> int:
    """Return how many replicas may be unreachable before the writer assumes that it is isolated itself."""
    return max(1, members // 2)


def laggards(stored: Mapping[str, int]) -> frozenset[str]:
    """Return the replicas that lag behind all others, if any. Usually this is one replica, or the replicas of one machine."""
    order = sorted(stored, key=stored.__getitem__)
    behind = (
        k
        for k in range(1, min(unreachable_replicas_max(len(order)) + 1, len(order)))
        if stored[order[k - 1]] < stored[order[k]]
    )
    return frozenset(order[: next(behind, 0)])


class ReplicaMove(NamedTuple):
    source: Replica
    target: Replica

    def can_continue(self, members: Sequence[Replica], copies: int, healthy: Collection[Replica]) -> bool:
        """Return False if the move is complete or must be abandoned."""
        original = [member for member in members if member != self.target]
        return self.source in original and len(original) == copies > 1 and all(one in healthy for one in (*members, *self))

    def next_replicas(self, members: Sequence[Replica], whole: Collection[str]) -> tuple[Replica, ...] | None:
        """Return the next ensemble, or None during the backfill. `whole` has the keys of the replicas with the whole log."""
        if self.target not in members:
            return (*members, self.target)
        staying = tuple(member for member in members if member != self.source)
        return staying if all(member.key in whole for member in staying) else None


def move_between(members: Sequence[Replica], wanted: Sequence[Replica]) -> ReplicaMove | None:
    """Return the move that turns `members` into `wanted`, or None unless they differ in exactly one replica."""
    match [one for one in members if one not in wanted], [one for one in wanted if one not in members]:
        case [source], [target]:
            return ReplicaMove(source, target)
    return None


class StallDetector:
    def __init__(self, limits: Limits, silent: Iterable[tuple[str, int]] = ()) -> None:
        self.stalled: dict[str, int] = {}  # {store: time in ms at which it was marked}
        self.trailing: dict[str, int] = {}
        self.blocking: set[str] = set()  # the stalled replicas that were still silent at the last tick
        self.unjoined: set[str] = set()  # the stores that have not joined in time since the replicas last changed
        self._limits = limits
        self._silent = dict(silent)  # connected replicas that have not responded to the fence: {key: since when, in ms}
        self._behind: dict[str, int] = {}  # {replica that is behind the others: its last confirmed frame}
        self._behind_since_ms = self._unchanged_since_ms = 0
        self._disturbed_ms: int | None = None  # when a replica was last missing or being replaced
        self._newest = 0  # the last frame that any replica had confirmed at the previous tick
        self._waited_ms = 0
        self._longest_ms: dict[int, int] = {}  # {period: its longest wait for a commit}, for this period and the last

    @property
    def patience_ms(self) -> int:
        least_ms = self._limits.member_lag_ms
        return min(max(least_ms, WAITS_TOLERATED * max(self._longest_ms.values(), default=0)), PATIENCE_FACTOR_MAX * least_ms)

    def mark_unjoined(self, stores: Collection[str], now_ms: int) -> None:
        self.stalled |= dict.fromkeys(stores, now_ms)
        self.unjoined.update(stores)

    def silent_stores(self, replicas: Collection[str], *, is_one_lost: bool) -> set[str]:
        """Return the stores that would block commits if they stayed or became replicas."""
        blocking = self.blocking.intersection(replicas)
        spares = {*self.stalled, *(self.unjoined if blocking or is_one_lost else ())}
        return blocking | spares.difference(replicas)

    def forgive(self, store: str) -> None:
        """Remove a store's marks, because it has reconnected."""
        self.stalled.pop(store, None)
        self.trailing.pop(store, None)
        self.blocking.discard(store)
        self.unjoined.discard(store)

    def update(self, now_ms: int, silent: Iterable[str], stored: Mapping[str, int], waiting_since_ms: int) -> None:
        """Update the marks on a tick.

        `silent` lists connected replicas that have not responded to the fence. `stored` maps each replica to its last confirmed
        frame, and is empty while one is missing or the replicas change. The wait for the next commit began at
        `waiting_since_ms`.
        """
        self.stalled = {key: ms for key, ms in self.stalled.items() if now_ms - ms < self._limits.member_grace_ms}
        self.trailing = {key: ms for key, ms in self.trailing.items() if now_ms - ms < TRAILING_REMEMBERED_MS}
        behind = {key: stored[key] for key in laggards(stored)}
        if not stored or self._disturbed_ms is None:  # A wait during a failure or a takeover is not typical.
            self._disturbed_ms = now_ms
            self._waited_ms = 0
        self._note_wait(now_ms, now_ms - max(waiting_since_ms, self._disturbed_ms), is_for_all=not behind)
        self._silent = {key: self._silent.get(key, now_ms) for key in silent}
        self.blocking = {key for key, since in self._silent.items() if now_ms - since >= self.patience_ms}
        if behind.keys() != self._behind.keys() or any(frame > self._newest for frame in behind.values()):
            self._behind_since_ms = now_ms
        self._newest = max(stored.values(), default=0)
        if behind != self._behind:
            self._unchanged_since_ms = now_ms
        self._behind = behind
        if behind and now_ms - self._unchanged_since_ms >= self.patience_ms:
            self.blocking.update(behind)
            self._behind_since_ms = now_ms
        elif now_ms - self._behind_since_ms >= TRAILING_MS:
            self.trailing |= dict.fromkeys(behind, now_ms)
        self.stalled |= dict.fromkeys(self.blocking, now_ms)

    def _note_wait(self, now_ms: int, waited_ms: int, *, is_for_all: bool) -> None:
        """Remember a wait that has ended, or that no single replica is to blame for."""
        ended_ms = self._waited_ms if waited_ms < self._waited_ms else 0
        self._waited_ms = waited_ms
        period = now_ms // self._limits.silence_remembered_ms
        longest = self._longest_ms
        self._longest_ms = {
            period - 1: longest.get(period - 1, 0),
            period: max(longest.get(period, 0), ended_ms, waited_ms if is_for_all else 0),
        }
