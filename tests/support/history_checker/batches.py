"""Decodes batches from the format description alone. Their headers are left out.

BATCH [19, sessions, senders, origins, ns, seqs, stored times, send times, bodies, keys, headers] has a list or one item for
each column. One item in place of `ns` or `seqs` is the first of consecutive numbers. BLOCK [21, …, send times, sizes, bodies,
keys, sizes, headers] joins the bodies, and the names of a column with a NUL between each two, unless they are a list.
THINNED [20, batch, counts, keyed] gives each run of its batch a count, which is 0 unless the run is trimmed.
"""

from collections.abc import Iterator
from itertools import accumulate
from typing import Any


def records_in(records: list[Any]) -> Iterator[list[Any]]:
    """Yield a frame's records, with runs in place of its batches."""
    for record in records:
        if type(record) is not list:  # A journal takes any payload.
            yield record
        elif record[0] == 20:
            _, batch, counts, keyed = record
            runs, keys = zip(_runs_of(batch), counts, strict=True), iter(keyed)
            yield from ([7, *run[1:6], count, next(keys)] if count else run for run, count in runs)
        elif record[0] == 21:
            yield from _runs_of(_batch_of(record))
        else:
            yield from _runs_of(record) if record[0] == 19 else [record]


def count_of(records: list[Any]) -> int:
    """Return the count in a frame's header: its messages and its other records."""
    runs = [one if type(one) is list else [0] for one in records_in(records)]
    return sum(len(one[7]) if one[0] in (1, 6) else one[6] if one[0] == 7 else 1 for one in runs) % 2**32


def _batch_of(block: list[Any]) -> list[Any]:
    sizes, joined, keys = block[8:11]
    names = [one if type(one) is list else one.split("\0") for one in block[1:4]]
    bodies = [joined[end - size : end] for end, size in zip(accumulate(sizes), sizes, strict=True)]
    return [19, *(one[0] if len(one) == 1 else one for one in names), *block[4:8], bodies, keys, None]


def _runs_of(batch: list[Any]) -> list[list[Any]]:
    _, *columns, bodies, keys, _ = batch
    runs: list[list[Any]] = []
    for row, body in enumerate(bodies):
        fields = [one[row] if type(one) is list else one + row if at in (3, 4) else one for at, one in enumerate(columns)]
        session, sender, origin, n, seq, stored_us, sent_us = fields
        size = len(runs[-1][7]) if runs else 0
        if not runs or runs[-1][1:6] != [session, sender + origin, n - size, seq - size, stored_us]:
            runs.append([6, session, sender + origin, n, seq, stored_us, [], [], []])
        for column, item in zip(runs[-1][6:], (sent_us, body, keys and keys[row]), strict=True):
            column.append(item)
    return [run if any(run[8]) else [1, *run[1:8]] for run in runs]
