"""States load equal under every Python version, whichever version and release stored them.

The files in `stored_states` are named RELEASE-PYTHON, and were written by `python -m stored_states store`.
"""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

import releases
import stored_states

pytestmark = pytest.mark.part("gate")

FILES = sorted((Path(__file__).parent / "stored_states").glob("*.json"))


def run(*arguments, code=()):
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(map(str, (*code, Path(releases.__file__).parent)))}
    return subprocess.check_output([sys.executable, "-m", "stored_states", *arguments], env=environment, timeout=600)


@pytest.mark.parametrize("path", FILES, ids=lambda path: path.stem)
def test_states_that_another_python_has_stored_load_equal(path):
    assert stored_states.differing(json.loads(path.read_text())) == []


@pytest.mark.parametrize("release", releases.UPGRADABLE)
def test_a_release_loads_the_states_of_this_code(release, tmp_path):
    (tmp_path / "states.json").write_bytes(run("store"))
    run("check", tmp_path / "states.json", code=[releases.install(release, tmp_path / "release")])
