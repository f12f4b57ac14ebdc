"""A store's log and the book that is kept of it, with a judge of what damage may do to it.

The judge shares nothing with the scan that it judges: it goes by the book, and by what the checker's own reader sees.
"""

from __future__ import annotations

from collections import deque
from typing import Any, NamedTuple

import msgpack

from history_checker import Holding
from history_checker import StoreContents as Seen
from history_checker.journals import read_segments
from log_places import CLUSTER, Files, Place, number_of, segment_name
from trilogue.actors.journal import (
    ChainBroken,
    Entry,
    FenceRecord,
    FillRecord,
    FrameFilled,
    FrameFound,
    FramesFilled,
    FramesFound,
    FrameUnreadable,
    IncarnationRaised,
    JoinRecord,
    Journal,
    Medium,
    Position,
    open_identity,
)
from trilogue.actors.journal.compaction import Compaction, LeftOf
from trilogue.actors.protocol.compaction import compact_frame, header_of
from trilogue.actors.protocol.frames import decode_frame, encode_frame, payload_of
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.actors.protocol.messages import RUN
from trilogue.actors.protocol.store import AppendAsked, Event, FenceAsked, FillAsked, JoinAsked, Tell, WriteFrame
from trilogue.actors.store.actor import record_of
from trilogue.actors.store.contents import StoreContents

LOG_ID = 0x1122334455667788
STORE = "ab" * 16
ANN = "ann/" + "0" * 32
Key = tuple[Any, ...]
Appended = bytes | memoryview | FenceRecord | JoinRecord | FillRecord
KINDS = {
    FenceRecord: "fence", JoinRecord: "join", IncarnationRaised: "incarnation", ChainBroken: "broken", FrameFound: "frame",
    FrameFilled: "filled", FrameUnreadable: "unreadable",
}  # fmt: skip


class Written(NamedTuple):
    """One line of the book."""

    key: Key
    position: Position


def key_of(entry: Entry) -> Key:
    """What a replayed entry says, without where it lies."""
    if isinstance(entry, FramesFilled):
        return ("fills", *key_of(entry.frames)[1:])
    if isinstance(entry, FramesFound):
        return ("frames", entry.partition, entry.first, len(entry.crcs))
    if isinstance(entry, FrameFound | FrameFilled | FrameUnreadable):
        payload = bytes(entry.payload) if not isinstance(entry, FrameUnreadable) else b""
        return (KINDS[type(entry)], entry.header.partition, entry.header.index, entry.header.epoch, payload)
    return (KINDS[type(entry)], *entry)


def fence(partition: int, epoch: int) -> FenceRecord:
    """A fence of that epoch's writer."""
    return FenceRecord(partition, epoch, f"writer-{epoch}", "127.0.0.1:9")


def without_s(partition: int, index: int, place: Position, frame: bytes) -> bytes:
    """What is left of a frame when the session "s" is gone."""
    return compact_frame(frame, lambda item: item[1] == "s", 0)


def with_bytes(files: Files, at: int, data: bytes, segment: int = 1) -> Files:
    """The same, but for these bytes of a segment."""
    old = files[segment_name(segment)]
    return {**files, segment_name(segment): old[:at] + data + old[at + len(data) :]}


def seen_in(files: Files) -> Seen:
    """What the checker's own reader sees in a log."""
    seen = Seen("", identity=(STORE, 0))
    read_segments([(number, data) for name, data in sorted(files.items()) if (number := number_of(name))], LOG_ID, seen)
    return seen


