"""What a call emits and what its readers get, in a test system."""

import asyncio
import itertools
import threading
import time
from dataclasses import dataclass
from datetime import date
from decimal import Decimal

import pytest

from trilogue.client import CallEvent, CallFailed, InvalidRange, UsageError
from trilogue.client.commit_io import forgetting
from trilogue.cluster import App, Context, RetryPolicy, read_only, retried
from trilogue.testing import TestSystem

pytestmark = pytest.mark.real_clock

app = App("shows")
runs = itertools.count(1)
gate = threading.Event()
QUICK = RetryPolicy(attempts=3, first_delay_s=0.001)


async def opened() -> None:
    while not gate.is_set():
        await asyncio.to_thread(gate.wait, 0.05)


def speak(ctx: Context, name: str, words: int = 3) -> list[str]:
    """Emit other words in each run, as a model does."""
    run = next(runs)
    text = [f"{name}{run}.{word}" for word in range(words)]
    for word in text:
        ctx.emit(word)
    return text


async def speak_and_wait(ctx: Context, name: str) -> list[str]:
    text = speak(ctx, name)
    await opened()
    return text


@dataclass
class Price:
    amount: Decimal
    day: date


@app.actor
@dataclass
class Show:
    def plain(self, ctx: Context, values: list) -> None:
        for value in values:
            ctx.emit(value)

    async def bad(self, ctx: Context, how: str) -> None:
        ctx.emit(Price(Decimal("1.5"), date(2030, 1, 2)))
        ctx.emit(float("nan"))
        for value in {"object": [object()], "large": ["x" * 300_000], "many": ["x" * 250_000] * 300}[how]:
            ctx.emit(value)

    @read_only
    def look(self, ctx: Context) -> None:
        ctx.emit("read")

    def last(self, ctx: Context) -> None:
        ctx.emit("bye")
        ctx.forget()

    async def stream(self, ctx: Context, words: int) -> list[str]:
        return await ctx.once("model", speak, ctx, "w", words)

    async def held(self, ctx: Context) -> list[str]:
        ctx.emit("begin")
        try:
            text = await ctx.once("model", speak_and_wait, ctx, "w")
        except asyncio.CancelledError:
            ctx.emit("undo")
            await ctx.once("undo", speak, ctx, "u", 1)
            raise
        ctx.emit("end")
        return ["begin", *text, "end"]

    async def quiet_again(self, ctx: Context) -> None:
        async def work() -> None:
            if not gate.is_set():
                await speak_and_wait(ctx, "w")

        await ctx.once("model", work)

    async def everything(self, ctx: Context) -> list[list[str]]:
        async def branch(name: str) -> list[str]:
            ctx.emit(f"{name} begins")
            return [f"{name} begins", *await ctx.once(name, speak, ctx, name)]

        async def outer() -> list[str]:
            return [*speak(ctx, "o"), *await ctx.once("inner", speak, ctx, "o-inner"), *speak(ctx, "o")]

        ctx.emit("o begins")
        a, b = await asyncio.gather(branch("a"), branch("b"))
        await ctx.sleep("pause", 60)
        nested = await ctx.once("outer", outer)
        ctx.emit("o ends")
        return [a, b, ["o begins", *nested, "o ends"]]

    async def nested(self, ctx: Context) -> list[str]:
        async def outer() -> list[str]:
            return [*speak(ctx, "o"), *await ctx.once("inner", speak, ctx, "i"), *await speak_and_wait(ctx, "o")]

        return await ctx.once("outer", outer)

    async def pooled(self, ctx: Context, is_parallel: bool) -> list[str]:
        async def work() -> list[str]:
            return await asyncio.get_running_loop().run_in_executor(None, speak, ctx, "w")

        if is_parallel:
            both = asyncio.Barrier(2)

            async def together() -> None:
                await both.wait()
                try:
                    await work()
                finally:
                    await both.wait()

            await asyncio.gather(ctx.once("a", together), ctx.once("b", together))
        text = await ctx.once("model", work)
        await ctx.sleep("pause", 60)
        ctx.emit("end")
        return [*text, "end"]

    async def naps(self, ctx: Context) -> None:
        for nap in range(3):
            ctx.emit({"nap": nap, "at": time.perf_counter_ns()})
            ctx.emit("same")
            await ctx.once(f"step {nap}", speak, ctx, "w", 1)
            await ctx.sleep("nap", 3600)
        ctx.emit("awake")

    async def asks(self, ctx: Context) -> bool | None:
        ctx.emit("asking")
        try:
            answer = await ctx.receive("answer", bool, timeout=60)
            if answer is None:
                ctx.emit("timed out")
                await opened()
            return answer
        finally:
            ctx.emit("finally")

    @retried(QUICK)
    async def flaky(self, ctx: Context, how: str) -> list[str]:
        async def work() -> list[str]:
            text = speak(ctx, "w")
            if text[0] == "w1.0":
                await opened()
                raise ConnectionError
            return text

        ctx.emit("begin")
        try:
            text = await ctx.once("model", work, **({"retry": QUICK} if how == "step" else {}))
        except ConnectionError:
            ctx.emit("failed")
            if how == "call":
                raise
            text = ["w1.0", "w1.1", "w1.2", "failed", *await ctx.once("fallback", speak, ctx, "f")]
            await ctx.sleep("pause", 60)
        return ["begin", *text]


