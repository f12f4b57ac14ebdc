"""Numbered migration steps, and the choice of the steps that lead from a stored format to the current one."""

from collections.abc import Sequence
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class MigrationStep[Action]:
    source: int
    target: int
    apply: Action


def steps_between[Action](
    steps: Sequence[MigrationStep[Action]], found: int, current: int
) -> list[MigrationStep[Action]] | None:
    """Return the steps that lead from format `found` to `current`, in order; None if no release has written format `found`."""
    by_source = {step.source: step for step in steps}
    chosen = []
    while found != current:
        if (step := by_source.get(found)) is None:
            return None
        chosen.append(step)
        found = step.target
    return chosen
