"""This process's tracer, which ``client.tracing`` sets. While tracing is off, OpenTelemetry is not imported."""

from __future__ import annotations

from contextvars import ContextVar
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from trilogue.client.calls.spans import Spans

spans: Spans | None = None
is_muted = ContextVar("is_muted", default=False)
"""True where code is only tried, so that its spans would show work that did not happen."""