class Store:
    """A log at a place, with the book of what was appended to it."""

    def __init__(self, place: Place, file_bytes: int = 8192) -> None:
        self.place, self.directory, self.file_bytes = place, place.directory, file_bytes
        self.book: list[Written] = []
        self.chains: dict[int, list[int]] = {}  # the CRCs of each partition's whole log, be it here or not
        self.frames: dict[tuple[int, int, int], bytes] = {}  # (partition, index, CRC) -> all that were ever made
        self.journal: Journal | None = None
        self.medium: Medium | None = None
        self.held = StoreContents(LOG_ID, DEFAULT_LIMITS)
        self.places: list[Position] = []  # of the frames that were replayed
        self.files: Files = {}
        self.truth = Seen("")
        self.incarnation = 0

    # ------------------------------------------------------------------ the log

    def open(self, *, summaries: bool = False) -> list[Key]:
        """Open the log; returns what it replays."""
        self.close()
        replayed: list[Key] = []
        held, places = self.held, self.places = StoreContents(LOG_ID, DEFAULT_LIMITS), []

        def replay(entry: Entry) -> None:
            replayed.append(key_of(entry))
            held.replay(entry)
            if isinstance(entry, FrameFound):
                places.append(entry.position)

        self.medium = self.place.medium(self.file_bytes)
        identity = open_identity(self.medium, cluster=CLUSTER, log_id=LOG_ID, fresh_store=STORE, jump=1000)
        self.journal = Journal.open(self.medium, identity, replay, summaries=summaries)
        return replayed

    def close(self) -> None:
        """Let go of the log."""
        if self.medium is not None:
            self.medium.close()
        if self.journal is not None:
            self.journal.close()
        self.journal = self.medium = None

    @property
    def opened(self) -> Journal:
        """The open journal."""
        assert self.journal is not None
        return self.journal

    @property
    def keys(self) -> list[Key]:
        """What a replay gives of all that was appended."""
        return [written.key for written in self.book]

    def frame(
        self,
        partition: int = 0,
        *,
        epoch: int = 1,
        committed: int = 0,
        body: bytes = b"body",
        index: int = 0,
        record: Any = None,
    ) -> bytes:
        """The partition's next frame, or the one that supersedes `index`; the chain goes on behind it. `record`: instead of a
        body."""
        chain = self.chains.setdefault(partition, [])
        if index:
            del chain[index - 1 :]
        data, crc = encode_frame(
            log_id=LOG_ID, partition=partition, epoch=epoch, index=len(chain) + 1, prev_crc=chain[-1] if chain else 0, count=1,
            committed_upto=committed, payload=msgpack.packb([record or body]),
        )  # fmt: skip
        chain.append(crc)
        self.frames[partition, len(chain), crc] = data
        return data

    def join(self, partition: int, epoch: int, number: int, first: int, *kept: tuple[int, int]) -> JoinRecord:
        """A join at this frame of the partition's log."""
        prev_crc = self.chains[partition][first - 2]
        return JoinRecord(partition, epoch, f"writer-{epoch}", "127.0.0.1:9", number, first, prev_crc, kept)

    def append(self, *entries: Appended) -> list[Position]:
        """Append, and write it in the book once it is durable."""
        positions = self.opened.append(entries)
        for entry, position in zip(entries, positions, strict=True):
            if isinstance(entry, FenceRecord | JoinRecord):
                self.book.append(Written(key_of(entry), position))
                continue
            frame = bytes(entry.frame if isinstance(entry, FillRecord) else entry)
            header = decode_frame(frame, len(frame))
            found = FrameFilled if isinstance(entry, FillRecord) else FrameFound
            self.book.append(Written(key_of(found(header, position, payload_of(frame, header))), position))
        return positions

    def ask(self, event: Event) -> None:
        """Let the open store decide on a request, and write what it decides."""
        writes = [effect for effect in self.held.state.handle(event) if not isinstance(effect, Tell)]
        records = [write.frame if isinstance(write, WriteFrame) else record_of(write) for write in writes]
        self.held.stored(writes, self.opened.append(records) if records else [])

    def fill_small(self) -> None:
        """All that may lie in a log: two partitions, fences, a superseded tail, a shared write."""
        self.append(fence(0, 1), fence(1, 1))
        self.append(self.frame(0, body=b"one"))
        self.append(self.frame(0, committed=1, body=b"two" * 5), self.frame(1, body=b"eins" * 2))
        self.append(self.frame(0, committed=2, body=b"superseded"), self.frame(1, committed=1, body=b"zwei"))
        self.append(self.frame(0, committed=2, body=b"superseded too"))
        self.append(fence(0, 2))
        self.append(self.frame(0, epoch=2, index=3, committed=2, body=b"three"))
        self.append(self.frame(0, epoch=2, committed=3, body=b"four!!!!"), self.frame(1, committed=2, body=b""))
        self.append(self.frame(0, epoch=2, committed=4, body=b"five" * 9))

    def fill_joined(self) -> None:
        """The log of a store that was taken in late, twice: joins, and older frames that were filled in."""
        self.append(fence(0, 1), fence(1, 1), *(self.frame(0, committed=k - 1, body=bytes([k])) for k in (1, 2, 3)))
        self.append(self.frame(0, committed=2, body=b"junk"), self.frame(1, body=b"eins"))
        missed = [self.frame(0, epoch=2, index=4, committed=3, body=b"four"), self.frame(0, epoch=2, body=b"five")]
        self.append(self.join(0, 2, 1, 6, (1, 3)))
        self.append(self.frame(0, epoch=2, committed=5, body=b"six"), FillRecord(0, missed[1]))
        self.append(self.frame(1, committed=1, body=b"zwei"), FillRecord(0, missed[0]))
        self.append(self.frame(0, epoch=2, committed=5, body=b"seven"), fence(0, 3))
        self.append(self.frame(0, epoch=3, index=7, committed=6, body=b"seven, of epoch 3"))
        missed = [self.frame(0, epoch=3, committed=7) for _ in range(3)]
        self.append(self.join(0, 4, 3, 11, (1, 6)), self.frame(0, epoch=4, committed=10, body=b"eleven"))
        self.append(FillRecord(0, missed[2]), self.frame(0, epoch=4, committed=11, body=b"twelve"))
        self.append(self.frame(0, epoch=4, committed=11), self.frame(1, committed=2, body=b"drei" * 5))

    def fill_mended(self) -> None:
        """The log of a store that had lost something, was taken in again, and given what it lacked."""
        self.fill_small()
        files = self.whole()
        self.open_damaged(with_bytes(files, self.book[8].position.offset + 20, b"?", self.book[8].position.segment))
        self.refill()
        self.append(self.frame(0, epoch=3, committed=5, body=b"and on"))

    def fill_compacted(self) -> None:
        """A log of which all closed segments were compacted: the session "s" is gone."""
        self.append(fence(0, 1))
        for k in range(12):
            run = (RUN, "st"[k % 2], ANN, k // 2 + 1, k // 2 + 1, 5, [1], [bytes([k]) * 200])
            self.append(self.frame(committed=k, record=run))
        self.open()
        for number in self.opened.closed_segments():
            self.compact(number, without_s)
        self.book.clear()  # they lie elsewhere now

    # ------------------------------------------------------------------ its bytes

    def restore(self, files: Files) -> None:
        """Make the place hold exactly this."""
        self.close()
        self.place.restore(files)

    def overwrite(self, segment: int, offset: int, data: bytes) -> None:
        """Damage the log where it lies, also while it is open."""
        self.place.restore(with_bytes(self.place.snapshot(), offset, data, segment))

    @property
    def segments(self) -> int:
        """How many there are."""
        return sum(map(bool, map(number_of, self.place.snapshot())))

    def each(self, offsets: range) -> range:
        """All of the offsets, or some of them where opening a log takes longer."""
        return offsets[:: self.place.step * (7 if self.file_bytes < 8192 else 1)]

    @property
    def extents(self) -> list[tuple[int, int, int]]:
        """Each line's segment, first byte, and the first one behind it. A filled frame lies inside its record."""
        return [(segment, offset - 64 * (key[0] == "filled"), offset + size) for key, (segment, offset, size) in self.book]

    # ------------------------------------------------------------------ the judge

    def whole(self) -> Files:
        """The bytes of the log as it is now. What `open_damaged` finds is held against it from now on."""
        self.close()
        self.files, self.incarnation = self.place.snapshot(), 0
        self.truth = seen_in(self.files)
        self.open()
        self.incarnation = self.opened.incarnation
        return self.files

    def open_damaged(self, files: Files, *, strays: bool = False) -> list[Key]:
        """Open the log with these bytes. Fails unless it is a correct log with holes, says so, and stays so.

        `strays`: whole records lie where they do not belong. Then an intact frame may be left out, too.
        """
        self.restore(files)
        seen = seen_in(self.place.snapshot())
        replayed = self.open()
        holdings = self.holdings()
        assert holdings == {partition: _as_seen(holding) for partition, holding in seen.partitions.items()}
        is_clean = not seen.torn and {*seen.damage} <= {*self.truth.damage}
        truth = seen if is_clean and self._lacks_last_write(files) else self.truth
        for partition, whole in truth.partitions.items():
            self._judge(partition, whole, {} if strays else files)
        was = {partition: _as_seen(holding) for partition, holding in self.truth.partitions.items()}
        assert self.opened.damage or truth is seen or holdings == was, "it says what cannot be read"
        incarnation, on_disk = self.opened.incarnation, self.place.snapshot()
        assert self.open() == replayed, "the next opening finds the same"
        assert (self.opened.incarnation, self.holdings()) == (incarnation, holdings)
        assert self.place.snapshot() == on_disk, "and changes nothing"
        return replayed

    def _judge(self, partition: int, whole: Holding, files: Files) -> None:
        """Judge what is held of a partition by what was there."""
        now = self.held.state.partition(partition)
        for index in range(1, now.last_index + 1):
            crc = now.crc_at(index)
            if crc is None:
                continue
            assert (partition, index, crc) in self.frames, f"frame {index} was never stored"
            if now.base <= index <= now.committed_upto:
                committed = whole.held(index)
                assert committed is not None
                assert committed.crc == crc, f"frame {index} was superseded"
            if index not in now.bad:
                assert self.read(partition, index) == crc
        intact = {index: frame.crc for index, frame in _frames(whole) if self._is_intact(frame.extent, files)}
        known = max((frame.committed_upto for frame in whole.chain if self._is_intact(frame.extent, files)), default=0)
        for index, crc in intact.items():
            assert index > known or now.crc_at(index) == crc, f"frame {index} is intact and committed, and is gone"
        assert not now.certain or self.opened.incarnation == self.incarnation
        if now.certain:
            end = (now.last_index, now.last_crc, now.fence.epoch)
            assert end == (whole.last, whole.crc_before(whole.last + 1), whole.fence), "it knows how far it was, or says so"

    def read(self, partition: int, index: int) -> int:
        """The CRC of the frame that can be read there."""
        position = self.held.places[partition].at(index)
        assert position is not None
        return header_of(self.opened.read(position), position.size).header_crc

    def holdings(self) -> dict[int, Any]:
        """What is held of each partition, in the checker's words."""
        held = {}
        for partition, state in self.held.state.partitions.items():
            chain = state.chain
            older = {piece.first + k: crc for piece in state.older for k, crc in enumerate(piece.crcs.plain())}
            frames = (chain.first, chain.prev_crc, list(chain.crcs.plain()), older, state.bad)
            held[partition] = (*frames, state.committed_upto, state.fence.epoch)
        return held

    def _is_intact(self, extent: tuple[int, int, int], files: Files) -> bool:
        segment, start, end = extent
        name = segment_name(segment)
        return files.get(name, b"")[start:end] == self.files[name][start:end]

    def _lacks_last_write(self, files: Files) -> bool:
        """Whether the last segment ends earlier, at zeros, and nothing else is different."""
        last = segment_name(self.segments)
        both = zip(files[last], self.files[last], strict=False)
        kept = next((at for at, (byte, was) in enumerate(both) if byte != was), len(files[last]))
        return {**files, last: b""} == {**self.files, last: b""} and not files[last][kept:].strip(b"\0")

    def refill(self) -> None:
        """Do what a writer does with the damaged store: take it in again if it cannot tell, and give it all that it lacks."""
        for partition, whole in self.truth.partitions.items():
            state = self.held.state.partition(partition)
            who = partition, whole.fence + 1, f"writer-{whole.fence + 1}"
            first, end = whole.committed_upto + 1, whole.last + 1
            asked = 1, first, whole.crc_before(first), []
            there = 0 if state.certain else first - 1
            self.ask(FenceAsked(None, 1, *who, "") if state.certain else JoinAsked(None, 1, *who, "", *asked))
            known = (index for index in range(whole.base, end) if state.crc_at(index) == whole.crc_before(index + 1))
            behind = range(max(there, *known, 0) + 1, end)
            self.ask(AppendAsked(None, *who, [self.frames[partition, i, whole.crc_before(i + 1)] for i in behind]))
            while (lacks := state.lacks) is not None:
                self.ask(FillAsked(None, 1, *who, [self.frames[partition, *lacks]]))
                assert state.lacks != lacks, "it takes what it lacks"
            assert (state.base, state.last_index, state.last_crc) == (1, whole.last, whole.crc_before(whole.last + 1))
            assert state.certain

    def compact_damaged(self) -> None:
        """Do what a store does that has everything again, and find it whole at the next opening."""
        held, incarnation = self.holdings(), self.opened.incarnation
        self.chains.pop(9, None)
        self.opened.append([self.frame(9, body=bytes(self.file_bytes))])  # the last segment is closed by it
        for number in {damage.segment for damage in self.opened.damage}.intersection(self.opened.closed_segments()):
            self.compact(number)
        self.open()
        assert (self.opened.damage, self.opened.incarnation) == ([], incarnation)
        now = self.holdings()
        assert now.pop(9)
        assert now == held
        for partition, places in self.held.places.items():
            for index in range(1, places.last_index + 1):
                assert self.read(partition, index) == self.held.crc_at(partition, index)

    def compact(self, number: int, left_of: LeftOf = lambda *found: found[3]) -> Compaction:
        """Compact a closed segment. The log must be opened again to know where its frames lie then."""
        compaction = self.opened.compaction(number, left_of, self._is_held)
        deque(compaction.write())
        compaction.take_place()
        return compaction

    def _is_held(self, partition: int, index: int, place: Position) -> bool:
        return partition in self.held.places and self.held.places[partition].at(index) == place


def _frames(holding: Holding) -> list[tuple[int, Any]]:
    return [*holding.older.items(), *enumerate(holding.chain, holding.base)]


def _as_seen(holding: Holding) -> Any:
    older = {index: frame.crc for index, frame in holding.older.items()}
    bad = {index for index, frame in _frames(holding) if frame.unread}
    chain = holding.base, holding.base_prev, [frame.crc for frame in holding.chain], older, bad
    return (*chain, holding.committed_upto, holding.fence)
