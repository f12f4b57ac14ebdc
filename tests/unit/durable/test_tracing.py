"""OpenTelemetry traces, as the SDK's in-memory exporter receives them."""

import asyncio
import threading
from dataclasses import dataclass

import pytest
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.semconv._incubating.attributes import messaging_attributes
from opentelemetry.trace import StatusCode

from trilogue.client import CallFailed, MessageTooLarge, disable_tracing, enable_tracing
from trilogue.cluster import App, Context, read_only

pytestmark = pytest.mark.real_clock

app = App("traced")


@app.on("order-*")
async def order(event, ctx):
    await ctx.once("charge", int)
    ctx.send("receipts", b"paid", headers={"kind": "receipt"})
    ctx.actor(Counter, "a").add.send()


@app.actor
@dataclass
class Counter:
    count: int = 0

    def add(self, ctx: Context) -> int:
        self.count += 1
        return self.count

    def fail(self) -> None:
        raise KeyError("no receipt")

    @read_only
    def peek(self) -> None:
        raise KeyError("no receipt")

    async def relay(self, ctx: Context) -> None:
        await ctx.actor(Counter, "other").fail()

    async def take_step(self, ctx: Context) -> None:
        await ctx.once("look up", {}.pop, "receipt")

    def spoil(self) -> None:
        self.count = threading.Lock()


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
    assert paths(exporter) >= {f"{handler} > step", f"{handler} > send Counter.add > process Counter.add"}
    [trace_id] = {span.context.trace_id for span in exporter.get_finished_spans()}
    [receipt] = system.client.history("receipts")
    assert (receipt.headers["kind"], receipt.headers["traceparent"].split("-")[1]) == ("receipt", f"{trace_id:032x}")


def test_a_call_repeated_with_the_same_key_has_a_processing_span_only_in_the_trace_of_the_first_call(system, traced):
    tracer, exporter = traced
    for name in ("first", "second"):
        with tracer.start_as_current_span(name):
            assert system.client.actor(Counter, "b").add.options(key="k")() == 1
    call = "call Counter.add"
    assert paths(exporter) == {
        "first",
        f"first > {call}",
        f"first > {call} > process Counter.add",
        "second",
        f"second > {call}",
    }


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


@pytest.mark.parametrize("is_async", [False, True])
def test_the_messages_of_post_many_share_one_span_unless_they_have_their_own_trace(system, traced, is_async):
    tracer, exporter = traced
    own = {"traceparent": f"00-{'1' * 32}-{'2' * 16}-01"}
    messages, headers = [("order-1", b"x"), ("s", b"y"), ("s", b"z")], [{"k": "v"}, None, own]

    async def post_many():
        async with system.async_client() as client:
            await client.post_many(messages, headers=headers)

    with tracer.start_as_current_span("request"):
        asyncio.run(post_many()) if is_async else system.client.post_many(messages, headers=headers).result()
    system.settle()
    assert "request > post_many > process order-*" in paths(exporter)
    [first], (second, third) = system.client.history("order-1"), system.client.history("s")
    assert (first.headers, third.headers) == ({"k": "v", "traceparent": second.headers["traceparent"]}, own)
    [attributes] = [span.attributes for span in exporter.get_finished_spans() if span.name == "post_many"]
    assert (attributes["messaging.batch.message_count"], attributes.get("messaging.destination.name")) == (3, None)


def errors(exporter):
    """Return the `error.type` of each span, and check that its status and events agree."""
    for span in exporter.get_finished_spans():
        has_failed = "error.type" in span.attributes
        assert (span.status.status_code is StatusCode.ERROR) == has_failed
        assert [event.name for event in span.events] == ["exception"] * has_failed
    return {span.name: span.attributes.get("error.type") for span in exporter.get_finished_spans()}


