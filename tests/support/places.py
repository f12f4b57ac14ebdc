"""Where tests run. Each test says so with markers, which tests/README.md describes, and this module finds its file.

Importing all test files takes a quarter of a minute in each process, and a fresh environment lacks the packages that most of
them need. So a run imports only the files whose text has its marker. As a program, this prints those files:

    places.py quick [FOLDER...]
    places.py ENVIRONMENT
"""

import re
import sys
from pathlib import Path

TESTS = Path(__file__).absolute().parents[1]
GATE = "gate"
PARTS = (GATE, "core", "programs", "web", "clusters")
"""The arguments of the marker `part`: the gate, and the parts of the release check that run in `.venv`."""
ENVIRONMENTS = ("lowest", "lowest-extras", "lowest-tables", "newest")
"""The arguments of the marker `environments`: the runs of check_versions.sh."""
PART_OF_LEVEL = {
    "tidy": GATE,
    "unit": GATE,
    "fuzz": GATE,
    "model": "core",
    "simulation": "core",
    "compat": "programs",
    "e2e": "programs",
    "integration": "core",
    "fault": "core",
}
"""The part of a test that names none. The levels that start no system come first."""

_PART_OF_FILE = re.compile(rf'^pytestmark = \[?\s*pytest\.mark\.part\("({"|".join(PARTS)})"\)', re.MULTILINE)


def part_of_level(file: Path) -> str:
    return PART_OF_LEVEL[file.relative_to(TESTS).parts[0]]


def part_of_file(file: Path, text: str) -> str:
    """Return the part with which the file's `pytestmark` begins, or else that of its level."""
    named = _PART_OF_FILE.search(text)
    return named[1] if named else part_of_level(file)


def places_of(file: Path) -> set[str]:
    """Return the parts and the environments in which some test of this file may run, and `quick` if it has that marker."""
    text = file.read_text()
    arguments = "".join(re.findall(r"\.mark\.(?:part|sampled|environments)\(([^)]*)\)", text))
    places = {part_of_file(file, text), *re.findall(r'"([^"]+)"', arguments)}
    return places | {"quick"} if ".mark.quick" in text else places


def files_of(place: str, folders: list[Path]) -> list[Path]:
    """Return the test files in these folders that a run of this place must import."""
    return [file for folder in folders for file in sorted(folder.rglob("test_*.py")) if place in places_of(file)]


if __name__ == "__main__":
    place, *names = sys.argv[1:]
    folders = [Path(name).absolute() for name in names] or [TESTS / level for level in PART_OF_LEVEL]
    print(*(file.relative_to(TESTS.parent) for file in files_of(place, folders)))
