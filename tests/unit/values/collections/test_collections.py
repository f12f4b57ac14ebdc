"""`DurableList` and `DurableDict` on their own, and within the states that the codec loads and saves."""

import copy
from collections import OrderedDict, deque
from dataclasses import asdict, dataclass, field, make_dataclass, replace
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from enum import Enum
from typing import Any, Generic, TypeVar
from uuid import UUID

import msgpack
import pydantic
import pytest

from trilogue.client import DurableDict, DurableList, UsageError
from trilogue.commits.calls.readable import readable
from trilogue.durable.states import StateCodec, has_changed
from trilogue.values.methods.typed_value import TypedValue

T = TypeVar("T")
NOON = datetime(2020, 1, 1, 12, tzinfo=UTC)


@dataclass
class Turn:
    text: str = ""
    tags: list[str] = field(default_factory=list)


@dataclass(frozen=True)
class Point:
    x: int


class Colour(Enum):
    RED = 1


class Note(pydantic.BaseModel):
    text: str = ""
    at: datetime | None = None


def holder(hint, factory=None, **more):
    return make_dataclass("Holder", [("items", hint, field(default_factory=factory or hint))], namespace=more)


def after(kind, stored, change=lambda state: None, splits=True):
    """Return the serialized state after one event."""
    codec = StateCodec(kind, splits=splits)
    state = codec.load(stored)
    change(state)
    return codec.save(state)[0]


def loaded(kind, stored):
    return StateCodec(kind).load(stored)


both_forms = pytest.mark.parametrize("splits", [True, False], ids=["apart", "in place"])


@both_forms
@pytest.mark.parametrize(
    ("hint", "item"),
    [
        (int, 1 << 70),
        (Turn, Turn("a", ["b"])),
        (Note, Note(at=NOON)),
        (Any, (Decimal("1.0"), Turn("a"), {1, 2})),
        (Turn | Note | None, Note(text="a")),
        (tuple[UUID, Colour], (UUID(int=1), Colour.RED)),
        (DurableList[Turn], DurableList([Turn("a")])),
        (dict[str, DurableDict[Point, int]], {"a": DurableDict({Point(1): 2})}),
    ],
)
def test_an_item_is_restored_with_its_type(hint, item, splits):
    in_list, in_dict = holder(DurableList[hint]), holder(DurableDict[str, hint])
    first = loaded(in_list, after(in_list, b"", lambda state: state.items.append(item), splits)).items
    second = loaded(in_dict, after(in_dict, b"", lambda state: state.items.update(a=item), splits)).items
    assert (type(first), type(second)) == (DurableList, DurableDict)
    assert [repr(first[0]), repr(second["a"])] == [repr(item)] * 2
    assert type(first[0]) is type(second["a"]) is type(item)


@both_forms
@pytest.mark.parametrize(
    ("hint", "stored", "equal"),
    [
        (Any, 1, True),
        (float, 1, 1.0),
        (Decimal, Decimal("1.0"), Decimal("1.00")),
        (datetime, NOON, NOON.astimezone(timezone(timedelta(hours=2)))),
        (frozenset[str], frozenset("abcdef"), frozenset("fedcba")),
        (tuple[str, Point], ("a", Point(1)), ("a", Point(1))),
    ],
)
def test_keys_are_compared_as_python_compares_them(hint, stored, equal, splits):
    kind = holder(DurableDict[hint, int])
    state = after(kind, b"", lambda state: state.items.update({stored: 1}), splits)
    state = after(kind, state, lambda state: state.items.update({equal: state.items[equal] + 1}), splits)
    assert loaded(kind, state).items == {stored: 2}


@both_forms
def test_collections_work_at_any_depth_of_a_dict_state(splits):
    state = after(dict, b"", lambda state: state.update(a=DurableList([Turn("a")]), b={"c": DurableDict(d=1)}), splits)
    state = after(dict, state, lambda state: (state["a"][0].tags.append("x"), state["b"]["c"].update(e=2)), splits)
    assert repr(loaded(dict, state)) == repr({"a": DurableList([Turn("a", ["x"])]), "b": {"c": DurableDict(d=1, e=2)}})
    assert (type(loaded(dict, state)["a"]), type(loaded(dict, state)["b"]["c"])) == (DurableList, DurableDict)


@both_forms
def test_collections_work_in_models_and_in_generic_classes(splits):
    @dataclass
    class Box(Generic[T]):
        items: DurableList[T] = field(default_factory=DurableList)

    class Model(pydantic.BaseModel):
        model_config = {"validate_assignment": True}
        notes: DurableList[Note] = DurableList()
        price: Decimal = Decimal(0)

        @pydantic.field_serializer("price")
        def _as_text(self, price):
            return str(price)

    outer = holder(Box[Decimal])
    assert loaded(outer, after(outer, b"", lambda state: state.items.items.append(Decimal(1)), splits)).items.items == [1]
    state = after(Model, b"", lambda state: setattr(state, "notes", [{"text": "a"}]), splits)
    model = loaded(Model, after(Model, state, lambda state: state.notes.append(Note(text="b")), splits))
    assert model.model_dump(exclude_none=True, include={"notes"}) == {"notes": [{"text": "a"}, {"text": "b"}]}
    assert isinstance(state, bytes) != splits
    assert Model.model_json_schema()["properties"]["notes"]["type"] == "array"


