"""Reports `schedule(…)` and `options(…)` expressions that lack their second pair of parentheses, and so do nothing."""

from __future__ import annotations

import logging
import warnings
from collections.abc import Callable, Generator
from typing import Any, Generic, NoReturn, ParamSpec, TypeVar

from trilogue.actors.protocol.errors import UsageError

logger = logging.getLogger(__name__)
P = ParamSpec("P")
R = TypeVar("R")


class Expression:
    """The first half of an expression such as ``ref.remind.schedule(after=60)(text)``."""

    __slots__ = ("_label", "_word", "is_finished")

    def __init__(self, label: str, word: str) -> None:
        self._label = label
        self._word = word
        self.is_finished = False

    @property
    def mistake(self) -> str:
        """What is wrong if the expression stays unfinished."""
        written = f"{self._label}.{self._word}(…)"
        return f"{written} does nothing by itself: add the method's arguments, as in {written}(…), or () if it has none"


class Unawaited(Expression):
    """A handler's use of a verb such as `start`, until that is awaited."""

    __slots__ = ()

    @property
    def mistake(self) -> str:
        """What is wrong if nothing awaits it."""
        return f"{self._word}(…) of {self._label} was never awaited, so it did nothing: put `await` before it"


class ClientExpression(Expression):
    """An expression in a caller's program. Like a coroutine that was never awaited, it warns when it is discarded."""

    __slots__ = ()

    def __del__(self) -> None:
        if not self.is_finished:
            logger.warning("%s", self.mistake)
            warnings.warn(self.mistake, RuntimeWarning, stacklevel=2)


class Scheduler(Generic[P, R]):
    """What `schedule` returns: a function that takes the method's arguments, and schedules the call."""

    def __init__(self, expression: Expression, schedule: Callable[P, R]) -> None:
        self._expression = expression
        self._schedule = schedule

    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Schedule the call."""
        self._expression.is_finished = True
        return self._schedule(*args, **kwargs)

    def wrapped(self, wrap: Callable[[Callable[[], R]], Any]) -> Scheduler[P, Any]:
        """Return a function for the same expression that schedules the call through `wrap`."""
        return Scheduler(self._expression, lambda *args, **kwargs: wrap(lambda: self._schedule(*args, **kwargs)))

    def __await__(self) -> Generator[Any, None, NoReturn]:
        self._expression.is_finished = True
        raise UnfinishedExpression(self._expression.mistake)


class UnfinishedExpression(UsageError, TypeError):
    """An unfinished expression was awaited. Python raises `TypeError` for any object that cannot be awaited."""
