"""Measures what kept failures cost, on a store with real files: `python tests/support/failure_costs.py listing|disk`.

`listing`: two systems have COUNT / 10 and COUNT actors, of which 100 have a failed call. Listings alternate between them. The
exit code is 1 if the median time of the larger system is more than twice that of the smaller one.

`disk`: two systems get the same steady load of calls with one step, which fail in one system and succeed in the other. Time is
shortened: failures, messages, results and keys are all kept for `KEPT_S`, reviews are a second apart, and a journal file has
8 MiB. The exit code is 1 if the failures' store is over a quarter larger in the last third of the run than in the second.
"""

import argparse
import asyncio
import contextlib
import logging
import os
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from pathlib import Path

from local_system.bare import NEW, BareSystem
from local_system.working import working
from trilogue import App, Client, Context, RetryPolicy, retried
from trilogue.actors.protocol.limits import DEFAULT_LIMITS, Limits, tuned
from trilogue.commits.failures import Shelf
from trilogue.durable.bookkeeping import failure_review

app = App("shop")
FAILED = 100
BURST = 1_000
KEPT_S = 5
ACTORS = 200
STEP_BYTES = 8_000
SHORTENED = tuned(journal_file_bytes=8 << 20, retention_look_ms=1_000, key_honoured_ms=1_000 * KEPT_S)


@app.actor
@dataclass
class Order:
    @retried(RetryPolicy(attempts=1))
    async def pay(self, ctx: Context, fails: bool, step_bytes: int = 10) -> None:
        await ctx.once("charge", os.urandom, step_bytes)
        if fails:
            raise KeyError("trackng")


@contextlib.contextmanager
def new_system(limits: Limits = DEFAULT_LIMITS, keep_s: int = 0) -> Iterator[BareSystem]:
    record = NEW._replace(copies=1, min_copies=1, keep_s=keep_s)
    with tempfile.TemporaryDirectory() as root, BareSystem(Path(root), stores=1, record=record, limits=limits) as system:
        system.start("store-1", "session-0")
        system.take("session-0")
        system.until("session-0", state="open")
        yield system


async def pay(client: Client, number: int, fails: bool, step_bytes: int = 10) -> None:
    with contextlib.suppress(KeyError):
        await client.actor(Order, f"{number:07}").pay(fails, step_bytes)
        assert not fails


async def listing(systems: list[BareSystem], counts: list[int], rounds: int) -> bool:
    async with contextlib.AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(system.client("ann")) for system in systems]
        for system, client, count in zip(systems, clients, counts, strict=True):
            async with working(system, app):
                for first in range(0, count, BURST):
                    numbers = range(first, min(count, first + BURST))
                    await asyncio.gather(*(pay(client, k, k % (count // FAILED) == 0) for k in numbers))
        times_ms: list[list[float]] = [[], []]
        for _ in range(rounds):
            for client, times in zip(clients, times_ms, strict=True):
                began_s = time.perf_counter()
                calls = await app.calls(client, status="failed")
                times.append(1000 * (time.perf_counter() - began_s))
                assert len(calls) == FAILED
    small_ms, large_ms = map(statistics.median, times_ms)
    for count, times in zip(counts, times_ms, strict=True):
        print(f"{count:>7,} actors: median {statistics.median(times):.1f} ms, from {min(times):.1f} to {max(times):.1f}")
    print(f"ratio: {large_ms / small_ms:.2f}")
    return large_ms <= 2 * small_ms


def megabytes_of(system: BareSystem) -> float:
    """The store's files, apart from its fixed reserve."""
    size_bytes = 0
    for path in (system.root / "store-1").iterdir():
        with contextlib.suppress(FileNotFoundError):
            size_bytes += 0 if path.name == "reserve" else path.stat().st_size
    return size_bytes / 1e6


async def under_load(system: BareSystem, fails: bool, seconds: int, rate: int) -> list[float]:
    """Return the store's size after each second's calls."""
    sizes_mb, loop = [], asyncio.get_running_loop()
    limits = tuned(failures_first_review_ms=1_000, failures_review_ms=1_000)
    async with system.client("ann") as client, working(system, app, limits=limits):
        began_s = loop.time()
        for second in range(seconds):
            await asyncio.gather(*(pay(client, (second * rate + k) % ACTORS, fails, STEP_BYTES) for k in range(rate)))
            await asyncio.sleep(began_s + second + 1 - loop.time())
            sizes_mb.append(megabytes_of(system))
        listed = len(await app.calls(client, status="failed"))
        assert (listed > 0) == fails
        print(f"{seconds * rate:,} calls in {loop.time() - began_s:.0f} s, and {listed:,} are listed as failed")
    return sizes_mb


async def disk(systems: list[BareSystem], seconds: int, rate: int) -> bool:
    ages = dict.fromkeys(Shelf, timedelta(seconds=KEPT_S))
    failure_review.review_failures = partial(failure_review.review_failures, ages=ages)
    sizes_mb = await asyncio.gather(*(under_load(*one, seconds, rate) for one in zip(systems, (True, False), strict=True)))
    print(f"{'mean MB until':>14}{'failing':>10}{'succeeding':>12}{'all steps':>12}")
    part = seconds // 6
    means_mb = [[statistics.mean(one[at * part : (at + 1) * part]) for at in range(6)] for one in sizes_mb]
    for at, (failing, succeeding) in enumerate(zip(*means_mb, strict=True), 1):
        print(f"{at * part:>12} s{failing:>10.1f}{succeeding:>12.1f}{at * part * rate * STEP_BYTES / 1e6:>12.1f}")
    failing_mb = means_mb[0]
    return sum(failing_mb[4:]) <= 1.25 * sum(failing_mb[2:4])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("figure", choices=["listing", "disk"])
    parser.add_argument("--count", type=int, default=20_000, help="a multiple of 1,000")
    parser.add_argument("--rounds", type=int, default=21)
    parser.add_argument("--seconds", type=int, default=150)
    parser.add_argument("--rate", type=int, default=100, help="calls per second")
    options = parser.parse_args()
    logging.disable(logging.WARNING)
    if options.figure == "listing":
        with new_system() as small, new_system() as large:
            holds = asyncio.run(listing([small, large], [options.count // 10, options.count], options.rounds))
    else:
        with new_system(SHORTENED, KEPT_S) as failing, new_system(SHORTENED, KEPT_S) as succeeding:
            holds = asyncio.run(disk([failing, succeeding], options.seconds, options.rate))
    sys.exit(not holds)


if __name__ == "__main__":
    main()
