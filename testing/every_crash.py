"""Runs a test once for each point at which its workers can crash."""

import contextlib
import functools
import inspect
from collections import Counter
from collections.abc import Callable, Iterator
from typing import Any, Final, cast, overload

from trilogue.actors.protocol.errors import UsageError
from trilogue.client.connection.queries import check_count
from trilogue.testing.crashes import CrashPoint, HandlerFailed, NotSettled, may_bypass
from trilogue.testing.system import TestSystem

ORDERS_MAX: Final = 10_000


@overload
def at_every_crash_point[Test: Callable[..., Any]](test: Test, *, orders: int = 0) -> Test: ...
@overload
def at_every_crash_point[Test: Callable[..., Any]](*, orders: int = 0) -> Callable[[Test], Test]: ...
def at_every_crash_point[Test: Callable[..., Any]](
    test: Test | None = None, *, orders: int = 0
) -> Test | Callable[[Test], Test]:
    """Decorate a plain or async test that takes a `TestSystem`, so that it also runs once for each possible crash.

    The first run has no crash, and records each point at which a worker could crash. Each further run gets a new system, whose
    worker crashes at one of those points. The test's other arguments are the same in all runs. If a run fails, its exception
    gets a note that names the crash point. If a planned crash does not happen, the test fails with an `AssertionError`.

    Args:
        test: The test.
        orders: Repeat all of this for so many further orders in which concurrent steps, awaited calls and sleeps complete, at
            most 10,000. The order changes at the crash. Each order is seeded by its number, which a failure's note names. These
            runs may bypass their planned crash.
    """
    orders = check_count("orders", orders, 0, ORDERS_MAX)
    if test is None:
        return functools.partial(at_every_crash_point, orders=orders)
    if not callable(test):
        raise UsageError(f"{test!r} is not a test: write @at_every_crash_point or @at_every_crash_point(orders=5)")

    @functools.wraps(test)
    def run(*arguments: Any, **options: Any) -> None:
        exploration = _Exploration(test, arguments, options)
        for order, point in exploration.plans(orders):
            with exploration.run(order, point) as (system, call):
                call()
                system.settle()

    @functools.wraps(test)
    async def run_async(*arguments: Any, **options: Any) -> None:
        exploration = _Exploration(test, arguments, options)
        for order, point in exploration.plans(orders):
            with exploration.run(order, point) as (system, call):
                await call()
                await system.settle_async()

    return cast(Test, run_async if inspect.iscoroutinefunction(test) else run)


class _Exploration:
    def __init__(self, test: Callable[..., Any], arguments: tuple[Any, ...], options: dict[str, Any]) -> None:
        self._test = test
        self._arguments = arguments
        self._options = options
        systems = {value for value in (*arguments, *options.values()) if isinstance(value, TestSystem)}
        if len(systems) != 1:
            raise UsageError("@at_every_crash_point needs a test with one TestSystem argument, such as trilogue_system")
        self._first = systems.pop()
        self._apps = [*self._first._apps.values()]  # A fixture may already have started these apps.
        self._first_passed = 0  # How many points the first system had passed when the first run ended.
        self._sessions: set[str] = set()  # The sessions of the first run's points.
        self._latest = self._first

    def plans(self, orders: int) -> Iterator[tuple[int, CrashPoint | None]]:
        """Yield the order and the crash point of each run. Order 0 is the natural one."""
        for point in self._natural_points():
            yield 0, point
        for order in range(1, orders + 1):
            yield order, None  # Another order can take another path, which has its own points.
            for point in self._latest._plan.passed:
                yield order, point

    def _natural_points(self) -> Iterator[CrashPoint | None]:
        """Yield None for the first run, and then each crash point that the first run passed."""
        passed = self._first._plan.passed
        before = len(passed)
        yield None
        self._first_passed = len(passed)
        points = _renumbered(passed[before:])
        if not points:
            raise UsageError("the test has passed no crash point: start an app, and send it a message")
        self._sessions = {point.session for point in points}
        yield from points

    @contextlib.contextmanager
    def run(self, order: int, point: CrashPoint | None) -> Iterator[tuple[TestSystem, Callable[[], Any]]]:
        """Yield a system that crashes at `point`, and the test with that system as its argument."""
        system = self._latest = self._first._twin(self._apps, order) if order or point else self._first
        try:
            with contextlib.nullcontext() if system is self._first else system:
                system._plan.is_exploring = True
                system._plan.target = point
                arguments = [system if value is self._first else value for value in self._arguments]
                options = {name: system if value is self._first else value for name, value in self._options.items()}
                yield system, functools.partial(self._test, *arguments, **options)
        except BaseException as error:
            in_order = f" Its concurrent work completed in varied order number {order}." if order else ""
            if point is None or ((order or may_bypass(point)) and point not in system.crashes):
                error.add_note(f"This run had no injected crash.{in_order}")
            elif point in system.crashes:
                error.add_note(f"This run crashed the worker {point}.{in_order}")
            elif isinstance(error, Exception):
                error.add_note(f"This run failed before its planned crash {point}. {self._probable_cause(point, system)}")
            raise
        if not order and point is not None and point not in system.crashes and not may_bypass(point):
            raise AssertionError(f"the planned crash {point} did not happen. {self._probable_cause(point, system)}")

    def _probable_cause(self, point: CrashPoint, system: TestSystem) -> str:
        with contextlib.suppress(HandlerFailed, NotSettled, UsageError):
            self._first.settle()
        if len(self._first._plan.passed) > self._first_passed:
            return (
                "The test has used the first system again, probably through a reference or a client from a fixture. Each run "
                "gets a new system: create references and clients inside the test, from its TestSystem argument."
            )
        sessions = {one.session for one in system._plan.passed}
        if point.session not in sessions and (others := sessions - self._sessions):
            return f"This run has handled session {min(others)!r}, which the first run has not: use the same ids in every run."
        return (
            "Every run must do the same work in a new, empty system: reset shared fakes, make the calls and create the "
            "references inside the test instead of a fixture, and avoid random choices."
        )


def _renumbered(points: list[CrashPoint]) -> list[CrashPoint]:
    """Number the points as a new system will, which has not passed the points of a fixture's calls."""
    counts: Counter[CrashPoint] = Counter()
    renumbered = []
    for point in points:
        place = point._replace(nth=0)
        counts[place] += 1
        renumbered.append(point._replace(nth=counts[place]))
    return renumbered
