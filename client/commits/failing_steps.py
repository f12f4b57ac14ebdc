"""What a claim holds while steps of its call fail and are retried under their own policies. Pure. Rules:

1. A step is *failing* from its first failed run until it ends. Only a claim lists such steps, because only the claim's worker
   counts their attempts.
2. An operator ends their delays with an amendment that counts one more request. The call continues on top of that commit.
"""

from collections.abc import Sequence
from typing import Any, Final, NamedTuple

REPORTS_APART_S: Final = 5.0
"""A claim's list may be this much out of date."""


class FailingStep(NamedTuple):
    """A step's last failed run."""

    name: str
    attempts: int  # The number of failed runs.
    error_type: str
    message: str
    since_us: int  # When the first run failed.
    due_us: int  # When the next run begins.
    took_us: int

    @property
    def error(self) -> str:
        """The error's type and message."""
        return f"{self.error_type}: {self.message}" if self.message else self.error_type


class FailingSteps(NamedTuple):
    """The steps that have been failing the longest, and the number of the others."""

    steps: Sequence[FailingStep]
    more: int = 0
    requests: int = 0  # rule 2

    def retried(self, now_us: int) -> FailingSteps:
        """Apply rule 2."""
        steps = [one._replace(due_us=min(one.due_us, now_us)) for one in self.steps]
        return FailingSteps(steps, self.more, self.requests + 1)


def failing_steps_of(stored: Sequence[Any]) -> FailingSteps:
    """Decode a `Claim.failing`, ignoring fields from later versions."""
    steps, *counts = stored[: len(FailingSteps._fields)] or [()]
    return FailingSteps([FailingStep(*one[: len(FailingStep._fields)]) for one in steps], *counts)
