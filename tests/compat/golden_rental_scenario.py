"""Write the actors of `golden_rentals.py`, and the systems of moves. `golden_scenario.py` runs this program from 0.9.0 on.

It prints the keys of its calls for `expected.json`. `test_golden.py` and `test_golden_forms.py` state the other results.
"""

import json
import os
import sys
import time
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path

from golden_actor_scenario import hide_this_machine
from golden_library_scenario import CHECKPOINTS_S
from golden_scenario import DEADLINE_S, command, create_data, python
from golden_travel_scenario import until_halted

from golden import TOKEN, WRITTEN_AT_S
from golden_rentals import EDITED_BY_THE_RELEASE, Bike, Rental, Repair, app, edited, keys, repairs
from local_system.waiting import eventually
from trilogue.client import SyncClient
from trilogue.cluster import launch


def until_listed(client, ids, of=app, **filters):
    eventually(lambda: {one.id for one in of.calls(client, **filters)} == ids, DEADLINE_S, f"{ids} have {filters}")


def differences(client):
    """One call meets a deploy, and an operator accepts its differences. Another cannot finish its compensation."""
    for id in ("unchanged", "other-step", "other-child"):
        client.actor(Rental, id).agree.start(["go"])
    stopped = client.actor(Rental, "stopped").extend.start()
    accepted = client.actor(Rental, "accepted").agree.start(["confirm", "go"])
    until_listed(client, {"unchanged", "other-step", "other-child", "stopped", "accepted"}, status="suspended")
    edited.update(EDITED_BY_THE_RELEASE)
    assert accepted.signal("confirm")
    until_listed(client, {"accepted"}, status="parked")
    app.resume(client, app.calls(client, status="parked"), anyway=True)
    until_listed(client, {"unchanged", "other-step", "other-child", "stopped", "accepted"}, waits_for="signal:go")
    assert stopped.cancel(running=True)
    until_listed(client, {"stopped"}, status="parked")


def finished_calls(root, client):
    """A parent, a call with an unreceived signal, a named schedule, and a call that an operator has skipped and forgotten."""
    client.actor(Rental, "finished").agree([])
    misspelt = client.actor(Rental, "misspelt").agree.start(["go"])
    assert misspelt.signal("og", 7)
    assert misspelt.signal("go")
    misspelt.result()
    client.actor(Bike, "once").ring.schedule(at=datetime.fromtimestamp(WRITTEN_AT_S, UTC), name="first")()
    eventually(lambda: app.state(client, "Bike/once").keys, DEADLINE_S, "the schedule has run")
    client.actor(Bike, "late").ring()
    command(root, "handlers", "pause", "Bike/late")
    client.actor(Bike, "late").ring.options(key="kept").start()
    command(root, "handlers", "skip", "Bike/late")
    client.forget("Bike/late")


def run_workers(root):
    """The workers end like a crash."""
    client = SyncClient(sender="customer").open()
    app.start()
    repairs.start()
    differences(client)
    finished_calls(root, client)
    client.actor(Rental, "dispatching").dispatch()
    client.actor(Rental, "reserving").reserve.start()
    client.actor(Repair, "stalled").fix.start()
    until_halted("Bike/sent", "Bike/scheduled", "Bike/awaited")
    until_listed(client, {"stalled"}, repairs, status="parked")
    time.sleep(CHECKPOINTS_S)


@contextmanager
def running(data):
    """Yield the client of a system in this process, and a function that runs a command on it."""
    with launch(in_process=True, data=data) as system, SyncClient("alice", address=system.address, token=TOKEN) as client:
        yield client, lambda *arguments: python("-m", "trilogue.cluster", *arguments, "--data", data)


def moves(root):
    """One move lacks its last import, so both its systems are closed. Another, which has states, has ended."""
    export = root / "move-export"
    with running(create_data(root / "left")) as (client, on_source), running(create_data(root / "receiving")) as (_, on_target):
        for body in (b"first", b"second"):
            client.send("porch", body, key=body.decode())
        client.trim("porch", before=2)
        on_source("export", "--to", export)
        on_target("import", export)
        client.send("porch", b"third", key="third")
        client.grant("ivy", "porch", after=2)
        on_source("export", "--to", export, "--last")
    with running(create_data(root / "arrived")) as (_, on_target):
        on_target("import", root / "states-export")


if __name__ == "__main__":
    hide_this_machine()
    {part.__name__: part for part in (run_workers, moves)}[sys.argv[1]](Path(sys.argv[2]))
    print(json.dumps(keys), flush=True)
    os._exit(0)
