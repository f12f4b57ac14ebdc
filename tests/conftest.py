"""Set-up shared by all test levels: Hypothesis profiles, options that select tests, and a guard against Ray.

A test in `unit` or `simulation` that imports Ray fails immediately, with a message that names the right level. This module must
not import Ray either, because that takes a second.
"""

import functools
import gc
import signal
import sys
from collections import defaultdict
from collections.abc import Generator
from pathlib import Path
from typing import Any, NoReturn

import pytest
from hypothesis import HealthCheck, settings

from guarantees import GUARANTEES
from places import ENVIRONMENTS, GATE, PARTS, part_of_level, places_of
from ray_home import quiet_home
from redis_server import new_server, redis_binary  # noqa: F401  (fixtures for all test levels)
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
SHARED_RAY = "ray"


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--guarantee", action="append", choices=GUARANTEES, help="run only the tests of this guarantee; may be repeated"
    )
    parser.addoption("--part", choices=PARTS, help="run only the tests of the gate, or of this part of the release check")
    parser.addoption("--environment", choices=ENVIRONMENTS, help="run only the tests of this run of check_versions.sh")


places_in_text = functools.cache(places_of)


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    place = config.getoption("part") or config.getoption("environment")
    if place and collection_path.match("test_*.py") and place not in places_in_text(collection_path):
        return True
    return None


def pytest_configure() -> None:
    """Restore Ctrl-C handling. A shell's background jobs, and all their children, ignore SIGINT by default."""
    signal.signal(signal.SIGINT, signal.default_int_handler)


@pytest.hookimpl(wrapper=True, optionalhook=True)
def pytest_xdist_auto_num_workers() -> Generator[None, int, int]:
    """Give `-n auto` two processes more than there are cores, because the fast tests wait for a third of their time."""
    return (yield) + 2


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Exempt the imported modules and the collected tests from garbage collection, because they live until the end."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


@pytest.fixture(scope="module", autouse=True)
def short_collections() -> None:
    """Exempt what earlier files have left alive, such as late imports. Each full collection would scan it for half a second."""
    gc.collect()
    gc.freeze()


def group_of(item: pytest.Item) -> str:
    """Each file's tests run in one process, and so do all tests that share the Ray instance of `integration`."""
    return SHARED_RAY if "users_ray" in getattr(item, "fixturenames", ()) else f"{item.path.parent.name}/{item.path.stem}"


def starts_several_nodes(item: pytest.Item) -> bool:
    """Such a test takes all of a small host's processor time, so the tests beside it would miss their heartbeats."""
    kinds = ("Machines", "AutoscaledMachines", "EmptyMachines", "SystemOnNodes")
    return any(hasattr(getattr(item, "module", None), name) for name in kinds)


def start_rank(item: pytest.Item) -> int:
    """Start the slow files first, so that no process is left with one at the end.

    The shared Ray comes after them because it keeps running, and using CPU time, until its process ends.
    """
    if group_of(item) == SHARED_RAY:
        return 1
    return 0 if item.get_closest_marker("starts_first") else 2


def arguments_of(item: pytest.Item, marker: str) -> set[str]:
    return {name for mark in item.iter_markers(marker) for name in mark.args}


def part_of(item: pytest.Item) -> str:
    mark = item.get_closest_marker("part")
    return mark.args[0] if mark else part_of_level(item.path)


def add_implied_markers(item: pytest.Item) -> None:
    """Apply each `case` that names whole parameters of the item's id, and derive `fixed`, `alone` and the group."""
    parameters = f"-{item.callspec.id}-" if hasattr(item, "callspec") else ""
    for case in [*item.iter_markers("case")]:
        if any(f"-{name}-" in parameters for name in case.args):
            marks = case.kwargs["marks"]
            for mark in marks if isinstance(marks, list) else [marks]:
                item.add_marker(mark)
    if item.get_closest_marker("fault"):
        item.add_marker(pytest.mark.fixed)
    if starts_several_nodes(item):
        item.add_marker(pytest.mark.alone)
    item.add_marker(pytest.mark.xdist_group(group_of(item)))


