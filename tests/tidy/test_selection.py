"""The markers name known places, and the targets together run every level, every part and every environment."""

import os
import re
import subprocess
from pathlib import Path

import pytest
import yaml

from places import ENVIRONMENTS, GATE, PART_OF_LEVEL, PARTS, places_of

TESTS = Path(__file__).parents[1]
IS_QUICK = "(quick and not long)"


@pytest.mark.quick
def test_the_markers_name_each_part_and_environment_and_no_others():
    files = [*TESTS.rglob("test_*.py")]
    assert {file.relative_to(TESTS).parts[0] for file in files} == {*PART_OF_LEVEL}
    assert {place for file in files for place in places_of(file)} == {*PARTS, *ENVIRONMENTS, "quick"}


def test_the_script_for_versions_runs_the_tests_of_each_environment():
    script = (TESTS / "support/check_versions.sh").read_text()
    named = re.findall(r"^ +([a-z-]+)\) check_(?:dependencies|tables)", script, re.MULTILINE)
    assert sorted(named) == sorted(ENVIRONMENTS)


def files_that_start_nodes():
    starts_nodes = re.compile(r"^from local_system\S* import .*\b(Machines|SystemOnNodes)\b", re.MULTILINE)
    return [path.relative_to(TESTS) for path in TESTS.rglob("test_*.py") if starts_nodes.search(path.read_text())]


def test_the_stages_of_the_gate_together_run_every_level():
    levels = {f"tests/{path.relative_to(TESTS).parts[0]}" for path in TESTS.rglob("test_*.py")}
    first, *others = re.findall(r"^stage make (.+)$", (TESTS.parent / ".ci" / "run").read_text(), re.MULTILINE)
    assert first == "test BESIDE=gate-setup"
    assert {"fetch_servers", "mkdocs", "check_javascript"} <= {*re.findall(r"\w+", "".join(commands_of(*first.split())))}
    quick, rest = commands_of("test"), commands_of(*others)
    assert {*re.findall(r"tests/\w+(?![\w/.])", "".join(line for line in quick if f'-m "{IS_QUICK}"' in line))} == levels

    def levels_of(condition):
        marked = f'--part gate -m "not {IS_QUICK}{condition}" tests'
        return {*re.findall(r"tests/\w+", "".join(line for line in rest if marked in line))}

    assert levels_of("") | levels_of(" and not alone") == levels
    assert levels_of(" and alone") == {f"tests/{path.parts[0]}" for path in files_that_start_nodes()}
    assert not any("fetch_servers" in line for line in quick)


def test_the_release_check_runs_each_part_whole_and_all_environments_of_versions():
    commands = "".join(commands_of("release-check"))
    options = {part: before for before, part in re.findall(r"pytest (.*) --part (\w+) tests$", commands, re.MULTILINE)}
    assert options.keys() == {*PARTS} - {GATE}
    fixed = [TESTS / file for file in files_that_start_nodes() if re.search(r"mark\.(fixed|fault)", (TESTS / file).read_text())]
    with_nodes = {part for file in fixed for part in places_of(file) if part in options}
    assert [part for part in with_nodes if " -n " in options[part]] == []
    environments = re.search(r"set -- (.*)", (TESTS / "support/check_versions.sh").read_text())[1].split()
    assert sorted(" ".join(re.findall(r"check_versions.sh (.*)", commands)).split()) == sorted(environments)


def test_the_nightly_workflow_and_the_guide_for_contributors_have_each_part():
    parts = re.search(r"^ALL_PARTS := (.*)", (TESTS.parent / "Makefile").read_text(), re.MULTILINE)[1].split()
    workflow = yaml.safe_load((TESTS.parent / ".github/workflows/nightly.yml").read_text())
    assert workflow["jobs"]["release-check"]["strategy"]["matrix"]["part"] == parts
    assert re.findall(r"^\| `(\w+)` \|", (TESTS.parent / "CONTRIBUTING.md").read_text(), re.MULTILINE) == parts


def commands_of(*targets):
    """Return the commands that the targets would run in a fresh clone."""
    command = ["make", "--dry-run", "--always-make", *targets]
    return subprocess.check_output(command, cwd=TESTS.parent, text=True, env={"PATH": os.environ["PATH"]}).splitlines(True)
