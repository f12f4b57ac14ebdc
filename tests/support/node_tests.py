"""Runs the tests that are written in JavaScript."""

import os
import shutil
import subprocess
from pathlib import Path

NODE = shutil.which("node") or "node"  # Some tests change the PATH.
DEADLINE_S = 100


def run_node_tests(file: Path, **environment: str) -> None:
    """Run a file with `node --test`. Fails with its output unless it has tests, and all of them pass."""
    command = [NODE, "--test", "--test-reporter=tap", f"--test-timeout={DEADLINE_S * 1000}", file]
    done = subprocess.run(command, env=os.environ | environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert file.name not in done.stdout, "Node counts a file without tests as one test"
