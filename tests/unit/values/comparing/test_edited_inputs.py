"""After an edit, a step's inputs are equal exactly if its function gets equal values."""

import sys
import types
from functools import partial

import pytest

from trilogue.durable.replay.inputs import Exemptions, Inputs, StoredInputs

HEADER = """
import uuid
from dataclasses import dataclass, field
from functools import partial, wraps
from typing import NamedTuple
from pydantic import BaseModel, Field
PAYEE, client, unset = "shop", object(), object()
def pay(payer, amount=0, timeout=30, *, tags=(), note=None, tools=unset): pass
def anything(*arguments, **keywords): pass
class Service:
    def pay(self, payer, amount=0): pass
    __call__ = __init__ = pay
@wraps(pay)
def wrapped(*arguments, **keywords): pass
def make(net=10, gross=12, same=10, log=[]):
    return partial({})
"""


@pytest.fixture
def load(monkeypatch):
    """Return the work of a release. Its source is the arguments of `partial`, and before a semicolon its definitions."""

    def load(source):
        definitions, _, step = source.rpartition(";")
        monkeypatch.setitem(sys.modules, "shop", module := types.ModuleType("shop"))
        exec(HEADER.format(step) + definitions, vars(module))
        return module.make()

    return load


def record(work, *exempt):
    stored, running = Inputs().read(work, Exemptions(exempt))
    return stored if running is None else stored._replace(digest=running.after_run())


def line(*fields, name="Line", kind="dataclass"):
    start = f"@dataclass\nclass {name}:" if kind == "dataclass" else f"class {name}({kind}):"
    return "\n    ".join([start, *fields]) + "\n"


LINE = line("count: int = 1")
EQUAL = {
    "a keyword": ("pay, 'ann', 5", "pay, amount=5, payer='ann'"),
    "a keyword of a method": ("Service(0).pay, 'ann', 5", "Service(0).pay, 'ann', amount=5"),
    "a keyword of a callable object": ("Service(0), 'ann', 5", "Service(0), 'ann', amount=5"),
    "a keyword of a class": ("Service, 'ann', 5", "Service, 'ann', amount=5"),
    "a keyword of a decorated function": ("wrapped, 'ann', 5", "wrapped, 'ann', amount=5"),
    "only numbers": ("def add(a, b): pass;add, 1, 2", "def add(a, b): pass;add, b=2, a=1"),
    "spelled-out defaults": ("pay, 'ann'", "pay, 'ann', 0, 30.0, tags=[], note=None, tools=unset"),
    "a new parameter": ("def f(a): pass;f, 1", "def f(a, b=2): pass;f, 1, 2"),
    "a new default that is not passed": ("def f(a=1): pass;f", "def f(a=2): pass;f"),
    "a former default that is passed": ("def f(a=1): pass;f", "def f(a=2): pass;f, 1"),
    "renamed parameters": ("def f(a, b): pass;f, 1, 'x'", "def f(c, d): pass;f, 1, d='x'"),
    "a renamed variable": ("lambda: pay(net)", "lambda: pay(same)"),
    "a renamed variable of a callback": ("pay, lambda: net", "pay, payer=lambda: same"),
    "a lambda and its call": (
        "lambda: pay(PAYEE, net, 5, note='x', tools=client)",
        "pay, PAYEE, net, 5, note='x', tools=client",
    ),
    "a renamed class": (f"{LINE};pay, [Line(2)]", f"{line('count: int = 1', name='Item')};pay, [Item(2)]"),
    "a class with an alias": (f"{LINE};pay, Line(2)", f"{line('count: int = 1', name='Item')}Line = Item;pay, Item(2)"),
    "a changed default of a field": (f"{LINE};pay, [Line(1), Line(2)]", f"{line('count: int = 2')};pay, [Line(1), Line(2)]"),
    "a field that gains a default": (f"{line('count: int')};pay, [Line(1)]", f"{LINE};pay, [Line(1)]"),
}
for kind, added in [
    ("dataclass", "gift: bool = False"),
    ("dataclass", "tags: list = field(default_factory=list)"),
    ("dataclass", "tags: list = field(default_factory=lambda: ['new'])"),
    ("dataclass", "wrap: Wrap = field(default_factory=Wrap)"),
    ("BaseModel", "tags: list = ['new']"),
]:
    for place in ("Line(count=2)", "{'a': [(Line(count=2),)]}"):
        old, new = line("count: int", kind=kind), line("size: int = 3", name="Wrap") + line("count: int", added, kind=kind)
        EQUAL[f"{added} in {place}"] = f"{old};pay, {place}", f"{new};pay, {place}"

