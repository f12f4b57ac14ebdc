"""Bounds the rate at which workers log failures, which any caller can provoke.

Failures are of one kind if they are raised at the same line, so a flood of one failure does not hide another. Each event loop
has its own bound and clock. Beyond the bound, a failed call is still named in one short line, up to a second bound.
"""

import asyncio
import logging
from typing import Final
from weakref import WeakKeyDictionary

from trilogue.actors.runtime.log_repeats import HANDLER_LOGS, LogRepeats

HOW_TO_RESUME: Final = "`trilogue calls --status failed` lists it, and shows the command that resumes it"
_LOGGERS: Final = (f"{HANDLER_LOGS}.worker", f"{HANDLER_LOGS}.method_runner")
_FRAME: Final = '  File "'
_PLACE_CHARACTERS_MAX: Final = 500
_repeats: Final = WeakKeyDictionary[asyncio.AbstractEventLoop, LogRepeats]()
_brief_repeats: Final = WeakKeyDictionary[asyncio.AbstractEventLoop, LogRepeats]()
BRIEF_LINES_PER_MINUTE_MAX: Final = 1_000
_BRIEF: Final = "trilogue_brief"


def or_briefly(text: str) -> dict[str, str]:
    """Return the `extra` of a record that is replaced by this text if its kind is beyond the bound."""
    return {_BRIEF: text}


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
    if suffix is None and (brief := getattr(record, _BRIEF, None)) is not None:
        suffix = _brief_repeats.setdefault(loop, LogRepeats(BRIEF_LINES_PER_MINUTE_MAX)).suffix_of(None, loop.time())
        record.msg, record.args = brief + (suffix or ""), ()
    elif suffix:
        record.msg, record.args = message + suffix, ()
    return suffix is not None
