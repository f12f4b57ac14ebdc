"""The bank's actor classes."""

from dataclasses import asdict, dataclass, field
from typing import Any

from backed_up.checker import OPENING_BALANCE
from trilogue.client import DurableList
from trilogue.cluster import App, Context

app = App("backed-up-bank")


@app.actor
@dataclass
class Account:
    balance: int = OPENING_BALANCE
    paid: dict[str, int] = field(default_factory=dict)
    received: dict[str, int] = field(default_factory=dict)

    def pay(self, to: str, amount: int) -> None:
        self.balance -= amount
        self.paid[to] = self.paid.get(to, 0) + amount

    def receive(self, source: str, amount: int) -> None:
        self.balance += amount
        self.received[source] = self.received.get(source, 0) + amount

    async def transfer(self, ctx: Context, to: str, amount: int) -> None:
        """Pay, and send the credit one way."""
        self.pay(to, amount)
        ctx.actor(Account, to).receive.send(ctx.id, amount)

    def statement(self) -> dict[str, Any]:
        return asdict(self)


@app.actor
@dataclass
class Teller:
    amounts: DurableList[int] = field(default_factory=DurableList)

    async def move(self, ctx: Context, source: str, to: str, amount: int) -> None:
        """Await both halves of a transfer."""
        await ctx.actor(Account, source).pay(to, amount)
        await ctx.actor(Account, to).receive(source, amount)
        self.amounts.append(amount)


@app.actor
@dataclass
class Counter:
    value: int = 0

    def raise_to(self, value: int) -> int:
        self.value = max(self.value, value)
        return self.value
