"""A call that the latest release has left waiting continues under edited code, and after a rollback to that release."""

import json
import os
import subprocess
import sys

import pytest

import next_version
import releases
from local_system.bare import NEW, PATIENCE_S, TOKEN, BareSystem

PROGRAM = """
import asyncio, enum, json, os, sys
from dataclasses import dataclass, field
from trilogue import App, Context, SyncClient
app, stage, price = App("plans"), int(sys.argv[1]), int(sys.argv[2])
Extra = enum.Enum("Extra", "TV PHONE")

@app.actor
@dataclass
class Wallet:
    paid: list[int] = field(default_factory=list)
    def charge(self, amount: int) -> int:
        self.paid.append(amount)
        return amount
    def add(self, extra: Extra) -> str:
        self.paid.append(extra.value)
        return extra.name

@app.actor
@dataclass
class Plan:
    async def run(self, ctx: Context) -> list[int]:
        wallet, receipts = ctx.actor(Wallet, "1"), []
        extras = [*Extra][:: -1 if stage % 2 else 1]
        assert [await wallet.add(one) for one in extras] == [one.name for one in extras]
        for month in range(4):
            wallet.charge(100 * price)
            receipts.append(await wallet.charge(price))
            if month == stage < 3:
                os._exit(0)
            if sys.argv[3] == "waits":
                await ctx.sleep("month", 0)
        return receipts

with SyncClient("planner", connect_timeout_s=300) as client, app.start():
    handle = client.actor(Plan, "1").run.options(key="once").start()
    print(json.dumps([handle.result(300), app.state(client, "Wallet/1").paid]))
"""


@pytest.mark.guarantee("G12")
@pytest.mark.parametrize(
    ("stages", "loop"),
    [
        ("old:10 old:12 new:12 new:14", "waits"),
        ("old:10 old:12 new:12 new:14", "does not wait"),
        ("new:10 old:10 new:12 new:14", "waits"),
    ],
)
def test_each_month_is_paid_once_at_the_price_of_its_time(tmp_path, monkeypatch, stages, loop):
    released = releases.install(releases.V0_6, tmp_path / "released")
    with BareSystem(tmp_path, stores=1, sessions=1, record=NEW._replace(copies=1, min_copies=1)) as system:
        system.start("store-1", "session-0")
        system.take("session-0")
        system.until("session-0", state="open")
        monkeypatch.setenv("TRILOGUE_ADDRESS", ",".join(system.addresses))
        monkeypatch.setenv("TRILOGUE_TOKEN_FILE", str(tmp_path / "token"))
        (tmp_path / "token").write_text(TOKEN)
        prices = []
        for stage, (version, price) in enumerate(one.split(":") for one in stages.split()):
            environment = next_version.environment(released) if version == "old" else os.environ
            command = [sys.executable, "-c", PROGRAM, str(stage), price, loop]
            done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=PATIENCE_S, check=False)
            assert done.returncode == 0, done.stderr
            prices.append(int(price))

    assert json.loads(done.stdout) == [prices, [1, 2, *(amount for price in prices for amount in (100 * price, price))]]
