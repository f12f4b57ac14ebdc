"""Each test has one place, the gate keeps what it must, and each fault in ARCHITECTURE.md is injected before a release."""

import importlib
import json
import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

import pytest

from places import GATE, part_of_file, part_of_level

TESTS = Path(__file__).parents[1]
OF_THE_ROW_ABOVE = "the same"
SIMULATION_FILE = "simulation/test_table.py"
SIMULATION_TEST = f"{SIMULATION_FILE}::test_each_simulation_of_the_table_passes_a_fixed_seed"
FIRST_STEPS = (
    "e2e/test_tutorial.py::test_each_step_of_the_tutorial_gives_the_output_that_it_shows",
    "e2e/test_readme.py::test_the_http_example_stores_a_message_and_follows_it",
    "fault/test_gateway_under_kills.py::test_conformance_tests_pass_unless_they_are_listed_as_refused",
)


class Collected(NamedTuple):
    id: str
    markers: dict[str, list]
    """The arguments of the test's markers, by name and the closest first."""
    named_cases: list[str]
    """The arguments of the `case` markers on the test's function."""

    @property
    def part(self) -> str:
        return self.markers.get("part", [part_of_level(TESTS / self.id.partition("::")[0])])[0]

    @property
    def runs_in_ci(self) -> bool:
        return self.markers.keys().isdisjoint({"skip", "xfail"}) and ("long" not in self.markers or "fixed" in self.markers)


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


def collection(root: Path, *arguments) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", *arguments]
    return subprocess.run(command, cwd=root, capture_output=True, text=True, timeout=600)


def ids_in(done: subprocess.CompletedProcess[str]) -> list[str]:
    assert done.returncode == 0, done.stdout + done.stderr
    return [line.removeprefix("tests/") for line in done.stdout.splitlines() if "::" in line]


@pytest.fixture(scope="module")
def texts() -> dict[Path, str]:
    return {file: file.read_text() for file in sorted(TESTS.rglob("test_*.py"))}


@pytest.fixture(scope="module")
def tests(texts, tmp_path_factory) -> list[Collected]:
    """The tests of the files that mark single tests or cases. Only a collection shows the cases of a parametrised test."""
    marks_single_tests = re.compile(r"^ *@pytest\.mark\.(case|part|quick)\b|\.mark\.(fault|fixed)\b", re.MULTILINE)
    files = {TESTS / SIMULATION_FILE, *(file for file, text in texts.items() if marks_single_tests.search(text))}
    listing = tmp_path_factory.mktemp("markers") / "listing.json"
    ids_in(collection(TESTS.parent, "-p", "marker_listing", f"--list-markers={listing}", *sorted(files)))
    return [Collected(**test) for test in json.loads(listing.read_text())]


@pytest.fixture(scope="module")
def faults(tests) -> list[tuple[str, Collected]]:
    return [(fault, test) for test in tests for fault in test.markers.get("fault", ())]


def test_the_markers_name_each_row_of_the_fault_table_and_no_other_fault(table, faults):
    assert {fault for fault, _ in faults} == {*table}


def test_the_fault_table_names_only_existing_tests(table):
    paths = {path for paths in table.values() for path in paths}
    assert [path for path in paths if not (TESTS / path).is_dir() and not (TESTS / f"{path}.py").is_file()] == []


def test_each_row_of_the_fault_table_names_the_files_of_its_tests(table, faults):
    def is_named(fault, test):
        return any(test.id.startswith((f"{path}/", f"{path}.py::")) for path in table.get(fault, ()))

    assert [(fault, test.id) for fault, test in faults if not is_named(fault, test)] == []


def test_ci_runs_each_test_that_injects_a_fault_or_is_fixed(tests):
    assert [test.id for test in tests if test.markers.keys() & {"fault", "fixed"} and not test.runs_in_ci] == []


def test_each_case_that_a_test_marks_exists(tests):
    cases = [(*test.id.removesuffix("]").partition("[")[::2], test.named_cases) for test in tests]
    named = {(function, name) for function, _, names in cases for name in names}
    found = {(function, name) for function, case, names in cases for name in names if f"-{name}-" in f"-{case}-"}
    assert named - found == set()


