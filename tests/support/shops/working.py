"""Orders that work, sleep and wait for signals, for tests of what operators see of unfinished calls."""

import asyncio
from dataclasses import dataclass

from trilogue import App, Context, RetryPolicy, TerminalError, retried

RETRY_S = 30


def new_app():
    """Return the app "g", to which a test may add, and its class."""
    app = App("g")

    @app.actor
    @dataclass
    class Order:
        def tick(self) -> None:
            pass

        @retried(RetryPolicy(first_delay_s=RETRY_S, jitter=0))
        def fail(self, is_final: bool = False) -> None:
            raise TerminalError("no") if is_final else OSError("no route")

        async def work(self, ctx: Context, durations_s: list[float]) -> None:
            for k, seconds in enumerate(durations_s):
                await ctx.once(f"part {k}", asyncio.sleep, seconds)

        async def delegate(self, ctx: Context, durations_s: list[float]) -> None:
            await ctx.actor(Order, "other").work(durations_s)

        async def nap(self, ctx: Context, seconds: float, durations_s: list[float] | None = None) -> None:
            await ctx.sleep("nap", seconds)
            await self.work(ctx, durations_s or [])

        async def wait(self, ctx: Context, timeout: float | None = None) -> None:
            await ctx.receive("approval", timeout=timeout)

        async def approve(self, ctx: Context, others: int = 0) -> None:
            await asyncio.gather(*(ctx.receive(f"a{k}") for k in range(others)), ctx.receive("approval"))

        async def approve_while_working(self, ctx: Context) -> None:
            await asyncio.gather(ctx.receive("approval"), ctx.once("slow", asyncio.sleep, 1_000))

    return app, Order
