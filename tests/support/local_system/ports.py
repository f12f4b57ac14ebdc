"""Ports for servers that a test starts later, or starts again."""

import os
import random
from itertools import cycle, islice

from trilogue.cluster.config.ports import is_free

PORTS = range(32_000, 32_768)
"""Above the actors' ports, and below the ephemeral ones, so neither another system nor a connection takes one meanwhile."""
BLOCK_PORTS = 16

_worker = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
_own_blocks = PORTS[::BLOCK_PORTS][_worker :: int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1"))]
_candidates = cycle(random.SystemRandom().sample(_own_blocks, len(_own_blocks)))


def unused_port() -> int:
    """Return the first of `BLOCK_PORTS` consecutive free ports. No other worker of pytest gets them, and this one gets them
    again only after all its others."""
    for first in islice(_candidates, len(_own_blocks)):
        if all(is_free("127.0.0.1", port) for port in range(first, first + BLOCK_PORTS)):
            return first
    raise OSError(f"no {BLOCK_PORTS} consecutive ports in {PORTS} are free")
