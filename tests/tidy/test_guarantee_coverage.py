"""The gate tests each guarantee of docs/reference/guarantees.md on two levels.

The markers are read from the source, because collecting all tests would import every dependency.
"""

import ast
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

from guarantees import GUARANTEES
from places import GATE, part_of_level

ROOT = Path(__file__).parents[2]
TESTS = ROOT / "tests"
NOT_IN_CI = {"long", "skip", "xfail"}


class MarkedTest(NamedTuple):
    name: str
    guarantees: list[str]
    runs_in_ci: bool
    part: str | None = None
    has_quick_case: bool = False


def marked_tests(scope: ast.Module | ast.ClassDef, inherited: tuple[ast.expr, ...] = ()) -> Iterator[MarkedTest]:
    """Yield the tests of a module or class, with their own markers and those of the enclosing scopes."""
    for node in scope.body:
        if isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) == "pytestmark":
            inherited += tuple(getattr(node.value, "elts", [node.value]))
    for node in scope.body:
        if isinstance(node, ast.ClassDef) and node.name.startswith("Test"):
            yield from marked_tests(node, (*inherited, *node.decorator_list))
        elif isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and node.name.startswith("test"):
            marks = [
                (ast.unparse(getattr(mark, "func", mark)).removeprefix("pytest.mark."), getattr(mark, "args", []))
                for mark in (*inherited, *node.decorator_list)
            ]
            guarantees = [ast.literal_eval(argument) for name, args in marks if name == "guarantee" for argument in args]
            parts = [ast.literal_eval(args[0]) for name, args in marks if name == "part"]
            is_quick = any("mark.quick" in ast.unparse(mark) for mark in (*inherited, *node.decorator_list))
            runs_in_ci = NOT_IN_CI.isdisjoint(name for name, _ in marks)
            yield MarkedTest(node.name, guarantees, runs_in_ci, parts[-1] if parts else None, is_quick)


@pytest.fixture(scope="module")
def marked() -> list[tuple[Path, MarkedTest]]:
    """The tests of every file that uses the marker, each with its path below `tests/`."""
    texts = {path.relative_to(TESTS): path.read_text() for path in TESTS.rglob("test_*.py")}
    return [(path, test) for path, text in texts.items() if "mark.guarantee" in text for test in marked_tests(ast.parse(text))]


def test_the_guarantees_are_numbered_without_gaps() -> None:
    assert len(GUARANTEES) >= 17
    assert [*GUARANTEES] == [f"G{number}" for number in range(1, len(GUARANTEES) + 1)]


def test_markers_name_only_documented_guarantees(marked: list[tuple[Path, MarkedTest]]) -> None:
    assert [f"{path}::{test.name}: {name}" for path, test in marked for name in test.guarantees if name not in GUARANTEES] == []


def test_ci_tests_each_guarantee_on_at_least_two_test_levels(marked: list[tuple[Path, MarkedTest]]) -> None:
    in_ci = [
        (path.parts[0], test.guarantees)
        for path, test in marked
        if test.runs_in_ci and (test.part or part_of_level(TESTS / path)) == GATE
    ]
    levels = {name: {level for level, names in in_ci if name in names} for name in GUARANTEES}
    assert {name: found for name, found in levels.items() if len(found) < 2} == {}


def test_make_test_checks_each_guarantee(marked: list[tuple[Path, MarkedTest]]) -> None:
    selected = [test for _, test in marked if test.runs_in_ci and test.has_quick_case]
    assert {name for test in selected for name in test.guarantees} == {*GUARANTEES}


@pytest.mark.parametrize(
    ("before", "runs_in_ci"),
    [
        ("", True),
        ("@pytest.mark.parametrize('k', [1, pytest.param(2, marks=pytest.mark.long)])", True),
        ("@pytest.mark.long", False),
        ("@pytest.mark.skip(reason='')", False),
        ("pytestmark = pytest.mark.long", False),
        ("pytestmark = [pytest.mark.timeout(1), pytest.mark.long]", False),
    ],
)
def test_long_and_skipped_tests_do_not_count_as_covering_a_guarantee(before: str, runs_in_ci: bool) -> None:
    module = ast.parse(f"{before}\n@pytest.mark.guarantee('G1', 'G5')\ndef test_it(): ...")
    assert [*marked_tests(module)] == [MarkedTest("test_it", ["G1", "G5"], runs_in_ci)]


def test_the_guarantee_option_selects_the_tests_with_that_marker(marked: list[tuple[Path, MarkedTest]]) -> None:
    file = Path("integration/test_copies.py")
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", "--guarantee", "G1", TESTS / file]
    listed = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=600).stdout
    assert re.findall(r"::(\w+)", listed) == [test.name for path, test in marked if path == file and "G1" in test.guarantees]
    assert "deselected" in listed
