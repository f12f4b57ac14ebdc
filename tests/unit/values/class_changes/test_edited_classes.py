"""A stored value keeps its meaning, or is refused, when a deploy edits or moves its class."""

# ruff: noqa: S307  # Each release has its own classes, so hints and values are text that is evaluated in its module.

import asyncio
import json
import sys
import textwrap
import types
from datetime import date
from decimal import Decimal
from typing import Any

import msgpack
import pytest

from trilogue.client import ConflictingKey, DurableList, Forbidden, UsageError
from trilogue.client.calls.repeats import original_body
from trilogue.commits.calls.call_messages import CALL, CallMessage, pack_call
from trilogue.commits.calls.outcomes import describe_error, error_of_failure
from trilogue.commits.calls.readable import readable
from trilogue.durable.states import StateCodec
from trilogue.values.class_changes.names import without_names
from trilogue.values.codec import ValueCodec
from trilogue.values.methods.parameters import UntypedParameter
from trilogue.values.methods.typed_value import TypedValue
from trilogue.values.value_format import Memory, split
from value_routes import holder_of, method_of

HEADER = """
import enum
from dataclasses import dataclass, field
from datetime import date
from decimal import Decimal
from typing import Annotated, Any, Literal, NamedTuple

import pydantic
from typing_extensions import TypedDict
from trilogue import DurableDict, DurableList
"""


@pytest.fixture
def release(monkeypatch):
    """Return a function that loads source code as a module, in place of that module's earlier release."""

    def load(source, name="shop"):
        monkeypatch.setitem(sys.modules, name, module := types.ModuleType(name))
        exec(compile(HEADER + textwrap.dedent(source), name, "exec", dont_inherit=True), vars(module))
        return module

    return load


def in_state(hint, value=None):
    kind = holder_of(hint, value)
    return lambda: StateCodec(kind, splits=True).save(kind())[0], lambda packed: StateCodec(kind).load(packed).value


def as_item(hint, value=None):
    dump, load = in_state(DurableList[hint], DurableList([value]))
    return dump, lambda packed: load(packed)[0]


def as_argument(hint, value=None):
    method = method_of(hint, module="shop")
    return lambda: method.encode([value], {}), lambda packed: method.decode(packed, False)["value"]


def as_result(hint, value=None):
    method = method_of(hint)
    return lambda: method.outcome_of(value, False), method.value_of


def as_signal(hint, value=None):
    receiver = UntypedParameter(hint, method_of(hint).signature.parameters["value"], "shop")
    return lambda: TypedValue(Any, "signal").dump_untyped(value), receiver.load


def as_step_result(hint, value=None):
    codec = ValueCodec(msgpack_compatible=True)
    return lambda: codec.dump(value), codec.load


def in_exception(hint, value=None):
    def dump():
        error = ValueError()
        error.value = value
        return describe_error(error)

    return dump, lambda failure: error_of_failure(failure).value


TYPED = (in_state, as_item, as_argument, as_result)
ROUTES = (*TYPED, as_signal, as_step_result, in_exception)


@pytest.fixture
def deployed(release):
    """Return a function that stores a value with one release, and loads it with another. It also returns the later module."""

    def run(old, new, hint, value, route=in_state, later_hint=None):
        names = vars(release(old))
        dump, _ = route(eval(hint, names), eval(value, names))
        packed = dump()
        module = release(new)
        _, load = route(eval(later_hint or hint, vars(module)))
        return load(packed), module

    return run


USERS = """
@dataclass(frozen=True)
class Order:
    item: Item
    note: str = ""

@dataclass(frozen=True)
class Rush(Order):
    pass

class Model(pydantic.BaseModel):
    item: Item
    note: str = ""

class Row(TypedDict):
    item: Item

class Pair(NamedTuple):
    note: str
    item: Item

class Root(pydantic.RootModel[Item]):
    pass

class Dated(pydantic.BaseModel):
    item: Item
    day: date = date.min

    @pydantic.field_serializer("day")
    def as_text(self, day):
        return day.isoformat()

class DatedModel(Dated):
    note: str = ""

@dataclass
class Wrapped:
    item: Annotated[Item, pydantic.WrapSerializer(lambda item, serialize: serialize(item))]
"""
PLACES = [
    ("Item", "ITEM"), ("Any", "ITEM"), ("Item | None", "ITEM"), ("Item | Decimal", "ITEM"), ("list[Item]", "[ITEM, ITEM]"),
    ("dict[str, Item]", "{'a': ITEM}"), ("Order", "Order(ITEM)"), ("Order", "Rush(ITEM)"), ("Model", "Model(item=ITEM)"),
    ("list[Order | Model]", "[Order(ITEM)]"), ("Row", "{'item': ITEM}"), ("Pair", "Pair('', ITEM)"), ("Root", "Root(ITEM)"),
    ("DurableList[Item]", "DurableList([ITEM])"),
]  # fmt: skip
KEYS = [("set[Item]", "{ITEM}"), ("dict[Item, int]", "{ITEM: 1}"), ("DurableDict[Item, int]", "DurableDict({ITEM: 1})")]


