"""For one store and one partition, tracks which frames the store holds and which frame it may accept next.

The running store and the journal scan share this code, so a replay reproduces the running store's state.

- The *chain* is frames `base` … `last_index`, each carrying its predecessor's CRC; `base_prev` is the CRC of the frame before
  the base. Below the base is a *hole*: a frame that was damaged or has not been copied here yet. Below the hole are *older*
  frames. The older frames are ignored until the chain reaches them, because a missing frame may have superseded some of them.
- *Superseding.* A frame is accepted if it carries its predecessor's CRC, and its index is `last_index + 1` or lies within the
  chain. Within the chain, the new frame *supersedes* the stored frame at its index and all later frames. A stored frame is
  never superseded if it is known to be committed, was written under the current fence, or has the new frame's epoch. The new
  frame may have a *lower* epoch than the stored frame: a new writer may recover the log from a single undamaged store, which
  may never have received the frame with the higher epoch.
- Each frame says up to which index the log is committed. `committed_upto` is the highest such index that the chain has carried.
  Truncation does not lower it.
- *Fences.* Each fence is higher than the previous one, or identical to it.
- *Joins.* A join is a writer's request that the store become a replica from a new base on. Joins are numbered from 1 under each
  fence, and each is applied once. If the chain already contains the new base, nothing is truncated. Otherwise the store drops
  all frames from the new base on. Below that base, it keeps only the frames up to `committed_upto`, and those that the
  partition record lists for it.
- *Holes.* A hole is backfilled newest frame first. The missing frame is identified by its index and CRC (`lacks`), so any peer
  may send it. Older frames become part of the chain as soon as they connect to its base (`absorb`).
- A corrupted frame of the chain (`bad`) keeps its position, and is backfilled like a missing frame.
- *Uncertainty.* After damage (`doubt`), the store is uncertain of which frames it held. The next JOIN makes it `certain` again,
  under its new incarnation. A `certain` store is not necessarily a *replica*: it must also be named in the partition record.
  The writer names it there only after sending it every frame that a replica needs.
- A join at `RELEASE_BASE` is a *release*: the store forgets all frames, and keeps only its fence.
- A span counts as its frames, which are committed (``format.folds``). It is kept or dropped whole. A backfilled span is clipped
  to the frames that the store lacks (`part_wanted`).
"""

from array import array
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import groupby
from typing import NamedTuple

from trilogue.actors.protocol.format.folds import Link
from trilogue.actors.protocol.format.frames import SPAN_VERSION, Header
from trilogue.actors.protocol.invariants import require, violated
from trilogue.actors.protocol.storage.frame_table import FrameTable, TwoEndedArray
from trilogue.actors.protocol.storage.frame_table import Interval as Interval
from trilogue.wire import RELEASE_BASE, FenceResponse, TailEntry

NOTHING_YET = 1 << 64
"""Greater than every frame index. In `own_from`, it means that the current writer has not written a frame here yet."""

_FIRST = Header._make([0] * len(Header._fields))


class Fence(NamedTuple):
    epoch: int
    writer: str
    address: str


UNFENCED = Fence(0, "", "")


