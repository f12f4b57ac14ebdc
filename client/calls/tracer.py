"""This process's tracer, which ``client.tracing`` sets. While tracing is off, OpenTelemetry is not imported."""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from trilogue.client.calls.spans import Spans

spans: Spans | None = None
