"""The tests in docs/guides/actors/testing.md pass under the pytest plugin, both in memory and against a real system."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.part("programs")

PAGE = (Path(__file__).parents[2] / "docs/guides/actors/testing.md").read_text()
TESTS = {
    name: "\n\n".join(re.findall(r"```python\n(.*?)```", part, re.DOTALL))
    for name, part in zip(("test_shop.py", "test_crashes.py"), PAGE.split("\n## Crashes\n"), strict=True)
}
COUNT = sum(code.count("\ndef test_") for code in TESTS.values())


def summary_of(directory: Path, *options: str) -> str:
    for name, code in TESTS.items():
        (directory / name).write_text(code)
    command = [sys.executable, "-m", "pytest", "-q", "-p", "trilogue.testing.pytest_plugin", "--strict-markers", *options]
    environment = {**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "XDG_STATE_HOME": str(directory / "state")}
    done = subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True, timeout=900, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert not any(map(Path.is_file, (directory / "state").rglob("*"))), "a test system must not replace the user's run file"
    return re.findall(r"^(\d+ passed.*) in ", done.stdout, re.MULTILINE)[-1]


def test_the_documented_tests_pass_in_memory(tmp_path):
    assert summary_of(tmp_path) == f"{COUNT} passed"


@pytest.mark.long
def test_a_documented_test_with_timers_passes_against_a_real_system(tmp_path):
    summary = summary_of(tmp_path, "--trilogue=real", "-k", "reminder or expires")
    assert summary == f"1 passed, 1 skipped, {COUNT - 2} deselected"


@pytest.mark.long
def test_the_documented_tests_pass_against_a_real_system(tmp_path):
    assert summary_of(tmp_path, "--trilogue=real") == f"{COUNT - 2} passed, 2 skipped"