DIFFERENT = {
    "a value by keyword": ("pay, 'ann', 5", "pay, 'ann', amount=6", ["amount"]),
    "another parameter": ("pay, 'ann', amount=5", "pay, 'ann', note=5", ["amount", "note"]),
    "another keyword": ("anything, cents=5", "anything, euros=5", ["cents", "euros"]),
    "swapped values": ("pay, 1, 2", "pay, amount=1, payer=2", ["amount", "payer"]),
    "swapped and renamed": ("def f(a, b): pass;f, 1, 2", "def f(c, d): pass;f, 2, 1", ["c", "d"]),
    "a default and another value": ("pay, 'ann'", "pay, 'ann', timeout=60", ["timeout"]),
    "a value that has become the default": ("def f(a=1): pass;f, 1", "def f(a=2): pass;f, 2", ["a"]),
    "a list in place of a marker": ("pay, 'ann'", "pay, 'ann', tools=[1]", ["tools"]),
    "a number and an object": ("pay, 10", "pay, client", ["payer"]),
    "another variable": ("lambda: pay(net)", "lambda: pay(gross)", ["gross", "net"]),
    "one more variable": ("lambda: pay(net)", "lambda: pay(net + gross)", ["gross"]),
    "one more equal variable": ("lambda: pay(net)", "lambda: pay(net + same)", ["same"]),
    "another default of a lambda": ("lambda a=net: pay(a)", "lambda b=gross: pay(b)", ["a", "b"]),
    "another variable of a callback": ("pay, lambda: net", "pay, lambda: gross", ["argument 1's gross", "argument 1's net"]),
    "a call with another variable": ("lambda: pay(net)", "pay, gross", ["net", "payer"]),
    "a call with another constant": ("lambda: pay(10)", "pay, 12", ["payer"]),
    "a changed default of a field": (f"{LINE};pay, [Line()]", f"{line('count: int = 2')};pay, [Line()]", ["payer"]),
    "None and a default": (f"{LINE};pay, Line()", f"{LINE};pay, Line(None)", ["payer.count"]),
    "a new field with a value": (f"{LINE};pay, Line()", f"{LINE}    tip: int = 0;pay, Line(tip=5)", ["payer.tip"]),
    "another class": (
        *(f"{LINE}{line('count: int = 1', name='Refund')};pay, {one}()" for one in ("Line", "Refund")),
        ["payer"],
    ),
}


@pytest.mark.parametrize("step", [1, -1], ids=["deploy", "rollback"])
class TestInBothDirections:
    @pytest.mark.parametrize("edit", EQUAL)
    def test_equal_values_are_equal(self, load, edit, step):
        first, second = EQUAL[edit][::step]
        stored = record(load(first))
        assert Inputs().difference(load(second), stored) is None

    @pytest.mark.parametrize("edit", DIFFERENT)
    def test_different_values_differ(self, load, edit, step):
        first, second = DIFFERENT[edit][:2][::step]
        stored = record(load(first))
        found = Inputs().difference(load(second), stored)
        assert found is not None
        assert step < 0 or [*found.labels] == DIFFERENT[edit][2]


@pytest.mark.parametrize(
    ("kind", "added"),
    [("NamedTuple", "gift: bool = False"), ("BaseModel", "id: uuid.UUID = Field(default_factory=uuid.uuid4)")],
)
def test_a_named_tuple_may_gain_a_default_and_a_record_a_drawn_one(load, kind, added):
    stored = record(load(f"{line('count: int', kind=kind)};pay, [Line(count=2)]"))
    new = line("count: int", added, kind=kind)
    assert [bool(Inputs().difference(load(f"{new};pay, [Line(count={n})]"), stored)) for n in (2, 3)] == [False, True]


