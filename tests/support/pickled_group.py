"""`python -m pickled_group dump FILE` pickles an app's group as Ray does for a worker, and `use FILE` runs the pickled group.

Both print a JSON object with the source files of trilogue that they loaded. They also run on released code.
"""

import json
import sys
from dataclasses import dataclass, field
from decimal import Decimal
from pathlib import Path
from typing import ClassVar

from ray import cloudpickle

from trilogue.cluster import App, Context, Event, RetryPolicy, TerminalError, read_only, retried
from trilogue.testing import TestSystem


def dump(path):
    """The classes are local, so they are pickled by value, like those of a user's main program."""
    import trilogue.cluster.on_ray.workers  # noqa: F401  (starting Ray workers imports it, and it configures pickling)

    app = App("shop")

    @app.actor(retry=RetryPolicy(attempts=1, dead_letter="dead-letters"))
    @dataclass
    class Ledger:
        amounts: list[Decimal] = field(default_factory=list)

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
            ctx.actor(Ledger, "main").record(await ctx.once("charge", lambda: amount))
            return f"{ctx.session} paid {amount}"

    @app.on("tip-*")
    def tip(event: Event, ctx: Context) -> None:
        ctx.actor(Ledger, "main").record(Decimal(event.headers["amount"]))

    app.group.prepare()  # `App.start` does this before it passes the group to Ray.
    path.write_bytes(cloudpickle.dumps((app.group, Cart, Ledger)))
    return {}


def use(path):
    app = App("shop")
    app.group, cart, ledger = cloudpickle.loads(path.read_bytes())
    with TestSystem() as system:
        system.start(app)
        client, report = system.client, {}
        report["result"] = client.actor(cart, "ann").pay(Decimal("1.10"))
        try:
            client.actor(cart, "ann").pay(Decimal(-1))
        except TerminalError as error:
            report["error"] = str(error)
        for amount in ("0", "0.20"):
            client.send("tip-1", b"", headers={"amount": amount})
        system.settle()
        return report | {"total": str(client.actor(ledger, "main").total()), "dead": len(client.history("dead-letters"))}


if __name__ == "__main__":
    report = {"dump": dump, "use": use}[sys.argv[1]](Path(sys.argv[2]))
    modules = [module for name, module in sys.modules.items() if name.startswith("trilogue.")]
    print(json.dumps(report | {"files": [vars(one)["__file__"] for one in modules if vars(one).get("__file__")]}))
