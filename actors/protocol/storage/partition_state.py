"""For one store and one partition, tracks which frames the store holds and which frame it may accept next.

The running store and the journal scan share this code, so a replay reproduces the running store's state. Rules:

1. The *chain* is frames `base` … `last_index`, each carrying its predecessor's CRC; `base_prev` is the CRC of the frame before
   the base. Below the base is a *hole*: a frame that was damaged or has not been copied here yet. Below the hole are *older*
   frames. The older frames are ignored until the chain reaches them, because a missing frame may have superseded some of them.
2. A frame is accepted if it carries its predecessor's CRC, and its index is `last_index + 1` or lies within the chain. Within
   the chain, the new frame *supersedes* the stored frame at its index and all later frames. A stored frame is never superseded
   if it is known to be committed, was written under the current fence, or has the new frame's epoch. The new frame may have a
   *lower* epoch than the stored frame: a new writer may recover the log from a single undamaged store, which may never have
   received the frame with the higher epoch.
3. Each frame says up to which index the log is committed. `committed_upto` is the highest such index that the chain has
   carried. Truncation does not lower it.
4. Each fence is higher than the previous one, or identical to it.
5. A *join* is a writer's request that the store become a replica from a new base on. Joins are numbered from 1 under each
   fence, and each is applied once. If the chain already contains the new base, nothing is truncated. Otherwise the store drops
   all frames from the new base on. Below that base, it keeps only the frames up to `committed_upto`, and those that the
   partition record lists for it.
6. A hole is backfilled newest frame first. The missing frame is identified by its index and CRC (`lacks`), so any peer may send
   it. Older frames become part of the chain as soon as they connect to its base (`absorb`).
7. A corrupted frame of the chain (`bad`) keeps its position, and is backfilled like a missing frame.
8. After damage (`doubt`), the store is uncertain of which frames it held. The next JOIN makes it `certain` again, under its new
   incarnation. A `certain` store is not necessarily a *replica*: it must also be named in the partition record. The writer
   names it there only after sending it every frame that a replica needs.
9. A join at `RELEASE_BASE` is a *release*: the store forgets all frames, and keeps only its fence.
"""

from __future__ import annotations

from array import array
from bisect import bisect_right
from collections.abc import Callable, Iterable, MutableSequence
from typing import Generic, NamedTuple, TypeVar

from trilogue.actors.protocol.format.frames import Header
from trilogue.actors.protocol.format.wire_messages import RELEASE_BASE, FenceResponse, TailEntry
from trilogue.actors.protocol.invariants import require, violated

Item = TypeVar("Item")

NOTHING_YET = 1 << 64
"""Greater than every frame index. In `own_from`, it means that the current writer has not written a frame here yet."""

_FIRST = Header._make([0] * len(Header._fields))

Interval = tuple[int, int]
"""An inclusive range of frame indexes: (first, last)."""


class Fence(NamedTuple):
    """The writer that the store obeys for a partition, with its epoch and address."""

    epoch: int
    writer: str
    address: str


UNFENCED = Fence(0, "", "")


class TwoEndedArray(Generic[Item]):
    """A list or array that grows at both ends in constant time per item. Positions count from the front."""

    __slots__ = ("_back", "_front", "append")

    def __init__(self, back: MutableSequence[Item]) -> None:
        self._back = back
        self.append: Callable[[Item], None] = back.append
        self._front = back[:0]  # prepended items, in reverse order

    def __len__(self) -> int:
        return len(self._front) + len(self._back)

    def __getitem__(self, at: int) -> Item:
        at -= len(self._front)
        return self._back[at] if at >= 0 else self._front[-1 - at]

    def __setitem__(self, at: int, item: Item) -> None:
        at -= len(self._front)
        if at >= 0:
            self._back[at] = item
        else:
            self._front[-1 - at] = item

    def replace(self, at: int, items: MutableSequence[Item]) -> None:
        """Overwrite the items starting at position `at` with `items`."""
        front = len(self._front)
        if at >= front:
            self._back[at - front : at - front + len(items)] = items
        else:
            for k, item in enumerate(items):
                self[at + k] = item

    @property
    def last(self) -> Item:
        """The last item. The array must not be empty."""
        return self._back[-1] if self._back else self._front[0]

    def put_behind(self, row: TwoEndedArray[Item]) -> None:
        """Append all items of `row`."""
        self._back.extend(row.plain())

    def put_before(self, row: TwoEndedArray[Item]) -> None:
        """Prepend all items of `row`, in time proportional only to the length of `row`."""
        self._front.extend(row.plain()[::-1])

    def cut(self, at: int) -> None:
        """Remove the items from position `at` onward."""
        front = len(self._front)
        del self._back[max(0, at - front) :]
        if at < front:
            del self._front[: front - at]

    def part(self, start: int, end: int) -> TwoEndedArray[Item]:
        """Return a copy of the items from `start` up to but excluding `end`."""
        front = len(self._front)
        part = self._front[max(0, front - end) : max(0, front - start)][::-1]
        part.extend(self._back[max(0, start - front) : max(0, end - front)])
        return TwoEndedArray(part)

    def plain(self) -> MutableSequence[Item]:
        """Return all items in order, as a new sequence."""
        plain = self._front[::-1]
        plain.extend(self._back)
        return plain


