"""The selection of `make test` names existing tests, and CI's other target runs the other short tests and the fixed list."""

from __future__ import annotations

import os
import re
import subprocess
from pathlib import Path

import pytest

from selection import ENTRIES

TESTS = Path(__file__).parents[1]


@pytest.mark.parametrize("entry", ENTRIES)
def test_each_entry_of_the_selection_names_an_existing_test(entry):
    path, _, name = entry.partition("::")
    files = (TESTS / path).rglob("test_*.py") if path.endswith("/") else [TESTS / path]
    definition = rf"^(async def|def|class) {name.partition('[')[0] or 'test_'}"
    assert any(re.search(definition, file.read_text(), re.MULTILINE) for file in files)


def test_the_two_targets_of_ci_together_run_every_level_and_the_fixed_list():
    levels = {f"tests/{path.relative_to(TESTS).parts[0]}" for path in TESTS.rglob("test_*.py")}
    assert re.findall(r"^make (\w+)$", (TESTS.parent / ".ci" / "run").read_text(), re.MULTILINE) == ["test", "moretests"]
    quick, rest = (commands_of(target) for target in ("test", "moretests"))
    assert {*re.findall(r"tests/\w+(?![\w/.])", "".join(line for line in quick if "-m quick" in line))} == levels

    def levels_of(condition):
        marked = f'-m "not quick and (not long or gate){condition}" tests'
        return {*re.findall(r"tests/\w+", "".join(line for line in rest if marked in line))}

    assert levels_of("") | levels_of(" and not alone") == levels
    starts_nodes = re.compile(r"^from local_system\S* import .*\b(Machines|SystemOnNodes)\b", re.MULTILINE)
    files = [path.relative_to(TESTS) for path in TESTS.rglob("test_*.py") if starts_nodes.search(path.read_text())]
    assert levels_of(" and alone") == {f"tests/{path.parts[0]}" for path in files}
    assert not any("fetch_servers" in line for line in quick)


def commands_of(target):
    """Return the commands that the target would run in a fresh clone."""
    command = ["make", "--dry-run", "--always-make", target]
    return subprocess.check_output(command, cwd=TESTS.parent, text=True, env={"PATH": os.environ["PATH"]}).splitlines(True)
