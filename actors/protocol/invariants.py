"""Invariant checks that also run under ``python -O``.

A broken invariant is a bug in trilogue, never a user error. The process exits (``trilogue.actors.runtime.process``), because
continuing could lose or duplicate a message.
"""

from typing import NoReturn


class InvariantBroken(AssertionError):
    """A protocol invariant is violated. The process must exit; its successor recovers from disk."""


def require(condition: object, what: str, *details: object) -> None:
    """Raise `InvariantBroken` with the message `what` unless `condition` holds, even under ``python -O``.

    `details` fill the ``{}`` placeholders of `what`, but only on failure. Formatting them on every call would take a fifth of
    an append's time.
    """
    if not condition:
        violated(what, *details)


def violated(what: str, *details: object) -> NoReturn:
    """Raise `InvariantBroken` with `what`. On hot paths, `if not …: violated(…)` saves the call to `require` (0.1 µs)."""
    raise InvariantBroken(what.format(*details) if details else what)
