"""Plan how one partition resumes after a rescue, from the logs of the surviving stores. No I/O.

The plan does not use the metadata quorum, because the remaining minority of voters may have stale records. Each surviving store
was fenced with a new, highest epoch before it reported its log, so no writer can get another ack. A `Range` is a span of frames
with its replicas. Rules:

1. A message was acked only when *all* its replicas had it. So if each message had more replicas than there are lost stores,
   each acked message is on a surviving store. A store that cut off the damaged end of its log counts as lost.
2. The partition resumes from one store, the source. The candidates are the stores that have the last frame known to be
   committed. The candidate whose log ends with the highest (epoch, index) becomes the source.
3. Another store may have a frame that the source lacks, beyond the last frame known to be committed. Such a frame is in doubt,
   because it may have been acked.
4. The source's log may not start at frame 1. The earlier frames then come from stores whose CRC chain leads to the source's
   first frame. If no such store has them, they are lost: their `Range` lists only a vacancy (a placeholder replica).
5. If the last `Range` has fewer than `min_copies` stores, it also lists a vacancy: nothing is acked until a store fills it.
"""

from collections.abc import Sequence
from typing import NamedTuple

from trilogue.actors.protocol.replication.partition_record import VACANT, Range, Replica
from trilogue.wire import FenceResponse, TailEntry


class SurvivingLog(NamedTuple):
    """What one fenced store has of the partition's log.

    Two fields show whether one store's log continues another's. `base_prev` is the CRC of the frame before this store's first
    frame. `links` maps frame index to CRC, for each frame in this store that directly precedes another store's first frame.
    """

    member: Replica
    answer: FenceResponse
    base_prev: int
    links: dict[int, int]

    @property
    def end(self) -> tuple[int, int]:
        """The (epoch, index) of the store's last frame."""
        last = self.answer.tail[-1] if self.answer.tail else TailEntry(0, 0, 0)
        return last.epoch, last.frame_index

    @property
    def last_index(self) -> int:
        """The index of the store's last frame."""
        _, index = self.end
        return index

    @property
    def committed(self) -> int:
        """The index of the last frame that the store knows is committed.

        All frames before the store's first frame count as committed.
        """
        return max(self.answer.committed_upto, self.answer.base - 1)

    @property
    def crcs(self) -> dict[int, int]:
        """The CRCs of the last frames of the store's log, by frame index."""
        return {entry.frame_index: entry.crc for entry in self.answer.tail}


class Recovery(NamedTuple):
    """The plan for one partition: keep the log of the store `source` up to frame `last`, with the replicas in `ranges`.

    `holes` are the intervals of lost frames. `doubts` describe frames that may have been acked but are discarded. `conflict` is
    not empty if the stores disagree about a committed frame; there is no plan then.
    """

    source: str
    last: int
    ranges: tuple[Range, ...]
    holes: tuple[tuple[int, int], ...]
    doubts: tuple[str, ...]
    conflict: str


def is_vacant(member: Replica) -> bool:
    """Return true if the replica is a placeholder rather than a real store."""
    return member.store.startswith(VACANT)


def least_ensemble(min_copies: int, ranges: Sequence[Range]) -> int:
    """Return the fewest copies that any acked message had. Frame ranges that list only placeholder replicas are ignored."""
    sizes = [sum(not is_vacant(member) for member in one.members) for one in ranges]
    return min([min_copies, *filter(None, sizes)])


def recover(logs: Sequence[SurvivingLog], copies: int, min_copies: int, vacant: Replica) -> Recovery:
    """Plan the recovery from the logs of all surviving stores. `vacant` stands in wherever a store is missing."""
    committed = max(log.committed for log in logs)
    witnesses = [log for log in logs if log.committed == committed]
    crcs = {crc for log in witnesses if (crc := log.crcs.get(committed)) is not None}
    if committed and len(crcs) != 1:
        names = ", ".join(log.member.name for log in witnesses)
        what = "no surviving store has it" if not crcs else f"{names} have different versions of it"
        return Recovery("", 0, (), (), (), f"frame {committed} is known to be committed, and {what}")
    candidates = [log for log in logs if committed == 0 or log.crcs.get(committed) in crcs]
    certain = [log for log in candidates if log.answer.certain] or candidates
    best = max(certain, key=lambda log: (log.end, -log.answer.base))
    doubts = [doubt for log in logs if log is not best and (doubt := _doubt(best, log, committed))]
    equal = [log for log in certain if _same_end(log, best)]
    equal.sort(key=lambda log: (log.answer.base, log is not best))
    ranges, holes = _ranges(equal[:copies], best, logs, vacant)
    members = ranges[-1].members
    if len(members) < min_copies:
        ranges = (*ranges[:-1], Range(ranges[-1].first, (*members, vacant)))
    return Recovery(best.member.name, best.last_index, ranges, holes, tuple(doubts), "")


def _same_end(one: SurvivingLog, other: SurvivingLog) -> bool:
    return one.end == other.end and (one.last_index == 0 or one.crcs[one.last_index] == other.crcs[other.last_index])


def _doubt(best: SurvivingLog, other: SurvivingLog, committed: int) -> str:
    """Describe the frames in doubt (rule 3), which `other` has and `best` lacks. Return "" if there are none."""
    kept = best.crcs
    differing = [index for index, crc in other.crcs.items() if index > committed and kept.get(index) != crc]
    if not differing:
        return ""
    first, last = min(differing), max(differing)
    frames = f"frame {first}" if first == last else f"frames {first}-{last}"
    return f"{other.member.name} has {frames}, missing or different on {best.member.name}: those messages may have been acked"


def _ranges(
    members: Sequence[SurvivingLog], best: SurvivingLog, logs: Sequence[SurvivingLog], vacant: Replica
) -> tuple[tuple[Range, ...], tuple[tuple[int, int], ...]]:
    """Return which stores hold which frames, from frame 1 onward, and the intervals of lost frames (rule 4)."""
    first = max(log.answer.base for log in members)
    ranges = [Range(first, tuple(log.member for log in members))]
    # Work backward from frame `first`. At each step, find the stores whose CRC chain leads to that frame, and take the one
    # whose log starts earliest.
    at = next((log for log in members if log.answer.base == first), best)
    while first > 1:
        before = [log for log in logs if log.answer.base < first and log.links.get(first - 1) == at.base_prev]
        before += [log for log in members if log.answer.base < first]
        if not before:
            return (Range(1, (vacant,)), *ranges), ((1, first - 1),)
        at = min(before, key=lambda log: log.answer.base)
        first = at.answer.base
        ranges.insert(0, Range(first, (at.member,)))
    return tuple(ranges), ()
