"""Stores messages as blocks (`wire.Block`) of about `BLOCK_BYTES`, each of which is one record of a frame. Pure.

An index entry points to a block and has its CRC, so one session's history reads and checks only the blocks that concern it.
A client sorts a batch by session unless nearly all differ, so that a session's messages share few blocks.
"""

from bisect import bisect_right
from collections.abc import Collection, Container, Iterable, Sequence
from itertools import accumulate, chain, compress, count, repeat
from operator import add
from typing import Any, Final

from trilogue.actors.protocol.format.records import (
    BODIES,
    FIRST_N,
    FIRST_SEQ,
    GONE,
    KEYED,
    KEYS,
    KIND,
    RUN,
    RUN_FIELDS,
    SENDER_ID,
    SENT_AT_US,
    SESSION,
    STORED_AT_US,
    THINNED,
    Run,
    headers_of,
    run_of,
    runs_of,
)
from trilogue.actors.protocol.ids import OUTBOX_ID_HEX_DIGITS
from trilogue.wire import BATCH, ROW_OVERHEAD_BYTES, Batch, Block, ReaderBatch, concatenated

BLOCK_BYTES: Final = 32 * 1024
"""Only a block of one row is larger, or of a run that was written as one, such as an atomic batch: that is never divided."""
_ORIGIN: Final = -OUTBOX_ID_HEX_DIGITS - 1

type Messages = Sequence[Batch | Sequence[Any]]
"""Messages in the order of a log: batches, and the runs of numbered writes, which may be KEYED."""


def blocks_of(batch: Batch) -> list[Block]:
    if (rows := len(batch.bodies)) == 1:
        return [Block.of(batch)]
    sizes = map(len, batch.bodies)
    if batch.headers:
        sizes = map(add, sizes, map(len, batch.headers))
    ends = [0, *accumulate(sizes)]
    blocks: list[Block] = []
    start = 0
    while start < rows:
        end_bytes = ends[start] + ROW_OVERHEAD_BYTES * start + BLOCK_BYTES
        stop = bisect_right(range(rows + 1), end_bytes, start + 2, key=lambda row: ends[row] + ROW_OVERHEAD_BYTES * row) - 1
        blocks.append(Block.of(batch.part(start, stop).shortest()))
        start = stop
    return blocks


def batch_of(runs: Sequence[Sequence[Any]]) -> Batch:
    """Return the messages of one or more runs, which may be KEYED, as a batch."""
    if len(runs) == 1:
        kind, session, sender_id, first_n, first_seq, stored_at_us, sent_at_us, bodies, *rest = runs[0]
        keys = rest.pop(0) if kind == KEYED else None
        times = sent_at_us[0] if sent_at_us.count(sent_at_us[0]) == len(sent_at_us) else [*sent_at_us]
        names = session, sender_id[:_ORIGIN], sender_id[_ORIGIN:]
        return Batch(*names, first_n, first_seq, stored_at_us, times, bodies, keys, *rest)
    _, sessions, sender_ids, first_ns, first_seqs, stored, sent, bodies, *_ = zip(*runs, strict=False)
    sizes = [*map(len, bodies)]
    are_single = sum(sizes) == len(runs)

    def repeated(column: Iterable[Any]) -> list[Any]:
        return [*column] if are_single else [*chain.from_iterable(map(repeat, column, sizes))]

    def counted(firsts: Sequence[int]) -> list[int]:
        return [*firsts] if are_single else [*chain.from_iterable(map(range, firsts, map(add, firsts, sizes)))]

    has_one_sender = sender_ids.count(sender_id := sender_ids[0]) == len(runs)
    batch = Batch(
        repeated(sessions),
        sender_id[:_ORIGIN] if has_one_sender else repeated([one[:_ORIGIN] for one in sender_ids]),
        sender_id[_ORIGIN:] if has_one_sender else repeated([one[_ORIGIN:] for one in sender_ids]),
        counted(first_ns),
        counted(first_seqs),
        repeated(stored),
        [*chain.from_iterable(sent)],
        [*chain.from_iterable(bodies)],
    )
    if max(map(len, runs)) > RUN_FIELDS:
        batch.keys = [key for run in runs for key in (run[KEYS] if run[KIND] == KEYED else [None] * len(run[BODIES]))]
        batch.headers = [packed for run in runs for packed in headers_of(run) or [b""] * len(run[BODIES])]
    return batch.shortest()


def reader_batch_of(runs: Sequence[Sequence[Any]]) -> ReaderBatch:
    """Like `batch_of`, for runs that may be edited."""
    if all(run[KIND] in (RUN, KEYED) for run in runs):
        return ReaderBatch.of(batch_of(runs))
    edits = [0 if run[KIND] in (RUN, KEYED) else run[KIND] for run in runs for _ in run[BODIES]]
    return ReaderBatch.of(batch_of(runs), edits)


def reader_runs_of(batch: ReaderBatch) -> list[Run]:
    """Return a batch's runs. An edited message is a run of its own, whose kind is that of its edit."""
    if not batch.edits:
        return [*map(run_of, runs_of(batch))]
    runs: list[Run] = []
    start = 0
    for row, kind in enumerate([*batch.listed(batch.edits), None]):
        if kind != 0:
            runs += map(run_of, runs_of(batch.part(start, row)) if start < row else ())
            runs += [run_of((kind, *run[SESSION:])) for run in runs_of(batch.part(row, row + 1))] if kind else ()
            start = row + 1
    return runs


