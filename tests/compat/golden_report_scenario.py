"""Write the actors of `golden_reports.py`. `golden_scenario.py` runs this program if the release has tables and large values.

Each part ends like a crash, with calls unfinished. `test_golden.py` states the expected results.
"""

import asyncio
import os
import socket
import sys
import time
from datetime import timedelta
from pathlib import Path

from golden_actor_scenario import hide_this_machine
from golden_library_scenario import CHECKPOINTS_S
from golden_travel_scenario import until_halted

from golden import TOKEN
from golden_actors import AUTHOR
from golden_reports import Report, app, large, tables
from trilogue.client import Client, SyncClient


def run_workers(root):
    """The call behind the suspended one has not begun. The schedule is due at `SOON_AFTER_S`."""
    client = SyncClient(sender="customer").open()
    app.start()
    client.actor(Report, "tables").tabulate(tables(AUTHOR))
    client.actor(Report, "finished").add.options(key="first")(large("finished"))
    client.actor(Report, "scheduled").add.schedule(after=timedelta(hours=1))(large("scheduled"))
    client.actor(Report, "suspended").review.start(large("reviewed"))
    until_halted("Report/suspended")
    client.actor(Report, "suspended").add.start(large("queued"))
    time.sleep(CHECKPOINTS_S)


def call_offline(root):
    async def call(address):
        client = await Client(sender="fay", outbox=root / "outbox" / "fay.db", address=address, token=TOKEN).open()
        sending = asyncio.ensure_future(client.actor(Report, "offline").add.send(large("offline")))
        await asyncio.sleep(0)  # The call enters the outbox at once.
        assert client.state.waiting, sending
        await client.saved()
        os._exit(0)

    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        asyncio.run(call(f"127.0.0.1:{closed.getsockname()[1]}"))


if __name__ == "__main__":
    hide_this_machine()
    {part.__name__: part for part in (run_workers, call_offline)}[sys.argv[1]](Path(sys.argv[2]))
    os._exit(0)