def test_a_log_that_the_step_changes_may_be_renamed():
    log, net = [], 10
    stored, running = Inputs().read(partial(lambda: log.append(net)))
    log.append(net)
    lines = log
    assert Inputs().difference(partial(lambda: lines.append(net)), stored._replace(digest=running.after_run())) is None


@pytest.mark.parametrize(
    ("step", "name"),
    [
        ("pay, {other}, {exempt}", "amount"),
        ("anything, {other}, key={exempt}", "key"),
        ("lambda a={other}, b={exempt}: 0", "b"),
        ("pay, {other}, lambda n={exempt}: 0", "amount"),
        (f"{LINE}    note: int = 0;pay, Line({{other}}, {{exempt}})", "payer.note"),
    ],
)
@pytest.mark.parametrize("is_recorded_exempt", [False, True])
def test_only_the_exempt_input_may_differ_and_nothing_of_it_is_stored(load, step, name, is_recorded_exempt):
    stored = record(load(step.format(other=5, exempt=7_777)), *[name] * is_recorded_exempt)
    exempt = Exemptions([name] * (not is_recorded_exempt))
    found = [Inputs().difference(load(step.format(other=other, exempt=8)), stored, exempt) for other in (5, 6)]
    assert [*map(bool, found)] == [False, True]
    assert ("7777" in repr(stored)) != is_recorded_exempt


def test_a_difference_shows_the_values_that_differ_wherever_they_are(load):
    secrets = line("count: int", "password: str", "pin: int = field(repr=False)")
    step = f"{secrets};pay, 'x' * 500, 'y' * 500, 'z' * 500, note=Line"
    stored = record(load(f"{step}(2, 'hunter2', 1234)"))
    found = Inputs().difference(load(f"{step}(3, 'other', 1234)"), stored)
    assert found[1:] == tuple(f"note.count={n}, note.password=<hidden>" for n in (2, 3))
    assert not any(secret in repr(stored) for secret in ("hunter2", "1234"))


# The steps that release 0.9.0 has recorded, with edits that leave them equal and edits that do not.
RELEASED = {
    "def add(a, b): pass;add, 1, 2": (["def add(a, b): pass;add, 1, b=2"], ["def add(a, b): pass;add, 2, 1"]),
    "pay, 'ann', 5, note=[1]": (
        ["pay, 'ann', amount=5, timeout=30, note=[1]"],
        ["pay, 'ann', 6, note=[1]", "pay, 'ann', 5, note=[2]"],
    ),
    "pay, payer='ann', amount=5": (["pay, 'ann', 5"], ["pay, 5, 'ann'"]),
    "lambda: pay(net, client)": (["lambda: pay(same)"], ["lambda: pay(gross)"]),
    "pay, lambda: net": ([], ["pay, lambda: gross"]),
    f"{LINE};pay, Line(2), [Line(3)]": (
        [f"{LINE}    tip: int = 0;pay, Line(2), [Line(3)]"],
        [f"{LINE};pay, Line(1), [Line(3)]"],
    ),
}
DIGESTS = [
    "61c9e7ff",
    "0f6d5d8fce4319205e849932",
    "73835556",
    "0d4cbb29ce7f846b32d70693",
    "5a8af245a6fc4a2832d70693",
    "725edb3d833522ceb23d99c7f5cc68ef3c0c8ea1a818710d53c811b5",
]


@pytest.mark.parametrize(("step", "digest"), [*zip(RELEASED, DIGESTS, strict=True)])
def test_a_digest_of_the_last_release_is_compared(load, step, digest):
    equal, different = RELEASED[step]
    found = [Inputs().difference(load(one), StoredInputs(0, bytes.fromhex(digest))) for one in (step, *equal, *different)]
    assert [*map(bool, found)] == [False] * (1 + len(equal)) + [True] * len(different)


def test_in_a_digest_of_the_last_release_only_a_constant_cannot_be_exempt(load):
    stored, exempt = StoredInputs(0, bytes.fromhex(DIGESTS[1])), Exemptions(["amount", "note"])
    assert Inputs().difference(load("pay, 'ann', 5, note=[2]"), stored, exempt) is None
    assert Inputs().difference(load("pay, 'ann', 6, note=[1]"), stored, exempt).labels == ()