@app.on("room-*")
def room(event, ctx: Context) -> None:
    ctx.emit("hello")


@pytest.fixture
def system():
    global runs
    runs = itertools.count(1)
    gate.clear()
    with TestSystem(app) as system:
        yield system
        gate.set()


def values_of(events) -> list:
    shown = {}
    for event in events:
        for position in event.discards:
            del shown[position]
        if not event.discards:
            assert event.position not in shown
            shown[event.position] = event.value
    return [*shown.values()]


def take(events, count: int) -> list[CallEvent]:
    return [*itertools.islice(events, count)]


def test_events_arrive_while_their_step_runs_and_a_reader_resumes_anywhere(system):
    handle = system.client.actor(Show, "s").held.start()
    events = handle.events()
    first = take(events, 4)
    assert first == [(1, "begin", "", ()), *((2 + at, f"w1.{at}", "model", ()) for at in range(3))]
    gate.set()
    everything = [*first, *events]
    assert values_of(everything) == handle.result()
    for after in range(7):
        assert [*handle.events(after=after)] == everything[after:]


def test_a_wait_for_an_event_can_time_out_without_losing_one(system):
    async def read() -> None:
        async with system.async_client() as client:
            events = (await client.actor(Show, "s").held.start()).events()
            assert [(await anext(events)).position for _ in range(4)] == [1, 2, 3, 4]
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(anext(events), 0.02)
            gate.set()
            shown = {}
            async for event in events:
                event.apply(shown)
            assert shown == {5: "end"}

    asyncio.run(read())


def test_each_call_of_an_actor_has_its_own_events_even_if_it_is_one_way_or_not_async(system):
    show = system.client.actor(Show, "s" * 200)
    calls = [[f"{call}.{at}" for at in range(call % 4)] for call in range(20)]
    seqs = [show.plain.send(values).seq for values in calls]
    assert [values_of(show.plain.handle(seq).events()) for seq in reversed(seqs)] == calls[::-1]


@pytest.mark.part("programs")
def test_a_thread_streams_many_events_in_order(system):
    handle = system.client.actor(Show, "s").stream.start(30_000)
    assert values_of(handle.events()) == handle.result()


def test_a_live_reader_gets_the_text_of_a_repeated_step_once_and_a_late_one_sees_no_discard(system):
    handle = system.client.actor(Show, "s").held.start()
    events = handle.events()
    seen = take(events, 4)
    system.crash("after_step")
    gate.set()
    seen += events
    assert [event.discards for event in seen if event.discards] == [(2, 3, 4)]
    assert values_of(seen) == handle.result() == ["begin", "w2.0", "w2.1", "w2.2", "end"]
    assert [event.value for event in handle.events()] == handle.result()
    assert values_of([*seen[:4], *handle.events(after=4)]) == handle.result()


@pytest.mark.parametrize("method", ["quiet_again", "nested"])
def test_a_repeated_step_may_emit_nothing_or_contain_a_recorded_one(system, method):
    handle = getattr(system.client.actor(Show, "s"), method).start()
    events = handle.events()
    seen = take(events, 9 if method == "nested" else 3)
    system.crash("after_step")
    gate.set()
    assert values_of([*seen, *events]) == values_of(handle.events()) == (handle.result() or [])
    assert system.crashes


CRASHES = [(at, nth) for at in ("before_step", "after_step") for nth in range(1, 5)]
CRASHES += [(at, nth) for at in ("before_commit", "after_commit") for nth in (1, 2)]