def an_enum(members, base="Enum", item="Item.PAID", extra=""):
    lines = "".join(f"    {one if '=' in one else f'{one} = enum.auto()'}\n" for one in members.split())
    return f"class Item(enum.{base}):\n{lines}{extra}\nITEM = {item}\n{USERS}"


def a_tuple(fields, item, extra=""):
    return "class Item(NamedTuple):\n" + "".join(f"    {one}\n" for one in fields) + f"{extra}\nITEM = Item({item})\n{USERS}"


def a_quote(fields, item, extra=""):
    lines = "".join(f"    {one}\n" for one in fields)
    return f"@dataclass(frozen=True)\nclass Item:\n{lines}{extra}\nITEM = Item({item})\n{USERS}"


TO_CENTS = """
    @staticmethod
    def __migrate__(fields):
        if "euros" in fields:
            assert type(fields["euros"]) is str
            fields["cents"] = str(100 * Decimal(fields.pop("euros")))
        return fields
"""
QUOTES = a_quote(["euros: Decimal"], "Decimal(30)"), a_quote(["cents: Decimal = Decimal(0)"], "Decimal(3000)", TO_CENTS)
EDITS = {
    "member inserted": (an_enum("NEW PAID SENT"), an_enum("NEW LOST PAID SENT")),
    "members reordered": (an_enum("NEW PAID", "IntEnum"), an_enum("PAID NEW", "IntEnum")),
    "flag inserted": tuple(an_enum(one, "Flag", "Item.NEW | Item.PAID") for one in ("NEW PAID SENT", "NEW LOST PAID SENT")),
    "fields reordered": (
        a_tuple(["day: date", "count: int"], "date.max, 2"),
        a_tuple(["count: int", "day: date", "note: str = ''"], "2, date.max"),
    ),
    "field migrated": (a_tuple(["euros: Decimal"], "Decimal(30)"), a_tuple(["cents: Decimal"], "Decimal(3000)", TO_CENTS)),
    "class migrated": QUOTES,
}


@pytest.mark.part("programs")
@pytest.mark.parametrize("edit", EDITS)
@pytest.mark.parametrize("route", ROUTES)
def test_a_value_keeps_its_meaning_wherever_it_was_stored(deployed, edit, route):
    for hint, value in PLACES + KEYS:
        loaded, shop = deployed(*EDITS[edit], hint, value, route)
        assert loaded == eval(value, vars(shop)), hint


@pytest.mark.parametrize("route", TYPED)
@pytest.mark.parametrize(("hint", "value"), [("Dated", "Dated(item=ITEM)"), ("Wrapped", "Wrapped(ITEM)")])
def test_what_a_custom_serializer_has_written_is_migrated_and_never_becomes_another_member(deployed, route, hint, value):
    for old, new in [QUOTES, (an_enum("NEW PAID"), an_enum("NEW PAID LOST"))]:
        loaded, shop = deployed(old, new, hint, value, route)
        assert loaded == eval(value, vars(shop))
    with pytest.raises(UsageError, match=r"item: the stored Item\.PAID would now be Item\.LOST: give PAID its former value 2"):
        deployed(*EDITS["member inserted"], hint, value, route)
    with pytest.raises(UsageError, match=r"has the fields \(x, y\), which would now be \(y, x\)"):
        deployed(a_tuple(["x: int", "y: int"], "1, 2"), a_tuple(["y: int", "x: int"], "2, 1"), hint, value, route)


def test_a_serializer_that_writes_names_is_not_disturbed_by_a_new_member(deployed):
    named = """
class Named(pydantic.BaseModel):
    items: list[Annotated[Item, pydantic.PlainSerializer(lambda one: one.name), pydantic.BeforeValidator(Item.__getitem__)]]
"""
    loaded, shop = deployed(*(one + named for one in EDITS["member inserted"]), "Named", "Named(items=['PAID', 'SENT'])")
    assert loaded.items == [shop.Item.PAID, shop.Item.SENT]


