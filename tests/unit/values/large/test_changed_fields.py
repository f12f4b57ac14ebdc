"""After a call beside a large field, the state is checked as strictly as ever, without a second copy of that field."""

import tracemalloc
from dataclasses import dataclass, field
from typing import Annotated, Any

import numpy as np
import pydantic
import pytest

from trilogue import App, CallFailed, Context, DurableList
from trilogue.client import UsageError
from trilogue.durable.states import StateCodec
from trilogue.testing import TestSystem

ITEMS = 300_000
Count = Annotated[int, pydantic.Field(ge=0)]


@dataclass
class Plain:
    array: Any = None
    count: Count = 0
    other: Any = None


@dataclass
class WithCollection(Plain):
    items: DurableList[int] = field(default_factory=DurableList)


class Model(pydantic.BaseModel):
    count: Count = 0
    array: Any = None
    other: Any = None


class Unloadable(pydantic.BaseModel):
    number: int = 0

    @staticmethod
    def __migrate__(fields):
        if fields["number"]:
            raise ValueError("it cannot be loaded")
        return fields


def fields_of(state):
    return state if isinstance(state, dict) else state.__dict__


def loaded(kind):
    state = kind()
    fields_of(state).update(array=np.zeros(ITEMS), count=0, other=None)
    packed, _ = StateCodec(kind, splits=True).save(state)
    codec = StateCodec(kind, splits=True)
    return codec, codec.load(packed)


@pytest.mark.parametrize("kind", [Plain, WithCollection, Model, dict])
def test_saving_copies_an_unchanged_array_once(kind):
    codec, state = loaded(kind)
    fields_of(state).update(count=1, other={3, 4})
    tracemalloc.start()
    try:
        packed, _ = codec.save(state, is_last=True)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 1.5 * 8 * ITEMS
    assert fields_of(StateCodec(kind).load(packed))["other"] == {3, 4}


@pytest.mark.parametrize("kind", [Plain, WithCollection, Model, dict])
def test_a_changed_field_that_cannot_be_loaded_is_refused(kind):
    codec, state = loaded(kind)
    fields_of(state)["other"] = [Unloadable(number=1)]
    with pytest.raises(UsageError, match="it cannot be loaded"):
        codec.save(state, is_last=True)


@pytest.mark.parametrize("kind", [Plain, WithCollection, Model])
def test_a_constraint_holds_beside_a_large_field(kind):
    codec, state = loaded(kind)
    state.count = -1
    with pytest.raises(UsageError, match="count"):
        codec.save(state, is_last=True)


@pytest.mark.real_clock
def test_a_change_in_place_is_stored_unless_its_call_fails_or_has_ended():
    app, kept = App("arrays"), []

    @app.actor
    @dataclass
    class Matrix:
        array: np.ndarray = field(default_factory=lambda: np.zeros(ITEMS))
        calls: int = 0

        def add(self, at: int, fails: bool = False) -> float:
            self.array[at] += 1
            kept.append(self.array)
            if fails:
                raise ValueError("no")
            return float(self.array.sum())

        async def total(self, ctx: Context) -> float:
            self.calls += 1
            for one in kept:
                one[:] = 7
            kept.append(self.array)
            return float(self.array.sum())

    with TestSystem(app) as system:
        matrix = system.client.actor(Matrix, "a")
        assert [matrix.add(0), matrix.add(-1), matrix.total()] == [1, 2, 2]
        with pytest.raises((CallFailed, ValueError)):
            matrix.add(5, fails=True)
        assert [matrix.total(), matrix.total(), matrix.add(5)] == [2, 2, 3]
