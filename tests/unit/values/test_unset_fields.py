"""A model keeps its `model_fields_set` on every route."""

from datetime import date
from typing import Annotated, Any

import msgpack
import pydantic
import pytest

from trilogue.durable.states import StateCodec
from trilogue.values.codec import ValueCodec
from value_routes import ROUTES, TYPED_ROUTES, in_state


class Address(pydantic.BaseModel, frozen=True):
    city: str | None = None
    floor: int = 0


class Patch(pydantic.BaseModel):
    name: str | None = None
    home: Address | None = None
    past: list[Address] = []
    by_name: dict[str, Address] = {}


class Derived(Patch, extra="allow"):
    _cache: int = 0
    pair: tuple[Address, int] | None = None
    visited: frozenset[Address] = frozenset()
    anything: Any = None


class Serialized(Patch):
    day: date = date.min

    @pydantic.field_serializer("day")
    def as_text(self, day):
        return day.isoformat()


NESTED = {"home": Address(city=None), "past": [Address(), Address(floor=0)], "by_name": {"a": Address(city="x")}}
PATCHES = [
    Patch(),
    Patch(name=None),
    Patch(**NESTED),
    Derived(pair=(Address(floor=1), 1), visited={Address(floor=2)}, anything=Address(floor=3), other=1, **NESTED),
    Serialized(**NESTED),
]


def given(value):
    """Describe which fields are set, at any depth."""
    if isinstance(value, pydantic.BaseModel):
        return value.model_fields_set, given(dict(value))
    if isinstance(value, dict | list | tuple | frozenset):
        return [*map(given, value.values() if isinstance(value, dict) else value)]
    return value


@pytest.mark.parametrize("route", ROUTES)
@pytest.mark.parametrize("patch", PATCHES, ids=lambda one: type(one).__name__)
def test_a_model_keeps_its_set_fields(route, patch):
    assert given(route(type(patch), patch)) == given(patch)


@pytest.mark.parametrize("route", TYPED_ROUTES)
def test_a_model_under_a_custom_serializer_keeps_its_set_fields(route):
    hint = Annotated[Patch, pydantic.WrapSerializer(lambda value, serialize: serialize(value))]
    assert given(route(hint, Patch(**NESTED))) == given(Patch(**NESTED))


def test_an_assignment_sets_a_field_of_a_state_but_a_change_in_place_does_not():
    codec = StateCodec(Patch)
    state = codec.load(b"")
    state.name = None
    state.past.append(Address())
    packed, following = codec.save(state)
    for one in (following, StateCodec(Patch).load(packed)):
        assert (one.model_fields_set, one.past) == ({"name"}, [Address()])


def test_a_new_field_is_unset_and_an_unset_field_keeps_its_stored_value():
    later = pydantic.create_model("Address", city=(str | None, "new default"), floor=(int, 0), street=(str, ""))
    address = in_state(Address, Address(floor=1), later)
    assert (address.model_fields_set, address.city) == ({"floor"}, None)


def test_the_fast_path_writes_the_same_bytes_as_the_full_codec():
    assert StateCodec(Patch).save(Patch(**NESTED))[0] == ValueCodec(Patch).dump(Patch(**NESTED))


def test_all_fields_of_data_without_the_mark_are_set():
    assert StateCodec(Address).load(msgpack.packb({"city": None, "floor": 0})).model_fields_set == {"city", "floor"}
