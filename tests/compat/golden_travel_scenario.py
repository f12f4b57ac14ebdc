"""Write the actors of `golden_travels.py`, and grants. `golden_scenario.py` runs this program if the release has long calls.

Each part ends like a crash, with calls unfinished. `test_golden.py` and `test_golden_forms.py` state the expected results.
"""

import os
import sys
import time
from decimal import Decimal

from golden_actor_scenario import hide_this_machine
from golden_library_scenario import CHECKPOINTS_S
from golden_scenario import DEADLINE_S

from golden_travels import CROWD, Calendar, Flight, Party, Passenger, Trip, airlines, app, crowds, halted
from local_system.waiting import eventually
from trilogue.actors.protocol.limits import Limits
from trilogue.client import SyncClient


def until_halted(*sessions):
    eventually(lambda: halted >= {*sessions}, DEADLINE_S, f"{sessions} have halted")


def until_called(client, session, count):
    eventually(lambda: client.heads([session])[session] == count, DEADLINE_S, f"{session} has {count} calls")


def journals(client):
    """The call to the flight "late" waits, because the airlines have no worker by then."""
    with airlines.start():
        client.actor(Trip, "inline").compare.start()
        client.actor(Trip, "logged").tour.start()
        until_halted("Trip/inline", "Trip/logged")
    client.actor(Trip, "awaiting").fly.start("late")
    until_called(client, "Flight/late", 1)


def schedules(client):
    """The log has a snapshot, and a tail that sets and removes timers. Only 2, 0 and 100 are due at `SOON_AFTER_S`."""
    calendar = client.actor(Calendar, "full")
    calendar.plan([*range(3, 100)], 1000)
    calendar.plan([2, 1, 0], 1)
    calendar.ring.unschedule("1")
    calendar.plan([100], 1)


def waits(client):
    for id, hours in {"short": 1, "long": 1000}.items():
        client.actor(Trip, id).rest.start(hours)
    for id in ("unapproved", "approved"):
        handle = client.actor(Trip, id).approve.start()
        assert handle.signal("price", Decimal("9.50"), key="offer")
        assert handle.signal("seat", (12, "A"))
    until_halted("Trip/short", "Trip/long", "Trip/unapproved", "Trip/approved")


def stops(client):
    handle = client.actor(Trip, "compensating").book.start()
    client.actor(Trip, "stopped").book.start()
    until_halted("Trip/compensating", "Trip/stopped")
    assert handle.cancel(running=True)
    until_halted("Trip/compensating compensates")


def call_events(client):
    events = client.actor(Trip, "narrated").narrate.start().events()
    assert any(event.step == "story" for event in events)


def grants(client):
    """Bob's grants get a snapshot. The last commit of the party "over" has a grant that is revoked afterwards."""
    for id in ("open", "over"):
        client.actor(Party, id).invite("ann")
    eventually(lambda: len(client.grants("ann")) == 2, DEADLINE_S, "the actors' grants are stored")
    client.revoke("ann", "party-over")
    client.grant("ann", "salón/会话 🎈", write=False)
    client.grant("bob", "chat")
    for k in range(100):
        client.grant("bob", f"visit-{k}")
        client.revoke("bob", f"visit-{k}")
    client.grant("bob", "room-1", write=False)


def run_workers(client):
    app.start()
    for part in (journals, schedules, waits, stops, call_events, grants):
        part(client)
    time.sleep(CHECKPOINTS_S)


def without_callers(client):
    """Only the airlines have a worker. Later results push the awaited one out of its commit."""
    assert client.actor(Trip, "stopped").book.handle(1).cancel(running=True)
    with airlines.start():
        for _ in range(40):
            client.actor(Flight, "late").reserve()


def bookmarks(client):
    """More actors wait than a checkpoint can list. No public setting lowers that limit."""
    Limits.checkpoint_sessions_max = property(lambda _: 4, lambda *_: None)
    crowds.start()
    for id in CROWD:
        client.actor(Passenger, id).board.start()
    until_called(client, "Flight/crowded", len(CROWD))
    time.sleep(CHECKPOINTS_S)


def payments(client):
    import golden_payments  # Release 0.4.0 does not run this part.

    golden_payments.app.start()
    client.actor(golden_payments.Payment, "refused").settle.start()
    until_halted("Payment/refused")
    time.sleep(CHECKPOINTS_S)


if __name__ == "__main__":
    hide_this_machine()
    with SyncClient(sender="customer") as client:
        {part.__name__: part for part in (run_workers, without_callers, bookmarks, payments)}[sys.argv[1]](client)
    os._exit(0)
