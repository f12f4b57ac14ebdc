"""A travel agency's actors, for `agency_histories.py`. They have the habits of ordinary programs, and no test logic.

All actors that work for one customer have that customer's name as their id. A deploy replaces the resource `release`.
"""

import asyncio
import uuid
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import Any, NamedTuple

from trilogue import App, CallFailed, CallTimeout, Context, RetryPolicy, retried, signal_queue

app = App("agency")
TWICE = RetryPolicy(attempts=2, first_delay_s=900, jitter=0)
PERIOD = timedelta(days=3)
PERIODS = 3
BUGS = ("card", "trip", "hotel", "tour", "desk", "label", "courier", "club", "circular", "consulate", "visa")
OUTAGES = ("charge", "ticket", "refund", "confirm", "mail", "debit", "deliver", "text", "check")
HARMLESS_EDITS = ("handle",)
"""A call never needs an operator because of these, however often they are deployed and rolled back."""
RISKY_EDITS = ("argument", "draw", "wait", "recipient")


class Effect(NamedTuple):
    verb: str
    detail: Any
    actor: str  # The class.
    at: datetime


class Provider:
    """All outside services. A request takes effect once for each key, and a repetition is ignored."""

    def __init__(self, clock):
        self.clock = clock
        self.outages: set[str] = set()
        self.effects: dict[str, list[Effect]] = {}  # By customer. The operator removes those that it reverses by hand.
        self.requested: set[tuple[str, str]] = set()  # Customers and verbs, whether the request has succeeded or not.
        self._keys: set[str] = set()

    async def serve(self, session, key, verb, detail):
        actor, customer = session.split("/")
        self.requested.add((customer, verb))
        if verb in self.outages:
            raise ConnectionError(verb)
        if key not in self._keys:
            self._keys.add(key)
            self.effects.setdefault(customer, []).append(Effect(verb, detail, actor, self.clock()))
        return detail


class Release(NamedTuple):
    provider: Provider
    bugs: frozenset[str]
    edits: frozenset[str]


@app.resource
def release():
    raise NotImplementedError("a history passes its own")


def do(ctx, verb, detail=None, turn=0):
    name = f"{verb} {turn}"
    return ctx.once(name, ctx.resource(release).provider.serve, ctx.session, f"{ctx.key}/{name}", verb, detail)


def bug(ctx, place):
    if place in ctx.resource(release).bugs:
        raise KeyError(place)


def has(ctx, edit):
    return edit in ctx.resource(release).edits


async def ask(ctx, method, *arguments):
    """Await a child, in the way that the release prefers."""
    options = {"channel": "web"} if has(ctx, "argument") else {}
    if has(ctx, "handle"):
        return await (await method.start(*arguments, **options)).result()
    return await method(*arguments, **options)


# ---------------------------------------------------------------------- children


@app.actor
@dataclass
class Card:
    @retried(RetryPolicy(attempts=1))
    async def charge(self, ctx: Context, reference: uuid.UUID, at: datetime, channel: str = "") -> None:
        await do(ctx, "charge")
        bug(ctx, "card")

    async def audit(self, ctx: Context) -> None:
        await ctx.sleep("audit", timedelta(hours=5))


@app.actor
@dataclass
class Hotel:
    @retried(RetryPolicy(attempts=1))
    async def reserve(self, ctx: Context) -> None:
        await do(ctx, "enquire")
        bug(ctx, "hotel")
        await ctx.sleep("answer", timedelta(hours=49, seconds=1))
        await do(ctx, "confirm", "hotel")


@app.actor
@dataclass
class Desk:
    number: int = 1
    visits: int = 0

    def renumber(self) -> None:
        self.number += 1

    def visit(self) -> None:
        self.visits += 1

    @retried(RetryPolicy(attempts=1))
    async def bill(self, ctx: Context, channel: str = "") -> None:
        await do(ctx, "post", (self.number, ctx.now))
        bug(ctx, "desk")
        await do(ctx, "mail", (self.number, ctx.now))
        self.number += 1


@app.actor
@dataclass
class Courier:
    @retried(RetryPolicy(attempts=1))
    @signal_queue("address")
    async def carry(self, ctx: Context, parcel: uuid.UUID) -> None:
        await do(ctx, "label", parcel)
        bug(ctx, "label")
        addresses = [await ctx.receive("address", str)]
        bug(ctx, "courier")
        addresses.append(await ctx.receive("address", str, timeout=timedelta(hours=3)))
        await do(ctx, "deliver", addresses)


