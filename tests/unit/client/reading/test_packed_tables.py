"""A table that is read from packed runs has exactly the values that were packed, in each of msgpack's encodings."""

import random

import msgpack
import pyarrow as pa
import pytest

from trilogue.actors.protocol.errors import ProtocolError
from trilogue.actors.protocol.format.headers import with_import_mark
from trilogue.actors.protocol.format.records import ERASED, REPLACED, RUN, run_of
from trilogue.client.reading.packed_tables import table_of
from trilogue.client.reading.tables import SCHEMA, RowCollector

pytestmark = [pytest.mark.quick, pytest.mark.guarantee("G17")]
EDGES = [(1 << bits) + step for bits in (5, 7, 8, 15, 16, 31, 32, 62) for step in (-1, 0, 1)]


def generated(rng):
    """Return runs, and the rows that they stand for."""
    runs, rows = [], []
    lengths = rng.choice([[1], [1, 1, 1, 2, 3], [1, 15, 16, 70], [4]])
    header_counts = rng.choice([[0], [1], [0, 0, 1, 2, 16, 40]])
    times = rng.choice([[1_800_000_000_000_000], [0, *EDGES, *(-one for one in EDGES), -(1 << 63), (1 << 64) - 1]])
    for _ in range(rng.choice([1, 2, 17, 60])):
        session, sender = (rng.choice("aü語") * rng.choice([1, 10, 31, 32, 85]) for _ in range(2))
        kind, sender_id = rng.choice([RUN] * 8 + [ERASED, REPLACED]), f"{sender}/{rng.getrandbits(128):032x}"
        n, seq, stored_at = rng.choice(EDGES), rng.choice(EDGES), rng.choice(EDGES)
        count = rng.choice(lengths) if kind == RUN else 1
        sent_at = rng.choices(times, k=count)
        bodies = [rng.randbytes(size) for size in rng.choices([0, 1, 255, 256, 65_536], [20, 20, 20, 20, 0.1], k=count)]
        headers = [
            {f"hé{k}": "v" * rng.choice([0, 31, 32, 256]) for k in range(rng.choice(header_counts))} for _ in range(count)
        ]
        packed = [msgpack.packb(one) if one else b"" for one in headers]
        packed = [with_import_mark(one) if rng.random() < 0.05 else one for one in packed]
        runs.append([kind, session, sender_id, n, seq, stored_at, sent_at, bodies, *([packed] if any(packed) else [])])
        for k in range(count):
            body, sent = None if kind == ERASED else bodies[k], min(sent_at[k], (1 << 63) - 1)
            rows.append((session, seq + k, sender, sender_id, n + k, sent, stored_at, body, [*headers[k].items()]))
    return runs, rows


@pytest.mark.parametrize("seed", range(40))
def test_a_table_has_the_packed_values_and_equals_that_of_the_decoded_runs(seed):
    rng = random.Random(seed)
    runs, rows = generated(rng)
    cut = rng.randrange(len(runs))
    table = table_of([msgpack.packb(part) for part in (runs[:cut], runs[cut:]) if part])
    table.validate(full=True)
    columns = [one.cast(pa.int64()) if pa.types.is_timestamp(one.type) else one for one in table.columns]
    assert [*zip(*(one.to_pylist() for one in columns), strict=True)] == rows
    collector = RowCollector()
    for run in runs:
        collector.take(run_of(run))
    assert table.cast(SCHEMA).equals(pa.Table.from_batches([collector.batch(collector.cut())]))


@pytest.mark.parametrize(("field", "value"), [(1, 5), (4, "1"), (6, [1.5]), (7, ["text"]), (7, [b"a", b"b"])])
def test_a_malformed_run_is_refused(field, value):
    run = [RUN, "s", "a/" + "0" * 32, 1, 1, 1, [1], [b""]]
    run[field] = value
    with pytest.raises(ProtocolError):
        table_of([msgpack.packb([run])])
