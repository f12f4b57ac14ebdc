"""A worker of release 0.3.0 has parked a revocation that it could not send. This code sends it."""

import releases
from evaluating import EVALUATE_LINES, IMPORT_INTERNALS, program, until
from left_data import left_by

PROGRAM = f"""
import asyncio, json, sys
from trilogue.client import Client, SyncClient
from trilogue.cluster import App
{IMPORT_INTERNALS}
app, held = App("rooms"), []

@app.on("orders")
def handle(event, ctx):
    (ctx.grant if event.body == b"grant" else ctx.revoke)("ann", "room")

if "holds" in sys.argv:  # between the commit and its sends
    from trilogue.durable.workers.partition.sends import Sends
    post = Sends.post
    Sends.post = lambda self, send: held.append(1) if b"revoke" in send.bodies[-1] else post(self, send)

async def is_parked():
    async with Client() as client:
        access, names = await partition_for(parts_of(client), "rooms", "orders")
        return (await access.newest_commit(names, "orders"))[1].parked is not None

with SyncClient("admin", connect_timeout_s=300) as client:
{EVALUATE_LINES}
"""


def leave(code_of):
    with program(PROGRAM, code_of(releases.V0_8), "holds") as later:
        later("client.grant('ann', 'room'), client.send('orders', b'revoke'), (workers := app.start())")
        until(later, "bool(held)")
    with program(PROGRAM, code_of(releases.V0_3)) as old:
        old("(workers := app.start())")
        until(old, "asyncio.run(is_parked())")


def test_a_revocation_that_a_rollback_has_parked_takes_effect(tmp_path):
    with left_by(releases.V0_8, "revocation", leave, tmp_path), program(PROGRAM, None) as new:
        assert new("client.grants('ann')") == {"room": "write"}
        new("(workers := app.start())")
        until(new, "client.grants('ann') == {}")
        new("client.send('orders', b'grant')")
        until(new, "client.grants('ann') == {'room': 'write'}")
        assert new("[one.session for one in client.sessions()]") == ["orders"]
