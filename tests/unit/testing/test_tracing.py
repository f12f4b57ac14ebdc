"""OpenTelemetry traces, as the SDK's in-memory exporter receives them."""

import asyncio
from dataclasses import dataclass

import pytest
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from trilogue.client import disable_tracing, enable_tracing
from trilogue.cluster import App, Context

app = App("traced")


@app.on("order-*")
async def order(event, ctx):
    await ctx.once("charge", int)
    ctx.send("receipts", b"paid", headers={"kind": "receipt"})
    ctx.actor(Counter, "a").add()


@app.actor
@dataclass
class Counter:
    count: int = 0

    def add(self, ctx: Context) -> int:
        self.count += 1
        return self.count


@pytest.fixture
def traced(system):
    provider, exporter = TracerProvider(), InMemorySpanExporter()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    enable_tracing(provider)
    system.start(app)
    yield provider.get_tracer("test"), exporter
    disable_tracing()


def paths(exporter):
    """Return the names from the root to each span."""
    spans = {span.context.span_id: span for span in exporter.get_finished_spans()}

    def path(span):
        return f"{path(spans[span.parent.span_id])} > {span.name}" if span.parent else span.name

    return {path(span) for span in spans.values()}


@pytest.mark.parametrize("is_async", [False, True])
def test_one_trace_covers_a_send_and_everything_that_its_handler_does(system, traced, is_async):
    tracer, exporter = traced

    async def send():
        async with system.async_client() as client:
            await client.send("order-1", b"x")

    with tracer.start_as_current_span("request"):
        asyncio.run(send()) if is_async else system.client.send("order-1", b"x")
    system.settle()
    handler = "request > send > process order-*"
    assert paths(exporter) >= {f"{handler} > step", f"{handler} > send > process Counter/*"}
    [trace_id] = {span.context.trace_id for span in exporter.get_finished_spans()}
    [receipt] = system.client.history("receipts")
    assert (receipt.headers["kind"], receipt.headers["traceparent"].split("-")[1]) == ("receipt", f"{trace_id:032x}")


def test_a_call_repeated_with_the_same_key_has_a_processing_span_only_in_the_trace_of_the_first_call(system, traced):
    tracer, exporter = traced
    for name in ("first", "second"):
        with tracer.start_as_current_span(name):
            assert system.client.actor(Counter, "b").add.options(key="k")() == 1
    assert paths(exporter) == {"first", "first > call", "first > call > process Counter/*", "second", "second > call"}


def test_a_message_with_the_maximum_number_of_headers_is_sent_without_the_trace_header(system, traced):
    full = {str(k): "" for k in range(64)}
    system.client.send("s", b"x", headers=full)
    assert system.client.history("s")[0].headers == full


def test_without_tracing_a_message_has_no_headers(system):
    system.client.send("s", b"x")
    assert system.client.history("s")[0].headers == {}


def test_all_messages_of_a_batch_share_one_trace_span(system, traced):
    tracer, exporter = traced
    with tracer.start_as_current_span("request"):
        system.client.send_batch("order-1", [b"x", b"y"], headers=[{"k": "v"}, None])
    system.settle()
    assert "request > send_batch > process order-*" in paths(exporter)
    first, second = system.client.history("order-1")
    assert first.headers == {"k": "v", "traceparent": second.headers["traceparent"]}