class FrameChain:
    """Consecutive frames after the one with `prev_crc`. `crcs` and `epochs` have an item for each frame or span."""

    __slots__ = ("crcs", "epochs", "first", "prev_crc", "table")

    def __init__(
        self, first: int, prev_crc: int, crcs: TwoEndedArray[int] | None = None, epochs: TwoEndedArray[int] | None = None
    ) -> None:
        self.first = first
        self.prev_crc = prev_crc
        self.crcs: TwoEndedArray[int] = crcs if crcs is not None else TwoEndedArray(array("I"))
        self.epochs: TwoEndedArray[int] = epochs if epochs is not None else TwoEndedArray(array("Q"))
        self.table = FrameTable(self.crcs, self.epochs)

    @property
    def last(self) -> int:
        return self.first + len(self.table) - 1

    @property
    def last_crc(self) -> int:
        """The `prev_crc` that the next frame must carry."""
        return self.crcs.last if len(self.crcs) else self.prev_crc

    def link_at(self, index: int) -> Link:
        first, last = self.table.bounds(index - self.first)
        row = self.table.row_of(last)
        return Link(self.first + first, self.first + last, self.crcs[row - 1] if row else self.prev_crc, self.crcs[row])

    def crc_at(self, index: int) -> int | None:
        """Return the CRC of a frame from `first - 1` to `last`, or None if it lies inside a span."""
        if index < self.first:
            return self.prev_crc
        link = self.link_at(index)
        return link.crc if link.last == index else None

    def epoch_at(self, index: int) -> int:
        return self.epochs[self.table.row_of(index - self.first)]

    def append(self, header: Header) -> None:
        self.table.add(header.header_crc, header.epoch, header.index - header.first + 1)

    def part(self, first: int, last: int) -> FrameChain:
        """Return frames `first` … `last` (at least one) as a new `FrameChain`. They must not cut a span."""
        table = self.table.part(first - self.first, last - self.first + 1)
        part = FrameChain(first, self.link_at(first).prev_crc, table.left, table.right)
        part.table = table
        return part

    def put_behind(self, piece: FrameChain) -> None:
        self.table.put_behind(piece.table)

    def put_before(self, piece: FrameChain) -> None:
        """Prepend `piece`, whose frames directly precede this chain's, in time proportional only to the length of `piece`."""
        self.table.put_before(piece.table)
        self.first = piece.first
        self.prev_crc = piece.prev_crc