def test_a_value_that_stands_for_a_member_and_a_cell_of_a_table_never_become_another_member(deployed):
    more = "import pandas\nclass Values(pydantic.BaseModel, use_enum_values=True):\n    item: Item\n"
    old, new = (one + more for one in EDITS["member inserted"])
    for hint, value in [("Values", "Values(item=ITEM)"), ("Any", "pandas.Series([ITEM, 'a'])")]:
        deployed(old, old, hint, value)
        with pytest.raises(UsageError, match=r"Item\.PAID would now be Item\.LOST"):
            deployed(old, new, hint, value)


RETYPED = [
    ("Row", "{'item': ITEM}", "Order", "Order(ITEM)"),
    ("Order", "Order(ITEM)", "Row", "{'item': ITEM, 'note': ''}"),
    ("Item", "ITEM", "Root", "Root(ITEM)"),
    ("Root", "Root(ITEM)", "Item", "ITEM"),
    ("Item", "ITEM", "Item | enum.Enum('Other', 'A B C')", "ITEM"),
    ("list[Item]", "[ITEM]", "set[Item]", "{ITEM}"),
    ("list[Item]", "[ITEM]", "DurableList[Item]", "[ITEM]"),
    ("Order", "Order(ITEM)", "Order | Pair", "Order(ITEM)"),
    ("Model", "Model(item=ITEM)", "DatedModel", "DatedModel(item=ITEM)"),
    ("Order", "Order(ITEM)", "Wrapped", "Wrapped(ITEM)"),
    ("list[Item]", "[ITEM]", "list[Item] | list[date]", "[ITEM]"),
]


@pytest.mark.parametrize(("hint", "value", "later_hint", "expected"), RETYPED)
def test_a_changed_hint_converts_a_member_but_never_to_another_one(deployed, hint, value, later_hint, expected):
    old, new = EDITS["member inserted"]
    loaded, shop = deployed(old, old, hint, value, later_hint=later_hint)
    assert loaded == eval(expected, vars(shop))
    try:
        loaded, shop = deployed(old, new, hint, value, later_hint=later_hint)
    except UsageError as error:
        assert "Item.PAID would now be Item.LOST" in str(error)  # noqa: PT017
    else:
        assert loaded == eval(expected, vars(shop))


@pytest.mark.parametrize("route", ROUTES[:-1])
@pytest.mark.parametrize("members", ["NEW SENT", "NEW SETTLED SENT"], ids=["removed", "renamed"])
def test_a_member_whose_value_has_another_name_is_refused_with_the_remedy(deployed, route, members):
    with pytest.raises(UsageError, match=r"Item has no member PAID, and its stored value 2 now belongs to S.* an alias"):
        deployed(an_enum("NEW PAID SENT"), an_enum(members, item="0"), "Item", "ITEM", route)


def test_a_removed_flag_is_refused(deployed):
    with pytest.raises(UsageError, match="Item has no member PAID"):
        deployed(EDITS["flag inserted"][0], an_enum("NEW SENT", "Flag", "0"), "Item", "ITEM")


def test_an_alias_renames_a_member_in_both_directions(deployed):
    old, new = an_enum("NEW PAID"), an_enum("NEW SETTLED PAID=SETTLED")
    assert deployed(old, new, "Item", "ITEM")[0].name == "SETTLED"
    assert deployed(new, old, "Item", "ITEM")[0].name == "PAID"


def test_an_alias_that_has_moved_on_does_not_take_the_stored_member_with_it(deployed):
    with pytest.raises(UsageError, match="no member PAID"):
        deployed(an_enum("NEW PAID USUAL=PAID"), an_enum("NEW SENT USUAL=NEW", item="0"), "Item", "ITEM")


def test_a_member_whose_value_is_text_is_stored_as_that_alone_and_can_be_renamed(deployed, release):
    old = an_enum("PAID='p'")
    assert deployed(old, an_enum("SETTLED='p'", item="0"), "Item", "ITEM")[0].name == "SETTLED"
    shop = release(old)
    assert ValueCodec(shop.Item).dump(shop.ITEM) == msgpack.packb("p")


