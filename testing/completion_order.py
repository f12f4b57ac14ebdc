"""Decides from a seed in which order the handlers' concurrent work completes. It reads no clock and does no I/O. Rules:

1. Steps and awaited calls that have ended are held back, and so are sleeps. They are released one at a time, by rank.
2. A rank depends on the seed and on what the work is, not on when it arrived. So a seed gives the same order in every run.
3. A crash changes the ranks. With an odd seed it reverses them, so that a simple race gets another winner.
4. Work may complete early, but never late: time advances only to the earliest due time. So no order adds a timeout.
5. A sleep never overtakes a timeout that is due before it.
"""

import math
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from random import Random
from typing import Final

OVERTAKING_RELEASES_MAX: Final = 50
"""Work never overtakes other work that is older by this many releases, so that a polling loop cannot starve another branch."""


@dataclass(eq=False)
class Held:
    """Work or a timeout that waits for its turn."""

    release: Callable[[], object]
    is_cancelled: Callable[[], bool]
    due_s: float
    rank: float | None  # None for a timeout.
    is_sleep: bool
    has_elapsed: bool  # Whether its delay has passed in real time.


class CompletionOrder:
    """The work that one test system holds back."""

    def __init__(self, seed: int) -> None:
        self._seed = seed
        self._held: list[Held] = []
        self._counts = Counter[str]()
        self._crashes = 0
        self._releases = 0
        self._now_s = 0.0

    def hold(
        self, work: str | None, delay_s: float, release: Callable[[], object], is_cancelled: Callable[[], bool], is_sleep: bool
    ) -> Held:
        """Hold back the work with this description, or a timeout if `work` is None."""
        rank = None if work is None else self._rank(work)
        held = Held(release, is_cancelled, self._now_s + delay_s, rank, is_sleep, has_elapsed=delay_s <= 0)
        self._held.append(held)
        return held

    def _rank(self, work: str) -> float:
        self._counts[work] += 1
        era, is_reversed = divmod(self._crashes, 2) if self._seed % 2 else (self._crashes, 0)
        draw = Random(ascii((self._seed, era, work, self._counts[work]))).random()
        return (1 - draw if is_reversed else draw) + self._releases / OVERTAKING_RELEASES_MAX

    def crashed(self) -> None:
        """Change the ranks of all later work (rule 3)."""
        self._crashes += 1
        self._counts.clear()

    @property
    def has_elapsed_timeout(self) -> bool:
        """Whether a timeout is due in real time."""
        return any(one.rank is None and one.has_elapsed and not one.is_cancelled() for one in self._held)

    def next(self, skips_sleeps: bool) -> Held | None:
        """Return what to release next. Unless `skips_sleeps` is true and a handler sleeps, delays take their real time."""
        self._held = [one for one in self._held if not one.is_cancelled()]
        skips = skips_sleeps and any(one.is_sleep for one in self._held)
        ready = [one for one in self._held if skips or one.has_elapsed]
        timeout = min((one for one in ready if one.rank is None), key=lambda one: one.due_s, default=None)
        limit_s = math.inf if timeout is None else timeout.due_s
        work = (one for one in ready if one.rank is not None and one.due_s < limit_s)
        return min(work, key=lambda one: one.rank or 0, default=timeout)

    def release(self, held: Held) -> None:
        """Let the result of `next` complete."""
        self._now_s = max(self._now_s, min(one.due_s for one in self._held))
        self._releases += 1
        self._held.remove(held)
        held.release()
