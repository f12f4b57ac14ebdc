"""The disk space that many calls to actors with large states leave on a store after compaction.

Run it with `-s` to see the bytes per call. Until compaction has caught up, each call takes 10 KiB.
"""

import asyncio
import os
import time
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from local_system.bare import NEW, BareSystem
from local_system.working import working
from trilogue.client import Client
from trilogue.cluster import App

ACTORS = 100
CALLS = 1_000_000
STATE_BYTES = 10 * 1024
STORE_BYTES_MAX = 500_000_000
SETTLED_S = 10
FILES = {"journal": "journal-*.trl", "index": "index.db*", "summaries": "journal-*.sum", "all": "*"}

app = App("bank")


@app.actor
@dataclass
class Account:
    balance: int = 0
    notes: bytes = field(default_factory=lambda: os.urandom(STATE_BYTES))

    def deposit(self, amount: int) -> int:
        self.balance += amount
        return self.balance


async def call_repeatedly(client: Client, name: str, calls: int) -> None:
    account = client.actor(Account, name)
    for balance in range(1, calls + 1):
        assert await account.deposit(1) == balance


def settled_sizes(store: Path) -> dict[str, int]:
    """Return the bytes of each kind of file, once the store has changed no file for `SETTLED_S`."""
    changed_ns = None
    while changed_ns != (changed_ns := store.stat().st_mtime_ns):
        time.sleep(SETTLED_S)
    return {name: sum(path.stat().st_size for path in store.glob(pattern)) for name, pattern in FILES.items()}


@pytest.mark.long
@pytest.mark.timeout(7200)
def test_many_calls_with_large_states_use_under_500_mb_after_compaction(tmp_path: Path) -> None:
    async def work() -> None:
        async with system.client("caller") as client, working(system, app):
            await asyncio.gather(*(call_repeatedly(client, f"a{number}", CALLS // ACTORS) for number in range(ACTORS)))

    with BareSystem(tmp_path, stores=1, record=NEW._replace(copies=1, min_copies=1)) as system:
        system.start("store-1", "session-0")
        system.take("session-0")
        asyncio.run(work())
        sizes = settled_sizes(tmp_path / "store-1")
    print(*(f"{name}: {size / 1e6:.1f} MB, {size / CALLS:.0f} bytes per call" for name, size in sizes.items()), sep="\n")
    assert sizes["all"] < STORE_BYTES_MAX
