"""Arguments and results that exceed a commit, between actors and from handlers."""

import asyncio
from dataclasses import dataclass, field

import pytest

from bounded_system import system_with
from trilogue import App, Context, RetryPolicy
from trilogue.client import CallFailed, Limits
from trilogue.client.direct.value_store import ValueStore
from trilogue.commits.calls.call_messages import SEND, pack_call
from trilogue.commits.calls.large_values import detach_arguments
from trilogue.durable.retries import DeadLetter
from trilogue.durable.workers.rules import dispatcher
from trilogue.testing import at_every_crash_point
from trilogue.values.value_format import VALUE_BYTES_MAX

pytestmark = pytest.mark.real_clock

LARGE = 1_100_000
app = App("large-calls")
repaired = []


def data_of(size: int, tag: int = 0) -> bytes:
    return bytes([tag]) * size


@app.actor
@dataclass
class Sink:
    sizes: list[int] = field(default_factory=list)

    def take(self, data: bytes) -> None:
        self.sizes.append(len(data))

    def echo(self, data: bytes) -> bytes:
        self.take(data)
        return data

    def make(self, size: int, tag: int = 0) -> bytes:
        return data_of(size, tag)

    def last_words(self, ctx: Context) -> bytes:
        ctx.forget()
        return data_of(LARGE)

    async def nap(self, ctx: Context, data: bytes = b"default") -> bytes:
        try:
            await ctx.sleep("nap", 60)
        finally:
            await ctx.actor(Sink, "witness").take(data)
        return data

    def flaky(self, ctx: Context, data: bytes) -> None:
        if ctx.attempt < 3:
            raise OSError("not yet")
        self.take(data)

    def seen(self) -> list[int]:
        return self.sizes


@app.actor(retry=RetryPolicy(attempts=1, dead_letter="letters"))
@dataclass
class Broken:
    def take(self, ctx: Context, data: bytes) -> None:
        if not repaired:
            raise OSError("broken")
        ctx.actor(Sink, "a").take.send(data)


@app.actor
@dataclass
class Source:
    kept: bytes = b""

    async def ask(self, ctx: Context, method: str, size: int) -> bool:
        return await getattr(ctx.actor(Sink, "a"), method)(data_of(size)) == data_of(size)

    def tell(self, ctx: Context, method: str, sizes: list[int]) -> None:
        for size in sizes:
            getattr(ctx.actor(Sink, "a"), method).send(data_of(size))

    def tell_and_fail(self, ctx: Context) -> None:
        self.tell(ctx, "take", [LARGE])
        raise ValueError("changed its mind")

    async def tell_and_ask(self, ctx: Context, size: int) -> bool:
        await ctx.actor(Sink, "a").take.start(data_of(size))
        return await self.ask(ctx, "echo", size)

    def order(self, ctx: Context, size: int) -> None:
        ctx.actor(Sink, "maker").make.options(reply_to=ctx.actor(Sink, "a").take).send(size)

    def plan(self, ctx: Context) -> None:
        ctx.actor(Sink, "a").take.schedule(every=10)(data_of(LARGE))
        ctx.actor(self).pass_on.schedule(after=15)(data_of(2_500_000))

    def pass_on(self, ctx: Context, data: bytes) -> None:
        ctx.actor(Sink, "a").take.send(data)

    def keep(self, size: int) -> None:
        self.kept = data_of(size)

    def crowd(self, ctx: Context, plain_size: int) -> bytes:
        self.keep(400_000)
        self.tell(ctx, "take", [700_000, 1, 600_000])
        ctx.actor(Sink, "a").take.schedule(after=1)(data_of(500_000))
        ctx.actor(self).pass_on.schedule(after=2)(data_of(800_000))
        ctx.send("plain", data_of(plain_size))
        return data_of(900_000)

    def kept_size(self) -> int:
        return len(self.kept)

    async def fan_out(self, ctx: Context, count: int) -> list[int]:
        found = await asyncio.gather(*(ctx.actor(Sink, tag).echo(data_of(LARGE, tag)) for tag in range(count)))
        await ctx.sleep("replay", 60)
        return [one[-1] for one in found]

    async def fetch(self, ctx: Context, size: int) -> int:
        data = await ctx.actor(Sink, "a").make(size)
        await ctx.sleep("replay", 60)
        return len(data)

    async def inherit(self, ctx: Context) -> int:
        data = await ctx.actor(Sink, "a").last_words()
        await ctx.sleep("replay", 60)
        return len(data)


@app.on("inbox/*")
async def forward(event, ctx):
    ctx.actor(Broken, "a").take.send(await ctx.actor(Sink, "maker").echo(event.body))


@pytest.fixture
def system(bounds):
    with system_with(bounds, app) as system:
        yield system


@pytest.fixture
def written(monkeypatch):
    """The actors for which values are written."""
    actors, write = [], ValueStore._write
    monkeypatch.setattr(ValueStore, "_write", lambda self, actor, *rest: actors.append(actor) or write(self, actor, *rest))
    return actors


