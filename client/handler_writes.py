"""Keeps a handler from writing through a client outside of its steps. Each attempt would repeat such a write."""

from contextvars import ContextVar
from typing import Final, Protocol


class RunningHandler(Protocol):
    def check_write(self, what: str) -> None:
        """Raise `UsageError` unless the running code may make this write through a client."""


running_handler: Final = ContextVar[RunningHandler | None]("running_handler", default=None)


def check_write(what: str) -> None:
    """Raise `UsageError` in a handler's own code, outside of its steps."""
    if (handler := running_handler.get()) is not None:
        handler.check_write(what)
