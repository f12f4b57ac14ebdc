"""Orders that charge, and then meet a bug, for tests of failed calls. A test file takes `new_world` as its fixture."""

import os
from dataclasses import dataclass, field

import pytest

from trilogue import App, Context, RetryPolicy, TerminalError, exposed, retried

UNPRINTABLE = "[/x]\x1b[2J\u202e\nforged"
app = App("shop")


@dataclass
class World:
    error: type[Exception] | None = KeyError  # What a payment raises after its charge.
    fixed: set[str] = field(default_factory=set)  # The orders that are spared that error.
    effects: list[tuple[str, str]] = field(default_factory=list)  # Each with the key of its call.

    @property
    def charges(self):
        return [key for name, key in self.effects if name == "charge"]


world = World()


@pytest.fixture(autouse=True)
def new_world():
    vars(world).update(vars(World()))


def do(name, key, result_bytes=0):
    world.effects.append((name, key))
    return os.urandom(result_bytes)


@dataclass
class Receipt:
    text: str
    key: str
    sender: str
    count: int


@app.actor
@dataclass
class Order:
    count: int = 0

    def add(self) -> None:
        self.count += 1

    def credit(self, ctx: Context) -> None:
        do("credit", ctx.key)

    @exposed
    @retried(RetryPolicy(attempts=1))
    async def pay(self, ctx: Context, text: str = "", step_bytes: int = 0) -> Receipt:
        await ctx.once("charge", do, "charge", ctx.key, step_bytes)
        if world.error and ctx.id not in world.fixed:
            raise world.error("trackng")
        self.count += 1
        return Receipt(text, ctx.key, ctx.sender, self.count)

    @retried(RetryPolicy(attempts=1))
    async def bill(self, ctx: Context) -> None:
        await self.pay(ctx)

    @retried(RetryPolicy(attempts=2, dead_letter="letters"))
    async def lose(self, ctx: Context, text: str = "") -> None:
        await self.pay(ctx)

    @exposed
    @retried(RetryPolicy(attempts=1))
    async def wait(self, ctx: Context) -> None:
        await self.pay(ctx)
        await ctx.receive("never")

    async def delegate(self, ctx: Context) -> Receipt:
        return await ctx.actor(Order, "child").pay()

    async def place(self, ctx: Context) -> Receipt:
        try:
            return await self.pay(ctx)
        except KeyError:
            await ctx.once("refund", do, "refund", ctx.key)
            raise

    async def ship(self, ctx: Context) -> str:
        await self.place(ctx)
        await ctx.once("ship", do, "ship", ctx.key)
        return "shipped"

    def refuse(self) -> None:
        raise TerminalError(UNPRINTABLE)

    async def decline(self, ctx: Context, data: bytes = b"", step_bytes: int = 0) -> None:
        await ctx.once("look", do, "look", ctx.key, step_bytes)
        if world.error:
            raise TerminalError("no money")

    async def decline_too(self, ctx: Context) -> None:
        await self.decline(ctx)


@app.actor
@dataclass
class Zone:
    async def order(self, ctx: Context) -> Receipt:
        return await ctx.actor(Order, "child").pay()