@dataclass(eq=False, slots=True, kw_only=True)
class PartitionState:
    certain: bool
    fence: Fence = UNFENCED
    joins: int = 0  # the number of the latest JOIN request under the current fence
    chain: FrameChain = field(default_factory=lambda: FrameChain(1, 0))
    last_index: int = 0  # the chain's last frame, or `base - 1` if the chain is empty
    last_crc: int = 0  # the `prev_crc` that the next frame must carry
    last_epoch: int = 0  # the epoch of the chain's last frame, or 0 if the chain is empty
    older: list[FrameChain] = field(default_factory=list)  # frames below `base`, as ordered chains separated by gaps
    bad: set[int] = field(default_factory=set)  # indexes of the chain's corrupted frames
    committed_upto: int = 0
    own_from: int = NOTHING_YET  # the first index written under the current fence

    # ------------------------------------------------------------------ queries

    @property
    def base(self) -> int:
        """The index at which the store's contiguous chain of frames starts. It is defined even if the chain is empty."""
        return self.chain.first

    @property
    def base_prev(self) -> int:
        return self.chain.prev_crc

    @property
    def highest_epoch(self) -> int:
        return max(self.fence.epoch, self.last_epoch)

    def crc_before(self, index: int) -> int | None:
        """Return the `prev_crc` required at `index`, which must be in the chain or directly after it, or None inside a span."""
        return self.chain.crc_at(index - 1)

    def _piece_with(self, index: int) -> FrameChain | None:
        """Return the chain or the older piece that has this frame."""
        if index >= self.chain.first:
            piece = self.chain
        elif (at := self._piece_from(index)) >= 0:
            piece = self.older[at]
        else:
            return None
        return piece if index <= piece.last else None

    def link_at(self, index: int) -> Link | None:
        piece = self._piece_with(index)
        return piece.link_at(index) if piece is not None else None

    def crc_at(self, index: int) -> int | None:
        """Return the CRC of the frame at `index`, in the chain or below it, or None if the store does not know it."""
        link = self.link_at(index)
        return link.crc if link is not None and link.last == index else None

    def crc_and_epoch_at(self, index: int) -> tuple[int | None, int] | None:
        """Return the CRC and the epoch of the frame at `index`, or None if the chain does not have that frame."""
        chain = self.chain
        return (chain.crc_at(index), chain.epoch_at(index)) if chain.first <= index <= chain.last else None

    def crc_below(self, index: int) -> int | None:
        """Return the `prev_crc` of the frame at `index`, or None if the store does not know it."""
        link = self.link_at(index)
        return link.prev_crc if link is not None and link.first == index else None

    def holds(self, header: Header) -> bool:
        """Return whether the store has this frame, or the last frame of this span. Inside a span, the epoch decides."""
        if (piece := self._piece_with(header.index)) is None:
            return False
        crc = piece.crc_at(header.index)
        return crc == header.header_crc if crc is not None else piece.epoch_at(header.index) == header.epoch

    def answer(self) -> FenceResponse:
        chain = self.chain
        base, last = chain.first, self.last_index
        first = max(base, min(self.committed_upto, last))
        tail = [TailEntry(link.last, chain.epoch_at(link.last), link.crc) for link in self._links(first, last)]
        if base > 1 and first == base and (not tail or tail[0].frame_index == base):
            tail.insert(0, TailEntry(base - 1, 0, chain.prev_crc))  # This frame is missing; only its CRC is known.
        return FenceResponse(self.committed_upto, self.certain, base, tail)

    def _links(self, index: int, last: int) -> Iterator[Link]:
        while index <= last:
            yield (link := self.chain.link_at(index))
            index = link.last + 1

    # ------------------------------------------------------------------ fences

    def obeys(self, epoch: int, writer: str) -> bool:
        fence = self.fence
        return fence.epoch == epoch and fence.writer == writer and epoch > 0

    def refuses(self, epoch: int, writer: str) -> bool:
        """Return whether this writer's fence must be refused because its epoch is too low."""
        return not self.obeys(epoch, writer) and epoch <= self.highest_epoch

    def obey(self, fence: Fence) -> None:
        now = self.fence
        if (fence.epoch, fence.writer) != (now.epoch, now.writer):
            require(fence.epoch > now.epoch, "a fence of epoch {} goes back: {} is in force", fence.epoch, now.epoch)
            self.joins = 0
            self.own_from = NOTHING_YET
        self.fence = fence

    def doubt(self) -> None:
        self.certain = False

    # ------------------------------------------------------------------ the chain

    def problem(self, header: Header) -> str:
        """Return the reason why the frame cannot be accepted next (*superseding*), or an empty string if it can."""
        chain = self.chain
        index = header.first
        at = index - chain.first
        length = len(chain.table)
        if at < 0 or index < 1:
            return f"frame {index} lies below the base {chain.first}"
        if at > length:
            return f"frame {index} leaves a hole after {self.last_index}"
        if header.prev_crc != (self.last_crc if at == length else chain.crc_at(index - 1)):
            return f"frame {index} does not chain to the one before"
        if header.committed_upto >= index:
            return f"frame {index} claims to be committed already"
        if at and header.epoch < chain.epoch_at(index - 1):
            return f"frame {index} of epoch {header.epoch}: its epoch goes back"
        return self._supersede_problem(header) if at < length else ""

    def _supersede_problem(self, header: Header) -> str:
        index = header.first
        if header.header_crc == self.chain.crc_at(index):
            return f"frame {index} is already stored"
        if index <= self.committed_upto:
            return f"frame {index} would replace a committed one"
        if header.epoch == self.chain.epoch_at(index):
            return f"frame {index} of epoch {header.epoch} supersedes another one of that epoch"
        if index >= self.own_from:
            return f"frame {index} supersedes one of the same writer"
        return ""

    def take(self, header: Header) -> None:
        """Add a frame, superseding any frames at or after its index. A frame that cannot be accepted breaks an invariant."""
        epoch = header.epoch
        index = header.index
        committed_upto = header.committed_upto
        if header.version == SPAN_VERSION:
            self._take_span(header)
            return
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

    def _take_span(self, header: Header) -> None:
        self._supersede(header)
        self.chain.append(header)
        self.last_index = header.index
        self.last_crc = header.header_crc
        self.last_epoch = header.epoch
        self.own_from = min(self.own_from, header.first)
        self.committed_upto = max(self.committed_upto, header.index)

    def merge(self, spans: Sequence[Link]) -> None:
        """Note that compaction has replaced frames by these spans, which are sorted. Ignore those whose frames have changed."""
        for piece, links in groupby(spans, lambda link: self._piece_with(link.last)):
            if piece is not None:
                fits = (one for one in links if one.first >= piece.first and self._fits(piece, one))
                piece.table.merge([(one.first - piece.first, one.last - piece.first) for one in fits])
        self.bad = {link.last for index in self.bad if (link := self.link_at(index)) is not None}

    @staticmethod
    def _fits(piece: FrameChain, link: Link) -> bool:
        return (piece.crc_at(link.first - 1), piece.crc_at(link.last)) == (link.prev_crc, link.crc)

    def run_problem(self, first: int, prev_crc: int, epochs: array[int], crcs: array[int]) -> str:
        """Return why these consecutive frames cannot be next, or "". Each one's `committed_upto` must be below its index."""
        return self.problem(_FIRST._replace(index=first, prev_crc=prev_crc, epoch=epochs[0], header_crc=crcs[0]))

    def take_run(self, first: int, prev_crc: int, committed_upto: int, epochs: array[int], crcs: array[int]) -> None:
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
        problem = self.problem(header)
        require(not problem, problem)
        self.chain.table.cut(header.first - self.chain.first)
        self.bad = {index for index in self.bad if index < header.first}

    # ------------------------------------------------------------------ joins and older frames

    def join(self, number: int, first: int, prev_crc: int, intervals: Iterable[Interval]) -> list[Interval] | None:
        """Restart the chain at `first` for a JOIN. Return the intervals that remain, or None if no frame was removed."""
        require(number > self.joins, "join {} of epoch {} comes after join {}", number, self.fence.epoch, self.joins)
        self.joins = number
        self.certain = True
        if (first, prev_crc) == RELEASE_BASE:
            self.committed_upto = 0
            return self._begin_at(1, 0, [])
        chain = self.chain
        if chain.first <= first <= self.last_index + 1 and self.crc_before(first) in (prev_crc, None):
            return None
        return self._begin_at(first, prev_crc, _merge_intervals([(1, self.committed_upto), *intervals], first - 1))

    def pass_over(self, first: int, prev_crc: int) -> list[Interval]:
        return self._begin_at(first, prev_crc, [(1, first - 1)])

    def _begin_at(self, first: int, prev_crc: int, allowed: list[Interval]) -> list[Interval]:
        """Start a new chain at `first`. Keep the earlier frames that are in `allowed` and return their intervals."""
        chain = self.chain
        self.older = [piece.part(*part) for piece in (*self.older, chain) for part in _parts_of(piece, allowed, first)]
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
            return index, self.chain.link_at(index).crc
        return None

    def wants(self, header: Header) -> bool:
        """Return whether the store needs this frame: it directly precedes the chain, or it replaces a corrupted frame."""
        index = header.index
        if index == self.base - 1:
            return header.header_crc == self.chain.prev_crc
        return index in self.bad and header.header_crc == self.crc_at(index)

    def part_wanted(self, header: Header) -> Link | None:
        """Return the frames that the store needs of a backfilled frame or span, or None. Damage to a span needs all of it."""
        if not header.is_span:
            if not self.wants(header):
                return None
            return self.link_at(header.index) if header.index >= self.base else Link.of(header)
        lacked = self.base - 1
        if header.index == lacked:
            is_ours = header.header_crc == self.chain.prev_crc
        elif header.index > self.last_index:
            is_ours = self.last_epoch == header.epoch
        else:
            is_ours = header.index > lacked and self.holds(header)
        if not is_ours:
            return None
        if header.first <= lacked:
            return self._above_older(header, Link(header.first, lacked, header.prev_crc, self.chain.prev_crc))
        damaged = [index for index in self.bad if header.first <= index <= header.index]
        return self.chain.link_at(max(damaged)) if damaged else None

    def _above_older(self, span: Header, link: Link) -> Link:
        """Leave out the frames that the older pieces have already. Those of another epoch were superseded."""
        for piece in reversed(self.older):
            index = min(piece.last, link.last - 1)
            while index >= max(piece.first, link.first):
                own = piece.link_at(index)
                if own.last == index and piece.epoch_at(index) == span.epoch:
                    return link._replace(first=index + 1, prev_crc=own.crc)
                index = own.first - 1
            if piece.first <= link.first:
                break
        return link

    def fill(self, header: Header) -> bool:
        """Accept a backfilled frame if it copies a stored one, or lies below the base, where it replaces any other."""
        index = header.index
        if header.is_span:
            return self._fill_span(header)
        if (link := self.link_at(index)) is not None and link.first < link.last and self.holds(header):
            return False  # The span has replaced this frame.
        if self.crc_at(index) != header.header_crc:
            if not 1 <= index < self.base or header.committed_upto >= index:
                return False
            self._put_older(header)
            self.absorb()
            if index >= self.base and header.committed_upto > self.committed_upto:
                self.committed_upto = header.committed_upto
        self.bad.discard(index)
        return True

    def _fill_span(self, header: Header) -> bool:
        chain = self.chain
        first = header.first
        last = header.index
        if last < chain.first:
            self._put_older(header)
        elif self.crc_at(last) != header.header_crc or (first > chain.first and chain.crc_at(first - 1) is None):
            return False
        else:
            if first < chain.first:
                below = FrameChain(first, header.prev_crc)
                below.table.add(chain.prev_crc, header.epoch, chain.first - first)
                self._remove_older(first, below.last)
                chain.put_before(below)
            chain.table.put(first - chain.first, last - chain.first, header.header_crc, header.epoch)
        self.absorb()
        self.bad = {index for index in self.bad if not first <= index <= last}
        if last >= self.base:
            self.committed_upto = max(self.committed_upto, last)
        return True

    def fill_run(self, first: int, prev_crc: int, committed_upto: int, epochs: array[int], crcs: array[int]) -> None:
        """Like `take_run`, for backfilled frames. They must lie above all `older` ones, just before a non-empty chain."""
        piece = FrameChain(first, prev_crc, TwoEndedArray(crcs), TwoEndedArray(epochs))
        is_above = not self.older or self.older[-1].last < first
        require(is_above and (piece.last, piece.last_crc) == self.lacks, "frames from {} on do not lead to the base", first)
        self.chain.put_before(piece)
        self.absorb()
        self.committed_upto = max(self.committed_upto, committed_upto)

    def absorb(self) -> None:
        """Move frames from `older` into the chain once no gap separates them from its first frame (*holes*)."""
        chain = self.chain
        older = self.older
        while older and older[-1].last == chain.first - 1 and older[-1].last_crc == chain.prev_crc:
            chain.put_before(older.pop())
            self.last_epoch = chain.epochs.last

    def _put_older(self, header: Header) -> None:
        older = self.older
        index = header.first
        self._remove_older(index, header.index)
        at = self._piece_from(index)
        if at >= 0 and older[at].last == index - 1 and older[at].last_crc == header.prev_crc:
            older[at].append(header)
        else:
            at += 1
            older.insert(at, FrameChain(index, header.prev_crc))
            older[at].append(header)
        self._connect(at)

    def _remove_older(self, first: int, last: int) -> None:
        older = self.older
        at = self._piece_from(last)
        while at >= 0 and (piece := older[at]).last >= first:
            below = piece.link_at(max(first, piece.first)).first - 1
            above = piece.link_at(min(last, piece.last)).last + 1
            rests = [(piece.first, below), (above, piece.last)]
            older[at : at + 1] = [piece.part(start, end) for start, end in rests if start <= end]
            at -= 1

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


def _parts_of(piece: FrameChain, allowed: Iterable[Interval], below: int) -> list[Interval]:
    """Return the piece's frames that are in `allowed`, with the rest of their spans, as far as those end below `below`."""
    parts: list[Interval] = []
    for start, end in allowed:
        if (start := max(piece.first, start)) <= (end := min(piece.last, end)):
            last = piece.link_at(end)
            parts.append((piece.link_at(start).first, last.last if last.last < below else last.first - 1))
    return _merge_intervals(parts, below - 1)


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