class FrameChain:
    """A chain of consecutive frames. `prev_crc` is the CRC of the frame before the first."""

    __slots__ = ("crcs", "epochs", "first", "prev_crc")

    def __init__(
        self, first: int, prev_crc: int, crcs: TwoEndedArray[int] | None = None, epochs: TwoEndedArray[int] | None = None
    ) -> None:
        self.first = first
        self.prev_crc = prev_crc
        self.crcs: TwoEndedArray[int] = crcs if crcs is not None else TwoEndedArray(array("I"))
        self.epochs: TwoEndedArray[int] = epochs if epochs is not None else TwoEndedArray(array("Q"))

    @property
    def last(self) -> int:
        """The index of the last frame, or `first - 1` if the chain is empty."""
        return self.first + len(self.crcs) - 1

    @property
    def last_crc(self) -> int:
        """The `prev_crc` that the next frame must carry."""
        return self.crcs.last if len(self.crcs) else self.prev_crc

    def append(self, header: Header) -> None:
        """Add a frame at the end."""
        self.crcs.append(header.header_crc)
        self.epochs.append(header.epoch)

    def part(self, first: int, last: int) -> FrameChain:
        """Return frames `first` … `last` (at least one) as a new `FrameChain`."""
        start, end = first - self.first, last - self.first + 1
        prev_crc = self.crcs[start - 1] if start else self.prev_crc
        return FrameChain(first, prev_crc, self.crcs.part(start, end), self.epochs.part(start, end))

    def put_behind(self, piece: FrameChain) -> None:
        """Append `piece`, whose frames directly follow this chain's."""
        self.crcs.put_behind(piece.crcs)
        self.epochs.put_behind(piece.epochs)

    def put_before(self, piece: FrameChain) -> None:
        """Prepend `piece`, whose frames directly precede this chain's, in time proportional only to the length of `piece`."""
        self.crcs.put_before(piece.crcs)
        self.epochs.put_before(piece.epochs)
        self.first = piece.first
        self.prev_crc = piece.prev_crc


