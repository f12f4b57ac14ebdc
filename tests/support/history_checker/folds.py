"""Decodes folds from the format description alone.

FOLD [17, session, after_frame, upto_frame, first_seq, before, packed, time] restates a session's deleted messages. Of those
with one `after_frame`, the last counts. `packed` is zlib-compressed msgpack: [[[sender_id, first_n, last_n] …], [place …],
[size …], [[piece, n] …]]. A positive size is a run, 0 a skip, and -k an alias of seq k. A fifth item has a step for each
piece: unless it is 0, the piece's n is the sum of its stream's steps so far. OMITTED [18, …] stands for removed records.
"""

import zlib
from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Any

import msgpack

FOLD, OMITTED = 17, 18


def restated_by(records: Iterable[list[Any]]) -> Iterator[list[Any]]:
    """Yield the records that a log's folds restate, in each session's order. Each message is a GONE record of its own."""
    newest = {(record[1], record[2]): record for record in records if record[0] == FOLD}
    for _, (_, session, _, _, seq, _, packed, _) in sorted(newest.items()):
        senders, places, sizes, jumps, *steps = msgpack.unpackb(zlib.decompress(packed))
        next_n, jumps = [first_n for _, first_n, _ in senders], dict(jumps)
        sums = Counter[str]()
        for piece, step in enumerate(*steps or [()]):
            if step:
                sums[stream := senders[places[piece]][0][-32:]] += step
                jumps[piece] = sums[stream]
        for piece, (place, size) in enumerate(zip(places, sizes, strict=True)):
            sender_id, n = senders[place][0], jumps.get(piece, next_n[place])
            if size > 0:
                yield from ([7, session, sender_id, n + k, seq + k, 0, 1, []] for k in range(size))
                seq += size
            else:
                yield [3, session, sender_id, n, -size, 0, b""] if size else [2, session, sender_id, n, 0]
            next_n[place] = n + max(size, 1)
