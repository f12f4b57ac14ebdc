"""A worker of the growing actors: ``python -m growing.worker ADDRESS TOKEN_FILE DIRECTORY PLACE PLACES SEED``.

It runs in a child process, which is restarted immediately when it is killed. Each child's process id is printed.
If DIRECTORY has the file `TRAP`, one worker renames it to "trapped PID PARTITION" in the middle of a snapshot, and stands still
until that file is gone.
"""

import logging
import os
import sys
import time
from functools import partial
from pathlib import Path
from random import Random

import uvloop

from campaigns.processes import respawn_when_killed
from growing.actors import app, worker_name
from growing.snapshots import watching_snapshots
from trilogue.actors.protocol.delivery.feeds import WorkerSlot
from trilogue.client import Client
from trilogue.durable.workers.worker import HandlerWorker

TRAP = "trap"


def stand_if_trapped(directory: Path, dice: Random, partition: int, _count: int) -> None:
    if dice.random() < 0.5:  # Not always at the first chunk.
        return
    try:
        trapped = (directory / TRAP).rename(directory / f"trapped {os.getpid()} {partition}")
    except FileNotFoundError:
        return
    while trapped.exists():
        time.sleep(0.002)


async def run(address: str, token_file: str, directory: str, place: str, places: str, seed: str) -> None:
    for patch in watching_snapshots(partial(stand_if_trapped, Path(directory), Random(f"{seed} {place}"))):
        setattr(*patch)
    worker_name.set(f"worker-{place}")
    async with Client("worker", address=address, token=Path(token_file).read_text().strip(), connect_timeout_s=600) as client:
        await HandlerWorker(app.group, client, WorkerSlot(app.group.name, str(os.getpid()), int(place), int(places))).run()


if __name__ == "__main__":
    logging.disable(logging.WARNING)
    app.group.prepare()  # The children inherit the loaded codecs.
    respawn_when_killed()
    uvloop.run(run(*sys.argv[1:]))
