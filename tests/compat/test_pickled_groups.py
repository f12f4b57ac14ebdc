"""A group of actor classes that the current code deploys also runs on the machines that are not yet upgraded."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

import releases
from local_system.system import COMMAND_TIMEOUT_S

RELEASES = releases.UPGRADABLE
SHOP = {
    "result": "Basket/ann paid 1.10",
    "error": "a negative amount",
    "total": "1.30",
    "dead": ["Ledger/main"],
    "shelf": ["tea costs 3 EUR", "cup costs 5 EUR"],
}
LONG_CALL = {"events": ["waiting"], "refund": "refunded 2", "tool": "UsageError"}


@pytest.fixture(scope="module")
def installed(tmp_path_factory):
    return {one: releases.install(one, tmp_path_factory.mktemp("released")) for one in RELEASES}


def run(code, *arguments):
    """Run `pickled_group` on the release in the directory `code`, or on the current code if that is None."""
    path = os.pathsep.join(map(str, filter(None, (code, Path(releases.__file__).parent))))
    command, environment = [sys.executable, "-m", "pickled_group", *map(str, arguments)], os.environ | {"PYTHONPATH": path}
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=COMMAND_TIMEOUT_S)
    assert done.returncode == 0, done.stderr
    report = json.loads(done.stdout)
    # An editable install would supply a current module that the release lacks, and so hide a failure.
    assert [file for file in report.pop("files") if code and not Path(file).is_relative_to(code)] == []
    return report


@pytest.mark.parametrize("release", RELEASES)
def test_a_pickled_group_with_actor_classes_runs_in_the_release(installed, release, tmp_path):
    run(None, "dump", tmp_path / "group", "long-calls")
    assert run(installed[release], "use", tmp_path / "group") == SHOP | LONG_CALL
