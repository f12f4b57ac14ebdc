"""However a program mixes single messages, batches and tables, it gets each message once, and a position just after it."""

import copy
import random

import msgpack
import pytest

from trilogue import wire
from trilogue.actors.protocol.delivery.pattern_pages import LogPosition
from trilogue.actors.protocol.errors import ProtocolError
from trilogue.client.reading import pattern_source
from trilogue.client.reading.page_steps import BATCH_MESSAGES, Stretch, messages_in, steps_of, table_in
from trilogue.client.reading.pattern_source import PatternPage

pytestmark = [pytest.mark.quick, pytest.mark.guarantee("G17")]

ORIGIN = "/" + "0" * 32


def generated(rng):
    """Return a page, and for each message its position in the log and its content."""
    entries, wanted, seq = [], [], 1
    for frame in range(rng.randint(1, 4)):
        count, step = rng.choice([1, BATCH_MESSAGES // 2, 3 * BATCH_MESSAGES + 7]), rng.choice([1, 3])
        places, seqs = [*range(2, 2 + count * step, step)], range(seq, seq := seq + count)
        senders, bodies = rng.choices(["ann", "b/ö"], k=count), [rng.randbytes(20) for _ in seqs]
        headers = [rng.choice([{}, {"k": str(one)}]) for one in seqs]
        packed = [msgpack.packb(one) if one else b"" for one in headers]
        batch = wire.ReaderBatch(f"s{frame}", senders, ORIGIN, seqs[0] + 7, seqs[0], 9, [*seqs], bodies, None, packed)
        if rng.random() < 0.5:
            size = rng.choice([1, 4, 25])
            batch = wire.PageBlocks([wire.Block.of(batch.part(at, at + size)) for at in range(0, count, size)])
        entries.append((frame, places if step > 1 else places[0], batch))
        for place, one, sender, body, own in zip(places, seqs, senders, bodies, headers, strict=True):
            wanted.append(((frame, place), (f"s{frame}", one, sender, sender + ORIGIN, one + 7, body, one, 9, ""), own))
    return PatternPage(entries, LogPosition(frame + 1)), wanted


@pytest.mark.parametrize("seed", range(60))
def test_each_position_lies_between_the_messages_that_were_taken_and_the_rest(seed):
    rng = random.Random(seed)
    page, wanted = generated(rng)
    steps, taken = steps_of(0, page)[::-1], 0
    while steps:
        way = rng.choices([messages_in, table_in, None], [10, 1, 30])[0]
        if way is None and isinstance(steps[-1][-1], Stretch):
            steps[-1:] = steps[-1][-1].steps(0, steps[-1][1])[::-1]
            continue
        batch, used = way(steps) if way else ([steps[-1][-1]], 1)
        position, steps = steps[-used][1], steps[:-used]
        own, taken = wanted[taken : taken + len(batch)], taken + len(batch)
        if way is table_in:
            found = zip(*(batch[name].to_pylist() for name in ("sender_id", "body", "headers")), strict=True)
            assert [*found] == [(fields[3], fields[5], [*headers.items()]) for _, fields, headers in own]
        else:
            assert [(one, one.headers) for one in batch] == [(fields, headers) for _, fields, headers in own]
            assert len(batch) < 3 * BATCH_MESSAGES
        assert own[-1][0] < position <= (wanted[taken][0] if taken < len(wanted) else page.end)
    assert (taken, position) == (len(wanted), page.end)


@pytest.mark.parametrize(("places", "seqs"), [(0, [1, 2, 3]), ([0], 1), ([0, 2, 4], 1)])
def test_a_page_whose_columns_differ_in_length_is_refused(places, seqs):
    batch = wire.ReaderBatch("s", "ann", ORIGIN, 1, seqs, 1, 1, [b"a", b"b"])
    for item in batch, wire.PageBlocks([wire.Block.of(batch)]):
        with pytest.raises(ProtocolError):
            pattern_source._page_of(([(0, places, item)], (1, 0), None))


@pytest.mark.parametrize(
    "wrong",
    [{"sessions": "a\0b\0c"}, {"senders": []}, {"body_sizes": [1, 2]}, {"header_sizes": [0]}, {"headers": memoryview(b"x")}],
)
def test_a_block_whose_joined_columns_do_not_fit_its_rows_is_refused(wrong):
    block = wire.Block.of(wire.Batch("s", "ann", ORIGIN, 1, 1, 1, 1, [b"a", b"b"]))
    with pytest.raises(ProtocolError):
        pattern_source._page_of(([(0, 0, wire.PageBlocks([copy.replace(block, **wrong)]))], (1, 0), None))


@pytest.mark.parametrize("second_n", [3, 7, [3, 9]])
def test_a_group_of_blocks_becomes_one_batch(second_n):
    batches = [wire.ReaderBatch(name, "ann", ORIGIN, n, 1, 1, 1, [b"a", b"b"]) for name, n in (("s", 1), ("t", second_n))]
    page = pattern_source._page_of(([(0, 0, wire.PageBlocks([*map(wire.Block.of, batches)]))], (1, 0), None))
    [(_, _, batch)] = page.unpacked_entries()
    later = second_n if isinstance(second_n, list) else [second_n, second_n + 1]
    assert [(row[0], row[3], row[4]) for row in batch.rows()] == [*zip("sstt", [1, 2, *later], [1, 2, 1, 2], strict=True)]
