"""Frees the local variables that an exception keeps alive.

A traceback's frames often refer back to its exception, as through a task, a future or a timeout. Only a garbage collection
would free such a cycle, and collections follow the number of new objects, not their size.
"""

import gc
import sys
from collections.abc import Iterator
from types import FrameType

from trilogue.durable.replay.originals import entries_of, errors_behind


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