@app.actor
@dataclass
class Phone:
    async def text(self, ctx: Context, number: int) -> int:
        return await do(ctx, "text", number)


@app.actor
@dataclass
class Consulate:
    @retried(RetryPolicy(attempts=1))
    async def check(self, ctx: Context, channel: str = "") -> None:
        await do(ctx, "check")
        bug(ctx, "consulate")


# ---------------------------------------------------------------------- what customers ask for


@dataclass
class Service:
    completions: list[datetime] = field(default_factory=list)

    @retried(TWICE)
    async def run(self, ctx: Context) -> None:
        await self._serve(ctx)
        self.completions.append(ctx.now)


@app.actor(retry=TWICE)
@dataclass
class Trip(Service):
    """Undoes its work after any error, and after a stop."""

    async def _serve(self, ctx):
        try:
            await do(ctx, "hold")
            await ask(ctx, ctx.actor(Card, ctx.id).charge, ctx.uuid(), ctx.now)
            await ctx.receive("answer", str)
            bug(ctx, "trip")
            await do(ctx, "ticket")
        except Exception, asyncio.CancelledError:
            await do(ctx, "refund")
            await do(ctx, "release")
            raise


@app.actor(retry=TWICE)
@dataclass
class Fare(Service):
    """Takes cash if the card's call has never run."""

    async def _serve(self, ctx):
        try:
            await ctx.actor(Card, ctx.id).charge.options(timeout_s=3_600)(ctx.uuid(), ctx.now)
        except CallTimeout:
            await do(ctx, "charge", "cash")


@app.actor(retry=TWICE)
@dataclass
class Tour(Service):
    """Books a hostel if the hotel has failed, or if the customer loses patience."""

    async def _serve(self, ctx):
        hotel = await ctx.actor(Hotel, ctx.id).reserve.start()
        if await ctx.receive("answer", str) == "hurry":
            await hotel.cancel(running=True)
        try:
            await hotel.result()
        except CallFailed:
            await do(ctx, "confirm", "hostel")
        bug(ctx, "tour")


@app.actor(retry=TWICE)
@dataclass
class Invoice(Service):
    """Its child takes its arguments from a state that other calls change."""

    async def _serve(self, ctx):
        await ask(ctx, ctx.actor(Desk, ctx.id).bill)


@app.actor(retry=TWICE)
@dataclass
class Luggage(Service):
    """Passes a signal on to its child."""

    async def _serve(self, ctx):
        courier = await ctx.actor(Courier, ctx.id).carry.start(ctx.uuid())
        await courier.signal("address", await ctx.receive("answer", str))
        await courier.result()


@app.actor(retry=TWICE)
@dataclass
class Club(Service):
    """Uses one drawn identifier on both sides of a sleep."""

    async def _serve(self, ctx):
        if has(ctx, "draw"):
            ctx.uuid()
        if has(ctx, "wait"):
            await ctx.sleep("welcome", timedelta(minutes=10))
        for turn in range(PERIODS):
            mandate = ctx.uuid()
            await do(ctx, "debit", mandate, turn)
            await ctx.sleep("period", PERIOD)
            bug(ctx, "club")
            await do(ctx, "receipt", mandate, turn)


@app.actor(retry=TWICE)
@dataclass
class Circular(Service):
    """Calls one method with phone numbers, which look like Unix times."""

    async def _serve(self, ctx):
        first = int(ctx.now.timestamp())
        numbers = [first + 2, first, first + 1] if has(ctx, "recipient") else [first, first + 1]
        receipts = [await ctx.actor(Phone, ctx.id).text(number) for number in numbers]
        await ctx.receive("answer", str)
        bug(ctx, "circular")
        await do(ctx, "file", [numbers, receipts])


@app.actor(retry=TWICE)
@dataclass
class Visa(Service):
    """Handles an error without undoing anything."""

    async def _serve(self, ctx):
        await do(ctx, "apply")
        try:
            await ask(ctx, ctx.actor(Consulate, ctx.id).check)
            bug(ctx, "visa")
        except Exception:
            await do(ctx, "apologise")
            raise
        await do(ctx, "grant")
