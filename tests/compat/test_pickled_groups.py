"""A group of actor classes that one release pickles runs in the other.

In a rolling upgrade, Ray restarts a worker from its original pickle, on a machine that may have either release.
"""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

import releases
from local_system.system import COMMAND_TIMEOUT_S


@pytest.fixture(scope="module")
def released(tmp_path_factory):
    return releases.install(releases.LATEST, tmp_path_factory.mktemp("released"))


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


@pytest.mark.parametrize("is_upgrade", [True, False], ids=["from the release", "to the release"])
def test_a_pickled_group_with_actor_classes_runs_in_the_other_release(released, tmp_path, is_upgrade):
    writer, reader = (released, None) if is_upgrade else (None, released)
    run(writer, "dump", tmp_path / "group")
    report = run(reader, "use", tmp_path / "group")
    assert report == {"result": "Basket/ann paid 1.10", "error": "a negative amount", "total": "1.30", "dead": 1}