@pytest.mark.sampled("programs", every=3)
@pytest.mark.parametrize(("at", "nth"), CRASHES)
def test_parallel_and_nested_steps_and_a_sleep_show_each_event_once_after_any_crash(system, at, nth):
    system.crash(at, nth=nth)
    handle = system.client.actor(Show, "s").everything.start()
    live = []
    reader = threading.Thread(target=live.extend, args=[handle.events()])
    reader.start()
    system.advance(minutes=5)
    reader.join()
    assert system.crashes
    for values in values_of(live), values_of(handle.events()):
        assert [[value for value in values if value[0] == name] for name in "abo"] == handle.result()


def test_a_thread_of_a_pool_emits_for_the_only_running_step(system):
    handle = system.client.actor(Show, "s").pooled.start(False)
    system.advance(minutes=2)
    assert values_of(handle.events()) == handle.result()
    with pytest.raises(CallFailed, match="several running steps"):
        system.client.actor(Show, "s").pooled(True)


def test_replays_after_sleeps_add_and_discard_nothing_even_if_a_value_differs(system):
    handle = system.client.actor(Show, "s").naps.start()
    system.advance(hours=4)
    events = [*handle.events()]
    assert [event.position for event in events] == [*range(1, 11)]
    assert [event.value["nap"] for event in events[:9:3]] == [0, 1, 2]
    assert events[-1].value == "awake"


@pytest.mark.parametrize("how", ["step", "call", "caught"])
def test_a_failed_step_keeps_its_events_unless_it_is_repeated(system, how):
    handle = system.client.actor(Show, "s").flaky.start(how)
    events = handle.events()
    seen = take(events, 4)
    gate.set()
    system.advance(minutes=5)
    assert values_of([*seen, *events]) == values_of(handle.events()) == handle.result()


@pytest.mark.parametrize("crash", [None, "after_step", "before_commit"])
def test_a_stopped_step_keeps_its_partial_text(system, crash):
    handle = system.client.actor(Show, "s").held.start()
    events = handle.events()
    seen = take(events, 4)
    if crash:
        system.crash(crash)
    assert handle.cancel(running=True)
    *text, undone = values_of([*seen, *events])
    assert text == ["begin", "w1.0", "w1.1", "w1.2", "undo"]
    assert undone == ("u3.0" if crash == "after_step" else "u2.0")


def test_the_unwinding_of_a_suspended_call_emits_nothing(system):
    handle = system.client.actor(Show, "s").asks.start()
    system.settle()
    handle.signal("answer")
    assert [(event.position, event.value) for event in handle.events()] == [(1, "asking"), (2, "finally")]


def test_a_reader_ends_with_a_call_that_is_cancelled_or_forgotten(system, monkeypatch):
    monkeypatch.setattr(forgetting, "_check_work", lambda *_: asyncio.sleep(0))  # As for a call without a claim.
    show = system.client.actor(Show, "s")
    running, waiting = show.held.start(), show.held.start()
    events = running.events()
    take(events, 4)
    assert waiting.cancel()
    assert [*waiting.events()] == []
    system.client.forget("Show/s")
    assert [*events] == [*running.events()] == []
    gate.set()
    again = show.held.start()
    assert values_of(again.events()) == again.result()
    show.last()
    system.settle()
    assert [*again.events()] == []


@pytest.mark.part("programs")
@pytest.mark.parametrize(
    ("how", "error"), [("object", "converts to JSON"), ("large", "limit is 262,144"), ("many", "may take 67,108,864 bytes")]
)
def test_a_bad_event_fails_its_call_which_keeps_its_earlier_events(system, how, error):
    handle = system.client.actor(Show, "s").bad.start(how)
    assert values_of(handle.events())[:2] == [{"amount": "1.5", "day": "2030-01-02"}, "NaN"]
    with pytest.raises(CallFailed, match=error):
        handle.result()


def test_events_need_a_stored_call(system):
    show = system.client.actor(Show, "s")
    show.plain.schedule(after=60)(["dropped"])
    system.advance(minutes=2)
    assert [*show.plain.handle(1).events()] == []
    with pytest.raises(UsageError, match="has no call 7"):
        next(show.plain.handle(7).events())
    with pytest.raises(InvalidRange, match="after"):
        show.plain.handle(1).events(after=-1)
    with pytest.raises(CallFailed, match="read-only"):
        show.look()
    system.allow_failures()
    system.client.send("room-1", b"hi")
    system.advance(minutes=2)
    assert "a plain handler has no caller" in str(system.failures[0])
