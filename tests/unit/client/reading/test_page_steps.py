"""However a program mixes single messages, batches and tables, it gets each message once, and a position just after it."""

import random
from functools import partial

import msgpack
import pytest

from trilogue.actors.protocol.delivery.pattern_pages import SCATTERED, LogPosition
from trilogue.actors.protocol.errors import ProtocolError
from trilogue.actors.protocol.format.records import RUN
from trilogue.client.reading.packed_messages import messages_of_packed
from trilogue.client.reading.page_steps import Stretch, messages_in, next_batch, steps_of, table_in
from trilogue.client.reading.pattern_source import PatternPage

pytestmark = [pytest.mark.quick, pytest.mark.guarantee("G17")]


def generated(rng):
    """Return a page, and for each message its position in the log and its content. A few runs fill a piece."""
    entries, wanted, seq = [], [], 1
    for frame in range(rng.randint(1, 4)):
        runs, places, passed, is_scattered = [], [], 0, rng.random() < 0.5
        for _ in range(rng.choice([1, 5, 60])):
            passed += rng.randrange(3) * is_scattered
            count, sender = rng.choice([1, 1, 1, 2, 12]), rng.choice(["ann", "b/ö"])
            bodies = [rng.randbytes(20) * 400 for _ in range(count)]
            headers = [rng.choice([{}, {"k": str(seq + k)}]) for k in range(count)]
            packed = [msgpack.packb(one) if one else b"" for one in headers]
            run = [RUN, f"s{frame}", f"{sender}/{'0' * 32}", seq + 7, seq, 9, [*range(seq, seq + count)], bodies]
            runs.append([*run, packed] if any(packed) else run)
            places.append(passed)
            for k in range(count):
                fields = f"s{frame}", seq + k, sender, run[2], seq + 7 + k, bodies[k], seq + k, 9, ""
                wanted.append(((frame, passed + k), fields, headers[k]))
            seq, passed = seq + count, passed + count
        entries.append((frame, places[0], [SCATTERED, msgpack.packb(runs), places] if is_scattered else msgpack.packb(runs)))
    return PatternPage(entries, LogPosition(frame + 1)), wanted


@pytest.mark.parametrize("seed", range(60))
def test_each_position_lies_between_the_messages_that_were_taken_and_the_rest(seed):
    rng = random.Random(seed)
    page, wanted = generated(rng)
    steps, taken = steps_of(0, page)[::-1], 0
    while steps:
        way = rng.choices([partial(messages_in, enough=10), table_in, None], [10, 1, 30])[0]
        if way is not None:
            batch, _, position, left, steps_left = next_batch(steps, way)
            steps[left:] = steps_left
        elif isinstance(steps[-1][-1], Stretch):
            steps[-1:] = steps[-1][-1].steps(0, steps[-1][1])[::-1]
            continue
        else:
            _, position, message = steps.pop()
            batch = [message]
        own, taken = wanted[taken : taken + len(batch)], taken + len(batch)
        if way is table_in:
            assert batch["body"].to_pylist() == [fields[5] for _, fields, _ in own]
        else:
            assert [(one, one.headers) for one in batch] == [(fields, headers) for _, fields, headers in own]
            assert len(batch) < 150
        assert own[-1][0] < position <= (wanted[taken][0] if taken < len(wanted) else page.end)
    assert (taken, position) == (len(wanted), page.end)


@pytest.mark.parametrize(("field", "value"), [(1, 5), (4, "1"), (6, []), (7, ["text"]), (7, [b"a", b"b"])])
def test_a_malformed_run_is_refused(field, value):
    run = [RUN, "s", "a/" + "0" * 32, 1, 1, 1, [1], [b""]]
    run[field] = value
    with pytest.raises(ProtocolError):
        messages_of_packed(msgpack.packb([run]))
