"""A seeded run of handlers on several workers that divide each partition, during an upgrade of the workers."""

from collections import Counter

from handled.seeded_run import CALM, FAULTS, GROUP, HandlerRun

WORKERS_MAX = 4


class SharedRun(HandlerRun):
    """Workers also join without replacing another one, so shares move while their former owners are still at work."""

    sessions = ("a-1", "a-1", "a-2", "a-3", "b-1", "b-2")

    def _faults(self) -> dict[str, int]:
        return {**CALM, "join": 1} if self._is_calm else {**FAULTS, "join": 6}

    def _begin(self) -> None:
        self._outdated_rate = self.dice.choice((0, 0, 0.4))
        super()._begin()
        self.join()

    def _start(self, group_in_feed: str) -> None:
        super()._start(group_in_feed)
        if self.dice.random() >= self._outdated_rate:
            self.world.upgraded.add(self._workers[-1].seat.worker)

    def join(self) -> None:
        if len(self._workers) < WORKERS_MAX:
            self._start(GROUP)


def play_shared(seed: int) -> tuple[list[str], Counter[str]]:
    """Run one seed, and return its anomalies and event counts."""
    run = SharedRun(seed)
    return run.play(), run.world.covered
