"""Frames of numbered records, with a reference model in plain lists to compare an index with."""

import hashlib
from pathlib import Path
from typing import Any

from page_rows import messages_of
from trilogue.actors.index.entries import RecordLocation
from trilogue.actors.index.manager import IndexManager
from trilogue.actors.index.partition import PartitionIndex
from trilogue.actors.protocol.format.blocks import as_stored
from trilogue.actors.protocol.format.frames import decode_frame, encode_frame
from trilogue.actors.protocol.format.records import KEYED, RUN, SKIP, Run, Skip, pack_records
from trilogue.actors.protocol.limits import Limits, tuned
from trilogue.actors.protocol.messages import Message

SESSIONS, SENDERS = ("s", "t", "ü"), ("a/" + "0" * 32, "b/" + "1" * 32)
SMALL = tuned(index_recent_bytes_max=1 << 20, index_resting_bytes_max=1, index_merge_segments_max=2)
TINY = tuned(
    SMALL,
    index_step_entries_max=5,
    index_step_rows_max=3,
    index_step_bundles_max=2,
    index_insert_rows_max=2,
    index_bundle_bytes_max=350,
    index_searched_items_min=3,
)
"""With these, twenty messages reach the states that take millions in production."""
FOR_EVER = float("inf")
Step = tuple[int, int, int]
"""(session index, sender index, message count or 0 for a skip). An odd count ends the frame."""


class Log:
    """A list of frames and a model of their contents."""

    def __init__(self, steps: list[Step]) -> None:
        self.frames: list[bytes] = []
        self.messages: dict[str, list[Message]] = {name: [] for name in SESSIONS}
        self.numbers: dict[tuple[str, str], dict[int, tuple[int, bytes]]] = {}  # n -> (seq, body); (0, b"") for a skip
        self.keys: dict[str, dict[str, tuple[int, int, bytes]]] = {name: {} for name in SESSIONS}  # key -> (seq, time, digest)
        records: list[Any] = []
        for session_at, sender_at, count in steps:
            records.append(self._record(SESSIONS[session_at], SENDERS[sender_at], count))
            if count % 2:
                self.append(as_stored(records) if count < 5 else records)  # The latter is the form of earlier releases.
                records = []
        self.append(records)

    def _record(self, session: str, sender_id: str, count: int) -> Any:
        own = self.numbers.setdefault((session, sender_id), {})
        n = len(own) + 1
        if count == 0:
            own[n] = (0, b"")
            return Skip(SKIP, session, sender_id, n, 5)
        seq = len(self.messages[session]) + 1
        bodies = [b"%d" % (n + k) for k in range(count)]
        own |= {n + k: (seq + k, body) for k, body in enumerate(bodies)}
        record = Run(RUN, session, sender_id, n, seq, 5, [7] * count, bodies)
        self.messages[session] += messages_of(record)
        keys = [f"k{seq + k}" if (seq + k) % 3 == 0 else "often" if (seq + k) % 7 == 0 else None for k in range(count)]
        for k, key in enumerate(keys):
            if key is not None:
                digest = hashlib.blake2b(bodies[k], digest_size=16).digest()
                self.keys[session][key] = (seq + k, 5, digest)
        return (KEYED, *record[1:], keys) if any(keys) else record

    def append(self, records: list[Any]) -> None:
        """Append a frame with these records."""
        self.frames.append(
            encode_frame(
                log_id=1, partition=0, epoch=1, index=len(self.frames) + 1, prev_crc=0, count=len(records), committed_upto=0,
                payload=pack_records(records),
            )[0]
        )  # fmt: skip

    def last_n(self, session: str) -> dict[str, int]:
        """Return {sender_id: last n} for a session."""
        return {sender_id: len(own) for (name, sender_id), own in self.numbers.items() if name == session}

    def crc_at(self, partition: int, index: int) -> int | None:
        """The CRC of the frame at `index`."""
        if partition or not 0 < index <= len(self.frames):
            return None
        return decode_frame(self.frames[index - 1], 1 << 30).header_crc

    def keeper(self, directory: Path | None = None, mark: str = "mark", limits: Limits = TINY) -> IndexManager:
        """Return an `IndexManager` for a store that holds this log."""
        keeper = IndexManager(directory, mark, self.crc_at, limits)
        keeper.read_record = lambda _, session, place: self.read(session, place)
        return keeper

    def frame(self, index: int) -> bytes:
        """The frame at `index`."""
        return self.frames[index - 1]

    def read(self, _: str, place: RecordLocation) -> bytes:
        """The bytes of a record."""
        return self.frames[place.frame_index - 1][place.offset : place.offset + place.size]

    def index(self, keeper: IndexManager | None = None, upto: int | None = None) -> PartitionIndex:
        """Return the partition's index, built up to the frame `upto`."""
        keeper = keeper or self.keeper()
        keeper.advance(0, len(self.frames) if upto is None else upto, self.frame, FOR_EVER)
        return keeper.of(0)
