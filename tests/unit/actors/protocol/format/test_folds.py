"""A fold restates the numbers of streams exactly, in little space."""

import random

import pytest

from history_checker.folds import restated_by
from trilogue.actors.protocol.format.folds import FoldedNumbers
from trilogue.actors.protocol.format.records import FOLD, Fold
from trilogue.actors.protocol.ids import stream_id_of


@pytest.mark.guarantee("G5")
@pytest.mark.parametrize(("senders", "streams", "sessions", "bytes_max"), [(1, 1, 10, 0.9), (1, 1, 1000, 2.1), (8, 3, 10, 2)])
def test_a_fold_keeps_the_gaps_of_streams_in_few_bytes(senders, streams, sessions, bytes_max):
    rng, numbers, messages = random.Random(1), FoldedNumbers(), []
    last_n = {stream_id_of(str(k)): 10**9 for k in range(streams)}
    for _ in range(5000):
        stream = rng.choice([*last_n])
        last_n[stream] += 1 + int(rng.expovariate(1 / sessions))
        messages.append((f"user-{rng.randrange(senders)}/{stream}", last_n[stream]))
        numbers.add(*messages[-1], 1)
    fold = Fold(FOLD, "room", 0, 9, 1, len(messages) + 1, numbers.packed(), 0)
    assert len(fold.packed) < bytes_max * len(messages)
    assert [(record[2], record[3]) for record in restated_by([[*fold]])] == messages
    decoded = FoldedNumbers.of(fold)
    assert decoded.packed() == fold.packed
    for seq, (sender_id, n) in [*enumerate(messages, 1)][::499]:
        assert [one.first_seq for one in decoded.originals(fold, sender_id, n, n)] == [seq]