class PartitionState:
    """One store's state for one partition: the frames that it holds, and the writer that it obeys."""

    __slots__ = (
        "bad",
        "certain",
        "chain",
        "committed_upto",
        "fence",
        "joins",
        "last_crc",
        "last_epoch",
        "last_index",
        "older",
        "own_from",
    )

    def __init__(self, *, certain: bool) -> None:
        self.fence = UNFENCED
        self.joins = 0  # the number of the latest JOIN request under the current fence
        self.chain = FrameChain(1, 0)
        self.last_index = 0  # the chain's last frame, or `base - 1` if the chain is empty
        self.last_crc = 0  # the `prev_crc` that the next frame must carry
        self.last_epoch = 0  # the epoch of the chain's last frame, or 0 if the chain is empty
        self.older: list[FrameChain] = []  # frames below `base`, as ordered chains separated by gaps
        self.bad: set[int] = set()  # indexes of the chain's corrupted frames
        self.committed_upto = 0
        self.own_from = NOTHING_YET  # the first index written under the current fence
        self.certain = certain

    # ------------------------------------------------------------------ queries

    @property
    def base(self) -> int:
        """The index at which the store's contiguous chain of frames starts. It is defined even if the chain is empty."""
        return self.chain.first

    @property
    def base_prev(self) -> int:
        """The CRC of the frame just before the chain's first frame."""
        return self.chain.prev_crc

    @property
    def highest_epoch(self) -> int:
        """The highest epoch seen, in a fence or in a frame."""
        return max(self.fence.epoch, self.last_epoch)

    def crc_before(self, index: int) -> int:
        """Return the `prev_crc` required of a frame at `index`, which must be within the chain or directly after it."""
        chain = self.chain
        return chain.crcs[index - chain.first - 1] if index > chain.first else chain.prev_crc

    def crc_at(self, index: int) -> int | None:
        """Return the CRC of the frame at `index`, in the chain or below it, or None if the store does not hold that frame."""
        if index >= self.chain.first:
            piece = self.chain
        else:
            at = self._piece_from(index)
            if at < 0:
                return None
            piece = self.older[at]
        return piece.crcs[index - piece.first] if index <= piece.last else None

    def crc_and_epoch_at(self, index: int) -> tuple[int, int] | None:
        """Return the CRC and the epoch of the frame at `index`, or None if the chain does not have that frame."""
        chain = self.chain
        at = index - chain.first
        return (chain.crcs[at], chain.epochs[at]) if chain.first <= index <= chain.last else None

    def crc_below(self, index: int) -> int | None:
        """Return the `prev_crc` of the frame at `index`, or None if the store does not hold that frame."""
        if self.crc_at(index) is None:
            return None
        piece = self.chain if index >= self.chain.first else self.older[self._piece_from(index)]
        return piece.crcs[index - 1 - piece.first] if index > piece.first else piece.prev_crc

    def answer(self) -> FenceResponse:
        """Describe the store's frames for the writer that has just fenced it."""
        chain = self.chain
        base, last = chain.first, self.last_index
        first = max(base, min(self.committed_upto, last))
        tail = [TailEntry(i, chain.epochs[i - base], chain.crcs[i - base]) for i in range(first, last + 1)]
        if base > 1 and first == base:
            tail.insert(0, TailEntry(base - 1, 0, chain.prev_crc))  # This frame is missing; only its CRC is known.
        return FenceResponse(self.committed_upto, self.certain, base, tail)

    # ------------------------------------------------------------------ fences

    def obeys(self, epoch: int, writer: str) -> bool:
        """Return whether the store is fenced to this writer."""
        fence = self.fence
        return fence.epoch == epoch and fence.writer == writer and epoch > 0

    def refuses(self, epoch: int, writer: str) -> bool:
        """Return whether this writer's fence must be refused because its epoch is too low."""
        return not self.obeys(epoch, writer) and epoch <= self.highest_epoch

    def obey(self, fence: Fence) -> None:
        """Obey this writer from now on."""
        now = self.fence
        if (fence.epoch, fence.writer) != (now.epoch, now.writer):
            require(fence.epoch > now.epoch, "a fence of epoch {} goes back: {} is in force", fence.epoch, now.epoch)
            self.joins = 0
            self.own_from = NOTHING_YET
        self.fence = fence

    def doubt(self) -> None:
        """Record that the store has lost data and no longer knows which frames it held (rule 8)."""
        self.certain = False

    # ------------------------------------------------------------------ the chain

    def problem(self, header: Header) -> str:
        """Return the reason why the frame cannot be accepted next (rule 2), or an empty string if it can."""
        chain = self.chain
        index = header.index
        at = index - chain.first
        length = len(chain.crcs)
        if at < 0 or index < 1:
            return f"frame {index} lies below the base {chain.first}"
        if at > length:
            return f"frame {index} leaves a hole after {self.last_index}"
        if header.prev_crc != (chain.crcs[at - 1] if at else chain.prev_crc):
            return f"frame {index} does not chain to the one before"
        if header.committed_upto >= index:
            return f"frame {index} claims to be committed already"
        if at and header.epoch < chain.epochs[at - 1]:
            return f"frame {index} of epoch {header.epoch}: its epoch goes back"
        return self._supersede_problem(header, at) if at < length else ""

    def _supersede_problem(self, header: Header, at: int) -> str:
        index = header.index
        if header.header_crc == self.chain.crcs[at]:
            return f"frame {index} is already stored"
        if index <= self.committed_upto:
            return f"frame {index} would replace a committed one"
        if header.epoch == self.chain.epochs[at]:
            return f"frame {index} of epoch {header.epoch} supersedes another one of that epoch"
        if index >= self.own_from:
            return f"frame {index} supersedes one of the same writer"
        return ""

    def take(self, header: Header) -> None:
        """Add a frame, superseding any frames at or after its index. A frame that violates rule 2 breaks an invariant."""
        epoch = header.epoch
        index = header.index
        committed_upto = header.committed_upto
        if index != self.last_index + 1:
            self._supersede(header)
        elif header.prev_crc != self.last_crc:
            violated("frame {} does not chain", index)
        elif committed_upto >= index:
            violated("frame {} claims to be committed already", index)
        elif epoch < self.last_epoch:
            violated("frame {} of epoch {}: its epoch goes back", index, epoch)
        chain = self.chain
        chain.crcs.append(header.header_crc)
        chain.epochs.append(epoch)
        self.last_index = index
        self.last_crc = header.header_crc
        self.last_epoch = epoch
        if index < self.own_from:
            self.own_from = index
        if committed_upto > self.committed_upto:
            self.committed_upto = committed_upto

    def run_problem(self, first: int, prev_crc: int, epochs: array[int], crcs: array[int]) -> str:
        """Return why these consecutive frames cannot be accepted next, or "" if they can.

        The caller must ensure that no frame claims to be committed already (its `committed_upto` must be below its index).
        """
        return self.problem(_FIRST._replace(index=first, prev_crc=prev_crc, epoch=epochs[0], header_crc=crcs[0]))

    def take_run(self, first: int, prev_crc: int, committed_upto: int, epochs: array[int], crcs: array[int]) -> None:
        """Add several consecutive frames at once. `committed_upto` is the highest `committed_upto` in their headers."""
        problem = self.run_problem(first, prev_crc, epochs, crcs)
        require(not problem, problem)
        chain = self.chain
        if first <= chain.last:
            self._supersede(_FIRST._replace(index=first, prev_crc=prev_crc, epoch=epochs[0], header_crc=crcs[0]))
        chain.crcs.put_behind(TwoEndedArray(crcs))
        chain.epochs.put_behind(TwoEndedArray(epochs))
        self.last_index = chain.last
        self.last_crc = crcs[-1]
        self.last_epoch = epochs[-1]
        self.own_from = min(self.own_from, first)
        self.committed_upto = max(self.committed_upto, committed_upto)

    def _supersede(self, header: Header) -> None:
        """Truncate the chain at this frame's index, so that the frame can be appended."""
        problem = self.problem(header)
        require(not problem, problem)
        chain = self.chain
        chain.crcs.cut(header.index - chain.first)
        chain.epochs.cut(header.index - chain.first)
        self.bad = {index for index in self.bad if index < header.index}

    # ------------------------------------------------------------------ joins and older frames

    def join(self, number: int, first: int, prev_crc: int, intervals: Iterable[Interval]) -> list[Interval] | None:
        """Restart the chain at `first` for a JOIN (rule 5). Return the intervals of the frames that remain, or None if no frame
        was removed."""
        require(number > self.joins, "join {} of epoch {} comes after join {}", number, self.fence.epoch, self.joins)
        self.joins = number
        self.certain = True
        if (first, prev_crc) == RELEASE_BASE:
            self.committed_upto = 0
            return self._begin_at(1, 0, [])
        chain = self.chain
        if chain.first <= first <= self.last_index + 1 and self.crc_before(first) == prev_crc:
            return None
        return self._begin_at(first, prev_crc, _merge_intervals([(1, self.committed_upto), *intervals], first - 1))

    def pass_over(self, first: int, prev_crc: int) -> list[Interval]:
        """Skip lost frames and continue at `first`. Keep all frames below `first` and return their intervals."""
        return self._begin_at(first, prev_crc, [(1, first - 1)])

    def _begin_at(self, first: int, prev_crc: int, allowed: list[Interval]) -> list[Interval]:
        """Start a new chain at `first`. Keep the earlier frames that are in `allowed` and return their intervals."""
        chain = self.chain
        self.older = [
            piece.part(max(piece.first, start), min(piece.last, end))
            for piece in (*self.older, chain)
            for start, end in allowed
            if max(piece.first, start) <= min(piece.last, end)
        ]
        self.chain = FrameChain(first, prev_crc)
        self.last_index = first - 1
        self.last_crc = prev_crc
        self.last_epoch = 0
        self.own_from = NOTHING_YET
        kept = [(piece.first, piece.last) for piece in self.older]
        self.bad = {index for index in self.bad if any(start <= index <= end for start, end in kept)}
        self.absorb()
        return kept

    @property
    def lacks(self) -> tuple[int, int] | None:
        """The index and CRC of the next frame to backfill, or None if no frame is missing."""
        if self.base > 1:
            return self.base - 1, self.chain.prev_crc
        if self.bad:
            index = max(self.bad)
            return index, self.chain.crcs[index - 1]
        return None

    def wants(self, header: Header) -> bool:
        """Return whether the store needs this frame: it directly precedes the chain, or it replaces a corrupted frame."""
        index = header.index
        if index == self.base - 1:
            return header.header_crc == self.chain.prev_crc
        return index in self.bad and header.header_crc == self.crc_at(index)

    def fill(self, header: Header) -> bool:
        """Accept a backfilled frame, and return True. If the frame is not acceptable, change nothing and return False.

        A frame is acceptable if it is another copy of a stored frame, or if its index is below the chain's base. In the second
        case, it replaces any frame at that index.
        """
        index = header.index
        if self.crc_at(index) != header.header_crc:
            if not 1 <= index < self.base or header.committed_upto >= index:
                return False
            self._put_older(header)
            self.absorb()
            if index >= self.base and header.committed_upto > self.committed_upto:
                self.committed_upto = header.committed_upto
        self.bad.discard(index)
        return True

    def fill_run(self, first: int, prev_crc: int, committed_upto: int, epochs: array[int], crcs: array[int]) -> None:
        """Accept several consecutive backfilled frames. They must lie above all `older` frames and end just before the chain,
        which must not be empty. `committed_upto` is the highest `committed_upto` in their headers."""
        piece = FrameChain(first, prev_crc, TwoEndedArray(crcs), TwoEndedArray(epochs))
        is_above = not self.older or self.older[-1].last < first
        require(is_above and (piece.last, piece.last_crc) == self.lacks, "frames from {} on do not lead to the base", first)
        self.chain.put_before(piece)
        self.absorb()
        self.committed_upto = max(self.committed_upto, committed_upto)

    def absorb(self) -> None:
        """Move frames from `older` into the chain once no gap separates them from its first frame (rule 6)."""
        chain = self.chain
        older = self.older
        while older and older[-1].last == chain.first - 1 and older[-1].last_crc == chain.prev_crc:
            chain.put_before(older.pop())
            self.last_epoch = chain.epochs.last

    def _put_older(self, header: Header) -> None:
        older = self.older
        index = header.index
        at = self._piece_from(index)
        if at >= 0 and older[at].last >= index:  # A different frame has this index, so remove it.
            piece = older[at]
            rests = [(piece.first, index - 1), (index + 1, piece.last)]
            older[at : at + 1] = [piece.part(first, last) for first, last in rests if first <= last]
            at = self._piece_from(index)
        if at >= 0 and older[at].last == index - 1 and older[at].last_crc == header.prev_crc:
            older[at].append(header)
        else:
            at += 1
            older.insert(at, FrameChain(index, header.prev_crc))
            older[at].append(header)
        self._connect(at)

    def _connect(self, at: int) -> None:
        """Merge `older[at]` with `older[at + 1]` if their frames are consecutive and their CRCs link."""
        piece, *rest = self.older[at : at + 2]
        if not rest or piece.last != rest[0].first - 1 or piece.last_crc != rest[0].prev_crc:
            return
        if len(piece.crcs) < len(rest[0].crcs):
            rest[0].put_before(piece)
            del self.older[at]
        else:
            piece.put_behind(rest[0])
            del self.older[at + 1]

    def _piece_from(self, index: int) -> int:
        """Return the position in `older` of the last chain that starts at or below frame `index`, or -1 if there is none."""
        return bisect_right(self.older, index, key=lambda piece: piece.first) - 1


def _merge_intervals(intervals: Iterable[Interval], last: int) -> list[Interval]:
    """Merge `intervals` into sorted, disjoint intervals, clipped at `last`."""
    united: list[Interval] = []
    for start, end in sorted((start, min(end, last)) for start, end in intervals):
        if start > end:
            continue
        if united:
            last_start, last_end = united[-1]
            if start <= last_end + 1:
                united[-1] = (last_start, max(last_end, end))
                continue
        united.append((start, end))
    return united
