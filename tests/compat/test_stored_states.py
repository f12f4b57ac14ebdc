"""States load equal under every Python version, whichever version and release stored them.

The files in `stored_states` are named RELEASE-PYTHON, and were written by `python -m stored_states store`.
"""

import json
from pathlib import Path

import pytest

import stored_states

pytestmark = pytest.mark.part("gate")

FILES = sorted((Path(__file__).parent / "stored_states").glob("*.json"))


@pytest.mark.parametrize("path", FILES, ids=lambda path: path.stem)
def test_states_that_another_python_has_stored_load_equal(path):
    assert stored_states.differing(json.loads(path.read_text())) == []
