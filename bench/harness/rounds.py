"""Runs a comparison in rounds, so that a change of the machine's speed affects all systems alike. Rules:

1. In each round, every system has one *turn* at each of its workloads. The turns of one workload follow each other directly.
2. The systems' order is reversed after each round, and rotated after every second one. Over an even number of rounds, each
   system therefore runs before another as often as after it, and a steady drift favours neither.
3. A first round warms up, and is discarded.
"""

import math
import time
from collections.abc import Callable, Hashable, Mapping, Sequence

from trilogue.bench import limits
from trilogue.bench.output.report import Progress

type Turns[Workload, Result] = Mapping[Workload, Mapping[str, Callable[[], Result]]]
"""For each workload, the function that runs one turn of each system, by the system's name."""


def turn_seconds(seconds: float, rounds: int) -> float:
    """Return the duration of a turn, if a workload is to run for `seconds` in all."""
    return max(seconds / rounds, limits.TURN_S_MIN)


def in_order(systems: Sequence[str], number: int) -> list[str]:
    """Return the systems in the order of this round, counted from 0 (rule 2)."""
    shift = number // 2 % max(len(systems), 1)
    rotated = [*systems[shift:], *systems[:shift]]
    return rotated[::-1] if number % 2 else rotated


class Rounds:
    """The rounds of one benchmark, and their progress. All calls of `run` together have `turns` turns in each round."""

    def __init__(
        self, count: int, turns: int, progress: Progress, *, warms_up: bool = True, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._count = count
        self._numbers = range(-1 if warms_up else 0, count)
        self._total = turns * len(self._numbers)
        self._progress = progress
        self._clock = clock
        self._done = 0
        self._spent_s = 0.0

    def run[Workload: Hashable, Result](self, turns: Turns[Workload, Result]) -> dict[Workload, dict[str, list[Result]]]:
        """Return the results of each workload and system, in the order of the rounds."""
        results = {workload: {name: list[Result]() for name in systems} for workload, systems in turns.items()}
        for number in self._numbers:
            for workload, systems in turns.items():
                for name in in_order([*systems], number):
                    self._progress.about = f"{self._position(number)}: {name}: "
                    began_s = self._clock()
                    result = systems[name]()
                    self._spent_s += self._clock() - began_s
                    self._done += 1
                    if number >= 0:
                        results[workload][name].append(result)
        self._progress.about = ""
        return results

    def _position(self, number: int) -> str:
        position = "warm-up round" if number < 0 else f"round {number + 1} of {self._count}"
        if not self._done:
            return position
        left_s = self._spent_s / self._done * (self._total - self._done)
        return f"{position}, about {math.ceil(left_s / 60)} min left"
