"""The test programs that run on a release's code import only that release's modules, and also load on the current code."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

import releases

IMPORT_AND_LIST_FILES = """
import importlib, sys
for program in sys.argv[1:]:
    importlib.import_module(program)
modules = [vars(module) for name, module in sys.modules.items() if name.startswith("trilogue.")]
print(*(module["__file__"] for module in modules if "__file__" in module), sep="\\n")
"""


def source_files_loaded(programs, *code):
    """Import the programs in a new process, with `code` first in its PYTHONPATH. Return the trilogue files that it loaded."""
    path = os.pathsep.join(map(str, (*code, Path(__file__).parent, Path(releases.__file__).parent)))
    command = [sys.executable, "-c", IMPORT_AND_LIST_FILES, *programs]
    done = subprocess.run(command, env={**os.environ, "PYTHONPATH": path}, capture_output=True, text=True, timeout=600)
    assert done.returncode == 0, done.stderr
    return [Path(line) for line in done.stdout.splitlines()]


@pytest.mark.parametrize("release", releases.PROGRAMS)
def test_programs_for_an_earlier_release_import_no_module_of_the_current_code(release, tmp_path):
    loaded = source_files_loaded(releases.PROGRAMS[release], releases.install(release, tmp_path))
    assert loaded
    assert [path for path in loaded if not path.is_relative_to(tmp_path)] == []


@pytest.mark.long
def test_programs_for_an_earlier_release_can_also_be_imported_with_the_current_code():
    assert source_files_loaded({program for programs in releases.PROGRAMS.values() for program in programs})
