"""Run each fuzz target on its corpus and a few inputs from a fixed seed. `make explore` and `make fuzz` try new ones."""

import subprocess
import sys
from pathlib import Path

import pytest

HERE = Path(__file__).parent
NEW_INPUTS = 30


@pytest.mark.parametrize("target", sorted(path.stem for path in (HERE / "corpus").glob("*.txt")))
def test_no_external_input_causes_a_crash_a_hang_or_a_leak(target: str) -> None:
    pytest.importorskip("atheris", reason="NOT TESTED: there is no atheris for this machine")
    done = subprocess.run([sys.executable, HERE / "fuzz.py", "--runs", str(NEW_INPUTS), target], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
