"""`trilogue bench gateway --messenger` at its smallest size."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest


def bench(folder: Path, options: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "trilogue.cluster", "bench", "gateway", *options.split()]
    environment = os.environ | {"XDG_STATE_HOME": str(folder / "state")}
    return subprocess.run(command, env=environment, cwd=folder, capture_output=True, text=True)


@pytest.mark.long
def test_every_member_gets_every_message_of_her_rooms(tmp_path: Path) -> None:
    done = bench(tmp_path, "--messenger --members 100 --data bench --json all.json --plot all.png")
    assert done.returncode == 0, done.stdout + done.stderr
    result = json.loads((tmp_path / "all.json").read_text())
    assert (result["lost"], result["duplicated"], result["reordered"]) == (0, 0, 0)
    messenger = result["messenger"]
    assert [run["members"] for run in messenger["runs"]] == [10, 100] * 3
    assert messenger["deliveries"] == 6 * 110 * 10 + messenger["reconnection"]["messages"] * 10 + 100 * 100
    assert messenger["reconnection"]["gaps"] >= 10


@pytest.mark.parametrize(
    ("options", "advice"), [("--members 100", "add --messenger"), ("--messenger --members 150", "multiple")]
)
def test_unusable_options_are_refused(tmp_path: Path, options: str, advice: str) -> None:
    done = bench(tmp_path, options)
    assert done.returncode == 2
    assert advice in done.stderr
