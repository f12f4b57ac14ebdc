"""A change that would not be stored is refused: at the definition if it can be seen there, and otherwise when it happens."""

import logging
import re
import sqlite3
import threading
from dataclasses import InitVar, dataclass, field
from functools import cached_property
from typing import Any, ClassVar, Final
from uuid import uuid4

import pydantic
import pytest

from trilogue import DurableDict, DurableList
from trilogue.client import UsageError
from trilogue.cluster import App
from trilogue.durable.states import StateCodec

SHARED_CLIENT = object()


def define(cls):
    App("app").actor(cls)


def run_calls(cls, change=None, calls=3):
    """Run calls, each on the committed state."""
    packed = b""
    for _ in range(calls):
        codec = StateCodec(cls, is_strict=True, splits=True)
        state = codec.load(packed)
        (change or cls.call)(state)
        packed, _ = codec.save(state, is_last=True)


def refused(subject):
    return pytest.raises(UsageError, match=rf"^{re.escape(subject)} ")


@dataclass
class Counter:
    count = 0
    total: ClassVar[int] = 0

    def __post_init__(self):
        self.hits = 0
        self._seen = set()


@pytest.mark.parametrize("name", ["count", "total", "hits", "new", "_scratch"])
def test_assigning_an_attribute_that_is_not_a_field_fails_the_first_call(name):
    with refused(f"Counter.{name}"):
        run_calls(Counter, lambda counter: setattr(counter, name, 1), calls=1)


def test_changing_a_private_attribute_fails_the_first_call():
    with refused("Counter._seen"):
        run_calls(Counter, lambda counter: counter._seen.add(1), calls=1)


@pytest.mark.parametrize("name", ["items", "_items"])
@pytest.mark.parametrize("empty", [[], {}, set()])
def test_an_empty_container_without_a_hint_is_refused_at_the_definition(name, empty):
    with refused(f"Cart.{name}"):
        define(dataclass(type("Cart", (), {name: empty, "call": lambda self: None})))


@pytest.mark.parametrize(
    ("change", "name"),
    [
        (lambda cart: cart.items.append("ann's"), "items"),
        (lambda cart: cart.by_id["a"].update(ann=1), "by_id"),
        (lambda cart: cart._notes.append("ann's"), "_notes"),
        (lambda cart: setattr(type(cart), "calls", 1), "calls"),
    ],
)
def test_a_change_of_a_class_attribute_fails_its_call_and_reaches_no_other_actor(change, name):
    @dataclass
    class Cart:
        items = ["gift"]  # noqa: RUF012
        by_id = {"a": {}}  # noqa: RUF012
        _notes = ["welcome"]  # noqa: RUF012
        calls = 0

    for _ in range(2):
        with refused(f"Cart.{name}"):
            run_calls(Cart, change, calls=1)
        assert (Cart.items, Cart.by_id, Cart._notes, Cart.calls) == (["gift"], {"a": {}}, ["welcome"], 0)


def test_a_program_may_change_a_class_attribute_between_calls():
    @dataclass
    class Shop:
        LIMIT = 1
        PRICES = {}  # noqa: RUF012

        def call(self): ...

    define(Shop)
    run_calls(Shop)
    Shop.LIMIT = Shop.PRICES["tea"] = 2
    run_calls(Shop)
    assert (Shop.LIMIT, Shop.PRICES) == (2, {"tea": 2})


def test_a_subclass_without_its_decorator_is_named():
    class Gift(Item):
        note: str = ""

    @dataclass
    class Cart:
        gift: Gift = field(default_factory=Gift)

    with pytest.raises(UsageError, match=r"Gift\.note .* put @dataclass above Gift"):
        run_calls(Cart, lambda cart: setattr(cart.gift, "note", "for ann"))


def test_an_attribute_that_loading_does_not_restore_is_refused_at_the_definition():
    @dataclass
    class Ticket:
        def __post_init__(self):
            self.code = uuid4()

        def call(self): ...

    @dataclass(init=False)
    class Manual:
        def __init__(self):
            self.items = []

        def call(self): ...

    with refused("Ticket.code"):
        define(Ticket)
    with refused("Manual.items"):
        define(Manual)


@dataclass
class Item:
    size: int = 0

    def __post_init__(self):
        self.double = 2 * self.size
        self.notes = []


@dataclass(slots=True)
class Slotted:
    size: int = 0


class Unslotted(Slotted):
    pass


@dataclass
class Seeded:
    seed: InitVar[int]

    def __post_init__(self, seed):
        self.value = seed


@dataclass
class Stamped:
    def __post_init__(self):
        self.id = uuid4()


class Login(pydantic.BaseModel):
    password: str = pydantic.Field("", exclude=True)
    _tries: int = 0


@dataclass
class Turn:
    text: str = ""


