"""A call that a release has left waiting continues under accepted edits."""

import json
import subprocess
import sys

import pytest

import next_version
import releases
from left_data import ACCEPTING, left_by
from local_system.bare import PATIENCE_S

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
            if hasattr(ctx, "patched") and ctx.patched(f"start {month}"):  # This is the changelog's step.
                await wallet.charge.start(100 * price)
            else:
                getattr(wallet.charge, "send", wallet.charge)(100 * price)  # The release has no `send`.
            receipts.append(await wallet.charge(price))
            if month == stage < 3:
                os._exit(0)
            if sys.argv[3] == "waits":
                await ctx.sleep("month", 0)
        return receipts

with SyncClient("planner", connect_timeout_s=300) as client, app.start():
    handle = client.actor(Plan, "1").run.options(key="once").start()
    print(json.dumps([result_of(handle), app.state(client, "Wallet/1").paid]))
"""


PRICES = [10, 12, 12, 14]
PAID = [PRICES, [1, 2, 1000, 10, 1200, 12, 1200, 12, 1400, 14]]


def run_month(month, loop, code=None):
    command, environment = (
        [sys.executable, "-c", ACCEPTING + PROGRAM, str(month), str(PRICES[month]), loop],
        next_version.environment(code),
    )
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=PATIENCE_S, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.guarantee("G12")
@pytest.mark.parametrize("loop", ["waits", "runs"])
def test_each_month_is_paid_once_at_the_price_of_its_time(tmp_path, loop):
    def leave(code_of):
        for month in (0, 1):
            run_month(month, loop, code_of(releases.V0_6))

    with left_by(releases.V0_6, f"plan-that-{loop}", leave, tmp_path):
        run_month(2, loop)
        assert json.loads(run_month(3, loop)) == PAID


@pytest.mark.guarantee("G12")
def test_each_month_is_paid_once_after_workers_of_two_releases_have_taken_turns(tmp_path):
    def leave(code_of):
        for month, release in enumerate((releases.V0_9, releases.V0_8)):
            run_month(month, "waits", code_of(release))

    with left_by(releases.V0_9, "plan-after-a-rollback", leave, tmp_path):
        run_month(2, "waits")
        assert json.loads(run_month(3, "waits")) == PAID
