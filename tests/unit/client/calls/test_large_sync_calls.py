"""Large arguments and results through a `SyncClient`, in schedules and in traces."""

from dataclasses import dataclass

import pytest
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from trilogue.client import disable_tracing, enable_tracing
from trilogue.cluster import App, read_only

pytestmark = pytest.mark.real_clock

app = App("mirrors")
DATA = bytes(range(256)) * 9_000


@app.actor
@dataclass
class Mirror:
    seen_bytes: int = 0

    def echo(self, data: bytes) -> bytes:
        self.seen_bytes += len(data)
        return data

    @read_only
    def peek(self, data: bytes = b"") -> tuple[int, bytes]:
        return self.seen_bytes, data


@pytest.mark.parametrize("size", [1_500_000, len(DATA)])
def test_a_schedule_keeps_its_large_arguments(system, size):
    system.start(app)
    mirror = system.client.actor(Mirror, "a")
    mirror.echo.schedule(every=86_400)(DATA[:size])
    for days in (1, 2):
        system.advance(86_401)
        assert mirror.peek() == (days * size, b"")
    assert [one.arguments for one in mirror.echo.schedules()] == [{"data": DATA[:size]}]


def test_a_large_call_has_the_spans_of_a_small_one(system):
    provider, exporter = TracerProvider(), InMemorySpanExporter()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    system.start(app)
    mirror = system.client.actor(Mirror, "a")
    enable_tracing(provider)
    try:
        assert mirror.echo(DATA) == DATA
        assert mirror.peek(DATA) == (len(DATA), DATA)
    finally:
        disable_tracing()
    spans = exporter.get_finished_spans()
    names = {span.context.span_id: span.name for span in spans}
    assert {span.name: span.parent and names[span.parent.span_id] for span in spans} == {
        "call Mirror.echo": None,
        "process Mirror.echo": "call Mirror.echo",
        "query Mirror.peek": None,
        "process Mirror.peek": "query Mirror.peek",
    }
    assert all(span.status.is_ok for span in spans)