@dataclass
class Shelf:
    item: Item = field(default_factory=Item)
    plain: Slotted = field(default_factory=Slotted)
    open: Unslotted | None = None
    login: Login = field(default_factory=Login)
    others: list[Seeded | Stamped | Item | Login] = field(default_factory=list)
    turns: DurableList[Turn] = field(default_factory=DurableList)
    logins: DurableDict[str, Login] = field(default_factory=DurableDict)


def with_new(item, change):
    return lambda shelf: shelf.others.append(new := item()) or change(new)


@pytest.mark.parametrize(
    ("change", "subject"),
    [
        (lambda shelf: setattr(shelf, "label", "a"), "Shelf.label"),
        (lambda shelf: vars(shelf).update(client=object()), "Shelf.client"),
        (lambda shelf: setattr(shelf.item, "colour", "red"), "Item.colour"),
        (lambda shelf: setattr(shelf.item, "double", 7), "Item.double"),
        (lambda shelf: shelf.item.notes.append(1), "Item.notes"),
        (with_new(Item, lambda item: item.notes.append(1)), "Item.notes"),
        (lambda shelf: setattr(shelf, "plain", Unslotted()) or setattr(shelf.plain, "more", 1), "Unslotted.more"),
        (lambda shelf: shelf.others.append(Seeded(1)), "Seeded.value"),
        (lambda shelf: shelf.others.append(Stamped()), "Stamped.id"),
        (lambda shelf: setattr(shelf.login, "password", "secret"), "Login.password"),
        (lambda shelf: shelf.others.append(Login(password="secret")), "Login.password"),
        (lambda shelf: setattr(shelf.login, "_tries", 1), "Login._tries"),
        (with_new(Login, lambda login: setattr(login, "_tries", 1)), "Login._tries"),
        (lambda shelf: shelf.turns.append(Turn()) or setattr(shelf.turns[0], "is_read", True), "Turn.is_read"),
        (lambda shelf: shelf.logins.update(ann=Login(password="secret")), "Login.password"),
    ],
)
def test_a_change_within_a_state_is_refused_at_its_first_call(change, subject):
    with refused(subject):
        run_calls(Shelf, change, calls=1)


def test_the_fast_path_notices_an_attribute_beside_slots():
    with refused("Unslotted.more"):
        run_calls(Unslotted, lambda state: setattr(state, "more", 1))


def test_nothing_is_refused_if_nothing_is_lost():
    library = type("Reply", (pydantic.BaseModel,), {"__module__": "json.decoder", "__annotations__": {"_id": str}, "_id": ""})

    @dataclass
    class Shop:
        LIMIT = 10
        prices = {"tea": [2]}  # noqa: RUF012
        currency: Final = "EUR"
        registry: ClassVar[list[int]] = []
        items: list[Item] = field(default_factory=list)
        logins: DurableList[Login] = field(default_factory=DurableList)
        reply: library | None = None
        anything: Any = None

        def __post_init__(self):
            self.index = {}
            self.size = len(self.items)
            self._refresh()
            self._pattern = re.compile("a" * len(self.items))
            self._client = SHARED_CLIENT
            self._lock = threading.Lock()
            self.log = logging.getLogger("shop")

        def _refresh(self):
            self.total = sum(one.size for one in self.items)
            self.index.update((at, one.size) for at, one in enumerate(self.items))
            if self.items:
                self.newest = self.items[-1].size

        @property
        def first(self):
            return self.items[0]

        @first.setter
        def first(self, item):
            self.items[0] = item

        @cached_property
        def summary(self):
            return uuid4()

        def call(self):
            self.items.append(Item(self.prices["tea"][0] + self.LIMIT))
            self.items[-1].size += 1  # This leaves a derived attribute out of date.
            self.first = Item(1)
            self.size += 1
            self.registry.append(self.summary.int)
            self.logins.append(Login())
            self._refresh()
            self.reply = library()
            self.reply._id = "a library's own"
            self.anything = Item()
            self.anything.stored = 1  # An undeclared instance keeps all its attributes.

    class Open(pydantic.BaseModel, extra="allow"):
        def call(self):
            self.extra = 1

    for cls in (Shop, Open):
        define(cls)
        run_calls(cls)
    assert len(Shop.registry) == 3


@pytest.mark.parametrize("create", [object, threading.Lock, lambda: {"main": sqlite3.connect(":memory:")}])
def test_a_resource_that_is_created_at_every_call_is_a_warning(create, caplog):
    @dataclass
    class Scorer:
        def __post_init__(self):
            self._model = create()

        def call(self): ...

    class Validated(pydantic.BaseModel):
        _model: Any = None

        def model_post_init(self, context):
            self._model = create()

        def call(self): ...

    for cls in (Scorer, Validated):
        caplog.clear()
        define(cls)
        run_calls(cls)
        [text] = caplog.messages
        assert re.match(rf"{cls.__name__}\._model .*post_init.*@app\.resource.*ctx\.resource\(…\)", text)
