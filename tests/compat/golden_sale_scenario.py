"""Write the actors of `golden_sales.py`, and an export with states. `golden_scenario.py` runs this program from 0.8.0 on.

It prints the keys of its charges for `expected.json`. `test_golden.py` states the other expected results.
"""

import json
import os
import sys
import time
from contextlib import suppress
from pathlib import Path

from golden_actor_scenario import hide_this_machine
from golden_library_scenario import CHECKPOINTS_S
from golden_scenario import DEADLINE_S, HAS_CAUSES, create_data, python
from golden_travel_scenario import until_halted

from golden_sales import Sale, app, bugs, charges
from local_system.waiting import eventually
from trilogue.client import SyncClient
from trilogue.cluster import launch


def failed(client, id, **arguments):
    bugs.add(id)
    handle = client.actor(Sale, id).place.start(**arguments)
    with suppress(KeyError):
        handle.result()
    return handle


def export_states(root):
    """The export comes from another system, because a system imports no states of its own."""
    data = create_data(root / "moving")
    with launch(in_process=True, data=data), SyncClient("customer") as client:
        with app.start():
            client.actor(Sale, "moved-visited").visit()
            failed(client, "moved-failed", waits=False)
            client.actor(Sale, "moved-suspended").place.start()
            until_halted("Sale/moved-suspended")
        client.actor(Sale, "moved-visited").visit.start()
        for session in ("moved-trimmed", "moved-deleted"):
            client.send_batch(session, [b"first", b"second", b"third"])
        client.trim("moved-trimmed", before=2)
        client.replace("moved-trimmed", 3, b"3.10")
        client.delete("moved-deleted")
        last = ["--last"] * ("--last" in python("-m", "trilogue.cluster", "export", "--help"))
        python("-m", "trilogue.cluster", "export", "--to", root / "states-export", "--data", data, *last)


def run_workers(_):
    """The system has imported an export, so these calls have stamps. The worker ends like a crash."""
    client = SyncClient(sender="customer").open()
    app.start()
    failed(client, "settled", waits=False).resume().result()
    failed(client, "closed", waits=False).cancel()
    failed(client, "afresh", refunds=True).resume(afresh=True)
    failed(client, "parked", refunds=True).resume()
    handle = failed(client, "anyway", refunds=True)
    client.actor(Sale, "anyway").visit()
    handle.resume(anyway=True)
    expected = {"afresh": "suspended", "anyway": "suspended" if HAS_CAUSES else "running", "parked": "parked"}
    eventually(lambda: {one.id: one.status for one in app.calls(client)} == expected, DEADLINE_S, "the calls are listed")
    eventually(lambda: len([*app.calls(client, waits_for="signal:go")]) == 2, DEADLINE_S, "two calls wait for a signal")
    time.sleep(CHECKPOINTS_S)


if __name__ == "__main__":
    hide_this_machine()
    {part.__name__: part for part in (export_states, run_workers)}[sys.argv[1]](Path(sys.argv[2]))
    print(json.dumps(charges), flush=True)
    os._exit(0)
