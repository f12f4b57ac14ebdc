"""The order of a campaign's steps, and what its seed decides."""

from collections import Counter
from functools import partial
from random import Random

from campaigns.runner import Strike, Workload, run_campaign, shuffled


class Diary(Workload):
    """A workload that only records what the runner does."""

    def __init__(self, seed):
        super().__init__(seed)
        self.steps = []
        for name in ("start", "await_progress", "stop", "check"):
            setattr(self, name, partial(self.steps.append, name))

    def faults(self):
        return {"kill": self._aim}

    def _aim(self, dice):
        victim = str(dice.randrange(10**6))
        return Strike(victim, partial(self.steps.append, f"kill {victim}"), partial(self.steps.append, "recover"))


def steps_of(seed):
    run_campaign(diary := Diary(seed), ["kill", "kill"])
    return diary.steps


def test_the_load_makes_progress_before_each_fault_and_after_the_last():
    fault = ["await_progress", "kill", "recover"]
    assert [step.split()[0] for step in steps_of(1)] == ["start", *fault, *fault, "await_progress", "stop", "check"]


def test_the_seed_decides_the_victims():
    assert steps_of(1) == steps_of(1) != steps_of(2)


def test_the_seed_decides_the_order_of_a_plan_but_not_its_faults():
    plans = {tuple(shuffled("abc", 4, Random(seed))) for seed in range(20)}
    assert len(plans) > 1
    assert all(Counter(plan) == {"a": 2, "b": 1, "c": 1} for plan in plans)
