"""Values whose class no import provides, or whose module only a step has imported, are restored in another process."""

import subprocess
import sys
from collections import namedtuple
from dataclasses import dataclass
from enum import Enum
from inspect import Parameter as Signature
from typing import Any, NamedTuple

import msgpack
import pandas as pd
import pytest

from trilogue.client import UsageError
from trilogue.values.class_changes.names import without_names
from trilogue.values.codec import ValueCodec
from trilogue.values.methods.parameters import Parameter
from trilogue.values.methods.typed_value import TypedValue

RESULT = TypedValue(Any, "result")
LOAD = """
import msgpack, sys
from trilogue.values.methods.typed_value import TypedValue
codec = TypedValue(object, "result")
for packed in msgpack.unpack(sys.stdin.buffer):
    value = codec.load(packed)
    print(repr(value).replace("\\n", " "), codec.dump(value) == packed)
"""


def rows(name="Pandas", **columns):
    return [*pd.DataFrame(columns).itertuples(index=False, name=name)]


def argument(hint=Any):
    return Parameter(hint, Signature("value", Signature.POSITIONAL_ONLY), "shop")


@pytest.mark.part("programs")
def test_another_process_restores_the_values_and_stores_them_alike():
    from statistics import linear_regression
    from urllib.robotparser import RequestRate

    class Point(NamedTuple):
        x: int
        y: tuple = ()

    @dataclass(frozen=True)
    class Score:
        at: Point
        value: float = 0.0

    values = [
        rows(a=[1], b=["x"]) + rows(b=[2.5], a=[None]) + rows(**{"a b": [1], "class": [2], "c": [3]}),
        rows("Series", a=[1]) + rows("Period", a=[1]),
        namedtuple("Row", "id name")(1, "ann"),
        {Score(Point(1, (2,)), 0.5)},
        RequestRate(1, 2),
        linear_regression([1, 2], [2, 4]),
    ]
    packed = msgpack.packb([*map(RESULT.dump, values)])
    done = subprocess.run([sys.executable, "-c", LOAD], input=packed, capture_output=True, check=True)
    assert done.stdout.decode().splitlines() == [f"{one!r} True" for one in values]


def test_rows_of_different_frames_keep_their_own_fields_in_one_process():
    given = rows(a=[1], b=[2]) + rows(b=[3], a=[4]) + rows(c=[5])
    for codec in (RESULT, argument(), argument(list[tuple])):
        assert repr(codec.load(codec.dump(given))) == "[Pandas(a=1, b=2), Pandas(b=3, a=4), Pandas(c=5)]"


def test_rows_in_the_cells_of_a_frame_keep_their_fields():
    cells = pd.Series(rows(a=[1], b=[2]) + rows(b=[3], a=[4]))
    assert [one.a for one in RESULT.load(RESULT.dump(cells))] == [1, 4]


def test_a_loaded_class_is_preferred():
    @dataclass
    class Local:
        row: tuple

    Row = namedtuple("Row", "a")
    loaded = RESULT.load(RESULT.dump(Local(Row(1))))
    assert (type(loaded), type(loaded.row)) == (Local, Row)


def test_a_row_of_release_0_6_is_restored_without_the_names_of_other_rows():
    stored = b"\xc1" + msgpack.packb([[0.01, 0.9], ["pandas.core.frame:Pandas", None, None]])
    [row] = rows(rate=[0.01], score=[0.9])
    assert without_names(RESULT.dump(row)) == stored
    assert repr(RESULT.load(stored)) == "Pandas(_0=0.01, _1=0.9)"


def test_a_class_that_cannot_be_made_again_gets_one_warning(caplog):
    class Level(Enum):
        LOW = 1

    class Declared(Enum):
        LOW = 1

    TypedValue(Declared | Any, "result").dump(Declared.LOW)
    for _ in range(2):
        assert RESULT.load(RESULT.dump([Level.LOW, Declared.LOW])) == [Level.LOW, Declared.LOW]
    [warning] = caplog.messages
    assert "<locals>.Level" in warning


@pytest.mark.parametrize("detail", [None, {"f": ["a"], "made": []}])
def test_an_argument_neither_imports_a_module_nor_makes_a_class_in_its_name(detail, tmp_path, monkeypatch):
    (tmp_path / "never_imported.py").write_text("class Row(tuple): pass")
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(UsageError, match="not loaded"):
        argument().load(b"\xc1" + msgpack.packb([[1], ["never_imported:Row", detail, None]]))
    with pytest.raises(UsageError, match="not loaded"):
        ValueCodec().load(b"\xc1" + msgpack.packb([[1], ["never_imported:Row", None, None]]))
    assert "never_imported" not in sys.modules
