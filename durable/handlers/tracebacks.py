"""Formats the tracebacks of handlers without the stack frames of the code that calls them."""

import asyncio
import traceback
from types import FrameType, TracebackType
from typing import Any, Final

from trilogue.actors.protocol.errors import Forbidden, UsageError
from trilogue.durable.replay.asyncio_internals import frames_of
from trilogue.durable.replay.recorded_errors import entries_of, revealed
from trilogue.values.exceptions import PART_BYTES_MAX, text_of

STEP_PART_CHARACTERS_MAX: Final = 1_000
STEP_TRACEBACK_CHARACTERS_MAX: Final = 4_000
_WRAPPERS: Final = (
    "trilogue.durable.handlers.method_runner",
    "trilogue.durable.handlers.scheduled_calls",
)
_WORKER: Final = (
    "trilogue.client.commit_io.",
    "trilogue.cluster.steps.ray_steps",
    "trilogue.commits.",
    "trilogue.durable.handlers.",
    "trilogue.durable.replay.",
    "trilogue.durable.retries",
    "trilogue.durable.states",
    "trilogue.durable.workers.",
)


def traceback_of(error: BaseException) -> str:
    """Format the error with its traceback, starting at the handler's stack frame, and without the frames that run a step."""
    error = revealed(error)
    frames = error.__traceback__.tb_next if error.__traceback__ is not None else None
    while frames is not None and _module_of(frames.tb_frame).startswith(_WRAPPERS):
        frames = frames.tb_next
    text = _formatted(error, frames)
    is_outside_handler = frames is None or _module_of(frames.tb_frame).startswith(("msgpack", *_WORKER))
    if is_outside_handler and not isinstance(error, UsageError | Forbidden | TimeoutError):
        text = f"the state cannot be kept or loaded: {text}"
    return text.strip().encode(errors="replace").decode()


def traceback_of_step(error: BaseException) -> str:
    """Format the end of a step's traceback, starting at the step's function. A huge message keeps its beginning."""
    frames = (error := revealed(error)).__traceback__
    while frames is not None and _module_of(frames.tb_frame).startswith(_WORKER):
        frames = frames.tb_next
    text = _formatted(error, frames, STEP_PART_CHARACTERS_MAX)
    return text.strip()[-STEP_TRACEBACK_CHARACTERS_MAX:].encode(errors="replace").decode()


def _formatted(error: BaseException, frames: TracebackType | None, part_characters_max: int | None = None) -> str:
    shown = _without_inner_frames(frames)
    try:
        parts = traceback.format_exception(type(error), error, shown)
    except Exception:  # Formatting reads attributes of the error, and its `__getattr__` may raise anything.
        parts = [*traceback.format_tb(shown), f"{type(error).__name__}: {text_of(error, PART_BYTES_MAX)}"]
    return "".join(part if (kept := part[:part_characters_max]) == part else f"{kept}…\n" for part in parts)


def _without_inner_frames(frames: TracebackType | None) -> TracebackType | None:
    entries, frames = [*entries_of(frames)], None
    own = [at for at, one in enumerate(entries) if not _module_of(one.tb_frame).startswith(_WORKER)]
    inner = {*range(own[0], own[-1])}.difference(own) if own else set()
    for at, one in reversed([*enumerate(entries)]):
        if at not in inner:
            frames = TracebackType(frames, one.tb_frame, one.tb_lasti, one.tb_lineno)
    return frames


def stack_of(task: asyncio.Task[Any], hidden: tuple[str, ...] = _WORKER) -> str:
    """Format the stack of a suspended task, without the modules whose names begin with one of `hidden`."""
    frames = [(frame, frame.f_lineno) for frame in frames_of(task) if not _module_of(frame).startswith(hidden)]
    return "".join(traceback.StackSummary.extract(frames).format())


def _module_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__", ""))
