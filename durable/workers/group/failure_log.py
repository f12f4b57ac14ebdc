"""Bounds the rate at which workers log failures, which any caller can provoke.

Failures are of one kind if they are raised at the same line, so a flood of one failure does not hide another. Each event loop
has its own bound and clock.
"""

from __future__ import annotations

import asyncio
import logging
from typing import Final
from weakref import WeakKeyDictionary

from trilogue.actors.runtime.log_repeats import LogRepeats

_LOGGERS: Final = ("trilogue.client.handlers.worker", "trilogue.client.handlers.method_runner")
_FRAME: Final = '  File "'
_PLACE_CHARACTERS_MAX: Final = 500
_repeats: Final = WeakKeyDictionary[asyncio.AbstractEventLoop, LogRepeats]()


def bound_failure_logs() -> None:
    """Apply the bound to the loggers that report failed events and failed read-only calls."""
    for name in _LOGGERS:
        logging.getLogger(name).addFilter(_is_admitted)


def _is_admitted(record: logging.LogRecord) -> bool:
    try:
        loop = asyncio.get_running_loop()
    except RuntimeError:
        return True
    message = record.getMessage()
    _, has_frame, rest = message.rpartition(_FRAME)
    place = rest.partition("\n")[0][:_PLACE_CHARACTERS_MAX] if has_frame else ""
    suffix = _repeats.setdefault(loop, LogRepeats()).suffix_of((record.pathname, record.lineno, place), loop.time())
    if suffix:
        record.msg, record.args = message + suffix, ()
    return suffix is not None
