"""`trilogue bench divide` as a user runs it, with little data."""

import json
import os
import shutil
import subprocess
import sys

import pytest

from local_system.system import directory_on_disk


@pytest.mark.long
def test_the_divide_benchmark_measures_the_pause_and_verifies_every_message():
    place = directory_on_disk("trilogue-divide-")
    kept = {key: value for key, value in os.environ.items() if not key.startswith(("RAY_", "TRILOGUE_", "XDG_"))}
    words = ["bench", "divide", "--messages", "20000", "--to", "2", "--data", place / "data", "--json", place / "result.json"]
    try:
        done = subprocess.run(
            [sys.executable, "-m", "trilogue.cluster", *words],
            env=kept | {"XDG_STATE_HOME": str(place / "state")},
            capture_output=True,
            text=True,
            timeout=600,
            check=False,
        )
        assert done.returncode == 0, (done.stdout, done.stderr)
        result = json.loads((place / "result.json").read_text())
    finally:
        shutil.rmtree(place, ignore_errors=True)
    assert (result["lost"], result["duplicated"], result["reordered"]) == (0, 0, 0)
    assert 0 < result["pause_ms"] <= result["division_s"] * 1000
    assert "1 partition grew to 2" in done.stdout
