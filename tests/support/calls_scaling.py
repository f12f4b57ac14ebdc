"""Measures whether listing 100 waiting calls gets slower as a system grows: `python tests/support/calls_scaling.py`.

Two systems run under `trilogue dev`, one with a tenth of the other's actors. The listings alternate between them, and every
result is checked. The exit code is 1 if the median time is more than twice that of the smaller system.
"""

import argparse
import asyncio
import contextlib
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path

from trilogue import App, Client, Context

app = App("shop")
WAITING_CALLS = 100
BURST_CALLS = 5_000
REVIEWED_S = 30  # By then, the worker has dropped the finished calls from its list.


@app.actor
@dataclass
class Order:
    is_open: bool = False

    async def open(self, ctx: Context, past: str) -> None:
        self.is_open = True
        if past == "waited":
            await ctx.sleep("nap", 8)
        elif past == "scheduled":
            ctx.actor(self).open.schedule(after=86_400)("idle")

    async def refund(self, ctx: Context) -> None:
        await ctx.receive("approval")


def waiting_ids(count: int) -> list[str]:
    return [f"{k:07}" for k in range(0, count, count // WAITING_CALLS)]


@contextlib.asynccontextmanager
async def system_with(count: int, past: str) -> AsyncIterator[Client]:
    with tempfile.TemporaryDirectory() as root:
        environment = {**os.environ, "XDG_STATE_HOME": root, "PYTHONPATH": str(Path(__file__).parent)}
        command = [sys.executable, "-m", "trilogue.cluster", "dev", "calls_scaling:app", "--data", "data", "--http", "0"]
        process = await asyncio.create_subprocess_exec(
            *command, cwd=root, env=environment, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL
        )
        try:
            address = (await process.stdout.readline()).decode().split(" at ")[1].partition(",")[0]
            async with Client(address=address, token=Path(root, "data", "token")) as client:
                await fill(client, count, past)
                print(f"{count:,} actors are ready", flush=True)
                yield client
        finally:
            process.terminate()
            await process.wait()


async def fill(client: Client, count: int, past: str) -> None:
    numbers = iter(range(count))

    async def open_orders() -> None:
        for k in numbers:
            await client.actor(Order, f"{k:07}").open.options(timeout_s=None)(past)

    await asyncio.gather(*(open_orders() for _ in range(BURST_CALLS)))
    await asyncio.gather(*(client.actor(Order, one).refund.start() for one in waiting_ids(count)))


async def seconds_of(client: Client, count: int) -> float:
    began_s = time.perf_counter()
    calls = await app.calls(client, Order, waits_for="signal:approval")
    took_s = time.perf_counter() - began_s
    assert [(one.id, one.seq, one.status) for one in calls] == [(one, 2, "suspended") for one in waiting_ids(count)]
    return took_s


async def main() -> bool:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--count", type=int, default=100_000, help="a multiple of 1,000")
    parser.add_argument(
        "--past", choices=("idle", "scheduled", "waited"), default="scheduled", help="what every actor has done"
    )
    parser.add_argument("--rounds", type=int, default=31)
    options = parser.parse_args()
    few, many = options.count // 10, options.count
    async with system_with(few, options.past) as small, system_with(many, options.past) as large:
        await asyncio.sleep(REVIEWED_S)
        rounds = [(await seconds_of(small, few), await seconds_of(large, many)) for _ in range(options.rounds)]
    small_s, large_s = map(statistics.median, zip(*rounds, strict=True))
    print(
        f"{1000 * small_s:.1f} ms among {few:,} actors, {1000 * large_s:.1f} ms among {many:,}: {large_s / small_s:.2f} times"
    )
    return large_s > 2 * small_s


if __name__ == "__main__":
    sys.exit(asyncio.run(main()))
