"""Finds the expressions that do nothing because their second half is missing: an `await`, or the arguments after `schedule(…)`.

In a handler, such an expression is a mistake once it is discarded, or when the handler returns. But a failure, a timeout or a
stop *excuses* the expressions that are open at that moment, because it may be what keeps the handler from finishing them. The
cancellation of one task excuses only those that it has made itself, or that are older than it.

In a caller's program, it is a mistake once it is discarded, or when its client closes, which then raises an error.
"""

import asyncio
import logging
import sys
import warnings
from collections.abc import Callable, Generator
from typing import Any, Final, NoReturn, Protocol
from weakref import ref

from trilogue.actors.protocol.errors import UsageError

logger = logging.getLogger(__name__)

# What is wrong with an unfinished expression. `str.format` inserts its label.
NO_ARGUMENTS: Final = "{0}(…) does nothing by itself: add the method's arguments, as in {0}(…)(…), or () if it has none"
NO_AWAIT: Final = "{} was never awaited, so it did nothing: put `await` before it"
UNAWAITED_STEP: Final = NO_AWAIT.format("the step {!r}")
UNAWAITED_CALL: Final = "a call of {} was never awaited, so it did not leave: await it, or make it one-way with `.send(…)`"


class Expression(Protocol):
    @property
    def mistake(self) -> str:
        """What is wrong if the expression stays unfinished."""

    def finish(self) -> None: ...


class ClientExpressions:
    """The unfinished expressions of one client, each as its method's label and its word. Any thread may change them."""

    def __init__(self) -> None:
        self.open: dict[int, tuple[str, str]] = {}  # By their `id`.
        self.discarded: set[tuple[str, str]] = set()

    def __bool__(self) -> bool:
        return bool(self.open or self.discarded)

    def take(self) -> UsageError | None:
        """Return one error for all of them, once."""
        found = sorted({*self.open.copy().values(), *self.discarded.copy()})
        self.open.clear()
        self.discarded.clear()
        text = ". ".join(NO_ARGUMENTS.format(".".join(one)) for one in found)
        return UsageError(f"a call was never made, because {text}") if found else None


class ClientExpression:
    """An expression in a caller's program. One that `may_stay` can be kept for later calls, so it counts only if discarded."""

    __slots__ = ("_expressions", "_is_finished", "_name")

    def __init__(self, expressions: ClientExpressions, label: str, word: str, *, may_stay: bool = False) -> None:
        self._expressions = expressions
        self._name = label, word
        self._is_finished = False
        if not may_stay:
            expressions.open[id(self)] = self._name

    @property
    def mistake(self) -> str:
        return NO_ARGUMENTS.format(".".join(self._name))

    def finish(self) -> None:
        self._is_finished = True
        self._expressions.open.pop(id(self), None)

    def __del__(self) -> None:
        if not self._is_finished:
            self._expressions.discarded.add(self._name)
            self.finish()  # The warning shows the line, and a server may not close its client for a long time.
            logger.warning("%s", self.mistake)
            warnings.warn(self.mistake, RuntimeWarning, stacklevel=2)


class _Entry(ref["OpenExpression"]):
    __slots__ = ("coroutine", "label", "task", "text", "ticks")
    coroutine: ref[Any] | None
    label: str
    task: int  # The `id` of the task that has made it, once there are several.
    text: str
    ticks: int


class Expressions:
    __slots__ = ("_born", "_cancelled", "_excused_ticks", "calls", "discarded", "open", "ticks")

    def __init__(self) -> None:
        self.open: dict[_Entry, bool] = {}
        self.discarded: list[tuple[str, BaseException | None]] = []  # Each mistake, and the error that was being handled.
        self.calls: dict[int, object] = {}  # The sends of the calls that nothing has awaited, by `id`. They must not leave.
        self.ticks = 0  # It grows with each task that begins or is cancelled.
        self._excused_ticks = 0
        self._born: dict[int, int] = {}  # When each task began, by its `id`.
        self._cancelled: dict[int, int] = {}

    def discard(self, entry: _Entry) -> None:
        """Note that an expression is gone, which can happen in any thread. If its coroutine still exists, that was closed."""
        if self.open.pop(entry, False) and (entry.coroutine is None or entry.coroutine() is None) and self._counts(entry):
            self.discarded.append((entry.text.format(entry.label), sys.exception()))

    def excuse(self) -> None:
        self.open.clear()

    def task_began(self, task: object) -> None:
        self.ticks = self._born[id(task)] = self.ticks + 1

    def task_cancelled(self, task: object) -> None:
        self.ticks = self._cancelled[id(task)] = self.ticks + 1
        self._excused_ticks = max(self._excused_ticks, self._born.get(id(task), 0))

    def _counts(self, entry: _Entry) -> bool:
        return entry.ticks >= self._excused_ticks and entry.ticks >= self._cancelled.get(entry.task, 0)

    def release(self) -> None:
        """Drop the errors and the cycles, because the handler has ended."""
        self.open, self.discarded = {}, []

    def check(self) -> None:
        if self.discarded:
            raise UsageError(self.discarded[0][0])
        for entry in filter(self._counts, [*self.open]):
            raise UsageError(entry.text.format(entry.label))


class OpenExpression:
    """An expression of a handler. Only the object that the handler has got may refer to it. `text` describes the mistake."""

    __slots__ = ("__weakref__", "_expressions", "entry")

    def __init__(self, expressions: Expressions, text: str, label: str) -> None:
        self._expressions = expressions
        self.entry = entry = _Entry(self, expressions.discard)
        entry.text, entry.label, entry.coroutine = text, label, None
        entry.ticks, entry.task = expressions.ticks, expressions.ticks and _running_task()
        expressions.open[entry] = True

    @property
    def mistake(self) -> str:
        return self.entry.text.format(self.entry.label)

    def finish(self) -> None:
        self._expressions.open.pop(self.entry, None)

    def begin(self) -> None:
        """Finish an operation that is about to run, for good. Raises `UsageError` if an earlier expression was discarded."""
        expressions = self._expressions
        if self.entry in expressions.open:
            del expressions.open[self.entry]
        del self.entry  # Its callback is no longer needed.
        if expressions.discarded:
            expressions.check()

    def awaits[R](self, operation: R) -> R:
        """Return the coroutine that has this expression as an argument, and will `begin` it. Closing that is no mistake."""
        self.entry.coroutine = ref(operation)
        return operation


def _running_task() -> int:
    try:
        return id(asyncio.current_task())
    except RuntimeError:  # A step's thread has no event loop.
        return 0


class Scheduler[**P, R]:
    """What `schedule` returns: a function that takes the method's arguments, and schedules the call."""

    def __init__(self, expression: Expression, schedule: Callable[P, R]) -> None:
        self._expression = expression
        self._schedule = schedule

    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> R:
        self._expression.finish()
        return self._schedule(*args, **kwargs)

    def wrapped(self, wrap: Callable[[Callable[[], R]], Any]) -> Scheduler[P, Any]:
        """Return a function for the same expression that schedules the call through `wrap`."""
        return Scheduler(self._expression, lambda *args, **kwargs: wrap(lambda: self._schedule(*args, **kwargs)))

    def __await__(self) -> Generator[Any, None, NoReturn]:
        self._expression.finish()
        raise UnfinishedExpression(self._expression.mistake)


class UnfinishedExpression(UsageError, TypeError):
    """An unfinished expression was awaited. Python raises `TypeError` for any object that cannot be awaited."""
