"""Keeps users' text from controlling a terminal or forging a line through any of trilogue's loggers.

The escaping is part of creating a record, so it needs nothing from a log call, and applies to whichever handlers a program has
configured. A filter could not do this, because a logger's filters do not see the records of its child loggers. Records of other
loggers are left alone.
"""

import contextlib
import logging
from typing import Any, Final

from trilogue.actors.printable import printable_block

_ORIGINAL: Final = "_trilogue_message"


def escape_own_records() -> None:
    create = logging.getLogRecordFactory()

    def create_escaped(*args: Any, **kwargs: Any) -> logging.LogRecord:
        record = create(*args, **kwargs)
        if (record.name or "").partition(".")[0] == "trilogue":
            escape_record(record)
        return record

    logging.setLogRecordFactory(create_escaped)


def escape_record(record: logging.LogRecord) -> bool:
    """Escape the record's message and traceback, unless that has been done. Returns True, so that it can serve as a filter."""
    if not hasattr(record, _ORIGINAL):
        with contextlib.suppress(Exception):  # The handler reports a message that cannot be formatted.
            message = record.getMessage()
            # Other records keep their template and arguments, by which error trackers group them.
            if (escaped := printable_block(message)) != message:
                setattr(record, _ORIGINAL, message)
                record.msg, record.args = escaped, ()
    if record.exc_info and not record.exc_text:
        record.exc_text = printable_block(logging.Formatter().formatException(record.exc_info))
    return True


def original_message(record: logging.LogRecord) -> str:
    """Return the record's message without escapes, for a format that has its own."""
    return getattr(record, _ORIGINAL, None) or record.getMessage()
