"""A parent starts three children, signals one, stops one and awaits all. The type checkers read this program too."""

import asyncio
from collections import Counter
from dataclasses import dataclass

from trilogue import App, CallFailed, Context, signal_queue
from trilogue.client import ChildHandle

app = App("tours")
effects: dict[str, str] = {}  # By idempotency key.


async def effect(key: str, text: str) -> None:
    effects[key] = text


def counted_effects() -> Counter[str]:
    return Counter(effects.values())


@app.actor
@dataclass
class Room:
    guests: int = 0

    @signal_queue("answer")
    async def book(self, ctx: Context, needs_answer: bool) -> str:
        try:
            await ctx.once("reserve", effect, f"{ctx.key} reserve", f"reserve {ctx.id}")
            answer = await ctx.receive("answer", str) if needs_answer else "free"
            if needs_answer and await ctx.receive("answer", str, timeout=60) is not None:
                answer = "answered twice"
        except asyncio.CancelledError:
            await ctx.once("release", effect, f"{ctx.key} release", f"release {ctx.id}")
            raise
        self.guests += 1
        return answer


@app.actor
@dataclass
class Ledger:
    tours: int = 0

    def note(self) -> None:
        self.tours += 1


async def outcome_of(handle: ChildHandle[str]) -> str:
    try:
        return await handle.result()
    except CallFailed as error:
        return error.type_name


@app.actor
@dataclass
class Tour:
    async def book(self, ctx: Context) -> list[str]:
        inn, hotel, tent = await asyncio.gather(
            ctx.actor(Room, "inn")[Room.book].start(needs_answer=True),
            ctx.actor(Room, "hotel")[Room.book].start(needs_answer=True),
            ctx.actor(Room, "tent")[Room.book].start(needs_answer=False),
        )
        await ctx.sleep("compare", 10)
        await inn.signal("answer", "yes")
        await hotel.cancel(running=True)
        ctx.actor(Ledger, "main")[Ledger.note].send()
        return await asyncio.gather(*(outcome_of(one) for one in (inn, hotel, tent)))
