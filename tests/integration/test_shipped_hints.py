"""The type hints of a main script work in a process that has only its shipped code."""

import re
import subprocess
import sys

import pytest

from hinted_programs import PROGRAMS

pytestmark = pytest.mark.part("programs")

PACK = """
import sys
from trilogue.cluster.on_ray.shipping import pack
sys.stdout.buffer.write(pack(app.group))
"""
USE = """
import pickle, sys
from trilogue.client.calls.interface import interface_of
from trilogue.values.codec import ValueCodec
[handler] = pickle.load(sys.stdin.buffer).handlers
book = interface_of(handler.state).method("put").decode({"book": '{"pages": 3}'}, True)["book"]
codec, shelf = ValueCodec(handler.state), handler.state(books=[book])
print(*codec.load(codec.dump(shelf)).books)
shelf.books.append("text")
codec.dump(shelf)
"""


@pytest.mark.parametrize("name", PROGRAMS)
def test_a_shipped_class_converts_its_arguments_and_checks_its_fields(name, tmp_path):
    (script := tmp_path / "main.py").write_text(PROGRAMS[name] + PACK)
    packed = subprocess.check_output([sys.executable, script])
    used = subprocess.run([sys.executable, "-c", USE], input=packed, capture_output=True)
    assert used.stdout == b"Book(pages=3)\n", used.stderr.decode()
    assert b"but Book is declared" in used.stderr


BILLING = """
import sys
from dataclasses import dataclass, field
from datetime import date, time
from decimal import Decimal
from enum import Enum
from typing import NamedTuple, NewType, TypedDict
from ray import cloudpickle
from typing_extensions import TypeAliasType
from trilogue import App
from trilogue.values.codec import ValueCodec

app, Money, Days = App("billing"), NewType("Money", Decimal), TypeAliasType("Days", list[date])
Status = Enum("Status", ["PAID"])
class Line(NamedTuple):
    price: Money | None
class Terms(TypedDict):
    days: Days
@dataclass
class Dated:
    at: time = time(9)
@dataclass
class Invoice(Dated):
    status: Status = Status.PAID
    lines: list[Line] = field(default_factory=lambda: [Line(Decimal(12))])
    terms: Terms = field(default_factory=lambda: {"days": [date(2030, 1, 1)]})
@App("customers").actor
@dataclass
class Customer:
    def invoices(self) -> list[Invoice]: ...
app.on("invoice-*", state=Invoice)(print)
sys.stdout.buffer.write(cloudpickle.dumps((Invoice(), ValueCodec(Invoice).dump(Invoice()), eval(sys.argv[1]))))
"""
IN_A_TASK = """
import pickle, sys, time
from trilogue.values.codec import ValueCodec
invoice, stored, _ = pickle.load(sys.stdin.buffer)
print(repr(ValueCodec(type(invoice)).load(stored)) == repr(invoice))
"""


def load_elsewhere(carrier):
    packed = subprocess.check_output([sys.executable, "-c", f"from __future__ import annotations\n{BILLING}", carrier])
    return subprocess.run([sys.executable, "-c", IN_A_TASK], input=packed, capture_output=True)


@pytest.mark.parametrize("carrier", ["Customer", "app"])
def test_a_value_has_its_declared_types_where_ray_s_own_pickler_has_sent_its_class(carrier):
    used = load_elsewhere(carrier)
    assert (used.stderr.decode(), used.stdout) == ("", b"True\n")


def test_a_class_that_has_lost_its_hints_is_refused():
    used = load_elsewhere("None")
    assert used.stdout == b""
    assert re.search(rb"UsageError: .*the type hint of \w+\.\w+ cannot be resolved in this process", used.stderr)


LATER = """
import dataclasses, decimal, sys
from trilogue import App
from trilogue.durable.states import StateCodec
app = App("shelves")
@app.actor
@dataclasses.dataclass
class Shelf:
    books: "list[Book]" = dataclasses.field(default_factory=list)
    def put(self):
        self.books.append(Book(decimal.Decimal(3)))
@dataclasses.dataclass
class Book:
    price: decimal.Decimal
"""
STORE = """
import pickle, sys
from trilogue.durable.states import StateCodec
[handler] = pickle.load(sys.stdin.buffer).handlers
(shelf := handler.state()).put()
sys.stdout.buffer.write(StateCodec(handler.state).save(shelf)[0])
"""
LOAD = """
codec = StateCodec(Shelf)
print(codec.save(codec.load(sys.stdin.buffer.read()))[1], codec.save(Shelf(["no book"]))[1])
"""


def test_a_script_reads_what_its_ray_worker_has_stored_under_a_hint_with_a_later_class():
    output = b""
    for program in (LATER + PACK, STORE, LATER + LOAD):
        output = subprocess.check_output([sys.executable, "-c", program], input=output)
    assert output == b"Shelf(books=[Book(price=Decimal('3'))]) Shelf(books=['no book'])\n"
