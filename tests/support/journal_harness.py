"""A store's log with a ledger of everything appended to it, and a checker for recovery from damage.

The checker shares no code with the recovery scan. It relies on the ledger and on the history checker's own parser.
"""

from collections import deque
from typing import Any, NamedTuple

import msgpack

from history_checker import Holding
from history_checker import StoreContents as Seen
from history_checker.journals import read_segments
from journal_backends import CLUSTER, Files, Place, number_of, segment_name
from trilogue import wire
from trilogue.actors.journal.compaction import Compaction, LeftOf
from trilogue.actors.journal.control_records import (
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
    Position,
)
from trilogue.actors.journal.identity import open_identity
from trilogue.actors.journal.journal import Journal
from trilogue.actors.journal.medium import Medium
from trilogue.actors.protocol.format.compacted_frame import compact_frame, header_of
from trilogue.actors.protocol.format.frames import decode_frame, encode_frame, payload_of
from trilogue.actors.protocol.format.records import RUN
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.actors.protocol.storage.store_state import Event, RespondEffect, WriteFrame
from trilogue.actors.store.contents import StoreContents
from trilogue.actors.store.write_queue import record_of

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
    """One ledger entry."""

    key: Key
    position: Position


def key_of(entry: Entry) -> Key:
    """Return the contents of a replayed entry without its location."""
    if isinstance(entry, FramesFilled):
        return ("fills", *key_of(entry.frames)[1:])
    if isinstance(entry, FramesFound):
        return ("frames", entry.partition, entry.first, len(entry.crcs))
    if isinstance(entry, FrameFound | FrameFilled | FrameUnreadable):
        payload = bytes(entry.payload) if not isinstance(entry, FrameUnreadable) else b""
        return (KINDS[type(entry)], entry.header.partition, entry.header.index, entry.header.epoch, payload)
    return (KINDS[type(entry)], *entry)


def fence(partition: int, epoch: int) -> FenceRecord:
    """Return a fence record for the writer of `epoch`."""
    return FenceRecord(partition, epoch, f"writer-{epoch}", "127.0.0.1:9")


def without_s(partition: int, index: int, place: Position, frame: bytes) -> bytes:
    """Return the frame compacted as if the session "s" had been trimmed."""
    return compact_frame(frame, lambda item: item[1] == "s", 0)


def with_bytes(files: Files, at: int, data: bytes, segment: int = 1) -> Files:
    """Return a copy of `files` with `data` written at offset `at` of a segment."""
    old = files[segment_name(segment)]
    return {**files, segment_name(segment): old[:at] + data + old[at + len(data) :]}


def seen_in(files: Files) -> Seen:
    """Parse a log with the history checker's independent parser."""
    seen = Seen("", identity=(STORE, 0))
    read_segments([(number, data) for name, data in sorted(files.items()) if (number := number_of(name))], LOG_ID, seen)
    return seen


