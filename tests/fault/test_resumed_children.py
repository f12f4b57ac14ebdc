"""On Ray, resumed children are signalled and stopped through their parents, and closed ones stay closed. A worker is killed."""

import json
import os
import signal
import subprocess
import sys
import types
from collections import defaultdict

import pytest

from local_system.system import LocalSystem
from local_system.waiting import eventually
from trilogue import CallFailed, SyncClient

pytestmark = pytest.mark.part("programs")

DEADLINE_S = 120
ORDERS_PER_FATE = 8
"""Enough for each worker and each partition to serve some of them."""
EFFECTS = {
    "delivered": ["label", "pack", "deliver"],
    "stopped": ["label", "pack", "unpack"],
    "withdrawn": ["label"],
    "collected": ["label", "collect"],
}
"""What becomes of an order whose parcel has failed. A withdrawal precedes the repair, and a stop follows it."""
POST = """
import asyncio, os
from dataclasses import dataclass
from pathlib import Path
from trilogue import App, CallFailed, Context, RetryPolicy, retried
app = App("post")

async def serve(id, verb, key):
    with Path(ROOT, "effects").open("a") as lines:
        lines.write(f"{id} {verb} {key} {os.getpid()}\\n")
    while verb == "pack" and not Path(ROOT, "killed").exists():
        await asyncio.sleep(0.1)

def do(ctx, verb):
    return ctx.once(verb, serve, ctx.id, verb, ctx.key)

@app.actor
@dataclass
class Parcel:
    @retried(RetryPolicy(attempts=1))
    async def send_off(self, ctx: Context) -> str:
        await do(ctx, "label")
        if not Path(ROOT, "fixed").exists():
            raise KeyError("postcode")
        try:
            await do(ctx, "pack")
            address = await ctx.receive("address", str)
        except asyncio.CancelledError:
            await do(ctx, "unpack")
            raise
        await do(ctx, "deliver")
        return address

@app.actor
@dataclass
class Order:
    async def place(self, ctx: Context) -> str:
        parcel = await ctx.actor(Parcel, ctx.id).send_off.start()
        await parcel.signal("address", await ctx.receive("address", str))
        try:
            return await parcel.result()
        except CallFailed:
            await do(ctx, "collect")
            return "at the counter"
"""


def requests_of(system):
    """Return the id, the verb, the key and the worker's pid of each request so far."""
    return [line.split() for line in (system.root / "effects").read_text().split("\n")[:-1]]


def ids_of(*fates):
    return sorted(f"{fate}-{k}" for fate in fates for k in range(ORDERS_PER_FATE))


def play(system, post, client):
    def until_listed(ids, **selection):
        def are_listed():
            return [one.id for one in post.app.calls(client, post.Parcel, **selection) if not one.is_closed] == ids

        eventually(are_listed, DEADLINE_S, f"the parcels with {selection} are {ids}")

    def resume_all():
        done = system.run("handlers", "retry", "post", "--status", "failed", "--yes", "--json")
        assert done.returncode == 0, done.stderr
        return json.loads(done.stdout)["resumed"]

    def packers():
        return {id: int(pid) for id, verb, _, pid in requests_of(system) if verb == "pack"}

    orders = {id: client.actor(post.Order, id).place.start() for id in ids_of(*EFFECTS)}
    until_listed(ids_of(*EFFECTS), status="failed")
    for id in ids_of("collected"):
        assert orders[id].signal("address", "Elm Street")
        assert orders[id].result(DEADLINE_S) == "at the counter"
    for id in ids_of("withdrawn"):
        assert orders[id].cancel(running=True)
    eventually(lambda: all(orders[id].done() for id in ids_of("withdrawn")), DEADLINE_S, "the stops have been passed on")
    until_listed([])  # A parcel that replays after the repair would get as far as its compensation.
    until_listed(repaired := ids_of("delivered", "stopped"), status="failed")

    (system.root / "fixed").touch()
    assert len(resume_all()) == len(repaired)
    eventually(lambda: sorted(packers()) == repaired, DEADLINE_S, "all resumed parcels are being packed")
    assert len({*packers().values()}) == 2
    os.kill(packers()["delivered-0"], signal.SIGKILL)
    (system.root / "killed").touch()
    for id in ids_of("delivered"):
        assert orders[id].signal("address", f"{id} Road")
    assert [orders[id].result(DEADLINE_S) for id in ids_of("delivered")] == [f"{id} Road" for id in ids_of("delivered")]

    until_listed(ids_of("stopped"), waits_for="signal:address")
    for id in ids_of("stopped"):
        assert orders[id].cancel(running=True)
    for id in ids_of("stopped", "withdrawn"):
        with pytest.raises(CallFailed) as failure:
            orders[id].result(DEADLINE_S)
        assert failure.value.type_name == "CallCancelled"
    eventually(lambda: not post.app.calls(client), DEADLINE_S, "all calls have ended")
    assert not resume_all()


def test_each_order_meets_its_fate_once_although_a_worker_is_killed(monkeypatch):
    with LocalSystem(2) as system:
        post, source = types.ModuleType("post"), f"ROOT = {str(system.root)!r}\n{POST}"
        monkeypatch.setitem(sys.modules, "post", post)
        exec(source, vars(post))
        (system.root / "post.py").write_text(source)
        command = [sys.executable, "-m", "trilogue.cluster", "handlers", "run", "post:app", "--workers", "2"]
        with subprocess.Popen(command, cwd=system.root, env=system.environment, stdout=subprocess.PIPE, text=True) as deployer:
            try:
                assert deployer.stdout.readline().startswith("post handles")
                with SyncClient("web", address=system.status()["addresses"][0], token=system.token) as client:
                    play(system, post, client)
            finally:
                deployer.kill()

        effects = defaultdict(list)
        for id, verb, _ in dict.fromkeys(tuple(request[:3]) for request in requests_of(system)):  # Once for each key.
            effects[id].append(verb)
        assert effects == {id: verbs for fate, verbs in EFFECTS.items() for id in ids_of(fate)}
        keys = {key for _, verb, key, _ in requests_of(system) if verb != "collect"}
        assert sorted(key.rpartition("/")[0] for key in keys) == sorted(f"post/Parcel/{id}" for id in effects)
