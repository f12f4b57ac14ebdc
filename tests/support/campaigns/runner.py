"""The runner of all fault campaigns. It injects a planned series of faults while a workload runs, and then checks the workload.

A plan is a series of fault names. A seeded generator chooses each victim.
"""

import contextlib
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import cycle, islice
from random import Random
from typing import NamedTuple


class Strike(NamedTuple):
    """A fault whose victim is chosen. Choosing can be slow, so it is done before the moment that the fault must hit."""

    victim: str
    inject: Callable[[], object]
    recover: Callable[[], object] = lambda: None


Fault = Callable[[Random], Strike]


class Workload(contextlib.ExitStack):
    """The load of a campaign, and its checker. Leaving its block ends all that it has started."""

    def __init__(self, seed: int) -> None:
        super().__init__()
        self.seed = seed
        self.dice = Random(seed)  # Only the runner's thread draws from it, so the draws have the same order in each run.

    def faults(self) -> Mapping[str, Fault]:
        """Return the workload's own faults, such as kills of its workers, by name."""
        return {}

    def start(self) -> None:
        raise NotImplementedError

    def await_progress(self) -> None:
        """Wait until the load has done more work."""
        raise NotImplementedError

    @contextlib.contextmanager
    def exposed(self, fault: str) -> Iterator[None]:
        """Bring about the moment that this fault should hit. The runner injects it inside the block."""
        self.await_progress()
        yield

    def stop(self) -> None:
        """Let the load finish what it has begun."""
        raise NotImplementedError

    def check(self) -> None:
        """Assert that the stopped load shows no anomaly."""
        raise NotImplementedError


def run_campaign(workload: Workload, plan: Iterable[str], system_faults: Mapping[str, Fault] | None = None) -> None:
    """Inject the planned faults in order. The workload must make progress after the last one, and pass its check."""
    faults = {**(system_faults or {}), **workload.faults()}
    workload.start()
    for number, name in enumerate(plan, 1):
        strike = faults[name](workload.dice)
        with workload.exposed(name):
            print(f"Fault {number}: {name} ({strike.victim})", flush=True)
            strike.inject()
        strike.recover()
    workload.await_progress()
    workload.stop()
    workload.check()


def in_turn(names: Iterable[str], count: int) -> list[str]:
    """Return a plan of `count` faults that repeats these names in order."""
    return [*islice(cycle(names), count)]


def shuffled(names: Iterable[str], count: int, dice: Random) -> list[str]:
    """Return the faults of `in_turn` in a random order. The seed thus decides when a fault occurs, but never whether."""
    return dice.sample(in_turn(names, count), count)
