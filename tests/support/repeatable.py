"""A pytest plugin that removes the chance from tests that draw random values. The Makefile loads it with `-p repeatable`."""

import random

import pytest
from hypothesis import settings
from hypothesis.internal.conjecture import providers

SEEDED_LEVELS = ("tests/model/", "tests/simulation/", "tests/fuzz/")


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    """Make the examples of a property depend only on its own code, or on `--hypothesis-seed` in the profile `explore`.

    Hypothesis also draws the constants of the project's imported modules, which takes it seconds to parse. Its examples would
    then change with each edit of unrelated code. It has no setting for this.
    """
    patch = pytest.MonkeyPatch()
    patch.setattr(providers, "is_local_module_file", lambda _path: False)
    patch.setattr(providers, "constants_from_imports", lambda _modules: providers.Constants())
    config.add_cleanup(patch.undo)
    settings.register_profile("explore", settings.get_profile("full"), derandomize=False)


def pytest_runtest_setup(item: pytest.Item) -> None:
    """Seed the global generator, from which the product draws its pauses. Real systems also draw their ports from it."""
    if item.nodeid.startswith(SEEDED_LEVELS):
        random.seed(item.name)