@pytest.mark.parametrize(
    ("make", "failed", "fine"),
    [
        (lambda actor: actor.fail(), ["call Counter.fail", "process Counter.fail"], []),
        (lambda actor: actor.peek(), ["query Counter.peek", "process Counter.peek"], []),
        (lambda actor: actor.fail.start().result(), ["result Counter.fail", "process Counter.fail"], ["call Counter.fail"]),
        (lambda actor: actor.take_step(), ["call Counter.take_step", "process Counter.take_step", "step"], []),
        (
            lambda actor: actor.relay(),
            ["call Counter.relay", "process Counter.relay", "result Counter.fail", "process Counter.fail"],
            ["send Counter.fail"],
        ),
    ],
    ids=["awaited", "read-only", "started", "step", "between actors"],
)
def test_the_spans_of_a_failed_call_name_its_method_and_its_error_in_one_trace(system, traced, make, failed, fine):
    tracer, exporter = traced
    with tracer.start_as_current_span("request"), pytest.raises(KeyError):
        make(system.client.actor(Counter, "a"))
    assert errors(exporter) == dict.fromkeys(failed, "KeyError") | dict.fromkeys(["request", *fine])
    assert len({span.context.trace_id for span in exporter.get_finished_spans()}) == 1


def test_a_state_that_cannot_be_stored_fails_the_span_of_its_method(system, traced):
    _, exporter = traced
    with pytest.raises(CallFailed) as raised:
        system.client.actor(Counter, "a").spoil()
    assert errors(exporter) == dict.fromkeys(["call Counter.spoil", "process Counter.spoil"], raised.value.type_name)


@pytest.mark.parametrize("how", ["post", "send"])
def test_a_send_that_the_client_refuses_ends_its_span_with_the_error(system, traced, how):
    _, exporter = traced

    async def send():
        async with system.async_client() as client:
            await getattr(client, how)("s", bytes(2**22))

    with pytest.raises(MessageTooLarge):
        asyncio.run(send())
    assert errors(exporter) == {"send": "MessageTooLarge"}


def test_every_kind_of_send_has_the_attributes_of_the_messaging_conventions(system, traced):
    _, exporter = traced
    client, add = system.client, system.client.actor(Counter, "a").add
    client.send("s", b"x")
    client.write("s", b"x", n=1)
    client.send_batch("s", [b"x", b"y"])
    add()
    add.send()
    add.schedule(after=60)()
    add.unschedule()
    system.settle()
    spans = {span.name: dict(span.attributes) for span in exporter.get_finished_spans()}
    calls = [f"{operation} Counter.add" for operation in ("call", "send", "schedule", "unschedule", "process")]
    assert spans.keys() == {"send", "write", "send_batch", "process Counter/*", *calls}
    known = {value for name, value in vars(messaging_attributes).items() if name.startswith("MESSAGING_")}
    for name, attributes in spans.items():
        assert attributes["messaging.operation.name"] == name.split()[0]
        assert attributes["messaging.operation.type"] == ("process" if name.startswith("process") else "send")
        assert attributes["messaging.destination.name"] == ("Counter/a" if "Counter" in name else "s")
        assert attributes.pop("trilogue.method", None) == ("add" if "Counter" in name else None)
        assert attributes.keys() <= known
    assert [spans[name]["messaging.message.id"] for name in ("send", "write", *calls[:4])] == [*"121234"]
    assert spans["send_batch"]["messaging.batch.message_count"] == 2
    assert spans["process Counter.add"]["messaging.consumer.group.name"] == "traced"


def test_a_send_has_one_span_however_often_its_handler_runs(system, traced):
    _, exporter = traced
    replayed, attempts = App("replayed"), []

    @replayed.on("retried-*")
    async def handle(event, ctx):
        await ctx.actor(Counter, "awaited").add()
        ctx.actor(Counter, "told").add.send()
        attempts.append(event)
        if len(attempts) < 3:
            raise ConnectionError

    system.allow_failures()
    system.start(replayed)
    system.client.send("retried-1", b"")
    system.settle()
    system.advance(seconds=60)
    names = [span.name for span in exporter.get_finished_spans()]
    assert (len(attempts), sum(name.endswith("Counter.add") and name.startswith(("send", "call")) for name in names)) == (3, 2)
    assert paths(exporter)  # Each span's parent is exported too.
