"""The documented bound on a client's connection attempts, which is in `trilogue.actors.protocol.timing.backoff`."""

QUICK_ATTEMPTS = 15
QUICK_S = 0.73


def attempts_max(unanswered_s):
    """Return the most attempts that one client may make in `unanswered_s` seconds without a response."""
    return QUICK_ATTEMPTS + int(2 * max(0, unanswered_s - QUICK_S) + 1e-9)
