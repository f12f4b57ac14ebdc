"""A replay of a deterministic method sees the same errors and the same orders of tasks, also in another process."""

import json
import os
import subprocess
import sys

import pytest
import random_reports
from random_reports import ACTS, QUICK_FAULTS, Reporter, app, seen

from sizes import full_size
from trilogue.testing import TestSystem


@pytest.mark.part("gate")
def test_a_replay_sees_what_the_first_attempt_saw():
    seed = 1
    with TestSystem(app, replays=False) as system:
        handle = system.client.actor(Reporter, str(seed)).run.start(seed, [one.__name__ for one in QUICK_FAULTS])
        for act in range(ACTS):
            system.advance(1)
            before = [*seen[seed]]
            handle.signal(f"after act {act}", True)
            system.settle()
            assert seen[seed][: len(before)] == before
        handle.result()


@pytest.mark.part("programs")
@pytest.mark.parametrize("seeds", [12, full_size(120)])
def test_a_replay_in_another_process_sees_what_the_first_attempt_saw(seeds, tmp_path):
    before = {}
    for act in range(ACTS + 1):
        command = [sys.executable, random_reports.__file__, tmp_path / "data", str(act), "0", str(seeds)]
        environment = os.environ | {"PYTHONHASHSEED": str(act + 1)}
        printed = json.loads(subprocess.run(command, env=environment, stdout=subprocess.PIPE, check=True).stdout)
        assert printed["parked"] == []
        assert len(printed["seen"]) == seeds
        assert {seed: printed["seen"][seed][: len(reports)] for seed, reports in before.items()} == before
        before = printed["seen"]
