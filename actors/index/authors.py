"""Finds one sender's messages in a session, including trimmed ones, whose bodies may still be in files and exports."""

from collections.abc import Iterator
from typing import Any

from trilogue.actors.index.entries import ReadRecord
from trilogue.actors.index.partition import MayContinue, PartitionIndex
from trilogue.actors.index.session_folds import read_fold
from trilogue.actors.protocol.format.folds import FoldedNumbers
from trilogue.actors.protocol.ids import sender_of


def sent_by(
    index: PartitionIndex, session: str, sender: str, after: int, may_continue: MayContinue, read: ReadRecord
) -> list[Any]:
    """Build the SENT_BY response: the sender's next seqs that are neither erased nor deleted, and the next `after` or None."""
    after = max(after, index.deleted_upto(session))
    own: list[int] = []
    most = index.limits.sent_by_messages_max
    is_cut = False
    for sender_id, seqs in _runs_from(index, session, after + 1, read):
        if seqs.stop <= after + 1:
            continue
        if sender_of(sender_id) == sender:
            seqs = range(max(seqs.start, after + 1), seqs.stop)[: most - len(own)]
            own += seqs
        after = seqs[-1]
        if is_cut := len(own) == most or not may_continue(0):
            break
    left = [seq for seq in own if (edit := index.edit_in_force(session, seq)) is None or not edit.erases]
    return [left, after if is_cut else None]


def _runs_from(index: PartitionIndex, session: str, seq: int, read: ReadRecord) -> Iterator[tuple[str, range]]:
    """Yield the sender id and the seqs of each run, from that with `seq` or an earlier one."""
    folds = []
    entry = index.folds.newest(session)
    while entry is not None and entry.before > seq:
        folds.append(entry)
        entry = index.folds.newest(session, (entry.after_frame, 0))
    for entry in reversed(folds):
        fold = read_fold(session, entry, read)
        yield from FoldedNumbers.of(fold).runs(fold)
        seq = fold.before
    for location in index.locations_from(session, seq):
        yield location.sender_id, range(location.first_seq, location.first_seq + location.messages)
