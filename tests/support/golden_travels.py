"""The actors that golden files have from 0.4.0 on. As in `golden_actors.py`, never rename or change one."""

import asyncio
from dataclasses import dataclass, field
from datetime import timedelta
from decimal import Decimal
from typing import Any

from golden_actors import AUTHOR, WRITING
from trilogue.cluster import App, Context, RetryPolicy

LEGS = 300
CROWD = [str(k) for k in range(24)]
halted: set[str] = set()
"""The sessions whose calls have reached the point at which the release's process ends."""

app = App("travels")
airlines = App("airlines")
"""A separate app, so that it can answer calls while their callers have no worker."""
crowds = App("crowds")
"""A separate app, so that its checkpoints can be small."""


def signed(value):
    return [value, AUTHOR]


async def halt(ctx):
    if WRITING:
        halted.add(ctx.session)
        await asyncio.Event().wait()


async def suspended(ctx, wait):
    """A wait of the release ends with an exception when its call is suspended."""
    try:
        return await wait
    finally:
        halted.add(ctx.session)


@airlines.actor
@dataclass
class Flight:
    seats: int = 0

    def reserve(self) -> int:
        self.seats += 1
        return self.seats


@app.actor
@dataclass
class Trip:
    async def compare(self, ctx: Context) -> list[Any]:
        """The second branch finishes first. Each branch reports whether it has drawn the same UUID as in its step."""
        finished, has_one = [], asyncio.Event()

        async def quote(name, drawn):
            if name == "slow":
                await has_one.wait()
            return signed(drawn)

        async def branch(name):
            drawn = ctx.uuid()
            recorded, author = await ctx.once(name, quote, name, drawn)
            finished.append([name, recorded == drawn, author])
            has_one.set()

        await asyncio.gather(branch("slow"), branch("fast"))
        await halt(ctx)
        return finished

    async def tour(self, ctx: Context) -> list[Any]:
        """Its journal begins in the commit, and moves to a log."""
        seats = [await ctx.actor(Flight, "tour").reserve() for _ in range(2)]
        legs = [await ctx.once(f"leg {k}", signed, f"{k:200}") for k in range(LEGS)]
        seats += [await ctx.actor(Flight, "tour").reserve() for _ in range(2)]
        await halt(ctx)
        return [seats, [*legs, await ctx.once("home", signed, "home")]]

    async def fly(self, ctx: Context, flight: str) -> int:
        return await ctx.actor(Flight, flight).reserve()

    async def rest(self, ctx: Context, hours: int) -> list[Any]:
        before = await ctx.once("before", signed, ctx.now)
        await suspended(ctx, ctx.sleep("rest", timedelta(hours=hours)))
        return [before[1], ctx.now - before[0] >= timedelta(hours=hours)]

    async def approve(self, ctx: Context) -> list[Any]:
        """The last wait shows whether a repeated signal has counted twice."""
        missed = await ctx.receive("missed", timeout=0)
        price = await ctx.receive("price", Decimal)
        approval = await suspended(ctx, ctx.receive("approval", bool, timeout=timedelta(days=3)))
        seat = await ctx.receive("seat", tuple[int, str])
        return [missed, price, approval, seat, await ctx.receive("price", timeout=0)]

    async def book(self, ctx: Context) -> list[Any]:
        done = [await ctx.once("hotel", signed, "hotel")]
        try:
            await suspended(ctx, ctx.receive("go"))
            done.append(await ctx.once("flight", signed, "flight"))
        except asyncio.CancelledError:
            done.append(await ctx.once("refund", signed, "refund"))
            halted.add(f"{ctx.session} compensates")
            await halt(ctx)
            done.append(await ctx.once("apology", signed, "apology"))
        return done

    async def narrate(self, ctx: Context) -> None:
        """The first step fails once, and the release's process ends inside the second one."""
        openings = iter(["false start", "opening"])

        async def opening():
            ctx.emit(signed(text := next(openings)))
            if text != "opening":
                raise OSError("the line is busy")

        async def story():
            ctx.emit(signed("story"))
            await halt(ctx)

        ctx.emit({"fare": Decimal("9.50")})
        await ctx.once("opening", opening, retry=RetryPolicy(attempts=2, first_delay_s=0))
        await ctx.once("story", story)
        ctx.emit("the end")


@crowds.actor
@dataclass
class Passenger:
    async def board(self, ctx: Context) -> int:
        return await ctx.actor(Flight, "crowded").reserve()


@app.actor
@dataclass
class Calendar:
    rung: list[int] = field(default_factory=list)

    def plan(self, ctx: Context, numbers: list[int], hours: int) -> None:
        for number in numbers:
            ctx.actor(self).ring.schedule(after=timedelta(hours=hours), name=str(number))(number, "." * 200)

    def ring(self, number: int, padding: str) -> None:
        self.rung.append(number)


@app.actor
@dataclass
class Party:
    def invite(self, ctx: Context, member: str) -> None:
        ctx.grant(member, f"party-{ctx.id}")
