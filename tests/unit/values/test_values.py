"""Values in states come back equal and with their types, or the error names the field. Unknown fields are kept."""

import dataclasses
import enum
import sys
import threading
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, make_dataclass, replace
from datetime import UTC, date, datetime, time, timedelta, timezone, tzinfo
from decimal import Decimal
from fractions import Fraction
from ipaddress import IPv4Address
from pathlib import Path
from typing import Annotated, Any, Generic, Literal, NamedTuple, TypeVar
from uuid import UUID
from zoneinfo import ZoneInfo

import msgpack
import numpy as np
import pydantic
import pytest
from hypothesis import given
from hypothesis import strategies as st
from pydantic_core import to_jsonable_python
from typing_extensions import TypedDict

from trilogue.client import UsageError
from trilogue.durable.states import StateCodec, check_state_class
from trilogue.values.codec import ValueCodec

T = TypeVar("T")
OSLO = ZoneInfo("Europe/Oslo")
Color = enum.Enum("Color", {"RED": "red", "PAIR": (1, 2)})
Level = enum.IntEnum("Level", "LOW HIGH")
Right = enum.Flag("Right", "READ WRITE")


class Point(NamedTuple):
    x: int
    price: Decimal


class Row(TypedDict):
    price: Decimal


class Name(str):
    pass


class Tags(list):
    def __init__(self, owner):
        self.owner = owner


@dataclass
class Animal:
    name: str = ""


@dataclass
class Dog(Animal):
    tricks: Any = None
    visits: int = field(default=0, init=False)


@dataclass(frozen=True, slots=True)
class Box(Generic[T]):
    item: T


class Cat(pydantic.BaseModel):
    kind: Literal["cat"] = "cat"
    born: date | None = None


class Fish(pydantic.BaseModel):
    kind: Literal["fish"] = "fish"


def holder(hint, default=None):
    return make_dataclass("Holder", [("value", hint, field(default_factory=lambda: default))])


def restarted(kind, state):
    """Save and reload a state, and check that a new worker gets the same value as the next event of the call."""
    packed, following = StateCodec(kind).save(state)
    loaded = StateCodec(kind).load(packed)
    assert described(loaded) == described(following)
    return loaded


def described(value):
    """Describe a value with all its types, and with the details that `==` ignores."""
    if dataclasses.is_dataclass(value):
        return type(value), [described(getattr(value, one.name)) for one in dataclasses.fields(value)]
    if isinstance(value, dict | pydantic.BaseModel):
        return type(value), [(described(key), described(one)) for key, one in dict(value).items()]
    if isinstance(value, set | frozenset):
        return type(value), sorted(repr(described(one)) for one in value)
    if isinstance(value, list | tuple | deque):
        return type(value), [*map(described, value)], getattr(value, "maxlen", None), getattr(value, "owner", None)
    return type(value), repr(value)


def released_save(kind, state):
    """Serialize a state as the first release with handlers did."""

    def plain(value):
        if hasattr(value, "get_secret_value"):
            return value.get_secret_value()
        return [*value] if isinstance(value, set | frozenset | deque) else to_jsonable_python(value)

    return msgpack.packb(pydantic.TypeAdapter(kind).dump_python(state, round_trip=True, warnings="error"), default=plain)


def released_load(kind, packed):
    return pydantic.TypeAdapter(kind).validate_python(msgpack.unpackb(packed, strict_map_key=False), by_name=True)


zones = st.sampled_from([None, UTC, OSLO, timezone(timedelta(hours=-3), "BRT"), timezone(timedelta(seconds=61))])
leaves = st.one_of(
    st.none(), st.booleans(), st.integers(), st.floats(allow_nan=False), st.text(st.characters(), max_size=4),
    st.binary(max_size=4), st.decimals(allow_nan=False), st.uuids(), st.dates(), st.datetimes(timezones=zones),
    st.times(timezones=zones), st.timedeltas(), st.fractions(), st.ip_addresses(), st.text(max_size=3).map(Name),
    st.sampled_from([*Color, *Level, Right.READ | Right.WRITE, Right(0), 1 << 70, "\ud800", np.float64(0.5), Path("a/b")]),
)  # fmt: skip
keys = leaves | st.tuples(leaves, leaves) | st.frozensets(leaves, max_size=2) | st.builds(Box, leaves)


