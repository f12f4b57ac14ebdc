"""Write the actors of `golden_library.py`. `golden_scenario.py` runs this program if the release has change logs.

It ends like a crash, with one call unfinished. `test_golden.py` and `test_golden_forms.py` state the expected results.
"""

import os
import socket
import sys
import time
from contextlib import suppress
from dataclasses import dataclass, make_dataclass
from datetime import timedelta
from decimal import Decimal
from pathlib import Path

from golden_actor_scenario import hide_this_machine, until_handled
from golden_scenario import DEADLINE_S, HAS_LONG_CALLS, command

from golden import TOKEN
from golden_library import Desk, Errand, Guestbook, Index, Shelf, Tally, app, vaults
from local_system.waiting import eventually
from trilogue.client import CallFailed, Prefix, Rights, SyncClient, new_token
from trilogue.cluster import App

CHECKPOINTS_S = 5
"""Long enough for several checkpoints. No public interface shows them, so `test_golden_forms.py` checks the result."""


def pause(root, *sessions):
    for session in sessions:
        command(root, "handlers", "pause", "library", session)


def resume(root, client, session):
    command(root, "handlers", "unpause", "library", session)
    until_handled(client, session, app)


def earlier_deploy():
    """Publish a `Desk` whose cards have no phone, so that the real one has new fields."""
    earlier, card_class = App("library"), make_dataclass("Card", [("name", str)])

    @earlier.actor
    @dataclass
    class Desk:
        def register(self, card: card_class) -> None: ...

    earlier.start().stop()


def fill_shelf(shelf):
    """The log gets a second snapshot, a chunk of changes, and a tail with each kind of edit."""
    shelf.add(0, 1000)
    for member in ("cy", "ann"):
        shelf.lend(member, Decimal(1))
    shelf.drop(0, 900)
    shelf.add(1000, 400)
    shelf.drop(10, 20)
    shelf.add(2000, 1)
    for member, fee in (("bob", Decimal(2)), ("cy", None), ("ann", Decimal("1.50")), ("cy", Decimal(3))):
        shelf.lend(member, fee)


def change_logs(client):
    fill_shelf(client.actor(Shelf, "main"))
    for at, first, count in ((0, 0, 100), (50, 500, 1), (0, 600, 2)):
        client.actor(Index, "main").insert(at, first, count)
    for body in (b"one", b"two", b"three"):
        client.send("diary-1", body)
    until_handled(client, "diary-1", app)


def values(root, client):
    client.actor(Desk, "full").fill()
    with suppress(CallFailed):
        client.actor(Desk, "full").fail()
    client.actor(Desk, "paused").note([])
    pause(root, "Desk/paused")
    client.actor(Desk, "paused").note.send("two words")
    command(root, "call", "Desk", "paused", "register", '{"card": {"name": "ann", "phone": "12"}}', "--no-wait")


def restricted_calls(root):
    """Both of the member's schedules are due at `SOON_AFTER_S`. The calls with an empty text fail."""
    token = new_token(TOKEN, Rights("ann", read=[Prefix("Guestbook/")], write=[Prefix("Guestbook/")]))
    with SyncClient("ann", token=token) as ann:
        keyed, scheduled, paused = (ann.actor(Guestbook, id).sign for id in ("keyed", "scheduled", "paused"))
        keyed.options(key="visit")("hello")
        scheduled.schedule(after=timedelta(minutes=50), name="failing")("")
        scheduled.schedule(after=timedelta(hours=1), name="later")("later")
        scheduled("now")
        paused("before")
        pause(root, "Guestbook/paused")
        paused.send("")
        paused.send("after")


def cancelled_calls(root, client):
    """In each actor, a timeout cancels call 2 and its caller cancels call 3. Only one actor has passed them."""
    for id in ("passed", "paused"):
        add = client.actor(Tally, id).add
        add(1)
        pause(root, f"Tally/{id}")
        assert client.actor(Errand, "impatient").visit([id], 0.1) == "timed out"
        assert add.start(1000).cancel()
        add.start(10)
    resume(root, client, "Tally/passed")


def forgetting(root, client):
    """The actor forgets itself while a later call waits."""
    tally = client.actor(Tally, "reborn")
    tally.add.options(key="old")(5)
    pause(root, "Tally/reborn")
    tally.leave.send()
    tally.add.options(key="new").start(1)
    resume(root, client, "Tally/reborn")
    eventually(lambda: client.sessions("Tally/reborn")[0].first_seq == 3, DEADLINE_S, "the earlier calls are deleted")


def unfinished_errand(root, client):
    """Its first awaited call has returned, and its second one waits."""
    client.actor(Tally, "second").add(2)
    pause(root, "Tally/second")
    client.actor(Errand, "crashed").visit.start(["first", "second"], None)
    eventually(lambda: client.heads(["Tally/second"])["Tally/second"] == 2, DEADLINE_S, "the second call is stored")


def add_to_shared_tallies(client):
    for k in range(16):
        client.actor(Tally, f"shared-{k}").add.send(1)


def run_workers(root, client):
    vaults.start().stop()
    earlier_deploy()
    # Two workers divide each partition. From 0.4.0 on, a worker serves only one of them.
    for host in ("golden-host", "golden-host-2", "golden-host-3", "golden-host-4")[: 4 if HAS_LONG_CALLS else 2]:
        socket.gethostname = lambda host=host: host
        app.start()
    change_logs(client)
    values(root, client)
    restricted_calls(root)
    cancelled_calls(root, client)
    forgetting(root, client)
    unfinished_errand(root, client)
    add_to_shared_tallies(client)
    for k in range(16):
        until_handled(client, f"Tally/shared-{k}", app)
    time.sleep(CHECKPOINTS_S)


def waiting_calls(root, client):
    """No worker runs, so these follow the last checkpoints."""
    add_to_shared_tallies(client)


if __name__ == "__main__":
    hide_this_machine()
    with SyncClient(sender="customer") as client:
        {"run_workers": run_workers, "waiting_calls": waiting_calls}[sys.argv[1]](Path(sys.argv[2]), client)
    os._exit(0)
