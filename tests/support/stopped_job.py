"""Stops a plain `gather` midway on three Ray workers, and counts the requests that begin after `cancel` has returned.

Usage: python tests/support/stopped_job.py [DOCUMENTS [SECONDS_PER_REQUEST]]
"""

import asyncio
import os
import sys
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path

from local_system.system import LocalSystem
from local_system.waiting import eventually
from trilogue import App, Context, SyncClient

LATE_REQUESTS_MAX = 256
PATIENCE_S = 900

app = App("stopped-job")
service = app.limit("service", concurrency=64)


def count_request(tally: str) -> None:
    with Path(tally).open("ab") as file:
        file.write(b".")


async def request(tally: str, delay_s: float) -> None:
    async with service():
        count_request(tally)
        await asyncio.sleep(delay_s)


@app.actor
@dataclass
class Document:
    async def read(self, ctx: Context, tally: str, delay_s: float) -> None:
        await ctx.once("request", request, tally, delay_s)


@app.actor
@dataclass
class Job:
    async def run(self, ctx: Context, documents: int, tally: str, delay_s: float) -> None:
        await asyncio.gather(*(ctx.actor(Document, k).read(tally, delay_s) for k in range(documents)))


def measure(documents: int = 20_000, delay_s: float = 0.05) -> None:
    with LocalSystem(2) as system, tempfile.NamedTemporaryFile() as file:
        os.environ.update(system.environment)
        tally = Path(file.name)
        with app.start(workers=3), SyncClient() as client:
            handle = client.actor(Job, "1").run.start(documents, file.name, delay_s)
            eventually(lambda: tally.stat().st_size >= documents // 2, PATIENCE_S, "half of the requests have begun")
            asked, asked_s = tally.stat().st_size, time.monotonic()
            assert handle.cancel(running=True)
            confirmed, confirmed_s = tally.stat().st_size, time.monotonic()
            print(f"cancel took {confirmed_s - asked_s:.1f} s, from request {asked:,} to {confirmed:,}", flush=True)
            for cls in (Job, Document):
                while app.calls(client, cls):
                    assert time.monotonic() < confirmed_s + PATIENCE_S
                    time.sleep(2)
                print(f"all calls of {cls.__name__} had ended {time.monotonic() - confirmed_s:.0f} s later", flush=True)
            late = tally.stat().st_size - confirmed
    print(f"{late:,} requests began after cancel had returned")
    assert confirmed + LATE_REQUESTS_MAX < documents, "the stop came too late to show anything"
    assert late <= LATE_REQUESTS_MAX


if __name__ == "__main__":
    measure(*(convert(word) for convert, word in zip((int, float), sys.argv[1:], strict=False)))
