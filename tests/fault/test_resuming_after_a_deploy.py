"""On Ray, one command finishes the orders that a bug has failed after their payment, although it and a worker are killed."""

import json
import os
import signal
import subprocess
import sys
import time
import types
from collections import Counter

import pytest

from local_system.system import COMMAND_TIMEOUT_S, LocalSystem
from local_system.waiting import eventually
from trilogue import SyncClient

pytestmark = pytest.mark.part("programs")

ORDERS = 500
DEADLINE_S = 120
RESUME = "handlers", "retry", "shop", "--status", "failed", "--error-type", "KeyError", "--yes"
SHOP = """
import asyncio, os
from dataclasses import dataclass
from trilogue import App, Context, RetryPolicy, retried
app = App("shop")

def note(file, line):
    with open(os.path.join(ROOT, file), "a") as lines:
        lines.write(f"{line}\\n")

def charge(key):
    note("bank", key)
    return {"receipt": key}

async def ship():
    note("shippers", os.getpid())
    while not os.path.exists(os.path.join(ROOT, "open")):
        await asyncio.sleep(0.2)

async def pay_and_ship(ctx):
    payment = await ctx.once("charge", charge, ctx.key)
    receipt = payment["reciept"]
    await ctx.once("ship", ship)
    return receipt

@app.actor
@dataclass
class Payment:
    completed: int = 0

    @retried(RetryPolicy(attempts=1))
    async def pay(self, ctx: Context) -> str:
        self.completed += 1
        return await pay_and_ship(ctx)

@app.actor
@dataclass
class Order:
    receipts: tuple[str, ...] = ()

    @retried(RetryPolicy(attempts=1))
    async def place(self, ctx: Context, number: int) -> None:
        self.receipts += (await (ctx.actor(Payment, number).pay() if number % 2 else pay_and_ship(ctx)),)
"""


class Shop:
    """The app's releases on a system, and the processes that the test has started."""

    def __init__(self, system: LocalSystem) -> None:
        self.system = system
        self.source = f"ROOT = {str(system.root)!r}\n{SHOP}"
        self.processes: list[subprocess.Popen[str]] = []

    def start(self, *words: str) -> subprocess.Popen[str]:
        command, system = [sys.executable, "-m", "trilogue.cluster", *words], self.system
        self.processes.append(
            subprocess.Popen(command, cwd=system.root, env=system.environment, stdout=subprocess.PIPE, text=True)
        )
        return self.processes[-1]

    def deploy(self, source: str) -> subprocess.Popen[str]:
        (self.system.root / "shop.py").write_text(source)
        deployer = self.start("handlers", "run", "shop:app", "--workers", "2")
        assert deployer.stdout.readline().startswith("shop handles")
        return deployer

    def lines(self, file: str) -> list[str]:
        path = self.system.root / file
        return path.read_text().split("\n")[:-1] if path.exists() else []

    def calls(self, *options: str) -> list[dict]:
        return json.loads(self.system.run("calls", "--limit", "10000", "--json", *options).stdout)["calls"]

    def failed(self) -> Counter[str]:
        return Counter(one["class"] for one in self.calls("--status", "failed"))

    def until_idle(self) -> None:
        eventually(lambda: not self.calls(), DEADLINE_S, "all calls have ended")


def fail_and_resume(shop: Shop, module: types.ModuleType, client: SyncClient) -> None:
    first_release = shop.deploy(shop.source)
    for number in range(ORDERS):
        client.actor(module.Order, number).place.start(number)
    shop.until_idle()
    assert shop.failed() == {"Order": ORDERS, "Payment": ORDERS // 2}
    charges = shop.lines("bank")

    shop.deploy(shop.source.replace("reciept", "receipt"))
    first_release.wait(COMMAND_TIMEOUT_S)
    began_s, command = time.monotonic(), shop.start(*RESUME)
    while not shop.lines("shippers"):  # The first continuation has got past the bug.
        assert command.poll() is None
        time.sleep(0.002)
    command.kill()
    assert command.wait() == -signal.SIGKILL
    left = shop.failed().total()
    assert 0 < left < ORDERS * 3 // 2

    command = shop.start(*RESUME, "--json")
    os.kill(int(shop.lines("shippers")[0]), signal.SIGKILL)  # It is inside the step "ship".
    (shop.system.root / "open").touch()
    report = json.loads(command.communicate(timeout=DEADLINE_S)[0])
    assert (command.returncode, report["refused"]) == (0, [])
    shop.until_idle()
    print(
        f"the killed command left {left} failed calls; the next resumed {len(report['resumed'])}; "
        f"all had ended after {time.monotonic() - began_s:.1f} s; the bank has seen {len(set(shop.lines('bank')))} keys "
        f"in {len(shop.lines('bank'))} requests; shipping began {len(shop.lines('shippers'))} times"
    )
    assert shop.lines("bank") == charges
    assert len(set(charges)) == len(charges) == ORDERS
    assert not shop.failed()


@pytest.mark.fixed
@pytest.mark.long
def test_one_command_finishes_all_failed_orders_and_none_pays_twice(monkeypatch) -> None:
    with LocalSystem(2) as system:
        shop, module = Shop(system), types.ModuleType("shop")
        monkeypatch.setitem(sys.modules, "shop", module)
        exec(shop.source, vars(module))
        try:
            with SyncClient("web", address=system.status()["addresses"][0], token=system.token) as client:
                fail_and_resume(shop, module, client)
                for number in range(ORDERS):
                    (receipt,) = module.app.state(client, f"Order/{number}").receipts
                    assert receipt.startswith(f"shop/Payment/{number}/" if number % 2 else f"shop/Order/{number}/1")
                assert {module.app.state(client, f"Payment/{number}").completed for number in range(1, ORDERS, 2)} == {1}
        finally:
            for process in shop.processes:
                process.kill()
                process.wait()
                process.stdout.close()
