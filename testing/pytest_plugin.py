"""The pytest plugin. Pytest loads it in every run, so the rest of trilogue is imported only when a test uses the fixture."""

import sys
from collections.abc import Iterator, Sequence
from importlib.machinery import ModuleSpec, PathFinder
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from trilogue.testing.system import TestSystem

IN_MEMORY = "trilogue_in_memory"


class _PlainImports:
    """Finds trilogue's modules before pytest does, which spends seconds on rewriting the whole package of a plugin."""

    def find_spec(self, name: str, path: Sequence[str] | None, target: object = None) -> ModuleSpec | None:
        return PathFinder.find_spec(name, path) if name.startswith("trilogue.") else None


sys.meta_path.insert(0, _PlainImports())


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.getgroup("trilogue").addoption(
        "--trilogue",
        choices=("memory", "real"),
        default="memory",
        help="the system behind the trilogue_system fixture: in memory (default), or a real one on Ray",
    )


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", f"{IN_MEMORY}: skip this test with --trilogue=real, where the stores keep the real time")


@pytest.fixture
def trilogue_system(request: pytest.FixtureRequest) -> Iterator[TestSystem]:
    """A new, empty `trilogue.testing.TestSystem`. Start apps with its `start` method."""
    from trilogue.testing.system import TestSystem

    real = request.config.getoption("trilogue") == "real"
    if real and request.node.get_closest_marker(IN_MEMORY):
        pytest.skip("this test needs the in-memory system: the stores of a real system keep the real time")
    with TestSystem(real=real) as system:
        yield system
