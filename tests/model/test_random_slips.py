"""A method with an ordinary slip ends as its slip-free twin does, or stops before a wrong effect. The deploy check foresees it.

`python tests/model/test_random_slips.py FIRST [LAST]` runs other seeds, and shows each run that fails.
"""

import contextlib
import logging
import sys
from collections import Counter
from random import Random

import pytest
from random_slips import FRESH, SLIPS, Job, World, app, effects_of, generate, outside

from sizes import full_size
from trilogue.testing import TestSystem

pytestmark = pytest.mark.part("programs")

CRASHES = ("before_commit", "after_commit", "before_step", "after_step", "before_send", "after_send")
DAYS_MAX = 60


class Run:
    """One system with one crash, in which a method of each kind of slip runs beside its twin."""

    def __init__(self, seed):
        self.world = World(seed, {kind: generate(seed * len(SLIPS) + at) for at, kind in enumerate(SLIPS)})
        self.faults = []
        self.verdicts = Counter()

    def play(self):
        random, system = Random(self.world.seed), TestSystem(app, resources={outside: self.world}, timeout_s=120)
        try:
            system.allow_failures()
            system.crash(random.choice(CRASHES), session="Job/*", nth=random.randint(1, 20))
            self.drive(system)
        finally:
            with contextlib.suppress(AssertionError):  # Short calls may not reach the crash.
                system.close()
        return self

    def drive(self, system):
        handles = {
            f"Job/{kind}{ending}": system.client.actor(Job, kind + ending).run.start(kind, has_slips=not ending)
            for kind in SLIPS
            for ending in ("", "-twin")
        }
        system.advance(hours=1)  # The retries of each day end within this time.
        for _ in range(DAYS_MAX):
            waiting = {session for session, one in handles.items() if not one.done()} - parked_in(system).keys()
            if not waiting:
                break
            self.pass_day(system, waiting)
        for kind in SLIPS:
            self.judge(system, kind, handles[f"Job/{kind}"].done(), handles[f"Job/{kind}-twin"].done())

    def pass_day(self, system, waiting):
        """Change the outside, and wake each waiting call."""
        self.world.day += 1
        crashes = len(system.crashes)
        predicted = {session for reason in app.check(system.client).reasons for session in reason.calls} & waiting
        system.advance(days=1)
        # A repeated name shows only in new work, and so does a fresh value that a crash has replayed on the same day.
        parked = {session for session, error in parked_in(system).items() if "was already used" not in error} & waiting
        unforeseeable = {f"Job/{kind}" for kind in FRESH} if len(system.crashes) > crashes else set()
        if not predicted <= parked <= predicted | unforeseeable:
            self.faults.append(f"day {self.world.day}: the check predicted {predicted}, but {parked} are parked")
        self.verdicts["predicted"] += len(predicted)

    def judge(self, system, kind, has_ended, has_twin_ended):
        own, twin = (effects_of(system, self.world, call) for call in (kind, f"{kind}-twin"))
        failures = {one.session: one.error for one in system.failures}
        faults = {
            f"its twin has not ended well: {failures.get(f'Job/{kind}-twin')}": not has_twin_ended
            or f"Job/{kind}-twin" in failures,
            f"it has the wrong effects {own - twin}": own - twin,
            f"it has ended without the effects {twin - own}": has_ended and twin - own,
            f"it is neither ended nor parked on day {self.world.day}: {failures.get(f'Job/{kind}')}": not has_ended
            and f"Job/{kind}" not in parked_in(system),
            "the test system has not reported it": kind in FRESH and f"Job/{kind}" not in failures,
        }
        self.faults += [f"{self.world.methods[kind]}: {text}" for text, holds in faults.items() if holds]
        self.verdicts["ended" if has_ended else f"stopped at a {kind}"] += 1


def parked_in(system):
    return {one.session: one.error for one in system.failures if one.is_parked}


@pytest.mark.case("range(0, 3)", marks=pytest.mark.part("gate"))
@pytest.mark.guarantee("G12")
@pytest.mark.parametrize("seeds", [range(3), range(3, 15), full_size(range(15, 200))], ids=str)
def test_a_slip_ends_as_its_twin_does_or_stops_as_predicted(seeds):
    verdicts = Counter()
    for seed in seeds:
        run = Run(seed).play()
        assert not run.faults, f"seed {seed}: {run.faults}"
        verdicts += run.verdicts
    assert {*verdicts} == {"ended", "predicted", *(f"stopped at a {kind}" for kind in SLIPS)}


if __name__ == "__main__":
    logging.disable(logging.CRITICAL)
    total = Counter()
    for seed in range(int(sys.argv[1]), int(sys.argv[-1]) + 1):
        run = Run(seed).play()
        total += run.verdicts + Counter(wrong=len(run.faults))
        for fault in run.faults:
            print(f"seed {seed}: {fault}")
    print(dict(total))
    sys.exit(bool(total["wrong"]))
