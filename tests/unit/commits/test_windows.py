"""A window that drops its oldest rows writes about what it adds, and its change log restores it."""

from decimal import Decimal
from random import Random

import numpy as np
import pandas as pd
import polars as pl
import pyarrow as pa
import pytest

from trilogue.actors.protocol.format.handler_sessions import LogKind
from trilogue.actors.protocol.limits import Limits
from trilogue.commits.byte_delta import PatchedString, patched
from trilogue.commits.large_delta import delta_with_tables
from trilogue.commits.state_log import StateReader, next_write, snapshot
from trilogue.values.codec import ValueCodec

CODEC = ValueCodec()
ADDED_ROWS = 13


def text(dice, rows):
    return [f"user-{one}" for one in dice.integers(0, 10 ** dice.integers(1, 7, rows))]


def with_gaps(dice, values):
    return [None if is_missing else one for one, is_missing in zip(values, dice.random(len(values)) < 0.2, strict=True)]


def mixed(dice, rows):
    return {
        "user": text(dice, rows),
        "note": with_gaps(dice, text(dice, rows)),
        "items": dice.integers(1, 4, rows),
        "rare": (dice.random(rows) < 0.01) * 0.1,
        "hour": np.arange(rows) // 60 % 24,
        "paid": dice.random(rows) < 0.5,
        "age": with_gaps(dice, dice.integers(0, 90, rows).tolist()),
    }


def frames(dice, rows):
    return {f"shop {k}": pd.DataFrame(mixed(dice, rows)) for k in range(5)}


def times(dice, rows):
    return pd.to_datetime(dice.integers(1, 3, rows).cumsum(), unit="s", utc=True)


SHAPES = {
    "pandas": lambda dice, rows: pd.DataFrame(mixed(dice, rows)),
    "nullable": lambda dice, rows: pd.DataFrame(mixed(dice, rows)).convert_dtypes(),
    "objects": lambda dice, rows: pd.DataFrame({"user": text(dice, rows), "x": 1.5}).astype({"user": object}),
    "decimals": lambda dice, rows: pd.DataFrame({"price": [Decimal(int(one)) / 4 for one in dice.integers(0, 999, rows)]}),
    "vectors": lambda dice, rows: pd.DataFrame({"vector": list(dice.random((rows, 4)))}),
    "booleans": lambda dice, rows: pd.DataFrame(dice.random((rows, 40)) < 0.3),
    "categories": lambda dice, rows: pd.DataFrame({k: pd.Categorical(dice.choice([*"abc"], rows)) for k in range(8)}),
    "time index": lambda dice, rows: pd.Series(dice.integers(0, 3, rows), times(dice, rows)),
    "text index": lambda dice, rows: pd.Series(dice.random(rows), text(dice, rows)),
    "two levels": lambda dice, rows: pd.DataFrame(mixed(dice, rows)).set_index(["items", "hour"]),
    "polars": lambda dice, rows: pl.DataFrame(mixed(dice, rows)),
    "polars categories": lambda dice, rows: pl.DataFrame({"x": dice.random(rows), "c": dice.choice([*"abc"], rows)}).cast(
        {"c": pl.Categorical}
    ),
    "arrow": lambda dice, rows: pa.table(mixed(dice, rows)),
    "lists": lambda dice, rows: pa.table({"tags": [["a", "bc", None][:one] for one in dice.integers(0, 4, rows)]}),
    "sparse array": lambda dice, rows: (dice.random((rows, 8)) < 0.002) * 1.0,
    "small integers": lambda dice, rows: dice.integers(0, 2, rows),
    "frames": frames,
}


def cut(value, start, rows):
    if isinstance(value, dict):
        return {key: cut(one, start, rows) for key, one in value.items()}
    return getattr(value, "iloc", value)[start : start + rows]


def packed_window(value, start, rows):
    return CODEC.dump({"calls": start, "window": cut(value, start, rows)})


class Log:
    """A change log in memory."""

    def __init__(self, state):
        self.chunks = []
        self.store(snapshot(state, Limits()))

    def store(self, write):
        before = len(self.chunks)
        self.chunks += write.append.chunks or ()
        self.stored = write.stored({LogKind.STATE: range(before + 1, len(self.chunks) + 1)})

    def write(self, state):
        """Return by how many bytes the log has grown."""
        before = len(self.stream())
        self.store(next_write(self.stored, state, Limits()))
        return len(self.stream()) - before

    def stream(self):
        return b"".join(self.chunks) + self.stored.manifest.tail

    def load(self):
        reader = StateReader(self.stored.packed)
        for first, last in reader.manifest.ranges:
            for chunk in self.chunks[first - 1 : last]:
                reader.add(chunk)
        assert reader.finish()
        return reader.stored()


@pytest.mark.sampled("core")
@pytest.mark.parametrize("rows", [2_000, 12_000])
@pytest.mark.parametrize("shape", SHAPES)
def test_a_window_writes_about_what_it_adds(shape, rows):
    value = SHAPES[shape](np.random.default_rng(rows), rows + 2 * ADDED_ROWS)
    log = Log(packed_window(value, 0, rows))
    for start in (ADDED_ROWS, 2 * ADDED_ROWS, ADDED_ROWS):  # At last, rows are added in front.
        state = packed_window(value, start, rows)
        overhead_bytes = 8_000 if shape == "frames" else 2_000
        assert log.write(state) < 2 * ADDED_ROWS * len(state) // rows + overhead_bytes
        assert CODEC.dump(CODEC.load(log.load().state)) == state


def test_a_wide_window_writes_a_few_bytes_for_each_column():
    value = pd.DataFrame(np.random.default_rng(0).integers(0, 3, (101, 2_000)))
    log = Log(packed_window(value, 0, 100))
    assert log.write(state := packed_window(value, 1, 100)) < 2_000 * 24
    assert log.load().state == state


@pytest.mark.part("programs")
def test_deltas_of_damaged_tables_are_exact():
    dice, string, old = Random(0), PatchedString(piece_bytes_min=50), b""
    value = SHAPES["arrow"](np.random.default_rng(0), 3_000)
    for _ in range(150):
        new = bytearray(packed_window(value, dice.randrange(300), dice.choice([0, 2_000, 2_001, 2_500])))
        for _ in range(dice.choice([0, 1, 5])):
            new[dice.randrange(min(len(new), dice.choice([1_200, len(new)])))] = dice.choice([0, 255, dice.randrange(256)])
        string.apply(delta := delta_with_tables(old, bytes(new)))
        assert patched(old, delta) == new
        old = bytes(new)
    assert string.joined() == old
