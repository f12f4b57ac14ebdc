"""Write a second system of the golden files: it has one copy, runs in one process, and is divided from two partitions to four.

From 0.4.0 on, it is first restored from a backup. `golden_scenario.py` runs this program if the release can add partitions. It
prints the facts for `expected.json`, and `test_golden_division.py` states the other expected results.
"""

import json
import shutil
import sys
from contextlib import chdir, contextmanager
from datetime import timedelta
from itertools import islice
from pathlib import Path

from golden_actor_scenario import hide_this_machine
from golden_library_scenario import fill_shelf
from golden_scenario import DEADLINE_S, HAS_LONG_CALLS, create_data, python

from golden import PARTITIONS
from golden_library import Guestbook, Shelf, Tally, app
from trilogue.client import SyncClient
from trilogue.cluster import launch

ROOMS = [f"room-{k}" for k in range(8)]
IDS = [str(k) for k in range(8)]
ON_THE_FIXED_CLOCK = """
import runpy, time
time.time = lambda: time.time_ns() / 1e9
runpy.run_module("trilogue.cluster", run_name="__main__")
"""
"""Runs a command. The log of a restored system continues after its backup's time, so that must not be the real one."""


def command(data, *arguments):
    python("-m", "trilogue.cluster", *arguments, "--data", data)


@contextmanager
def running(data, **settings):
    with launch(in_process=True, data=data, timeout_s=DEADLINE_S, **settings), SyncClient("alice") as client:
        yield client


def cursor_after(client, count):
    with client.follow("room-*", live=False) as messages:
        seen = [[one.session, one.seq] for one in islice(messages, count)]
        return {"cursor": messages.cursor, "seen": seen}


def actors(data, client):
    """No worker runs afterwards, so the commits, alarms and checkpoints are those of the former partitions."""
    with app.start():
        fill_shelf(client.actor(Shelf, "main"))
        for id in IDS:
            client.actor(Guestbook, id).sign.schedule(after=timedelta(hours=1))("later")
            client.actor(Guestbook, id).sign("now")
            client.actor(Tally, id).add.options(key="first")(1)
        for _ in range(40):
            client.actor(Tally, "busy").add(1)
        client.actor(Tally, "paused").add(1)
        command(data, "handlers", "pause", "library", "Tally/paused")
    for id in (*IDS, "paused"):
        client.actor(Tally, id).add.send(10)


def remember_app(data):
    """The app's directory is that of all golden files, which the archive names as `golden.ROOT`."""
    try:
        with chdir(data.parent):
            command(data, "up", "--app", "golden_library:app", "--timeout", DEADLINE_S)
    finally:
        command(data, "down")


def replace_by_its_backup(data):
    """Return the id of the restore, which the first start chooses."""
    backup = data.with_name("divided-backup")
    with running(data):
        python("-c", ON_THE_FIXED_CLOCK, "backup", "--to", backup, "--data", data)
    shutil.rmtree(data)
    command(data, "restore", backup)
    with running(data):
        return json.loads((data / "cluster.json").read_text())["restore_id"]


def store(root):
    data, facts = create_data(root / "divided"), {}
    with running(data, partitions=PARTITIONS, keep={"invoice-*": "365d"}, keep_for="30d"):
        pass
    if HAS_LONG_CALLS:
        facts["restore id"] = replace_by_its_backup(data)
    remember_app(data)
    with running(data, keep={"typing-*": "1h"}) as client:
        for room in ROOMS:
            client.send_batch(room, [b"first", b"second"], key="opening")
        facts["cursor before"] = cursor_after(client, 11)
        command(data, "export", "--to", root / "divided-export")
        for room in ROOMS:
            client.send(room, b"not exported")
        actors(data, client)
    with running(data, partitions=2 * PARTITIONS) as client:
        for room in ROOMS:
            client.send(room, b"after the division")
        client.replace(ROOMS[0], 1, b"edited after the division")
        facts["cursor after"] = cursor_after(client, 21)
    print(json.dumps(facts))


if __name__ == "__main__":
    hide_this_machine()
    store(Path(sys.argv[1]))