def covering(cases: list[pytest.Item]) -> list[pytest.Item]:
    """Return a few cases of a test that together have each value of each of its parameters."""
    values = {case: {*enumerate(case.callspec._idlist)} for case in cases}
    missing, chosen = set().union(*values.values()), []
    while missing:
        gains = {case: len(values[case] & missing) for case in cases}
        chosen.append(max(gains, key=gains.get))
        missing -= values[chosen[-1]]
    return chosen


def apply_samples(items: list[pytest.Item]) -> None:
    """Give the cases that the marker `sampled` takes out of the gate to the part that it names."""
    tests = defaultdict[str, list[pytest.Item]](list)
    for item in items:
        if item.get_closest_marker("sampled") and part_of(item) == GATE and not item.get_closest_marker("long"):
            tests[item.nodeid.partition("[")[0]].append(item)
    for cases in tests.values():
        mark = cases[0].get_closest_marker("sampled")
        for case in {*cases}.difference(covering(cases)[:: mark.kwargs.get("every", 1)]):
            case.add_marker(pytest.mark.part(*mark.args), append=False)


def check_places(item: pytest.Item) -> None:
    """Refuse a marker that no run would act on, because the test would silently drop out of CI."""
    parts, environments = {part_of(item)}, arguments_of(item, "environments")
    for names, known in ((parts, PARTS), (environments, ENVIRONMENTS)):
        if unknown := names.difference(known):
            raise pytest.UsageError(f"{item.nodeid}: {min(unknown)!r} is unknown: choose from {', '.join(known)}")
    quick = {"quick"} if item.get_closest_marker("quick") else set()
    if hidden := (parts | environments | quick) - places_in_text(item.path):
        raise pytest.UsageError(f"{item.nodeid}: write the marker for {min(hidden)!r} out in this file, or no run finds it")


def is_wanted(item: pytest.Item) -> bool:
    """Apply `--guarantee`, `--environment` and `--part`."""
    guarantees, environment, part = map(item.config.getoption, ("guarantee", "environment", "part"))
    if guarantees and arguments_of(item, "guarantee").isdisjoint(guarantees):
        return False
    if environment and environment not in arguments_of(item, "environments"):
        return False
    is_left_to_exploration = item.get_closest_marker("long") and not item.get_closest_marker("fixed")
    return not part or (part_of(item) == part and not is_left_to_exploration)


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> Generator[None]:
    """Complete and check the markers, apply the options, and order the tests for `--dist loadgroup`."""
    for item in items:
        add_implied_markers(item)
    apply_samples(items)
    for item in items:
        check_places(item)
    if unwanted := {item for item in items if not is_wanted(item)}:
        config.hook.pytest_deselected(items=[*unwanted])
        items[:] = [item for item in items if item not in unwanted]
    yield
    if config.getoption("loadgroup", False):  # xdist sets this in its workers.
        items.sort(key=start_rank)


@pytest.fixture
def bounds(request: pytest.FixtureRequest) -> Any:
    """The `Limits` with the changes of the test's markers `bounds`. The closest marker wins."""
    from trilogue.actors.protocol.limits import DEFAULT_LIMITS, tuned

    marks = reversed([*request.node.iter_markers("bounds")])
    changes = {name: value for mark in marks for name, value in mark.kwargs.items()}
    return tuned(**changes) if changes else DEFAULT_LIMITS


@pytest.fixture(scope="session", autouse=True)
def own_home(tmp_path_factory: pytest.TempPathFactory) -> Generator[None]:
    """Keep the tests out of the user's home directory, and keep Ray from contacting other hosts."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("HOME", quiet_home(tmp_path_factory.mktemp("home")))
        patch.setenv("RAY_USAGE_STATS_ENABLED", "0")
        yield


@pytest.fixture(scope="module", autouse=True)
def forgotten_clients() -> Generator[None]:
    """Tests abandon clients with posts on purpose, which must not delay and fail the end of pytest's own process."""
    yield
    if (program_end := sys.modules.get("trilogue.client.program_end")) is not None:
        for client in [*program_end._process.clients]:
            program_end.release(client)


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
