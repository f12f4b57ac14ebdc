"""`constraints.txt` pins the development environment within the declared ranges. `make constraints` updates it."""

import tomllib
from importlib.metadata import distributions
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

pytestmark = pytest.mark.quick

ROOT = Path(__file__).parents[2]
LINES = [line for line in (ROOT / "constraints.txt").read_text().splitlines() if not line.startswith("#")]


def applicable(texts):
    requirements = map(Requirement, texts)
    return [one for one in requirements if one.marker is None or one.marker.evaluate()]


PINS = {canonicalize_name(one.name): str(one.specifier).removeprefix("==") for one in applicable(LINES)}


def test_each_declared_dependency_is_pinned_within_its_range():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    extras = project["optional-dependencies"]
    declared = applicable([*project["dependencies"], *extras["dev"], *extras["http"], *extras["data"], *extras["agents"]])
    pins = [(one, PINS.get(canonicalize_name(one.name))) for one in declared if one.name != "trilogue"]
    assert len(pins) > 40
    assert [(str(one), pin) for one, pin in pins if pin is None or pin not in one.specifier] == []


def test_the_extra_for_langgraph_is_the_part_of_agents_that_pins_no_openai():
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    assert extras["langgraph"] == [one for one in extras["agents"] if not one.startswith("openai")]


def test_the_installed_packages_have_the_pinned_versions():
    installed = {canonicalize_name(one.name): one.version for one in distributions()}
    assert {name: installed.get(name) for name in PINS} == PINS
