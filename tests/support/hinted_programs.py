"""Programs with the kinds of type hints that each Python has. In each, `Shelf.put` takes and returns a `Book`, and no text."""

_START = """
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Annotated, ClassVar, Generic, NamedTuple, TypedDict, TypeVar
import pydantic
from typing_extensions import TypeAliasType
from trilogue import App, DurableList, RetryPolicy
if TYPE_CHECKING:
    import missing
    from trilogue import Context
app = App("shelves")
"""
_BOOK = """
@dataclass
class Book:
    pages: int
"""
_PUT = """
        self.books.append(book)
        return self.books[0]
"""
_INHERITED = f"""{_BOOK}
T, U = TypeVar("T"), TypeVar("U")
@dataclass
class Base(Generic[T]):
    books: DurableList[T] = field(default_factory=DurableList)
    def put(self, book: T | None) -> T:{_PUT}
class Middle(Base[U], Generic[T, U]): ...
@app.actor
class Shelf(Middle[str, "Book"]): ...
"""
_MODEL = f"""{_BOOK}
T = TypeVar("T")
class Base(pydantic.BaseModel, Generic[T]):
    books: list[T] = []
    def put(self, book: T) -> T:{_PUT}
@app.actor
class Shelf(Base[Book]): ...
"""
_BACKPORT = f"""{_BOOK}
Item = TypeAliasType("Item", Book)
@app.actor
@dataclass
class Shelf:
    books: list[Item] = field(default_factory=list)
    def put(self, book: Item) -> Item:{_PUT}
"""
_PARAMETERS = f"""{_BOOK}
@dataclass
class Base[T]:
    books: list[T] = field(default_factory=list)
    def put[N: int](self, book: T, copies: N = 1) -> T:{_PUT}
@app.actor
class Shelf(Base[Book]): ...
"""
_ALIASES = f"""
type Tree[T] = T | list[Tree[T]]
type Json = int | list[Json] | dict[str, Json]
type Books = list[Book]
type Unknown = missing.Type
@app.actor
@dataclass
class Shelf:
    type Item = Book
    books: Books = field(default_factory=list)
    other: ClassVar[Unknown] = None
    def put(self, book: Tree[Item], notes: Json = 0) -> Item:{_PUT}{_BOOK}
"""
_DEFERRED = f"""
@app.resource
def pool() -> missing.Pool: ...
def step(value: missing.Type) -> missing.Type: ...
@app.actor
@dataclass
class Shelf:
    books: list[Book] = field(default_factory=list)
    place: Place | None = None
    label: Label | None = None
    shared: ClassVar[missing.Type] = None
    def _helper(self, value: missing.Type) -> Shelf: ...
    async def put(self, ctx: Context, book: Annotated[Book, pydantic.AfterValidator(lambda one: one)]) -> Book:
        self.place, self.label = Place(book), {{"book": book}}
        await ctx.once("step", step, 1, retry=RetryPolicy(attempts=2)){_PUT}
class Place(NamedTuple):
    book: Book
class Label(TypedDict):
    book: Book
{_BOOK}
"""
_HIDDEN = f"""{_BOOK}
@app.actor
@dataclass
class Shelf:
    books: list[Book] = field(default_factory=list)
    Book: str = ""
    def list(self) -> list[Book]: ...
    def put(self, book: Book) -> Book:{_PUT}
"""
_DEFAULTS = f"""{_BOOK}
type Same[T = Book] = T
type Row[*Ts] = tuple[int, *Ts]
@dataclass
class Cells[*Ts]:
    cells: tuple[*Ts]
@dataclass
class Base[T = Book]:
    books: list[T] = field(default_factory=list)
    def put(self, book: Same, row: Row[int, int] = (1, 2, 3), cells: Cells[int] | None = None) -> T:{_PUT}
@app.actor
class Shelf(Base): ...
"""
_LATER_MODEL = f"""
@app.actor
class Shelf(pydantic.BaseModel):
    books: list[Book] = []
    def put(self, book: Book) -> Book:{_PUT}{_BOOK}
"""
_ALL = {
    "generic base": _INHERITED,
    "generic model": _MODEL,
    "backported alias": _BACKPORT,
    "type parameters": _PARAMETERS,
    "aliases": _ALIASES,
    "members named like types": _HIDDEN,
    "defaults of type parameters": _DEFAULTS,
    "model with a later name": _LATER_MODEL,
    "later and missing names": _DEFERRED,
}
PROGRAMS = {name: _START + text for name, text in _ALL.items()} | {
    f"{name}, postponed": f"from __future__ import annotations{_START}{text}" for name, text in _ALL.items()
}
