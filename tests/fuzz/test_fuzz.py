"""Run each fuzz target on its corpus and a few new inputs. `make fuzz` runs for half an hour."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from sizes import sizes

HERE = Path(__file__).parent


@pytest.mark.parametrize("target", sorted(path.stem for path in (HERE / "corpus").glob("*.txt")))
@sizes("new_inputs", ci=30, long=300)
def test_no_external_input_causes_a_crash_a_hang_or_a_leak(target: str, new_inputs: int) -> None:
    pytest.importorskip("atheris", reason="NOT TESTED: there is no atheris for this machine")
    done = subprocess.run([sys.executable, HERE / "fuzz.py", "--runs", str(new_inputs), target], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
