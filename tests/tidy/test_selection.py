"""The selection of `make test` names existing tests on every level, and the rotation reaches every long test."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

from selection import FAST_LEVELS, SLOW_WITHOUT_A_SYSTEM, WITH_A_SYSTEM

TESTS = Path(__file__).parents[1]
SELECTED = [entry for entries in WITH_A_SYSTEM.values() for entry in entries]


@pytest.mark.parametrize("entry", [*SLOW_WITHOUT_A_SYSTEM, *SELECTED])
def test_each_entry_of_the_selection_names_an_existing_test(entry):
    file, _, name = entry.partition("::")
    assert re.search(rf"^(async def|def|class) {name.partition('[')[0] or 'test_'}", (TESTS / file).read_text(), re.MULTILINE)


def test_the_selection_has_tests_of_every_level():
    levels = {path.relative_to(TESTS).parts[0] for path in TESTS.rglob("test_*.py")}
    assert {entry.partition("/")[0] for entry in (*FAST_LEVELS, *SELECTED)} == levels


def test_each_long_test_is_in_exactly_one_share():
    def collected(*options):
        file = TESTS / "model" / "test_calls_model.py"
        command = [sys.executable, "-m", "pytest", "--collect-only", "-q", file, *options]
        return re.findall(r"::(\S.*)", subprocess.run(command, capture_output=True, text=True, timeout=600).stdout)

    first, second, everything = collected("--share", "1/2"), collected("--share", "2/2"), collected()
    assert first
    assert second
    assert sorted(first + second) == sorted(everything)