def as_stored(records: Iterable[Any]) -> list[Any]:
    """Return the records of a frame, with blocks in place of batches and runs.

    `unpack_items` gives each run back as it is, because indexes and the positions of readers depend on where runs begin. So a
    run that continues the one before it begins a new block. A run that has lost some of its bodies stays a record of its own.
    """
    stored: list[Any] = []
    runs: list[Sequence[Any]] = []
    size = 0
    for record in records:
        kind = BATCH if type(record) is Batch else record[KIND]
        own_bytes = ROW_OVERHEAD_BYTES if kind == GONE else 0
        for body in record[BODIES] if kind in (RUN, KEYED) else ():
            if type(body) is str:
                own_bytes = 0
                break
            own_bytes += len(body) + ROW_OVERHEAD_BYTES
        if runs and (not own_bytes or size + own_bytes > BLOCK_BYTES or _continues(runs[-1], record)):
            stored.append(_block_of(runs))
            runs, size = [], 0
        if own_bytes:
            runs.append(record)
            size += own_bytes
        elif kind == BATCH:
            stored += blocks_of(record)
        else:
            stored.append(record)
    if runs:
        stored.append(_block_of(runs))
    return stored


def _block_of(runs: list[Sequence[Any]]) -> Any:
    """Return one record for these runs. A trimmed run becomes an empty row, because a GONE may be larger than it was."""
    if not (trimmed := [run for run in runs if run[KIND] == GONE]):
        return Block.of(batch_of(runs))
    if len(runs) == 1:
        return runs[0]
    times = {time_us for run in runs if run[KIND] != GONE for time_us in run[SENT_AT_US]}
    empty = [times.pop() if len(times) == 1 else 0], [b""]
    rows = [(RUN, *run[SESSION:SENT_AT_US], *empty) if run[KIND] == GONE else run for run in runs]
    return THINNED, batch_of(rows), [run[-2] if run[KIND] == GONE else 0 for run in runs], [run[-1] for run in trimmed]


def _continues(run: Sequence[Any], later: Sequence[Any]) -> bool:
    if later[SESSION] != run[SESSION] or (later[SENDER_ID], later[STORED_AT_US]) != (run[SENDER_ID], run[STORED_AT_US]):
        return False
    return bool(
        later[FIRST_N] - run[FIRST_N] == later[FIRST_SEQ] - run[FIRST_SEQ] == (1 if run[KIND] == GONE else len(run[BODIES]))
    )


def runs_in(messages: Messages, sessions: Collection[str] | None = None) -> list[Run]:
    """Return the runs that readers get, as plain tuples. If `sessions` is given, return only theirs."""
    runs: list[Any] = []
    for one in messages:
        if not isinstance(one, Batch):
            if sessions is None or one[SESSION] in sessions:
                runs.append(one if one[KIND] == RUN else (RUN, *one[SESSION:RUN_FIELDS], *one[KEYS + 1 :]))
        elif sessions is None or (isinstance(one.sessions, str) and one.sessions in sessions):
            runs += runs_of(one)
        elif isinstance(one.sessions, list) and (rows := [*compress(count(), map(sessions.__contains__, one.sessions))]):
            runs += runs_of(one if len(rows) == len(one) else one.take(rows))
    return runs


def batches_by_session(messages: Messages, sessions: Container[str]) -> list[ReaderBatch]:
    """Return one batch for each of these sessions that has any of the messages."""
    parts: dict[str, list[ReaderBatch]] = {}
    for one in messages:
        if not isinstance(one, Batch):
            if one[SESSION] in sessions:
                parts.setdefault(one[SESSION], []).append(ReaderBatch.of(batch_of([one])))
        elif isinstance(one.sessions, str):
            if one.sessions in sessions:
                parts.setdefault(one.sessions, []).append(ReaderBatch.of(one))
        else:
            rows: dict[str, list[int]] = {}
            for row in compress(count(), map(sessions.__contains__, one.sessions)):
                rows.setdefault(one.sessions[row], []).append(row)
            batch = ReaderBatch.of(one)
            for session, own in rows.items():
                parts.setdefault(session, []).append(batch.take(own))
    return [of_one_session(own) for own in parts.values()]


def of_one_session(parts: Sequence[ReaderBatch]) -> ReaderBatch:
    """Join batches with consecutive messages of one session."""
    batch = concatenated(parts)
    return batch if len(batch.bodies) == 1 or (type(batch.sessions) is str and len(parts) == 1) else batch.shortest()


def sessions_in(messages: Messages) -> set[str]:
    found = set[str]()
    for one in messages:
        if isinstance(sessions := one.sessions if isinstance(one, Batch) else one[SESSION], str):
            found.add(sessions)
        else:
            found.update(sessions)
    return found


def stored_time_of(one: Any) -> Any:
    """Return the time of a run, or of a batch that was numbered at once."""
    return one.stored_at_us if type(one) is Batch else one[STORED_AT_US]
