"""Keeps from a handler what only one attempt knows about an error, and shows it to logs and operators.

A replay has only the record of a failure. So in every attempt, the handler gets a *stand-in*: an error that is built from that
record, and whose traceback begins in the handler. Whatever the handler derives from it is then the same each time. The
stand-in carries its *original*, or the notes of a replay, where neither `vars` nor `traceback` sees them.
"""

import asyncio
import logging
from collections.abc import Iterator
from functools import cache
from itertools import chain, dropwhile, repeat
from types import TracebackType
from typing import Any, Final

from trilogue.values.exceptions import look_alike, members_of

REVEALED_DEPTH_MAX: Final = 64  # The further causes of an error are shown as the handler sees them.


class _Attributes(dict[str, Any]):
    """The `__dict__` of a stand-in. Built-in exceptions have no other place, and take no weak references."""

    __slots__ = ("__notes__", "__original__")  # Slots with such names are not stored.
    __notes__: list[str]
    __original__: BaseException | None

    def __reduce__(self) -> tuple[Any, ...]:
        return dict, ({**self},)


def stand_in[E: BaseException](error: E, original: BaseException | None = None, note: str = "") -> E:
    """Make a stand-in of the error, unless it is one, and return it. A group's members stand for those of the original."""
    hidden = vars(error)
    if not isinstance(hidden, _Attributes):
        _reveal_in_logs()
        hidden = _Attributes(hidden)
        hidden.__original__, hidden.__notes__ = original, []
        BaseException.__setattr__(error, "__dict__", hidden)
        BaseException.__setattr__(error, "__suppress_context__", True)  # Python's context depends on how a task was woken.
        for member, its_original in zip(_members(error), chain(members_of(original), repeat(None)), strict=False):
            stand_in(member, its_original)
    if note:
        hidden.__notes__.append(note)
    return error


def conceal(error: BaseException) -> None:
    """Let a request's error leave for the handler. A cancellation becomes a stand-in, because a `TimeoutError` shows it."""
    if isinstance(error, asyncio.CancelledError):
        original = asyncio.CancelledError(*error.args).with_traceback(error.__traceback__)
        original.__cause__, original.__context__ = error.__cause__, error.__context__
        original.__suppress_context__ = error.__suppress_context__
        original.__dict__, error.__dict__, error.__cause__ = error.__dict__, {}, None
        stand_in(error, original)
    if is_stand_in(error):
        error.with_traceback(None)


def is_stand_in(error: BaseException) -> bool:
    """Return whether `stand_in` has got this error."""
    return type(vars(error)) is _Attributes


def original_of(error: BaseException) -> BaseException | None:
    """Return what this error stands for, if anything. That is a stand-in too if a step has passed on an inner step's error."""
    return getattr(vars(error), "__original__", None)


def with_originals(error: BaseException | None) -> Iterator[BaseException]:
    """Yield the error, its original, and so on."""
    while error is not None:
        yield error
        error = original_of(error)


def errors_behind(*objects: object) -> Iterator[BaseException]:
    """Yield the exceptions among `objects`, their causes, their members and their originals, each once."""
    waiting: list[object] = [*objects]
    seen: set[int] = set()
    while waiting:
        if isinstance(error := waiting.pop(), BaseException) and id(error) not in seen:
            seen.add(id(error))
            waiting += error.__cause__, error.__context__, original_of(error), *_members(error)
            yield error


def revealed(error: BaseException) -> BaseException:
    """Return the error as it is to be printed: a copy in which each stand-in looks like its original."""
    return _revealed(error, {}, 0) if any(map(is_stand_in, errors_behind(error))) else error


def _revealed(error: Any, copies: dict[int, BaseException], depth: int) -> Any:
    if error is None or id(error) in copies or depth > REVEALED_DEPTH_MAX:
        return copies.get(id(error), error)
    layers = [*with_originals(error)][::-1]
    original = layers[0]
    copy = copies[id(error)] = look_alike(original, [_revealed(one, copies, depth + 1) for one in _members(original)])
    cause = next((one.__cause__ for one in layers if one.__cause__ is not None), None)
    context = next((one.__context__ for one in layers if one.__context__ is not None), None)
    copy.__cause__, copy.__context__ = _revealed(cause, copies, depth + 1), _revealed(context, copies, depth + 1)
    copy.__suppress_context__ = original.__suppress_context__ and not is_stand_in(original)
    copy.__notes__ = [
        note for one in layers for note in (*vars(one).get("__notes__", ()), *getattr(vars(one), "__notes__", ()))
    ]
    frames = None
    for layer in layers:
        entries = [*entries_of(layer.__traceback__)]
        for entry in reversed(entries if layer is error else [*dropwhile(_runs_step, entries)] or entries):
            frames = TracebackType(frames, entry.tb_frame, entry.tb_lasti, entry.tb_lineno)
    return copy.with_traceback(frames)


def _runs_step(entry: TracebackType) -> bool:
    return str(entry.tb_frame.f_globals.get("__name__")).startswith("trilogue.")


def entries_of(frames: TracebackType | None) -> Iterator[TracebackType]:
    """Yield the entries of a traceback, outermost first."""
    while frames is not None:
        yield frames
        frames = frames.tb_next


def _members(error: BaseException) -> tuple[BaseException, ...]:
    return error.exceptions if isinstance(error, BaseExceptionGroup) else ()


@cache
def _reveal_in_logs() -> None:
    """Let each log record of the process get the revealed error, as from a handler's `logger.exception`."""
    create = logging.getLogRecordFactory()

    def create_revealed(*args: Any, **kwargs: Any) -> logging.LogRecord:
        record = create(*args, **kwargs)
        match record.exc_info:
            case (_, BaseException() as error, _) if (shown := revealed(error)) is not error:
                record.exc_info = type(shown), shown, shown.__traceback__
        return record

    logging.setLogRecordFactory(create_revealed)
