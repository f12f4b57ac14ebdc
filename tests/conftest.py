"""Set-up shared by all test levels: Hypothesis profiles, `--guarantee`, and a guard that keeps Ray out of the fast levels.

A test in `unit` or `simulation` that imports Ray fails immediately, with a message that names the right level. This module must
not import Ray either, because that takes a second.
"""

from __future__ import annotations

import signal
import sys
from pathlib import Path
from typing import Any, NoReturn

import pytest
from hypothesis import HealthCheck, settings

from guarantees import GUARANTEES
from redis_server import new_server, redis_binary  # noqa: F401  (fixtures for all test levels)

# Machines are shared, so a slow example is not a failure. Runs are derandomised and use no database, so results are the same in
# a fresh clone.
settings.register_profile(
    "trilogue", deadline=None, database=None, derandomize=True, suppress_health_check=[HealthCheck.too_slow]
)
settings.load_profile("trilogue")

WITHOUT_RAY = [Path(__file__).parent / level for level in ("unit", "model", "simulation")]
WHERE = "Ray is not allowed on this test level: move the test to tests/integration (see tests/README.md)"


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--guarantee", action="append", choices=GUARANTEES, help="run only the tests of this guarantee; may be repeated"
    )


def pytest_configure() -> None:
    """Restore Ctrl-C handling. A shell's background jobs, and all their children, ignore SIGINT by default."""
    signal.signal(signal.SIGINT, signal.default_int_handler)


def guarantees_of(item: pytest.Item) -> set[str]:
    return {name for mark in item.iter_markers("guarantee") for name in mark.args}


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Apply `--guarantee`, and group the tests for `--dist loadgroup`.

    Each file's tests run in one process, and so do all tests that share the Ray instance of `integration`.
    """
    if wanted := set(config.getoption("guarantee") or ()):
        config.hook.pytest_deselected(items=[item for item in items if not wanted & guarantees_of(item)])
        items[:] = [item for item in items if wanted & guarantees_of(item)]
    for item in items:
        shares_ray = "users_ray" in getattr(item, "fixturenames", ())
        item.add_marker(pytest.mark.xdist_group("ray" if shares_ray else item.path.stem))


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
