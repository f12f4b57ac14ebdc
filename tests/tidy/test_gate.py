"""Each test has one place, the gate keeps what it must, and each fault in ARCHITECTURE.md is injected before a release."""

from __future__ import annotations

import importlib
import re
import subprocess
import sys
from pathlib import Path

import pytest

import selection
from fixed_list import FAULTS, FIRST_STEPS, FIXED
from parts import GATE, PARTS, part_of

TESTS = Path(__file__).parents[1]
ENTRIES = [entry for entries in PARTS.values() for entry in entries]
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


def collected(files, *options) -> set[str]:
    """Return the ids of the tests that would run. Only a collection shows the ids of parametrised tests."""
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", *options]
    paths = [TESTS / file for file in sorted(files)]
    done = subprocess.run([*command, *paths], cwd=TESTS.parent, capture_output=True, text=True, timeout=600)
    assert done.returncode == 0, done.stdout + done.stderr
    return {line.removeprefix("tests/") for line in done.stdout.splitlines() if "::" in line}


@pytest.fixture(scope="module")
def scheduled() -> set[str]:
    """The tests of the gate and of the release check, in the files of which a list names single tests."""
    files = {SIMULATION_FILE, *(entry.partition("::")[0] for entry in (*FIXED, *ENTRIES) if "::" in entry)}
    return collected(files, "-m", "(not long or fixed) and not skip and not xfail")


def test_the_fixed_list_has_a_test_for_each_row_of_the_fault_table(table):
    assert {fault for fault, entries in FAULTS.items() if entries} == {*table}


def test_the_fault_table_names_only_existing_tests(table):
    paths = {path for paths in table.values() for path in paths}
    assert [path for path in paths if not (TESTS / path).is_dir() and not (TESTS / f"{path}.py").is_file()] == []


def test_each_row_of_the_fault_table_names_the_files_of_its_entries(table):
    def is_named(fault, entry):
        return any(entry.startswith((f"{path}/", f"{path}.py::")) for path in table.get(fault, ()))

    assert [(fault, entry) for fault, entries in FAULTS.items() for entry in entries if not is_named(fault, entry)] == []


def test_each_entry_of_the_fixed_list_is_a_test_that_ci_runs(scheduled):
    assert FIXED - scheduled == set()


def test_ci_runs_each_simulation(scheduled, monkeypatch):
    monkeypatch.syspath_prepend(TESTS / "simulation")
    tests = {f"{SIMULATION_TEST}[{name}]" for name in importlib.import_module("simulations").SIMULATIONS}
    assert (tests - scheduled, {*map(part_of, tests)}) == (set(), {GATE})


def test_each_entry_of_the_parts_stands_once_and_matches_a_test(scheduled):
    known = [*scheduled, *(str(path.relative_to(TESTS)) for path in TESTS.rglob("test_*.py"))]
    assert [entry for entry in ENTRIES if ENTRIES.count(entry) > 1 or not any(one.startswith(entry) for one in known)] == []


def test_the_gate_has_the_first_steps_of_a_user_the_unit_tests_and_the_golden_files():
    files = [
        str(path.relative_to(TESTS)) for glob in ("unit/**/test_*.py", "compat/test_golden.py") for path in TESTS.glob(glob)
    ]
    assert {*map(part_of, (*FIRST_STEPS, *selection.ENTRIES, *files))} == {GATE}


def test_the_part_option_divides_the_short_tests_of_a_folder():
    selected = [test for part in (GATE, "core", "programs") for test in collected(["model"], "--part", part)]
    assert sorted(selected) == sorted(collected(["model"], "-m", "not long"))


@pytest.mark.parametrize(("options", "outcomes"), [("-e", ["passed", "FAILED"]), ("+e", ["passed", "FAILED", "passed"])])
def test_a_failed_stage_fails_the_run_and_each_stage_has_its_time(options, outcomes):
    script = ". support/stages.sh; stage true; stage false; stage true"
    done = subprocess.run(["bash", options, "-c", script], cwd=TESTS, capture_output=True, text=True)
    assert (done.returncode, re.findall(r"^ +\d+:\d\d  (\w+)", done.stdout, re.MULTILINE)) == (1, outcomes)
