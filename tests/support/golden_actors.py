"""The durable actors in the golden files. Each release that has actors runs them to write its files; the current code resumes
them. Stored calls name these classes, methods and parameters, so never rename one."""

import asyncio
import os
from dataclasses import dataclass, field
from decimal import Decimal
from typing import Any

from golden_values import Line, ValueBox
from trilogue.cluster import App, Context, RetryPolicy, TerminalError, read_only, retried

WRITING = "GOLDEN_WRITING" in os.environ
AUTHOR = "the release" if WRITING else "the current code"
steps_stored = []
fails_at_once = retried(RetryPolicy(attempts=1)) if WRITING else lambda method: method
"""From 0.9.0 on, a call with a finished step ends at an accidental error only under its method's own policy."""

app = App("shop")
alarms = App("alarms", begin="now")
"""A separate app, so that a test can run its workers at other times."""
retired = App("retired")
"""The current code never runs this app, so its entry in the catalogue stays as the release wrote it."""


class Overdrawn(TerminalError):
    def __init__(self, missing):
        super().__init__(f"{missing} is missing")
        self.missing = missing


@app.actor
@dataclass
class Account:
    balance: Decimal = Decimal(0)
    errors: list[str] = field(default_factory=list)

    def deposit(self, amount: Decimal) -> Decimal:
        self.balance += amount
        return self.balance

    def withdraw(self, amount: Decimal) -> Decimal:
        if amount > self.balance:
            raise Overdrawn(amount - self.balance)
        self.balance -= amount
        return amount

    def collect(self, ctx: Context, debtor: str, amount: Decimal) -> None:
        ctx.actor(Account, debtor).withdraw.options(reply_to=self.deposit, on_error=self.declined).send(amount)

    def declined(self, error: str) -> None:
        self.errors.append(error)


app.actor(name="Box")(ValueBox)


class CardDeclined(Exception):
    def __init__(self, reason, limit):
        super().__init__(reason)
        self.limit = limit


def charge_card():
    if WRITING:
        raise CardDeclined("over the limit", Decimal("9.99"))


@app.actor
@dataclass
class Checkout:
    async def pay(self, ctx: Context) -> list[Any]:
        events = []
        try:
            await ctx.once("card", charge_card)
        except CardDeclined as declined:
            events += [str(declined), declined.limit]
        events.append(await ctx.once("invoice", lambda: Line(f"billed by {AUTHOR}", Decimal("12.50"))))
        if WRITING:  # The process is killed here: the steps are stored, and the call is not committed.
            steps_stored.append(ctx.id)
            await asyncio.Event().wait()
        return events


@app.actor(retry=RetryPolicy(attempts=1))
@dataclass
class Printer:
    """While the release runs it, it fails on the page "jam"."""

    pages: list[str] = field(default_factory=list)

    def print(self, page: str) -> None:
        if WRITING and page == "jam":
            raise OSError("the paper is jammed")
        self.pages.append(page)

    @retried(RetryPolicy(attempts=5, first_delay_s=3600))
    def print_patiently(self, page: str) -> None:
        self.print(page)

    @retried(RetryPolicy(attempts=2, first_delay_s=0, dead_letter="dead-letters"))
    def print_or_give_up(self, page: str) -> None:
        self.print(page)


@app.on("relay-*")
def relay(event, ctx):
    """Pass each message on to the session that its header "to" names."""
    ctx.state["total"] = ctx.state.get("total", 0) + Decimal("0.5")
    ctx.send(event.headers["to"], event.body, headers={"via": event.session, **event.headers})


@alarms.actor
@dataclass
class Alarm:
    rung: list[str] = field(default_factory=list)

    def ring(self, label: str) -> None:
        self.rung.append(label)

    def snooze(self, ctx: Context, seconds: int) -> None:
        ctx.actor(Alarm, ctx.id).ring.schedule(after=seconds)("snoozed")


@retired.actor
@dataclass
class Till:
    """Adds up sales."""

    total: Decimal = Decimal(0)

    def sell(self, line: Line, count: int = 1) -> Decimal:
        """Return the new total."""
        self.total += count * line.price
        return self.total

    @read_only
    def report(self) -> Decimal:
        return self.total
