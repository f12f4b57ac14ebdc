"""A change that is not stored is reported: at the definition if it can be seen there, and otherwise when it happens."""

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

from trilogue.cluster import App
from trilogue.durable.states import StateCodec

pytestmark = pytest.mark.environments("pythons")

SHARED_CLIENT = object()


def at_definition(cls):
    app = App("app")
    app.actor(cls)
    return [*app.group.warnings]


def at_run_time(cls, change=None):
    """Run three calls, each on the committed state, and return their warnings."""
    warnings, packed = {}, b""
    for _ in range(3):
        codec = StateCodec(cls, warnings.setdefault)
        state = codec.load(packed)
        (change or cls.call)(state)
        packed, _ = codec.save(state)
    return [*warnings.values()]


def subjects(warnings):
    return sorted(text.split()[0] for text in warnings)


def test_an_attribute_that_a_method_assigns_is_reported_at_the_definition():
    @dataclass
    class Counter:
        count = 0
        total: ClassVar[int] = 0

        def __post_init__(self):
            self.hits = 0

        def call(self):
            self.count += 1
            self.total += 1
            self.hits += 1
            self._helper()
            setattr(self, "named", 1)  # noqa: B010

        def _helper(self):
            self.first, self.second = 1, 2

    expected = [f"Counter.{name}" for name in ("count", "first", "hits", "named", "second", "total")]
    assert subjects(at_definition(Counter)) == expected
    assert sorted(at_run_time(Counter)) == sorted(at_definition(Counter))  # Equal texts are published only once.


def test_a_class_attribute_that_a_method_changes_is_reported_at_the_definition():
    @dataclass
    class Cart:
        items = []  # noqa: RUF012
        by_id = {"a": {}}  # noqa: RUF012
        calls = 0

        def call(self):
            self.items.append(1)
            self.by_id["a"][uuid4()] = 1
            type(self).calls += 1

    assert subjects(at_definition(Cart)) == subjects(at_run_time(Cart)) == ["Cart.by_id", "Cart.calls", "Cart.items"]


def test_the_classes_within_a_state_are_checked_at_the_definition():
    @dataclass
    class Line:
        def discount(self):
            self.percent = 10

    class Gift(Line):
        note: str = ""
        KIND: str = "gift"

    @dataclass
    class Cart:
        lines: dict[str, list[Line | None]] = field(default_factory=dict)
        gift: Gift | None = None

        def call(self): ...

    warnings = at_definition(Cart)
    assert subjects(warnings) == ["Gift.note", "Gift.percent", "Line.percent"]
    assert any(text.endswith("put @dataclass above Gift") for text in warnings)


def test_an_attribute_that_loading_does_not_restore_is_reported_at_the_definition():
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

    assert subjects(at_definition(Ticket) + at_definition(Manual)) == ["Manual.items", "Ticket.code"]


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


@dataclass
class Shelf:
    item: Item = field(default_factory=Item)
    plain: Slotted = field(default_factory=Slotted)
    open: Unslotted | None = None
    others: list[Seeded | Stamped] = field(default_factory=list)
    seen = set()  # noqa: RUF012


@pytest.mark.parametrize(
    ("change", "subject"),
    [
        (lambda shelf: setattr(shelf, "label", "a"), "Shelf.label"),
        (lambda shelf: vars(shelf).update(client=object()), "Shelf.client"),
        (lambda shelf: setattr(shelf.item, "colour", "red"), "Item.colour"),
        (lambda shelf: setattr(shelf.item, "double", 7), "Item.double"),
        (lambda shelf: shelf.item.notes.append(1), "Item.notes"),
        (lambda shelf: setattr(shelf, "plain", Unslotted()) or setattr(shelf.plain, "more", 1), "Unslotted.more"),
        (lambda shelf: shelf.others.append(Seeded(1)), "Seeded.value"),
        (lambda shelf: shelf.others.append(Stamped()), "Stamped.id"),
        (lambda shelf: shelf.seen.add(uuid4()), "Shelf.seen"),
    ],
)
def test_a_change_that_the_classes_do_not_show_is_reported_when_it_happens(change, subject):
    assert subjects(at_run_time(Shelf, change)) == [subject]


def test_the_fast_path_notices_an_attribute_beside_slots():
    assert subjects(at_run_time(Unslotted, lambda state: setattr(state, "more", 1))) == ["Unslotted.more"]


def test_nothing_is_reported_if_nothing_is_lost():
    @dataclass
    class Shop:
        LIMIT = 10
        prices = {"tea": [2]}  # noqa: RUF012
        currency: Final = "EUR"
        registry: ClassVar[list[int]] = []
        items: list[Item] = field(default_factory=list)
        anything: Any = None

        def __post_init__(self):
            self.index = {}
            self.size = len(self.items)
            self._refresh()
            self._pattern = re.compile("a" * len(self.items))
            self._client = SHARED_CLIENT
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
            self.registry.append(1)
            self._scratch = self.summary
            self._refresh()
            self.anything = Item()
            self.anything.stored = 1  # An undeclared instance keeps all its attributes.

    class Open(pydantic.BaseModel, extra="allow"):
        _cache: dict = pydantic.PrivateAttr(default_factory=dict)

        def call(self):
            self.extra = self._cache["a"] = 1

    assert [*at_definition(Shop), *at_run_time(Shop), *at_definition(Open), *at_run_time(Open)] == []


@pytest.mark.parametrize("create", [object, threading.Lock, lambda: {"main": sqlite3.connect(":memory:")}])
def test_a_resource_that_is_created_at_every_call_is_reported(create):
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
        [text] = at_definition(cls)
        assert at_run_time(cls) == [text]
        assert re.match(rf"{cls.__name__}\._model .*post_init.*@app\.resource.*ctx\.resource\(…\)", text)
