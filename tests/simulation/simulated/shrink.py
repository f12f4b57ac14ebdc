"""Shrink a failing seeded run by removing steps while it still fails in the same way.

The search treats steps as opaque. Removing a step changes later events unpredictably, so shrinking may take several passes, and
the result is short but not necessarily minimal.
"""

from collections.abc import Callable
from traceback import extract_tb

from simulated.plan import Step
from simulated.seeded_run import PartitionRun, play

PLAYS_MAX = 600


def kind_of(anomaly: str) -> str:
    """Return the kind of an anomaly, which is its prefix."""
    return anomaly.partition(":")[0]


def anomalies_of(seed: int, profile: str = "", only: set[int] | None = None) -> list[str]:
    """Run one seed and return its anomalies. An exception also counts as an anomaly."""
    try:
        return play(seed, profile, only=only).anomalies
    except Exception as error:
        where = extract_tb(error.__traceback__)[-1]
        return [f"crash: {type(error).__name__}: {error} in {where.name}, line {where.lineno} of {where.filename}"]


def shrunk(steps: list[int], fails: Callable[[set[int]], bool], plays_max: int = PLAYS_MAX) -> list[int]:
    """Return a small subset of `steps` that still fails. Try removing halves first, then ever smaller chunks."""
    left, size, plays = list(steps), max(1, len(steps) // 2), 0
    while plays < plays_max:
        before = len(left)
        for at in range(len(left) - size, -size, -size):
            rest = left[: max(0, at)] + left[max(0, at) + size :]
            plays += 1
            if len(rest) < len(left) and fails(set(rest)):
                left = rest
        if size == 1 and len(left) == before:
            break
        size = max(1, size // 2)
    return left


def shrink(seed: int, profile: str = "") -> tuple[list[Step], list[str]]:
    """Shrink a failing run. Return the remaining steps and the anomalies that they cause."""
    kind = kind_of(anomalies_of(seed, profile)[0])
    steps = PartitionRun(seed, profile).steps
    faults_last = [step.number for step in steps]

    def fails(only: set[int]) -> bool:
        found = anomalies_of(seed, profile, only)
        return bool(found) and kind_of(found[0]) == kind

    left = set(shrunk(faults_last, fails))
    return [step for step in steps if step.number in left], anomalies_of(seed, profile, left)
