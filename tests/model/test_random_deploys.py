"""Two ordinary edits, deployed while a call waits or when its worker crashes, never repeat, skip or end a call (G12).

`python tests/model/test_random_deploys.py FIRST [LAST]` runs other seeds, and shows each run that fails.
"""

from __future__ import annotations

import logging
import sys
import warnings
from collections import Counter
from dataclasses import dataclass

import pytest
from random_deploys import CALLS, DAYS, Generator, Plan, Wallet, World, app, leaves, site_of, worlds

from sizes import full_size
from trilogue.client import CallFailed
from trilogue.testing import TestSystem

pytestmark = pytest.mark.part("programs")

CRASHES = ("before_commit", "after_commit", "before_step", "after_step", "before_send", "after_send")
UNCERTAIN = "counts as made, because it stands in the place of"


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
        self.deployed = 0
        self.ran = []  # The releases that attempts have run, without repetitions.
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
        with warnings.catch_warnings(record=True) as self.warned:
            warnings.simplefilter("always")
            system = self.system = TestSystem(app, timeout_s=120)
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
            self.roll_back_if_parked(system)
            if handle.done():
                break
            if not self.parked_under and (deployed := sum(one <= day for one in self.deploy_days)) > self.deployed:
                self.deployed = deployed
                system.start(app)
            if self.releases[0].daily[-1].kind == "sleep":
                system.advance(days=1)
            else:
                handle.signal("next")
        self.roll_back_if_parked(system)
        try:
            return handle.result() if handle.done() else "the call has not ended"
        except CallFailed as error:
            return f"the call has ended with {error}"

    def roll_back_if_parked(self, system):
        system.settle()
        while (failures := system.failures) and len(self.parked_under) < 3:
            self.parked_under.append((self.deployed, failures[0].error.splitlines()[-1]))
            self.deployed, self.deploys_at_crash = max(self.deployed - 1, 0), False
            system.start(app)
            system.settle()

    def faults(self, world, outcome):
        if isinstance(outcome, str):
            yield outcome
            return
        if self.may_have_replaced_call():
            return
        yield from (f"{site} got the receipt of {site_of(amount)}" for site, amount in outcome if site_of(amount) != site)
        repeats = sum(times - 1 for times in world.steps.values())
        if repeats > len(self.system.crashes) * 3:  # A crash interrupts at most one step of each task.
            yield f"steps ran {repeats} times too often"
        counts = world.charges + Counter(site for site, _ in world.steps)
        passes = [self.releases[one].passes() for one in self.ran]
        for site, times in {site: times for one in passes for site, times in one.items()}.items():
            least = times if site in passes[-1] else 0
            if not all(site in one for one in passes):  # In the passes before its release, an added statement may have run.
                least = min(least, DAYS - 1 - world.first_days[site]) if times == DAYS else 0
            if not least <= counts[site] <= times:
                yield f"{site} took effect {counts[site]} times, and not {least} to {times}"
        if self.parked_under and not self.may_park():
            yield "the call was parked after edits that are not ambiguous"

    def may_have_replaced_call(self):
        """Another call in a removed one's place looks like a changed call, unless a replay has gone by in between.

        A crash may leave a journal that ends with the removed call, so the next call is in its place. That gives a warning.
        """
        first, second = self.edits
        is_unseen = self.deploy_days[0] == self.deploy_days[1] or bool(self.system.crashes)
        is_replaced = {first.kind, second.kind} in ({"remove", "add"}, {"remove", "swap"}) and is_unseen
        is_warned = any(UNCERTAIN in str(one.message) for one in self.warned)
        return (is_replaced or is_warned) and (first.is_ambiguous or second.is_ambiguous)

    def may_park(self):
        """A replay that meets a moved or new landmark and a changed call together cannot tell that from another call."""
        calls = {one.site for release in self.releases for part in release for one in leaves(part) if one.kind in CALLS}
        changes_call = any(one.kind in ("amount", "argument") and one.statement.site in calls for one in self.edits)
        changes_call |= any(one.stamp for release in self.releases for part in release for one in leaves(part))
        changes_order = any(one.kind in ("remove", "add", "swap") for one in self.edits)
        moves_at_crash = bool(self.system.crashes) and any(one.kind == "swap" for one in self.edits)
        return any(one.is_ambiguous for one in self.edits) or (changes_call and changes_order) or moves_at_crash


def _close(system):
    try:
        system.close()
    except AssertionError as error:  # A short call may not reach its crash.
        if "crash" not in str(error):
            raise


@pytest.mark.case("range(0, 10)", marks=pytest.mark.part("gate"))
@pytest.mark.guarantee("G12")
@pytest.mark.parametrize("seeds", [range(10), range(10, 50), full_size(range(50, 500))], ids=str)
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
