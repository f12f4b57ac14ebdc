"""The JavaScript client's unit tests, which use a fake clock and a fake gateway."""

import json
from pathlib import Path

import pytest

from manual import block_with
from node_tests import run_node_tests
from trilogue.actors.release import RELEASE

HERE = Path(__file__).parent
ROOT = HERE.parents[3]


@pytest.mark.sampled("web", every=6)
@pytest.mark.parametrize("file", sorted(HERE.glob("*.test.mjs")), ids=lambda file: file.name)
def test_the_client_passes_its_unit_tests(file: Path) -> None:
    run_node_tests(file)


def test_the_npm_package_has_the_version_of_the_release() -> None:
    assert json.loads((ROOT / "gateway/javascript/package.json").read_text())["version"] == RELEASE


def test_the_manual_shows_the_tested_sqlite_storage() -> None:
    shown = block_with("export function sqliteStorage(", language="js")
    assert shown == (ROOT / "tests/support/javascript/sqlite_storage.mjs").read_text()
