"""Finds the calls that a new task gets as arguments, and those that a handler holds in variables named `_`."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Iterable, Iterator
from types import CellType, CoroutineType, FrameType
from typing import Any, Final

from trilogue.client.calls.one_way import ActorCall
from trilogue.durable.replay.asyncio_internals import frames_of, values_in, variables_of

WRAPPERS_MAX: Final = 4  # A call is found within this many coroutines and lists.


def calls_in(values: Iterable[Any], searched: dict[int, object], depth: int = 0) -> Iterator[ActorCall[Any]]:
    """Yield the calls among the values, and within their coroutines and lists. `searched` collects the lists to skip."""
    for value in values:
        if (kind := type(value)) is ActorCall:
            yield value
        elif kind is CellType:
            yield from calls_in(values_in(value), searched, WRAPPERS_MAX)
        elif depth < WRAPPERS_MAX and kind is CoroutineType:
            yield from calls_in(values_in(value), searched, depth + 1)
        elif depth < WRAPPERS_MAX and kind in (list, tuple) and _is_batch(value) and id(value) not in searched:
            searched[id(value)] = value
            yield from calls_in(value, searched, depth + 1)


def _is_batch(values: list[Any] | tuple[Any, ...]) -> bool:
    return bool(values) and type(values[-1]) in (ActorCall, CoroutineType)


def has_underscore(frame: FrameType) -> bool:
    """Return whether the frame's function has a variable named `_`."""
    code = frame.f_code
    return "_" in code.co_varnames or "_" in code.co_cellvars or "_" in code.co_freevars


def ignored_sends(frames: Iterable[FrameType], tasks: Iterable[asyncio.Task[Any] | None]) -> set[int]:
    """Return the `id` of the send of each call that `_` holds in these frames, in these tasks, or in the running code."""
    places = [*frames, *(frame for task in tasks for frame in frames_of(task))]
    running: FrameType | None = sys._getframe(1)
    while running is not None:
        places.append(running)
        running = running.f_back
    values = [variables_of(frame).get("_") for frame in places if has_underscore(frame)]
    return {id(call._call.send) for call in calls_in(values, {})}
