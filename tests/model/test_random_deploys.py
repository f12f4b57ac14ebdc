"""Two ordinary edits, deployed while a call waits or when its worker crashes, never repeat, skip or end a call.

If the call is parked, its operator rolls back, or in half of the runs lets it go on anyway.

`python tests/model/test_random_deploys.py FIRST [LAST]` runs other seeds, and shows each run that fails.
"""

import logging
import sys
from collections import Counter
from dataclasses import dataclass

import pytest
from random_deploys import DAYS, Generator, Plan, Wallet, World, app, site_of, worlds

from sizes import full_size
from trilogue.client import CallFailed
from trilogue.testing import TestSystem

pytestmark = pytest.mark.part("programs")

CRASHES = ("before_commit", "after_commit", "before_step", "after_step", "before_send", "after_send")


@dataclass
class Outcome:
    faults: list[str]
    was_parked: bool
    story: str


class Run:
    """One call, with one crash and two deploys. The first deploy happens either on some day, or with the crash."""

    def __init__(self, seed):
        generator = Generator(seed)
        random, self.releases, self.edits = generator.random, [generator.release()], []
        for _ in range(2):
            release, edit = generator.edited(self.releases[-1])
            self.releases.append(release)
            self.edits.append(edit)
        self.deploy_days = sorted(random.randrange(DAYS) for _ in range(2))
        self.crash = random.choice(CRASHES), random.randint(1, 12)
        self.deploys_at_crash = random.random() < 0.5
        self.accepts = random.random() < 0.5
        self.deployed = 0
        self.ran = []  # The releases that attempts have run, without repetitions.
        self.accepted = []  # The edits with which the call has gone on anyway.
        self.has_rolled_back = False
        self.parked_under = []

    def release(self):
        if self.deploys_at_crash and self.system.crashes:
            self.deploys_at_crash = False
            self.deployed = min(self.deployed + 1, 2)
        if self.ran[-1:] != [self.deployed]:
            self.ran.append(self.deployed)
        return self.releases[self.deployed]

    def play(self):
        worlds[:] = [world := World(self.release)]
        system = self.system = TestSystem(app, timeout_s=120, replays=False)
        try:
            outcome = self.drive(system)
            for wallet in "ab":
                system.client.actor(Wallet, wallet).charge(0)
                amounts = app.state(system.client, f"Wallet/{wallet}").amounts
                world.charges.update(site_of(amount) for amount in amounts if amount)
        finally:
            _close(system)
        story = [*(f"release {n}: {one}" for n, one in enumerate(self.releases)), *map(str, self.edits)]
        story += [f"days {self.deploy_days}, crashes {system.crashes}, ran {self.ran}", *map(str, self.parked_under)]
        return Outcome([*self.faults(world, outcome)], bool(self.parked_under), "\n".join(story))

    def drive(self, system):
        system.allow_failures()
        system.crash(self.crash[0], session="Plan/*", nth=self.crash[1])
        handle = system.client.actor(Plan, "1").run.start()
        for day in range(2 * DAYS):
            self.operate(system)
            if handle.done():
                break
            if not self.has_rolled_back and (deployed := sum(one <= day for one in self.deploy_days)) > self.deployed:
                self.deployed = deployed
                system.start(app)
            if self.releases[0].daily[-1].kind == "sleep":
                system.advance(days=1)
            else:
                handle.signal("next")
        self.operate(system)
        try:
            return handle.result() if handle.done() else "the call has not ended"
        except CallFailed as error:
            return f"the call has ended with {error}"

    def operate(self, system):
        """As the manual says, a call without a name that is added, removed or moved beside its like cannot go on anyway."""
        system.settle()
        if not (failures := system.failures):
            return
        self.parked_under.append((self.deployed, failures[0].error.splitlines()[-1]))
        former = self.ran[-2] if len(self.ran) > 1 else self.deployed
        edits = self.edits[former : self.deployed]
        if self.accepts and len(edits) == 1 and not edits[0].is_ambiguous:
            self.accepted += edits
            system.retry("Plan/1", anyway=True)
        else:
            self.deployed, self.deploys_at_crash, self.has_rolled_back = former, False, True
            system.start(app)
        system.settle()

    def faults(self, world, outcome):
        if isinstance(outcome, str):
            yield outcome
            return
        yield from (f"{site} got the receipt of {site_of(amount)}" for site, amount in outcome if site_of(amount) != site)
        repeats = sum(times - 1 for times in world.steps.values())
        if repeats > len(self.system.crashes) * 3:  # A crash interrupts at most one step of each task.
            yield f"steps ran {repeats} times too often"
        counts = world.charges + Counter(site for site, _ in world.steps)
        passes = self.releases[self.ran[-1]].passes()
        for site in {*passes, *counts}:
            least = most = passes.get(site, 0)
            if any(one.kind == "remove" and one.statement.site == site for one in self.accepted):
                most = DAYS
            elif site not in passes and site not in world.charges:  # The crash may have left a step without a record.
                most = len(self.system.crashes)
            if not least <= counts[site] <= most:
                yield f"{site} took effect {counts[site]} times, and not {least} to {most}"
        if len(self.parked_under) > len(self.ran) - 1 - self.has_rolled_back:
            yield "the call was parked without a deploy"


def _close(system):
    try:
        system.close()
    except AssertionError as error:  # A short call may not reach its crash.
        if "crash" not in str(error):
            raise


@pytest.mark.case("range(0, 3)", marks=pytest.mark.part("gate"))
@pytest.mark.guarantee("G12")
@pytest.mark.parametrize("seeds", [range(3), range(3, 50), full_size(range(50, 500))], ids=str)
def test_random_edits_neither_repeat_nor_skip_nor_end_a_call(seeds):
    for seed in seeds:
        outcome = Run(seed).play()
        assert not outcome.faults, f"seed {seed}: {outcome.faults}\n{outcome.story}"


if __name__ == "__main__":
    logging.disable(logging.CRITICAL)
    first, verdicts = int(sys.argv[1]), Counter()
    for seed in range(first, int(sys.argv[-1]) + 1):
        outcome = Run(seed).play()
        verdicts["wrong" if outcome.faults else "parked" if outcome.was_parked else "right"] += 1
        if outcome.faults or len(sys.argv) == 2:
            print(f"seed {seed}: {outcome.faults}\n{outcome.story}\n")
    print(dict(verdicts))
    sys.exit(bool(verdicts["wrong"]))
