"""`make rotation`: run one share of the long tests, and seeds that no earlier commit has tried.

The checked-out commit determines both, so a failure can be repeated there. Each command is printed before it runs.
"""

from __future__ import annotations

import shlex
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[1]
SHARES = 30
SHARE_S_MAX = 600
"""No test of the share starts after this time, so that CI ends in time on slow cores."""
SEEDS = {
    "": 100,
    "--handlers": 200,
    "--shares": 200,
    "--calls": 200,
    "--real": 4,
    "--features": 2,
    "--growth": 10,
    "--division": 10,
}
"""The number of new seeds, by the option that chooses the simulation."""


def run(*arguments: str) -> bool:
    print(f"+ .venv/bin/python {shlex.join(arguments)}", flush=True)
    return subprocess.run([sys.executable, *arguments], cwd=ROOT).returncode == 0


def main() -> int:
    # The tree's hash survives a rebase or a new commit message, unlike the commit's own.
    tree = subprocess.check_output(["git", "rev-parse", "HEAD^{tree}"], cwd=ROOT, text=True)
    number = int(tree[:7], 16)
    share = f"--share={number % SHARES + 1}/{SHARES}"
    passed = [run("-m", "pytest", "-v", "-m", "long and not full_size", share, f"--start-within={SHARE_S_MAX}", "tests")]
    for option, seeds in SEEDS.items():
        passed.append(run("tests/simulation/soak.py", *option.split(), f"--first={1_000 * number}", f"--seeds={seeds}"))
    return int(not all(passed))


if __name__ == "__main__":
    sys.exit(main())
