"""`trilogue rescue --accept-loss` on a stopped system: replace lost frames with placeholders.

This applies to a frame that no store has, and whose contents no store's index lists.

A running system waits for such a frame, because it cannot know which seqs and sender numbers the frame used. This module keeps
the later frames, and infers those numbers from the gaps in them. If a session's last messages were lost, there is no gap, so
their seqs are used again. That is the loss that the operator accepts.
"""

from collections.abc import Iterable
from contextlib import ExitStack
from itertools import pairwise
from pathlib import Path
from typing import Any, Final

from trilogue.actors.journal.control_records import FillRecord
from trilogue.actors.journal.identity import read_identity
from trilogue.actors.journal.journal import Journal
from trilogue.actors.protocol.format import records as record_format
from trilogue.actors.protocol.format.compacted_frame import header_of, lost_frame, payload_of_records
from trilogue.actors.protocol.format.folds import FoldedNumbers, Link, clipped
from trilogue.actors.protocol.format.frames import VERSION, Header
from trilogue.actors.protocol.ids import EPOCH_NUMBERS, follows, is_streamed
from trilogue.actors.protocol.messages import Edit
from trilogue.cluster.files import ClusterRecord, store_names
from trilogue.cluster.verify.stopped_system import ScannedStore, chain_of, copies_of, scan_store

UNKNOWN_SENDER: Final = "lost/" + "0" * 32


def replace_lost_frames(data: Path, record: ClusterRecord) -> None:
    """Write a placeholder for each lost frame to one file-backed store. The system must be stopped.

    The other stores get the placeholders by backfill at startup.

    A frame whose header is lost on all stores is left as it is. Raises `DataError` if a store cannot be read.
    """
    with ExitStack() as opened:
        stores = [store for name in store_names(record) if (store := scan_store(data, record, name, opened)) is not None]
        writable = [store for store in stores if not record.server_of(store.name)]
        fills: dict[str, list[FillRecord]] = {}
        for partition in record.layouts.serving.logs if stores else ():
            for frame in _placeholders(partition, stores):
                header = header_of(frame, len(frame))
                holders = (store for store in writable if store.held.crc_at(partition, header.index) == header.header_crc)
                if (holder := next(holders, None)) is not None:
                    fills.setdefault(holder.name, []).append(FillRecord(partition, frame))
        for store in (store for store in writable if store.name in fills):
            identity = read_identity(store.medium, cluster=record.cluster, log_id=record.log_id)
            assert identity is not None
            journal = Journal.open(store.medium, identity, lambda _: None)
            opened.callback(journal.close)
            for fill in fills[store.name]:
                journal.append([fill])


def _placeholders(partition: int, stores: list[ScannedStore]) -> list[bytes]:
    chain = chain_of(partition, stores)
    crcs = {index: crc for index, crc in chain if crc is not None}
    if len(crcs) != len(chain):
        return []

    def read(index: int) -> bytes | None:
        return next(copies_of(partition, index, crcs[index], stores), None)

    gaps = _Gaps()
    for frame in filter(None, map(read, crcs)):
        gaps.begin_after_folds(record_format.unpack_records(payload_of_records(frame)))
    missing = _missing_records(((index, read(index)) for index in crcs), gaps)
    made: dict[int, bytes] = {}
    above: Header | None = None  # Each placeholder takes its epoch from the next frame.
    for (index, crc), (previous, previous_crc) in pairwise([*reversed(crcs.items()), (0, 0)]):
        if index not in missing:
            above = header_of(frame, len(frame)) if (frame := read(index) or b"") and previous in missing else None
        elif above is not None:
            made[index] = lost_frame(above._replace(version=VERSION, index=index + 1), crc, previous_crc, missing[index])
            if previous + 1 < index:
                made[index] = clipped(made[index], Link(previous + 1, index, previous_crc, crc))
    return [*made.values()]


def _missing_records(frames: Iterable[tuple[int, bytes | None]], gaps: _Gaps) -> dict[int, list[list[Any]]]:
    """Return, by frame index, placeholder records for the numbers that each lost frame (None in `frames`) has used."""
    missing: dict[int, list[list[Any]]] = {}
    latest = list[list[Any]]()
    for index, frame in frames:
        if frame is None:
            latest = missing[index] = []
        else:
            for record in record_format.unpack_records(payload_of_records(frame)):
                latest += gaps.before(record)
    return missing


class _Gaps:
    """Tracks each session's seqs and each sender's numbers through a partition's log, to find gaps."""

    def __init__(self) -> None:
        self._last_seq: dict[str, int] = {}
        self._last_n: dict[tuple[str, str], int] = {}

    def begin_after_folds(self, records: Iterable[record_format.Record]) -> None:
        """Note the numbers that folds restate. Their records are not lost, even if they are missing."""
        for fold in records:
            if isinstance(fold, record_format.Fold):
                self._last_seq[fold.session] = fold.before - 1
                self._last_n.update(((fold.session, one.sender_id), one.last_n) for one in FoldedNumbers.of(fold).senders)

    def before(self, record: record_format.Record) -> list[list[Any]]:
        """Consume the next record, and return placeholder records for the seqs and sender numbers missing before it."""
        if isinstance(record, record_format.Run | record_format.TrimmedRun):
            count = len(record.bodies) if isinstance(record, record_format.Run) else record.messages
            missing = self._seqs(record.session, record.first_seq - 1)
            self._last_seq[record.session] = max(record.first_seq + count - 1, self._last_seq.get(record.session, 0))
            return missing + self._numbers(record.session, record.sender_id, record.first_n, count)
        missing = self._seqs(record.session, record.before - 1) if isinstance(record, record_format.TrimRecord) else []
        if isinstance(record, record_format.Alias | Edit):
            missing += self._seqs(record.session, record.seq)
        if isinstance(record, record_format.Alias | record_format.Skip):
            missing += self._numbers(record.session, record.sender_id, record.n, 1)
        return missing

    def _seqs(self, session: str, upto: int) -> list[list[Any]]:
        last = self._last_seq.get(session, 0)
        if upto <= last:
            return []
        n = self._last_n.get((session, UNKNOWN_SENDER), 0)
        self._last_seq[session], self._last_n[session, UNKNOWN_SENDER] = upto, n + upto - last
        return [[record_format.GONE, session, UNKNOWN_SENDER, n + 1, last + 1, 0, upto - last, []]]

    def _numbers(self, session: str, sender_id: str, first_n: int, count: int) -> list[list[Any]]:
        if is_streamed(sender_id):  # Its numbers have gaps anyway.
            return []
        last = self._last_n.get((session, sender_id), 0)
        self._last_n[session, sender_id] = max(last, first_n + count - 1)
        epoch_start = first_n - (first_n - 1) % EPOCH_NUMBERS
        start = epoch_start if follows(sender_id, last, epoch_start) else last + 1
        return [[record_format.SKIP, session, sender_id, n, 0] for n in range(start, first_n)]
