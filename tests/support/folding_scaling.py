"""Measures whether disk use and start-up time follow the live data, and not the number of calls so far.

    PYTHONPATH=tests/support .venv/bin/python tests/support/folding_scaling.py [--calls N] [--journal-kib K]

A fixed set of callers makes N calls to a fixed set of actors, and then 10 N calls in a new system. Each has three stores,
no Ray, and a retention rule. Results expire after seconds instead of a day. Every result is checked, also after each restart.

Disk use is that of the stores' directories without each store's open journal file, once it has stopped changing. Start-up lasts
from the start of the processes until a new worker has answered a call to each actor. A ratio above 1.5 is an error.
"""

import argparse
import asyncio
import contextlib
import statistics
import sys
import tempfile
import time
from collections import Counter
from dataclasses import dataclass
from pathlib import Path

from local_system.bare import NEW, BareSystem
from local_system.trimming import SMALL
from local_system.working import working
from trilogue.actors.protocol.limits import DEFAULT_LIMITS, KIB, tuned
from trilogue.cluster import App

ACTORS, CALLERS = 100, 4
KEEP_S = 2
SETTLED_S = 15
RESTARTS = 5
RATIO_MAX = 1.5

app = App("counting")


@app.actor
@dataclass
class Tally:
    count: int = 0

    def add(self) -> int:
        self.count += 1
        return self.count


async def call(system: BareSystem, done: int, rounds: int) -> None:
    """Let each caller call each actor `rounds` times. Each actor has had `done` calls."""
    results: list[list[int]] = [[] for _ in range(ACTORS)]

    async def call_one(client, actor: int) -> None:
        for _ in range(rounds):
            results[actor].append(await client.actor(Tally, f"tally-{actor}").add())

    async with contextlib.AsyncExitStack() as stack:
        await stack.enter_async_context(working(system, app))
        callers = [system.client(f"caller-{k}", system.root / f"outbox-{k}", system.limits) for k in range(CALLERS)]
        clients = [await stack.enter_async_context(client) for client in callers]
        await asyncio.gather(*(call_one(client, actor) for client in clients for actor in range(ACTORS)))
    assert all(sorted(counts) == [*range(done + 1, done + CALLERS * rounds + 1)] for counts in results)


def disk_bytes(system: BareSystem) -> Counter[str]:
    """Return the stores' disk use by the files' suffix, without the open journal files."""
    sizes = Counter[str]()
    for store in system.stores:
        folder = system.root / store
        for path in {*folder.iterdir()} - {max(folder.glob("journal-*.trl"))}:
            with contextlib.suppress(FileNotFoundError):
                sizes[path.suffix if path.name.startswith("journal") else path.name] += path.stat().st_blocks * 512
    return sizes


def settled_disk_bytes(system: BareSystem) -> Counter[str]:
    sizes, since_s = disk_bytes(system), time.monotonic()
    while time.monotonic() - since_s < SETTLED_S:
        time.sleep(0.5)
        if (now := disk_bytes(system)) != sizes:
            sizes, since_s = now, time.monotonic()
    return sizes


def start(system: BareSystem, epoch: int) -> None:
    system.start(*system.stores, *system.sessions)
    system.take("session-0", epoch=epoch)


def measure(root: Path, calls: int, journal_bytes: int) -> tuple[int, int, float]:
    """Return the disk use in bytes, the same without the files of bounded size, and the median start-up time in seconds."""
    limits = SMALL if journal_bytes < DEFAULT_LIMITS.journal_file_bytes else DEFAULT_LIMITS
    limits = tuned(limits, journal_file_bytes=journal_bytes, key_honoured_ms=KEEP_S * 1000, clock_tolerance_ms=1_000)
    rounds, times_s = calls // (ACTORS * CALLERS), []
    with BareSystem(root, stores=3, limits=limits, record=NEW._replace(keep_s=KEEP_S)) as system:
        start(system, 0)
        asyncio.run(call(system, 0, rounds))
        sizes = settled_disk_bytes(system)
        for restart in range(RESTARTS):
            epoch = system.status("session-0")["epoch"]
            system.end()
            began_s = time.monotonic()
            start(system, epoch)
            asyncio.run(call(system, CALLERS * (rounds + restart), 1))
            times_s.append(time.monotonic() - began_s)
    parts = ", ".join(f"{name} {size // KIB:,}" for name, size in sizes.most_common(4))
    print(f"{calls:,} calls: {sizes.total() // KIB:,} KiB ({parts}), start-up {statistics.median(times_s):.2f} s", flush=True)
    growing = sum(size for name, size in sizes.items() if not name.endswith(("-wal", "reserve")))
    return sizes.total(), growing, statistics.median(times_s)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--calls", type=int, default=20_000, help="N, a multiple of 400")
    parser.add_argument(
        "--journal-kib", type=int, default=1024, help="The size of a journal file. N calls should fill several."
    )
    arguments = parser.parse_args()
    figures = []
    for calls in (arguments.calls, 10 * arguments.calls):
        with tempfile.TemporaryDirectory() as folder:
            figures.append(measure(Path(folder), calls, arguments.journal_kib * KIB))
    disk, growing, start_up = (many / few for few, many in zip(*figures, strict=True))
    print(f"ten times the calls: disk use x {disk:.2f}, start-up time x {start_up:.2f}")
    print(f"disk use without the reserves and SQLite's write-ahead logs: x {growing:.2f}")
    sys.exit(max(disk, start_up) > RATIO_MAX)


if __name__ == "__main__":
    main()
