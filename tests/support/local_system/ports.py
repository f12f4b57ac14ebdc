"""Ports for servers that a test starts later, or starts again."""

import os
import socket
from contextlib import suppress
from itertools import cycle, islice
from random import Random

from trilogue.cluster.config.addresses import is_free

PORTS = range(32_000, 32_768)
"""Above the actors' ports, and below the ephemeral ones, so neither another system nor a connection takes one meanwhile."""
RESERVED_PORTS = range(61_008, 65_536)
"""Above Linux's ephemeral ports. Only `Reservation` hands these out."""
BLOCK_PORTS = 16

_worker = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
_own_blocks = PORTS[::BLOCK_PORTS][_worker :: int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1"))]
_dice = Random(os.getpid())  # Concurrent runs of pytest must try the blocks in different orders.
_candidates = cycle(_dice.sample(_own_blocks, len(_own_blocks)))
_reservable = cycle(_dice.sample(RESERVED_PORTS[::BLOCK_PORTS], len(RESERVED_PORTS) // BLOCK_PORTS))


def unused_port() -> int:
    """Return the first of `BLOCK_PORTS` consecutive free ports. No other worker of pytest gets them, and this one gets them
    again only after all its others."""
    for first in islice(_candidates, len(_own_blocks)):
        if all(is_free("127.0.0.1", port) for port in range(first, first + BLOCK_PORTS)):
            return first
    raise OSError(f"no {BLOCK_PORTS} consecutive ports in {PORTS} are free")


class Reservation:
    """`count` free `ports`, which no other test gets before `release`, even while nothing listens on them.

    The lock on a block is a socket that listens on its first port, so it holds across processes and ends with its process.
    """

    def __init__(self, count: int) -> None:
        self.ports: list[int] = []
        self._locks: list[socket.socket] = []
        for first in islice(_reservable, len(RESERVED_PORTS) // BLOCK_PORTS):
            with suppress(OSError):
                self._locks.append(socket.create_server(("127.0.0.1", first)))
                free = (port for port in range(first + 1, first + BLOCK_PORTS) if is_free("127.0.0.1", port))
                self.ports += islice(free, count - len(self.ports))
            if len(self.ports) == count:
                return
        self.release()
        raise OSError(f"fewer than {count} ports in {RESERVED_PORTS} are free")

    def release(self) -> None:
        """Let other tests reserve the ports."""
        for lock in self._locks:
            lock.close()
