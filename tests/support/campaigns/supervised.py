"""A system without Ray whose actors a campaign can kill."""

import os
import sys
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

from campaigns.runner import Fault, Strike
from local_system.bare import NEW, PATIENCE_S, TOKEN, BareSystem
from local_system.waiting import eventually
from trilogue.actors.protocol.limits import DEFAULT_LIMITS, Limits
from trilogue.cluster.files import ClusterRecord

WRITERS_AND_STORES = ("writer", "store", "writer", "writer and store", "writer", "store", "everything")
"""A plan with each of this system's faults."""


class SupervisedSystem(BareSystem):
    """It serves inside its block, with one spare SessionActor. After a kill, it does the work of Ray and the Supervisor."""

    def __init__(self, root: Path, *, stores: int = 3, record: ClusterRecord = NEW, limits: Limits = DEFAULT_LIMITS) -> None:
        super().__init__(root, stores=stores, sessions=record.partitions + 1, record=record, limits=limits)
        *self.writers, self._spare = self.sessions
        self.partitions = record.partitions
        self.data = root
        (token_file := root / "token").write_text(TOKEN)
        self.environment = {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path), "TRILOGUE_TOKEN_FILE": str(token_file)}

    def __enter__(self) -> SupervisedSystem:
        try:
            self.start(*self.stores, *self.sessions)
            for partition in range(self.partitions):
                self._until_open(partition, epoch=0)
        except BaseException:
            self.end()
            raise
        return self

    def faults(self) -> dict[str, Fault]:
        return {name: partial(self.aim, name) for name in WRITERS_AND_STORES}

    def aim(self, fault: str, dice: Random, partition: int | None = None) -> Strike:
        """Choose actors of one partition, by default a random one, to `kill -9` at once."""
        partition = dice.randrange(self.partitions) if partition is None else partition
        status = self.until_writer(partition, state="open")
        writer, store = self.writers[partition], dice.choice(sorted(status["members"]))
        victims = {
            "writer": [writer],
            "store": [store],
            "writer and store": [writer, store],
            "everything": [writer, *self.stores],
        }[fault]
        return self.kill_of(victims, partition, status["epoch"])

    def kill_of(self, victims: list[str], partition: int, epoch: int) -> Strike:
        """Return a simultaneous `kill -9` of these actors of a partition, whose writer has this epoch."""
        return Strike(", ".join(victims), partial(self.kill, *victims), partial(self._recover, victims, partition, epoch))

    def until_writer(self, partition: int = 0, **wanted: Any) -> dict[str, Any]:
        """Wait until the status of the partition's writer matches `wanted`, and return the status."""
        return self.until(self.writers[partition], **wanted)

    def _recover(self, victims: list[str], partition: int, epoch: int) -> None:
        self.start(*victims)
        if self.writers[partition] in victims:
            self.writers[partition], self._spare = self._spare, self.writers[partition]
        self._until_open(partition, epoch)
        eventually(lambda: all(map(self.status, victims)), PATIENCE_S, f"{victims} have restarted")

    def _until_open(self, partition: int, epoch: int) -> None:
        writer = self.writers[partition]

        def is_open() -> bool:
            if (state := self.status(writer).get("state")) == "spare":  # The Supervisor also repeats a failed takeover.
                self.take(writer, partition, epoch)
            return state == "open"

        eventually(is_open, PATIENCE_S, lambda: f"partition {partition} is open: {self.status(writer)}")
