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

RELEASES = releases.since(releases.V0_3)
DIRECTIONS = pytest.mark.parametrize("is_upgrade", [True, False], ids=["from the release", "to the release"])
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


@DIRECTIONS
@pytest.mark.parametrize("release", RELEASES)
def test_a_pickled_group_with_actor_classes_runs_in_the_other_release(installed, release, tmp_path, is_upgrade):
    writer, reader = (installed[release], None) if is_upgrade else (None, installed[release])
    has_long_calls = release != releases.V0_3
    run(writer, "dump", tmp_path / "group", *["long-calls"] * has_long_calls)
    assert run(reader, "use", tmp_path / "group") == SHOP | (LONG_CALL if has_long_calls else {})


@DIRECTIONS
@pytest.mark.parametrize("release", releases.since(releases.V0_4))
def test_each_public_name_in_a_pickle_is_the_same_name_in_the_other_release(installed, release, tmp_path, is_upgrade):
    """A pickle names a class or a function by the module that defines it, however the user's program has imported it."""
    writer, reader = (installed[release], None) if is_upgrade else (None, installed[release])
    run(writer, "dump-names", tmp_path / "names")
    report = run(reader, "use-names", tmp_path / "names")
    assert report["wrong"] == {}
    assert {"trilogue.cluster.Context", "trilogue.cluster.RebuildReport", "trilogue.client.DurableList"} <= {*report["same"]}