class Store:
    """A log on a storage backend, with a ledger of everything appended to it."""

    def __init__(self, place: Place, file_bytes: int = 8192) -> None:
        self.place, self.directory, self.file_bytes = place, place.directory, file_bytes
        self.book: list[Written] = []
        self.chains: dict[int, list[int]] = {}  # partition -> CRCs of its whole log, including frames not stored here
        self.frames: dict[tuple[int, int, int], bytes] = {}  # (partition, index, CRC) -> every frame ever created
        self.journal: Journal | None = None
        self.medium: Medium | None = None
        self.held = StoreContents(LOG_ID, DEFAULT_LIMITS)
        self.places: list[Position] = []  # The positions of the replayed frames.
        self.files: Files = {}
        self.truth = Seen("")
        self.incarnation = 0

    # ------------------------------------------------------------------ the log

    def open(self, *, summaries: bool = False) -> list[Key]:
        """Open the log and return the replayed entries."""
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
        """Close the log."""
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
        """Return the entries that a replay should yield."""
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
        """Build the partition's next frame, or one that supersedes `index`. Later frames chain onto it.

        If `record` is given, it is used instead of a body.
        """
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
        """Return a join record that starts at frame `first` of the partition's log."""
        prev_crc = self.chains[partition][first - 2]
        return JoinRecord(partition, epoch, f"writer-{epoch}", "127.0.0.1:9", number, first, prev_crc, kept)

    def append(self, *entries: Appended) -> list[Position]:
        """Append entries, and record them in the ledger once they are durable."""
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
        """Pass a request to the open store's state machine, and write the resulting records."""
        writes = [effect for effect in self.held.state.handle(event) if not isinstance(effect, RespondEffect)]
        records = [write.frame if isinstance(write, WriteFrame) else record_of(write) for write in writes]
        self.held.stored(writes, self.opened.append(records) if records else [])

    def fill_small(self) -> None:
        """Write a varied log: two partitions, fences, a superseded tail and a write shared between partitions."""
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
        """Write the log of a store that joined late twice: join records and backfilled frames."""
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
        """Write the log of a store that lost data, rejoined and was backfilled."""
        self.fill_small()
        files = self.whole()
        self.open_damaged(with_bytes(files, self.book[8].position.offset + 20, b"?", self.book[8].position.segment))
        self.refill()
        self.append(self.frame(0, epoch=3, committed=5, body=b"and on"))

    def fill_compacted(self) -> None:
        """Write a log whose closed segments are all compacted, with the session "s" trimmed."""
        self.append(fence(0, 1))
        for k in range(12):
            run = (RUN, "st"[k % 2], ANN, k // 2 + 1, k // 2 + 1, 5, [1], [bytes([k]) * 200])
            self.append(self.frame(committed=k, record=run))
        self.open()
        for number in self.opened.closed_segments():
            self.compact(number, without_s)
        self.book.clear()  # Compaction moved the entries.

    # ------------------------------------------------------------------ raw bytes

    def restore(self, files: Files) -> None:
        """Replace the stored bytes with `files`."""
        self.close()
        self.place.restore(files)

    def overwrite(self, segment: int, offset: int, data: bytes) -> None:
        """Overwrite bytes of the log in place, even while it is open."""
        self.place.restore(with_bytes(self.place.snapshot(), offset, data, segment))

    @property
    def segments(self) -> int:
        """The number of segments."""
        return sum(map(bool, map(number_of, self.place.snapshot())))

    def each(self, offsets: range) -> range:
        """Return all the offsets, or a sample on backends where opening a log is slow."""
        return offsets[:: self.place.step * (7 if self.file_bytes < 8192 else 1)]

    @property
    def extents(self) -> list[tuple[int, int, int]]:
        """Return (segment, start, end) for each ledger entry. A backfilled frame is nested inside its record."""
        return [(segment, offset - 64 * (key[0] == "filled"), offset + size) for key, (segment, offset, size) in self.book]

    # ------------------------------------------------------------------ checking

    def whole(self) -> Files:
        """Return the log's current bytes, and make them the baseline for `open_damaged`."""
        self.close()
        self.files, self.incarnation = self.place.snapshot(), 0
        self.truth = seen_in(self.files)
        self.open()
        self.incarnation = self.opened.incarnation
        return self.files

    def open_damaged(self, files: Files, *, strays: bool = False) -> list[Key]:
        """Open the log with these bytes. Assert that it is correct apart from holes, reports them, and reopens identically.

        `strays` means that intact records are misplaced. In that case recovery may also drop an intact frame.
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
        assert self.opened.damage or truth is seen or holdings == was, "unreadable data must be reported"
        incarnation, on_disk = self.opened.incarnation, self.place.snapshot()
        assert self.open() == replayed, "reopening must replay the same entries"
        assert (self.opened.incarnation, self.holdings()) == (incarnation, holdings)
        assert self.place.snapshot() == on_disk, "reopening must not change the log"
        return replayed

    def _judge(self, partition: int, whole: Holding, files: Files) -> None:
        """Check the recovered frames of a partition against the undamaged baseline."""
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
            assert index > known or now.crc_at(index) == crc, f"frame {index} is intact and committed, but was dropped"
        assert not now.certain or self.opened.incarnation == self.incarnation
        if now.certain:
            end = (now.last_index, now.last_crc, now.fence.epoch)
            assert end == (whole.last, whole.crc_before(whole.last + 1), whole.fence), "a lost log end must be reported"

    def read(self, partition: int, index: int) -> int:
        """Read the frame at `index` and return its CRC."""
        position = self.held.places[partition].at(index)
        assert position is not None
        return header_of(self.opened.read(position), position.size).header_crc

    def holdings(self) -> dict[int, Any]:
        """Return the frames held for each partition, in the history checker's representation."""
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
        """Return whether the only difference is that the last segment ends earlier, followed by zeros."""
        last = segment_name(self.segments)
        both = zip(files[last], self.files[last], strict=False)
        kept = next((at for at, (byte, was) in enumerate(both) if byte != was), len(files[last]))
        return {**files, last: b""} == {**self.files, last: b""} and not files[last][kept:].strip(b"\0")

    def refill(self) -> None:
        """Repair the damaged store as a writer would: rejoin it if its state is uncertain, then backfill the missing frames."""
        for partition, whole in self.truth.partitions.items():
            state = self.held.state.partition(partition)
            who = partition, whole.fence + 1, f"writer-{whole.fence + 1}"
            first, end = whole.committed_upto + 1, whole.last + 1
            asked = 1, first, whole.crc_before(first), []
            there = 0 if state.certain else first - 1
            self.ask(wire.Fence(*who, "") if state.certain else wire.Join(*who, "", *asked))
            known = (index for index in range(whole.base, end) if state.crc_at(index) == whole.crc_before(index + 1))
            behind = range(max(there, *known, 0) + 1, end)
            self.ask(wire.Append(*who, [self.frames[partition, i, whole.crc_before(i + 1)] for i in behind]))
            while (lacks := state.lacks) is not None:
                self.ask(wire.Fill(*who, [self.frames[partition, *lacks]]))
                assert state.lacks != lacks, "the store must accept the missing frames"
            assert (state.base, state.last_index, state.last_crc) == (1, whole.last, whole.crc_before(whole.last + 1))
            assert state.certain

    def compact_damaged(self) -> None:
        """Compact the repaired store's damaged segments, and assert that it then reopens without damage."""
        held, incarnation = self.holdings(), self.opened.incarnation
        self.chains.pop(9, None)
        self.opened.append([self.frame(9, body=bytes(self.file_bytes))])  # This append closes the last segment.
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
        """Compact a closed segment. Reopen the log afterwards to get the frames' new positions."""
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
