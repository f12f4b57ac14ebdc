"""Records and rebuilds a step's exception, so that a handler sees the same error in every attempt.

A replay has only the record of a failure. So in every attempt, the handler gets a *stand-in*: an error that is built from that
record, and whose traceback begins in the handler. Whatever the handler derives from it is then the same each time. The stand-in
carries its *original*, or the notes of a replay, for logs and operators, where neither `vars` nor `traceback` sees them.

A traceback's frames often refer back to its exception, as through a task, a future or a timeout. Only a garbage collection
would free such a cycle, and collections follow the number of new objects, not their size. So `release_frames` frees their local
variables at once.
"""

import asyncio
import gc
import logging
import sys
from collections.abc import Iterator
from dataclasses import FrozenInstanceError
from functools import cache
from itertools import chain, dropwhile, repeat
from types import FrameType, TracebackType
from typing import Any, Final

from trilogue.commits.calls.outcomes import error_of_failure, failure_behind, failure_in
from trilogue.values import exceptions
from trilogue.values.exceptions import lineage_of, look_alike, packed_details, packed_fields, packed_objects, text_of

_RECORD_FIELDS: Final = 5
REVEALED_DEPTH_MAX: Final = 64  # The further causes of an error are shown as the handler sees them.


def describe(error: BaseException) -> list[Any]:
    """Return ``[class and its bases, text, args, {attribute: value}, sub-exceptions]``, omitting unstorable values.

    If the error is the `CallFailed` of a call that the step has made, that call's outcome is appended.
    """
    text = text_of(error, exceptions.PART_BYTES_MAX, type(error).__name__)
    if isinstance(error, BaseExceptionGroup):
        text = text_of(error.message, exceptions.PART_BYTES_MAX)  # `restore` adds the number of sub-exceptions again.
    fields = exceptions.fields_of(error)
    failure = failure_behind(error)
    if failure is not None:
        fields.pop("_failure", None)
    packed = packed_fields(fields) | packed_objects(fields) | (packed_details(error, fields) if failure is None else {})
    record = [lineage_of(error), text, exceptions.packed_args(error), packed, [*map(describe, exceptions.members_of(error))]]
    return record if failure is None else [*record, failure.to_outcome()]


def restore(record: list[Any]) -> Exception:
    names, text, args, fields, members = record[:_RECORD_FIELDS]
    if len(record) > _RECORD_FIELDS and (failure := failure_in(record[_RECORD_FIELDS])) is not None:
        exceptions.restore_fields(error := error_of_failure(failure, is_replayed=True), fields)
        return error
    return exceptions.rebuilt(names, text, args, fields, [*map(restore, members)], is_replayed=True)


def lineage_in(record: list[Any]) -> list[str]:
    """Return the names of a recorded exception's class and its bases, unless it is another call's failure."""
    names: list[str] = record[0]
    return names if len(record) == _RECORD_FIELDS else []


def thawed(error: Exception) -> Exception | None:
    """Return a copy of a frozen exception that can pass a `contextmanager`, which assigns its traceback. Otherwise None."""
    frozen: BaseException = error
    if isinstance(error, FrozenInstanceError) and error.__context__ is not None and "__traceback__" in str(error):
        frozen = error.__context__  # It has already met a `contextmanager`.
    try:
        frozen.__traceback__ = frozen.__traceback__
    except Exception:
        return restore(describe(frozen)).with_traceback(frozen.__traceback__)
    return None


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
        for member, its_original in zip(_members(error), chain(exceptions.members_of(original), repeat(None)), strict=False):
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
    return type(vars(error)) is _Attributes


def original_of(error: BaseException) -> BaseException | None:
    """Return what this error stands for, if anything. That is a stand-in too if a step has passed on an inner step's error."""
    return getattr(vars(error), "__original__", None)


def with_originals(error: BaseException | None) -> Iterator[BaseException]:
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
    notes = ((*vars(one).get("__notes__", ()), *getattr(vars(one), "__notes__", ())) for one in layers)
    copy.__notes__ = [note for some in notes for note in some]
    frames = None
    for layer in layers:
        entries = [*entries_of(layer.__traceback__)]
        for entry in reversed(entries if layer is error else [*dropwhile(_runs_step, entries)] or entries):
            frames = TracebackType(frames, entry.tb_frame, entry.tb_lasti, entry.tb_lineno)
    return copy.with_traceback(frames)


def _runs_step(entry: TracebackType) -> bool:
    return str(entry.tb_frame.f_globals.get("__name__")).startswith("trilogue.")


def entries_of(frames: TracebackType | None) -> Iterator[TracebackType]:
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


async def sees_finished_frames() -> bool:
    """Return whether the collector tracks a frame only once it has finished, as in CPython. `release_frames` needs that."""

    def own_frame() -> Iterator[FrameType]:
        yield sys._getframe()

    generator = own_frame()
    frame = next(generator)
    was_tracked = gc.is_tracked(frame) or gc.is_tracked(sys._getframe())
    next(generator, None)
    return gc.is_tracked(frame) and not was_tracked


def release_frames(*objects: object) -> None:
    """Clear the finished frames of the exceptions among `objects`, and of their causes. The tracebacks can still be printed."""
    seen: set[int] = set()
    for error in errors_behind(*objects):
        for entry in entries_of(error.__traceback__):
            _clear(entry.tb_frame, seen)


def _clear(frame: FrameType | None, seen: set[int]) -> None:
    # `traceback.clear_frames` would also close a suspended coroutine.
    while frame is not None and gc.is_tracked(frame) and id(frame) not in seen:
        seen.add(id(frame))
        frame.clear()
        frame = frame.f_back
