"""`trilogue bench handlers` with a small load, as a user runs it."""

import json
import os
import shutil
import subprocess
import sys

import pytest

from local_system.system import directory_on_disk


@pytest.mark.long
@pytest.mark.guarantee("G5")
def test_the_handlers_benchmark_verifies_every_state_despite_a_killed_worker() -> None:
    place = directory_on_disk("trilogue-handlers-")
    kept = {key: value for key, value in os.environ.items() if not key.startswith(("RAY_", "TRILOGUE_", "XDG_"))}
    options = "--messages 5000 --probes 50 --kills 1 --seconds 1 --data data --json all.json --plot all.png"
    try:
        command = [sys.executable, "-m", "trilogue.cluster", "bench", "handlers", *options.split()]
        done = subprocess.run(command, env=kept, cwd=place, capture_output=True, text=True, stdin=subprocess.DEVNULL)
        assert done.returncode == 0, (done.stdout, done.stderr)
        result = json.loads((place / "all.json").read_text())
    finally:
        shutil.rmtree(place)
    assert (result["messages"], result["lost"], result["duplicated"], result["reordered"]) == (5_000, 0, 0, 0)
    assert 64 <= result["commits"] < 5_500
    assert {role for role, mib in result["memory_mib"].items() if min(mib) > 0} == {"worker", "session", "store"}
