"""CI runs a test of each fault in ARCHITECTURE.md and of each simulation. `test_guarantee_coverage` checks the guarantees."""

from __future__ import annotations

import importlib
import re
import subprocess
import sys
from pathlib import Path

import pytest

from gate import FAULTS, GATE

TESTS = Path(__file__).parents[1]
OF_THE_ROW_ABOVE = "the same"
SIMULATION_FILE = "simulation/test_table.py"
SIMULATION_TEST = f"{SIMULATION_FILE}::test_each_simulation_of_the_table_passes_a_fixed_seed"


@pytest.fixture(scope="module")
def table() -> dict[str, list[str]]:
    """The paths in the column "Test" of the table "What fails", by fault."""
    section = (TESTS.parent / "ARCHITECTURE.md").read_text().partition("## What fails")[2].partition("\n#")[0]
    rows = [line.strip("| ").split(" | ") for line in section.splitlines() if line.startswith("|")]
    paths_by_fault, paths = {}, []
    for fault, *_, cell in rows[2:]:
        if cell != OF_THE_ROW_ABOVE:
            paths = re.findall(r"`([^`]+)`", cell)
        paths_by_fault[fault] = paths
    return paths_by_fault


@pytest.fixture(scope="module")
def run_in_ci() -> set[str]:
    """The ids of the tests that CI runs in the relevant files. Only a collection shows the ids of parametrised tests."""
    files = sorted({SIMULATION_FILE, *(entry.partition("::")[0] for entry in GATE)})
    marked = "(not long or gate) and not skip and not xfail"
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", "-m", marked, *(TESTS / file for file in files)]
    done = subprocess.run(command, cwd=TESTS.parent, capture_output=True, text=True, timeout=600)
    assert done.returncode == 0, done.stdout + done.stderr
    return {line.removeprefix("tests/") for line in done.stdout.splitlines() if "::" in line}


def test_the_fixed_list_has_a_test_for_each_row_of_the_fault_table(table):
    assert {fault for fault, entries in FAULTS.items() if entries} == {*table}


def test_the_fault_table_names_only_existing_tests(table):
    paths = {path for paths in table.values() for path in paths}
    assert [path for path in paths if not (TESTS / path).is_dir() and not (TESTS / f"{path}.py").is_file()] == []


def test_each_row_of_the_fault_table_names_the_files_of_its_entries(table):
    def is_named(fault, entry):
        return any(entry.startswith((f"{path}/", f"{path}.py::")) for path in table.get(fault, ()))

    assert [(fault, entry) for fault, entries in FAULTS.items() for entry in entries if not is_named(fault, entry)] == []


def test_each_entry_of_the_fixed_list_is_a_test_that_ci_runs(run_in_ci):
    assert GATE - run_in_ci == set()


def test_ci_runs_each_simulation(run_in_ci, monkeypatch):
    monkeypatch.syspath_prepend(TESTS / "simulation")
    names = importlib.import_module("simulations").SIMULATIONS
    assert names
    assert [name for name in names if f"{SIMULATION_TEST}[{name}]" not in run_in_ci] == []
