"""Actor classes whose names and type hints are awkward for a client generator."""

import enum
from dataclasses import dataclass, field
from datetime import date, datetime, timedelta
from decimal import Decimal
from typing import Annotated, Any, Generic, Literal, TypeAliasType, TypeVar
from uuid import UUID

import pydantic

from trilogue.cluster import App, read_only

app = App("odd")
KEY = UUID(int=1)
Item = TypeVar("Item")
Tree = TypeAliasType("Tree", "int | list[Tree] | dict[str, Tree]")


@dataclass
class Address:
    city: str
    extras: dict[str, int] = field(default_factory=dict)


OtherAddress = pydantic.create_model("Address", street=(str, ...))
OtherStatus = enum.Enum("OrderStatus", {"LOST": "lost"})


class OrderStatus(enum.Enum):
    NEW = "new"


class Language(enum.Enum):
    C = "c"
    CPP = "c++"
    UPPER = "C"


class Ratio(enum.Enum):
    HALF = 0.5


class Order(pydantic.BaseModel):
    status: Literal["open", "paid"] = "open"
    other: OrderStatus = OrderStatus.NEW
    title: str = ""
    default: Address | None = Address("Oslo")
    at_type: str = pydantic.Field("", alias="@type")
    type: str = ""
    parent: "Order | None" = None


class Wrapped(pydantic.RootModel[Order]):
    pass


class Page(pydantic.BaseModel, Generic[Item]):
    items: list[Item]


@dataclass
class Problem:
    text: str


@dataclass
class Response:
    text: str


@dataclass
class ProblemError:
    text: str


class Cat(pydantic.BaseModel):
    kind: Literal["cat"] = "cat"
    toys: dict[str, str] = {}


class Dog(pydantic.BaseModel):
    kind: Literal["dog"]


@app.actor
@dataclass
class Shop:
    def move(self, address: Address) -> Address:
        return address

    def item_add(self, name: str) -> None: ...
    def order(self, order: Order, wrapped: Wrapped | None = None) -> Page[Order]: ...
    def clash(self, problem: Problem, error: ProblemError) -> Response:
        return Response(problem.text + error.text)

    def getName(self) -> str: ...
    def get_name(self) -> str: ...
    def result_fetch(self) -> None: ...
    def total_get(self) -> None: ...
    def zählen(self, größe: int) -> None: ...
    def list(self, class_: int, self_: int = 0) -> None: ...

    @read_only
    def total(self, id: str, client: int = 0, mode: Literal["a", "b", None] = None, where: Address | None = None) -> int: ...


@app.actor
@dataclass
class ShopItem:
    def add(self, count: int) -> None: ...
    def move(self, address: Address, other: OtherAddress, status: OtherStatus) -> dict[str, dict[str, Address]]: ...
    def enums(self, language: Language, ratio: Ratio, mixed: Literal[1, "a"] = 1, flag: Literal[True] = True) -> Ratio: ...
    def tuples(self, empty: tuple[()], pair: tuple[dict[str, int], dict[str, str]], plain: tuple, things: list) -> set: ...
    def pets(self, pet: Annotated[Cat | Dog, pydantic.Field(discriminator="kind")], page: Page[Dog]) -> Cat | Dog: ...
    def trees(self, tree: Tree, value: pydantic.JsonValue, anything: Any = 5) -> Tree: ...

    def echo(self, data: bytes) -> bytes:
        return data

    def defaults(
        self, options: dict[str, int] | None = {"a": 1}, home: Address | None = Address("Oslo"),  # noqa: B006, B008
        price: Decimal = Decimal("1.10"), day: date = date(2020, 1, 2), at: datetime | None = None, count: int = 0.5,
        span: timedelta = timedelta(1), key: UUID = KEY, tags: list[str] | None = ("a",), word: str | None = "w",
        language: Language | None = Language.CPP, mode: Literal["a", "b"] = "",
    ) -> None: ...  # fmt: skip


for class_name in ("shop", "Zähler", "9lives", "a.b", "a-2e-b", "class"):

    @app.actor(name=class_name)
    @dataclass
    class Named:
        def move(self, address: Address) -> None: ...
