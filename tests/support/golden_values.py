"""One value of each kind that a state can hold. Golden files store them, so never change a value or rename a class or this
module. Add a new kind under a new name, because `expected.json` lists the names that each release stored."""

from collections import Counter, OrderedDict, defaultdict, deque
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum, Flag
from fractions import Fraction
from ipaddress import IPv6Address, IPv6Network
from pathlib import PurePosixPath
from typing import Any, NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo

import numpy
from pydantic import BaseModel, ConfigDict, RootModel, SecretStr, field_serializer, field_validator, model_validator

validated = []
"""Each input of the validator of `Customer` in this process."""


class Colour(Enum):
    RED = "red"
    GREEN = 2


class Access(Flag):
    READ = 1
    WRITE = 2


class Point(NamedTuple):
    x: int
    y: Decimal


class Name(str):
    pass


@dataclass(frozen=True, slots=True)
class Line:
    item: str
    price: Decimal


@dataclass(frozen=True, slots=True)
class DiscountedLine(Line):
    percent: int = 0


class Address(BaseModel):
    city: str = ""
    street: str = "unknown"
    floor: int | None = None


class Customer(BaseModel):
    name: str = ""
    since: date | None = None
    address: Address = Address()

    @model_validator(mode="before")
    @classmethod
    def rename(cls, fields):
        validated.append(fields)
        return {"name" if key == "full_name" else key: value for key, value in fields.items()}


class Extensible(BaseModel):
    model_config = ConfigDict(extra="allow")
    known: int = 0


class Tags(RootModel[list[str]]):
    pass


class Route(BaseModel):
    stops: list[str] = []

    @field_serializer("stops")
    def join(self, stops):
        return ">".join(stops)

    @field_validator("stops", mode="before")
    @classmethod
    def split(cls, stops):
        return stops.split(">") if isinstance(stops, str) else stops


ID = UUID("12345678-1234-5678-1234-567812345678")
REPEATED_HOUR = datetime(2025, 10, 26, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Paris"))
CUSTOMER = Customer(full_name="Søren", address=Address(city="Århus"))

UNDECLARED = {
    "basic": [None, True, -1, 0.5, "王", b"\xff"],
    "huge int": -(1 << 80),
    "lone surrogate": "\ud800",
    "decimal": Decimal("1.10"),
    "fraction": Fraction(1, 3),
    "complex": 1 - 2j,
    "numpy": numpy.float32(1.5),
    "naive datetime": datetime(2030, 2, 28, 1, 2, 3, 4),
    "utc datetime": datetime(2030, 2, 28, tzinfo=UTC),
    "zoned datetime": REPEATED_HOUR,
    "time": time(23, 59, tzinfo=timezone(timedelta(hours=-3), "named")),
    "date": date(2030, 2, 28),
    "timedelta": timedelta(days=-1, microseconds=5),
    "zone": ZoneInfo("Asia/Tokyo"),
    "uuid": ID,
    "path": PurePosixPath("a/b.txt"),
    "ip": [IPv6Address("2001:db8::1"), IPv6Network("2001:db8::/32")],
    "enum": Colour.GREEN,
    "flag": Access.READ | Access.WRITE,
    "set": {1, 2},
    "frozenset": frozenset({(1, Decimal(2))}),
    "deque": deque([1, 2], maxlen=3),
    "counter": Counter("aab"),
    "ordered dict": OrderedDict(b=1, a=2),
    "defaultdict": defaultdict(list, a=[1]),
    "keys": {(1, 2): "tuple", ID: "uuid", 3: "int"},
    "named tuple": Point(1, Decimal(2)),
    "subclass": Name("ann"),
    "dataclass": Line("tea", Decimal("2.50")),
    "partly set model": Address(city="Århus"),
    "model with a validator": CUSTOMER,
    "secret": SecretStr("not a secret"),
    "many marks": [Decimal(k) for k in range(40)],
}
"""Values for a field or a parameter without a type hint, so that their types are stored with them."""


@dataclass
class Declared:
    """Its type hints imply the types, which are therefore not stored."""

    price: Decimal = Decimal(0)
    at: datetime | None = None
    duration: timedelta = timedelta()
    id: UUID | None = None
    colour: Colour = Colour.RED
    numbers: set[int] = field(default_factory=set)
    pair: tuple[int, str] = (0, "")
    point: Point | None = None
    by_day: dict[date, Decimal] = field(default_factory=dict)
    lines: list[Line] = field(default_factory=list)
    either: Decimal | str = ""
    customer: Customer | None = None
    extensible: Extensible | None = None
    tags: Tags | None = None
    route: Route | None = None
    anything: Any = None


DECLARED = Declared(
    price=Decimal("19.90"),
    at=REPEATED_HOUR,
    duration=timedelta(minutes=90),
    id=ID,
    colour=Colour.GREEN,
    numbers={1, 2},
    pair=(1, "one"),
    point=Point(1, Decimal(2)),
    by_day={date(2030, 2, 28): Decimal("0.10")},
    lines=[Line("tea", Decimal("2.50")), DiscountedLine("milk", Decimal(1), 10)],
    either=Decimal(7),
    customer=CUSTOMER,
    extensible=Extensible(known=1, extra=Decimal(2)),
    tags=Tags(["a", "b"]),
    route=Route(stops=["Århus", "Paris"]),
    anything=(1, ID),
)


class ValueBox(BaseModel):
    """An actor class. It is defined here because a call's arguments may name only the classes of the actor's own package."""

    declared: Declared | None = None
    undeclared: dict[str, Any] = {}

    def put(self, declared: Declared, undeclared: dict[str, Any]) -> tuple[Declared, dict[str, Any]]:
        self.declared, self.undeclared = declared, undeclared
        return declared, undeclared


def exactly(value):
    """Return a form for comparisons that also tells apart equal values of different types, zones or precisions."""
    return value, type(value), repr(value)
