"""A large state's arrays are copied once when it is loaded, and its other values keep their types."""

import tracemalloc
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import pydantic
import pytest

from trilogue import DurableList
from trilogue.durable.states import StateCodec

ARRAY = np.arange(150_000.0)
BLOB = b"x" * 70_000


@dataclass
class Plain:
    value: Any = None


@dataclass
class WithCollection:
    value: Any = None
    items: DurableList[int] = field(default_factory=DurableList)


@dataclass
class Migrating:
    value: Any = None

    @staticmethod
    def __migrate__(fields):
        return fields


class Model(pydantic.BaseModel):
    value: Any = None


@dataclass
class Emptied:
    pass


@pytest.mark.parametrize("kind", [Plain, WithCollection, Migrating, Model, dict])
def test_arrays_and_bytes_keep_their_types_at_any_depth(kind):
    mixed = [
        BLOB,
        ARRAY,
        {1: ARRAY, 0: BLOB},
        {"a": BLOB, "b": ARRAY},
        {(1, 2): ARRAY, (3,): BLOB},
        Plain(ARRAY),
        {BLOB: ARRAY},
    ]
    for value in ARRAY, mixed, {np.nan: ARRAY}:
        _, loaded = StateCodec(kind, splits=True).save(state := kind(value=value))
        assert hash(repr(loaded)) == hash(repr(state))


def test_an_array_is_copied_once_and_survives_a_class_that_lacks_it():
    packed, _ = StateCodec(Plain).save(Plain({"layers": [ARRAY]}))
    codec = StateCodec(Emptied)
    packed, _ = codec.save(codec.load(packed))
    tracemalloc.start()
    [array] = StateCodec(Plain).load(packed).value["layers"]
    _, peak_bytes = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak_bytes < 1.5 * ARRAY.nbytes
    assert array.flags.writeable
    assert np.array_equal(array, ARRAY)