def containers(values):
    lists, dicts = st.lists(values, max_size=3), st.dictionaries(keys, values, max_size=3)
    return st.one_of(
        lists, dicts, st.sets(keys, max_size=3), dicts.map(OrderedDict), dicts.map(lambda one: defaultdict(list, one)),
        lists.map(lambda one: deque(one, 5)), st.builds(Dog, st.just("rex"), values | lists.map(tuple)),
        st.builds(Point, st.just(1), values), st.builds(Cat, born=st.dates()),
    )  # fmt: skip


@given(st.recursive(leaves, containers, max_leaves=8), st.sampled_from([dict, holder(Any), holder(list)]))
def test_any_supported_value_comes_back_with_its_types(value, kind):
    state = {"value": [value]} if kind is dict else kind([value])
    expected = described(state)
    assert described(restarted(kind, state)) == expected


DECLARED = [
    (Decimal, Decimal("2.50")), (UUID | None, UUID(int=7)), (datetime, datetime(2026, 1, 2, 3, tzinfo=UTC)),
    (date, date(2026, 1, 2)), (time, time(1, 2)), (timedelta, timedelta(days=-400, microseconds=1)), (Color, Color.RED),
    (set[UUID], {UUID(int=1)}), (frozenset[int], frozenset({1})), (deque[date], deque([date.min])), (Level, Level.HIGH),
    (tuple[int, Decimal], (1, Decimal(2))), (tuple[date, ...], (date.max,)), (Point, Point(1, Decimal(2))),
    (dict[UUID, list[Animal]], {UUID(int=1): [Animal("a")]}), (dict[Level, int], {Level.LOW: 1}), (Path, Path("/a")),
    (Counter[str], Counter("aab")), (OrderedDict[str, int], OrderedDict(a=1)), (Row, {"price": Decimal(1)}),
    (defaultdict[str, list[int]], defaultdict(list, a=[1])), (Sequence[date], [date.min]), (Mapping[str, int], {"a": 1}),
    (Box[Decimal], Box(Decimal(1))), (Cat | Fish, Fish()), (Literal["a", "b"], "b"), (IPv4Address, IPv4Address(1)),
    (Annotated[Cat | Fish, pydantic.Field(discriminator="kind")], Cat(born=date.min)), (Fraction, Fraction(1, 3)),
    (pydantic.HttpUrl, pydantic.HttpUrl("http://localhost/a")), (pydantic.SecretStr, pydantic.SecretStr("a")),
    (pydantic.Base64Bytes, b"\xff"), (pydantic.Json[list[int]], [1]), (pydantic.PositiveInt, 1), (bytes, b"\xff"),
    (pydantic.RootModel[list[date]], pydantic.RootModel[list[date]]([date.min])), (list[int] | list[date], [date.min]),
    (pydantic.AwareDatetime, datetime(2026, 1, 2, tzinfo=UTC)), (float, 0.5),
]  # fmt: skip


@pytest.mark.parametrize(("hint", "value"), DECLARED, ids=str)
@pytest.mark.parametrize("is_model", [False, True])
def test_typed_state_round_trips_between_this_release_and_the_first_release(hint, value, is_model):
    kind = pydantic.create_model("Model", value=(hint, value)) if is_model else holder(hint, value)
    check_state_class(kind)
    assert described(restarted(kind, kind())) == described(kind())
    assert StateCodec(kind).load(released_save(kind, kind())) == kind()
    assert released_load(kind, StateCodec(kind).save(kind())[0]) == kind()


