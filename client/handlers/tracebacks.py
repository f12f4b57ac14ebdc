"""Formats the tracebacks of handlers without the stack frames of the code that calls them."""

from __future__ import annotations

import traceback
from types import FrameType
from typing import Any, Final

from trilogue.actors.protocol.errors import Forbidden, UsageError

_WRAPPERS: Final = (
    "trilogue.client.handlers.method_runner",
    "trilogue.client.handlers.scheduled_calls",
)
_WORKER: Final = ("trilogue.client.handlers.", "trilogue.client.workers.", "trilogue.client.durable.")


def traceback_of(error: BaseException) -> str:
    """Format the error with its traceback, starting at the handler's stack frame."""
    frames = error.__traceback__.tb_next if error.__traceback__ is not None else None
    while frames is not None and _module_of(frames.tb_frame).startswith(_WRAPPERS):
        frames = frames.tb_next
    text = "".join(traceback.format_exception(type(error), error, frames))
    is_outside_handler = frames is None or _module_of(frames.tb_frame).startswith(("msgpack", *_WORKER))
    if is_outside_handler and not isinstance(error, UsageError | Forbidden | TimeoutError):
        text = f"the state cannot be kept or loaded: {text}"
    return text.strip().encode(errors="replace").decode()


def stack_of(coroutine: Any) -> str:
    """Format the stack of a suspended coroutine."""
    frames = []
    while (frame := getattr(coroutine, "cr_frame", None)) is not None:
        if not _module_of(frame).startswith(_WORKER):
            frames.append((frame, frame.f_lineno))
        coroutine = coroutine.cr_await
    return "".join(traceback.StackSummary.extract(frames).format())


def _module_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__", ""))
