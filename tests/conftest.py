"""Set-up shared by all test levels: Hypothesis profiles, and a guard that keeps Ray out of the fast levels.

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

from redis_server import new_server, redis_binary  # noqa: F401  (fixtures for all test levels)

# Machines are shared, so a slow example is not a failure. Runs are derandomised and use no database, so results are the same in
# a fresh clone.
settings.register_profile(
    "trilogue", deadline=None, database=None, derandomize=True, suppress_health_check=[HealthCheck.too_slow]
)
settings.load_profile("trilogue")

WITHOUT_RAY = [Path(__file__).parent / floor for floor in ("unit", "model", "simulation")]
WHERE = "Ray is not allowed on this test level: move the test to tests/integration (see tests/README.md)"


def pytest_configure() -> None:
    """Restore Ctrl-C handling. A shell's background jobs, and all their children, ignore SIGINT by default."""
    signal.signal(signal.SIGINT, signal.default_int_handler)


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """With `--dist loadgroup`, run each file's tests in one process, and likewise all tests that share the `integration`
    Ray."""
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
    if not any(floor in request.path.parents for floor in WITHOUT_RAY):
        return
    monkeypatch.setattr(sys, "meta_path", [RayIsRefused(), *sys.meta_path])
    if "ray" in sys.modules:
        for name in ("init", "remote", "get", "put", "wait", "get_actor"):
            monkeypatch.setattr(sys.modules["ray"], name, refuse, raising=False)
