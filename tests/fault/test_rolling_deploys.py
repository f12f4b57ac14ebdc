"""Worker processes are replaced one after the other while steps run."""

import asyncio
import subprocess
import sys
from collections import Counter

import pytest

from local_system.system import COMMAND_TIMEOUT_S, LocalSystem
from trilogue.cluster import App
from trilogue.cluster.running.locate import client_of, locate

DEPLOYS = 20
SESSIONS = [f"order-{k}" for k in range(40)]
SHOP = """
import os, time
from trilogue.cluster import App
app = App("shop")

def charge(key):
    with open("ledger", "a") as ledger:
        ledger.write(f"{key} {os.getpid()}\\n")
    time.sleep(1)

@app.on("order-*")
async def order(event, ctx):
    await ctx.once("charge", charge, ctx.key)
"""


@pytest.mark.long
def test_rolling_deploys_under_load_never_run_a_step_twice() -> None:
    """There are 20 deploys, and each step takes one second."""
    workers: list[subprocess.Popen[str]] = []
    app, sent = App("shop"), []
    app.on("order-*")(lambda event, ctx: None)

    def start() -> None:
        command = [sys.executable, "-m", "trilogue.cluster", "handlers", "run", "shop:app"]
        workers.append(subprocess.Popen(command, cwd=system.root, env=system.environment, stdout=subprocess.PIPE, text=True))
        assert workers[-1].stdout.readline().startswith("shop handles")

    def deploy() -> None:
        for number in range(DEPLOYS):
            start()
            workers[number].terminate()
            workers[number].wait(COMMAND_TIMEOUT_S)
            print(f"deploy {number + 1}: {len(sent)} messages", flush=True)

    async def load() -> None:
        async def order(session: str) -> None:
            while not deploying.done():
                ack = await client.send(session, b"", sender="web")
                sent.append(f"shop/{session}/{ack.seq}")
                await app.state(client, session, after=ack)

        async with client_of(locate(None, system.data)) as client:
            deploying = asyncio.create_task(asyncio.to_thread(deploy))
            await asyncio.gather(deploying, *map(order, SESSIONS))

    with LocalSystem(2) as system:
        try:
            (system.root / "shop.py").write_text(SHOP)
            start()
            asyncio.run(load())
            charges = [line.split() for line in (system.root / "ledger").read_text().splitlines()]
        finally:
            for process in workers:
                process.kill()
                process.communicate()
    print(f"{len(charges)} steps in {len({pid for _, pid in charges})} workers")
    assert Counter(key for key, _ in charges) == Counter(sent)
    assert len({pid for _, pid in charges}) > DEPLOYS // 2
