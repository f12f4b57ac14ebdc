"""Each guarantee in docs/guarantees.md is tested on two levels, and each fault listed in ARCHITECTURE.md has a test."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
TESTS = ROOT / "tests"
PROMISES = re.findall(r"^### (G\d+) ", (ROOT / "docs" / "guarantees.md").read_text(), re.MULTILINE)
TABLE = (ROOT / "ARCHITECTURE.md").read_text().partition("## What fails")[2]
FAULTS = re.findall(r"^\| ([^|]+) \|[^|]*\|[^|]*\| ([^|]*) \|$", TABLE, re.MULTILINE)[2:]
OF_THE_ROW_ABOVE = "the same"


def test_there_are_eleven_guarantees() -> None:
    assert len(set(PROMISES)) == 11


@pytest.mark.parametrize("promise", PROMISES)
def test_each_guarantee_appears_in_test_names_on_two_levels(promise: str) -> None:
    named = re.compile(rf"def test_\w*_{promise}(?:_|\()", re.IGNORECASE)
    floors = {path.relative_to(TESTS).parts[0] for path in TESTS.rglob("test_*.py") if named.search(path.read_text())}
    assert len(floors) >= 2


def test_each_fault_of_the_table_names_a_test_that_exists() -> None:
    assert len(FAULTS) > 15
    for fault, cell in FAULTS:
        names = re.findall(r"`([^`]+)`", cell)
        assert names or cell == OF_THE_ROW_ABOVE, f"{fault}: no test"
        for name in names:
            assert (TESTS / name).is_dir() or (TESTS / f"{name}.py").is_file(), f"{fault}: there is no {name}"
