"""The bank's programs: ``python -m backed_up.programs worker``, ``… load PROGRESS SEED`` and ``… audit DATA RELAYED_BEFORE``.

The worker and the load locate the system through the environment. The audit runs the restored data itself.
"""

import asyncio
import os
import sys
import time
from itertools import count, permutations
from pathlib import Path
from random import Random

from backed_up.accounts import Account, Counter, Teller, app
from backed_up.checker import NEW_AMOUNT, anomalies_of
from trilogue.client import Client
from trilogue.cluster import launch

ACCOUNTS = [f"a{number}" for number in range(8)]
TELLERS = [f"t{number}" for number in range(3)]
RELAY = [f"r{number}" for number in range(8)]
FILLER_BYTES = 25_000
FILLER_PAUSE_S = 0.1
SETTLING_S = 120


async def load(progress: Path, dice: Random) -> None:
    """Move money, raise the relay, and write messages that are soon removed. `progress` has the relay's last complete value."""

    async def transfer() -> None:
        while True:
            source, to = dice.sample(ACCOUNTS, 2)
            await client.actor(Account, source).transfer.options(timeout_s=None)(to, dice.randint(1, 99))

    async def move(teller: str) -> None:
        while True:
            await client.actor(Teller, teller).move.options(timeout_s=None)(*dice.sample(ACCOUNTS, 2), dice.randint(1, 99))

    async def relay() -> None:
        for value in count(1):
            for name in RELAY:
                await client.actor(Counter, name).raise_to.options(timeout_s=None)(value)
            progress.with_suffix(".new").write_text(str(value))
            progress.with_suffix(".new").replace(progress)

    async def fill() -> None:
        for number in count():
            await client.send(f"filler-{number % 8}", os.urandom(FILLER_BYTES))
            if number == 8:  # This closes the first segment, which retention then has compacted again and again.
                await client.send("doomed", os.urandom(FILLER_BYTES))
                await client.delete("doomed")
            await asyncio.sleep(FILLER_PAUSE_S)

    async with Client("load") as client:
        await asyncio.gather(transfer(), transfer(), *map(move, TELLERS), relay(), fill())


async def audit(relayed_before: int) -> list[str]:
    """Make new transfers, which queue behind the restored ones, and return the anomalies that remain when they have arrived."""
    async with Client("auditor") as client:
        pairs = [*permutations(ACCOUNTS, 2)]
        await asyncio.gather(
            *(client.actor(Account, source).transfer(to, NEW_AMOUNT) for source, to in pairs),
            *(client.actor(Teller, TELLERS[k % len(TELLERS)]).move(*pair, NEW_AMOUNT) for k, pair in enumerate(pairs)),
        )
        relay = [await client.actor(Counter, name).raise_to(0) for name in RELAY]
        deadline = time.monotonic() + SETTLING_S
        while True:
            accounts = {name: await client.actor(Account, name).statement() for name in ACCOUNTS}
            anomalies = [*anomalies_of(accounts, relay, relayed_before)]
            if not any(one.startswith("new") for one in anomalies) or time.monotonic() > deadline:
                return anomalies
            await asyncio.sleep(0.2)


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["worker"]:
            app.run()
        case ["load", progress, seed]:
            asyncio.run(load(Path(progress), Random(seed)))
        case ["audit", data, relayed_before]:
            with launch(in_process=True, data=data, listen="127.0.0.1:0", timeout_s=SETTLING_S), app.start():
                found = asyncio.run(audit(int(relayed_before)))
            sys.exit("\n".join(found) or 0)
