"""Measures what sleeping calls cost their worker, and checks that each wakes once, and not early.

    python tests/support/sleeping_calls.py [--calls 100000] [--sleep-s 420]

The system runs in this process, with one partition, and the worker in another. The first 20,000 calls fill the worker's
caches, so the memory per call is the growth during the rest. The last measurement is in the ten minutes in which all calls are
due, when the worker also holds their alarms. The exit status is 1 if a call takes over 1 KiB, or the idle worker gets busier.
"""

import argparse
import asyncio
import os
import subprocess
import sys
import tempfile
import time
from collections import Counter
from dataclasses import dataclass
from pathlib import Path

import psutil

from trilogue.client import Client
from trilogue.cluster import App, Context, launch, read_only

IDLE_S = 20
SPAN_S = 600
CALLERS = 256
CACHED_CALLS = 20_000
IDLE_GROWTH_MAX = 0.005  # Of a core. Smaller differences are noise.
app = App("sleepers")
begun = Counter()


@app.actor
@dataclass
class Sleeper:
    async def nap(self, ctx: Context, until_s: float) -> None:
        begun["naps"] += 1
        await ctx.sleep("nap", until_s - ctx.now.timestamp())
        ctx.send("woken", f"{ctx.id} {time.time()}".encode())

    @read_only
    def naps(self) -> int:
        return begun["naps"]


async def until_begun(client, count):
    for _ in range(10_000):
        if await client.actor(Sleeper, "count").naps() >= count:
            return
        await asyncio.sleep(0.02)
    raise TimeoutError(f"the worker has not begun {count:,} calls")


async def start_calls(client, numbers, until_s):
    for first in range(0, len(numbers), CALLERS):
        await asyncio.gather(*(client.actor(Sleeper, id).nap.send(until_s) for id in numbers[first : first + CALLERS]))
        await until_begun(client, numbers[first])
    await until_begun(client, numbers.stop)


async def measure(worker, calls):
    """Print and return the worker's resident bytes, and its share of a core while it is idle."""
    await asyncio.sleep(5)
    before_s = sum(worker.cpu_times()[:2])
    await asyncio.sleep(IDLE_S)
    size_bytes, share = worker.memory_info().rss, (sum(worker.cpu_times()[:2]) - before_s) / IDLE_S
    print(f"{calls:,} sleeping calls: {size_bytes / 2**20:.1f} MiB, {share:.2%} of a core", flush=True)
    return size_bytes, share


async def check_waking(client, calls, until_s):
    woken = []
    async with asyncio.timeout(until_s - time.time() + 900), client.subscribe("woken", after=0) as messages:
        async for message in messages:
            woken.append(message.body.decode().split())
            if len(woken) == calls:
                break
    assert sorted(int(id) for id, _ in woken) == [*range(calls)]
    times_s = [float(at_s) - until_s for _, at_s in woken]
    assert min(times_s) >= 0
    print(f"all woke, from {min(times_s):.1f} to {max(times_s):.1f} s after the time that they asked for")


async def run(worker, calls, sleep_s):
    until_s = time.time() + sleep_s
    until_s += max(0, 2 * IDLE_S - until_s % SPAN_S)
    few = min(CACHED_CALLS, calls // 2)
    async with Client() as client:
        await client.actor(Sleeper, "count").naps()
        await measure(worker, 0)
        await start_calls(client, range(few), until_s)
        few_bytes, few_share = await measure(worker, few)
        await start_calls(client, range(few, calls), until_s)
        await asyncio.sleep(until_s - until_s % SPAN_S - time.time())
        size_bytes, share = await measure(worker, calls)
        assert time.time() < until_s, "the calls began to wake during the measurement: raise --sleep-s"
        print(f"{(each_bytes := (size_bytes - few_bytes) / (calls - few)):.0f} bytes for each further call", flush=True)
        await check_waking(client, calls, until_s)
        print(f"the worker then had {worker.memory_info().rss / 2**20:.0f} MiB")
    return int(each_bytes > 1024 or share > few_share + IDLE_GROWTH_MAX)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--calls", type=int, default=100_000)
    parser.add_argument("--sleep-s", type=float, default=420)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as data, launch(in_process=True, data=data, allow_tmpfs=True, partitions=1) as system:
        (token_file := Path(data, "worker-token")).touch(0o600)
        token_file.write_text(system.token)
        environment = os.environ | {"TRILOGUE_ADDRESS": system.address, "TRILOGUE_TOKEN_FILE": str(token_file)}
        program = "import sleeping_calls; sleeping_calls.app.run()"
        with subprocess.Popen([sys.executable, "-c", program], cwd=Path(__file__).parent, env=environment) as worker:
            try:
                return asyncio.run(run(psutil.Process(worker.pid), options.calls, options.sleep_s))
            finally:
                worker.terminate()


if __name__ == "__main__":
    sys.exit(main())
