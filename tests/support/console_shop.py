"""The app that the console's tests operate. Its worker runs in the test's process, so a test can repair the bank."""

import asyncio
import enum
from dataclasses import dataclass, field
from datetime import datetime
from decimal import Decimal

from trilogue import exposed, retried, signal_queue
from trilogue.client import DurableList
from trilogue.cluster import App, Context, RetryPolicy, TerminalError, read_only

app = App("shop")
repaired: set[str] = set()
"""The ids of the orders whose charges succeed."""


class Speed(enum.Enum):
    SLOW = "slow"
    FAST = "fast"


class Priority(enum.Enum):
    LOW = 1
    HIGH = 3


@dataclass
class Address:
    street: str
    floor: int = 0


async def charge_card(order: str, complaint: str) -> str:
    if order not in repaired:
        raise ConnectionError(complaint)
    return "receipt-1"


async def reserve_stock() -> str:
    return "shelf-4"


@app.actor(retry=RetryPolicy(attempts=1))
@dataclass
class Order:
    notes: list[str] = field(default_factory=list)
    receipt: str = ""

    @exposed
    def note(self, text: str) -> str:
        self.notes.append(text)
        return text

    def refuse(self, why: str) -> None:
        raise TerminalError(why)

    async def pay(self, ctx: Context, complaint: str = "the bank is down") -> None:
        await ctx.once("reserve", reserve_stock)
        self.receipt = await ctx.once("charge", charge_card, ctx.id, complaint)

    async def pay_patiently(self, ctx: Context) -> None:
        retry = RetryPolicy(attempts=None, first_delay_s=3_600)
        self.receipt = await ctx.once("charge", charge_card, ctx.id, "<b>the bank is down</b>", retry=retry)

    @exposed
    async def refund(self, ctx: Context, signal: str = "approval", lines: int = 0) -> int | None:
        ctx.emit(f"asking for {signal}")
        for line in range(lines):
            ctx.emit(line)
        try:
            amount = await ctx.receive(signal, int, timeout=3 * 86_400)
        except asyncio.CancelledError:
            await ctx.receive("released", bool)
            raise
        ctx.emit("paying")
        return amount

    async def stream(self, ctx: Context) -> None:
        async def answer() -> None:
            ctx.emit("second try" if ctx.id in repaired else "first try")
            await charge_card(ctx.id, "the model is down")

        await ctx.once("answer", answer)
        await asyncio.Event().wait()

    def ship(
        self,
        parcels: int,
        price: Decimal,
        weight: float,
        speed: Speed,
        is_gift: bool,
        at: datetime,
        to: Address,
        label: str = "none",
        limit: int | None = 7,
    ) -> int:
        self.notes.append(f"{parcels} {price} {weight} {speed.name} {is_gift} {at.isoformat()} {to.floor} {label} {limit}")
        return parcels + 2

    @read_only
    def all_notes(self) -> list[str]:
        return self.notes


@app.actor
@dataclass
class Register:
    lines: DurableList[str] = field(default_factory=DurableList)

    def fill(self, count: int) -> None:
        self.lines.extend(f"{'.' * 500} line {k}" for k in range(count))


bugs: set[str] = set()
"""The bugs that are deployed."""
bank: list[tuple[str, str]] = []
"""The order and the key of each charge."""


async def charge_then_fail(ctx: Context, bug: str) -> None:
    await ctx.once("charge", bank.append, (ctx.id, ctx.key))
    if bug in bugs:
        raise KeyError("trackng") if bug == "typo" else ValueError(bug)


@app.actor
@dataclass
class Payment:
    @retried(RetryPolicy(attempts=1))
    async def collect(self, ctx: Context, bug: str) -> None:
        await charge_then_fail(ctx, bug)


@app.actor
@dataclass
class Purchase:
    is_done: bool = False

    @retried(RetryPolicy(attempts=1))
    async def place(self, ctx: Context, bug: str, has_child: bool) -> str:
        await (ctx.actor(Payment, ctx.id).collect(bug) if has_child else charge_then_fail(ctx, bug))
        self.is_done = True
        return "placed"

    async def undo(self, ctx: Context) -> None:
        try:
            await charge_then_fail(ctx, "undo")
        except Exception:
            await ctx.once("refund", list)
            raise

    def remind(self, since: datetime) -> None:
        pass

    @read_only
    def has_finished(self) -> bool:
        return self.is_done


@app.actor
@dataclass
class Sale:
    """Sells one article."""

    priority: Priority = Priority.LOW
    stock: dict[int, str] = field(default_factory=dict)

    def arrange(self, priority: Priority = Priority.LOW) -> None:
        self.priority, self.stock = priority, {30: "c", 10: "a", 20: "b"}

    async def sell(self, ctx: Context) -> None:
        await ctx.once("charge", bank.append, (ctx.id, ctx.key))
        try:
            if f"shipping {ctx.id}" in bugs:
                raise ValueError("no carrier")
            await ctx.once("ship", str, "parcel-9")
        except ValueError:
            await ctx.once("refund", list)
            raise
        if f"after shipping {ctx.id}" in bugs:
            raise TerminalError("the address is unknown")

    async def report(self, ctx: Context, texts: list[str]) -> None:
        for number, text in enumerate(texts):
            await ctx.once(f"part {number}", str, text)
            ctx.emit(f"event {text}")
        await ctx.receive("read")

    @signal_queue("approval")
    async def approve(self, ctx: Context) -> list[bool]:
        return [await ctx.receive("approval", bool) for _ in range(2)]

    async def delegate(self, ctx: Context, text: str) -> str:
        return await ctx.actor(Order, ctx.id).note(text)


@app.on("inbox-*", retry=RetryPolicy(attempts=1))
def read_mail(event, ctx) -> None:
    raise ValueError("unreadable mail")