@pytest.mark.parametrize("route", ROUTES)
def test_missing_supplies_a_member_whose_name_and_value_are_gone(deployed, route):
    new = an_enum("NEW", item="0", extra="    _missing_ = classmethod(lambda cls, value: cls.NEW)")
    assert deployed(an_enum("NEW PAID"), new, "Item", "ITEM", route)[0].name == "NEW"


@pytest.mark.parametrize("route", [in_state, as_step_result])
@pytest.mark.parametrize(
    ("fields", "text"),
    [
        (["x: int", "z: int = 0"], "Item no longer has the stored field 'y'"),
        (["x: int"], "Item no longer has the stored field 'y'"),
        (["z: int", "x: int", "y: int"], "the stored Item lacks the field 'z'"),
    ],
)
def test_a_named_tuple_whose_fields_cannot_be_matched_is_refused_with_the_remedy(deployed, route, fields, text):
    with pytest.raises(UsageError, match=f"{text}.*Item.__migrate__"):
        deployed(a_tuple(["x: int", "y: int"], "1, 2"), a_tuple(fields, "0, " * len(fields)), "Item", "ITEM", route)


@pytest.mark.parametrize("edit", ["member inserted", "fields reordered"])
@pytest.mark.parametrize("route", [in_state, as_step_result])
def test_a_value_keeps_its_meaning_when_a_migration_moves_it(deployed, edit, route):
    old, new = EDITS[edit]
    old += "@dataclass\nclass Cart:\n    order: Order\n"
    new += """
@dataclass
class Cart:
    items: list[Item]

    @staticmethod
    def __migrate__(fields):
        return {"items": [fields["order"]["item"]]} if "order" in fields else fields
"""
    loaded, shop = deployed(old, new, "Cart", "Cart(Order(ITEM))", route)
    assert loaded.items == [shop.ITEM]


def test_a_migration_that_expects_real_values_gets_them_from_a_value_that_was_stored_with_its_types(deployed):
    migration = "    __migrate__ = staticmethod(lambda fields: {'year': fields['day'].year} if 'day' in fields else fields)"
    old, new = a_quote(["day: date"], "date.max"), a_quote(["year: int"], "0", migration)
    assert deployed(old, new, "Item", "ITEM", as_signal)[0].year == date.max.year


def test_the_error_of_a_migration_names_its_class(deployed):
    new = a_quote(["cents: int"], "0", "    @staticmethod\n    def __migrate__(fields): fields['euros']")
    with pytest.raises(UsageError, match=r"Item\.__migrate__ has raised KeyError\('euros'\)"):
        deployed(QUOTES[1], new, "Item", "ITEM", as_step_result)


def test_a_migration_runs_on_json_and_plain_data_only_if_their_keys_do_not_fit(release):
    shop = release(QUOTES[1].replace("        return fields", "        return {'cents': 1} | fields"))
    method = method_of(list[shop.Order])
    plain = [{"item": {"euros": "30"}}, {"item": {}}]
    expected = [shop.Order(shop.ITEM), shop.Order(shop.Item(Decimal(0)))]
    assert method.decode({"value": json.dumps(plain)}, True)["value"] == expected
    assert method.decode({"value": json.dumps(plain).replace('{"euros', '{ "euros')}, True)["value"] == expected
    dump, load = as_signal(list[shop.Order], plain)
    assert load(dump()) == expected


def test_a_removed_field_keeps_its_member_until_it_returns(release):
    old, new = EDITS["member inserted"]
    shop = release(old)
    packed, _ = StateCodec(shop.Model).save(shop.Model(item=shop.ITEM))
    codec = StateCodec(release("@dataclass\nclass Model:\n    note: str = ''").Model)
    packed, _ = codec.save(codec.load(packed))
    assert StateCodec(release(new).Model).load(packed).item.name == "PAID"


@pytest.mark.parametrize(
    ("hint", "value", "released"),
    [
        ("Item", "ITEM", msgpack.packb(2)),
        ("Pair", "Pair('', ITEM)", msgpack.packb(["", 2])),
        ("list[Order]", "[Order(ITEM)]", msgpack.packb([{"item": 2, "note": ""}])),
        ("Dated", "Dated(item=ITEM, day=date.min)", msgpack.packb({"item": 2, "day": "0001-01-01"})),
        ("Any", "[ITEM]", b"\xc1" + msgpack.packb([[2], [None, None, {0: ["shop:Item", None, None]}]])),
    ],
)
def test_names_change_neither_the_data_nor_the_identity_of_a_call(release, hint, value, released):
    names = vars(release(an_enum("NEW PAID")))
    method = method_of(eval(hint, names), module="shop")
    packed = method.encode([value := eval(value, names)], {})["value"]
    assert packed != released == without_names(packed)
    assert (split(packed)[0], readable(packed)) == (split(released)[0], readable(released))
    assert method.decode({"value": released}, False)["value"] == value
    assert method.has_equal_arguments(*(CallMessage(CALL, "echo", {"value": one}) for one in (packed, released)))


