"""`python -m pickled_group dump FILE` pickles an app's group as Ray does for a worker, and `use FILE` runs the pickled group.

Both print a JSON object with the source files of trilogue that they loaded. They also run on released code.
"""

import asyncio
import json
import sys
from dataclasses import dataclass, field
from decimal import Decimal
from pathlib import Path
from typing import ClassVar

from ray import cloudpickle

from trilogue.client import DurableDict, DurableList, UsageError
from trilogue.cluster import App, Context, DeadLetter, Event, RetryPolicy, TerminalError, internal, read_only, retried
from trilogue.testing import TestSystem


def define_payments(app):
    """The classes are local, so they are pickled by value, like those of a user's main program."""

    @app.actor(retry=RetryPolicy(attempts=1, dead_letter="dead-letters"))
    @dataclass
    class Ledger:
        amounts: list[Decimal] = field(default_factory=list)

        @internal
        def record(self, amount: Decimal) -> None:
            if not amount:
                raise ValueError("nothing to record")
            self.amounts.append(amount)

        @read_only
        def total(self) -> Decimal:
            return sum(self.amounts)

    @app.actor(name="Basket", concurrency=2)
    @dataclass
    class Cart:
        attempts: ClassVar[int] = 0  # Not a field, so it counts failed attempts too.

        @retried(RetryPolicy(attempts=2, first_delay_s=0))
        async def pay(self, ctx: Context, amount: Decimal) -> str:
            type(self).attempts += 1
            if self.attempts == 1:
                raise OSError("the first attempt fails")
            if amount < 0:
                raise TerminalError("a negative amount")
            ctx.actor(Ledger, "main").record.send(await ctx.once("charge", lambda: amount))
            return f"{ctx.session} paid {amount}"

    @app.on("tip-*")
    def tip(event: Event, ctx: Context) -> None:
        ctx.actor(Ledger, "main").record.send(Decimal(event.headers["amount"]))

    @dataclass
    class Complaints:
        sessions: list[str] = field(default_factory=list)

    @app.on("dead-letters", state=Complaints)
    def complain(event: Event, ctx: Context) -> None:
        ctx.state.sessions.append(DeadLetter.from_bytes(event.body).session)

    return {"cart": Cart, "ledger": Ledger}


def define_shelf(app):
    @app.resource
    def currency():
        yield "EUR"

    @app.actor
    @dataclass
    class Shelf:
        items: DurableList[str] = field(default_factory=DurableList)
        prices: DurableDict[str, int] = field(default_factory=DurableDict)

        def stock(self, item: str, price: int) -> None:
            self.items.append(item)
            self.prices[item] = price

        @read_only
        def labels(self, ctx: Context) -> list[str]:
            return [f"{item} costs {self.prices[item]} {ctx.resource(currency)}" for item in self.items]

    return {"shelf": Shelf}


def define_long_calls(app):
    from trilogue import caller_may_signal
    from trilogue.client.agents.openai import with_context

    @app.actor
    @dataclass
    class Refund:
        @caller_may_signal("amount")
        async def request(self, ctx: Context) -> str:
            ctx.emit("waiting")
            amount = await ctx.receive("amount", int)
            await ctx.sleep("cooling off", 3600)
            return f"refunded {amount}"

    @with_context
    async def tool(ctx: Context) -> str:
        return ctx.key

    return {"refund": Refund, "tool": tool}


def dump(path, *features):
    import trilogue.cluster.on_ray.workers  # noqa: F401  (starting Ray workers imports it, and it configures pickling)

    app = App("shop")
    defined = define_payments(app) | define_shelf(app) | (define_long_calls(app) if "long-calls" in features else {})
    app.group.prepare()  # `App.start` does this before it passes the group to Ray.
    path.write_bytes(cloudpickle.dumps((app.group, defined)))
    return {}


def use_payments(system, app, cart, ledger):
    client, report = system.client, {}
    report["result"] = client.actor(cart, "ann").pay(Decimal("1.10"))
    try:
        client.actor(cart, "ann").pay(Decimal(-1))
    except TerminalError as error:
        report["error"] = str(error)
    for amount in ("0", "0.20"):
        client.send("tip-1", b"", headers={"amount": amount})
    system.settle()
    return report | {"total": str(client.actor(ledger, "main").total()), "dead": app.state(client, "dead-letters").sessions}


def use_long_calls(system, refund, tool):
    handle = system.client.actor(refund, "1").request.start()
    system.settle()
    handle.signal("amount", 2)
    system.settle()
    system.advance(hours=1)
    report = {"refund": handle.result(), "events": [event.value for event in handle.events()]}
    try:
        asyncio.run(tool())
    except UsageError as error:  # The wrapper has looked for a run of an agent, and has found none.
        report["tool"] = type(error).__name__
    return report


def use(path):
    app = App("shop")
    app.group, defined = cloudpickle.loads(path.read_bytes())
    with TestSystem() as system:
        system.start(app)
        report = use_payments(system, app, defined["cart"], defined["ledger"])
        shelf = system.client.actor(defined["shelf"], "top")
        shelf.stock("tea", 3)
        shelf.stock("cup", 5)
        report["shelf"] = shelf.labels()
        if "refund" in defined:
            report |= use_long_calls(system, defined["refund"], defined["tool"])
        return report


if __name__ == "__main__":
    command = {"dump": dump, "use": use}[sys.argv[1]]
    report = command(Path(sys.argv[2]), *sys.argv[3:])
    modules = [module for name, module in sys.modules.items() if name.startswith("trilogue.")]
    print(json.dumps(report | {"files": [vars(one)["__file__"] for one in modules if vars(one).get("__file__")]}))
