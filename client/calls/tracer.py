"""This process's tracer, and its switch. While tracing is off, OpenTelemetry is not imported."""

import os
from typing import TYPE_CHECKING, Any, Final

from trilogue.actors.protocol.errors import UsageError
from trilogue.client.extras import install_advice

if TYPE_CHECKING:
    from trilogue.client.calls.spans import Spans

spans: Spans | None = None
VARIABLE: Final = "TRILOGUE_TRACING"


def enable_tracing(tracer_provider: Any = None) -> None:
    """Trace this process's sends, calls, handlers and steps with OpenTelemetry, by default with the global provider.

    Each message then carries its trace in the header `traceparent`. Workers in other processes need `TRILOGUE_TRACING=1`, or
    must call this function themselves. Raises `UsageError` if the extra `tracing` is not installed.
    """
    global spans
    try:
        from trilogue.client.calls.spans import Spans
    except ModuleNotFoundError as error:
        raise UsageError(f"tracing needs OpenTelemetry ({error}): {install_advice('tracing')}") from None
    spans = Spans(tracer_provider)


def disable_tracing() -> None:
    """Stop tracing in this process."""
    global spans
    spans = None


def apply_environment() -> None:
    """Enable tracing if the environment asks for it. Raises `UsageError`."""
    value = os.environ.get(VARIABLE, "")
    if value not in ("", "0", "1"):
        raise UsageError(f"{VARIABLE}={value!r}: set it to 1 or 0")
    if value == "1" and spans is None:
        enable_tracing()