@pytest.mark.parametrize(
    ("plain", "durable", "value"),
    [
        (list[Turn], DurableList[Turn], [Turn("a"), Turn("b")]),
        (list[Note], DurableList[Note], [Note(at=NOON), Note(text="b")]),
        (deque[int], DurableList[int], deque([1, 2])),
        (list[Any], DurableList[Any], [Turn("a"), NOON]),
        (dict[UUID, Turn], DurableDict[UUID, Turn], {UUID(int=2): Turn("a"), UUID(int=1): Turn("b")}),
        (dict[Point, datetime], DurableDict[Point, datetime], {Point(1): NOON}),
        (OrderedDict[str, int], DurableDict[str, int], OrderedDict(b=1, a=2)),
    ],
)
def test_changing_a_field_to_a_collection_and_back_keeps_its_contents(plain, durable, value):
    old, new = holder(plain), holder(durable)
    state = after(new, after(old, b"", lambda state: setattr(state, "items", value)))
    expected = dict(value) if isinstance(value, dict) else [*value]
    assert type(loaded(new, state).items) is durable.__origin__
    assert repr(loaded(new, state).items) == repr(expected)
    assert repr(loaded(old, after(old, state)).items) == repr(value)
    assert loaded(old, after(new, state, splits=False)).items == value


def test_a_plain_value_that_is_assigned_to_a_collections_field_becomes_a_collection():
    kind = holder(DurableList[int])
    state = after(kind, b"", lambda state: state.items.extend(range(5)))
    state = after(kind, state, lambda state: setattr(state, "items", state.items[-2:]))
    assert type(loaded(kind, state).items) is DurableList
    assert loaded(kind, state).items == [3, 4]


def test_a_collection_in_two_fields_is_restored_as_two():
    @dataclass
    class Pair:
        one: DurableList[Turn] = field(default_factory=DurableList)
        two: DurableList[Turn] = field(default_factory=DurableList)
        others: dict[str, Any] = field(default_factory=dict)

    state = after(Pair, b"", lambda pair: pair.one.append(Turn("a")))
    state = after(Pair, state, lambda pair: setattr(pair, "two", pair.one))
    state = after(Pair, state, lambda pair: (pair.two.append(Turn("b")), pair.others.update(three=pair.one)))
    assert loaded(Pair, state) == Pair([Turn("a")], [Turn("a"), Turn("b")], {"three": [Turn("a")]})


def test_a_class_that_lacks_a_collections_field_preserves_it():
    other = make_dataclass("Other", [("count", int, 0)])
    kind = make_dataclass("Both", [("items", DurableList[Turn], field(default_factory=DurableList))], bases=(other,))
    state = after(kind, b"", lambda state: state.items.append(Turn("a")))
    state = after(other, state, lambda state: setattr(state, "count", 1))
    assert loaded(kind, state) == kind(1, [Turn("a")])


@both_forms
def test_an_items_unknown_fields_survive_its_change_replacement_and_move(splits):
    newer = holder(DurableList[make_dataclass("Item", [("a", int), ("b", int), ("later", str)])])
    item = make_dataclass("Item", [("a", int), ("b", int)])
    older = holder(DurableList[item])
    [later] = newer.__annotations__["items"].__args__

    def change(state):
        state.items[0].a = 10
        state.items[1] = replace(state.items[1], a=20)
        state.items.insert(0, state.items.pop())

    state = after(newer, b"", lambda state: state.items.extend(later(k, k, str(k)) for k in range(3)), splits)
    assert loaded(newer, after(older, state, change, splits)).items == [later(2, 2, "2"), later(10, 0, "0"), later(20, 1, "1")]


def test_a_migration_can_rename_and_extend_a_collection():
    def migrate(fields):
        if "old" in fields:
            fields["items"] = fields.pop("old")
            fields["items"].append({"text": "b"})
        return fields

    old = make_dataclass("Old", [("old", DurableList[Turn], field(default_factory=DurableList))])
    new = holder(DurableList[Turn], __migrate__=staticmethod(migrate))
    state = after(old, b"", lambda state: state.old.append(Turn("a")))
    assert loaded(new, after(new, after(new, state))).items == [Turn("a"), Turn("b")]


@pytest.mark.parametrize(
    "hooks", [{}, {"__migrate__": staticmethod(dict)}, {"__post_init__": lambda self: setattr(self, "_a", 1)}]
)
def test_an_event_decodes_only_the_items_that_it_reads(hooks):
    decoded = []

    @dataclass
    class Counted:
        number: int

        @staticmethod
        def __migrate__(fields):
            decoded.append(fields["number"])
            return fields

    kind = holder(DurableList[Counted], **hooks)
    state = after(kind, b"", lambda state: state.items.extend(map(Counted, range(1000))))
    decoded.clear()
    state = after(kind, state, lambda state: (state.items.insert(3, Counted(-1)), state.items[-2:], state.items < []))
    assert not has_changed(kind, loaded(kind, state), state)
    assert {*decoded} == {-1, 0, 998, 999}


