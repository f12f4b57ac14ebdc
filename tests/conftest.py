"""Set-up shared by all test levels: Hypothesis profiles, options that select tests, and a guard against Ray.

A test in `unit` or `simulation` that imports Ray fails immediately, with a message that names the right level. This module must
not import Ray either, because that takes a second.
"""

from __future__ import annotations

import gc
import signal
import sys
from collections.abc import Generator
from pathlib import Path
from typing import Any, NoReturn

import pytest
from hypothesis import HealthCheck, settings

from fixed_list import is_fixed
from guarantees import GUARANTEES
from parts import PARTS, may_have_tests, part_of
from ray_home import quiet_home
from redis_server import new_server, redis_binary  # noqa: F401  (fixtures for all test levels)
from selection import is_selected
from sizes import CI_EXAMPLES, FULL_EXAMPLES

# Machines are shared, so a slow example is not a failure. Runs are derandomised and use no database, so results are the same in
# a fresh clone.
settings.register_profile(
    "full", max_examples=FULL_EXAMPLES, deadline=None, database=None, derandomize=True,
    suppress_health_check=[HealthCheck.too_slow],
)  # fmt: skip
settings.register_profile("trilogue", settings.get_profile("full"), max_examples=CI_EXAMPLES)
settings.load_profile("trilogue")

TESTS = Path(__file__).parent
WITHOUT_RAY = [TESTS / level for level in ("unit", "model", "simulation")]
WHERE = "Ray is not allowed on this test level: move the test to tests/integration (see tests/README.md)"

SLOWEST_GROUPS = [
    "compat/test_golden", "e2e/test_tutorial", "fault/test_kills", "e2e/test_cli", "e2e/test_readme", "e2e/test_guarded_system",
    "fault/test_gateway_under_kills", "e2e/test_page", "e2e/test_console", "e2e/test_gateway", "fault/test_batch_job",
    "integration/test_folding", "compat/test_golden_division", "integration/test_backups", "integration/test_agents",
    "fault/test_one_copy_under_kills", "fault/test_long_campaigns", "ray",
]  # fmt: skip
"""With `--dist loadgroup`, these start first, so that no process is left with a slow group at the end.

The shared Ray is late in the list because it keeps running, and using CPU time, until its process ends.
"""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--guarantee", action="append", choices=GUARANTEES, help="run only the tests of this guarantee; may be repeated"
    )
    parser.addoption("--part", choices=[*PARTS], help="run only the tests of the gate, or of this part of the release check")


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    part = config.getoption("part")
    if part and collection_path.match("test_*.py") and not may_have_tests(part, str(collection_path.relative_to(TESTS))):
        return True
    return None


def pytest_configure() -> None:
    """Restore Ctrl-C handling. A shell's background jobs, and all their children, ignore SIGINT by default."""
    signal.signal(signal.SIGINT, signal.default_int_handler)


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Exempt the imported modules and the collected tests from garbage collection, because they live until the end."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


def group_of(item: pytest.Item) -> str:
    """Each file's tests run in one process, and so do all tests that share the Ray instance of `integration`."""
    return "ray" if "users_ray" in getattr(item, "fixturenames", ()) else f"{item.path.parent.name}/{item.path.stem}"


def starts_several_nodes(item: pytest.Item) -> bool:
    """Such a test takes all of a small host's processor time, so the tests beside it would miss their heartbeats."""
    kinds = ("Machines", "AutoscaledMachines", "EmptyMachines", "SystemOnNodes")
    return any(hasattr(getattr(item, "module", None), name) for name in kinds)


def guarantees_of(item: pytest.Item) -> set[str]:
    return {name for mark in item.iter_markers("guarantee") for name in mark.args}


def is_wanted(item: pytest.Item) -> bool:
    """Apply `--guarantee` and `--part`."""
    guarantees, part = item.config.getoption("guarantee"), item.config.getoption("part")
    if guarantees and guarantees_of(item).isdisjoint(guarantees):
        return False
    return not part or (part_of(item.nodeid) == part and (is_fixed(item.nodeid) or not item.get_closest_marker("long")))


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> Generator[None, None, None]:
    """Mark the `quick`, `fixed` and `alone` tests, apply the options, and group and order the tests for `--dist loadgroup`."""
    if unwanted := {item for item in items if not is_wanted(item)}:
        config.hook.pytest_deselected(items=[*unwanted])
        items[:] = [item for item in items if item not in unwanted]
    for item in items:
        item.add_marker(pytest.mark.xdist_group(group_of(item)))
        if is_selected(item.nodeid) and not item.get_closest_marker("long"):
            item.add_marker(pytest.mark.quick)
        if is_fixed(item.nodeid):
            item.add_marker(pytest.mark.fixed)
        if starts_several_nodes(item):
            item.add_marker(pytest.mark.alone)
    yield
    if config.getoption("loadgroup", False):  # xdist sets this in its workers.
        ranks = {group: rank for rank, group in enumerate(SLOWEST_GROUPS)}
        items.sort(key=lambda item: ranks.get(group_of(item), len(ranks)))


@pytest.fixture(scope="session", autouse=True)
def own_home(tmp_path_factory: pytest.TempPathFactory) -> Generator[None, None, None]:
    """Keep the tests out of the user's home directory, and keep Ray from contacting other hosts."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("HOME", quiet_home(tmp_path_factory.mktemp("home")))
        patch.setenv("RAY_USAGE_STATS_ENABLED", "0")
        yield


class RayIsRefused:
    """An import hook that takes precedence over all other finders and refuses to import Ray."""

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> None:
        if name.partition(".")[0] == "ray":
            raise ImportError(WHERE)


def refuse(*_: Any, **__: Any) -> NoReturn:
    raise AssertionError(WHERE)


@pytest.fixture(autouse=True)
def ray_stays_out(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make `import ray` fail on the fast levels. If another test has already imported Ray, make starting it fail."""
    if not any(level in request.path.parents for level in WITHOUT_RAY):
        return
    monkeypatch.setattr(sys, "meta_path", [RayIsRefused(), *sys.meta_path])
    if "ray" in sys.modules:
        for name in ("init", "remote", "get", "put", "wait", "get_actor"):
            monkeypatch.setattr(sys.modules["ray"], name, refuse, raising=False)