def source(system):
    return system.client.actor(Source, "s")


def seen(system, sink="a"):
    system.settle()
    return system.client.actor(Sink, sink).seen()


@pytest.mark.parametrize("size", [700_000, 983_000, 983_040, 2_500_000])
def test_calls_of_any_size_leave_an_actor_with_a_sizeable_state(system, size):
    source(system).keep(400_000)
    assert source(system).tell_and_ask(size)
    source(system).order(size)
    assert seen(system) == [size] * 3


def test_nothing_is_written_for_calls_that_fit_or_never_leave(system, written):
    assert source(system).ask("echo", 900_000)
    with pytest.raises(ValueError, match="changed its mind"):
        source(system).tell_and_fail()
    assert (seen(system), written) == ([900_000], [])


def test_large_and_small_calls_keep_their_order(system):
    source(system).tell("take", sizes := [1, LARGE, LARGE, 2, 3, LARGE + 1, 4])
    assert seen(system) == sizes


@pytest.mark.part("programs")
@pytest.mark.parametrize("plain_size", [1, 900_000])
def test_values_that_fit_into_a_commit_only_one_by_one(system, plain_size, monkeypatch):
    commits, pack = [], dispatcher.pack_commit
    monkeypatch.setattr(dispatcher, "pack_commit", lambda commit: commits.append(pack(commit)) or commits[-1])
    assert source(system).crowd(plain_size) == data_of(900_000)
    assert max(map(len, commits)) <= Limits().commit_bytes_max
    system.crash()
    assert source(system).kept_size() == 400_000
    system.advance(seconds=3)
    assert seen(system) == [700_000, 1, 600_000, 500_000, 800_000]


def test_a_plain_message_must_fit_into_the_commit(system):
    with pytest.raises(CallFailed, match="a commit holds 983,040: send less"):
        source(system).crowd(LARGE)


@pytest.mark.part("programs")
def test_schedules_have_large_arguments(system):
    source(system).plan()
    system.settle()
    system.crash()
    system.advance(seconds=25)
    assert seen(system) == [LARGE, 2_500_000, LARGE]


@pytest.mark.part("programs")
@pytest.mark.bounds(journal_bytes_max=100_000)
def test_a_replayed_gather_has_only_references_in_its_journal_and_writes_nothing_again(system, written):
    handle = source(system).fan_out.start(4)
    system.advance(seconds=61)
    assert handle.result() == [0, 1, 2, 3]
    assert (len(written), seen(system, 3)) == (8, [LARGE])


def test_a_suspended_call_gets_its_arguments_again_and_not_their_defaults(system):
    handle = source(system).ask.start("nap", LARGE)
    system.advance(seconds=61)
    assert handle.result()


def test_a_stopped_call_compensates_with_its_arguments(system):
    handle = source(system).ask.start("nap", LARGE)
    system.settle()
    handle.cancel(running=True)
    assert seen(system, "witness") == [LARGE]


def test_each_retry_gets_the_arguments(system):
    source(system).tell("flaky", [LARGE])
    system.advance(minutes=1)
    assert seen(system) == [LARGE]


def test_the_dead_letter_of_a_handlers_call_can_be_sent_to_its_actor_again(system):
    repaired.clear()
    system.client.send("inbox/a", data_of(LARGE))
    system.settle()
    [letter] = [DeadLetter.from_bytes(one.body) for one in system.client.history("letters")]
    repaired.append(True)
    system.client.send(letter.session, letter.body)
    assert seen(system) == [LARGE]


def test_a_call_whose_arguments_are_missing_parks_its_actor(system):
    system.allow_failures()
    reference, _ = detach_arguments({"data": b"never written"})
    system.client.send("Sink/a", pack_call(SEND, "take", reference))
    system.advance(minutes=1)
    [failure] = system.failures
    assert "large arguments of this call of take are not stored" in str(failure)


def test_a_replay_gets_the_result_of_an_actor_that_has_forgotten_itself(system):
    handle = source(system).inherit.start()
    system.advance(seconds=61)
    assert handle.result() == LARGE


def assert_all_refused(system, text, size=LARGE):
    for call in (lambda one: one.ask("echo", size), lambda one: one.tell("take", [size]), lambda one: one.fetch(size)):
        with pytest.raises(CallFailed, match=text):
            call(source(system))
    assert seen(system) == []


@pytest.mark.part("programs")
def test_values_above_the_limit_are_refused_with_their_size(system):
    assert_all_refused(system, r"would take 67,174,4\d\d bytes .* the limit is 64 MiB", VALUE_BYTES_MAX)


@pytest.mark.part("programs")
@at_every_crash_point
def test_large_calls_count_once(system):
    assert source(system).ask("echo", LARGE)
    assert system.client.actor(Sink, "a").seen() == [LARGE]