def test_a_repeated_call_whose_original_cannot_be_read_is_sent_as_the_earlier_release_encoded_it(release):
    async def history(*_):
        raise Forbidden("no right to read")

    def original(body):
        return asyncio.run(original_body(conflict, history, "Actor/1", body, method, None, None))

    shop = release(an_enum("NEW PAID"))
    method, conflict = method_of(shop.Item), ConflictingKey("the key is taken")
    conflict._original_seq = 1
    released = pack_call(CALL, "echo", {"value": msgpack.packb(2)})
    assert original(pack_call(CALL, "echo", method.encode([shop.ITEM], {}))) == released
    with pytest.raises(ConflictingKey):
        original(released)


QUOTE = "@dataclass\nclass Quote:\n    cents: int\n"


def stored_quote(module="models"):
    return b"\xc1" + msgpack.packb([{"cents": 1}, [f"{module}:Quote", {"undeclared": True}, None]])


@pytest.mark.parametrize("old_module", ["gone", "loaded"])
def test_a_class_that_has_moved_is_found_by_its_name(release, monkeypatch, old_module):
    name = f"Quote_{old_module[0]}"  # The classes of other tests may still be alive.
    source, models = QUOTE.replace("Quote", name), release(QUOTE.replace("Quote", name), "models")
    packed = ValueCodec().dump(getattr(models, name)(1))
    release("", "models")
    if old_module != "loaded":
        monkeypatch.delitem(sys.modules, "models")
    pricing = release(source, "pricing")
    assert ValueCodec().load(packed) == getattr(pricing, name)(1)


def test_a_class_in_a_module_that_is_only_not_imported_is_not_taken_for_its_namesake(release, monkeypatch, tmp_path):
    (tmp_path / "lazy").mkdir()
    (tmp_path / "lazy" / "models.py").write_text(QUOTE)
    monkeypatch.syspath_prepend(tmp_path)
    release(QUOTE, "pricing")
    with pytest.raises(UsageError, match=r"lazy\.models\.Quote is not loaded"):
        ValueCodec().load(stored_quote("lazy.models"))
    assert "lazy" not in sys.modules


def test_a_moved_class_with_several_namesakes_is_refused_until_its_former_module_names_one(release):
    pricing = release(QUOTE, "pricing")
    release(QUOTE, "shipping")
    with pytest.raises(UsageError, match=r"former\.Quote has moved, and .*pricing and shipping .*each have"):
        ValueCodec().load(stored_quote("former"))
    release("from pricing import Quote", "former")
    assert ValueCodec().load(stored_quote("former")) == pricing.Quote(1)


def test_a_caller_cannot_reach_a_class_of_another_package_by_a_former_name(release):
    release(QUOTE.replace("Quote", "Locker"), "vault")
    with pytest.raises(UsageError, match=r"vault\.Locker is not accepted here"):
        ValueCodec().load(stored_quote("shop").replace(b"shop:Quote", b"shp:Locker"), Memory(package="shp"))


def test_a_moved_exception_is_found_but_no_namesake_in_another_library(release):
    errors = release("class Refunded(Exception): ...", "errors")
    failure = describe_error(ValueError())._replace(classes=["gone:Refunded", "gone:TimeoutError", "gone:UnpackException"])
    error = error_of_failure(failure)
    assert isinstance(error, errors.Refunded)
    assert not isinstance(error, TimeoutError | msgpack.UnpackException)


def test_a_class_in_another_package_counts_once_the_apps_module_imports_it(release):
    release("__path__ = []", "billing")
    models = release(QUOTE.replace("Quote", "Offer"), "billing.models")
    packed = stored_quote("former").replace(b"Quote", b"Offer")
    with pytest.raises(UsageError, match=r"former\.Offer is not loaded"):
        ValueCodec().load(packed)
    handler = "@App('offers').on('a')\ndef handle(event, ctx): ..."
    release(f"from trilogue import App\nfrom billing.models import Offer\n{handler}", "offers")
    assert ValueCodec().load(packed) == models.Offer(1)