def test_a_read_only_method_may_read_items_but_not_change_them():
    kind = holder(DurableDict[str, Turn])
    stored = after(kind, b"", lambda state: state.items.update(a=Turn("a")))
    state = loaded(kind, stored)
    assert state.items["a"].text == "a"
    assert not has_changed(kind, state, stored)
    state.items["a"].tags.append("x")
    assert has_changed(kind, state, stored)


@both_forms
def test_an_item_that_cannot_be_stored_is_named(splits):
    kind = holder(DurableDict[str, Turn])
    state = after(kind, b"", lambda state: state.items.update(a=Turn("a")), splits)
    with pytest.raises(UsageError, match=r"state\.items\['a'\]\.text: the value is a int, but str is declared"):
        after(kind, state, lambda state: setattr(state.items["a"], "text", 1), splits)
    with pytest.raises(UsageError, match=r"state\.items\['b'\]"):
        after(kind, state, lambda state: state.items.update(b=object()), splits)


def test_an_item_that_no_longer_fits_its_type_fails_only_when_it_is_read():
    state = after(holder(DurableList[str]), b"", lambda state: state.items.extend(["1", "one"]))
    items = loaded(holder(DurableList[int]), state).items
    assert items[0] == 1
    with pytest.raises(UsageError, match=r"DurableList\[1\]"):
        items[1]


def test_a_stored_extension_cannot_pose_as_a_collection():
    state = after(dict, b"", lambda state: state.update(secret=DurableList([1])))
    forged = msgpack.unpackb(state.root)["secret"]
    with pytest.raises(UsageError, match="reserved for its collections"):
        after(dict, state, lambda state: state.update(mine=forged))


@pytest.mark.parametrize("hint", [list[Turn], DurableList[Turn], Any])
def test_a_collection_can_be_an_argument_or_a_result(hint):
    kind = holder(DurableList[Turn])
    items = loaded(kind, after(kind, b"", lambda state: state.items.append(Turn("a")))).items
    value = TypedValue(hint, "result")
    assert value.load(value.dump(items)) == [Turn("a")]
    assert value.dump_json(items) == b'[{"text":"a","tags":[]}]'


def test_a_state_with_collections_can_be_shown_without_its_classes():
    state = after(dict, b"", lambda state: state.update(a=DurableList([Turn("a")]), b=DurableDict({(1, 2): Decimal(3)})))
    assert readable(state) == {"a": [{"text": "a", "tags": []}], "b": [[[1, 2], "3"]]}


def test_copies_are_independent_as_for_plain_collections():
    kind = holder(DurableDict[str, Turn])
    state = loaded(kind, after(kind, b"", lambda state: state.items.update(a=Turn("a"), b=Turn("b"))))
    del state.items["b"]
    shallow, deep = copy.copy(state.items), copy.deepcopy(state.items)
    state.items["a"].text = "changed"
    assert asdict(state)["items"] == shallow == {"a": Turn("changed")}
    assert deep == {"a": Turn("a")}


def test_changing_a_dict_while_iterating_over_it_raises():
    kind = holder(DurableDict[str, int])
    items = loaded(kind, after(kind, b"", lambda state: state.items.update(a=1, b=2))).items
    with pytest.raises(RuntimeError, match="changed size"):
        [items.pop(key) for key in items]


@pytest.mark.parametrize(
    "expression",
    [
        *("f'{c} {d!r} {[c, {1: d}]} {c!a:>9}'", "'%s %s' % (c, d)", "'%(7)s' % d", "c.append(c) or c", "d.update(a=d) or d"),
        *("2 * c", "c * -1", "c * 1.5", "c.__imul__(2)", "c.__imul__(0)", "c < (1,)", "c['a']", "d.fromkeys('ab', 1)"),
        *("(r := reversed(c), c.append(1)) and next(r)", "c.sort(key=lambda one: c.append(1) or 0)", "d.keys() & ['1', 'x']"),
        *("(r := iter(d.items()), d.pop('9')) and next(r)", "1 in d.items()", "['1', 1] in d.items()", "{**d.keys().mapping}"),
    ],
)
def test_an_expression_has_the_result_that_it_has_with_plain_collections(expression):
    def result(names):
        try:
            return repr(eval(expression, names))  # noqa: S307
        except (TypeError, ValueError, RuntimeError) as error:
            return type(error)

    items, entries = [*map(str, range(300))], {str(number): number for number in range(300)}
    stored = after(dict, b"", lambda state: state.update(c=DurableList(items), d=DurableDict(entries)))
    assert result(loaded(dict, stored)) == result({"c": items, "d": entries})
