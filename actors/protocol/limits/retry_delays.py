"""Retry delays (``backoff``), indexed by the number of failures."""

from itertools import pairwise

from trilogue.actors.protocol.invariants import require

RETRY_MS = (1_000, 3_000, 5_000)  # for a message that got no response
RETRY_JITTER = 0.2
REGISTER_JITTER = 0.8  # randomizes the delay after a failed register round, so that two proposers do not collide again
# for connection attempts and all other retries
RECONNECT_MS = (0, 10, 10, 20, 20, 20, 20, 40, 40, 80, 80, 160, 160, 300, 500, 1_000)
RECONNECT_JITTER = 0.5
for _delays in (RETRY_MS, RECONNECT_MS):
    require(all(step <= longer for step, longer in pairwise(_delays)), "retry delays do not decrease")
require(RECONNECT_MS[-1] <= RETRY_MS[0], "a client reconnects before it resends messages")