def test_saving_a_typed_state_preserves_subclasses_time_zones_and_fields_with_init_false():
    dog, tags = Dog("rex", {1}), Tags("ann")
    dog.visits = 3
    for hint, value in [
        (Animal, dog), (list[Animal], [Animal(), dog]), (list[str], tags), (str | Decimal, Decimal(1)), (str, Name("a")),
        (datetime, datetime(2026, 10, 25, 2, 30, fold=1, tzinfo=OSLO)), (date, datetime(2026, 1, 1, 1)), (int, 1 << 80),
        (deque[int], deque([1], 3)), (dict[tuple[int, int], str], {(1, 2): "a"}), (list, [(1, 2)]),
    ]:  # fmt: skip
        kind = holder(hint, value)
        assert described(restarted(kind, kind()).value) == described(value)
    assert restarted(Dog, dog).visits == 3


def test_a_dict_state_is_saved_as_plain_msgpack_unless_it_has_values_such_as_decimals():
    state = {"level": Level.HIGH, "counts": Counter("aa"), "pair": (1, 2)}
    packed, following = StateCodec(dict).save(state)
    assert described(msgpack.unpackb(packed, strict_map_key=False)) == described(
        {"level": 2, "counts": {"a": 2}, "pair": [1, 2]}
    )
    assert described(following) == described(state | {"pair": [1, 2]})
    with pytest.raises(msgpack.FormatError):
        msgpack.unpackb(StateCodec(dict).save({"price": Decimal(1)})[0])


