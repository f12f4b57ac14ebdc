"""A worker program for the `RecordingHandler` handler: ``python -m local_system.recording_worker ADDRESSES TOKEN_FILE
STEPS_FILE PLACE PLACES SEED``.

It runs the worker in a child process, restarts the child immediately when it is killed, and prints each child's process id.
With PLACES 0, the worker competes with the others by claiming all partitions.
"""

import json
import logging
import os
import sys
from pathlib import Path
from random import Random

import uvloop

from campaigns.processes import respawn_when_killed
from recording_handler import RecordingHandler
from trilogue.actors.protocol.delivery.feeds import WorkerSlot
from trilogue.actors.protocol.limits import tuned
from trilogue.client import Client
from trilogue.durable.handlers.group import Group
from trilogue.durable.workers.worker import HandlerWorker

GROUP = "diary"
LONGEST_S = 5.0


async def work(life: int, addresses: str, token_file: str, steps_file: str, place: str, places: str, seed: str) -> None:
    diary, group = RecordingHandler(Random(f"{seed} {place} {places} {life}"), LONGEST_S), Group(GROUP)
    steps = os.open(steps_file, os.O_WRONLY | os.O_APPEND | os.O_CREAT)
    diary.saw = lambda *step: os.write(steps, f"\n{json.dumps(step)}".encode())
    group.add("s-*", dict, diary.handle)
    seat = WorkerSlot(GROUP if int(places) else "rival", str(os.getpid()), int(place), int(places) or 1)
    token, limits = Path(token_file).read_text().strip(), tuned(commits_kept_max=4)
    async with Client(address=addresses, token=token, limits=limits, connect_timeout_s=600) as client:
        await HandlerWorker(group, client, seat).run()


if __name__ == "__main__":
    logging.disable(logging.WARNING)
    life = respawn_when_killed()
    uvloop.run(work(life, *sys.argv[1:]))
