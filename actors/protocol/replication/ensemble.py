"""Chooses a partition's replicas (`members` in the code): the stores to which its frames are written.

The set of replicas is the *ensemble*; ``log_writer`` carries out changes to it. Rules:

1. A spare store replaces a replica that is lost, full or persistently slow. The writer waits for a replica that has not
   connected yet.
2. If most replicas (and at least two) are unreachable, the writer is probably isolated itself, so it changes nothing. A replica
   does not count as unreachable if a new store has taken its name, because that replica can never return.
3. Without a spare store, the partition waits. If `min_copies` is below `copies`, it continues with fewer replicas until a spare
   store is available. A frozen store then counts as lost, but a replica that is merely slow stays.
4. The partition record divides the log into ranges of frames (`Range`), each with its own replicas. An ensemble change starts a
   new range at the first frame not known to be committed. If the last range starts at that frame or later, the new range
   replaces it.
5. Two ranges are merged when every replica of the newer range holds the log from the older range's first frame onward.
6. A draining store is replaced by any spare store, and never becomes a replica.
7. Replicas are on different machines if possible, so a spare store on a machine without a replica is preferred. Once such a
   store has been connected for a while, it replaces a replica that shares a machine with another replica. Among
   machines without a replica, one in a zone without a replica is preferred.
8. If there are more replicas than `copies`, the least useful are removed: first those that are disconnected, slow or draining,
   then those that lack older frames, then those that share a machine, and then those that share a zone.
9. A log with several replicas never goes back to one copy. Options that ask for that date from before the system got more
   copies, so the writer changes nothing until it has the current ones.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import NamedTuple

from trilogue.actors.protocol.replication.partition_record import PartitionRecord, Range, Replica


class ReplicationOptions(NamedTuple):
    """The target and minimum number of copies, the preferred order of stores, and the names of stores to drain."""

    copies: int
    min_copies: int
    order: tuple[str, ...]
    leaving: frozenset[str] = frozenset()
    zones: Mapping[str, str] | None = None  # by store name, where known


class EnsembleChange:
    """An ensemble change in progress: new stores join and catch up, then a compare-and-set records them as replicas."""

    __slots__ = ("began_ms", "first", "fresh", "members", "number", "prev_crc", "record")

    def __init__(
        self, number: int, members: tuple[Replica, ...], fresh: frozenset[str], first: int, prev_crc: int, began_ms: int
    ) -> None:
        self.number = number  # numbers the JOIN requests of an epoch; a store refuses a number below its latest
        self.members = members
        self.fresh = fresh  # keys of the stores that must join
        self.first = first  # the first frame that the new stores receive
        self.prev_crc = prev_crc  # the CRC of that frame's predecessor
        self.began_ms = began_ms
        self.record: PartitionRecord | None = None  # the new record, set when the compare-and-set is sent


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
    """The steps of one call of `choose_replicas`, which describes the arguments."""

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
        """Return the keys of the replicas that must leave in any case (rule 1)."""
        return {member.key for member in self._members if member.key in self._failed}

    def replaceable_replicas(self) -> set[str]:
        """Return the keys of as many slow or draining replicas as stores that are not slow can replace (rules 1 and 6)."""
        missing = max(0, self._options.copies - len(self._members))
        replacements = sum(spare.key not in self._slow for spare in self._spares) - missing
        unwanted = [member.key for member in self._members if self._is_unwanted(member)]
        return set(unwanted[: max(0, replacements)])

    def colocated_replica(self, settled: Collection[str]) -> set[str]:
        """Return the key of one replica that shares its machine with another, if a spare is on an unused machine (rule 7)."""
        if len(self._members) != self._options.copies:
            return set()
        free = {self._machine_of(one.key) for one in self._spares if one.key in settled and one.key not in self._slow}
        if free <= {self._machine_of(member.key) for member in self._members}:
            return set()
        shared = [member.key for member in self._members if self._neighbours(member, self._members) > 1]
        return set(shared[-1:])

    def without_surplus(self, replicas: list[Replica], partial: Collection[str]) -> list[Replica]:
        """Remove the least useful replicas until at most `copies` are left (rule 8)."""
        left = [*replicas]

        def usefulness(member: Replica) -> tuple[bool, bool, int, int, int]:
            is_good = member.key in self._up and not self._is_unwanted(member)
            apart = -self._neighbours(member, left), -self._in_zone(member, left)
            return is_good, member.key not in partial, *apart, -_preference(self._options, member)

        while len(left) > self._options.copies:
            left.remove(min(left, key=usefulness))
        return left

    def with_spares(self, staying: list[Replica], leaving: Collection[str]) -> list[Replica]:
        """Add the best spare stores until there are `copies` replicas, or no spares are left."""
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
        """Return how many of the replicas are on this store's machine."""
        return sum(self._machine_of(one.key) == self._machine_of(store.key) for one in replicas)

    def _in_zone(self, store: Replica, replicas: Iterable[Replica]) -> int:
        """Return how many of the replicas are in this store's zone."""
        zones = self._options.zones or {}
        return sum(zones.get(one.name, one.key) == zones.get(store.name, store.key) for one in replicas)


def _preference(options: ReplicationOptions, member: Replica) -> int:
    return options.order.index(member.name) if member.name in options.order else len(options.order)


def is_replaced(member: Replica, up: Mapping[str, Replica]) -> bool:
    """Return whether another store or incarnation has taken this replica's name. Such a replica never comes back."""
    return any(other.name == member.name and key != member.key for key, other in up.items())


def with_range(ranges: tuple[Range, ...], first: int, members: tuple[Replica, ...]) -> tuple[Range, ...]:
    """Return the log's frame ranges after an ensemble change that makes `members` the replicas from frame `first` (rule 4)."""
    last = ranges[-1]
    if last.first >= first:
        return (*ranges[:-1], Range(last.first, members))
    return (*ranges, Range(first, members))


def merged(ranges: tuple[Range, ...]) -> tuple[Range, ...]:
    """Merge the log's last two frame ranges into one range with the newer range's replicas (rule 5)."""
    return (*ranges[:-2], Range(ranges[-2].first, ranges[-1].members))


def unreachable_replicas_max(members: int) -> int:
    """Return how many replicas may be unreachable before the writer assumes that it is isolated itself (rule 2)."""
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
