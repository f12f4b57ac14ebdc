"""The actors and values that golden files have from 0.3.0 on. As in `golden_actors.py`, never rename or change one."""

import os
import socket
from dataclasses import dataclass, field
from decimal import Decimal
from typing import Annotated, Any

import numpy
from pydantic import BaseModel, BeforeValidator, PlainSerializer, PlainValidator, field_serializer

from golden_values import Address, Line
from trilogue.client import CallTimeout, DurableDict, DurableList
from trilogue.cluster import App, Context, exposed

if "GOLDEN_WRITING" in os.environ:  # A worker on Ray is named after its host, and imports only this module.
    socket.gethostname = lambda: "golden-host"

app = App("library")
vaults = App("vaults")
"""The current code never runs this app, so its entry in the catalogue stays as the release wrote it."""


def books(first, count):
    return [Line(f"book {k} ".ljust(100, "."), Decimal(k)) for k in range(first, first + count)]


@app.actor
@dataclass
class Shelf:
    lines: DurableList[Line] = field(default_factory=DurableList)
    loans: DurableDict[tuple[str, int], Decimal] = field(default_factory=DurableDict)

    def add(self, first: int, count: int) -> int:
        self.lines.extend(books(first, count))
        return len(self.lines)

    def drop(self, start: int, stop: int) -> None:
        del self.lines[start:stop]

    def lend(self, member: str, fee: Decimal | None) -> None:
        if fee is None:
            del self.loans[member, 1]
        else:
            self.loans[member, 1] = fee


@app.actor
@dataclass
class Index:
    """A plain state that is too large for its commit."""

    lines: list[Line] = field(default_factory=list)

    def insert(self, at: int, first: int, count: int) -> None:
        self.lines[at:at] = books(first, count)


@app.on("diary-*")
def diary(event, ctx):
    """Its collections have no type hints, and each second message drops one."""
    ctx.state.setdefault("entries", DurableList()).append(event.body)
    if ctx.state.pop("draft", None) is None:
        ctx.state["draft"] = DurableDict({"seq": event.seq})


@app.actor
@dataclass
class Tally:
    total: int = 0

    def add(self, amount: int) -> int:
        self.total += amount
        return self.total

    def leave(self, ctx: Context) -> None:
        ctx.forget()


@app.actor
@dataclass
class Errand:
    async def visit(self, ctx: Context, tallies: list[str], timeout_s: float | None) -> list[int] | str:
        try:
            return [await ctx.actor(Tally, id).add.options(timeout_s=timeout_s)(100) for id in tallies]
        except CallTimeout:
            return "timed out"


@app.actor
@dataclass
class Guestbook:
    entries: list[str] = field(default_factory=list)

    @exposed
    def sign(self, ctx: Context, text: str) -> int:
        if not text:
            raise ValueError("the entry is empty")
        self.entries.append(f"{ctx.sender}: {text}")
        return len(self.entries)


class Shelfmark:
    """It can be stored only through the hint in `Label`."""

    def __init__(self, text):
        self.text = text


@dataclass
class Label:
    mark: Annotated[Shelfmark, PlainValidator(Shelfmark), PlainSerializer(lambda mark: mark.text)]


class Parcel(BaseModel):
    """Its serializer's output does not show which fields of the address are set."""

    to: Address

    @field_serializer("to")
    def as_dict(self, to):
        return to.model_dump()


@dataclass
class Card:
    name: str
    phone: str = ""


MATRIX = numpy.arange(6, dtype="<i2").reshape(2, 3)
Words = Annotated[list[str], BeforeValidator(lambda words: words.split() if isinstance(words, str) else words)]


@app.actor
@dataclass
class Desk:
    things: dict[str, Any] = field(default_factory=dict)
    parcel: Parcel | None = None
    words: list[str] = field(default_factory=list)
    card: Card | None = None

    def fill(self) -> Any:
        self.things = {"array": MATRIX, "label": Label(Shelfmark("QA76"))}
        self.parcel = Parcel(to=Address(city="Århus"))
        return [DurableList([1, 2]), DurableDict(a=Decimal(3))]

    def note(self, words: Words) -> None:
        self.words = words

    def register(self, card: Card) -> None:
        self.card = card

    def fail(self) -> None:
        raise ExceptionGroup("two faults", [FileNotFoundError(2, "no such file", "a.txt"), KeyError("isbn", 7)])


@vaults.actor
@dataclass
class Vault:
    coins: int = 0

    @exposed
    def look(self) -> int:
        return self.coins

    def credit(self, coins: int) -> None:
        self.coins += coins
