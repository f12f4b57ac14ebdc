"""A store without networking, for trim tests: its journal, frame locations, indexes and compactor.

This module connects those parts as a StoreActor does, and creates trims as a SessionActor does. It uses a real journal with
small files in a temporary directory.
"""

from collections.abc import Callable
from pathlib import Path
from typing import Any

from trilogue import wire
from trilogue.actors.index.entries import RecordLocation
from trilogue.actors.index.manager import IndexManager
from trilogue.actors.journal.identity import open_identity
from trilogue.actors.journal.journal import Journal
from trilogue.actors.journal.media.files import FilesMedium
from trilogue.actors.journal.medium import Medium
from trilogue.actors.protocol.format.compacted_frame import find_record, header_of
from trilogue.actors.protocol.format.frames import encode_frame
from trilogue.actors.protocol.format.records import RUN, Run, TrimmedRun, pack_records
from trilogue.actors.protocol.limits import KIB, Limits, tuned
from trilogue.actors.store.compactor import Compactor
from trilogue.actors.store.contents import StoreContents
from trilogue.actors.store.frame_positions import FramePositions
from trilogue.actors.store.write_queue import record_of

LOG_ID, EPOCH = 7, 1
FILLER = 2, "w"
"""The epoch and name of the writer that backfills missing frames."""
ANN = "ann/" + "0" * 32
SMALL = tuned(
    body_bytes_max=4 * KIB, submit_bytes_max=8 * KIB, frame_bytes_target=4 * KIB, frame_bytes_max=96 * KIB,
    journal_file_bytes=160 * KIB, history_bytes_max=8 * KIB, page_bytes_max=4 * KIB, credit_bytes_max=8 * KIB,
)  # fmt: skip
BODY = bytes(1000)
FOR_EVER = float("inf")


class Store:
    """A store without networking. Appended frames are committed immediately."""

    def __init__(
        self, directory: Path, *, summaries: bool = True, medium: Callable[[], Medium] | None = None, limits: Limits = SMALL
    ) -> None:
        """`medium` connects to the storage backend. By default the log is in files."""
        self.directory, self.limits = directory, limits
        directory.mkdir(exist_ok=True)
        self._medium = medium or (lambda: FilesMedium(directory, limits.journal_file_bytes))
        self.held = StoreContents(LOG_ID, limits)
        self.medium = self._medium()
        identity = open_identity(self.medium, cluster="c", log_id=LOG_ID, fresh_store="a" * 32)
        self.journal = Journal.open(self.medium, identity, self.held.replay, summaries=summaries)
        if not self.held.places:
            self.held.places[0] = FramePositions()
        mark = f"{identity.store} {identity.log_id}"
        self.indexes = IndexManager(directory, mark, self.held.crc_at, limits)
        self.indexes.read_record = lambda _, session, place: self.read(session, place)
        self.compactor = Compactor(self.journal, self.held, self.indexes, limits, lambda number: None, self.found_bad)
        self.catch_up()

    @property
    def places(self) -> FramePositions:
        return self.held.places[0]

    def append(self, *records: Any) -> int:
        """Append a frame with these records and return its index."""
        state = self.held.state.partition(0)
        frame, _ = encode_frame(
            log_id=LOG_ID, partition=0, epoch=EPOCH, index=state.last_index + 1, prev_crc=state.last_crc, count=len(records),
            committed_upto=state.last_index, payload=pack_records(list(records)),
        )  # fmt: skip
        header = header_of(frame, self.limits.frame_bytes_max)
        state.take(header)
        [position] = self.journal.append([frame])
        self.places.take(header.index, position)
        return header.index

    def found_bad(self, partition: int, index: int, problem: str) -> None:
        """Mark a frame as unreadable."""
        position = self.held.places[partition].at(index)
        if self.held.found_bad(partition, index) and position is not None:
            self.compactor.damaged.add(position.segment)

    def fill(self, *frames: bytes) -> list[int]:
        """Backfill frames as a writer would. Return the next missing frame as [base, index, CRC]."""
        for event in (wire.Fence(0, *FILLER, ""), wire.Fill(0, *FILLER, list(frames))):
            *writes, tell = self.held.state.handle(event)
            self.held.stored(writes, self.journal.append([record_of(write) for write in writes]))
        lacks: list[int] = tell.message.value
        return lacks

    def catch_up(self) -> None:
        if self.held.is_whole(0):
            self.indexes.advance(0, self.places.last_index, self.frame, FOR_EVER)

    def frame(self, index: int) -> bytes:
        position = self.places.at(index)
        assert position is not None
        return self.journal.read(position)

    def read(self, session: str, place: RecordLocation) -> bytes:
        record = find_record(self.frame(place.frame_index), session, place.sender_id, place.first_n)
        assert record is not None
        return record

    def thin(self) -> None:
        """Run all compaction that is due."""
        self.catch_up()
        while self.compactor.work(FOR_EVER):
            pass

    def runs(self, session: str, after: int) -> list[Run] | int:
        return self.indexes.of(0).runs(session, after, 10_000, 1 << 30, self.read)

    def originals(self, session: str, first_n: int, last_n: int) -> dict[int, int]:
        """Return the mapping from n to seq that a retry would receive."""
        found: dict[int, int] = {}
        for record in self.indexes.of(0).recall(session, ANN, first_n, last_n, self.read):
            count = len(record.bodies) if isinstance(record, Run) else record.messages if isinstance(record, TrimmedRun) else 0
            first = record.first_n if isinstance(record, Run | TrimmedRun) else 0
            seq = record.first_seq if isinstance(record, Run | TrimmedRun) else 0
            found |= {first + k: seq + k for k in range(count)}
        return found

    def disk_bytes(self) -> int:
        return sum(path.stat().st_size for path in self.directory.glob("journal-*.trl"))

    def write_index(self) -> None:
        """Flush the in-memory index to a new segment of the on-disk index."""
        while self.indexes._write_a_little(FOR_EVER) and self.indexes._flush is not None:
            pass

    def close(self) -> None:
        self.journal.close()
        self.indexes.close()

    def reopen(self, *, summaries: bool = True) -> Store:
        self.close()
        return Store(self.directory, summaries=summaries, medium=self._medium)


def run(session: str, n: int, count: int = 4, at_us: int = 5) -> tuple[Any, ...]:
    return (RUN, session, ANN, n, n, at_us, [1] * count, [BODY] * count)


def filled(directory: Path, frames: int = 200) -> Store:
    """Return a store with about 800 KiB in several files: two alternating sessions, four messages per frame."""
    store = Store(directory)
    for k in range(frames):
        store.append(run("st"[k % 2], k // 2 * 4 + 1))
    store.catch_up()
    return store


def seqs(runs: list[Run] | int) -> list[int]:
    assert isinstance(runs, list)
    return [one.first_seq + k for one in runs for k in range(len(one.bodies))]
