"""The command line needs only `--data`, even in the bare environment of a container, a service or a cron job."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from local_system.system import directory_on_disk

DEADLINE_S = 900.0
UNKNOWN_USER = ("unshare", "--user", "--map-user=54321", "--map-group=54321")


def may_be_another_user() -> bool:
    """Return true if a uid that has no passwd entry can run trilogue. It cannot enter a checkout in a private home."""
    try:
        return subprocess.run([*UNKNOWN_USER, sys.executable, "-c", "import trilogue.cli"], capture_output=True).returncode == 0
    except OSError:
        return False


@pytest.mark.timeout(800)
@pytest.mark.long
def test_the_command_line_works_in_a_minimal_environment() -> None:
    """Run `up` and the commands that it suggests.

    There is no HOME or PATH, the uid has no name, PYTHONOPTIMIZE is set, the working directory is `/`, and the data path
    needs quoting.
    """
    root = directory_on_disk("trilogue-odd-")
    data = root / "it's my data"
    trilogue = root / "trilogue"
    trilogue.write_text(f'#!/bin/sh\nexec {sys.executable} -m trilogue.cluster "$@"\n')
    trilogue.chmod(0o755)
    as_user = UNKNOWN_USER if may_be_another_user() else ()

    def run(line: str) -> str:
        environment = {"PYTHONOPTIMIZE": "1", "LANG": "C"}
        shell = f'umask 077; trilogue() {{ {trilogue} "$@"; }}; {line}'
        done = subprocess.run(
            [*as_user, "/bin/bash", "-c", shell], env=environment, cwd="/", capture_output=True, text=True, timeout=DEADLINE_S
        )
        assert done.returncode == 0, (line, done.stdout, done.stderr)
        return done.stdout

    try:
        printed = run(f'trilogue up --data "{data}" --partitions 1 --timeout 180').splitlines()
        send, tail, status, down = printed[printed.index("next:") + 1 :]
        try:
            assert run(send) == "room-42 1: stored on 3 stores\n"
            assert run(tail).rstrip().endswith("hello there")
            assert "store-1" in run(status)
        finally:
            assert f"the data is kept in {data}" in run(down)
    finally:
        subprocess.run(["rm", "-rf", str(root)], check=True)
    assert not Path("~").exists()
    assert not os.path.lexists("/~")
