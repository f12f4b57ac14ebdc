"""`trilogue handlers check` in a deploy script: its exit codes, its text, its JSON, and its choice."""

import json
import re
import shlex
import subprocess
import sys

import pytest

from local_system.scripts import DEADLINE_S
from local_system.waiting import eventually
from trilogue import SyncClient, launch

pytestmark = pytest.mark.part("programs")

SHOP = """
from dataclasses import dataclass
from pathlib import Path

from trilogue import App, Context

print("the shop is loaded")
app = App("shop")


def act(what, amount):
    with Path(__file__).with_name("effects").open("a") as file:
        print(what, amount, file=file)


@app.actor
@dataclass
class Order:
    async def place(self, ctx: Context, amount: int) -> str:
        await ctx.once("charge", act, "charge", PRICE)
        await ctx.receive(f"approve-{amount}")
        await ctx.once("ship", act, "ship", amount)
        return "shipped"
"""


def version(folder, price):
    """Write the app's source, and return its names."""
    (path := folder / "shop.py").write_text(source := SHOP.replace("PRICE", price))
    names = {"__name__": __name__, "__file__": str(path)}
    exec(source, names)
    return names["app"], names["Order"]


def test_a_deploy_script_finds_the_calls_that_would_park_and_accepts_their_reason(tmp_path):
    def trilogue(line):
        command = [sys.executable, "-m", "trilogue.cli", *shlex.split(line)]
        done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=DEADLINE_S, check=False)
        return done.returncode, done.stdout

    check, effects = f"handlers check shop:app --data {tmp_path / 'data'}", tmp_path / "effects"
    old, order = version(tmp_path, "amount")
    with launch(data=tmp_path / "data", in_process=True, allow_tmpfs=True, partitions=2), SyncClient() as client:
        with old.start():
            handles = {amount: client.actor(order, str(amount)).place.start(amount) for amount in (10, 200, 300)}
            eventually(lambda: len(old.calls(client, status="suspended")) == 3, DEADLINE_S, "the calls are suspended")
            assert trilogue(check) == (0, "shop: 3 unfinished calls tried, none would park\n")

            new, _ = version(tmp_path, "amount + 5 * (amount > 100)")
            code, printed = trilogue(f"{check} --json")
            [reason] = json.loads(printed)["reasons"]
            assert (code, [*reason["calls"]], reason["needs_choice"]) == (1, ["Order/200", "Order/300"], True)
            code, printed = trilogue(check)
            assert code == 1
            assert f"reason {reason['id']}, 2 calls: Order.place: step 'charge' has other arguments" in printed
            assert "205" in printed

            [accept] = re.findall(r"`trilogue (handlers check .*?)`", printed)
            assert trilogue(accept) == (0, "shop: 3 unfinished calls tried, 2 accepted, none would park\n")
            assert sorted(effects.read_text().splitlines()) == ["charge 10", "charge 200", "charge 300"]
        with new.start():
            for amount, handle in handles.items():
                handle.signal(f"approve-{amount}")
                assert handle.result() == "shipped"
    assert len(effects.read_text().splitlines()) == 6
