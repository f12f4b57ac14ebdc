"""Waiting calls keep their keys and draws after workers of the releases 0.9.0 and 0.8.0 have taken turns."""

import pytest

import releases
from evaluating import EVALUATE_LINES, IMPORT_INTERNALS, program, until
from left_data import left_by

PROGRAM = IMPORT_INTERNALS
PROGRAM += """
import asyncio, json, sys
from dataclasses import dataclass
from trilogue.client import Client, SyncClient
from trilogue.cluster import App, Context
app = App("shop")

@app.actor
@dataclass
class Order:
    async def place(self, ctx: Context, idle_stages: int) -> list[str]:
        seen = []
        for stage in range(3):
            if stage >= idle_stages:
                seen.append(await ctx.once(f"step {stage}", str, f"{ctx.key} {ctx.uuid()}"))
            await ctx.receive(f"go {stage}")
        again = ctx.key
        return [one.split()[0] for one in seen] + [again]
    async def delegate(self, ctx: Context, to: str, idle_stages: int) -> None:
        await ctx.actor(Order, to).place.start(idle_stages)

async def waits_for(key):
    async with Client() as client:
        access, names = await partition_for(parts_of(client), "shop", f"Order/{key}")
        _, commit = await access.newest_commit(names, f"Order/{key}")
        return "parked" if commit.parked else commit.suspension and str(commit.suspension)

with SyncClient(connect_timeout_s=300) as client:
    order = lambda key: client.actor(Order, key)
    go = lambda key, stage: order(key).place.handle(1).signal(f"go {stage}")
    is_at = lambda key, text: text in (asyncio.run(waits_for(key)) or "")
"""
PROGRAM += EVALUATE_LINES


def leave(code_of):
    with program(PROGRAM, code_of(releases.V0_9)) as later:
        later("(workers := app.start())")
        later("order('top').place.start(0), order('p').delegate('used', 0), order('p').delegate('unused', 1)")
        for key in "top", "used", "unused":
            until(later, f"is_at({key!r}, 'go 0')")
        later("workers.stop()")
    with program(PROGRAM, code_of(releases.V0_8)) as old:
        old("(workers := app.start())")
        old("order('p').delegate('old', 0), go('top', 0), go('used', 0), go('unused', 0)")
        for key, state in ("top", "go 1"), ("used", "parked"), ("unused", "go 1"), ("old", "go 0"):
            until(old, f"is_at({key!r}, {state!r})")
        old("workers.stop()")


@pytest.mark.guarantee("G12")
def test_no_call_sees_two_keys_after_a_rollback_and_the_next_upgrade(tmp_path):
    with left_by(releases.V0_9, "keys-after-a-rollback", leave, tmp_path), program(PROGRAM, None) as new:
        new("(workers := app.start())")
        new("go('old', 0), [go(key, stage) for key in ('top', 'used', 'unused', 'old') for stage in (1, 2)]")
        keys = {key: new(f"order({key!r}).place.result(1)") for key in ("top", "used", "unused", "old")}
    used = keys.pop("used")
    assert used == [used[0]] * 4
    assert used[0].startswith("shop/Order/used/c")
    assert keys == {key: [f"shop/Order/{key}/1"] * count for key, count in (("top", 4), ("unused", 3), ("old", 4))}