def test_the_gate_has_each_simulation_and_the_first_steps_of_a_user(tests, monkeypatch):
    monkeypatch.syspath_prepend(TESTS / "simulation")
    simulations = {f"{SIMULATION_TEST}[{name}]" for name in importlib.import_module("simulations").SIMULATIONS}
    assert {*simulations, *FIRST_STEPS} - {test.id for test in tests if test.runs_in_ci and test.part == GATE} == set()


def test_the_gate_has_the_quick_tests_the_unit_tests_and_the_golden_files(texts, tests):
    quick = [file for file, text in texts.items() if re.search(r"(?<!@)pytest\.mark\.quick", text.partition("\n@")[0])]
    files = [*quick, *TESTS.glob("unit/**/test_*.py"), TESTS / "compat/test_golden.py"]
    assert [file for file in files if part_of_file(file, texts[file]) != GATE] == []
    assert [test.id for test in tests if "quick" in test.markers and test.part != GATE] == []


@pytest.mark.part("core")
def test_the_part_option_divides_the_short_tests_of_a_folder():
    def ids(*options):
        return ids_in(collection(TESTS.parent, *options, "tests/model"))

    assert sorted(test for part in (GATE, "core", "programs") for test in ids("--part", part)) == sorted(ids("-m", "not long"))


@pytest.fixture
def collect_text(tmp_path):
    """Collect one file of unit tests under this project's configuration. `m` stands for `pytest.mark`."""
    for name in ("pyproject.toml", "tests/conftest.py", "tests/support/places.py"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        shutil.copy(TESTS.parent / name, tmp_path / name)

    def collect(text, *options):
        (tmp_path / "tests/unit").mkdir(exist_ok=True)
        (tmp_path / "tests/unit/test_it.py").write_text("import pytest\n" + re.sub(r"\bm\.", "pytest.mark.", text))
        return collection(tmp_path, "-o", f"pythonpath=tests/support {TESTS / 'support'}", *options)

    return collect


def test_a_function_overrides_a_case_which_overrides_the_file(collect_text):
    text = """
pytestmark = [m.part("core"), m.case("1", marks=m.part("web"))]
@m.parametrize("a", [1, 11])
def test_by_case(a): ...
@m.part("core")
@m.parametrize("a", [1])
def test_by_function(a): ...
"""
    assert ids_in(collect_text(text, "--part", "web")) == ["unit/test_it.py::test_by_case[1]"]


def test_the_gate_has_a_sample_of_a_sampled_test_and_its_part_has_the_rest(collect_text):
    text = """
@m.sampled("web", every=2)
@m.parametrize("a", [1, 2, 3])
def test_every(a): ...
@m.sampled("web")
@m.parametrize("b", [1, 2])
@m.parametrize("a", ["x", "y", "z", pytest.param("full", marks=m.long)])
def test_it(a, b): ...
"""
    found = [re.findall(r"\[(.*?)\]", "".join(ids_in(collect_text(text, "--part", part)))) for part in (GATE, "web")]
    assert found == [["1", "3", "x-1", "y-2", "z-1"], ["2", "x-2", "y-1", "z-2"]]


@pytest.mark.parametrize(
    ("marker", "error"),
    [
        ('m.part("cor")', "'cor' is unknown"),
        ('m.environments("oldest")', "'oldest' is unknown"),
        ('m.part("WEB".lower())', "write the marker for 'web' out"),
    ],
)
def test_a_marker_that_no_run_would_find_fails_the_default_part(collect_text, marker, error):
    done = collect_text(f"pytestmark = {marker}\ndef test_it(): ...", "--part", GATE)
    assert done.returncode == pytest.ExitCode.USAGE_ERROR
    assert error in done.stderr


@pytest.mark.parametrize(("options", "outcomes"), [("-e", ["passed", "FAILED"]), ("+e", ["passed", "FAILED", "passed"])])
def test_a_failed_stage_fails_the_run_and_each_stage_has_its_time(options, outcomes):
    script = ". support/stages.sh; stage true; stage false; stage true"
    done = subprocess.run(["bash", options, "-c", script], cwd=TESTS, capture_output=True, text=True)
    assert (done.returncode, re.findall(r"^ +\d+:\d\d  (\w+)", done.stdout, re.MULTILINE)) == (1, outcomes)
