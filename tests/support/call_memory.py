"""Measures a worker's memory after calls that each held 10 MB: `python tests/support/call_memory.py [CALLS [CALLERS]]`."""

import asyncio
import os
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

import numpy as np
import psutil

from trilogue import App, CallFailed, Context, RetryPolicy, SyncClient, launch, retried

FIRST_CALLS = 20
GROWTH_MB_MAX = 150
OUTCOMES = {"return": "1.0", "fail": "ValueError", "time out": "TimeoutError", "sleep": "asleep", "stop": "CallCancelled"}
app = App("memory")


def mean(array, fails):
    if fails:
        raise ValueError("the image is truncated")
    return float(array.mean())


@app.actor
@dataclass
class Image:
    @retried(RetryPolicy(attempts=1))
    async def measure(self, ctx: Context, ending: str) -> str:
        array = np.ones(1_250_000)
        result = await ctx.once("mean", mean, array, ending == "fail")
        ctx.emit("measured")
        if ending == "sleep":
            await ctx.sleep("rest", 86_400)
        elif ending != "return":
            await asyncio.wait_for(ctx.once("hang", asyncio.sleep, 3600, array), 0.02 if ending == "time out" else 3600)
        return str(result)


def call(client, number):
    ending = [*OUTCOMES][number % len(OUTCOMES)]
    handle = client.actor(Image, number).measure.start(ending)
    if ending in ("sleep", "stop"):
        next(iter(handle.events()))
    if ending == "stop":
        handle.cancel(running=True)
    try:
        outcome = "asleep" if ending == "sleep" and not handle.done() else handle.result()
    except CallFailed as error:
        outcome = error.type_name
    assert outcome == OUTCOMES[ending], (number, outcome)


def main(calls=1000, callers=4):
    with tempfile.TemporaryDirectory() as data, launch(in_process=True, data=data, allow_tmpfs=True) as system:
        environment = os.environ | {"TRILOGUE_ADDRESS": system.address, "TRILOGUE_TOKEN_FILE": f"{data}/token"}
        worker = psutil.Popen([sys.executable, __file__, "worker"], env=environment, stderr=subprocess.DEVNULL)
        try:
            with SyncClient() as client, ThreadPoolExecutor(callers) as pool:
                sizes_mb = []
                for numbers in (range(FIRST_CALLS), range(FIRST_CALLS, calls)):
                    list(pool.map(lambda number: call(client, number), numbers))
                    sizes_mb.append(worker.memory_info().rss // 10**6)
        finally:
            worker.kill()
    first_mb, last_mb = sizes_mb
    print(f"{first_mb} MB after {FIRST_CALLS} calls, and {last_mb} MB after {calls:,}")
    return last_mb - first_mb > GROWTH_MB_MAX


if __name__ == "__main__":
    sys.exit(app.run() if sys.argv[1:] == ["worker"] else main(*map(int, sys.argv[1:])))