class Seasonal(tzinfo):
    def utcoffset(self, when):
        return when and timedelta(hours=when.month // 7)


@pytest.mark.parametrize(
    ("kind", "state", "path"),
    [
        (dict, {"a": [1, {"b": threading.Lock()}]}, "state['a'][1]['b']"),
        (dict, {"a": datetime(2026, 1, 1, tzinfo=Seasonal())}, "state['a']"),
        (dict, {"a": defaultdict(lambda: 7)}, "state['a']"),
        (Dog, Dog("rex", [Dog("pup", print)]), "state.tricks[0].tricks"),
        (Dog, Dog(5), "state.name"),
        (items := holder(list[int], []), items([1, "2"]), "state.value[1]"),
        (sized := holder(pydantic.PositiveInt, 1), sized(0), "state.value"),
        (Cat, Cat.model_construct(kind="dog"), "state.kind"),
    ],
)
def test_the_error_for_an_unstorable_value_has_its_path(kind, state, path):
    with pytest.raises(UsageError) as caught:
        StateCodec(kind).save(state)
    assert f"{path}: " in str(caught.value)


@pytest.mark.part("programs")
def test_a_state_that_contains_itself_is_refused():
    state = {}
    state["self"] = state
    with pytest.raises(UsageError, match="contains itself"):
        StateCodec(dict).save(state)


def test_validators_do_not_run_again_when_a_state_is_loaded():
    calls = []

    @dataclass
    class Line:
        cents: int = 1

        def __post_init__(self):
            calls.append("post_init")
            self.cents *= 100

    class Order(pydantic.BaseModel):
        cents: Annotated[int, pydantic.AfterValidator(lambda value: calls.append("field") or value * 100)] = 0
        line: Line = pydantic.Field(default_factory=Line)

        @pydantic.model_validator(mode="before")
        @classmethod
        def before(cls, data):
            calls.append("before")
            return data

    order = Order(cents=2)
    calls.clear()
    order = restarted(Order, restarted(Order, order))
    assert (order.cents, order.line.cents, calls) == (200, 100, [])


def test_loading_a_state_recomputes_unstored_attributes_and_leaves_the_stored_fields_unchanged():
    @dataclass
    class Indexed:
        cents: int = 1

        def __post_init__(self):
            self.cents *= 100
            self.lock = threading.Lock()

    class Private(pydantic.BaseModel):
        _cache: dict = pydantic.PrivateAttr(default_factory=dict)
        scratch: int = pydantic.Field(0, exclude=True)

    indexed, private = restarted(Indexed, Indexed()), restarted(Private, Private(scratch=5))
    assert (indexed.cents, indexed.lock.locked(), private._cache, private.scratch) == (100, False, {}, 0)


def test_custom_serializers_are_used_only_if_they_lose_nothing():
    class Stamped(pydantic.BaseModel):
        at: datetime = datetime(2026, 1, 1)

        @pydantic.field_serializer("at")
        def as_day(self, at):
            return at.date().isoformat()

    assert msgpack.unpackb(StateCodec(Stamped).save(Stamped())[0], strict_map_key=False) == {"at": "2026-01-01"}
    assert restarted(Stamped, Stamped(at=datetime(2026, 1, 1, 5))).at.hour == 5


def test_loading_a_stored_value_imports_nothing_and_runs_no_code_of_its_class():
    calls = []

    @dataclass
    class Trap:
        def __post_init__(self):
            calls.append(self)

    def load(tag, data):
        return ValueCodec().load(b"\xc1" + msgpack.packb([data, [tag, None, None]]))

    for tag in ("this:s", "builtins:print", "threading:Thread"):
        with pytest.raises(UsageError):
            load(tag, [])
    assert type(load(f"{__name__}:{Trap.__qualname__}", {})) is Trap
    assert (calls, "this" in sys.modules) == ([], False)


@dataclass(frozen=True)
class OldLine:
    sku: str = ""
    count: int = 0


@dataclass(frozen=True)
class NewLine(OldLine):
    added: datetime | None = None


class OldCart(pydantic.BaseModel, extra="forbid"):
    lines: list[OldLine] = []
    by_sku: dict[str, OldLine] = {}


class NewCart(pydantic.BaseModel):
    lines: list[NewLine] = []
    by_sku: dict[str, NewLine] = {}
    credit: Any = None


def test_older_code_that_loads_and_saves_a_state_keeps_each_unknown_field_on_its_original_object():
    a, b, c = (NewLine(sku, 1, datetime(2026, 1, day, tzinfo=OSLO)) for day, sku in enumerate("abc", 1))
    packed, _ = StateCodec(NewCart).save(NewCart(lines=[a, b, c], by_sku={"a": a}, credit=Decimal(5)))
    codec = StateCodec(OldCart)
    cart = codec.load(packed)
    cart.lines.reverse()
    _, cart = codec.save(cart)
    cart.lines[0], cart.lines[1] = replace(cart.lines[0], count=2), OldLine("d", 9)
    cart.by_sku["a"] = replace(cart.by_sku["a"], count=3)
    packed, _ = codec.save(cart.model_copy())
    expected = NewCart(lines=[replace(c, count=2), NewLine("d", 9), a], by_sku={"a": replace(a, count=3)}, credit=Decimal(5))
    assert described(StateCodec(NewCart).load(packed)) == described(expected)


def test_a_state_migration_can_rename_and_drop_fields():
    before = make_dataclass("Before", [("seen", datetime), ("total", Decimal), ("junk", int), ("other", int)])

    @dataclass
    class After:
        last_seen: datetime | None = None
        cents: int = 0

        @staticmethod
        def __migrate__(fields):
            fields.pop("junk", None)
            if "seen" in fields:
                fields["last_seen"], fields["cents"] = fields.pop("seen"), int(100 * Decimal(fields.pop("total")))
            return fields

    seen, codec = datetime(2026, 1, 1, tzinfo=OSLO), StateCodec(After)
    packed, after = codec.save(codec.load(StateCodec(before).save(before(seen, Decimal("2.50"), 1, 2))[0]))
    assert described(after) == described(After(seen, 250))
    assert [*msgpack.unpackb(packed, strict_map_key=False)] == ["last_seen", "cents", "other"]


def test_a_pydantic_before_validator_still_converts_older_data():
    class Renamed(pydantic.BaseModel):
        title: str = ""

        @pydantic.model_validator(mode="before")
        @classmethod
        def rename(cls, data):
            return {"title": data["name"]} if "name" in data else data

    assert StateCodec(Renamed).load(msgpack.packb({"name": "a"})).title == "a"


def test_a_field_whose_type_has_changed_is_converted_or_raises_with_its_path():
    packed = msgpack.packb({"value": "12"})
    assert StateCodec(holder(int)).load(packed).value == 12
    with pytest.raises(UsageError, match=r"cannot be loaded: state\.value"):
        StateCodec(holder(list[int])).load(packed)
