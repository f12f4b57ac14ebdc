"""Ports for servers that a test starts later."""

import random
from itertools import cycle, islice

from trilogue.cluster.config.ports import free_port

PORTS = range(32_000, 32_768)
"""Above the actors' ports, and below the ephemeral ones, which any outgoing connection could take meanwhile."""
_candidates = cycle(random.SystemRandom().sample(PORTS, len(PORTS)))


def unused_port() -> int:
    """Return a free port that this process has not returned recently."""
    return free_port(islice(_candidates, len(PORTS)))
