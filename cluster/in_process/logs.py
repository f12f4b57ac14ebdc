"""Keeps the events of actors that run in this process in the event log, and out of the program's own logging."""

import contextlib
import logging
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from trilogue.actors.runtime.event_log import Event, EventLog
from trilogue.actors.runtime.private_files import create_folder
from trilogue.cluster.in_process.actor_thread import has_exited

NAME: Final = "in-process"
LOGGERS: Final = ("trilogue.actors", "trilogue.cluster.control", "trilogue.cluster.in_process")


class _QuietLog(EventLog):
    """Writes nothing to stderr, which belongs to the program."""

    def __init__(self, directory: Path, system: str) -> None:
        super().__init__(directory, NAME)
        self._system = system

    def _fields_of(self, record: logging.LogRecord) -> Event:
        """Name the actor by its thread. The process's common fields would mix up the partitions."""
        return {"system": self._system, "actor": (record.threadName or NAME).removeprefix("trilogue-")}

    def emit(self, record: logging.LogRecord) -> None:
        if record.levelno >= logging.ERROR or not has_exited():  # A dead process would not report its lost connections.
            super().emit(record)

    def _copy_to_stderr(self, event: Event) -> None:
        pass


@contextlib.contextmanager
def embedded_logs(data: str, system: str) -> Iterator[None]:
    """Write the actors' events to DATA/logs during the block."""
    directory = Path(data, "logs")
    with contextlib.suppress(OSError):
        create_folder(directory, parents=False)
    log, loggers = _QuietLog(directory, system), [*map(logging.getLogger, LOGGERS)]
    for logger in loggers:
        logger.addHandler(log)
        logger.propagate = False
        logger.setLevel(logging.INFO)
    try:
        yield
    finally:
        for logger in loggers:
            logger.removeHandler(log)
            if not any(isinstance(other, EventLog) for other in logger.handlers):
                logger.propagate = True
                logger.setLevel(logging.NOTSET)
        log.close()
