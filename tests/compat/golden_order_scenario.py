"""Write the actors of `golden_orders.py`, and an export with grants. `golden_scenario.py` runs this program from 0.7.0 on.

The workers end like a crash, with calls unfinished. `test_golden.py` and `test_golden_forms.py` state the expected results.
"""

import os
import sys
import time
from contextlib import suppress
from pathlib import Path

from golden_actor_scenario import hide_this_machine
from golden_library_scenario import CHECKPOINTS_S
from golden_scenario import DEADLINE_S, create_data, python
from golden_travel_scenario import until_halted

from golden import TOKEN
from golden_orders import Cart, Declined, Order, Stock, app, bugs, named, window
from local_system.waiting import eventually
from trilogue.client import SyncClient
from trilogue.cluster import launch


def failed(client, id, error, waits=False):
    bugs[id] = error
    handle = client.actor(Order, id).pay.start(waits)
    with suppress(type(error)):
        handle.result()
    return handle


def run_workers(_):
    client = SyncClient(sender="customer").open()
    app.start()
    client.actor(Stock, "named").put(named())
    client.actor(Stock, "samples").fill()
    client.actor(Stock, "window").put({"window": window(0)})
    for first in (3, 8):
        client.actor(Stock, "window").slide(first)

    failed(client, "declined", Declined("the card is blocked"))
    for id in ("failed", "queued"):
        failed(client, id, KeyError("tracking"))
    failed(client, "settled", KeyError("tracking")).resume().result()
    failed(client, "continuing", KeyError("tracking"), waits=True).resume()
    bugs["child"] = KeyError("tracking")
    client.actor(Cart, "retried").buy.start()
    client.actor(Order, "failing").ship.start()
    until_halted("Order/continuing", "Order/sibling", "Order/child")
    eventually(lambda: [*app.calls(client, status="failing")], DEADLINE_S, "the failing step is reported")
    time.sleep(CHECKPOINTS_S)


def without_workers(_):
    with SyncClient(sender="customer") as client:
        assert client.actor(Order, "queued").pay.handle(1).resume().seq == 2


def export_grants(root):
    """The export comes from another system, because a system imports no grants of its own."""
    data = create_data(root / "granting")
    with launch(in_process=True, data=data) as system, SyncClient(address=system.address, token=TOKEN) as client:
        client.send("lounge", b"welcome", sender="gus")
        client.grant("gus", "lounge")
        client.grant("gus", "lounge-revoked")
        client.grant("gus", "lounge-late", write=False)
        python("-m", "trilogue.cluster", "export", "--to", root / "grants-export", "--data", data)


if __name__ == "__main__":
    hide_this_machine()
    {part.__name__: part for part in (run_workers, without_workers, export_grants)}[sys.argv[1]](Path(sys.argv[2]))
    os._exit(0)
