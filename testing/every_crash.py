"""Runs a test once for each point at which its workers can crash."""

from __future__ import annotations

import contextlib
import functools
import inspect
from collections.abc import Callable, Iterator
from typing import Any, TypeVar, cast

from trilogue.actors.protocol.errors import UsageError
from trilogue.testing.crashes import CrashPoint
from trilogue.testing.system import TestSystem

Test = TypeVar("Test", bound=Callable[..., Any])


def at_every_crash_point(test: Test) -> Test:
    """Decorate a plain or async test that takes a `TestSystem`, so that it also runs once for each possible crash.

    The first run has no crash, and records each point at which a worker could crash. Each further run gets a new system, whose
    worker crashes at one of those points. The test's other arguments are the same in all runs. If a run fails, its exception
    gets a note that names the crash point.
    """

    @functools.wraps(test)
    def run(*arguments: Any, **options: Any) -> None:
        exploration = _Exploration(test, arguments, options)
        for point in exploration.points():
            with exploration.run(point) as (system, call):
                call()
                system.settle()

    @functools.wraps(test)
    async def run_async(*arguments: Any, **options: Any) -> None:
        exploration = _Exploration(test, arguments, options)
        for point in exploration.points():
            with exploration.run(point) as (system, call):
                await call()
                await system.settle_async()

    return cast(Test, run_async if inspect.iscoroutinefunction(test) else run)


class _Exploration:
    """The runs of one test."""

    def __init__(self, test: Callable[..., Any], arguments: tuple[Any, ...], options: dict[str, Any]) -> None:
        self._test = test
        self._arguments = arguments
        self._options = options
        systems = {value for value in (*arguments, *options.values()) if isinstance(value, TestSystem)}
        if len(systems) != 1:
            raise UsageError("@at_every_crash_point needs a test with one TestSystem argument, such as trilogue_system")
        self._first = systems.pop()
        self._apps = [*self._first._apps.values()]  # A fixture may already have started these apps.

    def points(self) -> Iterator[CrashPoint | None]:
        """Yield None for the first run, and then each crash point that the first run passed."""
        yield None
        if not (passed := [*self._first._plan.passed]):
            raise UsageError("the test has passed no crash point: start an app, and send it a message")
        yield from passed

    @contextlib.contextmanager
    def run(self, point: CrashPoint | None) -> Iterator[tuple[TestSystem, Callable[[], Any]]]:
        """Yield a system that crashes at `point`, and the test with that system as its argument."""
        try:
            with contextlib.nullcontext(self._first) if point is None else self._first._twin(self._apps) as system:
                system._plan.is_exploring, system._plan.target = True, point
                arguments = [system if value is self._first else value for value in self._arguments]
                options = {name: system if value is self._first else value for name, value in self._options.items()}
                yield system, functools.partial(self._test, *arguments, **options)
        except BaseException as error:
            error.add_note(f"This run crashed the worker {point}." if point else "This run had no injected crash.")
            raise
